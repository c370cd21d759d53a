"""`GET /v1/services[/<service>]`: the picture of the mesh, now or at its next change.

With `?index=<n>&wait=<duration>` a request waits until the picture's revision differs from `n`, like Consul's blocking
queries. A waiting request costs a timer and no task."""

import asyncio
from urllib.parse import parse_qsl

from meshq.core.errors import Code, Problem, Refused, refuse
from meshq.core.http import Carried, HttpResponse
from meshq.core.registry import views
from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.interfaces import Exchange

PATH = b"/v1/services"
USUAL_WAIT = 300.0
"""Seconds, the same as Consul's."""
MOST_WAITING = 200
"""Each waiting request holds a connection, and the app needs connections for its calls."""


class ServicesApi:
    """`see` must be called with every new picture."""

    def __init__(self) -> None:
        self._picture = EMPTY
        self._shown: dict[str, HttpResponse] = {}
        """Answers made from the present picture, by service."""
        self._waiting: dict[Exchange, tuple[str, asyncio.TimerHandle]] = {}
        """Waiting requests, each with the service that it asks for and its timer."""
        self._closed = False

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def see(self, picture: Snapshot) -> None:
        changed = picture.revision != self._picture.revision
        self._picture = picture
        self._shown = {}
        if changed:
            self._answer_all()

    def close(self) -> None:
        self._closed = True
        self._answer_all()

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        """Raises Refused."""
        path, _, query = target.partition(b"?")
        name = path[len(PATH) + 1 :].decode("latin-1")
        seconds = self._wait(query.decode("latin-1"))
        if seconds <= 0 or self._closed:
            exchange.respond(self._read(name))
        elif len(self._waiting) >= MOST_WAITING:
            raise refuse(
                Code.OVERLOADED, f"{MOST_WAITING} requests are waiting for a change already: ask without ?wait"
            )
        else:
            timer = asyncio.get_running_loop().call_later(seconds, self._answer, exchange)
            self._waiting[exchange] = name, timer
            exchange.on_hangup(lambda: self._forget(exchange))

    def _wait(self, query: str) -> float:
        """Seconds that the request may wait. 0 if the picture has another revision than the client's, also an older
        one: the registry may have lost data. Raises Refused."""
        index, seconds = views.read_wait(dict(parse_qsl(query)), USUAL_WAIT)
        if index is not None and index < 0:
            raise refuse(Code.BAD_REQUEST, f"index: {index} is no revision; give that of Meshq-Index")
        return seconds if index == max(self._picture.revision, 0) > 0 else 0.0

    def _answer_all(self) -> None:
        for exchange in list(self._waiting):
            self._answer(exchange)

    def _answer(self, exchange: Exchange) -> None:
        name = self._forget(exchange)
        if name is not None:
            exchange.respond(self._read(name))

    def _forget(self, exchange: Exchange) -> str | None:
        """The service that the request asks for. None if it was answered or its client hung up."""
        found = self._waiting.pop(exchange, None)
        if found is None:
            return None
        name, timer = found
        timer.cancel()
        return name

    def _read(self, name: str) -> HttpResponse:
        picture = self._picture
        if picture is EMPTY:
            return Problem(Code.UNAVAILABLE, "the registry has not answered yet, so no service is known").as_response()
        shown = self._shown.get(name)
        if shown is None:
            shown = _response(picture, name)
            if shown.status == 200:  # unknown names would grow the cache without bound
                self._shown[name] = shown
        return shown._replace(headers=list(shown.headers))


def _response(picture: Snapshot, name: str) -> HttpResponse:
    try:
        return views.services_answer(picture, views.service_alone(picture, name) if name else views.services(picture))
    except Refused as unknown:
        return views.services_answer(picture, unknown.problem.as_response())

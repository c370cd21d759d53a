"""`GET /v1/services[/<service>]`: the picture of the mesh, now or at its next change.

With `?index=<n>&wait=<duration>` a request waits until the picture's revision differs from `n`, like Consul's blocking
queries. A waiting request costs a timer and no task."""

import asyncio
from urllib.parse import parse_qsl

from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import HttpResponse, SplitHeaders
from meshq.core.registry import views
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.interfaces import HttpExchange

PATH = b"/v1/services"
DEFAULT_WAIT_SECONDS = 300.0
"""Seconds, the same as Consul's."""
MAX_BLOCKING_QUERIES = 200
"""Each waiting request holds a connection, and the app needs connections for its calls."""


class ServicesApi:
    """`on_snapshot` must be called with every new picture."""

    def __init__(self) -> None:
        self._snapshot = EMPTY_SNAPSHOT
        self._response_cache: dict[str, HttpResponse] = {}
        """Answers made from the present picture, by service."""
        self._blocking_queries: dict[HttpExchange, tuple[str, asyncio.TimerHandle]] = {}
        """Waiting requests, each with the service that it asks for and its timer."""
        self._closed = False

    @property
    def blocking_query_count(self) -> int:
        return len(self._blocking_queries)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        changed = snapshot.revision != self._snapshot.revision
        self._snapshot = snapshot
        self._response_cache = {}
        if changed:
            self._respond_to_all()

    def close(self) -> None:
        self._closed = True
        self._respond_to_all()

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Raises ProblemError."""
        path, _, query = target.partition(b"?")
        name = path[len(PATH) + 1 :].decode("latin-1")
        seconds = self._get_wait_seconds(query.decode("latin-1"))
        if seconds <= 0 or self._closed:
            exchange.respond(self._get_response(name))
        elif len(self._blocking_queries) >= MAX_BLOCKING_QUERIES:
            raise problem_error(
                Code.OVERLOADED, f"{MAX_BLOCKING_QUERIES} requests are waiting for a change already: ask without ?wait"
            )
        else:
            timer = asyncio.get_running_loop().call_later(seconds, self._respond, exchange)
            self._blocking_queries[exchange] = name, timer
            exchange.on_disconnect(lambda: self._remove_query(exchange))

    def _get_wait_seconds(self, query: str) -> float:
        """Seconds that the request may wait. 0 if the picture has another revision than the client's, also an older
        one: the registry may have lost data. Raises ProblemError."""
        index, seconds = views.parse_blocking_query(dict(parse_qsl(query)), DEFAULT_WAIT_SECONDS)
        if index is not None and index < 0:
            raise problem_error(Code.BAD_REQUEST, f"index: {index} is no revision; give that of Meshq-Index")
        return seconds if index == max(self._snapshot.revision, 0) > 0 else 0.0

    def _respond_to_all(self) -> None:
        for exchange in list(self._blocking_queries):
            self._respond(exchange)

    def _respond(self, exchange: HttpExchange) -> None:
        name = self._remove_query(exchange)
        if name is not None:
            exchange.respond(self._get_response(name))

    def _remove_query(self, exchange: HttpExchange) -> str | None:
        """The service that the request asks for. None if it was answered or its client hung up."""
        query = self._blocking_queries.pop(exchange, None)
        if query is None:
            return None
        name, timer = query
        timer.cancel()
        return name

    def _get_response(self, name: str) -> HttpResponse:
        snapshot = self._snapshot
        if snapshot is EMPTY_SNAPSHOT:
            return Problem(Code.UNAVAILABLE, "the registry has not answered yet, so no service is known").as_response()
        response = self._response_cache.get(name)
        if response is None:
            response = _build_response(snapshot, name)
            if response.status == 200:  # unknown names would grow the cache without bound
                self._response_cache[name] = response
        return response._replace(headers=list(response.headers))


def _build_response(snapshot: Snapshot, name: str) -> HttpResponse:
    try:
        return views.services_response(
            snapshot, views.service_detail_as_json(snapshot, name) if name else views.services_as_json(snapshot)
        )
    except ProblemError as error:
        return views.services_response(snapshot, error.problem.as_response())

"""`/trace/<id>` and `/tap` on port 3601. The answers are costly and every pod can ask, so only a few requests are
answered at once."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from meshq.core.diagnostics.journal import Journal, Sent, Tried, When, in_mesh_time
from meshq.core.diagnostics.tap import SECONDS, Tap, is_permitted, read_wanted, shown
from meshq.core.errors import Code, Problem
from meshq.core.http import Failed, HttpRequest, HttpResponse, as_json, header
from meshq.core.protocol.message import Request, is_id
from meshq.interfaces import BEGINNING, Announced, Clock, Exchange, Registry, RegistryAway, StoreAway
from meshq.messaging.request_reply import WaitedCalls
from meshq.tasks import Tasks
from meshq_sidecar.api.requests import Requests
from meshq_sidecar.inbound.durable import DurableMessages
from meshq_sidecar.inbound.job import Identity
from meshq_sidecar.inbound.request_reply import IncomingCalls

logger = logging.getLogger(__name__)

AT_ONCE = 8


class Questions:
    """Limits the concurrent requests of one kind. `what` names their tasks in the log."""

    def __init__(self, tasks: Tasks, what: str) -> None:
        self._tasks = tasks
        self._what = what
        self._begun = 0

    def take(self, exchange: Exchange, answer: Callable[[], Awaitable[HttpResponse]]) -> None:
        if self._begun == AT_ONCE:
            exchange.respond(Problem(Code.UNAVAILABLE, f"{AT_ONCE} such requests are being answered").as_response())
        else:
            self._begun += 1
            self._tasks.start(self._respond(exchange, answer), self._what)

    async def _respond(self, exchange: Exchange, answer: Callable[[], Awaitable[HttpResponse]]) -> None:
        try:
            exchange.respond(await answer())
        finally:
            self._begun -= 1


TRACE = b"/trace/"
OF_DURABLE_CALLS = 48
"""Characters in the id of a durable call. The store knows no other messages."""


@dataclass
class TraceApi:
    """`GET /trace/<id>`: what this sidecar knows of one message, for `meshq trace`, which asks all sidecars."""

    clock: Clock
    journal: Journal
    waited: WaitedCalls
    handling: tuple[IncomingCalls, DurableMessages]
    requests: Requests
    questions: Questions

    def handle(self, exchange: Exchange) -> None:
        """Answer a request whose path begins with TRACE."""
        ident = exchange.request.target.partition(b"?")[0][len(TRACE) :].decode("latin-1")
        if is_id(ident):
            self.questions.take(exchange, partial(self._answer, ident))
        else:
            exchange.respond(Problem(Code.BAD_REQUEST, "give the id of a message: /trace/<id>").as_response())

    async def _answer(self, ident: str) -> HttpResponse:
        steps: list[dict[str, Any]] = []
        when = in_mesh_time(self.clock.monotonic(), self.clock.mesh_ms())
        for some in self.journal.look(ident, when):
            steps += some
            await asyncio.sleep(0)  # lets messages be handled in between
        steps += self._now(ident, when)
        if len(ident) == OF_DURABLE_CALLS:
            steps += await self._recorded(ident)
        return as_json(steps)

    def _now(self, ident: str, when: When) -> Iterator[dict[str, Any]]:
        """The message's present step in this sidecar, if the message is here."""
        for waiting in self.waited.find(ident):
            yield {"id": waiting.id, "step": "waited-for", "at": when(waiting.since), "topic": waiting.route.topic}
        for handling in self.handling:
            for job, started in handling.find(ident):
                yield {
                    "id": job.request.id,
                    "step": "at-app" if started else "fetched",
                    "at": when(job.since if started else job.received),
                    "topic": job.source.topic,
                    "attempt": job.request.attempt,
                }

    async def _recorded(self, ident: str) -> list[dict[str, Any]]:
        """The store's record of a durable call of this service."""
        try:
            found = await self.requests.outcome(ident)
        except StoreAway:
            return []
        status = header(found.headers, b"meshq-request-status")
        return [] if status is None else [{"id": ident, "step": "record", "at": 0, **_said(found, status.decode())}]


def _said(found: HttpResponse, status: str) -> dict[str, Any]:
    reason = header(found.headers, b"meshq-request-reason")
    served_by = header(found.headers, b"meshq-served-by")
    return {
        "status": status,
        "code": None if status == "pending" else found.status,
        "reason": None if reason is None else reason.decode("latin-1"),
        "servedBy": None if served_by is None else served_by.decode("latin-1"),
    }


TAP = b"/tap"
MOST_TAPS = 5
READ_EVERY = 0.5
"""The least seconds between two reads of the permits. Every pod can ask, and must not cause a read each time."""


class TapApi:
    """`GET /tap`: the messages of this instance since the last such request, for `meshq tap` (core/diagnostics/tap.py)."""

    def __init__(self, clock: Clock, journal: Journal, registry: Registry, identity: Identity, tasks: Tasks) -> None:
        self._clock = clock
        self._journal = journal
        self._registry = registry
        self._identity = identity
        self._questions = Questions(tasks, "answer a tap")
        self._taps: dict[str, Tap] = {}
        self._permits: Sequence[str] = ()
        self._read_at = float("-inf")

    def handle(self, exchange: Exchange) -> None:
        self._questions.take(exchange, partial(self._answer, exchange.request))

    async def _answer(self, request: HttpRequest) -> HttpResponse:
        token = (header(request.headers, b"meshq-token") or b"").decode("latin-1")
        now = self._clock.monotonic()
        if not self._permitted(token) and now >= self._read_at + READ_EVERY:
            self._read_at = now
            with suppress(RegistryAway):
                _, self._permits = await self._registry.announced(Announced.PERMITS, BEGINNING, 0)
        if self._permitted(token):
            return await self._tapped(request.target)
        return Problem(Code.DENIED, "only the control API may tap, by a permit").as_response()

    def _permitted(self, token: str) -> bool:
        return is_permitted(self._permits, self._identity.service, token, self._clock.mesh_ms())

    async def _tapped(self, target: bytes) -> HttpResponse:
        query = dict(parse_qsl(target.partition(b"?")[2].decode("latin-1")))
        now, name = self._clock.monotonic(), query.pop("tap", "")
        try:
            wanted = read_wanted(query)
        except ValueError as error:
            return Problem(Code.BAD_REQUEST, str(error)).as_response()
        self._end_forgotten(now)
        if (tap := self._taps.get(name)) is None:
            if not is_id(name) or len(self._taps) == MOST_TAPS:
                return Problem(Code.OVERLOADED, f"{MOST_TAPS} taps are open here").as_response()
            tap = self._taps[name] = Tap(wanted, self._identity.version, now)
            if len(self._taps) == 1:
                self._journal.listeners.append(self._see)
            logger.info("an operator taps the messages of this instance%s", ", with bodies" if wanted.payload else "")
        seen, left_out = tap.take(now)
        when, messages = in_mesh_time(now, self._clock.mesh_ms()), []
        for each in seen:
            messages.append(shown(each, when))
            await asyncio.sleep(0)  # lets messages be handled in between: a body takes milliseconds
        return as_json({"messages": messages, "leftOut": left_out})

    def _see(self, entry: Sent | Tried, request: Request | None, outcome: HttpResponse | Failed | None) -> None:
        self._end_forgotten(entry.until)
        for tap in self._taps.values():
            tap.see(entry, request, outcome)

    def _end_forgotten(self, now: float) -> None:
        """Clients do not close their taps: a tap ends when it is no longer polled."""
        if any(now > tap.asked_at + SECONDS for tap in self._taps.values()):
            self._taps = {name: tap for name, tap in self._taps.items() if now <= tap.asked_at + SECONDS}
            if not self._taps:
                self._journal.listeners.remove(self._see)

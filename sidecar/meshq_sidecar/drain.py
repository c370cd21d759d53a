"""Draining: the sidecar takes no new messages, returns those that have not started, and finishes those that run.

The app, an operator (a preStop hook) or SIGTERM begins it, and it lasts until the process ends. The app can still call
others, because it may need them to finish."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs

from meshq.core.errors import Code, Problem
from meshq.core.http import Carried, HttpResponse, as_json
from meshq.core.units import parse_duration_ms
from meshq.interfaces import Exchange
from meshq.tasks import Tasks, happens
from meshq_sidecar.inbound.durable import DurableMessages
from meshq_sidecar.inbound.request_reply import IncomingCalls

logger = logging.getLogger(__name__)

LONGEST_WAIT = 3600.0
USUAL_WAIT = 30.0
MOST_HOOKS = 16
"""Requests that wait on the admin port at once. Every pod can reach that port, and the probes need room there."""


class Drain:
    """`began` is called when the drain begins."""

    def __init__(self, calls: IncomingCalls, work: DurableMessages, tasks: Tasks, began: Callable[[], None]) -> None:
        self.calls = calls
        self.work = work
        self._began = began
        self._idle = asyncio.Event()
        self._tasks = tasks
        self._hooks: dict[Exchange, asyncio.Task[Any]] = {}
        """The waiting requests of the admin port, in the order in which they came."""
        self.begun = False

    @property
    def in_flight(self) -> int:
        return self.calls.in_flight + self.work.in_flight

    def begin(self) -> None:
        if self.begun:
            return
        self.begun = True
        logger.info("draining: %d messages at the app; the sidecar takes no new ones", self.in_flight)
        self._began()
        self.calls.pause()
        self.work.stop()
        self.calls.when_idle(lambda: self.work.when_idle(self._idle.set))

    async def wait(self, seconds: float) -> bool:
        """Wait until every message is settled, at most `seconds`. Returns whether that is so."""
        return await happens(self._idle, seconds)

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        self.begin()
        exchange.respond(_state(202, self.in_flight, drained=self._idle.is_set()))

    def handle_wait(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        self._answer_when_drained(exchange)

    def handle_hook(self, exchange: Exchange) -> None:
        """`GET /drained` on the admin port: the preStop hook of the app's container. If too many requests wait, the
        oldest is refused, so that long waits cannot lock the hook out."""
        waiting = self._answer_when_drained(exchange)
        if waiting is None:
            return
        self._hooks[exchange] = waiting
        waiting.add_done_callback(lambda _: self._hooks.pop(exchange, None))
        if len(self._hooks) > MOST_HOOKS:
            oldest = next(iter(self._hooks))
            self._hooks.pop(oldest).cancel()
            oldest.respond(Problem(Code.UNAVAILABLE, f"{MOST_HOOKS} later requests wait here too").as_response())

    def _answer_when_drained(self, exchange: Exchange) -> asyncio.Task[Any] | None:
        """`?timeout=30s`. Answers 200 once nothing is in flight, and 504 after the timeout. Returns the task that
        waits, unless the request is wrong."""
        given = parse_qs(exchange.request.target.partition(b"?")[2].decode("latin-1")).get("timeout", [""])[-1]
        try:
            seconds = parse_duration_ms(given) / 1000 if given else USUAL_WAIT
        except ValueError as error:
            exchange.respond(Problem(Code.BAD_REQUEST, f"timeout: {error}").as_response())
            return None
        waiting = self._tasks.start(self._respond(exchange, min(seconds, LONGEST_WAIT)), "wait until drained")
        exchange.on_hangup(waiting.cancel)
        return waiting

    async def _respond(self, exchange: Exchange, seconds: float) -> None:
        if await self.wait(seconds):
            exchange.respond(_state(200, 0, drained=True))
        else:
            why = "still at the app" if self.begun else "and nobody told the sidecar to drain (POST /v1/self/drain)"
            detail = f"{self.in_flight} messages {why} after {seconds:g} s"
            exchange.respond(Problem(Code.DEADLINE, detail, retryable=True).as_response())


def _state(status: int, in_flight: int, *, drained: bool) -> HttpResponse:
    return as_json({"state": "draining", "inFlight": in_flight, "drained": drained}, status)

"""Draining: the sidecar takes no new messages, returns those that have not started, and finishes those that run.

The app, an operator (a preStop hook) or SIGTERM begins it, and it lasts until the process ends. The app can still call
others, because it may need them to finish."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs

from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, SplitHeaders, json_response
from meshq.core.units import parse_duration_ms
from meshq.interfaces import HttpExchange
from meshq.tasks import BackgroundTasks, wait_for_event
from meshq_sidecar.inbound.durable import DurablePipeline
from meshq_sidecar.inbound.request_reply import RequestReplyPipeline

logger = logging.getLogger(__name__)

MAX_WAIT_SECONDS = 3600.0
DEFAULT_WAIT_SECONDS = 30.0
MAX_WAITING_HOOKS = 16
"""Requests that wait on the admin port at once. Every pod can reach that port, and the probes need room there."""


class DrainController:
    """`on_begin` is called when the drain begins."""

    def __init__(
        self,
        request_reply_pipeline: RequestReplyPipeline,
        durable_pipeline: DurablePipeline,
        tasks: BackgroundTasks,
        on_begin: Callable[[], None],
    ) -> None:
        self.request_reply_pipeline = request_reply_pipeline
        self.durable_pipeline = durable_pipeline
        self._on_begin = on_begin
        self._idle = asyncio.Event()
        self._tasks = tasks
        self._hook_tasks: dict[HttpExchange, asyncio.Task[Any]] = {}
        """The waiting requests of the admin port, in the order in which they came."""
        self.is_draining = False

    @property
    def in_flight(self) -> int:
        return self.request_reply_pipeline.in_flight + self.durable_pipeline.in_flight

    def begin(self) -> None:
        if self.is_draining:
            return
        self.is_draining = True
        logger.info("draining: %d messages at the app; the sidecar takes no new ones", self.in_flight)
        self._on_begin()
        self.request_reply_pipeline.pause()
        self.durable_pipeline.stop()
        self.request_reply_pipeline.call_when_idle(lambda: self.durable_pipeline.call_when_idle(self._idle.set))

    async def wait(self, seconds: float) -> bool:
        """Wait until every message is settled, at most `seconds`. Returns whether that is so."""
        return await wait_for_event(self._idle, seconds)

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        self.begin()
        exchange.respond(_drain_response(202, self.in_flight, drained=self._idle.is_set()))

    def handle_wait(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        self._respond_when_drained(exchange)

    def handle_hook(self, exchange: HttpExchange) -> None:
        """`GET /drained` on the admin port: the preStop hook of the app's container. If too many requests wait, the
        oldest is refused, so that long waits cannot lock the hook out."""
        wait_task = self._respond_when_drained(exchange)
        if wait_task is None:
            return
        self._hook_tasks[exchange] = wait_task
        wait_task.add_done_callback(lambda _: self._hook_tasks.pop(exchange, None))
        if len(self._hook_tasks) > MAX_WAITING_HOOKS:
            oldest = next(iter(self._hook_tasks))
            self._hook_tasks.pop(oldest).cancel()
            oldest.respond(Problem(Code.UNAVAILABLE, f"{MAX_WAITING_HOOKS} later requests wait here too").as_response())

    def _respond_when_drained(self, exchange: HttpExchange) -> asyncio.Task[Any] | None:
        """`?timeout=30s`. Answers 200 once nothing is in flight, and 504 after the timeout. Returns the task that
        waits, unless the request is wrong."""
        raw_timeout = parse_qs(exchange.request.target.partition(b"?")[2].decode("latin-1")).get("timeout", [""])[-1]
        try:
            seconds = parse_duration_ms(raw_timeout) / 1000 if raw_timeout else DEFAULT_WAIT_SECONDS
        except ValueError as error:
            exchange.respond(Problem(Code.BAD_REQUEST, f"timeout: {error}").as_response())
            return None
        wait_task = self._tasks.start(self._respond(exchange, min(seconds, MAX_WAIT_SECONDS)), "wait until drained")
        exchange.on_disconnect(wait_task.cancel)
        return wait_task

    async def _respond(self, exchange: HttpExchange, seconds: float) -> None:
        if await self.wait(seconds):
            exchange.respond(_drain_response(200, 0, drained=True))
        else:
            reason = (
                "still at the app" if self.is_draining else "and nobody told the sidecar to drain (POST /v1/self/drain)"
            )
            detail = f"{self.in_flight} messages {reason} after {seconds:g} s"
            exchange.respond(Problem(Code.DEADLINE, detail, retryable=True).as_response())


def _drain_response(status: int, in_flight: int, *, drained: bool) -> HttpResponse:
    return json_response({"state": "draining", "inFlight": in_flight, "drained": drained}, status)

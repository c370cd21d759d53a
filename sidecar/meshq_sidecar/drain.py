"""Draining: the sidecar stops consuming, requeues unstarted messages and completes in-flight ones.

A drain is started by the app, an operator, a preStop hook or SIGTERM, and lasts until the process exits. The app can
still make outbound calls, which it may need in order to finish.

The app's preStop hook uses up its grace period, so it waits only for what the app cannot drain itself. The sidecar
carries the remaining calls and streams until the app has ended them.

The kubelet sends SIGTERM to the app when that hook returns, and stops a native sidecar only after the app has exited.
A sidecar that is still running long after the hook can therefore tell that its app has ignored the signal.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Protocol
from urllib.parse import parse_qsl

from meshq.core.delivery.timeouts import QUEUE_CONSUMER_TIMEOUT_SECONDS
from meshq.core.diagnostics.findings import IGNORED_SIGTERM_HINT
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse, SplitHeaders, json_response
from meshq.core.parsing.units import parse_duration_ms
from meshq.interfaces import HttpExchange
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout, wait_for_event
from meshq_sidecar.inbound.app_io.sdk_links import LinkPool
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.receiver import Receiver
from meshq_sidecar.membership.health import AppHealthMonitor

logger = logging.getLogger(__name__)

MAX_WAIT_SECONDS = QUEUE_CONSUMER_TIMEOUT_SECONDS
"""The longest wait for a drain. No message stays in flight for longer."""
DEFAULT_WAIT_SECONDS = 30.0
PRESTOP_BEGIN_TIMEOUT_SECONDS = 8.0
"""How long the app's preStop hook waits for a drain to begin.

When a pod is deleted, the sidecar's own hook begins the drain at the same time. The margin is for a saturated node.
"""
NEW_CALL_SECONDS = 2.0
"""How long the hook waits for a call that has just started. The app may not have accepted or read it yet."""
APP_EXIT_SECONDS = 30.0
"""How long an idle app may keep serving after SIGTERM. It is the default grace period, which apps are written for."""
POLL_SECONDS = 0.05
MAX_WAITING_PRESTOP_HOOKS = 16
"""Maximum number of concurrent `/drained` requests.

Any pod can reach the admin port, and these requests must not use up the connections that health probes need.
"""

Wait = Callable[[], Awaitable[object]]


class DirectConnections(Protocol):
    """The connections that clients outside the mesh have opened to this pod (see `capture.inbound`)."""

    def begin_drain(self) -> None: ...

    async def wait_for_endpoint_removal(self) -> None: ...


class DrainController:
    """Drains the receiver and serves the drain endpoints.

    Args:
        receiver: Holds the messages.
        links: The app's links.
        health: The app's health. An unhealthy app receives no messages.
        direct_connections: Holds the connections of clients outside the mesh.
        tasks: Runs the requests that wait for the drain.
        on_begin: Stops admission.
    """

    def __init__(
        self,
        receiver: Receiver,
        links: LinkPool,
        health: AppHealthMonitor,
        direct_connections: DirectConnections,
        tasks: BackgroundTasks,
        on_begin: Callable[[], None],
    ) -> None:
        self._receiver = receiver
        self._on_begin = on_begin
        self._links = links
        self._health = health
        self._direct_connections = direct_connections
        self._begun_event = asyncio.Event()
        self._drained_event = asyncio.Event()
        self._tasks = tasks
        self._prestop_hook_tasks: dict[HttpExchange, asyncio.Task[Any]] = {}
        """Pending `/drained` requests, in arrival order."""
        self._app_exit_task: asyncio.Task[Any] | None = None
        self.has_app_ignored_sigterm = False

    @property
    def is_draining(self) -> bool:
        return self._begun_event.is_set()

    @property
    def in_flight(self) -> int:
        return self._receiver.in_flight

    def begin(self) -> None:
        if self.is_draining:
            return
        self._begun_event.set()
        logger.info("draining: stopped consuming, %d messages are in flight", self.in_flight)
        self._on_begin()
        self._direct_connections.begin_drain()
        if self._receiver.is_idle:
            self._drained_event.set()
        else:
            self._tasks.start(self._mark_drained_when_idle(), "drain")

    async def _mark_drained_when_idle(self) -> None:
        await self._receiver.wait_until_idle()
        self._drained_event.set()

    async def _wait_until_app_may_stop(self) -> None:
        """The wait starts with each hook, because the autoscaler drains a pod well before it deletes it."""
        await self._direct_connections.wait_for_endpoint_removal()
        # Only the present calls count, so that direct requests that keep arriving cannot use up the grace period.
        calls = {call for call, _ in self._receiver.list_calls()}
        while self._needs_app(calls):  # noqa: ASYNC110 - events for these conditions would cost every request time
            await asyncio.sleep(POLL_SECONDS)
        if self._app_exit_task is None:  # each of the pod's containers has a hook
            self._app_exit_task = self._tasks.start(self._check_app_exit(), "check that the app exits")

    async def _check_app_exit(self) -> None:
        while self.in_flight:  # noqa: ASYNC110 - as above
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(APP_EXIT_SECONDS)
        # An app that has exited can be running again, if the hook was for a restart after a failed liveness probe.
        if await self._health.has_died() or self._health.has_exited_recently:
            return
        self.has_app_ignored_sigterm = True
        logger.warning(
            "the app ignores SIGTERM: it is still serving after %g s without work, so the pod stops only when its "
            "grace period ends. %s",
            APP_EXIT_SECONDS,
            IGNORED_SIGTERM_HINT,
        )

    def _needs_app(self, calls: set[InboundCall]) -> bool:
        has_jobs_or_events = bool(self._receiver.admission.job_line.list_running())
        return has_jobs_or_events or self._links.has_open_requests or self._receiver.is_any_new(calls, NEW_CALL_SECONDS)

    async def wait_for_hooks(self, timeout_seconds: float) -> None:
        """Keep a classic sidecar, which gets SIGTERM before its app, from ending the app's preStop hook early."""
        if self._prestop_hook_tasks:
            await asyncio.wait(self._prestop_hook_tasks.values(), timeout=timeout_seconds)

    async def run(self, timeout_seconds: float) -> None:
        """Begin the drain, and wait up to `timeout_seconds` for it."""
        self.begin()
        if not await self.wait(timeout_seconds):
            logger.warning("%s after MESHQ_DRAIN_TIMEOUT", self._describe_remaining_work())

    def _describe_remaining_work(self) -> str:
        if not self.is_draining:
            return f"{self.in_flight} messages in flight and no drain requested (POST /v1/self/drain)"
        if self.in_flight:
            return f"{self.in_flight} messages still in flight"
        return "the app is idle, but messages that wait for RabbitMQ or Redis are still in flight"

    async def wait(self, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for the drain to settle every message, and return whether it did."""
        return await wait_for_event(self._drained_event, timeout_seconds)

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Begin the drain, and respond without waiting for it."""
        self.begin()
        exchange.respond(drain_response(202, self.in_flight, drained=self._drained_event.is_set()))

    def handle_wait(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Respond once a drain has finished, without beginning one."""
        self._respond_after(exchange, self._drained_event.wait, begin_timeout_seconds=MAX_WAIT_SECONDS)

    def handle_prestop_hook(self, exchange: HttpExchange) -> None:
        """Handle `GET /drained` on the admin port, for the app container's preStop hook.

        The kubelet also runs that hook before it restarts an app that failed its liveness probe. No drain begins then, so
        the hook waits only briefly for one, and not at all if the app neither has nor receives messages.

        If too many requests are waiting, the oldest is rejected, so that other clients cannot lock out the hook.
        """
        is_app_in_use = self.in_flight or self._health.is_healthy
        begin_timeout_seconds = PRESTOP_BEGIN_TIMEOUT_SECONDS if is_app_in_use else 0.0
        wait_task = self._respond_after(exchange, self._wait_until_app_may_stop, begin_timeout_seconds)
        if wait_task is None:
            return
        self._prestop_hook_tasks[exchange] = wait_task
        wait_task.add_done_callback(lambda _: self._on_prestop_hook_end(exchange))
        if len(self._prestop_hook_tasks) > MAX_WAITING_PRESTOP_HOOKS:
            oldest_exchange = next(iter(self._prestop_hook_tasks))
            self._prestop_hook_tasks.pop(oldest_exchange).cancel()
            detail = (
                "too many requests are waiting for the drain: "
                f"this one was displaced by {MAX_WAITING_PRESTOP_HOOKS} newer ones"
            )
            oldest_exchange.respond(Problem(Code.UNAVAILABLE, detail).as_response())

    def _on_prestop_hook_end(self, exchange: HttpExchange) -> None:
        self._prestop_hook_tasks.pop(exchange, None)
        if self.is_draining:
            self._receiver.admission.is_app_stopping = True

    def _respond_after(
        self, exchange: HttpExchange, wait: Wait, begin_timeout_seconds: float
    ) -> asyncio.Task[Any] | None:
        """Respond with 200 once a drain has begun and `wait` has returned, or with 504 after the time in `?timeout=`.

        If no drain has begun after `begin_timeout_seconds`, the 504 is sent then.

        Returns:
            The waiting task, or None if the request was invalid.
        """
        _, _, query = exchange.request.target.partition(b"?")
        raw_timeout = dict(parse_qsl(query.decode("latin-1"))).get("timeout")
        try:
            timeout_seconds = parse_duration_ms(raw_timeout) / 1000 if raw_timeout else DEFAULT_WAIT_SECONDS
        except ValueError as error:
            exchange.respond(Problem(Code.BAD_REQUEST, f"timeout: {error}").as_response())
            return None
        wait_task = self._tasks.start(
            self._wait_and_respond(exchange, wait, min(timeout_seconds, MAX_WAIT_SECONDS), begin_timeout_seconds),
            "wait until drained",
        )
        exchange.on_disconnect(wait_task.cancel)
        return wait_task

    async def _wait_and_respond(
        self, exchange: HttpExchange, wait: Wait, timeout_seconds: float, begin_timeout_seconds: float
    ) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_seconds
        first_wait_seconds = min(begin_timeout_seconds, timeout_seconds)
        has_begun = await wait_for_event(self._begun_event, first_wait_seconds)
        total_wait_seconds = timeout_seconds if has_begun else first_wait_seconds
        if has_begun and await run_with_timeout(wait(), max(0.0, deadline - loop.time())):
            exchange.respond(drain_response(200, self.in_flight, drained=self._drained_event.is_set()))
        else:
            detail = f"{self._describe_remaining_work()} after {total_wait_seconds:g} s"
            exchange.respond(Problem(Code.DEADLINE, detail, retryable=True).as_response())


def drain_response(status: int, in_flight: int, *, drained: bool) -> HttpResponse:
    return json_response({"state": "draining", "inFlight": in_flight, "drained": drained}, status)

"""The debug endpoints `/trace/<id>` and `/tap` on the admin port.

These requests are expensive and any pod can send them, so their concurrency is limited.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from meshq.core.diagnostics.journal import (
    AttemptEntry,
    Journal,
    MeshTimeConverter,
    SendEntry,
    make_mesh_time_converter,
    matches_id,
)
from meshq.core.diagnostics.tap import (
    IDLE_TIMEOUT_SECONDS,
    Tap,
    is_tap_authorized,
    parse_tap_filter,
    tapped_message_as_json,
)
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpRequest, HttpResponse, RequestFailure, get_header, json_response
from meshq.core.protocol.message import Request, is_valid_message_id
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Clock, HttpExchange, Registry, RegistryUnavailableError
from meshq.messaging.calls.client import RequestReplyClient
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.receiver import Receiver

logger = logging.getLogger(__name__)

MAX_CONCURRENT_REQUESTS = 8


class DebugRequestLimiter:
    """Limits the concurrent requests to one debug endpoint. `task_name` identifies their tasks in the log."""

    def __init__(self, tasks: BackgroundTasks, task_name: str) -> None:
        self._tasks = tasks
        self._task_name = task_name
        self._in_flight_count = 0

    def submit(self, exchange: HttpExchange, build_response: Callable[[], Awaitable[HttpResponse]]) -> None:
        if self._in_flight_count == MAX_CONCURRENT_REQUESTS:
            detail = f"{MAX_CONCURRENT_REQUESTS} requests to this debug endpoint are already in progress"
            exchange.respond(Problem(Code.UNAVAILABLE, detail).as_response())
        else:
            self._in_flight_count += 1
            self._tasks.start(self._respond(exchange, build_response), self._task_name)

    async def _respond(self, exchange: HttpExchange, build_response: Callable[[], Awaitable[HttpResponse]]) -> None:
        try:
            exchange.respond(await build_response())
        finally:
            self._in_flight_count -= 1


TRACE_PATH = b"/trace/"


@dataclass
class TraceApi:
    """`GET /trace/<id>`: this sidecar's record of one message. `meshq trace` queries it on all sidecars."""

    clock: Clock
    journal: Journal
    request_reply_client: RequestReplyClient
    receiver: Receiver
    limiter: DebugRequestLimiter

    def handle(self, exchange: HttpExchange) -> None:
        """Handle a request whose path starts with `TRACE_PATH`."""
        path, _, _ = exchange.request.target.partition(b"?")
        message_id = path.removeprefix(TRACE_PATH).decode("latin-1")
        if is_valid_message_id(message_id):
            self.limiter.submit(exchange, partial(self._build_response, message_id))
        else:
            exchange.respond(Problem(Code.BAD_REQUEST, "invalid message id: use /trace/<id>").as_response())

    async def _build_response(self, message_id: str) -> HttpResponse:
        steps: list[dict[str, Any]] = []
        to_mesh_time = make_mesh_time_converter(self.clock.monotonic(), self.clock.mesh_ms())
        for batch in self.journal.scan_steps(message_id, to_mesh_time):
            steps += batch
            await asyncio.sleep(0)  # yield to the event loop, so that messages keep flowing
        steps += self._get_current_steps(message_id, to_mesh_time)
        return json_response(steps)

    def _get_current_steps(self, message_id: str, to_mesh_time: MeshTimeConverter) -> Iterator[dict[str, Any]]:
        """Yield a trace step for the message if this sidecar is now processing it or waiting for its reply."""
        for pending_call in self.request_reply_client.inbox.list_calls():
            if not matches_id(pending_call.id, message_id):
                continue
            yield {
                "id": pending_call.id,
                "step": "waited-for",
                "at": to_mesh_time(pending_call.started_at),
                "topic": pending_call.route.topic,
            }
        for held in self.receiver.list_messages():
            if matches_id(held.request.id, message_id):
                yield {
                    "id": held.request.id,
                    "step": "at-app" if held.is_running else "fetched",
                    "at": to_mesh_time(held.since),
                    "topic": held.topic,
                    "attempt": held.request.attempt_number,
                    "streaming": held.is_streaming,
                }


TAP_PATH = b"/tap"
MAX_TAPS = 5
TAP_AUTHORIZATION_REFRESH_SECONDS = 0.5
"""Minimum interval between reads of the tap authorizations that the control API writes to the registry.

It prevents unauthorized `/tap` requests from overloading the registry.
"""


class TapApi:
    """`GET /tap`: the messages that this instance handled since the previous poll, for `meshq tap`."""

    def __init__(
        self, clock: Clock, journal: Journal, registry: Registry, identity: InstanceIdentity, tasks: BackgroundTasks
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._registry = registry
        self._identity = identity
        self._limiter = DebugRequestLimiter(tasks, "handle a tap request")
        self._taps: dict[str, Tap] = {}
        self._tap_authorizations: Sequence[str] = ()
        self._authorizations_read_at = float("-inf")

    def handle(self, exchange: HttpExchange) -> None:
        self._limiter.submit(exchange, partial(self._build_response, exchange.request))

    async def _build_response(self, request: HttpRequest) -> HttpResponse:
        token = (get_header(request.headers, b"meshq-token") or b"").decode("latin-1")
        now = self._clock.monotonic()
        may_refresh = now >= self._authorizations_read_at + TAP_AUTHORIZATION_REFRESH_SECONDS
        if may_refresh and not self._is_token_authorized(token):
            self._authorizations_read_at = now
            with suppress(RegistryUnavailableError):
                _, self._tap_authorizations = await self._registry.broadcasts.read_broadcasts(
                    BroadcastChannel.TAP_PERMITS, BROADCAST_START, timeout=0
                )
        if self._is_token_authorized(token):
            return await self._poll_tap(request.target)
        detail = "tapping requires a token that the control API has authorized: run `meshq tap`"
        return Problem(Code.DENIED, detail).as_response()

    def _is_token_authorized(self, token: str) -> bool:
        return is_tap_authorized(self._tap_authorizations, self._identity.service, token, self._clock.mesh_ms())

    async def _poll_tap(self, target: bytes) -> HttpResponse:
        _, _, raw_query = target.partition(b"?")
        query = dict(parse_qsl(raw_query.decode("latin-1")))
        now = self._clock.monotonic()
        name = query.pop("tap", "")
        if not is_valid_message_id(name):
            return Problem(Code.BAD_REQUEST, "tap: choose a name that consists of letters and digits").as_response()
        try:
            tap_options = parse_tap_filter(query)
        except ValueError as error:
            return Problem(Code.BAD_REQUEST, str(error)).as_response()
        self._expire_idle_taps(now)
        if (tap := self._taps.get(name)) is None:
            if len(self._taps) == MAX_TAPS:
                return Problem(Code.OVERLOADED, f"{MAX_TAPS} taps are already open").as_response()
            tap = Tap(tap_options, self._identity.version, now)
            self._taps[name] = tap
            if len(self._taps) == 1:
                self._journal.listeners.append(self._on_journal_entry)
            logger.info(
                "an operator is tapping the messages of this instance%s",
                ", including their bodies" if tap_options.include_payload else "",
            )
        captured_entries, dropped_count = tap.poll(now)
        to_mesh_time = make_mesh_time_converter(now, self._clock.mesh_ms())
        messages = []
        for entry in captured_entries:
            messages.append(tapped_message_as_json(entry, to_mesh_time))
            await asyncio.sleep(0)  # yield to the event loop: encoding a body takes milliseconds
        return json_response({"messages": messages, "omitted": dropped_count})

    def _on_journal_entry(
        self, entry: SendEntry | AttemptEntry, request: Request | None, outcome: HttpResponse | RequestFailure | None
    ) -> None:
        self._expire_idle_taps(entry.ended_at)
        for tap in self._taps.values():
            tap.on_entry(entry, request, outcome)

    def _expire_idle_taps(self, now: float) -> None:
        """Remove taps that are no longer polled. Clients do not close them explicitly."""
        idle_names = [name for name, tap in self._taps.items() if now > tap.last_poll_at + IDLE_TIMEOUT_SECONDS]
        for name in idle_names:
            del self._taps[name]
        if idle_names and not self._taps:
            self._journal.listeners.remove(self._on_journal_entry)

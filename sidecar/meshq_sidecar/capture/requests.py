"""Sends each captured request through the mesh, or else to its original destination.

A *captured* request is one that the app sent to a Kubernetes Service, and that the kernel redirected to the sidecar.
`choose_path` decides whether it uses the mesh, *passes through* to the Service's own address, waits or fails. Two
fields of its `CapturedDestination` restrict the choice: an `obstacle` rules out the mesh, and `mesh_only` rules out passing
through. A call in the mesh starts only once `Reachability` has shown that the network would carry it.

The choice is repeated until the deadline if the request had to wait, the Service refused the connection, or the call
was *withdrawn*, that is, taken back from the mesh.

The sidecar is full when its memory budget has no room even for a small call. Further requests then pass through
without being kept.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http.messages import (
    UNPROCESSED_FAILURE,
    FailureKind,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    get_error_code,
    get_header,
    internal_error_response,
    split_headers,
    to_origin_form,
)
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS, MAX_TIMEOUT_MS, Call, CaptureOptions, parse_call
from meshq.core.protocol.request_headers import HeaderUse, list_headers
from meshq.core.registry.capture import FAILURE_REASONS, MESH_ONLY_REASONS, PASSTHROUGH_REASONS, Endpoint, ServicePort
from meshq.core.selectors import Address
from meshq.core.traffic.capture import (
    CapturedDestination,
    Path,
    PathDecision,
    choose_path,
    find_reach,
    lacks_registry,
    may_bypass_full_sidecar,
    may_have_lost_limit,
    should_wait_for_pod,
)
from meshq.core.traffic.memory_budget import SMALL_BODY_BYTES, MemoryReservation, count_large_body_bytes
from meshq.core.traffic.routing import NoInstanceProblem, Route, resolve_route
from meshq.http.http1.client import CONNECT_TIMEOUT_SECONDS
from meshq.interfaces import HttpExchange
from meshq.interfaces.http import Http2Exchange
from meshq.messaging.caller import Caller
from meshq.messaging.calls.client import CallWithdrawnError
from meshq.runtime.load_shedder import should_shed
from meshq.runtime.tasks import BackgroundTasks
from meshq.settings import Settings
from meshq_sidecar.capture import rules
from meshq_sidecar.capture.reachability import Reachability
from meshq_sidecar.capture.redirects import Redirects
from meshq_sidecar.capture.stats import CaptureStats
from meshq_sidecar.capture.upstream import Upstream

logger = logging.getLogger(__name__)

CONTROL_HEADERS = list_headers(HeaderUse.CAPTURED_CALL)
RETRY_SECONDS = 0.5
"""The interval at which a request that neither path can take is decided again."""
ABSENT_CONNECT_TIMEOUT_SECONDS = 0.25
"""The time to connect to a Service without Ready pods. kube-proxy's rejection is rate-limited, and may never arrive."""


class _StreamRefusedError(Exception):
    """The original destination has not processed an HTTP/2 request, and only the client can send it again."""


class CapturedRequests:
    """Handles the requests on captured connections."""

    def __init__(
        self, settings: Settings, caller: Caller, redirects: Redirects, stats: CaptureStats, tasks: BackgroundTasks
    ) -> None:
        self._settings = settings
        self._caller = caller
        self._client = caller.request_reply_client
        self._sender = caller.sender
        self._clock = caller.sender.clock
        self._redirects = redirects
        self._stats = stats
        self._tasks = tasks
        self._memory = caller.sender.memory.outbound
        self.reachability = Reachability(caller.sender, self.get_destination, tasks)
        self._denied_services: set[str] = set()
        """The services whose last call was denied. The table does not know of permissions that were set by hand."""

    def get_destination(self, endpoint: Endpoint) -> CapturedDestination:
        """Return the destination. A service that has denied a call is mesh-only, so that no retry evades the denial."""
        destination = self._redirects.get_destination(endpoint)
        snapshot = self._sender.snapshots.snapshot
        if snapshot.stale and destination.port.addresses:  # its endpoints may have come from a route lookup
            destination = destination._replace(port=snapshot.get_latest(destination.port))
        if not self._sender.has_broker:
            destination = destination._replace(mesh_only=destination.mesh_only_without_broker)
        if destination.port.service in self._denied_services and not (destination.mesh_only or destination.obstacle):
            return destination._replace(mesh_only="access")
        return destination

    async def load_destination(self, endpoint: Endpoint) -> CapturedDestination:
        """Return the destination, after trying to read its service if that is not in the snapshot yet."""
        destination = self.get_destination(endpoint)
        service = destination.port.service
        if not service or self._sender.snapshots.snapshot.scope.keeps(service):
            return destination
        await self._caller.load_service(service)
        return self.get_destination(endpoint)

    def _is_read(self, port: ServicePort) -> bool:
        return not port.service or self._sender.snapshots.snapshot.scope.covers(port.service)

    def should_stream(self, endpoint: Endpoint, request: HttpRequest) -> bool:
        destination = self.get_destination(endpoint)
        return bool(destination.obstacle) or self._caller.should_stream(_parse_call(request, destination.port))

    def should_bypass(self, endpoint: Endpoint) -> bool:
        """Return whether the next request should pass through, because there is no memory to keep it."""
        return self._memory.is_exhausted and self._may_bypass(endpoint)

    def _may_bypass(self, endpoint: Endpoint) -> bool:
        return may_bypass_full_sidecar(self._sender.snapshots.snapshot, self.get_destination(endpoint))

    def handle(self, upstream: Upstream, exchange: HttpExchange) -> None:
        endpoint = upstream.endpoint
        request = exchange.request
        if request.method == b"CONNECT":
            raise problem_error(Code.MISDIRECTED, "the mesh cannot carry CONNECT, and this request cannot pass through")
        if should_shed(exchange.lateness):  # passing through would not help, because it needs this sidecar's CPU too
            exchange.respond(self._caller.shed(Address(self.get_destination(endpoint).port.service), "capture"))
            return
        is_over_budget = self.should_bypass(endpoint)
        is_http2 = bool(request.protocol)
        if is_over_budget and is_http2 and request.body and len(request.body) >= SMALL_BODY_BYTES:
            # HTTP/2 cannot be forwarded verbatim. As a stream, the body is freed once it is sent.
            stream = BodyStream.from_bytes(request.body)
            self._memory.charge(stream)
            request = request._replace(body=None, stream=stream)
            exchange.release_request()
        if self._memory.is_overdrawn:  # even the requests that pass through are not being read
            self._stats.record_failure(endpoint, Code.OVERLOADED, self._clock.monotonic())
            raise problem_error(Code.OVERLOADED, "the captured calls that await a response exceed MESHQ_MAX_MEMORY")
        # The request is kept beside the mesh's encoded copy, because it may still have to pass through.
        header_bytes = sum([len(value) for _, value in request.headers])
        size = header_bytes + len(request.body or b"") - count_large_body_bytes(request.body)
        reservation = MemoryReservation(self._memory, size)
        responding = self._respond(upstream, exchange, request, reservation, is_over_budget=is_over_budget)
        exchange.on_disconnect(self._tasks.start(responding, "send a captured request").cancel)

    async def _respond(
        self,
        upstream: Upstream,
        exchange: HttpExchange,
        request: HttpRequest,
        reservation: MemoryReservation,
        *,
        is_over_budget: bool,
    ) -> None:
        endpoint = upstream.endpoint
        started_at = self._clock.monotonic()
        try:
            response = await self._send(upstream, request, started_at, is_over_budget=is_over_budget)
        except _StreamRefusedError:
            cast(Http2Exchange, exchange).refuse()
            return
        except ProblemError as error:
            self._stats.record_failure(endpoint, error.problem.code, started_at)
            response = error.problem.as_response()
        except Exception:
            logger.exception("a captured request failed unexpectedly")
            response = internal_error_response()
        finally:
            reservation.resize(0)  # a traceback can keep the reservation alive
        exchange.respond(response)

    async def _send(
        self, upstream: Upstream, request: HttpRequest, started_at: float, *, is_over_budget: bool
    ) -> HttpResponse:
        """Try the paths until one takes the request. It changes paths only while that cannot repeat an effect."""
        endpoint = upstream.endpoint
        destination = await self.load_destination(endpoint)
        call = _parse_call(request, destination.port)
        # With this header, the caller asks to wait even if no pod is known to be starting.
        has_timeout_header = get_header(request.headers, b"meshq-timeout") is not None
        explicit_timeout = self._get_timeout(call)
        # Without an explicit timeout, the deadline limits only the search for a path, not the wait for a response.
        deadline = started_at + (DEFAULT_TIMEOUT_MS / 1000 if explicit_timeout is None else explicit_timeout)
        is_first_try = True
        was_refused = False
        if self._sender.has_broker and not destination.obstacle:
            await self.reachability.wait_for_test(endpoint, timeout=deadline - self._clock.monotonic())
            destination = self.get_destination(endpoint)
        while (remaining_seconds := deadline - self._clock.monotonic()) > 0:
            if not is_first_try:
                destination = await self.load_destination(endpoint)
            path, reason = self._choose_path(
                destination, has_timeout_header=has_timeout_header, is_first_try=is_first_try, was_refused=was_refused
            )
            is_full = is_over_budget or not self._client.calls.has_room(call.address.service)
            if path is Path.MESH and is_full and self._may_bypass(endpoint):
                path = Path.PASSTHROUGH
                reason = "caller-full"
            if path is Path.MESH:
                if explicit_timeout is not None and not is_first_try:
                    call = replace(call, timeout_ms=max(1, round(1000 * remaining_seconds)))
                response = await self._send_through_mesh(
                    endpoint, destination, call, has_timeout_header=has_timeout_header
                )
                if response is not None:
                    return response
            elif path is Path.FAIL:
                raise ProblemError(_explain_failure(destination, reason))
            else:  # PASSTHROUGH or WAIT
                self.activate(destination.port)
                if path is Path.PASSTHROUGH:
                    response_timeout = None if explicit_timeout is None else remaining_seconds
                    response = await _pass_through(upstream, destination, call, response_timeout)
                    if response is not None:
                        self._stats.record_passthrough(endpoint, reason, response, started_at)
                        return response
                if not is_first_try:
                    await asyncio.sleep(min(RETRY_SECONDS, remaining_seconds))
            is_first_try = False
            was_refused = path is Path.PASSTHROUGH
        raise ProblemError(self._explain_timeout(destination))

    def _explain_timeout(self, destination: CapturedDestination) -> Problem:
        detail = f"no pod of {_format_port(destination.port)} took the call in time"
        if not self._sender.has_broker:
            return Problem(Code.UNAVAILABLE, f"{detail}, and the broker is unavailable")
        if lacks_registry(self._sender.snapshots.snapshot):
            return Problem(Code.UNAVAILABLE, f"{detail}, and the registry is unavailable")
        return Problem(Code.DEADLINE, detail)

    def _get_timeout(self, call: Call) -> float | None:
        """Return the seconds that the caller or the route policy allows for the call, or None if neither sets a limit."""
        policy = self._sender.snapshots.snapshot.policies.get(call.address.service)
        policy_timeout_ms = None if policy is None else policy.timeout_ms
        timeout_ms = call.timeout_ms or policy_timeout_ms
        if call.deadline_ms is not None:
            timeout_ms = min(timeout_ms or MAX_TIMEOUT_MS, call.deadline_ms - self._clock.mesh_ms())
        return None if timeout_ms is None else timeout_ms / 1000

    def _choose_path(
        self, destination: CapturedDestination, *, has_timeout_header: bool, is_first_try: bool, was_refused: bool
    ) -> PathDecision:
        snapshot = self._sender.snapshots.snapshot
        now = self._clock.monotonic()
        is_silent = partial(self._client.balancer.is_silent, now=now)
        if self._sender.has_broker and may_have_lost_limit(snapshot, destination.port, is_silent):
            destination = destination._replace(mesh_only=destination.mesh_only or "app-settings")
        decision = choose_path(
            snapshot,
            destination,
            find_reach(snapshot, destination.port, is_silent),
            has_broker=self._sender.has_broker,
            may_wait=has_timeout_header or should_wait_for_pod(snapshot, destination.port, self._clock.mesh_ms()),
            is_new=is_first_try,
            was_refused=was_refused,
        )
        # One full pod is enough for a call that has waited, because its session or major version may tie it to that.
        is_full = self._client.balancer.is_full(destination.port, now, needs_all=is_first_try)
        if is_full and decision.path is Path.MESH and may_bypass_full_sidecar(snapshot, destination):
            self._client.ping_pods(destination.port)
            return PathDecision(Path.PASSTHROUGH, "target-full")
        return decision

    async def _send_through_mesh(
        self, endpoint: Endpoint, destination: CapturedDestination, call: Call, *, has_timeout_header: bool
    ) -> HttpResponse | None:
        """Send the call through the mesh. Return None if it has left the mesh, to be decided again."""
        port = destination.port
        if self.reachability.is_refused(endpoint):
            raise problem_error(Code.DENIED, f"cannot call {_format_port(port)}: {FAILURE_REASONS['denied']}")

        def should_withdraw() -> bool:
            latest = self.get_destination(endpoint)
            if (latest.port.service, latest.port.target_port) != (port.service, port.target_port):
                return True
            decision = self._choose_path(
                latest, has_timeout_header=has_timeout_header, is_first_try=False, was_refused=False
            )
            return decision.path is not Path.MESH or self.reachability.is_refused(endpoint)

        options = CaptureOptions(
            may_pass_through=not destination.mesh_only,
            should_withdraw=should_withdraw,
            group=(endpoint, port.target_port, destination.mesh_only, has_timeout_header),
            may_start=partial(self.reachability.check, endpoint),
        )
        try:
            response = await self._caller.call_captured(
                replace(call, address=Address(port.service, port=port), capture=options)
            )
        except CallWithdrawnError:
            return None
        error_code = get_error_code(response)
        if error_code == Code.DEADLINE and self.reachability.lacks_success(endpoint):
            detail = f"no test connection to {_format_port(port)} succeeded in time: check the network's policies"
            return Problem(Code.DEADLINE, detail).as_response()
        # A port fails closed for "app-settings" only until its pods admit direct requests. A denial must outlast that.
        if error_code == Code.DENIED and destination.mesh_only in ("", "app-settings"):
            self._denied_services.add(port.service)
        elif not error_code:
            self._denied_services.discard(port.service)
        return response

    # --- passthrough --------------------------------------------------------------------------------------------------

    def create_upstream(self, endpoint: Endpoint) -> Upstream:
        return Upstream(endpoint, self._settings, self._memory, partial(self.connect, endpoint))

    async def connect(
        self, endpoint: Endpoint, protocol_factory: Callable[[], asyncio.BaseProtocol]
    ) -> tuple[asyncio.Transport, Any]:
        """Connect to the original destination. Raises `OSError`."""
        destination = self.get_destination(endpoint)
        may_have_pods = destination.obstacle or destination.port.ready or not self._is_read(destination.port)
        timeout = CONNECT_TIMEOUT_SECONDS if may_have_pods else ABSENT_CONNECT_TIMEOUT_SECONDS
        return await rules.connect_directly(endpoint, timeout, protocol_factory)

    def activate(self, port: ServicePort) -> None:
        """Trigger scale from zero, if necessary, for a request that is not in its queue."""
        snapshot = self._sender.snapshots.snapshot
        if snapshot.was_served(port.service):
            route = resolve_route(Address(port.service, port=port), snapshot)
            if isinstance(route, Route | NoInstanceProblem) and route.topic_to_activate:
                self._sender.activate(route.topic_to_activate)


def _parse_call(request: HttpRequest, port: ServicePort) -> Call:
    headers = split_headers(request.headers)
    if given := headers.control_headers:
        headers = headers._replace(control_headers={name: given[name] for name in CONTROL_HEADERS if name in given})
    return parse_call(
        request,
        Address(port.service, port=port),
        to_origin_form(request.target),
        presplit_headers=headers,
        route="capture",
        transparent=True,
        accepts_stream=True,
    )


async def _pass_through(
    upstream: Upstream, destination: CapturedDestination, call: Call, timeout: float | None
) -> HttpResponse | None:
    """Send the call to its original destination. Return None if that refused it, and the mesh may still take it."""
    outcome = await upstream.send(call, timeout)
    if outcome is UNPROCESSED_FAILURE and call.stream is not None:
        raise _StreamRefusedError
    is_refused = isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_REFUSED
    if is_refused and not destination.obstacle:
        return None
    return _to_response(destination.port, outcome)


def _format_port(port: ServicePort) -> str:
    return f"{port.name}:{port.port}"


def _to_response(port: ServicePort, outcome: HttpResponse | RequestFailure) -> HttpResponse:
    if isinstance(outcome, HttpResponse):
        return outcome
    detail = f"the call passed through to {_format_port(port)}: {outcome.detail}"
    if outcome.kind is FailureKind.CONNECTION_REFUSED:
        return Problem(Code.UNAVAILABLE, detail).as_response()
    code = Code.DEADLINE if outcome.kind is FailureKind.TIMEOUT else Code.BAD_GATEWAY
    return Problem(code, detail, retryable=False).as_response()


def _explain_failure(destination: CapturedDestination, reason: str) -> Problem:
    name = _format_port(destination.port)
    if not destination.obstacle:
        return Problem(Code.NO_INSTANCE, f"{name} has no Ready pod, and none is known to be starting")
    return Problem(
        Code.UNAVAILABLE,
        f"the mesh cannot carry calls to {name} ({PASSTHROUGH_REASONS.get(reason, reason)}), and they may not pass "
        f"through ({MESH_ONLY_REASONS.get(destination.mesh_only, destination.mesh_only)})",
    )

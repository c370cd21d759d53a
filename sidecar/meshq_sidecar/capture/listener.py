"""Accepts captured connections, and relays those that the mesh cannot carry.

A *captured* connection is one that the app opened to a Kubernetes Service, and that the kernel redirected to the
sidecar. The controller's *capture table* lists the Service ports for which that happens. There are three cases:

- HTTP is served: `CapturedRequests` chooses a path for each request.
- An HTTP request that needs a connection of its own, or that the sidecar has no memory to keep, is forwarded
  verbatim to the original destination.
- Any other protocol is relayed to the original destination, byte for byte.

The last two *pass through*: they bypass the mesh and its access rules. A `mesh_only` destination forbids that, so its
connections are always served as HTTP.
"""

import logging
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from meshq.core.errors import Code, problem_error
from meshq.core.registry.capture import CAPTURE_PORT, NOT_CAPTURED_REASONS, Endpoint
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.capture import is_paused
from meshq.http.connection import ClientContext, Diversion
from meshq.http.http1.request import RequestHead
from meshq.http.pipe import Pipe, relay
from meshq.http.server import Server
from meshq.http.sockets import has_ipv6_loopback
from meshq.http.verbatim import forward_requests, needs_own_connection, starts_with_http
from meshq.interfaces import HttpExchange
from meshq.messaging.caller import Caller
from meshq.runtime.tasks import BackgroundTasks
from meshq.settings import Settings
from meshq_sidecar.capture import ebpf, rules
from meshq_sidecar.capture.greeting import wait_for_greeting
from meshq_sidecar.capture.redirects import Redirects
from meshq_sidecar.capture.requests import CapturedRequests
from meshq_sidecar.capture.stats import CaptureStats
from meshq_sidecar.membership.watcher import RegistryWatcher

logger = logging.getLogger(__name__)

IDLE_TIMEOUT_SECONDS = 24 * 3600.0
"""The app's HTTP client does not know of the sidecar, so it must be the one that closes an idle connection."""
TABLE_WAIT_SECONDS = 5.0
"""How long the app's start waits for the controller to list its service."""


class Capture:
    """The sidecar's port for captured connections."""

    def __init__(self, settings: Settings, server: Server, caller: Caller, watcher: RegistryWatcher) -> None:
        self._settings = settings
        self._server = server
        self._watcher = watcher
        self._clock = caller.sender.clock
        self._table_deadline = self._clock.monotonic() + TABLE_WAIT_SECONDS
        self._tasks = BackgroundTasks()
        self._redirects = Redirects(settings.service, is_strict=settings.capture == "strict")
        self._snapshots = caller.sender.snapshots
        self.stats = CaptureStats(caller.sender)
        self._requests = CapturedRequests(settings, caller, self._redirects, self.stats, self._tasks)
        self._passthrough_connections: dict[Pipe, Endpoint] = {}
        self._is_listening = False
        self._has_setup_failed = False

    @property
    def problem(self) -> str:
        """A key of `NOT_CAPTURED_REASONS` if this pod does not capture all its calls."""
        return "no-rules" if self._has_setup_failed else self._redirects.problem

    async def open(self) -> None:
        """Start to capture, if the pod has the rules."""
        if self._settings.capture == "disabled":
            return
        # Test for the rules with a harmless command: the removal of a destination that is never redirected.
        self._has_setup_failed = not rules.send_to_rules(rules.REMOVE, ("127.0.0.1", CAPTURE_PORT))
        if self._has_setup_failed:
            return
        hosts = ["127.0.0.1", "::1"] if has_ipv6_loopback() else ["127.0.0.1"]
        try:
            for host in hosts:
                await self._server.listen_with_pipes(host, CAPTURE_PORT, self._accept)
        except OSError as error:
            logger.warning("not capturing calls: cannot listen on port %d: %s", CAPTURE_PORT, error)
            self._has_setup_failed = True
            return
        self._is_listening = True
        self._watcher.on_change(self._on_snapshot)
        self._tasks.start(self._redirects.run_checks(), "find connections that escape capture")

    def check_startup(self) -> str:
        """Return why the app must not start yet, or "". A connection that it opened now would escape capture."""
        table_row = self._watcher.snapshot.get_capture_caller(self._settings.service)
        is_strict = self._settings.capture == "strict" or (table_row is not None and table_row.is_strict)
        if is_strict and self.problem in ("no-rules", "bypassed", "ebpf-full"):
            return f"meshq.io/capture is strict, but {NOT_CAPTURED_REASONS[self.problem]}"
        if is_strict and table_row is None:
            return "meshq.io/capture is strict, but there is no capture table yet: check the controller and Redis"
        if is_strict and self._redirects.is_untested:
            return "meshq.io/capture is strict, and the capture rules are still being tested"
        is_listed = table_row is not None and bool(table_row.service)  # the default row names no service
        if self._is_listening and not is_listed and self._clock.monotonic() < self._table_deadline:
            return "waiting for the capture table"
        return ""

    def stop_capturing(self) -> None:
        """Stop capturing new connections."""
        self._redirects.close()

    async def close(self) -> None:
        await self._tasks.close()

    def _accept(self, client: Pipe) -> None:
        sock = client.transport.get_extra_info("socket")
        endpoint = rules.get_original_destination(sock) or ebpf.get_original_destination(sock)
        self._start_connection_task(client, self._serve(client, endpoint))

    def _start_connection_task(self, client: Pipe, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.start(coroutine, "serve a captured connection").add_done_callback(lambda _: client.close())

    async def _serve(self, client: Pipe, endpoint: Endpoint | None) -> None:
        """Detect the connection's protocol, and serve or relay it. `endpoint` is None if it was not redirected.

        The permission to pass through is checked twice, because it can change during the wait for the first bytes.
        """
        if endpoint is None:
            self._server.adopt(client, ClientContext(_reject_uncaptured))
            return
        with client.abort_on_error():
            # The rules outlast a crash of the sidecar, so a connection can arrive before the first capture table.
            await self._watcher.first_read_attempted.wait()
            if not self._redirects.expects_probe(endpoint):  # all sidecars probe the same Service
                await self._requests.load_destination(endpoint)
            self._redirects.on_connection(endpoint)
            if not self._may_pass_through(endpoint):
                self._serve_http(client, endpoint)
            elif upstream := await wait_for_greeting(client, partial(self._requests.connect, endpoint), self._tasks):
                await self._relay(client, upstream, endpoint)
            elif await starts_with_http(client) or not self._may_pass_through(endpoint):
                self._serve_http(client, endpoint)
            else:
                await self._relay(client, await self._connect(endpoint), endpoint)

    def _serve_http(self, client: Pipe, endpoint: Endpoint) -> None:
        def should_forward(head: RequestHead | None) -> bool:
            """`head` is None if the HTTP server would reject the request."""
            if self._requests.should_bypass(endpoint):
                return True
            return (head is None or needs_own_connection(head)) and self._may_forward(endpoint)

        def forward(connection: Pipe) -> None:
            reason = "caller-full" if self._requests.should_bypass(endpoint) else "own-connection"
            self._start_connection_task(connection, self._forward(connection, endpoint, reason))

        upstream = self._requests.create_upstream(endpoint)
        context = ClientContext(
            partial(self._requests.handle, upstream),
            idle_timeout=IDLE_TIMEOUT_SECONDS,
            stream_filter=partial(self._requests.should_stream, endpoint),
            waits_for_memory=False,  # one slow Service must not delay the app's uploads to all others
            diversion=Diversion(should_forward, partial(Pipe, forward)),
            is_lenient=True,
            on_http1_close=upstream.on_client_closed,
        )
        self._server.adopt(client, context)

    def _may_pass_through(self, endpoint: Endpoint) -> bool:
        return not self._requests.get_destination(endpoint).mesh_only

    def _may_forward(self, endpoint: Endpoint) -> bool:
        """Return whether a request may bypass the mesh on a connection of its own.

        Any client can craft such a request, so forwarding to a paused service would let clients evade the pause.
        """
        service = self._requests.get_destination(endpoint).port.service
        return self._may_pass_through(endpoint) and not is_paused(self._snapshots.snapshot, service)

    @contextmanager
    def _passing_through(self, client: Pipe, upstream: Pipe, endpoint: Endpoint) -> Iterator[None]:
        """Close `upstream` after the block. Until then, a new access rule ends the connection."""
        self._passthrough_connections[client] = endpoint
        try:
            self._end_if_forbidden(client, endpoint)
            yield
        finally:
            del self._passthrough_connections[client]
            upstream.close()

    def _on_snapshot(self, snapshot: Snapshot) -> None:
        self._redirects.on_snapshot(snapshot)
        self._requests.reachability.forget_deleted(snapshot)
        for client, endpoint in self._passthrough_connections.items():
            self._end_if_forbidden(client, endpoint)

    def _end_if_forbidden(self, client: Pipe, endpoint: Endpoint) -> None:
        """Abort a connection that bypasses the mesh if strict capture or an access rule now applies to it."""
        mesh_only_reason = self._requests.get_destination(endpoint).mesh_only
        if mesh_only_reason in ("strict", "allow", "access"):
            client.abort()

    async def _connect(self, endpoint: Endpoint) -> Pipe:
        self._requests.activate(self._requests.get_destination(endpoint).port)
        _, upstream = await self._requests.connect(endpoint, Pipe)
        return cast(Pipe, upstream)

    async def _relay(self, client: Pipe, upstream: Pipe, endpoint: Endpoint) -> None:
        self.stats.record_connection(endpoint, reason="other-protocol")
        with self._passing_through(client, upstream, endpoint):
            await relay(client, upstream)

    async def _forward(self, client: Pipe, endpoint: Endpoint, reason: str) -> None:
        """Forward requests on a connection of their own, and then return the client's connection to the HTTP server."""
        with client.abort_on_error():
            upstream = await self._connect(endpoint)
            self.stats.record_connection(endpoint, reason)
            may_continue = partial(self._may_forward, endpoint)
            with self._passing_through(client, upstream, endpoint):
                if await forward_requests(client, upstream, self._settings.max_header, may_continue):
                    self._serve_http(client, endpoint)


def _reject_uncaptured(_: HttpExchange) -> None:
    raise problem_error(Code.MISDIRECTED, "this port serves only captured connections: use the Service's address")

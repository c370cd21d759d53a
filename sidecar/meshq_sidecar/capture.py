"""Transparent capture: serves the connections that the pod's nftables rules redirect (docs/internals/capture.md)."""

import asyncio
import logging
import math
import socket
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

from meshq.adapters.http.server import ClientContext, Server
from meshq.aio.tasks import BackgroundTasks, wait_for_event
from meshq.core.errors import Code, problem_error
from meshq.core.grpc import GRPC
from meshq.core.http import HttpRequest, split_headers, to_origin_form
from meshq.core.protocol.call import Call, parse_call
from meshq.core.registry.capture import CAPTURE_PORT, REASONS, Endpoint, ServicePort
from meshq.core.registry.instances import Snapshot
from meshq.core.selectors import Address
from meshq.interfaces import HttpExchange
from meshq.messaging.outbound import Caller
from meshq_sidecar.api.listeners import has_ipv6_loopback
from meshq_sidecar.membership.watcher import RegistryWatcher
from meshq_sidecar.outbound.passthrough import PassthroughProxy
from meshq_sidecar.outbound.proxy import CONNECT_UNSUPPORTED_DETAIL

logger = logging.getLogger(__name__)

ADD, REMOVE = b"meshq:+\n", b"meshq:-\n"
SO_ORIGINAL_DST = 80
"""The socket option for IPv4 and IPv6, from linux/netfilter_ipv4.h."""
FALLBACK_AFTER_SECONDS = 10.0
"""How long the broker must be unavailable before connections go directly to their Services."""
BYPASS_CHECK_SECONDS, BYPASS_CHECK_TIMEOUT_SECONDS = 30.0, 2.0
IDLE_TIMEOUT_SECONDS = 24 * 3600.0
"""The app's HTTP client does not know of the sidecar, so it must be the one that closes an idle connection."""
CONTROL_HEADERS = (b"meshq-timeout", b"meshq-deadline")
"""The only `Meshq-*` headers that have an effect. The request may come from the Internet, through an ingress proxy."""


class Capture:
    """Keeps the rules' destinations in line with the registry, and turns each captured request into a call."""

    def __init__(self, server: Server, caller: Caller, passthrough: PassthroughProxy) -> None:
        self._server, self._caller, self._passthrough = server, caller, passthrough
        self._sender = caller.sender
        self._ports: dict[Endpoint, ServicePort] = {}
        """The destinations that are in the rules' sets."""
        self._is_due, self._tasks = asyncio.Event(), BackgroundTasks()
        self._probe: tuple[Endpoint, asyncio.Event] | None = None
        self.problem = ""
        """A key of `REASONS` if this pod cannot capture its calls."""

    async def open(self, watcher: RegistryWatcher) -> None:
        """Start to capture, if the pod has the rules."""
        self.problem = "no-rules"
        if not send_to_rules(REMOVE, ("127.0.0.1", CAPTURE_PORT)):
            return
        try:
            for host in ("127.0.0.1", "::1") if has_ipv6_loopback() else ("127.0.0.1",):
                await self._server.listen_with_context(host, CAPTURE_PORT, self._identify)
        except OSError as error:
            logger.warning("not capturing calls: cannot listen on port %d: %s", CAPTURE_PORT, error)
            return
        self.problem = ""
        watcher.on_change(lambda _: self._is_due.set())
        self._sender.broker.on_state_change(lambda _: self._is_due.set())
        self._tasks.start(self._run(), "capture calls")

    async def close(self) -> None:
        """Release all destinations, so that an app that outlives the sidecar connects directly."""
        await self._tasks.close()
        self._set_ports({})

    async def _run(self) -> None:
        clock, fallback_at, check_at = self._sender.clock, math.inf, 0.0
        while True:
            self._is_due.clear()
            now, state = clock.monotonic(), self._sender.broker.state
            is_available = state.can_publish and state.can_consume
            fallback_at = math.inf if is_available else min(fallback_at, now + FALLBACK_AFTER_SECONDS)
            self._set_ports(self._select_ports(self._sender.snapshots.snapshot, now >= fallback_at))
            if self._ports and now >= check_at:
                check_at = now + BYPASS_CHECK_SECONDS
                await self._check_bypass(next(iter(self._ports)))
            delay = fallback_at - clock.monotonic() if now < fallback_at else math.inf
            await wait_for_event(self._is_due, min(delay, BYPASS_CHECK_SECONDS))

    def _select_ports(self, snapshot: Snapshot, is_fallback: bool) -> dict[Endpoint, ServicePort]:
        def needs_mesh(port: ServicePort) -> bool:
            policy = snapshot.get_policy(port.service)
            return policy.allow is not None or bool(policy.split or policy.weights)

        if snapshot.capturing_services.get(self._sender.service) != "":
            return {}
        return {key: port for key, port in snapshot.captured_ports.items() if not is_fallback or needs_mesh(port)}

    def _set_ports(self, ports: dict[Endpoint, ServicePort]) -> None:
        for endpoint in self._ports.keys() - ports.keys():
            send_to_rules(REMOVE, endpoint)
        # A destination cannot be added if the pod has no route to it. The next change tries again.
        ports = {key: port for key, port in ports.items() if key in self._ports or send_to_rules(ADD, key)}
        if ports.keys() != self._ports.keys():
            logger.info("capturing the calls to %d Service ports", len(ports))
        self._ports = ports

    async def _check_bypass(self, endpoint: Endpoint) -> None:
        """Connect to a captured destination. A socket-level load balancer replaces it before the rules can see it."""
        arrived = asyncio.Event()
        self._probe = endpoint, arrived
        with suppress(OSError):
            async with asyncio.timeout(BYPASS_CHECK_TIMEOUT_SECONDS):
                transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *endpoint)
                with closing(transport):
                    await arrived.wait()
        problem = "" if arrived.is_set() else "bypassed"
        if problem and not self.problem:
            logger.warning("%s", REASONS[problem])
        self.problem = problem

    def _identify(self, transport: asyncio.Transport, _: str | None) -> ClientContext:
        endpoint = get_original_destination(transport.get_extra_info("socket"))
        if self._probe is not None and endpoint == self._probe[0]:
            self._probe[1].set()
        return ClientContext(
            partial(self._handle, endpoint), "", IDLE_TIMEOUT_SECONDS, None, partial(self._should_stream, endpoint)
        )

    def _handle(self, endpoint: Endpoint | None, exchange: HttpExchange) -> None:
        if endpoint is None:
            raise problem_error(
                Code.MISDIRECTED, "this port serves only captured connections: use the Service's address"
            )
        if exchange.request.method == b"CONNECT":
            raise problem_error(Code.MISDIRECTED, CONNECT_UNSUPPORTED_DETAIL)
        if (port := self._ports.get(endpoint)) is None:  # released since the client connected, or left by a crash
            send_to_rules(REMOVE, endpoint)
            self._passthrough.forward_to(exchange, endpoint)
            return
        call = _parse_call(exchange.request, port)
        exchange.release_request()
        exchange.on_disconnect(self._caller.call(call, exchange.respond))

    def _should_stream(self, endpoint: Endpoint | None, request: HttpRequest) -> bool:
        port = None if endpoint is None else self._ports.get(endpoint)
        return port is None or self._caller.should_stream(_parse_call(request, port))


def _parse_call(request: HttpRequest, port: ServicePort) -> Call:
    headers = split_headers(request.headers)
    if given := headers.control_headers:
        headers = headers._replace(control_headers={name: given[name] for name in CONTROL_HEADERS if name in given})
    if port.is_grpc is not None:  # whatever it contains, a request must reach the port that it was sent to
        request = request._replace(protocol=GRPC if port.is_grpc else "")
    address, target = Address(port.service, None, port), to_origin_form(request.target)
    return parse_call(request, address, target, b"", headers, "capture", transparent=True, accepts_stream=True)


def send_to_rules(command: bytes, endpoint: Endpoint) -> bool:
    """Send a command to the rules, and return whether they consumed it, which the kernel reports as EPERM."""
    with suppress(OSError), socket.socket(_get_family(endpoint), socket.SOCK_DGRAM) as sock:
        sock.bind(("", CAPTURE_PORT))
        try:
            sock.sendto(command, endpoint)
        except PermissionError:
            return True
    return False


def get_original_destination(sock: Any) -> Endpoint | None:
    """Return the address to which the client connected, or None if the connection was not redirected."""
    is_ipv6 = sock.family == socket.AF_INET6
    try:
        raw = sock.getsockopt(socket.IPPROTO_IPV6 if is_ipv6 else socket.IPPROTO_IP, SO_ORIGINAL_DST, 28)
    except OSError:
        return None
    address = ip_address(raw[8:24] if is_ipv6 else raw[4:8])  # struct sockaddr_in6 or sockaddr_in
    return None if address.is_loopback else (str(address), int.from_bytes(raw[2:4], "big"))


def _get_family(endpoint: Endpoint) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET

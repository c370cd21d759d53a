"""Helpers for reaching a server while one of the cluster's nodes is down, and for detecting a dead host.

A node that loses power closes no connections. Kubernetes keeps its pods in their Services for most of a minute, so
some connection attempts to a Service, and some DNS queries, get no response during that time.
"""

import asyncio
import ipaddress
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

CONNECT_TIMEOUTS_SECONDS = (0.25, 0.25, 0.25, 0.25, 0.5, 0.5, 1.0, 2.0)
"""Timeouts of successive TCP handshakes with one address.

A load balancer sends the retransmissions of a handshake to the same backend, so only a new attempt can avoid a dead
one. The first value is the Connection Attempt Delay of RFC 8305; the later ones allow for slow networks.
"""
STALE_ADDRESS_DELAY_SECONDS = 0.2
"""Time to wait for DNS before a host's previous addresses are used (RFC 8767). The resolver itself waits 5 s."""
DEAD_HOST_SECONDS = 3.0
"""Time without a TCP acknowledgement after which a host is considered dead. Linux retransmits three times by then."""
_TCP_INFO_STRUCT = struct.Struct("=2xB53xI")  # tcpi_retransmits and tcpi_last_ack_recv (ms) of Linux's struct tcp_info

_addresses_by_host: dict[str, list[str]] = {}
"""The latest addresses of each host. Only configured servers are resolved here, so there are few."""
_lookups_by_host: dict[str, Future[list[str]]] = {}
"""The latest lookup of each host. Callers share it while it runs, so that stalled queries do not pile up."""


def start_daemon_thread[T](func: Callable[[], T], name: str) -> Future[T]:
    """Run `func` in a daemon thread, which does not delay the exit of the process as an executor's thread would."""
    future = Future[T]()
    # Make the future uncancellable, so that the thread can always set its result.
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(func())
        except BaseException as error:  # noqa: BLE001 - raised where it is awaited
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future


async def resolve(host: str) -> list[str]:
    """Return the host's IP addresses, or its previous ones if DNS is slow or temporarily fails.

    Raises:
        socket.gaierror: The host is unknown.
    """
    lookup = _start_lookup(host)
    if not lookup.done():
        with suppress(TimeoutError):
            async with asyncio.timeout(_get_lookup_timeout(host)):
                await asyncio.wrap_future(lookup)
    return lookup.result() if lookup.done() else _addresses_by_host[host]


def _get_lookup_timeout(host: str) -> float | None:
    """Return the seconds to wait for DNS, or None (no limit) if there are no previous addresses to fall back on."""
    return STALE_ADDRESS_DELAY_SECONDS if host in _addresses_by_host else None


def _start_lookup(host: str) -> Future[list[str]]:
    with suppress(ValueError):
        ipaddress.ip_address(host)  # raises ValueError for a host name; an IP address needs no lookup
        literal = Future[list[str]]()
        literal.set_result([host])
        return literal
    if host not in _lookups_by_host or _lookups_by_host[host].done():
        _lookups_by_host[host] = start_daemon_thread(lambda: _look_up(host), "dns")
    return _lookups_by_host[host]


def _look_up(host: str) -> list[str]:
    try:
        results = socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
        _addresses_by_host[host] = [str(socket_address[0]) for *_, socket_address in results]
    except socket.gaierror as error:
        if error.errno != socket.EAI_AGAIN or host not in _addresses_by_host:
            raise
    return _addresses_by_host[host]


class ConnectAttempts:
    """Iterates over (IP address, timeout in seconds) until the caller has a connection and leaves the loop.

    The caller stores each attempt's exception in `error`. An address is tried again only after a timeout, and the
    iteration raises the last error when no attempt remains.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self._remaining_addresses = list(addresses)
        self.error: OSError = TimeoutError()

    def __iter__(self) -> Iterator[tuple[str, float]]:
        for timeout in CONNECT_TIMEOUTS_SECONDS:
            for address in tuple(self._remaining_addresses):
                yield address, timeout
                if not isinstance(self.error, TimeoutError):
                    self._remaining_addresses.remove(address)
        raise self.error


def connect_blocking(address: tuple[str, int], timeout: float, *_: object) -> socket.socket:
    """A replacement for `socket.create_connection` that uses previous addresses and `ConnectAttempts`.

    Args:
        address: The host and port.
        timeout: Timeout of later operations on the socket, in seconds.
    """
    host, port = address
    lookup = _start_lookup(host)
    wait((lookup,), _get_lookup_timeout(host))
    attempts = ConnectAttempts(lookup.result() if lookup.done() else _addresses_by_host[host])
    for ip, connect_timeout in attempts:  # raises the last error if no attempt succeeds
        try:
            sock = socket.create_connection((ip, port), connect_timeout)
            break
        except OSError as error:
            attempts.error = error
    sock.settimeout(timeout)
    return sock


def is_peer_dead(sock: Any) -> bool:
    """Return whether the peer's host has stopped acknowledging data. Always False outside Linux.

    The kernels exchange acknowledgements, so a busy process at either end causes no false positive. TCP_USER_TIMEOUT
    would not do: it also closes a connection whose peer is alive but not reading, like a broker with a memory alarm.
    """
    if sys.platform != "linux" or sock is None:
        return False
    try:
        tcp_info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_STRUCT.size)
        retransmissions, last_ack_ms = _TCP_INFO_STRUCT.unpack(tcp_info)
    except OSError, struct.error:
        return False
    return bool(retransmissions > 1 and last_ack_ms >= DEAD_HOST_SECONDS * 1000)

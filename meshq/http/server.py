"""The HTTP server of the sidecar and the gateway.

`Server` owns the listeners and the limits that span connections: their number, and the memory for request bodies and
unread responses. Each connection reports to it through the `on_connection_*` methods. An "upgraded" connection is one
that another protocol has taken over from HTTP/1, such as HTTP/2 or the SDK's link.

The server is callback-based: ordinary requests have no tasks or timers. Instead, a sweep checks the timeouts of all
connections once a second.

acceptor.py listens and completes handshakes. http1/connection.py and http2/connection.py serve the client connections,
and each lists the modules that it uses.
"""

import asyncio
import logging
import math
import resource
import ssl
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Any

from meshq.core.errors import Problem
from meshq.core.traffic.memory_budget import GUARANTEED_FRACTION, OVERDRAWN_FRACTION, MemoryBudget, MemoryReservation
from meshq.http.acceptor import Acceptor, PendingHandshakes, PlainListener, ProtocolFactory
from meshq.http.client_index import ClientIndex
from meshq.http.connection import (
    CONNECTION_BYTES,
    ClientContext,
    Http2Factory,
    HttpConnection,
    ManagedConnection,
    MeteredConnection,
)
from meshq.http.connection_memory import ConnectionMemory
from meshq.http.http1.connection import Http1Connection
from meshq.http.http1.request import Limits
from meshq.http.pipe import LimitedReads, Pipe
from meshq.interfaces import HttpHandler, StreamFilter, UpgradedConnection
from meshq.runtime.request_queue import RequestQueue
from meshq.runtime.tasks import noop, wait_for_event

__all__ = ["ClientContext", "ConnectionTracker", "Limits", "Server"]

log = logging.getLogger(__name__)

MAX_OVERFLOW_CONNECTIONS = 256
"""How many connections over the limit are accepted in order to send a 503. Further ones are closed immediately."""
ABORT_TIMEOUT_SECONDS = 1.0
"""How long `Server.close` waits for the connections that it has aborted."""
FINAL_RESPONSE_SECONDS = 0.1
"""How long `Server.close` lets clients read its `timeout_problem`, before it aborts their connections."""
MAX_PENDING_HANDSHAKES = 512
"""Maximum number of concurrent TLS and PROXY handshakes. Legitimate clients complete theirs quickly."""
GUARANTEED_CONNECTIONS_PER_CLIENT = 100
"""The server never evicts a busy connection of a client that has at most this many connections."""
UNTRUSTED_READERS_FRACTION = 0.75
"""The use of the memory budget at which untrusted slow readers are aborted, before they can make it reject others."""
MEMORY_CHECK_DELAY_SECONDS = 0.05
"""The shortest interval between two searches for slow readers, each of which visits all connections."""
MEMORY_WARNING_INTERVAL_SECONDS = 60.0

ClientIdentifier = Callable[[asyncio.Transport, str | None], ClientContext]
"""Identifies a new connection's client from its transport and its PROXY header address (None if absent)."""


class ConnectionTracker:
    """The connections, pending handshakes and waiting requests of one or more servers that share their limits."""

    def __init__(self) -> None:
        self.connections = ClientIndex[ManagedConnection | UpgradedConnection]()
        self.handshakes = PendingHandshakes(min(MAX_PENDING_HANDSHAKES, _get_open_file_limit() // 8))
        self.request_queue = RequestQueue()


class Server:
    """Implementation of `interfaces.HttpServer`.

    One server can listen on several addresses, each with its own handler. Handlers run on the event loop and must not
    block.

    Args:
        limits: Size limits and timeouts. None selects the defaults.
        memory: The process's memory budget. By default, the server has its own.
        tracker: Servers with the same tracker share one connection limit and one request queue.
        http2_factory: Enables HTTP/2.
    """

    def __init__(
        self,
        limits: Limits | None = None,
        memory: MemoryBudget | None = None,
        tracker: ConnectionTracker | None = None,
        http2_factory: Http2Factory | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.memory = memory or MemoryBudget()
        self._connection_memory = None if self.limits.trusts_clients else ConnectionMemory(self.memory)
        self._is_memory_check_scheduled = False
        self._memory_warning_muted_until = -math.inf
        self.http2_factory = http2_factory
        self.closing = False
        self.allows_keep_alive = True
        self._listeners: list[PlainListener | Acceptor] = []
        self._max_connections = min(self.limits.max_connections, _get_open_file_limit() // 2)
        self._own_connections: dict[ManagedConnection | UpgradedConnection, None] = {}
        """This server's own connections, as an ordered set. It checks their timeouts and closes them at shutdown."""
        tracker = tracker or ConnectionTracker()
        self._shared_connections = tracker.connections
        """The connections of all servers that share the tracker, by client. The limits apply to these."""
        self._pending_handshakes = tracker.handshakes
        self.request_queue = tracker.request_queue
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._all_closed_event = asyncio.Event()

    async def listen(
        self,
        host: str,
        port: int,
        handler: HttpHandler,
        tls: ssl.SSLContext | None = None,
        *,
        stream_filter: StreamFilter | None = None,
    ) -> int:
        """Start serving `handler` on an address, over HTTPS if `tls` is given, and return the bound port."""
        context = ClientContext(handler, stream_filter=stream_filter)
        return await self.listen_with_context(host, port, lambda *_: context, None if tls is None else lambda: tls)

    async def listen_with_context(
        self,
        host: str,
        port: int,
        identify_client: ClientIdentifier,
        tls: Callable[[], ssl.SSLContext] | None = None,
        *,
        proxy_protocol: bool = False,
    ) -> int:
        """Listen like `listen`, but choose the handler and the TLS context for each connection.

        If `proxy_protocol` is set, each connection must start with a PROXY header.
        """

        def protocol_factory(client_address: str | None) -> asyncio.BaseProtocol:
            connection = Http1Connection(self, noop, lambda transport: identify_client(transport, client_address))
            return LimitedReads(connection) if tls is None else connection  # TLS reads into a buffer of its own

        return await self.listen_with_protocol(host, port, protocol_factory, tls, proxy_protocol=proxy_protocol)

    async def listen_with_protocol(
        self,
        host: str,
        port: int,
        protocol_factory: ProtocolFactory,
        tls: Callable[[], ssl.SSLContext] | None,
        *,
        proxy_protocol: bool = False,
    ) -> int:
        """Listen like `listen_with_context`, but create each connection's protocol with `protocol_factory`.

        The protocol must call `on_connection_made` and `on_connection_lost`.
        """
        if tls is not None or proxy_protocol:
            acceptor = Acceptor(
                host,
                port,
                protocol_factory,
                self._pending_handshakes,
                lambda: self.limits.header_timeout,
                tls=tls,
                proxy_protocol=proxy_protocol,
            )
            self._listeners.append(acceptor)
            return acceptor.port
        listener = PlainListener(
            partial(protocol_factory, None), self._count_waiting_room, self.request_queue, is_http_only=True
        )
        return await self._listen_plain(host, port, listener)

    def _count_waiting_room(self) -> int:
        """Connections that wait for their setup may use the unused part of the limit, and a quarter more."""
        open_count = len(self._shared_connections) + self.request_queue.waiting_connections
        return self._max_connections + self._max_connections // 4 - open_count

    async def _listen_plain(self, host: str, port: int, listener: PlainListener) -> int:
        bound_port = await listener.open(host, port)
        self._listeners.append(listener)
        return bound_port

    async def listen_with_pipes(self, host: str, port: int, on_open: Callable[[Pipe], None]) -> None:
        """Accept connections that need not carry HTTP. They count toward the server's limit, and close with it."""

        def accept(pipe: Pipe) -> None:
            pipe.on_close(self.on_connection_lost)
            pipe.on_input = self.on_input_buffered
            self.on_connection_made(pipe, client="")
            if pipe.is_open:
                on_open(pipe)

        listener = PlainListener(partial(Pipe, accept), self._count_waiting_room, self.request_queue)
        await self._listen_plain(host, port, listener)

    def adopt(self, pipe: Pipe, context: ClientContext) -> None:
        """Serve HTTP on a connection whose unread bytes start with a request."""
        if pipe.is_open:
            pipe.hand_over(Http1Connection(self, noop, lambda _: context))

    def stop_listening(self) -> None:
        """Close the listening sockets, so that another server can bind the ports. Existing connections stay open."""
        for listener in self._listeners:
            listener.stop()

    async def close(self, timeout: float, idle_grace: float = 0.0, *, timeout_problem: Problem | None = None) -> None:
        """Shut down gracefully. Idempotent.

        Args:
            timeout: Seconds to wait for connections to drain before aborting them.
            idle_grace: Seconds for which idle HTTP/1 connections stay open. A request that arrives in this time gets a
                response with `Connection: close`; one that is still in transit afterwards is lost.
            timeout_problem: The response to requests that have none after `timeout`. Without it, their connections
                are only aborted, so that a load balancer can retry them.
        """
        self.closing = True
        self.allows_keep_alive = False
        self.stop_listening()
        for listener in self._listeners:
            await listener.close()
        deadline = self.now() + timeout
        if idle_grace:
            for connection in list(self._own_connections):
                if not isinstance(connection, Http1Connection):  # other protocols can announce the shutdown
                    connection.drain()
            await self._wait_all_closed(min(idle_grace, timeout))
        self.drain_connections()
        is_closed = await self._wait_all_closed(deadline - self.now())
        if not is_closed and timeout_problem is not None:
            for connection in list(self._own_connections):
                if isinstance(connection, HttpConnection):
                    connection.fail_open_requests(timeout_problem)
            is_closed = await self._wait_all_closed(FINAL_RESPONSE_SECONDS)
        if not is_closed:
            for connection in list(self._own_connections):
                connection.abort()
            await self._wait_all_closed(ABORT_TIMEOUT_SECONDS)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    def drain_connections(self) -> None:
        """Close the idle connections, and send GOAWAY on those with HTTP/2."""
        for connection in list(self._own_connections):
            connection.drain()

    async def _wait_all_closed(self, timeout: float) -> bool:
        self._all_closed_event.clear()
        return not self._own_connections or await wait_for_event(self._all_closed_event, timeout)

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def call_soon(self, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(callback)

    def call_later(self, delay: float, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_later(delay, callback)

    def on_connection_made(self, connection: ManagedConnection, client: str) -> None:
        """Admit a new connection. At the limit, evict another one or else reject it. `client` is "" if unidentified."""
        is_full = len(self._shared_connections) >= self._max_connections
        if is_full and self._evict_connections(client):
            is_full = False
        if is_full and len(self._shared_connections) >= self._max_connections + MAX_OVERFLOW_CONNECTIONS:
            connection.abort()
            return
        self._own_connections[connection] = None
        self._shared_connections.add(connection, client)
        self.on_input_buffered(CONNECTION_BYTES)
        if self._sweep_timer is None:
            self._sweep_timer = asyncio.get_running_loop().call_later(self.limits.sweep_interval, self._sweep)
        if is_full:
            connection.reject_over_limit(self._max_connections)

    def _evict_connections(self, client_id: str) -> bool:
        """Close old connections to admit a new one for `client_id`, and return whether that succeeded.

        The candidates are, in order:

        1. Idle connections of the client with the most connections.
        2. Any idle connections, unless `client_id` has more than `GUARANTEED_CONNECTIONS_PER_CLIENT`.
        3. For an untrusted client without an ID: any connections that only wait for their clients.
        4. Busy connections of the client with the most connections, if it has more than
        `GUARANTEED_CONNECTIONS_PER_CLIENT` and more than twice as many as `client_id`.

        No client can therefore lock others out by opening many connections or keeping them busy.
        """
        excess_count = len(self._shared_connections) - self._max_connections + 1
        client_connections = self._shared_connections.get_items(client_id)
        largest_client_connections = self._shared_connections.get_largest_group()
        connections_to_evict: list[Any] = list(islice(_filter_evictable(largest_client_connections), excess_count))
        if len(connections_to_evict) < excess_count and len(client_connections) <= GUARANTEED_CONNECTIONS_PER_CLIENT:
            connections_to_evict = list(islice(_filter_evictable(self._shared_connections), excess_count))
        if len(connections_to_evict) < excess_count and not client_id and not self.limits.trusts_clients:
            now = self.now()
            waiting = (each for each in _filter_metered(self._shared_connections) if each.is_waiting_for_client(now))
            connections_to_evict = list(islice(waiting, excess_count))
        fair_count = max(GUARANTEED_CONNECTIONS_PER_CLIENT, 2 * len(client_connections))
        if len(connections_to_evict) < excess_count and len(largest_client_connections) > fair_count:
            connections_to_evict = list(islice(largest_client_connections, excess_count))
        if len(connections_to_evict) < excess_count:
            return False
        for connection in connections_to_evict:
            self._shared_connections.remove(connection)
            connection.abort()
        return True

    def on_connection_upgraded(self, connection: ManagedConnection, upgraded_connection: UpgradedConnection) -> None:
        self._own_connections.pop(connection, None)
        self._own_connections[upgraded_connection] = None
        client_id = self._shared_connections.remove(connection)
        self._shared_connections.add(upgraded_connection, client_id)
        upgraded_connection.on_close(self.on_connection_lost)
        if isinstance(upgraded_connection, Pipe):
            upgraded_connection.on_input = self.on_input_buffered

    def on_connection_lost(self, connection: ManagedConnection | UpgradedConnection) -> None:
        self._own_connections.pop(connection, None)
        self._shared_connections.remove(connection)
        if not self._own_connections:
            self._all_closed_event.set()

    def _sweep(self) -> None:
        now = self.now()
        for connection in list(self._own_connections):
            connection.check_timeouts(now)
        if self.limits.max_slow_request_bytes is not None:
            self._reject_slow_requests(now, self.limits.max_slow_request_bytes)
        self._abort_slow_readers()
        self._measure_connections()
        # Without connections there is nothing to check.
        loop = asyncio.get_running_loop()
        self._sweep_timer = loop.call_later(self.limits.sweep_interval, self._sweep) if self._own_connections else None

    def on_input_buffered(self, size: int) -> None:
        # A client can send far more than the budget between two sweeps.
        if self._connection_memory is not None and self._connection_memory.add_unmeasured(size):
            self.call_soon(self._measure_connections)

    def _measure_connections(self) -> None:
        if self._connection_memory is not None:
            for connection in self._connection_memory.measure(_filter_metered(self._own_connections), self.now()):
                connection.free_memory()

    def _reject_slow_requests(self, now: float, max_bytes: int) -> None:
        """Reject slow requests, largest first, until they buffer at most `max_bytes` in total."""
        slow_bytes_by_connection = Counter[HttpConnection]()
        for candidate in self._shared_connections:
            if isinstance(candidate, HttpConnection) and (size := candidate.count_slow_request_bytes(now)):
                slow_bytes_by_connection[candidate] = size
        excess_bytes = slow_bytes_by_connection.total() - max_bytes
        for connection, size in slow_bytes_by_connection.most_common():
            if excess_bytes <= 0:
                return
            excess_bytes -= size
            connection.reject_slow_requests()

    def reserve_response(self, size: int) -> MemoryReservation:
        reservation = MemoryReservation(self.memory.outbound, size)
        if not self._is_memory_check_scheduled and self._count_excess_bytes() > 0:
            self._is_memory_check_scheduled = True
            self.call_later(MEMORY_CHECK_DELAY_SECONDS, self._abort_slow_readers)
        return reservation

    def _count_excess_bytes(self) -> int:
        fraction = OVERDRAWN_FRACTION if self.limits.trusts_clients else UNTRUSTED_READERS_FRACTION
        return self.memory.reserved_bytes - int(fraction * self.memory.max_bytes)

    def _abort_slow_readers(self) -> None:
        """Abort unread responses, the largest client's first, if even their minimal buffers take too much memory.

        Idle time is not a criterion, because a client could always read a little, or reconnect.
        """
        self._is_memory_check_scheduled = False
        excess_bytes = self._count_excess_bytes()
        if excess_bytes <= 0:
            return
        bytes_by_connection = dict[HttpConnection, int]()
        client_by_connection = dict[HttpConnection, str]()
        bytes_by_client = Counter[str]()
        for candidate in self._shared_connections:
            client = self._shared_connections.get_client(candidate)
            if isinstance(candidate, HttpConnection) and (size := candidate.count_unread_response_bytes()):
                bytes_by_connection[candidate] = size
                client_by_connection[candidate] = client
                bytes_by_client[client] += size
        excess_bytes = min(excess_bytes, bytes_by_client.total() - int(GUARANTEED_FRACTION * self.memory.max_bytes))
        if excess_bytes <= 0:
            return
        if self.now() >= self._memory_warning_muted_until:
            self._memory_warning_muted_until = self.now() + MEMORY_WARNING_INTERVAL_SECONDS
            log.warning("unread responses have exhausted MESHQ_MAX_MEMORY; aborting those of the slowest clients")
        ranks = {
            connection: (bytes_by_client[client_by_connection[connection]], size)
            for connection, size in bytes_by_connection.items()
        }
        for connection in sorted(ranks, key=lambda connection: ranks[connection], reverse=True):
            if excess_bytes > 0:
                connection.abort_unread_responses(excess_bytes)
                excess_bytes -= bytes_by_connection[connection]


def _filter_metered(connections: Iterable[object]) -> Iterable[MeteredConnection]:
    return (connection for connection in connections if isinstance(connection, MeteredConnection))


def _filter_evictable(connections: Iterable[object]) -> Iterable[MeteredConnection]:
    return (connection for connection in _filter_metered(connections) if connection.is_evictable)


def _get_open_file_limit() -> int:
    """Return the process's file descriptor limit, which also limits its connections."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft_limit == resource.RLIM_INFINITY else soft_limit

"""The HTTP server that apps talk to. It is callback-based: no request has a task or a timer. Once a second a sweep
checks the time limits of all connections.

The parts: acceptor.py (clients that begin with TLS or a PROXY header), connection.py (one client), reading.py (bytes to
requests), request.py (the strict grammar), response.py (responses to bytes). http2.py takes over from connection.py
when a client speaks HTTP/2, which only the gateway allows."""

import asyncio
import resource
import ssl
import sys
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from itertools import islice
from typing import Protocol

from meshq.adapters.http.acceptor import LISTEN_BACKLOG, Acceptor, PendingHandshakes, ProtocolFactory
from meshq.adapters.http.client_index import ClientIndex
from meshq.adapters.http.connection import ClientContext, Http1Connection, Http2Factory, HttpConnection
from meshq.adapters.http.request import Limits
from meshq.core.traffic.limits import MemoryBudget, ResponseBufferBudget
from meshq.interfaces import HttpHandler, UpgradedConnection
from meshq.tasks import noop, wait_for_event

__all__ = ["ClientContext", "ConnectionTracker", "Limits", "Server"]

MAX_OVERFLOW_CONNECTIONS = 256
"""Most connections over the limit that are being sent a 503 at once. Further ones are just closed."""
MAX_PENDING_HANDSHAKES = 512
"""Most concurrent TLS handshakes. An honest client's takes only a moment."""
GUARANTEED_CONNECTIONS_PER_CLIENT = 100
"""A client may keep this many busy connections even when the server is full and turns others away."""

IdentifyClient = Callable[[asyncio.Transport, str | None], ClientContext]
"""Identifies a new client. The string is the client's address, if a load balancer names one."""


class ManagedConnection(Protocol):
    """A connection whose limits the server enforces."""

    def reject_over_limit(self, limit: int) -> None:
        """Respond with 503, because `limit` connections are open."""

    def check_timeouts(self, now: float) -> None: ...
    def drain(self) -> None: ...
    def abort(self) -> None: ...


class ConnectionTracker:
    """The clients of servers that share their limits."""

    def __init__(self) -> None:
        self.connections = ClientIndex[ManagedConnection | UpgradedConnection]()
        self.handshakes = PendingHandshakes(min(MAX_PENDING_HANDSHAKES, _get_open_file_limit() // 8))


class Server:
    """meshq.interfaces.HttpServer. One server may listen on several addresses, each with its own handler. The handler runs
    inside the loop and must not block. `response_budget` is the room for unread answers, if clients of other protocols share it.
    Servers with the same `tracker` share one connection limit. `http2_factory` enables HTTP/2."""

    def __init__(
        self,
        limits: Limits | None = None,
        response_budget: ResponseBufferBudget | None = None,
        tracker: ConnectionTracker | None = None,
        http2_factory: Http2Factory | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.body_budget = MemoryBudget(self.limits.max_buffered_bytes)
        self.response_budget = response_budget or ResponseBufferBudget(self.limits.max_buffered_bytes)
        self.http2_factory = http2_factory
        self.closing = False
        self._listeners: list[asyncio.Server] = []
        self._acceptors: list[Acceptor] = []
        self._max_connections = min(self.limits.max_connections, _get_open_file_limit() // 2)
        self._connections: dict[ManagedConnection | UpgradedConnection, None] = {}
        tracker = tracker or ConnectionTracker()
        self._shared_connections, self._handshakes = tracker.connections, tracker.handshakes
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()

    async def listen(self, host: str, port: int, handler: HttpHandler, tls: ssl.SSLContext | None = None) -> int:
        """Serves HTTPS if `tls` is given."""
        context = ClientContext(handler)
        return await self.listen_with_context(host, port, lambda *_: context, None if tls is None else lambda: tls)

    async def listen_with_context(
        self,
        host: str,
        port: int,
        identify_client: IdentifyClient,
        tls: Callable[[], ssl.SSLContext] | None = None,
        *,
        proxy_protocol: bool = False,
    ) -> int:
        """Like `listen`, but the handler and the TLS context are chosen for each connection. `proxy_protocol`: each connection
        starts with a PROXY header."""

        def protocol_factory(source_address: str | None) -> Http1Connection:
            return Http1Connection(self, noop, lambda transport: identify_client(transport, source_address))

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
        """Like `listen_with_context`, but `protocol_factory` creates each connection's protocol, which must call `on_connection_made` and `on_connection_lost`."""
        if tls is not None or proxy_protocol:
            acceptor = Acceptor(host, port, protocol_factory, self._handshakes, tls=tls, proxy_protocol=proxy_protocol)
            self._acceptors.append(acceptor)
            return acceptor.port
        loop = asyncio.get_running_loop()
        listener = await loop.create_server(partial(protocol_factory, None), host, port, backlog=LISTEN_BACKLOG)
        self._listeners.append(listener)
        return int(listener.sockets[0].getsockname()[1])

    def stop_listening(self) -> None:
        """From now on, another server may listen on the same ports. Open connections stay."""
        for listener in self._listeners:
            listener.close()
        for acceptor in self._acceptors:
            acceptor.stop()

    async def close(self, timeout: float, idle_grace: float = 0.0) -> None:
        """Idempotent. Idle connections stay open for `idle_grace` seconds: a request that arrives in that time is told in
        its answer that the connection ends, while one still in transit afterwards is lost."""
        self.closing = True
        self.stop_listening()
        await asyncio.gather(*(acceptor.close() for acceptor in self._acceptors))
        deadline = self.now() + timeout
        if idle_grace:
            for connection in list(self._connections):
                if not isinstance(connection, Http1Connection):  # its protocol can announce the end
                    connection.drain()
            await self._wait_all_closed(min(idle_grace, timeout))
        for connection in list(self._connections):
            connection.drain()
        if not await self._wait_all_closed(deadline - self.now()):
            for connection in list(self._connections):
                connection.abort()
            await self._wait_all_closed(1.0)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    async def _wait_all_closed(self, timeout: float) -> bool:
        self._all_closed.clear()
        return not self._connections or await wait_for_event(self._all_closed, timeout)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """Kept, because Python 3.11 makes a system call to find the running loop."""
        return asyncio.get_running_loop()

    def now(self) -> float:
        return self._loop.time()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def on_connection_made(self, connection: ManagedConnection, client: str) -> None:
        is_full = len(self._shared_connections) >= self._max_connections and not self._evict_connections(client)
        if is_full and len(self._shared_connections) >= self._max_connections + MAX_OVERFLOW_CONNECTIONS:
            connection.abort()
            return
        self._connections[connection] = None
        self._shared_connections.add(connection, client)
        if self._sweep_timer is None:
            self._sweep_timer = asyncio.get_running_loop().call_later(self.limits.sweep_interval, self._sweep)
        if is_full:
            connection.reject_over_limit(self._max_connections)

    def _evict_connections(self, client: str) -> bool:
        """Close old connections if that makes room for one more: first the unused ones of the client that has the most,
        then any unused ones, then that client's busy ones. So no client can lock others out by opening many
        connections, or by keeping more than MANY busy. A client with more than MANY takes no room from clients with
        fewer."""
        excess = len(self._shared_connections) - self._max_connections + 1
        client_connections, largest_group = (
            self._shared_connections.get_items(client),
            self._shared_connections.get_largest_group(),
        )
        evicted = list(islice(_filter_evictable(largest_group), excess))
        if len(evicted) < excess and len(client_connections) <= GUARANTEED_CONNECTIONS_PER_CLIENT:
            evicted = list(islice(_filter_evictable(self._shared_connections), excess))
        if len(evicted) < excess and len(largest_group) > max(
            GUARANTEED_CONNECTIONS_PER_CLIENT, 2 * len(client_connections)
        ):
            evicted = list(islice(largest_group, excess))
        if len(evicted) < excess:
            return False
        for connection in evicted:
            self._shared_connections.remove(connection)
            connection.abort()
        return True

    def on_connection_upgraded(self, connection: Http1Connection, upgraded: UpgradedConnection) -> None:
        self._connections.pop(connection, None)
        self._connections[upgraded] = None
        self._shared_connections.add(upgraded, self._shared_connections.remove(connection))
        upgraded.on_close(self.on_connection_lost)

    def on_connection_lost(self, connection: ManagedConnection | UpgradedConnection) -> None:
        self._connections.pop(connection, None)
        self._shared_connections.remove(connection)
        if not self._connections:
            self._all_closed.set()

    def _sweep(self) -> None:
        now = self.now()
        for connection in list(self._connections):
            connection.check_timeouts(now)
        if self.limits.max_slow_request_bytes is not None:
            self._reject_slow_requests(now, self.limits.max_slow_request_bytes)
        # Without connections there is nothing to check.
        loop = asyncio.get_running_loop()
        self._sweep_timer = loop.call_later(self.limits.sweep_interval, self._sweep) if self._connections else None

    def _reject_slow_requests(self, now: float, max_bytes: int) -> None:
        """Refuse the largest slowly arriving requests while they hold more than `max_bytes` bytes together."""
        slow_bytes: dict[HttpConnection, int] = {}
        for candidate in self._shared_connections:
            if isinstance(candidate, HttpConnection) and (size := candidate.count_slow_request_bytes(now)):
                slow_bytes[candidate] = size
        excess = sum(slow_bytes.values()) - max_bytes
        for connection in sorted(slow_bytes, key=slow_bytes.__getitem__, reverse=True):
            if excess <= 0:
                return
            excess -= slow_bytes[connection]
            connection.reject_slow_requests()


def _filter_evictable(
    connections: Iterable[ManagedConnection | UpgradedConnection],
) -> Iterable[ManagedConnection | UpgradedConnection]:
    return (
        connection for connection in connections if isinstance(connection, HttpConnection) and connection.is_evictable
    )


def _get_open_file_limit() -> int:
    """The number of files, and so of connections, that this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft

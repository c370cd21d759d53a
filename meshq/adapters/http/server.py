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

from meshq.adapters.http.acceptor import BACKLOG, Acceptor, NewClients, Welcome
from meshq.adapters.http.client_index import ByClient
from meshq.adapters.http.connection import Connection, Guest, Http2, HttpConnection
from meshq.adapters.http.request import Limits
from meshq.core.traffic.limits import Memory, Unread
from meshq.interfaces import HttpHandler, Successor
from meshq.tasks import happens, nothing

__all__ = ["Crowd", "Guest", "Limits", "Server"]

TURNED_AWAY = 256
"""Most connections over the limit that are being sent a 503 at once. Further ones are just closed."""
ARRIVING = 512
"""Most concurrent TLS handshakes. An honest client's takes only a moment."""
MANY = 100
"""A client may keep this many busy connections even when the server is full and turns others away."""

Greet = Callable[[asyncio.Transport, str | None], Guest]
"""Identifies a new client. The string is the client's address, if a load balancer names one."""


class Supervised(Protocol):
    """A connection whose limits the server enforces."""

    def refuse_entry(self, limit: int) -> None:
        """Respond with 503, because `limit` connections are open."""

    def sweep(self, now: float) -> None: ...
    def drain(self) -> None: ...
    def abort(self) -> None: ...


class Crowd:
    """The clients of servers that share their limits."""

    def __init__(self) -> None:
        self.connections = ByClient[Supervised | Successor]()
        self.new_clients = NewClients(min(ARRIVING, _open_files() // 8))


class Server:
    """meshq.interfaces.HttpServer. One server may listen on several addresses, each with its own handler. The handler runs
    inside the loop and must not block. `unread` is the room for unread answers, if clients of other protocols share it.
    Servers with the same `crowd` share one connection limit. `http2` enables HTTP/2."""

    def __init__(
        self,
        limits: Limits | None = None,
        unread: Unread | None = None,
        crowd: Crowd | None = None,
        http2: Http2 | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.bodies = Memory(self.limits.max_bodies)
        self.unread = unread or Unread(self.limits.max_bodies)
        self.http2 = http2
        self.closing = False
        self._listeners: list[asyncio.Server] = []
        self._acceptors: list[Acceptor] = []
        self._most = min(self.limits.max_connections, _open_files() // 2)
        self._connections: dict[Supervised | Successor, None] = {}
        crowd = crowd or Crowd()
        self._crowd, self._new_clients = crowd.connections, crowd.new_clients
        self._sweeper: asyncio.TimerHandle | None = None
        self._all_gone = asyncio.Event()

    async def listen(self, host: str, port: int, handler: HttpHandler, tls: ssl.SSLContext | None = None) -> int:
        """Serves HTTPS if `tls` is given."""
        guest = Guest(handler)
        return await self.greet(host, port, lambda *_: guest, None if tls is None else lambda: tls)

    async def greet(
        self,
        host: str,
        port: int,
        greet: Greet,
        tls: Callable[[], ssl.SSLContext] | None = None,
        *,
        proxied: bool = False,
    ) -> int:
        """Like `listen`, but the handler and the TLS context are chosen for each connection. `proxied`: each connection
        starts with a PROXY header."""

        def welcome(source: str | None) -> Connection:
            return Connection(self, nothing, lambda transport: greet(transport, source))

        return await self.accept(host, port, welcome, tls, proxied=proxied)

    async def accept(
        self, host: str, port: int, welcome: Welcome, tls: Callable[[], ssl.SSLContext] | None, *, proxied: bool = False
    ) -> int:
        """Like `greet`, but `welcome` creates each connection's protocol, which must call `opened` and `lost`."""
        if tls is not None or proxied:
            acceptor = Acceptor(host, port, welcome, self._new_clients, tls=tls, proxied=proxied)
            self._acceptors.append(acceptor)
            return acceptor.port
        loop = asyncio.get_running_loop()
        listener = await loop.create_server(partial(welcome, None), host, port, backlog=BACKLOG)
        self._listeners.append(listener)
        return int(listener.sockets[0].getsockname()[1])

    def stop_listening(self) -> None:
        """From now on, another server may listen on the same ports. Open connections stay."""
        for listener in self._listeners:
            listener.close()
        for acceptor in self._acceptors:
            acceptor.stop()

    async def close(self, timeout: float, unused: float = 0.0) -> None:
        """Idempotent. Idle connections stay open for `unused` seconds: a request that arrives in that time is told in
        its answer that the connection ends, while one still in transit afterwards is lost."""
        self.closing = True
        self.stop_listening()
        await asyncio.gather(*(acceptor.close() for acceptor in self._acceptors))
        until = self.now() + timeout
        if unused:
            for connection in list(self._connections):
                if not isinstance(connection, Connection):  # its protocol can announce the end
                    connection.drain()
            await self._emptied(min(unused, timeout))
        for connection in list(self._connections):
            connection.drain()
        if not await self._emptied(until - self.now()):
            for connection in list(self._connections):
                connection.abort()
            await self._emptied(1.0)
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None

    async def _emptied(self, timeout: float) -> bool:
        self._all_gone.clear()
        return not self._connections or await happens(self._all_gone, timeout)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """Kept, because Python 3.11 makes a system call to find the running loop."""
        return asyncio.get_running_loop()

    def now(self) -> float:
        return self._loop.time()

    def soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def opened(self, connection: Supervised, client: str) -> None:
        full = len(self._crowd) >= self._most and not self._make_room(client)
        if full and len(self._crowd) >= self._most + TURNED_AWAY:
            connection.abort()
            return
        self._connections[connection] = None
        self._crowd.add(connection, client)
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(self.limits.sweep_interval, self._sweep)
        if full:
            connection.refuse_entry(self._most)

    def _make_room(self, client: str) -> bool:
        """Close old connections if that makes room for one more: first the unused ones of the client that has the most,
        then any unused ones, then that client's busy ones. So no client can lock others out by opening many
        connections, or by keeping more than MANY busy. A client with more than MANY takes no room from clients with
        fewer."""
        over = len(self._crowd) - self._most + 1
        own, largest = self._crowd.of(client), self._crowd.largest()
        closed = list(islice(_unused(largest), over))
        if len(closed) < over and len(own) <= MANY:
            closed = list(islice(_unused(self._crowd), over))
        if len(closed) < over and len(largest) > max(MANY, 2 * len(own)):
            closed = list(islice(largest, over))
        if len(closed) < over:
            return False
        for connection in closed:
            self._crowd.remove(connection)
            connection.abort()
        return True

    def succeeded(self, connection: Connection, by: Successor) -> None:
        self._connections.pop(connection, None)
        self._connections[by] = None
        self._crowd.add(by, self._crowd.remove(connection))
        by.ended(self.lost)

    def lost(self, connection: Supervised | Successor) -> None:
        self._connections.pop(connection, None)
        self._crowd.remove(connection)
        if not self._connections:
            self._all_gone.set()

    def _sweep(self) -> None:
        now = self.now()
        for connection in list(self._connections):
            connection.sweep(now)
        if self.limits.max_unfinished is not None:
            self._refuse_slow(now, self.limits.max_unfinished)
        # Without connections there is nothing to check.
        loop = asyncio.get_running_loop()
        self._sweeper = loop.call_later(self.limits.sweep_interval, self._sweep) if self._connections else None

    def _refuse_slow(self, now: float, most: int) -> None:
        """Refuse the largest slowly arriving requests while they hold more than `most` bytes together."""
        slow: dict[HttpConnection, int] = {}
        for each in self._crowd:
            if isinstance(each, HttpConnection) and (size := each.unfinished(now)):
                slow[each] = size
        over = sum(slow.values()) - most
        for connection in sorted(slow, key=slow.__getitem__, reverse=True):
            if over <= 0:
                return
            over -= slow[connection]
            connection.refuse_rest()


def _unused(connections: Iterable[Supervised | Successor]) -> Iterable[Supervised | Successor]:
    return (each for each in connections if isinstance(each, HttpConnection) and each.makes_way)


def _open_files() -> int:
    """The number of files, and so of connections, that this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft

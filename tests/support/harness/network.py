"""An in-memory loopback network that replaces the TCP sockets of one event loop."""

import asyncio
import errno
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from meshq.dns import server as dns_server
from meshq.http import sockets
from meshq.testing.memory_transport import InMemoryTransport

FIRST_PORT = 10_000
WILDCARDS = ("0.0.0.0", "::")
ALIASES = {"localhost": "127.0.0.1"}


class MemorySocket:
    """The part of a socket that meshq reads from a transport."""

    family = socket.AF_INET

    def __init__(self, local: tuple[str, int] = ("", 0), peer: tuple[str, int] = ("", 0)) -> None:
        self._local = local
        self._peer = peer
        self.is_peer_open: Callable[[], bool] = lambda: False

    def getsockname(self) -> tuple[str, int]:
        return self._local

    def getpeername(self) -> tuple[str, int]:
        return self._peer

    def fileno(self) -> int:
        return -1

    def dup(self) -> MemorySocket:
        return self

    def _accept(self) -> None:
        raise BlockingIOError  # there is no backlog

    def _ignore(self, *_: object) -> None: ...

    getsockopt = setsockopt = setblocking = bind = close = _ignore


class MemoryTransport(InMemoryTransport):
    def __init__(
        self, protocol: asyncio.BaseProtocol, local: tuple[str, int], peer: tuple[str, int], network: Network
    ) -> None:
        super().__init__(protocol)
        self._network = network
        self.port = local[1]
        self.socket = MemorySocket(local, peer)
        self.socket.is_peer_open = lambda: not self.peer.is_closing()
        self._extra = {"sockname": local, "peername": peer, "socket": self.socket}

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == 0, "this transport pauses its writer as soon as it has to buffer"

    def _deliver(self) -> None:
        for stall in self._network.stalls:
            if (stall.inbound and stall.port == self.port) or (
                stall.outbound and stall.port == self.socket.getpeername()[1]
            ):
                stall.deliveries.append(self._deliver)
                return
        super()._deliver()


class Stall(NamedTuple):
    port: int
    inbound: bool
    outbound: bool
    deliveries: list[Callable[[], None]]


class Listener:
    """The part of `asyncio.Server` that meshq uses."""

    def __init__(self, address: tuple[str, int], make_protocol: Callable[[], Any], on_close: Callable[[], Any]) -> None:
        self.sockets = [MemorySocket(address)]
        self.make_protocol = make_protocol
        self._on_close: Callable[[], Any] | None = on_close

    def close(self) -> None:
        on_close, self._on_close = self._on_close, None
        if on_close is not None:
            on_close()


class Network:
    """One address space for all pods, as in `meshq dev`: every pod has its own ports.

    Args:
        isolated: Whether connections to ports outside this network are refused. Otherwise they use real sockets,
            which a real broker needs.
    """

    def __init__(self, patch: pytest.MonkeyPatch, *, isolated: bool) -> None:
        loop = asyncio.get_running_loop()
        self.stalls: list[Stall] = []
        self._isolated = isolated
        self._listeners: dict[tuple[str, int], Listener] = {}
        self._accepted: list[MemoryTransport] = []
        self._ports: set[int] = set()
        self._next_port = count(FIRST_PORT)
        self._connect_outside = loop.create_connection
        patch.setattr(loop, "create_server", self._create_server)
        patch.setattr(loop, "create_connection", self._create_connection)

        # The sidecar asks the kernel whether the peer of a local connection has it open.
        real_peer_inode = sockets._get_peer_inode
        patch.setattr(
            sockets,
            "_get_peer_inode",
            lambda s: int(s.is_peer_open()) if isinstance(s, MemorySocket) else real_peer_inode(s),
        )
        # There is no UDP here: tests query mesh DNS over TCP.
        patch.setattr(dns_server, "socket", SimpleNamespace(**vars(socket) | {"socket": lambda *_: MemorySocket()}))
        patch.setattr(loop, "create_datagram_endpoint", self._create_datagram_endpoint)

    def new_port(self) -> int:
        """Return a port that has not been used before."""
        port = next(self._next_port)
        self._ports.add(port)
        return port

    @property
    def listening(self) -> set[tuple[str, int]]:
        """The hosts and ports that accept connections."""
        return set(self._listeners)

    def reset(self, port: int, host: str = "0.0.0.0") -> None:
        """Reset every connection that was accepted on `port` of `host`."""
        for transport in self._accepted:
            if transport.port == port and host in (*WILDCARDS, transport.socket.getsockname()[0]):
                transport.abort()

    @contextmanager
    def stall(self, port: int, *, inbound: bool = True, outbound: bool = True) -> Iterator[None]:
        """Hold back the data to and from `port`, as a firewall that drops packets does. It arrives afterwards."""
        stall = Stall(port, inbound, outbound, deliveries=[])
        self.stalls.append(stall)
        try:
            yield
        finally:
            self.stalls = [other for other in self.stalls if other is not stall]
            for deliver in stall.deliveries:
                asyncio.get_running_loop().call_soon(deliver)

    def close(self) -> None:
        for transport in self._accepted:
            transport.abort()

    async def _create_server(self, make_protocol: Callable[[], Any], host: str, port: int, **_: Any) -> Listener:
        address = ALIASES.get(host, host), port or self.new_port()
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self._ports.add(address[1])
        self._listeners[address] = Listener(address, make_protocol, lambda: self._listeners.pop(address))
        return self._listeners[address]

    async def _create_datagram_endpoint(self, *_: Any, **__: Any) -> tuple[MemorySocket, None]:
        return MemorySocket(), None

    async def _create_connection(
        self, make_protocol: Callable[[], Any], host: Any = None, port: Any = None, **options: Any
    ) -> tuple[Any, Any]:
        if not self._isolated and port not in self._ports:
            return await self._connect_outside(make_protocol, host, port, **options)
        await asyncio.sleep(0)  # a real connection is never established in the same iteration
        address = ALIASES.get(host, host), port
        candidates = (address, *((wildcard, port) for wildcard in WILDCARDS))
        listener = next((self._listeners[candidate] for candidate in candidates if candidate in self._listeners), None)
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        client_protocol, server_protocol = make_protocol(), listener.make_protocol()
        source = "127.0.0.1", 0
        client = MemoryTransport(client_protocol, source, address, self)
        server = MemoryTransport(server_protocol, address, source, self)
        client.peer, server.peer = server, client
        self._accepted = [transport for transport in self._accepted if not transport.is_closing()] + [server]
        server_protocol.connection_made(server)
        client_protocol.connection_made(client)
        return client, client_protocol

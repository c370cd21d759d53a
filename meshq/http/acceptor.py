"""Listening sockets: `PlainListener`, and `Acceptor` for connections that start with a TLS or PROXY handshake.

Both accept many connections per event-loop iteration. uvloop accepts only one, so a busy process would leave requests
in the kernel's backlog, where it can neither serve nor reject them.

The event loop's own servers do not limit concurrent handshakes, and each handshake holds a file descriptor and memory
for as long as its client stays silent. This module limits them: at the limit, a new connection evicts a pending one.
"""

import asyncio
import logging
import math
import re
import select
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import cast

from meshq.core.http.ip import get_client_id
from meshq.http.client_index import ClientIndex
from meshq.http.connection import ABANDONED_AFTER_SECONDS
from meshq.http.proxy_protocol import parse_client_address, read_header
from meshq.runtime.request_queue import RequestQueue
from meshq.runtime.tasks import BackgroundTasks, TimerGroup

log = logging.getLogger(__name__)

LISTEN_BACKLOG = 4096
"""Linux's default maximum. It can reset the connections that have no room in the backlog."""
MAX_SETUPS_PER_ITERATION = 32
"""How many new connections a listener sets up in one event-loop iteration, so that established ones are served too."""
BUSY_TURNS_PER_SETUP = 4
OVERLOADED_TURNS_PER_SETUP = 32
"""A busy or overloaded listener's setups per iteration are `RequestQueue.round_size` divided by these."""
DISCONNECT_POLL_SECONDS = 0.5
"""The interval between searches for abandoned connections."""
MAX_ITERATION_SECONDS = 0.03
"""A process whose event-loop iterations take longer is falling behind. This is a threshold, and starts no timer.

A call takes about five iterations, so it then waits 0.15 s for the CPU. The value was measured with 1 s timeouts.
"""
ACCEPT_RETRY_SECONDS = 0.1
"""Delay before the next `accept` call after one has failed, usually because no file descriptors are left."""
_REQUEST_LINE_START = re.compile(rb"[A-Z]{3,7} (?:[/*]|http://)")

ProtocolFactory = Callable[[str | None], asyncio.BaseProtocol]
"""Creates a connection's asyncio protocol. Its argument is the client address from the PROXY header, or None."""


class _DisconnectWatch:
    """Finds the waiting connections whose clients have left. `poll` would visit all, and only Linux reports a FIN."""

    def __init__(self) -> None:
        self._epoll = select.epoll() if sys.platform == "linux" else None

    def add(self, descriptor: int) -> None:
        if self._epoll is not None:
            self._epoll.register(descriptor, select.EPOLLRDHUP)

    def remove(self, descriptor: int) -> None:
        if self._epoll is not None:
            self._epoll.unregister(descriptor)

    def find(self, max_count: int) -> list[int]:
        return [] if self._epoll is None else [descriptor for descriptor, _ in self._epoll.poll(0, max_count + 1)]


class PlainListener:
    """The event loop's own server, which is the cheapest for single connections, extended to drain the backlog.

    If connections arrive faster than they can be set up, the newest go first. In order of arrival, every client would
    time out and reconnect, and that alone can use all of the CPU. A client that gets a response keeps its connection.

    The listener applies backpressure: it sets up fewer connections while the process is behind, and very few if it is
    also overloaded. Setting one up just to reject its request would cost almost as much as a call. An overload begins
    when a waiting client gives up or the process sheds load, and lasts until no connection is waiting.

    Args:
        protocol_factory: Creates the protocol for each connection.
        count_room: Returns how many more connections may wait for their setup. Further ones stay in the backlog.
        request_queue: The queue in which the connections' requests wait for the CPU.
        is_http_only: Whether a connection can be dropped without a look at its protocol.
    """

    def __init__(
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        count_room: Callable[[], int],
        request_queue: RequestQueue,
        *,
        is_http_only: bool = False,
    ) -> None:
        self._request_queue = request_queue
        self._is_http_only = is_http_only
        self._protocol_factory = protocol_factory
        self._count_room = count_room
        self._waiting: dict[int, float] = {}
        """The time at which each connection was accepted, by file descriptor, oldest first."""
        self._loop_setup_count = 0
        """The connections that the event loop's server has set up itself since the last `_set_up_newest`."""
        self._next_poll_at = 0.0
        self._is_overloaded = False
        self._disconnects = _DisconnectWatch()
        self._loop = asyncio.get_running_loop()
        self._server: asyncio.Server | None = None
        self._sockets: list[socket.socket] = []
        """Duplicates of the server's sockets, whose wrappers have no `accept`."""
        self._connecting_tasks: set[asyncio.Task[None]] = set()

    async def open(self, host: str, port: int) -> int:
        """Start listening, and return the bound port. Raises `OSError`."""
        self._server = await self._loop.create_server(self._on_connection, host, port, backlog=LISTEN_BACKLOG)
        self._sockets = [listening_socket.dup() for listening_socket in self._server.sockets]
        return int(self._server.sockets[0].getsockname()[1])

    def _on_connection(self) -> asyncio.BaseProtocol:
        is_setup_scheduled = bool(self._waiting)
        self._loop_setup_count += 1
        now = self._loop.time()
        for listening_socket in self._sockets:
            with suppress(OSError):  # the backlog is empty, or the event loop's server will handle the same error
                for _ in range(self._count_room()):
                    # `accept` would also create a socket object, which doubles the cost of an abandoned connection.
                    descriptor, _ = listening_socket._accept()  # type: ignore[attr-defined]
                    self._waiting[descriptor] = now
                    self._disconnects.add(descriptor)
                    self._request_queue.waiting_connections += 1
        if self._waiting and not is_setup_scheduled:
            self._is_overloaded = False
            self._loop_setup_count = 0
            self._set_up_newest(scheduled_at=now)
        return self._protocol_factory()

    def _set_up_newest(self, scheduled_at: float) -> None:
        now = self._loop.time()
        if now >= self._next_poll_at:
            self._next_poll_at = now + DISCONNECT_POLL_SECONDS
            self._drop_abandoned(now)
        self._is_overloaded |= self._request_queue.is_shedding
        if self._is_overloaded:
            self._request_queue.report_overload()
        is_behind = len(self._request_queue) > 0 or now - scheduled_at > MAX_ITERATION_SECONDS
        for descriptor in list(islice(reversed(self._waiting), self._count_allowed_setups(is_behind))):
            task = self._loop.create_task(self._connect(socket.socket(fileno=self._take(descriptor))))
            self._connecting_tasks.add(task)
            task.add_done_callback(self._connecting_tasks.discard)
        self._loop_setup_count = 0
        if self._waiting:
            self._loop.call_soon(self._set_up_newest, now)

    def _count_allowed_setups(self, is_behind: bool) -> int:
        if not (is_behind or self._is_overloaded):
            return MAX_SETUPS_PER_ITERATION
        turns_per_setup = OVERLOADED_TURNS_PER_SETUP if is_behind and self._is_overloaded else BUSY_TURNS_PER_SETUP
        count = min(MAX_SETUPS_PER_ITERATION, math.ceil(self._request_queue.round_size / turns_per_setup))
        return max(0, count - self._loop_setup_count)

    def _drop_abandoned(self, now: float) -> None:
        """A FIN counts as a disconnect here, because ruling out a half-close costs too much."""
        for descriptor in self._disconnects.find(len(self._waiting)):
            is_abandoned = now - self._waiting[descriptor] >= ABANDONED_AFTER_SECONDS
            if is_abandoned and (self._is_http_only or not _has_other_protocol(descriptor)):
                self._is_overloaded = True
                socket.close(self._take(descriptor))

    def _take(self, descriptor: int) -> int:
        self._request_queue.waiting_connections -= 1
        self._disconnects.remove(descriptor)
        del self._waiting[descriptor]
        return descriptor

    async def _connect(self, client_socket: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._protocol_factory, client_socket)
        except OSError as error:
            log.debug("failed to set up an accepted connection: %s", error)
            client_socket.close()

    def stop(self) -> None:
        """Stop accepting connections, leaving existing ones open. Idempotent."""
        if self._server is not None:
            self._server.close()
        while self._sockets:
            self._sockets.pop().close()

    async def close(self) -> None:
        """Stop accepting connections, and wait until the accepted ones have their protocols."""
        self.stop()
        while self._connecting_tasks:
            await asyncio.wait(self._connecting_tasks)


def _has_other_protocol(descriptor: int) -> bool:
    """Return whether a client has sent anything but HTTP. It may then expect no response, and must still be read."""
    client_socket = socket.socket(fileno=descriptor)
    try:
        start = client_socket.recv(16, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return False
    finally:
        client_socket.detach()
    return bool(start) and not _REQUEST_LINE_START.match(start)


class PendingHandshakes:
    """Limits the number of concurrent handshakes across one or more acceptors.

    At the limit, the oldest handshake of the client address with the most handshakes is cancelled.
    """

    def __init__(self, max_handshakes: int) -> None:
        self._max_handshakes = max_handshakes
        self._tasks = ClientIndex[asyncio.Task[None]]()
        """The task of each pending handshake, grouped by client: an IPv4 address or an IPv6 /64 prefix."""

    @property
    def is_half_full(self) -> bool:
        return 2 * len(self._tasks) >= self._max_handshakes

    def add(self, task: asyncio.Task[None], address: str) -> None:
        if len(self._tasks) >= self._max_handshakes:
            oldest_task = next(iter(self._tasks.get_largest_group()))
            self._tasks.remove(oldest_task)
            oldest_task.cancel()
        self._tasks.add(task, get_client_id(address))
        task.add_done_callback(self._tasks.remove)

    def set_client_address(self, task: asyncio.Task[None], address: str) -> None:
        """Attribute the handshake to the client's real address instead of the load balancer's."""
        self._tasks.remove(task)
        self._tasks.add(task, get_client_id(address))


class Acceptor:
    """A listening socket that completes the PROXY and TLS handshakes before passing a connection to its protocol.

    Args:
        host: The address to bind.
        port: The port to bind; 0 selects a free port.
        protocol_factory: Creates the protocol for each connection.
        handshakes: The limit on concurrent handshakes.
        get_timeout: Returns the seconds allowed for the PROXY header and, separately, for the TLS handshake.
        tls: Returns the TLS context, or is None for plaintext. It is called for each connection, so that certificates
            can be rotated without a new listener.
        proxy_protocol: Whether each connection starts with a PROXY header.

    Raises:
        OSError: The address cannot be bound.
    """

    def __init__(
        self,
        host: str,
        port: int,
        protocol_factory: ProtocolFactory,
        handshakes: PendingHandshakes,
        get_timeout: Callable[[], float],
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        proxy_protocol: bool,
    ) -> None:
        self._protocol_factory = protocol_factory
        self._pending_handshakes = handshakes
        self._get_timeout = get_timeout
        self._get_tls_context = tls
        self._expects_proxy_header = proxy_protocol
        self._tasks = BackgroundTasks()
        self._timers = TimerGroup()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=LISTEN_BACKLOG)
        self._socket.setblocking(False)
        self.port = int(self._socket.getsockname()[1])
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        for _ in range(MAX_SETUPS_PER_ITERATION):
            # The rest of a burst waits in the backlog, so that it does not evict its own handshakes.
            if not self._try_accept() or self._pending_handshakes.is_half_full:
                return

    def _try_accept(self) -> bool:
        try:
            client_socket, (address, *_) = self._socket.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return False
        except OSError as error:
            log.warning("failed to accept a connection on port %d: %s; retrying shortly", self.port, error)
            self._loop.remove_reader(self._socket)
            self._timers.call_later(ACCEPT_RETRY_SECONDS, self._loop.add_reader, self._socket, self._accept)
            return False
        client_socket.setblocking(False)
        task = self._tasks.start(self._perform_handshakes(client_socket), f"complete a handshake on port {self.port}")
        # The task can be cancelled before it starts, and then could not close the socket itself.
        task.add_done_callback(lambda task: client_socket.close() if task.cancelled() else None)
        self._pending_handshakes.add(task, address)
        return True

    async def _perform_handshakes(self, client_socket: socket.socket) -> None:
        """Read the PROXY header and perform the TLS handshake. A failure closes only this connection."""
        try:
            client_address = await self._read_proxy_header(client_socket) if self._expects_proxy_header else None
        except (OSError, ValueError) as error:
            log.debug("failed to read the PROXY header on port %d: %s", self.port, error)
            client_socket.close()
            return
        tls_context = None if self._get_tls_context is None else self._get_tls_context()
        handshake_timeout = None if tls_context is None else self._get_timeout()
        # Transfer ownership of the file descriptor to the event loop. Otherwise, closing `client_socket` after a
        # cancellation would close a descriptor that the loop is still using.
        detached_socket = socket.socket(fileno=client_socket.detach())
        detached_socket.setblocking(False)
        try:
            await self._loop.connect_accepted_socket(
                lambda: self._protocol_factory(client_address),
                detached_socket,
                ssl=tls_context,
                ssl_handshake_timeout=handshake_timeout,
            )
        except OSError as error:
            log.debug("TLS handshake failed on port %d: %s", self.port, error)

    async def _read_proxy_header(self, client_socket: socket.socket) -> str | None:
        """Return the client's address, if the header has one, and attribute the handshake to it."""
        async with asyncio.timeout(self._get_timeout()):
            header = await read_header(client_socket)
        client_address = parse_client_address(header)
        if client_address is not None:
            task = cast("asyncio.Task[None]", asyncio.current_task())
            self._pending_handshakes.set_client_address(task, client_address)
        return client_address

    def stop(self) -> None:
        """Stop accepting connections, leaving existing ones open. Idempotent."""
        if self._socket.fileno() < 0:
            return
        self._timers.close()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    async def close(self) -> None:
        """Stop accepting connections, and cancel the pending handshakes."""
        self.stop()
        await self._tasks.close()

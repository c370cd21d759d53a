"""Accepts connections whose clients must do something before their first request: a TLS handshake, or a PROXY header.

The event loop's own servers do not limit concurrent handshakes, and each holds a file descriptor and memory for as long
as its client is silent. Here, at the limit, a new client evicts another one's handshake."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import cast

from meshq.adapters.http.client_index import ClientIndex
from meshq.adapters.http.proxy_protocol import parse_client_address, read_header
from meshq.core.ip import get_client_id
from meshq.tasks import BackgroundTasks, TimerGroup

log = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_SECONDS = 10.0
"""Seconds for a TLS handshake, and for a PROXY header."""
LISTEN_BACKLOG = 1024
ACCEPT_RETRY_SECONDS = 0.1
"""Seconds until the next accept, when this process or the machine is out of file descriptors."""

ProtocolFactory = Callable[[str | None], asyncio.Protocol]
"""Creates the protocol for a client. The argument is the client's address, if a load balancer names one."""


class PendingHandshakes:
    """The pending handshakes of one or several acceptors, at most `max_handshakes`. At the limit, the address with the most
    handshakes loses its oldest."""

    def __init__(self, max_handshakes: int) -> None:
        self._max_handshakes = max_handshakes
        self._tasks = ClientIndex[asyncio.Task[None]]()

    def add(self, task: asyncio.Task[None], address: str) -> None:
        if len(self._tasks) >= self._max_handshakes:
            oldest = next(iter(self._tasks.get_largest_group()))
            self._tasks.remove(oldest)
            oldest.cancel()
        self._tasks.add(task, get_client_id(address))
        task.add_done_callback(self._tasks.remove)

    def set_client_address(self, task: asyncio.Task[None], address: str) -> None:
        """File the task under the client's real address instead of the load balancer's."""
        self._tasks.remove(task)
        self._tasks.add(task, get_client_id(address))


class Acceptor:
    """Listens on `host` and `port`. `tls` is called for each connection, so a renewed certificate needs no new
    listener. Raises OSError."""

    def __init__(
        self,
        host: str,
        port: int,
        protocol_factory: ProtocolFactory,
        handshakes: PendingHandshakes,
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        proxy_protocol: bool,
    ) -> None:
        """`proxy_protocol`: each connection begins with a PROXY header."""
        self._protocol_factory = protocol_factory
        self._handshakes = handshakes
        self._tls = tls
        self._proxy_protocol = proxy_protocol
        self._tasks = BackgroundTasks()
        self._timers = TimerGroup()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=LISTEN_BACKLOG)
        self._socket.setblocking(False)
        self.port = int(self._socket.getsockname()[1])
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        try:
            client, (address, *_) = self._socket.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except OSError as error:
            log.warning("port %d accepts no connection for a moment: %s", self.port, error)
            self._loop.remove_reader(self._socket)
            self._timers.call_later(ACCEPT_RETRY_SECONDS, self._loop.add_reader, self._socket, self._accept)
            return
        client.setblocking(False)
        task = self._tasks.start(self._handshake(client), f"admit a client of port {self.port}")
        task.add_done_callback(lambda task: client.close() if task.cancelled() else None)  # it may not have started
        self._handshakes.add(task, address)

    async def _handshake(self, client: socket.socket) -> None:
        """A client's fault ends only its own connection."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
                source_address = parse_client_address(await read_header(client)) if self._proxy_protocol else None
            if source_address is not None:
                self._handshakes.set_client_address(cast("asyncio.Task[None]", asyncio.current_task()), source_address)
        except (OSError, ValueError) as error:
            log.debug("port %d: %s", self.port, error)
            client.close()
            return
        tls = None if self._tls is None else self._tls()
        handshake_timeout = None if tls is None else HANDSHAKE_TIMEOUT_SECONDS
        # The event loop closes `detached_socket`. If `client` still owned the descriptor, closing it after a cancellation would
        # pull the descriptor from under the loop.
        detached_socket = socket.socket(fileno=client.detach())
        detached_socket.setblocking(False)
        try:
            await self._loop.connect_accepted_socket(
                lambda: self._protocol_factory(source_address),
                detached_socket,
                ssl=tls,
                ssl_handshake_timeout=handshake_timeout,
            )
        except OSError as error:
            log.debug("port %d: the TLS handshake failed: %s", self.port, error)

    def stop(self) -> None:
        """Accept no more connections; open ones stay. Idempotent."""
        if self._socket.fileno() < 0:
            return
        self._timers.close()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    async def close(self) -> None:
        """Call `stop`, and cancel the pending handshakes."""
        self.stop()
        await self._tasks.close()

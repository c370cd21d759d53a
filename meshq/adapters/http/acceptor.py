"""Accepts connections whose clients must do something before their first request: a TLS handshake, or a PROXY header.

The event loop's own servers do not limit concurrent handshakes, and each holds a file descriptor and memory for as long
as its client is silent. Here, at the limit, a new client evicts another one's handshake."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import cast

from meshq.adapters.http.client_index import ByClient
from meshq.adapters.http.proxy_protocol import client_address, read_header
from meshq.core.ip import client_of
from meshq.tasks import Tasks, Timers

log = logging.getLogger(__name__)

HANDSHAKE = 10.0
"""Seconds for a TLS handshake, and for a PROXY header."""
BACKLOG = 1024
NO_FILES = 0.1
"""Seconds until the next accept, when this process or the machine is out of file descriptors."""

Welcome = Callable[[str | None], asyncio.Protocol]
"""Creates the protocol for a client. The argument is the client's address, if a load balancer names one."""


class NewClients:
    """The pending handshakes of one or several acceptors, at most `most`. At the limit, the address with the most
    handshakes loses its oldest."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._tasks = ByClient[asyncio.Task[None]]()

    def add(self, task: asyncio.Task[None], address: str) -> None:
        if len(self._tasks) >= self._most:
            oldest = next(iter(self._tasks.largest()))
            self._tasks.remove(oldest)
            oldest.cancel()
        self._tasks.add(task, client_of(address))
        task.add_done_callback(self._tasks.remove)

    def is_at(self, task: asyncio.Task[None], address: str) -> None:
        """File the task under the client's real address instead of the load balancer's."""
        self._tasks.remove(task)
        self._tasks.add(task, client_of(address))


class Acceptor:
    """Listens on `host` and `port`. `tls` is called for each connection, so a renewed certificate needs no new
    listener. Raises OSError."""

    def __init__(
        self,
        host: str,
        port: int,
        welcome: Welcome,
        new_clients: NewClients,
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        proxied: bool,
    ) -> None:
        """`proxied`: each connection begins with a PROXY header."""
        self._welcome = welcome
        self._new_clients = new_clients
        self._tls = tls
        self._proxied = proxied
        self._tasks = Tasks()
        self._timers = Timers()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=BACKLOG)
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
            self._timers.later(NO_FILES, self._loop.add_reader, self._socket, self._accept)
            return
        client.setblocking(False)
        task = self._tasks.start(self._admit(client), f"admit a client of port {self.port}")
        task.add_done_callback(lambda task: client.close() if task.cancelled() else None)  # it may not have started
        self._new_clients.add(task, address)

    async def _admit(self, client: socket.socket) -> None:
        """A client's fault ends only its own connection."""
        try:
            async with asyncio.timeout(HANDSHAKE):
                source = client_address(await read_header(client)) if self._proxied else None
            if source is not None:
                self._new_clients.is_at(cast("asyncio.Task[None]", asyncio.current_task()), source)
        except (OSError, ValueError) as error:
            log.debug("port %d: %s", self.port, error)
            client.close()
            return
        tls = None if self._tls is None else self._tls()
        handshake = None if tls is None else HANDSHAKE
        # The event loop closes `taken`. If `client` still owned the descriptor, closing it after a cancellation would
        # pull the descriptor from under the loop.
        taken = socket.socket(fileno=client.detach())
        taken.setblocking(False)
        try:
            await self._loop.connect_accepted_socket(
                lambda: self._welcome(source), taken, ssl=tls, ssl_handshake_timeout=handshake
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

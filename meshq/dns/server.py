"""The mesh DNS server, over UDP and TCP.

responder.py builds the responses, names.py resolves mesh names, and forwarder.py resolves all others. These modules are
imported on the first query, because dnspython would take a tenth of the sidecar's startup time and many sidecars never
receive a query.
"""

import asyncio
import logging
import socket
from asyncio import StreamReader, StreamWriter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from meshq.core.registry.instances import Snapshot
from meshq.dns.resolv import UnreadServiceError, Zone, parse_nameservers
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks

if TYPE_CHECKING:
    from meshq.dns.responder import Responder

logger = logging.getLogger(__name__)
MAX_QUERY_BYTES = 4096
"""Maximum size of a query. A larger one is truncated (UDP) or closes the connection (TCP)."""
LENGTH_PREFIX_BYTES = 2
MAX_PENDING_QUERIES_PER_CONNECTION = 32
"""Maximum number of pending queries per TCP connection. At this limit, the server stops reading from it."""
TCP_IDLE_TIMEOUT_SECONDS = 10.0
"""Time allowed for a TCP client to read its responses and send the next query (RFC 7766 section 6.2.3)."""


RESULT_LABELS = (
    "mesh",
    "nodata",
    "nxdomain",
    "not-ready",
    "cached",
    "forwarded",
    "failed",
    "refused",
    "malformed",
    "dropped",
)
"""Values of the `result` label of `meshq_dns_queries_total`.

`not-ready`: the service could not be read. `cached` and `forwarded`: the response came from an upstream resolver.
`failed`: no upstream resolver provided one.
"""
MAX_TCP_CONNECTIONS = 64
"""Maximum number of concurrent TCP connections. Further ones are closed immediately."""
MAX_WAITING_QUERIES = 256
"""Maximum number of queries that wait for the registry. Further ones get SERVFAIL."""
MAX_BIND_RETRIES = 5
"""How often to retry listening on port 0 if the port that the kernel picked for TCP is in use for UDP."""
RESOLV_CONF_PATH = Path("/etc/resolv.conf")


def read_nameservers(path: Path = RESOLV_CONF_PATH) -> tuple[str, ...]:
    try:
        return parse_nameservers(path.read_text(errors="replace"))
    except OSError as error:
        logger.warning("failed to read %s: %s", path, error.strerror)
        return ()


class DnsServer:
    """Implementation of `interfaces.NameServer`.

    Args:
        zone: The names to resolve locally.
        get_snapshot: Returns the latest registry snapshot. It must return the same object until the snapshot changes.
        resolvers: The (address, port) pairs of the upstream resolvers for all other names.
        clock: The time source for caches and timeouts.
        load_service: Tries to make the snapshot cover a service.
    """

    def __init__(
        self,
        zone: Zone,
        get_snapshot: Callable[[], Snapshot],
        resolvers: Sequence[tuple[str, int]],
        clock: Clock,
        load_service: Callable[[str], Awaitable[object]] | None = None,
    ) -> None:
        self._load_service = load_service
        self._waiting_query_count = 0
        self._zone = zone
        self._get_snapshot = get_snapshot
        self._resolvers = resolvers
        self._clock = clock
        self.counts = dict.fromkeys(RESULT_LABELS, 0)
        self._responder: Responder | None = None
        self._listeners: list[asyncio.Server | asyncio.DatagramTransport] = []
        self._tcp_writers: set[StreamWriter] = set()
        self._tasks = BackgroundTasks()

    @property
    def responder(self) -> Responder:
        """The responder, which is created on first use to defer the import of dnspython."""
        if self._responder is None:
            from meshq.dns.forwarder import Forwarder
            from meshq.dns.responder import Responder

            forwarder = Forwarder(self._resolvers, self._clock)
            self._responder = Responder(self._zone, self._get_snapshot, forwarder, self._clock, self.counts)
        return self._responder

    def handle_query(self, packet: bytes, reply: Callable[[bytes], None], *, tcp: bool = False) -> bool:
        """Like `Responder.handle_query`, but first load a service that the snapshot does not cover."""
        can_load = self._load_service is not None and self._waiting_query_count < MAX_WAITING_QUERIES
        try:
            return self.responder.handle_query(packet, reply, tcp=tcp, can_load=can_load)
        except UnreadServiceError as error:
            self._waiting_query_count += 1
            respond = partial(self.responder.handle_query, packet, reply, tcp=tcp)
            self._tasks.start(self._load_and_respond(error.service, respond), "resolve a mesh name")
            return True

    async def _load_and_respond(self, service: str, respond: Callable[[], object]) -> None:
        assert self._load_service is not None
        try:
            await self._load_service(service)
        finally:
            self._waiting_query_count -= 1
        respond()

    async def listen(self, host: str, port: int) -> int:
        """Listen on the same TCP and UDP port, and return its number. Port 0 selects a free one. Raises OSError."""
        if port == 0:
            for _ in range(MAX_BIND_RETRIES):
                with suppress(OSError):  # the port that the kernel picked for TCP is in use for UDP
                    return await self._listen(host, port)
        return await self._listen(host, port)

    async def _listen(self, host: str, port: int) -> int:
        loop = asyncio.get_running_loop()
        listener = await asyncio.start_server(self._accept, host, port, backlog=128)
        bound_port = int(listener.sockets[0].getsockname()[1])
        # Create the socket here, because some event loops would let it silently share its port with another socket.
        udp_socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        try:
            udp_socket.setblocking(False)
            udp_socket.bind((host, bound_port))
            transport, _ = await loop.create_datagram_endpoint(lambda: _UdpProtocol(self), sock=udp_socket)
        except OSError:
            udp_socket.close()
            listener.close()
            raise
        self._listeners += [listener, transport]
        return bound_port

    async def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        await self._tasks.close()
        if self._responder is not None:
            await self._responder.forwarder.close()

    def _accept(self, reader: StreamReader, writer: StreamWriter) -> None:
        if len(self._tcp_writers) < MAX_TCP_CONNECTIONS:
            self._tcp_writers.add(writer)
            self._tasks.start(self._serve_tcp_client(reader, writer), "serve a DNS client over TCP")
        else:
            writer.transport.abort()

    async def _serve_tcp_client(self, reader: StreamReader, writer: StreamWriter) -> None:
        """Serve one TCP connection. Messages are length-prefixed, and responses can be out of order (RFC 7766)."""
        query_slots = asyncio.Semaphore(MAX_PENDING_QUERIES_PER_CONNECTION)

        def reply(response: bytes) -> None:
            query_slots.release()
            if not writer.is_closing():
                writer.write(len(response).to_bytes(LENGTH_PREFIX_BYTES, "big") + response)

        try:
            while True:
                async with asyncio.timeout(TCP_IDLE_TIMEOUT_SECONDS):
                    await writer.drain()
                    await query_slots.acquire()
                    size = int.from_bytes(await reader.readexactly(LENGTH_PREFIX_BYTES), "big")
                    if not 0 < size <= MAX_QUERY_BYTES:
                        return
                    query = await reader.readexactly(size)
                if not self.handle_query(query, reply, tcp=True):
                    query_slots.release()
        except EOFError:  # a client that has half-closed still gets its responses
            with suppress(TimeoutError):
                async with asyncio.timeout(TCP_IDLE_TIMEOUT_SECONDS):
                    # Wait for all pending responses by acquiring every slot. The read that hit EOF already holds one.
                    for _ in range(MAX_PENDING_QUERIES_PER_CONNECTION - 1):
                        await query_slots.acquire()
            writer.close()
        except OSError as error:
            logger.debug("closing a DNS client's TCP connection: %s", str(error) or "idle timeout")
        finally:
            self._tcp_writers.discard(writer)
            if not writer.is_closing():
                writer.transport.abort()


class _UdpProtocol(asyncio.DatagramProtocol):
    def __init__(self, server: DnsServer) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._server.handle_query(data[:MAX_QUERY_BYTES], partial(self._reply, addr))

    def _reply(self, addr: Any, response: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.sendto(response, addr)

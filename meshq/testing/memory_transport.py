"""In-memory replacements for sockets: a pair of connected asyncio transports, and an HTTP server that uses them.

Both ends of a connection run on the test's event loop. Other event loops send requests through a `RelayConnection`.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from meshq.core.http.messages import HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.http.http1.connection import Http1Connection
from meshq.http.server import ClientContext, Limits, Server
from meshq.interfaces import HttpHandler, StreamFilter
from meshq.runtime.streams import StreamAbortedError, iterate_stream, wait_writable
from meshq.sdk.mesh import Mesh
from meshq.sdk.transport.loop_thread import THREAD_TASK_PREFIX
from meshq.sdk.transport.upload import Upload
from meshq.testing.virtual_time import MeshStalledError

DISABLED_SWEEP_INTERVAL_SECONDS = 10.0**9
"""A sweep interval so long that the HTTP server never checks its timeouts.

The timeouts guard against slow or dead clients, which cannot occur on in-memory connections.
"""
PORT = 3600
SOCKET_BUFFER_BYTES = 256 * 1024
"""How much undelivered data a connection holds before its writer is paused, and the size of the largest delivery."""


class InMemoryTransport(asyncio.Transport):
    """One end of an in-memory connection.

    Written data reaches the peer in order, in the next loop iteration. As with a socket, the writer is paused while the
    peer does not read.
    """

    def __init__(self, protocol: asyncio.BaseProtocol) -> None:
        super().__init__({"sockname": ("127.0.0.1", PORT), "peername": ("127.0.0.1", PORT)})
        self.peer: InMemoryTransport
        self._protocol: Any = protocol
        self._loop = asyncio.get_running_loop()
        self._inbox: deque[bytes | None] = deque()
        """Received data that has not been delivered yet. None marks the end of the stream."""
        self._inbox_bytes = 0
        self._is_write_paused = False
        self._reading = True
        self._delivery_scheduled = False
        self._closing = False

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> Any:
        return self._protocol

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if data and not self._closing:  # like a socket, drop empty writes: some protocols treat them as EOF
            for start in range(0, len(data), SOCKET_BUFFER_BYTES):
                self.peer.feed(bytes(data[start : start + SOCKET_BUFFER_BYTES]))
            self.update_write_flow()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: writing pauses as soon as any data is buffered."""

    def update_write_flow(self) -> None:
        """Pause or resume the protocol's writing, according to the amount of undelivered data."""
        is_full = self.get_write_buffer_size() > 0
        if is_full != self._is_write_paused and not self._closing:
            self._is_write_paused = is_full
            if is_full:
                self._protocol.pause_writing()
            else:
                self._protocol.resume_writing()

    def write_eof(self) -> None:
        self.peer.feed(None)

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        """Return the bytes that the peer has not read, beyond those that a kernel's socket buffer would hold."""
        return max(0, self.peer._inbox_bytes - SOCKET_BUFFER_BYTES)

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._schedule_delivery()

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self.peer.feed(None)
            self._close_with(error=None)

    def abort(self) -> None:
        if not self._closing:
            self._close_with(error=None)
            self.peer.reset()

    def feed(self, data: bytes | None) -> None:
        """Queue data from the peer for delivery to the protocol. None signals the end of the stream."""
        if not self._closing:
            self._inbox.append(data)
            self._inbox_bytes += len(data or b"")
            self._schedule_delivery()

    def reset(self) -> None:
        if not self._closing:
            self._close_with(ConnectionResetError("connection reset by peer"))

    def _close_with(self, error: Exception | None) -> None:
        self._closing = True
        self._inbox.clear()
        self._inbox_bytes = 0
        self._loop.call_soon(self._notify_connection_lost, error)

    def _notify_connection_lost(self, error: Exception | None) -> None:
        self._protocol.connection_lost(error)
        if self.peer._is_write_paused:
            self.peer.reset()  # like a socket that is closed with unread data

    def _schedule_delivery(self) -> None:
        if not self._delivery_scheduled:
            self._delivery_scheduled = True
            self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        self._delivery_scheduled = False
        while self._inbox and self._reading and not self._closing:
            data = self._inbox.popleft()
            if data is None:
                if not self._protocol.eof_received():
                    self.close()
            elif isinstance(self._protocol, asyncio.BufferedProtocol):
                buffer = memoryview(self._protocol.get_buffer(len(data)))
                size = min(len(buffer), len(data))
                buffer[:size] = data[:size]
                if size < len(data):
                    self._inbox.appendleft(data[size:])
                self._inbox_bytes -= size
                self._protocol.buffer_updated(size)
            else:
                self._inbox_bytes -= len(data)
                self._protocol.data_received(data)
        self.peer.update_write_flow()


def connect_protocols(
    first: asyncio.BaseProtocol, second: asyncio.BaseProtocol
) -> tuple[InMemoryTransport, InMemoryTransport]:
    """Connect two protocols in memory, and return their transports in the same order."""
    first_transport = InMemoryTransport(first)
    second_transport = InMemoryTransport(second)
    first_transport.peer = second_transport
    second_transport.peer = first_transport
    second.connection_made(second_transport)
    first.connection_made(first_transport)
    return first_transport, second_transport


class MemoryServer(Server):
    """An `HttpServer` without a TCP port. Clients call `connect` instead."""

    def __init__(self, max_body: int, max_stream_body: int = 0) -> None:
        super().__init__(
            Limits(max_body=max_body, max_stream_body=max_stream_body, sweep_interval=DISABLED_SWEEP_INTERVAL_SECONDS)
        )
        self._context: ClientContext | None = None

    async def listen(
        self,
        host: str,
        port: int,
        handler: HttpHandler,
        tls: object = None,
        *,
        stream_filter: StreamFilter | None = None,
    ) -> int:
        self._context = ClientContext(handler, stream_filter=stream_filter)
        return port

    def connect(self, client: asyncio.BaseProtocol) -> InMemoryTransport:
        """Connect a client protocol to the server, and return the client's transport.

        Raises:
            ConnectionRefusedError: The server is not listening.
        """
        context = self._context
        if context is None or self.closing:
            raise ConnectionRefusedError("the sidecar is not listening")
        client_transport, _ = connect_protocols(client, Http1Connection(self, context.handler, lambda _: context))
        return client_transport


class RelayConnection:
    """A `SidecarConnection` for an event loop other than the test's, such as that of FastAPI's `TestClient`.

    The request runs on the test's loop, so it follows the test's clock.

    Args:
        mesh: Sends the request.
        loop: The test's loop.
        keep_running: Called in a thread with the request's future. It may block, to run the test's loop.
    """

    is_usable = True

    def __init__(
        self, mesh: Mesh, loop: asyncio.AbstractEventLoop, keep_running: Callable[[Future[Any]], None]
    ) -> None:
        self._mesh = mesh
        self._loop = loop
        self._keep_running = keep_running
        self._relay_tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Do nothing: the `Mesh` connects on its first request."""

    async def request(self, request: HttpRequest, timeout: float, upload: Upload | None = None) -> HttpResponse:
        if upload is not None:
            # The test's loop sends the upload, but its source may belong to this loop. So run each read here.
            read_chunk = upload.read_chunk
            loop = asyncio.get_running_loop()
            upload.read_chunk = lambda: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_call(read_chunk), loop))
        response = await self._run_on_test_loop(lambda: self._mesh.transport.request(request, timeout, upload))
        if (source := response.stream) is None:
            return response
        stream = BodyStream(source.length)
        task = asyncio.get_running_loop().create_task(self._relay(source, stream))
        self._relay_tasks.add(task)
        task.add_done_callback(self._relay_tasks.discard)

        def stop(_: object) -> None:
            task.cancel()
            with suppress(RuntimeError):  # the test's loop is closed
                self._loop.call_soon_threadsafe(source.cancel)

        stream.add_done_callback(stop)
        return response._replace(stream=stream)

    async def _relay(self, source: BodyStream, stream: BodyStream) -> None:
        """Copy a response stream from the test's event loop to this one."""
        chunks = iterate_stream(source)
        try:
            while await wait_writable(stream):
                chunk = await self._run_on_test_loop(partial(anext, chunks, b""))
                if chunk:
                    stream.write(chunk)
                else:
                    stream.end()
        except (StreamAbortedError, MeshStalledError) as error:
            stream.abort(str(error))
        finally:
            stream.abort("the relay from the test's event loop has stopped")

    async def _run_on_test_loop[T](self, function: Callable[[], Awaitable[T]]) -> T:
        # From this name, `VirtualTime` learns that the thread is waiting for the mesh, and not working.
        task_name = f"{THREAD_TASK_PREFIX}{threading.get_ident()}"

        async def run_in_named_task() -> T:
            return await asyncio.get_running_loop().create_task(_call(function), name=task_name)

        future = asyncio.run_coroutine_threadsafe(run_in_named_task(), self._loop)
        try:
            await asyncio.to_thread(self._keep_running, future)
            return await asyncio.wrap_future(future)
        finally:
            future.cancel()

    @property
    def descriptors(self) -> list[int]:
        return []

    def close_soon(self) -> None:
        """Do nothing: there is no socket."""

    async def close(self) -> None:
        """Do nothing: the connection on the test's event loop stays open."""


async def _call[T](function: Callable[[], Awaitable[T]]) -> T:
    """Wrap any awaitable in a coroutine, as `create_task` and `run_coroutine_threadsafe` require."""
    return await function()


class NullNameServer:
    """A `NameServer` that opens no port and serves no DNS queries."""

    async def listen(self, host: str, port: int) -> int:
        return port

    async def close(self) -> None:
        """Do nothing: there is no socket to close."""

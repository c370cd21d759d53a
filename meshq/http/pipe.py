"""A TCP connection for coroutines. Unlike asyncio's streams, it can be passed to and from the HTTP server.

A sidecar that intercepts its app's outgoing connections does not know their protocol in advance. It accepts each as a
`Pipe` and inspects the first bytes in `buffer` without consuming them. It then passes the connection to the HTTP server
(`hand_over`), or copies its bytes to a second pipe (`relay`). The server can in turn pass a connection to a new pipe,
for a request that the mesh cannot carry.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from meshq.core.traffic.memory_budget import LOW_MEMORY_BUFFER_BYTES
from meshq.http.connection import CONNECTION_BYTES, MeteredConnection
from meshq.http.http1.connection import Http1Connection
from meshq.http.sockets import get_read_buffer, half_close, is_reset, restart_reading, set_reset_on_close
from meshq.runtime.tasks import noop

READ_BYTES = 64 * 1024
"""The size of one read. Reading pauses when this much is unread, which bounds the memory of a stalled connection."""
PIPE_BYTES = 3 * CONNECTION_BYTES
"""The approximate size of an idle pipe with the tasks that serve it."""
SILENT_TUNNEL_SECONDS = 60.0
"""How long a relayed connection must have been silent before a new one may replace it in a full server."""


class Pipe(asyncio.BufferedProtocol, MeteredConnection):
    """A connection with backpressure in both directions. It implements `interfaces.UpgradedConnection`.

    Args:
        on_open: Called with the pipe once it has its transport.

    Attributes:
        buffer: The bytes that have arrived, and have not been read.
        on_input: Called with the size of each read.
        awaits_request: Set by the owner while nothing is lost if the server closes the connection to make room.
    """

    def __init__(self, on_open: Callable[[Pipe], None] = noop) -> None:
        self.buffer = b""
        self.has_input_ended = False
        self.on_input: Callable[[int], None] = noop
        self.awaits_request = False
        self._upstream: Pipe | None = None
        self._get_time = asyncio.get_running_loop().time
        self._last_input_at = self._get_time()
        self._on_open = on_open
        self._on_close: Callable[[Any], None] = noop
        self._read_buffer = get_read_buffer(threading.get_ident())
        self._read_bytes = LOW_MEMORY_BUFFER_BYTES  # until the first `read`: a burst of connections may have to wait
        self._is_reset = False
        self._is_handed_over = False
        self._input_event = asyncio.Event()
        self._writable_event = asyncio.Event()
        self._writable_event.set()

    @property
    def is_open(self) -> bool:
        return not (self._is_handed_over or self.transport.is_closing())

    async def wait_readable(self, size: int = 1) -> None:
        """Wait until `buffer` has `size` bytes, or the input has ended."""
        while len(self.buffer) < size and not self.has_input_ended:
            self._input_event.clear()
            if self.is_open:
                self.transport.resume_reading()
            await self._input_event.wait()

    async def wait_until_input_ends(self, max_bytes: int) -> None:
        """Wait for the peer to close the connection. That can be noticed only while `buffer` is below `max_bytes`."""
        await self.wait_readable(max_bytes)
        while not self.has_input_ended:
            self._input_event.clear()
            await self._input_event.wait()

    async def wait_until_reset(self) -> None:
        """Wait for the peer to reset the connection, which is noticed only while reading is not paused."""
        while not self._is_reset:
            self._input_event.clear()
            await self._input_event.wait()

    def set_upstream(self, upstream: Pipe) -> None:
        """Let the server count the pipe to which this client's bytes go as a part of this one."""
        self._upstream = upstream
        upstream.on_input = self.on_input

    async def read(self, max_bytes: int = READ_BYTES) -> bytes:
        """Return the next bytes, or b"" at the end of the input. Raise ConnectionResetError if that was a reset."""
        self._read_bytes = READ_BYTES
        await self.wait_readable()
        if self._is_reset and not self.buffer:
            raise ConnectionResetError
        data = self.buffer[:max_bytes]
        self.buffer = self.buffer[max_bytes:]
        return data

    async def write(self, data: bytes) -> None:
        """Send the data, and wait while the peer is behind. A closed connection discards it: see `is_open`."""
        if self.is_open:
            self.transport.write(data)
            await self._writable_event.wait()

    def close(self) -> None:
        if self.is_open:
            self.transport.close()

    def abort(self) -> None:
        """Reset the connection, so that the peer cannot mistake what it has received for a complete message."""
        if not self._is_handed_over:
            self.buffer = b""
            set_reset_on_close(self.transport, is_enabled=True)
            self.transport.abort()
            if self._upstream is not None:  # it would keep its buffers for as long as its server does not read
                self._upstream.abort()

    @contextmanager
    def abort_on_error(self) -> Iterator[None]:
        """Pass a network error in the block on to the peer, as a reset."""
        try:
            yield
        except OSError:
            self.abort()

    def hand_over(self, protocol: Http1Connection) -> None:
        """Transfer the open connection, with its unread bytes, to the HTTP server."""
        self._is_handed_over = True
        self._on_close(self)
        self.transport.set_protocol(LimitedReads(protocol))
        if not self.has_input_ended:
            restart_reading(self.transport)
        protocol.connection_made(self.transport)
        if not self._writable_event.is_set():
            protocol.pause_writing()
        if self.buffer:
            protocol.data_received(self.buffer)
            self.buffer = b""  # the pipe can stay referenced until the connection closes
        # Replay the EOF to the transport's current protocol: `data_received` may have switched it again, as for HTTP/2.
        if self.has_input_ended and not cast(asyncio.Protocol, self.transport.get_protocol()).eof_received():
            self.transport.close()

    # --- for the event loop -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.is_open:
            restart_reading(self.transport)
        self._on_open(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer[: self._read_bytes - len(self.buffer) % self._read_bytes]  # up to `buffer`'s limit

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(self._read_buffer[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        self._last_input_at = self._get_time()
        self.on_input(len(data))
        self._input_event.set()
        if len(self.buffer) >= self._read_bytes and self.is_open:
            self.transport.pause_reading()

    def eof_received(self) -> bool:
        self._is_reset = is_reset(self.transport)
        self.has_input_ended = True
        self._input_event.set()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.has_input_ended:
            self._is_reset = True
        self.has_input_ended = True
        self._input_event.set()
        self._writable_event.set()
        self._on_close(self)

    def pause_writing(self) -> None:
        self._writable_event.clear()

    def resume_writing(self) -> None:
        self._writable_event.set()

    # --- for the HTTP server, which counts the connection and closes it at shutdown -----------------------------------

    def on_close(self, callback: Callable[[Any], None]) -> None:
        self._on_close = callback

    def drain(self) -> None:
        if self.has_input_ended:
            self.close()

    def check_timeouts(self, now: float) -> None:
        """Do nothing: the protocol is unknown, so only its client and server can choose an idle timeout."""

    @property
    def is_evictable(self) -> bool:
        upstream = self._upstream
        has_server_closed = upstream is not None and upstream.has_input_ended and not upstream.buffer
        return self.awaits_request or has_server_closed

    def is_waiting_for_client(self, now: float) -> bool:
        pipes = filter(None, (self, self._upstream))
        return all(now >= pipe._last_input_at + SILENT_TUNNEL_SECONDS for pipe in pipes)

    def count_unreserved_bytes(self) -> int:
        size = PIPE_BYTES + len(self.buffer) + self.transport.get_write_buffer_size()
        return size if self._upstream is None else size + self._upstream.count_unreserved_bytes()

    def reject_over_limit(self, limit: int) -> None:
        self.abort()


class LimitedReads(asyncio.BufferedProtocol):
    """Passes a connection's events to `protocol`, in reads of the size that it chooses.

    The event loop would read 256 KB from every connection of a burst before the protocol could pause it.
    """

    __slots__ = ("_protocol", "_read_buffer")

    def __init__(self, protocol: Http1Connection) -> None:
        self._protocol = protocol
        self._read_buffer = get_read_buffer(threading.get_ident())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._protocol.connection_made(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer[: self._protocol.get_read_size()]

    def buffer_updated(self, nbytes: int) -> None:
        self._protocol.data_received(self._read_buffer[:nbytes].tobytes())

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


async def copy(source: Pipe, sink: Pipe, on_data: Callable[[bytes], None] = noop) -> None:
    """Forward all that `source` receives, including its half-close or its reset."""
    with sink.abort_on_error():
        while sink.is_open and (data := await source.read()):
            on_data(data)
            await sink.write(data)
        half_close(sink.transport)


async def relay(client: Pipe, upstream: Pipe) -> None:
    """Forward both directions until both have ended."""
    await asyncio.gather(copy(client, upstream), copy(upstream, client))

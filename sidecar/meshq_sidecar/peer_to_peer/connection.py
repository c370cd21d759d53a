"""One TCP connection between two sidecars: its handshake, encryption, framing and buffers.

The caller first sends its connection ID in plain text, and then starts TLS. Inside TLS, each message is:

    u8       length of the routing key
    u32      length of the body, big-endian; 0 for a keep-alive
    key      the routing key with which the message would have been published
    body     the body of that broker message

The connection runs TLS itself, because the event loop's implementation allocates 256 KiB for each connection and cannot
half-close one.
"""

import asyncio
import ssl
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from meshq.core.protocol.introductions import CONNECTION_ID_BYTES
from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation, MemoryShare
from meshq.runtime.tasks import call_logging_errors, call_soon_if_open, noop
from meshq_sidecar.peer_to_peer import tls

CHUNK_BYTES = 32 * 1024
"""How much is encrypted or decrypted at a time. OpenSSL's memory buffers never shrink, so this bounds their size."""
WRITE_BYTES = 2 * CHUNK_BYTES
"""The most that a transport holds. The rest waits in the connection's own buffer, whose size can be counted.

uvloop keeps the whole of a partly sent write, and nearly 1 KiB for each small one, but reports only the unsent bytes.
"""
TURN_BYTES = 512 * 1024
"""How much all connections together read before they yield to the event loop. uvloop would read 1 MiB from each."""
MESSAGE_COST_BYTES = 1024
"""What each message counts toward `TURN_BYTES` besides its size."""
MAX_MESSAGE_BYTES = 16 * 2**20
"""More than the largest MESHQ_MAX_BODY with its headers."""
MAX_UNSENT_BYTES = MAX_MESSAGE_BYTES
"""The limit for the write buffers of all connections together."""
MAX_INCOMPLETE_BYTES = 2 * MAX_MESSAGE_BYTES
"""The limit for all partly received messages that exceed `CHUNK_BYTES`. One service can use half of it."""

_PREFIX = struct.Struct(">BI")

OnMessage = Callable[[str, bytes], None]
"""Receives a message's routing key and body."""


class ReadTurns:
    """Limits the work of all connections in one iteration of the event loop, so that a flood cannot stall it.

    A turn ends only when it is used up, which spares a quiet sidecar a callback for each message.
    """

    def __init__(self) -> None:
        self.remaining_bytes = TURN_BYTES
        self._waiters: deque[Callable[[], None]] = deque()
        self._is_next_turn_scheduled = False

    def call_in_later_turn(self, callback: Callable[[], None]) -> None:
        self._waiters.append(callback)
        self._schedule_next_turn()

    def _schedule_next_turn(self) -> None:
        if self._waiters and not self._is_next_turn_scheduled:
            self._is_next_turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_turn)

    def _start_turn(self) -> None:
        self._is_next_turn_scheduled = False
        self.remaining_bytes = TURN_BYTES
        while self._waiters and self.remaining_bytes > 0:
            self._waiters.popleft()()
        self._schedule_next_turn()


class SharedBuffers:
    """The memory and the reading time that all of a sidecar's peer connections share."""

    def __init__(self) -> None:
        self.read_buffer = memoryview(bytearray(CHUNK_BYTES))
        self.read_turns = ReadTurns()
        self.incomplete_messages = MemoryShare(MemoryBudget(2 * MAX_INCOMPLETE_BYTES))
        """Outside the sidecar's budget, because the connections carry the replies and credits that free it."""
        self.unsent_bytes = 0


class PeerConnection(asyncio.BufferedProtocol):
    """Carries messages once `shake_hands` has returned. It delivers none before `start_reading`.

    The handshake methods raise `OSError` if they fail, and have no timeout of their own.

    Attributes:
        sending_stopped: Set when no more messages can be sent.
        closed: Set when the socket is closed.
        has_received: Set to True by each message and keep-alive. The owner resets it.
    """

    def __init__(self, buffers: SharedBuffers, on_connected: Callable[[PeerConnection], None] = noop) -> None:
        self.sending_stopped = asyncio.Event()
        self.closed = asyncio.Event()
        self.has_received = False
        self._buffers = buffers
        self._on_connected = on_connected
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._tls: ssl.SSLObject
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._handshake_progress = asyncio.Event()
        self._plaintext = bytearray()
        self._reservation: MemoryReservation | None = None
        self._on_message: OnMessage | None = None
        self._peer_service = ""
        self._unsent = bytearray()
        self._is_writing_paused = False
        self._has_received_eof = False

    @property
    def peer_host(self) -> str:
        address = self._transport.get_extra_info("peername")
        return address[0] if address else ""

    # --- the handshake ------------------------------------------------------------------------------------------------

    def send_connection_id(self, connection_id: bytes) -> None:
        self._write(connection_id)

    async def read_connection_id(self) -> bytes:
        while self._incoming.pending < CONNECTION_ID_BYTES:
            await self._read_chunk()
        return self._incoming.read(CONNECTION_ID_BYTES)

    async def shake_hands(self, key: bytes, *, is_server: bool) -> None:
        self._tls = tls.create_session(key, self._incoming, self._outgoing, is_server=is_server)
        while not self._advance_handshake():
            await self._read_chunk()

    def _advance_handshake(self) -> bool:
        """Return whether the handshake is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._write(self._outgoing.read())
        return True

    async def _read_chunk(self) -> None:
        if self._transport.is_closing():
            raise ConnectionResetError("the other sidecar closed the connection during the handshake")
        self._handshake_progress.clear()
        self._transport.resume_reading()
        await self._handshake_progress.wait()

    # --- sending ------------------------------------------------------------------------------------------------------

    def try_send(self, routing_key: str, body: bytes) -> bool:
        """Send a message, and return whether that was possible. After one failure, all further messages fail.

        Otherwise small messages could overtake a large one that has had to take the broker.
        """
        transport = self._transport
        if self.sending_stopped.is_set() or transport.is_closing():
            return False
        is_buffered = len(body) > CHUNK_BYTES or self._is_writing_paused or len(self._unsent) > 0
        if is_buffered and self._buffers.unsent_bytes + len(body) > MAX_UNSENT_BYTES:
            self.stop_sending()
            return False
        key = routing_key.encode()
        self._tls.write(_PREFIX.pack(len(key), len(body)) + key + body[:CHUNK_BYTES])
        if not is_buffered:
            transport.write(self._outgoing.read())
            return True
        self._buffer(self._outgoing.read())
        view = memoryview(body)
        for start in range(CHUNK_BYTES, len(body), CHUNK_BYTES):
            self._tls.write(view[start : start + CHUNK_BYTES])
            self._buffer(self._outgoing.read())
        self._flush()
        return True

    def send_keep_alive(self) -> None:
        self.try_send(routing_key="", body=b"")

    def stop_sending(self) -> None:
        """Half-close the connection. The peer closes it after reading to the end, so nothing in transit is lost."""
        self.sending_stopped.set()
        self._flush()

    def abort(self) -> None:
        if not self.closed.is_set():
            self._transport.abort()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._buffer(data)
            self._flush()

    def _buffer(self, data: bytes) -> None:
        self._unsent += data
        self._buffers.unsent_bytes += len(data)

    def _flush(self) -> None:
        """Write as much as the socket accepts. After the last message, half-close or close the connection."""
        transport = self._transport
        while self._unsent and not self._is_writing_paused and not transport.is_closing():
            data = bytes(memoryview(self._unsent)[:WRITE_BYTES])
            del self._unsent[:WRITE_BYTES]
            self._buffers.unsent_bytes -= len(data)
            transport.write(data)
        if self._unsent or transport.is_closing():
            return
        if self._has_received_eof:
            transport.close()
        elif self.sending_stopped.is_set():
            with suppress(OSError):
                transport.write_eof()

    # --- receiving ----------------------------------------------------------------------------------------------------

    def start_reading(self, on_message: OnMessage, peer_service: str) -> None:
        """Start to deliver messages, and charge their memory to `peer_service`. Calling this again has no effect."""
        if self._on_message is None and not self._transport.is_closing():
            self._on_message = on_message
            self._peer_service = peer_service
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._on_message is not None and not self._transport.is_closing():
            self._transport.resume_reading()
            self._read_messages(self._on_message)

    def _read_messages(self, on_message: OnMessage) -> None:
        turns = self._buffers.read_turns
        if turns.remaining_bytes <= 0:
            self._wait_for_turn()
            return
        turns.remaining_bytes -= self._incoming.pending
        if not self._try_decrypt():
            self.abort()
            return
        plaintext = self._plaintext
        while len(plaintext) >= _PREFIX.size:
            key_size, body_size = _PREFIX.unpack_from(plaintext)
            body_start = _PREFIX.size + key_size
            body_end = body_start + body_size
            if len(plaintext) < body_end:
                self._reserve_memory(body_size)
                return
            if turns.remaining_bytes <= 0:
                self._wait_for_turn()
                return
            turns.remaining_bytes -= MESSAGE_COST_BYTES
            routing_key = plaintext[_PREFIX.size : body_start].decode("latin-1")
            body = bytes(memoryview(plaintext)[body_start:body_end])
            del plaintext[:body_end]
            self._reservation = None
            self.has_received = True
            if body:
                call_logging_errors(on_message, routing_key, body)

    def _wait_for_turn(self) -> None:
        self._transport.pause_reading()
        self._buffers.read_turns.call_in_later_turn(self._resume_reading)

    def _try_decrypt(self) -> bool:
        """Decrypt all complete TLS records. Return False if one is invalid, or ends the TLS session."""
        try:
            while self._incoming.pending:
                record = self._tls.read(CHUNK_BYTES)
                if not record:
                    return False
                self._plaintext += record
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            return False
        return True

    def _reserve_memory(self, body_size: int) -> None:
        """Reserve memory for the message that has begun, or stop reading until there is enough."""
        budget = self._buffers.incomplete_messages
        if body_size <= CHUNK_BYTES or self._reservation is not None:
            return
        if body_size > MAX_MESSAGE_BYTES:
            self.abort()
        elif budget.has_capacity(body_size, self._peer_service):
            self._reservation = MemoryReservation(budget, body_size, self._peer_service)
        else:
            self._transport.pause_reading()
            budget.call_when_available(body_size, self._on_memory_available, self._peer_service)

    def _on_memory_available(self) -> None:
        call_soon_if_open(self._loop, self._resume_reading)

    # --- asyncio's callbacks ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=0)
        self._on_connected(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffers.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._incoming.write(self._buffers.read_buffer[:nbytes])
        if self._on_message is None:
            self._transport.pause_reading()
            self._handshake_progress.set()
        else:
            self._read_messages(self._on_message)

    def eof_received(self) -> bool:
        self._has_received_eof = True
        self.stop_sending()
        return True  # `_flush` closes the transport

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._loop.call_soon(self._flush)  # asyncio's transport must not be closed from this callback

    def connection_lost(self, exc: Exception | None) -> None:
        self._buffers.unsent_bytes -= len(self._unsent)
        self._unsent = bytearray()
        self._buffers.incomplete_messages.stop_waiting(self._on_memory_available)
        self._on_message = None
        self._plaintext = bytearray()
        self._reservation = None
        self._handshake_progress.set()
        self.sending_stopped.set()
        self.closed.set()

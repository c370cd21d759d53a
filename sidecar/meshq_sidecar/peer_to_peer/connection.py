"""One TCP connection between two sidecars: its handshake, encryption, framing and buffers.

The caller first sends its ticket in plain text, and then starts TLS. Inside TLS, each message is:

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
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from meshq.core.protocol.introductions import TICKET_BYTES
from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation
from meshq.runtime.tasks import call_logging_errors, call_soon_if_open, noop
from meshq_sidecar.peer_to_peer import tls

CHUNK_BYTES = 32 * 1024
"""How much is encrypted or decrypted at a time. OpenSSL's memory buffers never shrink, so this bounds their size."""
MAX_MESSAGE_BYTES = 16 * 2**20
"""More than the largest MESHQ_MAX_BODY with its headers."""
MAX_UNSENT_BYTES = MAX_MESSAGE_BYTES
"""The limit for the write buffers of all connections together."""
MAX_INCOMPLETE_BYTES = 2 * MAX_MESSAGE_BYTES
"""The limit for all partly received messages that exceed `CHUNK_BYTES`. One service can use half of it."""

_PREFIX = struct.Struct(">BI")

OnMessage = Callable[[str, bytes], None]
"""Receives a message's routing key and body."""


class SharedBuffers:
    """The memory that all of a sidecar's peer connections share."""

    def __init__(self) -> None:
        self.read_buffer = memoryview(bytearray(CHUNK_BYTES))
        self.incomplete_messages = MemoryBudget(MAX_INCOMPLETE_BYTES)
        self.congested_transports: set[asyncio.Transport] = set()
        """The transports whose write buffers exceed their high-water mark of 64 KiB."""

    def can_write(self, size: int) -> bool:
        unsent_bytes = sum(transport.get_write_buffer_size() for transport in self.congested_transports)
        return unsent_bytes + size <= MAX_UNSENT_BYTES


class PeerConnection(asyncio.BufferedProtocol):
    """Carries messages once `shake_hands` has returned. It delivers none before `start_reading`.

    The handshake methods raise `OSError` if they fail, and have no timeout of their own.

    Attributes:
        sending_stopped: Set when no more messages can be sent.
        closed: Set when the socket is closed.
        has_received: Set to True by each message and keep-alive. The owner resets it.
    """

    def __init__(self, buffers: SharedBuffers, on_connected: Callable[["PeerConnection"], None] = noop) -> None:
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

    @property
    def peer_host(self) -> str:
        address = self._transport.get_extra_info("peername")
        return address[0] if address else ""

    # --- the handshake ------------------------------------------------------------------------------------------------

    def send_ticket(self, ticket: bytes) -> None:
        self._write(ticket)

    async def read_ticket(self) -> bytes:
        while self._incoming.pending < TICKET_BYTES:
            await self._read_chunk()
        return self._incoming.read(TICKET_BYTES)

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
        is_large = len(body) > CHUNK_BYTES
        if (is_large or transport in self._buffers.congested_transports) and not self._buffers.can_write(len(body)):
            self.stop_sending()
            return False
        key = routing_key.encode()
        self._tls.write(_PREFIX.pack(len(key), len(body)) + key + body[:CHUNK_BYTES])
        if not is_large:
            transport.write(self._outgoing.read())
            return True
        chunks = [self._outgoing.read()]
        view = memoryview(body)
        for start in range(CHUNK_BYTES, len(body), CHUNK_BYTES):
            self._tls.write(view[start : start + CHUNK_BYTES])
            chunks.append(self._outgoing.read())
        transport.write(b"".join(chunks))
        return True

    def send_keep_alive(self) -> None:
        self.try_send(routing_key="", body=b"")

    def stop_sending(self) -> None:
        """Half-close the connection. The peer closes it after reading to the end, so nothing in transit is lost."""
        if not self.sending_stopped.is_set() and not self._transport.is_closing():
            with suppress(OSError):
                self._transport.write_eof()
        self.sending_stopped.set()

    def abort(self) -> None:
        if not self.closed.is_set():
            self._transport.abort()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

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
            routing_key = plaintext[_PREFIX.size : body_start].decode("latin-1")
            body = bytes(memoryview(plaintext)[body_start:body_end])
            del plaintext[:body_end]
            self._reservation = None
            self.has_received = True
            if body:
                call_logging_errors(on_message, routing_key, body)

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

    def eof_received(self) -> None:
        self.sending_stopped.set()

    def pause_writing(self) -> None:
        self._buffers.congested_transports.add(self._transport)

    def resume_writing(self) -> None:
        self._buffers.congested_transports.discard(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._buffers.congested_transports.discard(self._transport)
        self._buffers.incomplete_messages.stop_waiting(self._on_memory_available)
        self._on_message = None
        self._plaintext = bytearray()
        self._reservation = None
        self._handshake_progress.set()
        self.sending_stopped.set()
        self.closed.set()

"""A hand-driven end of peer connections, with the broker credentials of one service."""

import secrets
import socket
import ssl
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import pika
from pika.adapters.blocking_connection import BlockingChannel

from meshq.core.protocol import topology
from meshq.core.protocol.introductions import (
    CHALLENGE_BYTES,
    CONNECTION_ID_BYTES,
    CORRELATION_ID,
    ConnectionRequest,
    IntroductionFrame,
    Invitation,
    Renewal,
    decode_introduction,
    encode_introduction,
)
from meshq.core.protocol.message import Record, Request, RequestReplyOptions
from meshq.core.protocol.message_codec import CONTENT_TYPE, decode, encode
from tests.support.servers.processes import LOOPBACK

PREFIX = struct.Struct(">BI")
KEEP_ALIVE = PREFIX.pack(0, 0)
CHALLENGE = bytes(CHALLENGE_BYTES)
TIMEOUT_SECONDS = 30


def build_call(path: str, caller: str) -> Request:
    options = RequestReplyOptions(needs_grant=True, number=time.monotonic_ns() // 1000, sent_ms=int(time.time() * 1000))
    return Request(
        id=secrets.token_hex(16),
        method="POST",
        target=path.encode(),
        headers=[(b"Host", b"app")],
        caller=caller,
        verified_caller=caller,
        delivery=options,
    )


def build_connection_request() -> ConnectionRequest:
    return ConnectionRequest(connection_id=secrets.token_bytes(CONNECTION_ID_BYTES), challenge=CHALLENGE)


def build_renewal(received: IntroductionFrame) -> Renewal:
    return Renewal(connection_id=received.connection_id, challenge=CHALLENGE, echo=received.challenge)


def pack_message(record: Record, routing_key: str = "") -> bytes:
    body = encode(record)
    return PREFIX.pack(len(routing_key), len(body)) + routing_key.encode() + body


def read_record[T](connection: socket.socket, record_type: type[T]) -> T:
    """Return the next record of this type. Raise `ConnectionError` if the connection ends first."""
    while True:
        key_size, body_size = PREFIX.unpack(read_exactly(connection, PREFIX.size))
        body = read_exactly(connection, key_size + body_size)[key_size:]
        for record in decode(body) if body else ():
            if isinstance(record, record_type):
                return record


def read_exactly(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        if not (chunk := connection.recv(size - len(data))):
            raise ConnectionError("the connection was closed")
        data += chunk
    return bytes(data)


def read_to_end(connection: socket.socket) -> bytes:
    data = b""
    with suppress(ConnectionError):
        while chunk := connection.recv(2**16):
            data += chunk
    return data


def create_client_context(key: bytes | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if key is not None:
        context.set_psk_client_callback(lambda _: ("meshq", key))
    return context


class Target(NamedTuple):
    """An instance, and the routing keys of its reply queue."""

    inbox: int
    inbox_key: str
    call_key: str
    reply_key: str


class HostilePeer:
    """Attacks `target` as `service`. Its sockets and queues last as long as `cleanup`."""

    def __init__(self, service: str, url: str, target: Target, cleanup: ExitStack) -> None:
        self.service = service
        self.target = target
        self.cleanup = cleanup
        self.url = url
        self.broker = cleanup.enter_context(pika.BlockingConnection(pika.URLParameters(url)))
        self.channel = self.broker.channel()
        self.queue = f"meshq.{service}.{secrets.token_hex(4)}"
        self.channel.queue_declare(self.queue, exclusive=True)
        self.channel.basic_consume(self.queue, self._on_message, auto_ack=True)
        self._frames: list[IntroductionFrame] = []
        self.change_reply_address()

    def change_reply_address(self) -> None:
        """Appear as another instance, because each may have only one connection."""
        self.reply_to = topology.reply_routing_key(self.service, "hostile", secrets.token_hex(4))
        self.channel.queue_bind(self.queue, topology.REPLIES_EXCHANGE, self.reply_to)

    def publish(
        self,
        frame: IntroductionFrame,
        destination: tuple[str, str] | None = None,
        channel: BlockingChannel | None = None,
        **properties: Any,
    ) -> None:
        exchange, key = destination or (topology.CALLS_EXCHANGE, self.target.inbox_key)
        properties = {"reply_to": self.reply_to, "user_id": self.service, **properties}
        header = pika.BasicProperties(content_type=CONTENT_TYPE, correlation_id=CORRELATION_ID, **properties)
        (channel or self.channel).basic_publish(exchange, key, encode_introduction(frame), header)

    def take_frame[T](self, frame_type: type[T]) -> T | None:
        """Remove and return the oldest received frame of this type."""
        self.broker.process_data_events()
        for frame in self._frames:
            if isinstance(frame, frame_type):
                self._frames.remove(frame)
                return frame
        return None

    def wait_for_frame[T](self, frame_type: type[T], provoke: Callable[[], object] = lambda: None) -> T:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (frame := self.take_frame(frame_type)) is None:
            assert time.monotonic() < deadline, f"no {frame_type.__name__} has arrived"
            provoke()
            self.broker.process_data_events(time_limit=0.1)
        return frame

    def request_invitation(self) -> Invitation:
        self.change_reply_address()
        self.publish(build_connection_request())
        return self.wait_for_frame(Invitation)

    def dial(self, port: int, data: bytes = b"") -> socket.socket:
        connection = self.cleanup.enter_context(socket.create_connection((LOOPBACK, port), TIMEOUT_SECONDS))
        connection.sendall(data)
        return connection

    def shake_hands(self, invitation: Invitation, context: ssl.SSLContext | None = None) -> ssl.SSLSocket:
        context = context or create_client_context(invitation.key)
        return self.cleanup.enter_context(context.wrap_socket(self.dial(invitation.port, invitation.connection_id)))

    def connect(self) -> ssl.SSLSocket:
        """Open a connection as an honest caller does."""
        invitation = self.request_invitation()
        connection = self.shake_hands(invitation)
        self.publish(build_renewal(invitation))
        return connection

    def pack_call(self, path: str, caller: str = "") -> bytes:
        return pack_message(build_call(path, caller or self.service), self.target.call_key)

    def _on_message(self, channel: Any, method: Any, properties: Any, body: bytes) -> None:
        if properties.correlation_id == CORRELATION_ID:
            self._frames.append(decode_introduction(body))

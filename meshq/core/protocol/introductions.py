"""The frames with which the broker introduces two sidecars, so that they can open a peer connection.

Each is a broker message of its own, whose correlation ID is `CORRELATION_ID`. The caller chooses a random connection
ID, which is not secret. docs/internals/peer-connections.md describes the exchange.

Each frame has a new random challenge, which the recipient echoes in its next renewal.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from meshq.core.protocol.fields import WireStruct
from meshq.core.protocol.wire import DecodeError

CORRELATION_ID = "meshq.peer"
"""No call has this ID, because it contains a dot."""
CONNECTION_ID_BYTES = 16
CHALLENGE_BYTES = 16
KEY_BYTES = 32
MAX_FRAME_BYTES = 256

ConnectionId = Annotated[bytes, Meta(min_length=CONNECTION_ID_BYTES, max_length=CONNECTION_ID_BYTES)]
Challenge = Annotated[bytes, Meta(min_length=CHALLENGE_BYTES, max_length=CHALLENGE_BYTES)]


class ConnectionRequest(WireStruct, frozen=True, kw_only=True, tag="request"):
    """The caller asks an instance for a connection. An instance that declines does not respond."""

    connection_id: ConnectionId
    challenge: Challenge


class Invitation(WireStruct, frozen=True, kw_only=True, tag="invitation"):
    """The instance accepts one connection on `port`, with the pre-shared TLS key `key`."""

    connection_id: ConnectionId
    challenge: Challenge
    port: Annotated[int, Meta(ge=1, le=65535)]
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]

    def __repr__(self) -> str:
        return f"Invitation(port={self.port})"  # keeps the key out of logs


class Renewal(WireStruct, frozen=True, kw_only=True, tag="renewal"):
    """Renews the connection's lease, by showing that the broker still lets the sender publish to its peer."""

    connection_id: ConnectionId
    challenge: Challenge
    echo: Challenge
    """The recipient's latest challenge. It dates the broker's permission check, which can be long before the delivery:
    a sender can publish in an AMQP transaction, and commit it after losing the permission.
    """


IntroductionFrame = ConnectionRequest | Invitation | Renewal

_DECODER: msgspec.msgpack.Decoder[IntroductionFrame] = msgspec.msgpack.Decoder(IntroductionFrame)


def encode_introduction(frame: IntroductionFrame) -> bytes:
    return msgspec.msgpack.encode(frame)


def decode_introduction(data: bytes) -> IntroductionFrame:
    """Decode a message body. Raise `DecodeError` if it is invalid."""
    if len(data) > MAX_FRAME_BYTES:
        raise DecodeError(f"an introduction frame has at most {MAX_FRAME_BYTES} bytes")
    try:
        return _DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DecodeError(f"invalid introduction frame: {error}") from error

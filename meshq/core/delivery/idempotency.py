"""Handling a message once per Idempotency-Key: which messages are the same, which answers are stored, and who may get
them.

A key belongs to one caller and, if the request is made for a user, to that user. Nobody has verified the user, so the
key only decides which requests are the same. A stored answer goes only to the credentials that got it before.

A key that the SDK generated must not make a retry fail, because the app never asked for it. If its stored response is
not available, the request is processed again under `derive_retry_key`.

All adapters of ports.Store have the same limits for one mesh. Large entries (stored answers, results) count against
`max_bytes`; without room only the status is stored. Small entries do not count. On Redis an idempotency key takes 200 bytes,
a durable call 230, and its mark 200. So besides `max_bytes` a mesh needs memory for the keys of the last day, the durable
calls of the last hour or under way, up to `max_tombstones` calls of the last day, and the marks of started calls without a
`settled_ttl` result."""

import json
from base64 import b64decode, urlsafe_b64decode
from hashlib import blake2b
from typing import NamedTuple

from meshq.core.http import Headers, HttpResponse, get_header
from meshq.core.interop.amqp_mapping import header_aliases
from meshq.core.names import parse_topic
from meshq.core.protocol.message import DecodeError, Request, Response, decode, encode_response

DAY_SECONDS = 24 * 3600.0
MAX_STORED_BODY_BYTES = 15 * 1024 * 1024
"""The largest body of a stored response: the upper limit of MESHQ_MAX_BODY, which the sidecar has already applied."""
LARGE_RESPONSE_BYTES = 64 * 1024
"""A stored response above this size counts as large."""
MAX_OVERHEAD_BYTES = 128 * 1024
"""Bytes of an encoded answer besides its body. The HTTP adapters take at most 64 KiB of fields."""


class RetentionLimits(NamedTuple):
    max_bytes: int = 256 * 1024 * 1024
    """Bytes for answers and results of one mesh, shared by its services (`is_within_quota`). Keep Redis's `maxmemory` above
    this and the small entries."""
    result_ttl: float = 3600.0
    """How long a result is stored, in seconds, like all times here."""
    tombstone_ttl: float = DAY_SECONDS
    """How long an expired result is remembered as expired."""
    max_tombstones: int = 200_000
    """The most expired results that are remembered. Beyond that, their calls become unknown."""
    started_ttl: float = DAY_SECONDS
    """How long a call without a result stays marked as started, so that it cannot be cancelled."""
    settled_ttl: float = 60.0
    """How long that mark outlives the result, for a cancellation that is under way."""
    cancelled_ttl: float = 26 * DAY_SECONDS
    """How long a cancellation is remembered: longer than the longest delay and all retries."""


SERVICE_QUOTA_FACTOR = 3


def is_within_quota(size: int, service_bytes: int, total_bytes: int, max_bytes: int) -> bool:
    """Whether a service with `service_bytes` of the `total_bytes` stored bytes may store `size` more: at most SHARE times the room
    that is then free. So one service alone gets three quarters of the room, and there is always some left for the
    next."""
    return service_bytes + size <= SERVICE_QUOTA_FACTOR * (max_bytes - total_bytes - size)


def is_storable(encoded: bytes) -> bool:
    """Whether to store this response, or this result of a durable call."""
    return 0 < len(encoded) <= MAX_STORED_BODY_BYTES + MAX_OVERHEAD_BYTES


def response_quota(size: int, max_bytes: int) -> int:
    """The part of `max_bytes` that is available to a response of `size` bytes. Large responses leave a quarter free.
    Otherwise a few dozen of them would keep all small responses and results out of the store for a day."""
    return max_bytes * 3 // 4 if size > LARGE_RESPONSE_BYTES else max_bytes


KEY_TTL_SECONDS = DAY_SECONDS
"""Seconds for which an idempotency key is remembered."""
READ_ONLY_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
"""Methods that are handled every time, because the answer may change."""
_CREDENTIAL_HEADERS = frozenset(
    alias
    for name in (b"authorization", b"cookie", b"x-api-key", b"x-forwarded-user", b"client-cert")
    for alias in header_aliases(name)
)
"""For a known client the gateway sends the client's name in place of its key. The headers of a native AMQP message
arrive under their aliases."""
_DIGEST_HEX_DIGITS = 32
"""Hex digits of a digest (128 bits). A collision takes 2^64 tries and harms only its maker, whose name is in the
digest."""


class IdempotencyKey(NamedTuple):
    """The identity of a keyed request in a store."""

    service: str
    """The handling service."""
    scope: str
    """32 hex digits: the scope in which the key must be unique."""
    digest: str
    """16 hex digits of the query and body. A repeat must have the same digest."""
    per_digest: bool = False
    """The caller passed on a key that it had received, so each digest counts as a separate request."""


def should_deduplicate(request: Request) -> bool:
    """Whether `request` is handled only once."""
    return request.method not in READ_ONLY_METHODS and get_header(request.headers, b"idempotency-key") is not None


def build_key(request: Request, caller: str, topic: str, reader: str = "") -> IdempotencyKey:
    """`topic` is the topic of the handling service; `reader` is the subscription of an event.

    A service handles a call once, whatever the version. Each version handles a mirrored copy once, because the copy
    should show what that version does. Each reader handles an event once, whatever the version, and once more in each
    replay."""
    service = parse_topic(topic)[0]
    if request.event:
        operation = f"{service} {reader} {request.replay_ms} {request.event}"
    else:
        operation = f"{topic if request.mirrored else service} {request.method}"
    if request.key_generated:  # a separate scope, so that the flag gives no access to the record of an app's own key
        operation = f"generated {operation}"
    path, _, query = request.target.partition(b"?")
    value = get_header(request.headers, b"idempotency-key") or b""
    scope = _digest(caller.encode(), get_principal(request.headers), operation.encode(), path, value)
    return IdempotencyKey(service, scope, _digest(query, request.body or b"")[:16], request.key_forwarded)


def derive_retry_key(key: IdempotencyKey, credentials_digest: str) -> IdempotencyKey:
    """The key under which a request is processed again if the response for `key` is not available to it.

    The record of `key` stays unchanged, so a request with a forged token cannot replace or release it."""
    return key._replace(scope=_digest(key.scope.encode(), credentials_digest.encode()))


def hash_credentials(headers: Headers) -> str:
    """32 hex digits: a digest of the request's credentials."""
    lowered = [(name.lower(), value) for name, value in headers]
    return _digest(*(part for pair in lowered if pair[0] in _CREDENTIAL_HEADERS for part in pair))


def get_principal(headers: Headers) -> bytes:
    """The user that a request claims, unverified. A refreshed token gives the same user."""
    authorization = get_header(headers, b"authorization") or get_header(headers, b"amqp-header-authorization")
    scheme, _, token = (authorization or b"").partition(b" ")
    try:
        match scheme.lower():
            case b"bearer":
                claims = json.loads(urlsafe_b64decode(token.split(b".")[1] + b"=="))
                return json.dumps([claims.get("iss"), claims["sub"]]).encode()
            case b"basic":
                name, colon, _ = b64decode(token).partition(b":")
                if colon:
                    return name
    except (ValueError, LookupError, AttributeError, RecursionError):
        pass  # a token of another kind
    return hash_credentials(headers).encode()


def _digest(*parts: bytes) -> str:
    hashed = blake2b(digest_size=_DIGEST_HEX_DIGITS // 2)
    for part in parts:
        hashed.update(len(part).to_bytes(8, "big"))
        hashed.update(part)
    return hashed.hexdigest()


def is_success(status: int) -> bool:
    """Whether the answer reports success. After any other answer, the next message with the key is handled."""
    return 200 <= status < 400


def encode_stored_response(
    credentials_digest: str, message_id: str, response: HttpResponse, served_by: str, attempt: int
) -> bytes:
    """`response` as stored for these credentials. `message_id` is the id of the handled message."""
    record = Response(message_id, response.status, response.headers, response.body, served_by, attempt)
    return credentials_digest.encode() + encode_response(record)


def decode_stored_response(stored: bytes, credentials_digest: str) -> Response | None:
    """None: other credentials got the answer. Raises DecodeError, also for the format of another version."""
    message, *extra_records = decode(stored[_DIGEST_HEX_DIGITS:])
    if extra_records or not isinstance(message, Response):
        raise DecodeError("the stored answer is damaged")
    return message if stored[:_DIGEST_HEX_DIGITS] == credentials_digest.encode() else None

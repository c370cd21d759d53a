"""The records that cross the mesh: requests, responses, error replies, dead letters and frames.

`message_codec` defines their wire format, and documents each field.
"""

import re
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from meshq.core.blobs import BlobRef
from meshq.core.errors import Code, Problem
from meshq.core.grpc import GRPC
from meshq.core.http import (
    Headers,
    get_header,
)
from meshq.core.protocol.cause import Cause

MAX_RESPONSE_EXCERPT_BYTES = 1024
MAX_ORDERING_KEY_LENGTH = 200
MAX_RETRY_STATE_LENGTH = 4096
MAX_TRACE_LIST_LENGTH = 8192
"""The maximum length of a `tracestate` or `baggage` value, from W3C Baggage (section 3.3.2)."""
MESSAGE_ID_REGEX = re.compile(r"[A-Za-z0-9_-]{1,64}", re.ASCII)
_VISIBLE_ASCII = re.compile(r"[\x21-\x7e]*", re.ASCII)


def is_valid_retry_state(text: str) -> bool:
    """Return whether `text` is a valid `Meshq-Retry-State` value."""
    return 0 < len(text) <= MAX_RETRY_STATE_LENGTH and _VISIBLE_ASCII.fullmatch(text) is not None


AttemptKey = tuple[str, int, int, int]
"""A request's `id`, `attempt`, `replays` and `replay_ms`, which together identify one attempt."""


class NativeMessage(NamedTuple):
    """The native AMQP message that a request was converted from.

    It is included in every retry and dead letter, because the mapping to HTTP is not reversible.
    """

    queue: str
    """The external queue that the message came from; "" if it came from an exchange, a stream or a mesh queue."""
    properties: bytes
    """The message's AMQP properties, encoded as on the wire (see interop/amqp_properties.py)."""
    error: str = ""
    """The error from decoding the properties, or "". A request with such an error must not reach the app."""
    body: bytes | None = None
    """The original message body, or None if it is identical to the request's body."""


class StreamedBody(NamedTuple):
    """Describes a request body that follows in stream frames. The fields are the arguments of `BodyStream`."""

    length: int | None
    is_tunnel: bool = False
    expects_continue: bool = False


class Lineage(NamedTuple):
    """The place of a child job in its tree."""

    parent: str
    root: str
    """The ID of the top-level job."""
    depth: int
    """The number of the job's ancestors."""


class Turn(NamedTuple):
    """When a deferred job may start, in mesh time (see `meshq.core.job_limits`)."""

    allowance: str
    at_ms: int


class Request(NamedTuple):
    """A call or an event as it crosses the mesh. `message_codec` documents the fields."""

    id: str
    method: str
    target: bytes
    headers: Headers
    body: bytes | None
    caller: str
    selector: str = ""
    deadline_ms: int | None = None
    remaining_ms: int | None = None
    attempt: int = 1
    selector_misses: int = 0
    verified_caller: str = ""
    accepted_ms: int | None = None
    key: str = ""
    event: str = ""
    callback: bytes = b""
    reply_copy_to: str = ""
    replays: int = 0
    mirrored: bool = False
    """Whether this is a mirrored copy of a call, for another version. The app sees `Meshq-Mirror: 1`.

    Its response is discarded, and it is dropped on failure, so it has no `reply_to`, `callback` or `reply_copy_to`.
    """
    replay_ms: int = 0
    """For an event that a `replay` subscription read from an event log, the mesh time when that replay began.

    0 for any other message.
    """
    key_forwarded: bool = False
    """Whether the caller forwarded an idempotency key that it received with another request."""
    prefix: bytes = b""
    crash_count: int = 0
    """How often an instance crashed while handling this message.

    Every crash counts for a request-reply call. For a durable message, only a crash that also failed other messages
    counts.
    """
    unversioned: bool = False
    retry_state: str = ""
    """The app's `Meshq-Retry-State` header from the last attempt, which is passed to the next attempt.

    Only durable messages use this field. A request-reply call keeps the value in the store, under its idempotency key.
    """
    key_generated: bool = False
    """Whether the caller's SDK generated the idempotency key, in which case the key is hidden from the app."""
    native: NativeMessage | None = None
    delay_seconds: int = 0
    """The delay that the sender of a durable message requested, which does not count as queue wait."""
    number: int = 0
    """The caller's number for this copy of a request-reply call (see core/delivery/appointments.py).

    It is 0 if there is no caller to ask, as for a mirrored call or an external AMQP client.
    """
    sent_ms: int | None = None
    """When a request-reply call was first sent, in mesh time; None if its caller does not accept stream frames."""
    streamed_body: StreamedBody | None = None
    blob: BlobRef | None = None
    """The body of a durable message, if it is in the object store. `body` is then None."""
    submission: str = ""
    """A random value that tells apart the submissions of a job with an idempotency key; "" for any other message."""
    hops: int = 0
    """How often a durable message was republished for the same attempt, which distinguishes it from a copy."""
    proof: str = ""
    """The secret that entitles a job's message to its ID (`job_ids`). It must not be shown to apps or logged."""
    deferrals: int = 0
    """How many earlier attempts the app has deferred."""
    first_deferred_ms: int = 0
    target_port: str = ""
    """For a captured call, the number or the name of the pod's port. Its `Idempotency-Key` is then for the app."""
    protocol: str = ""
    """The `HttpRequest.protocol` of a request-reply call."""
    labels: str = ""
    """A job's labels, as returned by `meshq.core.labels.parse_labels`."""
    lineage: Lineage | None = None
    turn: Turn | None = None

    @property
    def is_open_ended(self) -> bool:
        """Whether only configured timeouts apply once the call has started, because nobody has chosen the defaults."""
        return (bool(self.target_port) or self.protocol == GRPC) and not self.mirrored

    @property
    def has_idempotency_key(self) -> bool:
        return not self.target_port and get_header(self.headers, b"idempotency-key") is not None

    @property
    def is_job(self) -> bool:
        return self.durable and not (self.event or self.mirrored)

    def republished_by(self, user: str, verified_caller: str) -> "Request":
        """Return the request as the broker user `user` republishes it, with its authenticated sender or "".

        An unauthenticated claim to be `user` is removed, because the broker would now seem to confirm it.
        """
        caller = "" if self.caller == user and not verified_caller else self.caller
        return self._replace(caller=caller, verified_caller=verified_caller)

    @property
    def counted_attempts(self) -> int:
        """The number of attempts that count against the retry limit, including this one."""
        return max(1, self.attempt - self.deferrals)

    @property
    def durable(self) -> bool:
        return self.accepted_ms is not None

    @property
    def attempt_key(self) -> AttemptKey:
        return self.id, self.attempt, self.replays, self.replay_ms

    def with_native_body(self) -> "Request":
        """Return the request with the original body of its native AMQP message, such as a whole Celery task."""
        if self.native is None or self.native.body is None:
            return self
        return self._replace(body=self.native.body, native=self.native._replace(body=None))


class Response(NamedTuple):
    """An app's response as it crosses the mesh.

    `failure_reason`, `callback` and the trace fields are set only in the result of a durable call.
    """

    id: str
    status: int
    headers: Headers
    body: bytes
    served_by: str
    attempt: int = 1
    failure_reason: str = ""
    callback: bytes = b""
    traceparent: str = ""
    tracestate: str = ""
    baggage: str = ""
    blob: BlobRef | None = None
    """The body of a result, if it is in the object store. `body` is then empty."""
    trailers: Sequence[tuple[bytes, bytes]] = ()


class ErrorReply(NamedTuple):
    """A reply that carries one of meshq's own errors instead of an app's response."""

    id: str
    code: Code
    detail: str
    retryable: bool
    served_by: str = ""
    failure_reason: str = ""
    callback: bytes = b""
    traceparent: str = ""
    tracestate: str = ""
    baggage: str = ""

    def as_problem(self) -> Problem:
        return Problem(self.code, self.detail, self.retryable)


class DeadLetter(NamedTuple):
    """The record that a sidecar publishes to a dead-letter queue. `body` is the failed broker message."""

    id: str
    reason: str
    detail: str
    queue: str
    at_ms: int
    instance: str
    body: bytes
    status: int | None = None
    excerpt: bytes = b""
    attempts: int = 0
    sender: str = ""
    original_size: int = 0
    """The original size of `body` if it was truncated to fit the broker's message size limit; otherwise 0."""
    cause: Cause | None = None


class FrameType(Enum):
    """The meaning of a `StreamFrame` (docs/internals/calls.md and streaming.md)."""

    # numbered frames, which are acknowledged and retransmitted
    HEAD = "head"  # the payload is a response without its body, or an error reply
    UPGRADE = "upgrade"  # the same for a 101 response. The status in the payload is ignored
    DATA = "data"
    END = "end"  # the sender's body is complete, or truncated if `error` is set
    # other frames, which may be lost
    ACK = "ack"  # acknowledges frames, grants credit, and shows that the sender is alive
    RESET = "reset"  # the sender has ended the call
    CLAIM = "claim"  # to the caller: the instance has a queued copy. The caller sends `GRANT` or `RESET`
    GRANT = "grant"  # to the instance: it is the holder. The caller repeats this as a probe
    RUNNING = "running"  # to the caller: the holder still has the call
    RELEASE = "release"  # to the caller: the holder returns the call, and will not start it under this number
    WAITING = "waiting"  # to the instance: `size` calls wait at the caller. This also ends the instance's last offer
    ROOM = "room"  # to the caller: the instance holds room for `size` calls


class StreamAddress(NamedTuple):
    """Identifies an instance, and the caller's number for its appointment or, in a claim, for its copy of the call."""

    service: str
    inbox: int
    number: int


class StreamFrame(NamedTuple):
    """A record that the two sidecars of the request-reply call `id` exchange."""

    id: str
    type: FrameType
    address: StreamAddress
    from_caller: bool
    sequence: int = 0
    """The number of earlier numbered frames from the sender; in an `ACK`, the number of those it has received.

    In a `GRANT`, it is the number of the claimed copy, and in a `RELEASE` the call's crash count.
    """
    size: int | None = None
    """In a head, the length of the body if it is known. In an `ACK`, the credit: the total bytes that may be sent."""
    payload: bytes = b""
    error: str = ""
    """What went wrong. In a `RELEASE`, it is a `ReleaseReason`."""
    trailers: Sequence[tuple[bytes, bytes]] = ()


Message = Request | Response | ErrorReply | DeadLetter | StreamFrame


def is_valid_message_id(text: str) -> bool:
    return MESSAGE_ID_REGEX.fullmatch(text) is not None


def is_valid_trace_list(text: str) -> bool:
    """Return whether a `tracestate` or `baggage` value is printable ASCII and short enough to send in a result."""
    return len(text) <= MAX_TRACE_LIST_LENGTH and text.isascii() and text.replace("\t", "").isprintable()

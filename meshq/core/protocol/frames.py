"""The frames that the two sidecars of a request-reply call exchange through their reply queues.

The caller may publish several *copies* of a call, so an instance needs its permission to run one: it sends `Claim`, and
gets `Grant`. That permission is an *appointment*, and makes the instance the call's *holder*. Bodies that are streamed
then travel as `Head`, `Data` and `End`.

In every frame, `from_caller` gives the direction. An `inbox` is the random number that identifies and addresses the
called sidecar's process.

docs/internals/calls.md describes the appointment of a holder, and docs/internals/streaming.md the streams. The broker
may lose any frame. Only those with a `sequence` are acknowledged and retransmitted.
"""

from enum import Enum
from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from meshq.core.http.messages import are_valid_headers
from meshq.core.protocol.fields import (
    AmqpName,
    CallNumber,
    Count,
    MessageId,
    Payload,
    ServiceId,
    Trailers,
    WireStruct,
    matching,
)
from meshq.core.protocol.wire import DecodeError

MAX_PERMIT_ALLOWANCES = 16
"""One for each of a route policy's limits."""
MAX_ERROR_LENGTH = 1000
ErrorText = Annotated[str, Meta(max_length=MAX_ERROR_LENGTH)]


class CallAddress(Struct, frozen=True, kw_only=True, array_like=True):
    """Identifies the called instance, and by `number` either its appointment or the copy that it claims."""

    service: ServiceId
    inbox: Count
    number: CallNumber


class CallFrame(WireStruct, frozen=True, kw_only=True):
    """The fields of every frame that is about one call."""

    id: MessageId
    address: CallAddress


# --- appointing a holder ----------------------------------------------------------------------------------------------


class Claim(CallFrame, frozen=True, kw_only=True, tag="claim"):
    """The instance has taken a copy from the queue. The caller responds with `Grant` or `Reset`."""

    from_caller: ClassVar[bool] = False
    overload_timeout_ms: Count | None = None
    """If the queue's calls are starting too late to succeed: the time after which they give up."""


class Grant(CallFrame, frozen=True, kw_only=True, tag="grant"):
    """The instance is the holder. The caller repeats this as a probe."""

    from_caller: ClassVar[bool] = True
    copy: CallNumber | None = None
    """The copy that the instance has claimed, unless the call was sent to it directly."""


class Running(CallFrame, frozen=True, tag="running"):
    """The holder still has the call."""

    from_caller: ClassVar[bool] = False


class ReturnReason(Enum):
    """Why an instance returns a request-reply call to its caller."""

    NOT_READY = "not-ready"  # the app has no capacity, or did not accept the call; does not count as an attempt
    SELECTOR = "selector"  # this instance's version does not match the selector
    RETRY = "retry"  # the outcome is unknown and the call is idempotent; counts as an attempt
    NO_STORE = "no-store"  # the call has an idempotency key, and the instance cannot reach Redis
    LOST = "lost"  # the instance has no copy of the call

    @classmethod
    def _missing_(cls, value: object) -> ReturnReason:
        return cls.NOT_READY  # a newer version of meshq may have more reasons


class Return(CallFrame, frozen=True, kw_only=True, tag="release"):
    """The holder returns the call, and will not start it under this appointment."""

    from_caller: ClassVar[bool] = False
    reason: ReturnReason
    crash_count: Count = 0
    """The call's new `Request.crash_count`."""


class Reset(CallFrame, frozen=True, kw_only=True, tag="reset"):
    """The sender has ended the call."""

    from_caller: bool
    error: ErrorText = ""


# --- streaming bodies -------------------------------------------------------------------------------------------------


class NumberedFrame(CallFrame, frozen=True, kw_only=True):
    """The fields of every frame that is retransmitted until it is acknowledged."""

    sequence: Count
    """The number of earlier numbered frames from the sender."""


class Head(NumberedFrame, frozen=True, kw_only=True, tag="head"):
    """The start of a streamed response."""

    from_caller: ClassVar[bool] = False
    body: Payload = b""
    """The encoded `Response` without its body, or an `ErrorReply`."""
    length: Count | None = None
    """The length of the response's body in bytes, if it is known."""
    is_upgrade: bool = False
    """Whether the status is 101, which a `Response` cannot have."""
    is_whole: bool = False
    """Whether the app has finished the response, so that the caller can collect it without delaying its client."""


class Data(NumberedFrame, frozen=True, kw_only=True, tag="data"):
    """The next part of the sender's body."""

    from_caller: bool
    body: Payload = b""


class End(NumberedFrame, frozen=True, kw_only=True, tag="end"):
    """The sender's body is complete, or was truncated by `error`."""

    from_caller: bool
    error: ErrorText = ""
    trailers: Trailers = ()

    def validate(self) -> None:
        if not are_valid_headers(self.trailers):
            raise DecodeError("a trailer has an invalid name or a control character")


class Ack(CallFrame, frozen=True, kw_only=True, tag="ack"):
    """Acknowledges numbered frames, grants credit, and shows that the sender is alive."""

    from_caller: bool
    received_count: Count
    credit: Count
    """The total number of body bytes that the other side may send."""


# --- between a caller and an instance, apart from any call ------------------------------------------------------------


SPARE_PRIORITY = 0
"""The priority of calls that should get only capacity that no other call wants."""


class Waiting(WireStruct, frozen=True, kw_only=True, tag="waiting"):
    """The caller has `count` calls that could go to this instance, which responds with `Room` when it has capacity."""

    from_caller: ClassVar[bool] = True
    count: Count
    priority: Annotated[int, Meta(ge=0, le=8)]
    """That of the most urgent call, or `SPARE_PRIORITY`."""
    ends_offer: bool = False
    """Whether this follows the calls that were sent for a `Room`, and frees the rest of its capacity."""


class Room(WireStruct, frozen=True, kw_only=True, tag="room"):
    """The instance has briefly reserved capacity for `count` of the caller's waiting calls.

    The caller responds with `Waiting`, also if `count` is 0.
    """

    from_caller: ClassVar[bool] = False
    service: ServiceId
    inbox: Count
    count: Count
    is_spare: bool = False
    """Whether no other call wants this capacity."""


class Ping(WireStruct, frozen=True, tag="ping"):
    """Tests whether the instance and the broker work."""

    from_caller: ClassVar[bool] = True


class Pong(WireStruct, frozen=True, kw_only=True, tag="pong"):
    """The response to a `Ping`."""

    from_caller: ClassVar[bool] = False
    service: ServiceId
    inbox: Count
    is_full: bool = False
    """Whether the sidecar can hold no more open requests, although its app may."""


# --- from the operator to a caller ------------------------------------------------------------------------------------


class Purged(WireStruct, frozen=True, kw_only=True, tag="purged"):
    """An operator has purged a call queue, so the caller fails all its calls to that queue that have no holder."""

    from_caller: ClassVar[bool] = False
    queue: AmqpName


# --- from an instance to the control plane ----------------------------------------------------------------------------


class Permit(WireStruct, frozen=True, kw_only=True, tag="permit"):
    """The instance cannot reach Redis, so the control plane updates the permit of one of its jobs (`core.jobs.limits`)."""

    from_caller: ClassVar[bool] = False
    service: ServiceId
    id: MessageId
    action: Annotated[str, matching("renew|lend|resume|release")]
    """An `AllowanceAction`."""
    allowances: Annotated[dict[MessageId, Count], Meta(max_length=MAX_PERMIT_ALLOWANCES)]
    """The concurrency of each allowance, by its name."""
    depth: Count


Frame = (
    Claim | Grant | Running | Return | Reset | Head | Data | End | Ack | Waiting | Room | Ping | Pong | Purged | Permit
)

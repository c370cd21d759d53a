"""The `Job`: one inbound message and its processing state."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from meshq.aio.tasks import noop
from meshq.core.http import get_header
from meshq.core.protocol.message import (
    AttemptKey,
    Request,
)
from meshq.core.selectors import Selector
from meshq.core.streams import BodyStream
from meshq.interfaces import Delivery
from meshq.messaging.streams import Stream
from meshq_sidecar.inbound.idempotency import ClaimToken
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.queue_source import QueueSource


@dataclass(slots=True, eq=False)
class Job:
    """One message and its state as it passes through the sidecar. A batched delivery yields several jobs."""

    source: QueueSource
    delivery: Delivery
    request: Request
    selector: Selector | None
    sender: SenderIdentity
    received_at: float
    """Monotonic time at which the job was received, in seconds."""
    attempt_key: AttemptKey = field(init=False)
    """Identifies the message and its attempt number as delivered by the broker.

    Unlike `request.attempt_key`, it does not change when the sidecar retries the job without republishing it.
    """
    reply_to: str = field(init=False)
    started_at: float = 0.0
    """Monotonic time at which the job was sent to the app, in seconds."""
    lost_delivery_count: int = 0
    """For a request-reply call: how often it was delivered to a consumer that disconnected and may have started it."""
    permit_number: int = 0
    """The number of the start permit that the caller has granted to this instance; 0 if it has granted none."""
    idempotency_claim: ClaimToken | None = None
    on_settled: Callable[[], None] | None = None
    """Called when the job is settled, to unblock the next job with the same ordering key."""
    cancel_request: Callable[[], None] = noop
    """Cancels the request to the app, until its response has started."""
    is_cancelled: bool = False
    """Whether the caller of a request-reply call has stopped waiting."""
    confirmed_until: float = math.inf
    """The monotonic time from which the call must be checked with its caller before it starts (see `CallerMonitor`)."""
    request_body: BodyStream | None = None
    """The body of the current attempt, if it is not part of `request`."""
    app_body: BodyStream | None = None
    """The app's response body, while it is recorded for an idempotency key."""
    stream_number: int = 0
    """The `StreamAddress.number` of the call; 0 until it needs one."""
    stream: Stream | None = None

    @property
    def accepts_stream(self) -> bool:
        """Whether a caller that understands stream frames is waiting for the response."""
        return self.confirmed_until < math.inf

    @property
    def has_idempotency_key(self) -> bool:
        """Whether the request has a key. It then finishes after its caller has left, even if it is not deduplicated."""
        return get_header(self.request.headers, b"idempotency-key") is not None

    def __post_init__(self) -> None:
        self.attempt_key = self.request.attempt_key
        self.reply_to = self.sender.authorize_reply_to(self.delivery.reply_to)

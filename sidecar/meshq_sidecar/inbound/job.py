"""The `Job`: one inbound message and its processing state."""

from collections.abc import Callable
from dataclasses import dataclass, field

from meshq.core.protocol.message import (
    AttemptKey,
    Request,
)
from meshq.core.selectors import Selector
from meshq.interfaces import Delivery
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

    def __post_init__(self) -> None:
        self.attempt_key = self.request.attempt_key
        self.reply_to = self.sender.authorize_reply_to(self.delivery.reply_to)

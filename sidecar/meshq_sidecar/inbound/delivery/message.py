"""What passes through the inbound layers: a `Message` on the way to the app, and an `Attempt` on the way back.

A layer is middleware around a `Serve` function. `stacks` lists the layers in order.
"""

import asyncio
from collections.abc import Callable, Container
from typing import Self

from msgspec import Struct

from meshq.core.delivery.decisions import CallDecision, Completion, DurableDecision, get_remaining_ms
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.http.streams import BodyStream
from meshq.core.jobs.child_waits import ChildWaits, sum_child_waits
from meshq.core.jobs.keys import KeySuccess
from meshq.core.jobs.results import Result, StoredResult
from meshq.core.protocol.blobs import BlobRef
from meshq.core.protocol.message import Arrival, Request
from meshq.core.selectors import Selector
from meshq.interfaces import Clock
from meshq.messaging.handler import Handler
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.identity import SenderIdentity
from meshq_sidecar.inbound.delivery.queue_source import QueueSource


class Message(Struct, frozen=True, kw_only=True):
    """A call, a job, an event or a callback. A layer that changes it passes on a copy."""

    request: Request
    selector: Selector | None
    """The versions of this service that may handle the message; None if any may."""
    sender: SenderIdentity
    source: QueueSource
    handle: DeliveryHandle
    """Wraps the AMQP delivery. All copies of this `Message` share it."""
    received_at: float
    """Monotonic time, in seconds."""
    reply_to: str
    """The authorized address for the reply or the result; "" if the sender expects none."""
    backoff_seconds: int = 0
    """How long the message waits in the sidecar before this attempt."""
    body_stream: BodyStream | None = None
    """The request's body, if it is uploaded or read from the object store."""
    accepts_stream: bool = False
    """Whether the app's response may exceed MESHQ_MAX_BODY."""
    call: InboundCall | None = None
    """Set for a request-reply call."""
    slot: Slot | None = None
    """The slot that a durable message has obtained before it reaches the layer `admit`."""

    @property
    def may_have_run(self) -> bool:
        """Whether a durable message may have had an attempt. Most have not, and must not need a round trip to find out.

        Republishing a message clears the broker's `redelivered` flag, so any republished one may have been interrupted.
        """
        request = self.request
        is_republished = request.attempt > 1 or request.replays or request.crash_count or request.durable_options.hops
        return bool(is_republished or self.handle.delivery.redelivered)

    @property
    def can_wait(self) -> bool:
        """Whether the message is a job that can be suspended. An ordered one would block its partition."""
        return self.source.holds_jobs and bool(self.reply_to) and not self.source.ordered

    def get_remaining_ms(self, clock: Clock) -> int | None:
        """Return the time until the request's deadline, or None if it has none."""
        waited_ms = int((clock.monotonic() - self.received_at) * 1000)
        return get_remaining_ms(self.request, clock.mesh_ms(), clock.is_synchronized, waited_ms)

    def get_arrival(self, clock: Clock) -> Arrival | None:
        """Return a durable message's earliest known arrival at its present queue, or None without a reliable time."""
        queue = self.handle.delivery.queue
        arrival = self.request.durable_options.arrival
        if arrival is not None and arrival.queue == queue:
            return arrival
        if not clock.is_synchronized:
            return None
        return Arrival(queue=queue, at_ms=clock.mesh_ms() - int((clock.monotonic() - self.received_at) * 1000))


class Slot:
    """A durable message's place in `JobLine` and then at the app, for one `with` block."""

    __slots__ = (
        "_release",
        "awaited_ids",
        "child_waits",
        "is_granted",
        "is_reacting",
        "kind",
        "message",
        "on_release",
        "outcome",
        "started_at",
        "timeout",
        "waiter",
    )

    def __init__(self, release: Callable[[Slot], None], message: Message, timeout: float, kind: str) -> None:
        self._release = release
        self.message = message
        self.timeout = timeout
        """The configured timeout, or else `LONG_JOB_SECONDS`."""
        self.kind = kind
        """The route or subscription for which the default limit counts the message."""
        self.waiter: asyncio.Future[None] | None = None
        """If the message has to wait: resolved when the slot is granted or refused."""
        self.is_granted = False
        self.started_at = 0.0
        self.outcome: HttpResponse | RequestFailure | None = None
        """The app's response or failure. The layer `admit` sets it, and `Admission.release` learns from it."""
        self.awaited_ids: Container[str] = ()
        """The jobs that the handler waits for whenever it is parked."""
        self.child_waits: ChildWaits = ()
        """When the message was parked, excluding its present wait."""
        self.is_reacting = False
        """Whether the handler has just resumed for one job's outcome, while it still awaits other jobs."""
        self.on_release: Callable[[], None] | None = None

    @property
    def working_since(self) -> float:
        """The monotonic time of the start, postponed by the time for which the job was parked."""
        return self.started_at + sum_child_waits(self.child_waits)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._release(self)


class Attempt(Struct):
    """What became of one attempt to deliver a message. Each layer may amend it before returning it."""

    request: Request
    """The request as the innermost layer saw it."""
    decision: DurableDecision | CallDecision | None = None
    """How to settle the message. If it is None, the layer `decide` derives it from `outcome`."""
    outcome: HttpResponse | RequestFailure | None = None
    """The app's response, or why there is none. None if the request was not sent."""
    started_at: float | None = None
    """Monotonic time, in seconds. None if the message was turned away early, which does not count as an attempt."""
    duration_seconds: float = 0.0
    """The app's processing time. It excludes `child_waits`, and the time in which a request was only kept open."""
    child_waits: ChildWaits = ()
    """When a job has waited for its children."""
    served_by: str = ""
    """The instance that produced the response, if it was stored for an idempotency key."""
    result_blob: BlobRef | None = None
    """The response's body, if it is in the object store."""
    is_interrupted: bool = False
    """Whether a drain has ended the attempt, which then does not count against the retry limit."""
    retries_in_place: bool = False
    """Whether the message waits for its retry in the sidecar, like an ordered one."""
    waits_for: str = ""
    """What a message lacks that is delayed without having started. A job's record shows it to operators."""
    needed_bytes: int = 0
    """The storage quota that such a job waits for."""
    result: Result | None = None
    """The result of a job that the app has completed, once a layer has needed it."""
    stored: StoredResult | None = None
    """The form in which that result has room."""
    has_all_values: bool = False
    """Whether `request` has all values of a job that is dead-lettered, so that Redis need not keep them for a replay."""
    earlier_success: KeySuccess | None = None
    """How and when the job has succeeded, if only its idempotency key still shows that."""

    @property
    def app_decision(self) -> DurableDecision | CallDecision | None:
        """The decision as far as the app is concerned, which has completed a job even if its result has to wait."""
        if self.request.waiting_result and isinstance(self.outcome, HttpResponse):
            return Completion(self.outcome)
        return self.decision


Serve = Handler[Message, Attempt]


async def end_early(attempt: Attempt) -> Attempt:
    """Return `attempt` from a layer that is a plain function, after yielding to the event loop once."""
    await asyncio.sleep(0)
    return attempt

"""The caller's state for one request-reply call, and the events for which the call's coroutine waits.

The reply queue and the timers `post` events to a call, and its coroutine (client.py) `receive`s them in order. A call's
*holder* is the one instance that the caller has appointed to run it. Until it has a holder, the call waits as a *copy*
in a broker queue, or at the caller for an instance to offer *room* (free capacity).
"""

import asyncio
import math
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from meshq.core.delivery.appointments import Appointment, may_replace_holder
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse
from meshq.core.protocol import frames
from meshq.core.protocol.call import Call
from meshq.core.protocol.frames import CallAddress
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.topology import Destination
from meshq.core.traffic.routing import Route
from meshq.interfaces import Delivery
from meshq.messaging.calls.balancer import Restriction, Target
from meshq.runtime.tasks import resolve_future

if TYPE_CHECKING:
    from meshq.messaging.calls.waiting_line import WaitingLine


class Signal(Enum):
    """An event that the broker or a timer causes."""

    TIMER = auto()
    MOVED = auto()  # a waiting call has been sent to a holder, or may now enter its queue
    BROKER_CHANGED = auto()  # a call that could not be published should try again
    BROKER_WORKS = auto()  # the broker has just delivered a message
    UNROUTABLE = auto()  # a copy for the call's queue has reached no queue
    RETURNED = auto()  # the call was sent directly, and has certainly not reached its holder
    HOLDER_UNREACHABLE = auto()  # the holder's queue is missing
    MAYBE_LOST = auto()  # the broker may have lost what was sent
    DISCONNECTED = auto()  # the reply queue is gone, with all that it held


class NativeReply(NamedTuple):
    """A message from an external AMQP worker."""

    delivery: Delivery


Event = HttpResponse | Problem | frames.CallFrame | NativeReply | Signal
DEADLINE_PASSED = Problem(Code.DEADLINE, detail="")
"""The event of a timeout. The call's coroutine replaces it with an explanation."""


class AwaitedCall(Struct, kw_only=True, eq=False):
    """A request-reply call whose coroutine is waiting for events.

    Thousands can be waiting, so the headers and body are stored only once, in `encoded_message`.
    """

    id: str
    service: str
    app_request: Call
    """The app's request, without its headers and body."""
    route: Route
    destination: Destination
    encoded_message: bytes
    memory_bytes: int
    """The size of `encoded_message` without a large body, for which the client's connection has reserved memory."""
    deadline_ms: int
    """In mesh time: Unix milliseconds on the clock that all sidecars share."""
    timeout_ms: int
    started_at: float
    """In monotonic seconds."""
    is_sent: bool = False
    _events: list[Event] = field(default_factory=list)
    _woken: asyncio.Future[None] | None = None

    def post(self, event: Event) -> None:
        self._events.append(event)
        if self._woken is not None:
            resolve_future(self._woken, result=None)

    async def receive(self) -> Event:
        if not self._events:
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
        return self._events.pop(0)


class PendingCall(AwaitedCall, kw_only=True):
    """A call to a service in the mesh, with its state in the call protocol."""

    restriction: Restriction
    is_idempotent: bool
    has_large_body: bool
    """Whether the body has `LARGE_BODY_BYTES` or more. Its queued copies then lack it, and must never be granted."""
    is_open_ended: bool
    """Whether the call's stream is exempt from the default idle timeout, as that of a gRPC call is."""
    limits_only_waiting: bool
    """Whether the timeout is the default one, which does not run while the call has a holder."""
    is_timeout_extensible: bool
    """Whether the timeout restarts: because of `limits_only_waiting`, or whenever an upload makes progress."""
    sequence: int
    """Orders the calls of one caller by age."""
    copy_number: int
    """The number of the latest copy. A call that is sent again gets a higher one."""
    crash_count: int = 0
    """The number of attempts that have ended without a response, for example because the holder was lost."""
    interrupted_at: float = -math.inf
    """The monotonic time of the latest such end, among the attempts that a holder has confirmed."""
    has_lacked_store: bool = False
    """Whether an instance has failed to look up the call's idempotency key."""
    holder: Target | None = None
    appointment: Appointment | None = None
    """Identifies the choice of `holder` in frames. Both are set and cleared together."""
    batch_number: int | None = None
    """The serial number of the message that has carried the call directly to `holder`."""
    timer_due_at: float = math.inf
    """The monotonic time from which the call gets `Signal.TIMER` at every tick."""
    line: WaitingLine | None = None
    """The line in which the call waits for a holder, or last did."""
    is_queued: bool = False
    """Whether the waiting call keeps a copy in its queue. Otherwise it is in its line's overflow."""
    is_invited: bool = False
    """Whether the call was queued for spare capacity, and so may start although it is late."""
    waited_seconds: float = 0.0
    """The time from `started_at` to the latest appointment."""

    @property
    def may_retry(self) -> bool:
        return may_replace_holder(self.is_idempotent, self.crash_count)

    @property
    def has_placeholder(self) -> bool:
        """Whether the call was queued without its body. Sending it directly then does not count as the fast path."""
        return self.has_large_body and self.is_queued

    @property
    def waiting_since(self) -> float:
        """The monotonic time from which the default timeout limits the wait for a holder."""
        return max(self.started_at, self.interrupted_at)

    def is_held_at(self, address: CallAddress) -> bool:
        appointment = self.appointment
        return appointment is not None and appointment.inbox == address.inbox and appointment.number == address.number

    def dismiss_holder(self) -> None:
        if self.holder is not None:
            self.holder.held_call_count -= 1
            self.holder = None
            self.appointment = None

    def decode_request(self) -> Request:
        (request,) = decode(self.encoded_message)
        assert isinstance(request, Request)
        return request

    def count_crash(self, reported_count: int = 0) -> None:
        """Count a crash, and encode the next attempt. `reported_count` is the holder's total, which may be higher."""
        self.crash_count = max(reported_count, self.crash_count + 1)
        request = self.decode_request()
        self.encoded_message = encode(replace(request, attempt=request.attempt + 1, crash_count=self.crash_count))

    def count_selector_miss(self) -> None:
        """Record in the request that an instance has returned it because its version does not match the selector."""
        request = self.decode_request()
        self.encoded_message = encode(replace(request, selector_misses=request.selector_misses + 1))

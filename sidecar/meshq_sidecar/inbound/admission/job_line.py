"""The jobs and events that wait for one of the app's concurrent requests, a *slot*, and those that have one.

A handler that waits for other jobs is *parked*: it gives its slot up, because the awaited jobs could otherwise never
start. A free slot goes to the first of these lines that may take it:

1. Parked messages that need their slot back.
2. *Poison candidates*: messages that were running during two crashes. They run one at a time, to isolate the cause.
3. Messages with high priority and all others, in turns, so that no prefetched message starves.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from meshq.core.delivery.decisions import is_poison_candidate
from meshq.core.jobs.child_waits import add_child_wait
from meshq.core.jobs.levels import get_plain_priority
from meshq.core.protocol.call import PRIORITIES
from meshq.interfaces import Clock
from meshq.runtime.tasks import resolve_future
from meshq_sidecar.inbound.admission.circuit_breaker import CircuitBreaker, CircuitState
from meshq_sidecar.inbound.admission.concurrency_limiter import ConcurrencyLimiter
from meshq_sidecar.inbound.admission.default_limit import DefaultJobLimit
from meshq_sidecar.inbound.admission.limit_table import Limits, get_job_share
from meshq_sidecar.inbound.admission.parking import ParkingBudget
from meshq_sidecar.inbound.admission.recent_calls import RecentCalls
from meshq_sidecar.inbound.delivery.message import Message, Slot


class JobLine:
    """Decides which durable message gets the next slot. `get_limits` returns the present limits."""

    def __init__(
        self,
        *,
        slots: ConcurrencyLimiter,
        clock: Clock,
        circuit_breaker: CircuitBreaker,
        default_limit: DefaultJobLimit,
        recent_calls: RecentCalls,
        parking_budget: ParkingBudget,
        get_limits: Callable[[], Limits],
        is_concurrency_declared: Callable[[], bool],
    ) -> None:
        self._slots = slots
        self._clock = clock
        self._circuit_breaker = circuit_breaker
        self._default_limit = default_limit
        self._recent_calls = recent_calls
        self._parking_budget = parking_budget
        self._get_limits = get_limits
        self._is_concurrency_declared = is_concurrency_declared
        self._resuming_line: OrderedDict[Slot, asyncio.Future[None]] = OrderedDict()
        self._poison_line: OrderedDict[Slot, None] = OrderedDict()
        self._urgent_line: OrderedDict[Slot, None] = OrderedDict()
        self._waiting_line: OrderedDict[Slot, None] = OrderedDict()
        self._was_last_grant_urgent = False
        self._candidate: Slot | None = None
        """The poison candidate that is running."""
        self.trial: Slot | None = None
        """The one message that the half-open circuit has admitted."""
        self.running: dict[Slot, None] = {}
        self.parked: dict[Slot, float] = {}
        """Those of `running` that are parked, and since when (monotonic seconds)."""
        self.has_run_job = False
        self.on_unparked: Callable[[Slot], None] = lambda _: None
        lines = (self._resuming_line, self._waiting_line, self._urgent_line, self._poison_line)
        slots.add_job_source(self._grant_next, *lines)

    @property
    def job_count(self) -> int:
        """The number of slots that jobs and events occupy."""
        return len(self.running) - len(self.parked)

    @property
    def has_waiting_messages(self) -> bool:
        return bool(self._waiting_line or self._urgent_line)

    @property
    def is_held_by_route_limit(self) -> bool:
        """Whether all waiting messages are for routes or subscriptions that have used up their `DefaultJobLimit`."""
        return self.has_waiting_messages and not self._is_concurrency_declared() and self._find_next() is None

    @property
    def is_full(self) -> bool:
        """Whether a further durable message would have to wait for a slot."""
        return not (self._slots.has_capacity and self._may_grant(self._get_limits())) or self.is_held_by_route_limit

    @property
    def is_poison_candidate_running(self) -> bool:
        return self._candidate is not None

    def list_running(self) -> list[Slot]:
        return list(self.running)

    def join(self, slot: Slot) -> None:
        """Grant a slot, put it in the waiting line, or refuse it if the app takes no messages."""
        limits = self._get_limits()
        if limits.stopped_by:
            return
        line = self._find_line(slot.message)
        is_behind_others = line or (self._candidate if line is self._poison_line else self.has_waiting_messages)
        has_room = self._slots.has_capacity and self._may_grant(limits)
        if has_room and not is_behind_others and self._build_route_filter()(slot.kind):
            self._grant(slot)
        else:
            slot.waiter = asyncio.get_running_loop().create_future()
            line[slot] = None
            if has_room and not self._is_concurrency_declared():  # it may pass messages of another kind
                self._slots.dispatch()

    def leave(self, slot: Slot) -> None:
        """Remove a message that has not got a slot."""
        for line in (self._waiting_line, self._urgent_line, self._poison_line):
            line.pop(slot, None)

    def finish(self, slot: Slot) -> None:
        """Remove a running message. Its slot stays occupied until the caller releases that."""
        slot.is_granted = False
        del self.running[slot]
        if slot in self.parked:
            self._take_slot_back(slot)
        if slot.on_release is not None:
            slot.on_release()
        self._end_isolation(slot)

    def refuse_waiting(self) -> None:
        for line in (self._waiting_line, self._urgent_line, self._poison_line):
            while line:
                slot, _ = line.popitem(last=False)
                if slot.waiter is not None:
                    resolve_future(slot.waiter, result=None)

    def _build_route_filter(self) -> Callable[[str], bool]:
        """Return a function that tells whether the default limit, if it applies, admits a kind of message."""
        if self._is_concurrency_declared():
            return lambda kind: True
        return self._default_limit.build_filter(slot.kind for slot in self.running if slot not in self.parked)

    def _find_line(self, message: Message) -> OrderedDict[Slot, None]:
        if is_poison_candidate(message.request):
            return self._poison_line
        is_urgent = get_plain_priority(message.handle.delivery.priority) >= PRIORITIES[b"high"]
        return self._urgent_line if is_urgent else self._waiting_line

    def _may_grant(self, limits: Limits) -> bool:
        return self.trial is None and self._has_room(limits)

    def _has_room(self, limits: Limits) -> bool:
        job_count = self.job_count
        if job_count >= min(limits.jobs, get_job_share(self._slots.limit, limits.has_reserved_slot)):
            return False
        is_last_slot = 0 < job_count == self._slots.limit - 1
        return not is_last_slot or self._recent_calls.refresh()  # another instance may have had a call since

    def _grant_next(self) -> bool:
        """Grant a slot to the next waiting message, or skip a cancelled one. Return False if none may start."""
        if not self._slots.has_capacity or (self.job_count and self._slots.has_waiting_calls):
            return False
        if self._find_resumable():
            return self._resume_next()
        slot = self._find_next() if self._may_grant(self._get_limits()) else None
        if slot is None:
            return False
        line = self._find_line(slot.message)
        self._was_last_grant_urgent = line is self._urgent_line
        del line[slot]
        if slot.waiter is not None and not slot.waiter.done():
            self._grant(slot)
            slot.waiter.set_result(None)
        return True

    def _find_next(self) -> Slot | None:
        """Return the waiting message whose turn it is."""
        lines = [self._urgent_line, self._waiting_line]
        if self._was_last_grant_urgent:
            lines.reverse()
        if self._candidate is None:
            lines.insert(0, self._poison_line)
        may_start = self._build_route_filter()
        return next((slot for line in lines for slot in line if may_start(slot.kind)), None)

    def _grant(self, slot: Slot) -> None:
        self._slots.acquire()
        slot.is_granted = True
        slot.started_at = self._clock.monotonic()
        self.running[slot] = None
        self.has_run_job = True
        if is_poison_candidate(slot.message.request):
            self._candidate = slot
        if self._circuit_breaker.state is CircuitState.HALF_OPEN:
            self.trial = slot

    def _end_isolation(self, slot: Slot) -> None:
        """If the message was the running poison candidate or the trial, let the next one start."""
        if self._candidate is slot:
            self._candidate = None
        if self.trial is slot:
            self.trial = None

    # --- handlers that wait for jobs ----------------------------------------------------------------------------------

    def get_waiting_since(self, slot: Slot) -> float | None:
        """Return the monotonic start of the wait that `slot.child_waits` lacks yet, or None if the job is working."""
        if slot.is_reacting and slot.child_waits:
            return slot.child_waits[-1].ended_at
        return self.parked.get(slot)

    def park(self, slot: Slot) -> None:
        """Free the slot of a running message, unless it is parked already."""
        if slot not in self.parked:
            self.parked[slot] = self.get_waiting_since(slot) or self._clock.monotonic()
            self._parking_budget.add(slot)
            self._end_isolation(slot)
            self._slots.release()

    async def unpark(self, slot: Slot) -> None:
        """Wait until a parked message has a slot again, or has ended. A pause, a drain or an open circuit is no obstacle."""
        if slot not in self.parked:
            return
        waiter = asyncio.get_running_loop().create_future()
        self._resuming_line[slot] = waiter
        try:
            # With a limit of 0, the app takes no new requests, but must still finish those that it has.
            if self._slots.has_capacity or not self._slots.in_flight:
                self._resume_next()
            await waiter
        finally:
            self._resuming_line.pop(slot, None)

    def _resume_next(self) -> bool:
        slot = self._find_resumable()
        if slot is None or (self.job_count and not self._has_room(self._get_limits())):
            return False
        self._take_slot_back(slot)
        return True

    def _find_resumable(self) -> Slot | None:
        """Return the first message that needs its slot back, and whose kind the default limit admits."""
        if not self._resuming_line:
            return None
        may_start = self._build_route_filter()
        return next((slot for slot in self._resuming_line if may_start(slot.kind)), None)

    def _take_slot_back(self, slot: Slot) -> None:
        slot.child_waits = add_child_wait(slot.child_waits, self.parked.pop(slot), self._clock.monotonic())
        self._parking_budget.remove(slot)
        self.on_unparked(slot)
        self._slots.acquire()
        if (waiter := self._resuming_line.pop(slot, None)) is not None:
            resolve_future(waiter, result=None)

    def is_parking_full(self, message: Message) -> bool:
        """Return whether a message must wait, because it might be parked too, and leave no room for the awaited jobs."""
        if not self.parked:
            return False
        return self._parking_budget.is_exceeded_for(message)

"""Keeps jobs from starting while their results would not fit into Redis.

If Redis has room for three more exports, starting 100 would leave 97 finished jobs that carry their results around
the broker. But a result's size is unknown until the app has responded. So once a result has left little room, this
instance notes a *shortage*: it expects the same size from that caller's jobs with a similar path, such as `/exports/*`,
and starts only as many as fit. All other jobs start as usual.

The waiting jobs get room oldest first, through a sorted set in Redis, the *line*. The first may always start, in case
the expectation is wrong. If its result does not fit, it stays first, as a finished job.
"""

import logging
import math
from contextlib import suppress
from dataclasses import dataclass, field

from meshq.core.backoff import backoff_seconds
from meshq.core.jobs.paths import get_job_path
from meshq.core.jobs.record import format_cursor_time
from meshq.core.jobs.result_room import MAX_LINE_LENGTH, REMEDIES, RESULT_OVERHEAD_BYTES, LinePlace, classify_result
from meshq.core.jobs.stats import Pattern, to_pattern
from meshq.interfaces import Clock, ResultQuotaStore, StoreUnavailableError
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Message

logger = logging.getLogger(__name__)

MEASURE_INTERVAL_SECONDS = 1.0
OBJECT_STORE_RETRY_SECONDS = 16.0
"""How long jobs wait after a result has reached neither store. It exceeds `MAX_DELAY_SECONDS`."""
MAX_DELAY_SECONDS = 8
MAX_RETURNS_PER_SECOND = 200
"""Spreads a large backlog out, so that its waiting jobs do not crowd out the other jobs in their queue."""
REPORT_SECONDS = 30.0
PLACE_TTL_SECONDS = 3 * MAX_DELAY_SECONDS
PATTERNS_PER_LEVEL = 8
"""After this many shortages of a caller, a new one covers a whole first segment; after twice as many, all paths."""
_ANY_PATH: Pattern = ("/",)
"""No segment of a path has a slash."""


@dataclass(slots=True)
class Shortage:
    """The lack of room for one caller's jobs with one path pattern."""

    size: int = 0
    """The size of the latest result."""
    free_bytes: int = 0
    measured_at: float = 0.0
    running: set[DeliveryHandle] = field(default_factory=set)
    """The jobs that have started in spite of the shortage, and are expected to use up `free_bytes`."""


class Shortages:
    """The shortages that this instance's results have met."""

    def __init__(
        self,
        *,
        has_object_store: bool,
        clock: Clock,
        result_quota: ResultQuotaStore,
        service: str,
        admission: Admission,
    ) -> None:
        self._result_quota = result_quota
        self._service = service
        self._admission = admission
        self._clock = clock
        self._has_object_store = has_object_store
        self._by_caller: dict[str, dict[Pattern, Shortage]] = {}
        self._waited_at: dict[str, float] = {}
        """When each caller's latest job was postponed, in monotonic seconds."""
        self._last_return_at = -math.inf

    def list_waiting_callers(self) -> tuple[str, ...]:
        cutoff = self._clock.monotonic() - REPORT_SECONDS
        return tuple(sorted(caller for caller, waited_at in self._waited_at.items() if waited_at > cutoff))

    def find(self, message: Message) -> Shortage | None:
        shortages = self._by_caller.get(message.sender.name)
        if not shortages:
            return None
        return next(filter(None, map(shortages.get, _list_patterns(message))), None)

    def on_result(self, message: Message, size: int, free_bytes: int, *, is_stored: bool) -> None:
        """Learn from a result that has left `free_bytes` in Redis, or has found no room."""
        if is_stored and (self._has_object_store or self._is_ample(size, free_bytes)):
            if self._has_object_store and (shortage := self.find(message)) is not None:
                self._end(message, shortage)
            return
        shortages = self._by_caller.setdefault(message.sender.name, {})
        pattern = _list_patterns(message)[min(len(shortages) // PATTERNS_PER_LEVEL, 2)]
        shortage = self.find(message) or shortages.setdefault(pattern, Shortage())
        shortage.size = size
        shortage.free_bytes = free_bytes
        shortage.measured_at = self._clock.monotonic()

    def _is_ample(self, size: int, free_bytes: int) -> bool:
        """Return whether all jobs that can run here at once, and their successors, have room for such a result."""
        return free_bytes >= 2 * self._admission.get_limits().jobs * (size + RESULT_OVERHEAD_BYTES)

    def _end(self, message: Message, shortage: Shortage) -> None:
        shortages = self._by_caller.get(message.sender.name, {})
        for pattern in [pattern for pattern, other in shortages.items() if other is shortage]:
            del shortages[pattern]

    async def try_start(self, message: Message, shortage: Shortage) -> int:
        """Return 0 if a job may start, and otherwise its delay in seconds. Raises `StoreUnavailableError`."""
        now = self._clock.monotonic()
        is_ordered = message.source.ordered
        if self._has_object_store:  # only a result can show whether it works again
            if now < shortage.measured_at + OBJECT_STORE_RETRY_SECONDS:
                return self.postpone(message, is_paced=not is_ordered)
            shortage.measured_at = now
            return 0
        ahead_count, length = await self.join_line(message)
        charge = shortage.size + RESULT_OVERHEAD_BYTES
        if now >= shortage.measured_at + MEASURE_INTERVAL_SECONDS:
            shortage.free_bytes = await self._measure(message, shortage.size)
            shortage.measured_at = now
            if self._is_ample(shortage.size, shortage.free_bytes - length * charge):
                self._end(message, shortage)
        ahead_count += len(shortage.running)
        if ahead_count and ahead_count * charge + shortage.size > shortage.free_bytes:
            return self.postpone(message, is_paced=not is_ordered and ahead_count >= MAX_LINE_LENGTH)
        shortage.running.add(message.handle)
        await self.leave_line(message)
        return 0

    async def is_turn(self, message: Message) -> bool:
        """Return whether a waiting result may take room that older jobs need. Raises `StoreUnavailableError`."""
        if self._has_object_store:
            return True
        size = len(message.request.waiting_result)
        ahead_bytes = (await self.join_line(message)).ahead_count * (size + RESULT_OVERHEAD_BYTES)
        return not ahead_bytes or ahead_bytes + size <= await self._measure(message, size)

    async def _measure(self, message: Message, size: int) -> int:
        return await self._result_quota.measure_room(self._service, message.sender.name, classify_result(size))

    async def join_line(self, message: Message, ttl_seconds: float = PLACE_TTL_SECONDS) -> LinePlace:
        created = format_cursor_time(message.request.durable_options.accepted_ms)
        cursor = f"{created}{get_line_ticket(message):012x}{message.request.id}"
        return await self._result_quota.join_room_line(self._service, message.sender.name, cursor, ttl_seconds)

    async def leave_line(self, message: Message) -> None:
        with suppress(StoreUnavailableError):  # the place then expires
            await self.join_line(message, ttl_seconds=0)

    def on_attempt_ended(self, message: Message) -> None:
        for shortage in self._by_caller.get(message.sender.name, {}).values():
            shortage.running.discard(message.handle)

    def postpone(self, message: Message, *, is_paced: bool) -> int:
        """Note that a job has to wait, and return its delay in seconds."""
        caller = message.sender.name
        if caller not in self.list_waiting_callers():
            logger.warning("jobs from %s wait for room for their results: %s", caller, REMEDIES)
        now = self._clock.monotonic()
        self._waited_at[caller] = now
        # `hops` counts how often the job was republished for this attempt.
        hops = message.request.durable_options.hops
        delay_seconds = int(backoff_seconds(hops, initial_seconds=1, max_seconds=MAX_DELAY_SECONDS))
        if not is_paced:
            return delay_seconds
        self._last_return_at = max(now, self._last_return_at + 1 / MAX_RETURNS_PER_SECOND)
        return max(delay_seconds, math.ceil(self._last_return_at - now))


def get_line_ticket(message: Message) -> int:
    """Return the `DurableOptions.line_ticket` that a job must keep while it waits."""
    return message.request.durable_options.line_ticket or message.handle.ticket


def _list_patterns(message: Message) -> tuple[Pattern, Pattern, Pattern]:
    """Return the patterns that cover a job's path, the narrowest first."""
    pattern = to_pattern(get_job_path(message.request.target))
    return pattern, (*pattern[:1], *_ANY_PATH), _ANY_PATH

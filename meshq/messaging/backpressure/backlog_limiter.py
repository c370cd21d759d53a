"""Enforces the backlog limit: rejects messages to queues that are already too long or too large."""

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain

from meshq.core.errors import Code, Problem
from meshq.core.names import format_service
from meshq.core.protocol.topology import is_call_queue, parse_queue_name, split_queues
from meshq.core.registry.overflows import OVERFLOW_REPORT_SECONDS, Overflow, count_by_queue, select_allowed
from meshq.core.subscriptions.routing import matches_binding_pattern
from meshq.interfaces import BrokerUnavailableError, Registry, RegistryUnavailableError
from meshq.messaging.backpressure.full_backlogs import FullBacklog, read_full_backlogs
from meshq.messaging.backpressure.queue_depths import GetQueueStats, get_limited_scope
from meshq.messaging.calls.overflow_reporter import OverflowReporter
from meshq.messaging.sender import Sender

logger = logging.getLogger(__name__)


DEFAULT_BACKLOG_LIMIT = 100_000
"""Maximum number of waiting messages per queue, unless the service's route policy sets another limit."""
FEW_RECENT_JOBS = 32
TENANT_RESERVE = 0.1
"""A tenant with fewer than `FEW_RECENT_JOBS` is accepted until the backlog is this share above its limit. With
several labels, each one with few jobs gives an equal part of it."""
POLL_INTERVAL_SECONDS = 2.0
MAX_IDLE_POLLS = 5
"""Number of consecutive polls without a message sent to a queue, after which its length is no longer polled."""
MAX_UNCHANGED_POLLS = 8
"""After this many polls, an unchanged reading is no longer taken for an old report."""
MAX_TRACKED_QUEUES = 1000
STATS_TIMEOUT_SECONDS = 10.0
MAX_REPORTS_PER_SECOND = 100
"""Paces the reads of overflow reports. Every caller reads every other's, so their cost would otherwise be quadratic."""


@dataclass(slots=True)
class _Growth:
    """Estimates the jobs that busy tenants have added to a backlog since its last reading, which can be many seconds old."""

    reading: int | None = None
    unchanged_polls: int = 0
    sent_count: int = 0
    waiting_share: float = 0.0
    """How many of the jobs that were sent between the last two readings have stayed in the backlog."""

    def update(self, reading: int) -> None:
        if reading == self.reading and self.unchanged_polls < MAX_UNCHANGED_POLLS:
            self.unchanged_polls += 1
            return
        if self.reading is not None and (self.sent_count or reading < self.reading / 2):
            self.waiting_share = min(1.0, max(0.0, (reading - self.reading) / (self.sent_count or 1)))
        self.reading = reading
        self.unchanged_polls = self.sent_count = 0

    @property
    def unread_count(self) -> int:
        return int(self.waiting_share * self.sent_count)


@dataclass(slots=True)
class _QueueDepth:
    service: str
    ready_count: int | None = None
    others_overflow_count: int = 0
    """The calls that wait at other callers instead of in this queue."""
    limited_count: int = 0
    """The jobs that have left this queue to wait for a limit."""
    idle_polls: int = 0
    growth: _Growth = field(default_factory=_Growth)


class BacklogLimiter:
    """Rejects messages as `overloaded` when their queue has reached its backlog limit.

    Queue lengths are polled periodically, and only for queues in use, so a queue can exceed the limit between polls.
    Messages to a queue of unknown length are accepted. The calls in all callers' overflows count toward their queue,
    and so do limited jobs. Jobs and events also have a limit in bytes (see `meshq.messaging.backpressure.full_backlogs`).
    """

    def __init__(
        self, sender: Sender, get_queue_stats: GetQueueStats, registry: Registry, overflow_reporter: OverflowReporter
    ) -> None:
        self._sender = sender
        self._get_queue_stats = get_queue_stats
        self._registry = registry
        self._overflow_reporter = overflow_reporter
        self._backlogs = overflow_reporter.client.backlogs
        self._snapshot_source = sender.snapshots
        self._queue_depths: dict[str, _QueueDepth] = {}
        self._full_backlogs: list[FullBacklog] = []
        self._has_sent_durable_message = asyncio.Event()

    def __call__(self, service: str, queue: str, recent_counts: Sequence[int] = ()) -> Problem | None:
        """Return an `overloaded` error if `queue` has reached the backlog limit of `service`, otherwise None.

        `recent_counts` has the number of recent jobs for each label of a job's tenant, if it has a tenant.
        """
        if not is_call_queue(queue):
            self._has_sent_durable_message.set()
            for backlog in self._full_backlogs:
                if backlog.service == service and not backlog.event_pattern:
                    return Problem(Code.OVERLOADED, f"{format_service(service)} has {backlog.description}")
        return self._check_length(service, queue, recent_counts)

    def check_subscribers(self, event_topic: str) -> Problem | None:
        """Return an `overloaded` error if a subscriber of `event_topic` has a full backlog, otherwise None."""
        self._has_sent_durable_message.set()
        for backlog in self._full_backlogs:
            if backlog.event_pattern and matches_binding_pattern(backlog.event_pattern, event_topic):
                detail = (
                    f"the subscription {backlog.subscription} of {format_service(backlog.service)} is full: its "
                    f"service has {backlog.description}. `meshq check` shows an operator how to free it"
                )
                return Problem(Code.OVERLOADED, detail)
        return None

    def _check_length(self, service: str, queue: str, recent_counts: Sequence[int]) -> Problem | None:
        depth = self._queue_depths.get(queue)
        if depth is None:
            if len(self._queue_depths) < MAX_TRACKED_QUEUES:
                self._queue_depths[queue] = _QueueDepth(service)
            return None
        depth.idle_polls = 0
        waiting_count = (depth.ready_count or 0) + depth.others_overflow_count + depth.limited_count
        if self._overflow_reporter.is_reporting:  # otherwise there is no overflow to count
            waiting_count += self._backlogs.count_overflow(service, queue)
        if depth.ready_count is None and not waiting_count:
            return None
        policy = self._snapshot_source.snapshot.policies.get(service)
        limit = DEFAULT_BACKLOG_LIMIT if policy is None or policy.backlog_limit is None else policy.backlog_limit
        quiet_count = sum(count < FEW_RECENT_JOBS for count in recent_counts)
        is_busy_tenant = quiet_count < len(recent_counts)
        if is_busy_tenant:  # or a fast import would pass the limit, and use up the reserve
            waiting_count += depth.growth.unread_count
        reserve = math.ceil(TENANT_RESERVE * limit * quiet_count / len(recent_counts)) if quiet_count else 0
        if waiting_count < limit + reserve:
            depth.growth.sent_count += is_busy_tenant
            return None
        return Problem(
            Code.OVERLOADED, f"{waiting_count} messages are already waiting in {queue}; the limit is {limit}"
        )

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            if self._queue_depths:
                await self.poll()

    async def watch_full_backlogs(self) -> None:
        """Read the report at startup, after jobs or events have been sent, and for as long as it lists a backlog.

        An idle sidecar therefore does not poll, but short-lived and infrequent senders are still limited.
        """
        while True:
            self._has_sent_durable_message.clear()
            self._full_backlogs = await read_full_backlogs(self._registry)
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            if not self._full_backlogs:
                await self._has_sent_durable_message.wait()

    async def poll(self) -> None:
        ready_counts: dict[str, int | None] = {}
        companions = {queue: self._list_split_queues(queue) for queue in self._queue_depths}
        try:
            async with asyncio.timeout(STATS_TIMEOUT_SECONDS):
                all_stats = await self._get_queue_stats(list(chain(companions, *companions.values())))
            ready_counts = {stats.queue: stats.ready for stats in all_stats}
        except (BrokerUnavailableError, TimeoutError) as error:
            logger.debug("failed to read queue lengths: %s", error)
        for queue, depth in list(self._queue_depths.items()):
            depth.ready_count = ready_counts.get(queue)
            if depth.ready_count is not None:
                depth.ready_count += sum(ready_counts.get(each) or 0 for each in companions.get(queue, ()))
            depth.idle_polls += 1
            if depth.idle_polls > MAX_IDLE_POLLS:
                del self._queue_depths[queue]
        await self._poll_limited_jobs()

    def _list_split_queues(self, queue: str) -> tuple[str, ...]:
        """Return the queues to which a traffic split moves the backlog of a work queue."""
        policy = self._snapshot_source.snapshot.get_policy(self._queue_depths[queue].service)
        name = parse_queue_name(queue) if policy.split else None
        return split_queues(queue) if name is not None and name.kind == "work" else ()

    async def _poll_limited_jobs(self) -> None:
        snapshot = self._snapshot_source.snapshot
        reports = {}
        with suppress(RegistryUnavailableError):
            for service in {depth.service for depth in self._queue_depths.values()}:
                if snapshot.get_policy(service).limits:
                    reports[service] = await self._registry.reports.get_queue_depths(get_limited_scope(service))
        for queue, depth in self._queue_depths.items():
            report = reports.get(depth.service) or {}
            depth.limited_count = report.get(queue) or 0
            depth.growth.update((depth.ready_count or 0) + depth.limited_count)

    async def watch_overflows(self) -> None:
        """Read the other callers' overflows, but only for the services for which calls are known to wait."""
        while True:
            overflows = []
            if services := {depth.service for queue, depth in self._queue_depths.items() if self._has_calls(queue)}:
                overflows = await self._read_others_overflows(services)
                counts = count_by_queue(overflows)
                for queue, depth in self._queue_depths.items():
                    depth.others_overflow_count = counts[queue]
            await asyncio.sleep(max(OVERFLOW_REPORT_SECONDS, len(overflows) / MAX_REPORTS_PER_SECOND))

    def _has_calls(self, queue: str) -> bool:
        depth = self._queue_depths[queue]
        if depth.ready_count:
            return is_call_queue(queue)
        return depth.others_overflow_count > 0 or self._backlogs.count_overflow(depth.service, queue) > 0

    async def _read_others_overflows(self, services: set[str]) -> list[Overflow]:
        try:
            overflows = await self._registry.reports.get_overflows(services)
        except RegistryUnavailableError as error:
            logger.debug("failed to read the overflow reports: %s", error)
            return []
        own_name = (self._sender.service, self._sender.instance)
        others = (overflow for overflow in overflows if (overflow.caller, overflow.instance) != own_name)
        return select_allowed(others, self._snapshot_source.snapshot)

"""The backlog limit in bytes, which keeps one stopped service from filling the broker's disk.

Only the broker's management API has the size of a queue, and services may not use it. So `meshq control` lists the full
backlogs in one registry report, and `BacklogLimiter` rejects new messages for them.

The broker's own `max-length-bytes` is unsuitable. It also rejects retries, which then stall the shared delay queues, and
it rejects an event that the other subscribers have already received.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from meshq.core.protocol import topology
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import QueueStats, Registry, RegistryUnavailableError

REPORT_SCOPE = "calls.full"
"""`calls` is a reserved name, so no service's Redis user can write this report."""


class FullBacklog(NamedTuple):
    """The queued jobs of a service, or its queued events, that have reached the limit."""

    service: str
    event_pattern: str
    """The binding pattern of the events that are rejected, or "" if the service's jobs are rejected."""
    size_bytes: int

    @property
    def kind(self) -> str:
        return "events" if self.event_pattern else "jobs"

    @property
    def description(self) -> str:
        return f"{self.size_bytes / 2**20:,.1f} MiB of queued {self.kind}, and is at its limit (MESHQ_BACKLOG_BYTES)"


def find_full_backlogs(all_stats: Iterable[QueueStats], snapshot: Snapshot, limit_bytes: int) -> list[FullBacklog]:
    """Return the backlogs of at least `limit_bytes`. A queue of unknown size counts as empty.

    Rejecting an event affects all of its subscribers. Jobs and events therefore count separately, and only the
    subscriptions with waiting events are listed.
    """
    job_bytes = Counter[str]()
    event_bytes = Counter[str]()
    waiting_events = Counter[str]()
    for stats in all_stats:
        service, _, _ = stats.queue.removeprefix(topology.NAME_PREFIX).partition(".")
        if subscription_queue := topology.parse_subscription_queue(stats.queue):
            event_bytes[service] += stats.size_bytes or 0
            waiting_events[subscription_queue.base_name] += stats.ready or 0
        elif topology.parse_job_service(stats.queue) or stats.queue == topology.held_queue(service):
            job_bytes[service] += stats.size_bytes or 0
    backlogs = []
    for service, record in snapshot.services.items():
        if job_bytes[service] >= limit_bytes:
            backlogs.append(FullBacklog(service, event_pattern="", size_bytes=job_bytes[service]))
        if event_bytes[service] < limit_bytes:
            continue
        for subscription in record.subscriptions:
            queue = topology.subscription_queue(service, subscription.name, subscription.source)
            if waiting_events[queue] and not subscription.is_external:
                backlogs.append(FullBacklog(service, subscription.source, event_bytes[service]))
    return backlogs


async def write_full_backlogs(registry: Registry, backlogs: Iterable[FullBacklog], ttl_seconds: float) -> None:
    """Replace the report. May raise `RegistryUnavailableError`."""
    report = {f"{backlog.service} {backlog.event_pattern}": backlog.size_bytes for backlog in backlogs}
    await registry.put_queue_depths(REPORT_SCOPE, report, ttl_seconds)


async def read_full_backlogs(registry: Registry) -> list[FullBacklog]:
    """Return the reported backlogs, or none if the report has expired or the registry is unavailable."""
    try:
        report = await registry.get_queue_depths(REPORT_SCOPE) or {}
    except RegistryUnavailableError:
        return []
    backlogs = []
    for key, size_bytes in report.items():
        service, _, event_pattern = str(key).partition(" ")
        backlogs.append(FullBacklog(service, event_pattern, size_bytes or 0))
    return backlogs

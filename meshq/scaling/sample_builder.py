"""Builds one sample per topic from queue statistics, the registry snapshot and load reports, without I/O."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshq.core.registry.instances import EMPTY_SNAPSHOT, LIVE_STATES, InstanceState, Snapshot
from meshq.core.registry.load_reports import InboundStats, InstanceReport, LoadReport, OutboundStats
from meshq.core.scaling.counters import CounterSum, DequeueCounter, QueueDistribution
from meshq.core.scaling.model import Sample
from meshq.interfaces import QueueStats
from meshq.scaling.backlog import MeshStats, SharedCounts, count_shared_messages, describe_other_work
from meshq.scaling.subscriptions import SubscriptionBacklogs
from meshq.scaling.workloads import Workload


class Observation(NamedTuple):
    """The raw broker and registry data of one autoscaler evaluation. A field is None if its query failed."""

    at: float
    """The monotonic time of the observation, in seconds."""
    queues: Sequence[QueueStats] | None
    snapshot: Snapshot | None
    reports: Sequence[InstanceReport] | None


@dataclass(slots=True)
class _WorkloadTotals:
    """The running totals of one topic's counters, summed over all instances that report on that topic."""

    busy_seconds: CounterSum = field(default_factory=CounterSum)
    busy_squares: CounterSum = field(default_factory=CounterSum)
    handled: CounterSum = field(default_factory=CounterSum)
    failed: CounterSum = field(default_factory=CounterSum)
    expired: CounterSum = field(default_factory=CounterSum)
    requeued: CounterSum = field(default_factory=CounterSum)
    dequeued: DequeueCounter = field(default_factory=DequeueCounter)
    distribution: QueueDistribution = field(default_factory=QueueDistribution)
    external_queues: frozenset[str] = frozenset()
    """The non-meshq queues that the topic's instances last reported consuming."""
    counted_queues: list[str] = field(default_factory=list)
    """The subset of `external_queues` that have broker statistics and are therefore included in the counts."""
    queues_changed: bool = False
    """Whether `counted_queues` has changed since the last sample in which all message counts were known."""


class SampleBuilder:
    """Converts observations to one sample per topic.

    It keeps running totals, so that a sample's counters stay continuous when instances and queues come and go.
    """

    def __init__(self) -> None:
        self._totals: dict[str, _WorkloadTotals] = defaultdict(_WorkloadTotals)
        self.subscriptions = SubscriptionBacklogs()
        self._snapshot = EMPTY_SNAPSHOT
        self._report_times: dict[tuple[str, str], tuple[int, float]] = {}
        """Maps (service, instance ID) to its last report's registry timestamp and the local time it was first seen."""

    def build_samples(
        self, workloads: Sequence[Workload], observation: Observation, startup_times: Mapping[str, float | None]
    ) -> dict[str, Sample]:
        reports = self._index_reports(observation)
        self._snapshot = observation.snapshot or self._snapshot
        events = (
            []
            if observation.queues is None
            else self.subscriptions.attribute(observation.queues, self._snapshot, observation.at)
        )
        mesh = MeshStats(observation.queues, reports, events)
        external_queues = self._assign_external_queues(workloads, mesh)
        samples = {
            workload.name: self._build_sample(
                workload, observation, mesh, startup_times.get(workload.name), external_queues.get(workload.name, ())
            )
            for workload in workloads
        }
        for removed in self._totals.keys() - samples.keys():
            del self._totals[removed]
        return samples

    def _assign_external_queues(self, workloads: Sequence[Workload], mesh: MeshStats) -> Mapping[str, Sequence[str]]:
        """Return the non-meshq queues that count as each topic's work.

        A queue that several major versions consume counts for only one: the primary workload, or else the newest.
        """
        owners: dict[tuple[str, str], str] = {}
        for workload in sorted(workloads, key=lambda item: (item.is_primary, bool(item.instances), item.major)):
            totals = self._totals[workload.name]
            if instance_reports := _get_instance_reports(workload, mesh.reports or {}):
                totals.external_queues = frozenset(
                    name for report in instance_reports.values() for name in report.external_queues
                )
            owners |= {(workload.service, name): workload.name for name in totals.external_queues}
        queues_by_topic: dict[str, list[str]] = defaultdict(list)
        for (_, queue), owner in sorted(owners.items()):
            queues_by_topic[owner].append(queue)
        return queues_by_topic

    def _index_reports(self, observation: Observation) -> dict[tuple[str, str], LoadReport] | None:
        if observation.reports is None:
            return None
        previous = self._report_times
        self._report_times = {}
        for entry in observation.reports:
            key = (entry.service, entry.instance)
            last_seen = previous.get(key)
            self._report_times[key] = (
                last_seen if last_seen is not None and last_seen[0] == entry.at_ms else (entry.at_ms, observation.at)
            )
        return {(entry.service, entry.instance): entry.report for entry in observation.reports}

    def _build_sample(
        self,
        workload: Workload,
        observation: Observation,
        mesh: MeshStats,
        startup_seconds: float | None,
        external_queues: Sequence[str],
    ) -> Sample:
        totals = self._totals[workload.name]
        instance_reports = None if mesh.reports is None else _get_instance_reports(workload, mesh.reports)
        callers = {key: calls for name in workload.served_topics for key, calls in mesh.calls[name].items()}
        if instance_reports is not None:
            self._add_reports(workload, totals, instance_reports, callers, mesh)
        has_all_stats = self._update_counted_queues(totals, external_queues, mesh)
        counts = count_shared_messages(workload, mesh, totals.counted_queues)
        handled = None if instance_reports is None else totals.handled.total
        dequeued = (
            self._count_dequeued(totals, counts, observation.at, handled)
            if mesh.has_queue_stats and has_all_stats
            else None
        )
        depth = (counts.waiting or 0) + (counts.in_flight or 0)
        single, shared = (
            totals.distribution.update(depth, counts.dequeued, counts.single_consumer_depths)
            if mesh.has_queue_stats
            else (0, 1.0)
        )
        only_calls = counts.waiting_calls > 0 and counts.waiting_calls == counts.waiting
        calls = callers.values() if only_calls else ()
        queues_changed = totals.queues_changed
        if dequeued is not None and None not in (counts.waiting, counts.in_flight):
            totals.queues_changed = False
        return Sample(
            at=observation.at,
            counted_at=observation.at if mesh.has_queue_stats else None,
            waiting=counts.waiting,
            in_flight=counts.in_flight,
            dequeued=dequeued,
            reported_at=self._get_oldest_report_time(workload, instance_reports, observation.at),
            replicas=None if observation.snapshot is None else len(workload.instances),
            ready=None
            if observation.snapshot is None
            else sum(item.state in LIVE_STATES for item in workload.instances),
            slots=_mean_slots(workload, instance_reports),
            busy_seconds=None if instance_reports is None else totals.busy_seconds.total,
            busy_squares=None if instance_reports is None else totals.busy_squares.total,
            handled=handled,
            failed=None if instance_reports is None else totals.failed.total,
            spooled=sum(mesh.spooled[name] for name in workload.served_topics),
            startup_seconds=startup_seconds,
            other_work=describe_other_work(workload, mesh, external_queues),
            serial_queues=single,
            parallel_share=shared,
            age_is_upper_bound=counts.waiting_calls > 0,
            oldest_call_seconds=max((item.oldest_pending_seconds for item in calls), default=None),
            queues_changed=queues_changed,
            starting={item.state for item in workload.instances} == {InstanceState.STARTING},
        )

    def _update_counted_queues(self, totals: _WorkloadTotals, external_queues: Sequence[str], mesh: MeshStats) -> bool:
        """Select the external queues to count, and return whether the broker has statistics for all of them.

        A queue without statistics (its node may be down) is omitted, so that other work can still add replicas. The
        sample's `dequeued` is then unknown, which prevents scaling down.
        """
        queues = [mesh.other_queues[name] for name in external_queues if name in mesh.other_queues]
        with_stats = [queue.queue for queue in queues if None not in (queue.ready, queue.in_flight)]
        if mesh.has_queue_stats and with_stats != totals.counted_queues:
            # Restart the count: the past deliveries of these queues are not this service's work.
            totals.counted_queues, totals.dequeued, totals.queues_changed = with_stats, DequeueCounter(), True
        return len(with_stats) == len(queues)

    def _add_reports(
        self,
        workload: Workload,
        totals: _WorkloadTotals,
        instance_reports: Mapping[str, LoadReport],
        callers: Mapping[str, OutboundStats],
        mesh: MeshStats,
    ) -> None:
        inbound_stats = {
            f"{key} {name}": report.inbound.get(name, InboundStats())
            for key, report in instance_reports.items()
            for name in workload.served_topics
        }
        totals.busy_seconds.add({key: stats.busy for key, stats in inbound_stats.items()})
        totals.busy_squares.add({key: stats.busy_squares for key, stats in inbound_stats.items()})
        totals.handled.add({key: float(stats.handled) for key, stats in inbound_stats.items()})
        totals.failed.add({key: float(stats.failed) for key, stats in inbound_stats.items()})
        totals.expired.add({key: float(stats.expired) for key, stats in callers.items()})
        totals.requeued.add({key: n for name in workload.served_topics for key, n in mesh.requeued[name].items()})

    def _count_dequeued(
        self, totals: _WorkloadTotals, counts: SharedCounts, at: float, handled: float | None
    ) -> float | None:
        """Return the cumulative number of dequeued messages: those acknowledged, minus requeued, plus expired calls.

        Expired request-reply calls are added because they are never acknowledged. Returns None until their count is
        known, because adding them later would look like a burst of traffic.
        """
        dequeued = totals.dequeued.update(at, counts.dequeued, handled)
        return (
            None
            if dequeued is None or not totals.expired.has_readings
            else dequeued + totals.expired.total - totals.requeued.total
        )

    def _get_oldest_report_time(
        self, workload: Workload, instance_reports: Mapping[str, LoadReport] | None, at: float
    ) -> float | None:
        """Return the time of the oldest report from a ready instance. Suspect instances do not report."""
        if instance_reports is None:
            return None
        ready = [instance.id for instance in workload.instances if instance.state is InstanceState.READY]
        if not ready:
            return at
        if any(instance_id not in instance_reports for instance_id in ready):
            return None
        return min(self._report_times[workload.service, instance_id][1] for instance_id in ready)


def _get_instance_reports(workload: Workload, reports: Mapping[tuple[str, str], LoadReport]) -> dict[str, LoadReport]:
    pairs = ((instance.id, reports.get((workload.service, instance.id))) for instance in workload.instances)
    return {instance_id: report for instance_id, report in pairs if report is not None}


def _mean_slots(workload: Workload, instance_reports: Mapping[str, LoadReport] | None) -> float | None:
    slots = [report.slots for report in (instance_reports or {}).values() if report.slots]
    if not slots:
        slots = [instance.load.capacity for instance in workload.instances if instance.load.capacity]
    return sum(slots) / len(slots) if slots else None

"""Builds one sample per topic from queue statistics, the registry snapshot and load reports, without I/O."""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from typing import NamedTuple

from meshq.core.registry.instances import EMPTY_SNAPSHOT, LIVE_STATES, InstanceState, Snapshot
from meshq.core.registry.load_reports import InboundStats, InstanceReport, LoadReport, OutboundStats
from meshq.core.registry.views import get_admission_limit
from meshq.core.scaling.counters import CounterSum, DequeueCounter, QueueDistribution
from meshq.core.scaling.model import STALE_AFTER_SECONDS, Sample
from meshq.interfaces import QueueStats
from meshq.scaling.backlog import MeshStats, SharedQueueCounts, count_shared_messages, describe_other_work
from meshq.scaling.subscriptions import SubscriptionBacklogs
from meshq.scaling.workloads import Workload

REPORT_LAG_SAMPLES = 3
"""The number of samples within which load reports show what has become of a burst of messages."""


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
    stream_seconds: CounterSum = field(default_factory=CounterSum)
    handled_counter: CounterSum = field(default_factory=CounterSum)
    failed_counter: CounterSum = field(default_factory=CounterSum)
    expired_counter: CounterSum = field(default_factory=CounterSum)
    fast_path_counter: CounterSum = field(default_factory=CounterSum)
    uncounted_in_flight: int = 0
    requeued_counter: CounterSum = field(default_factory=CounterSum)
    dequeue_counter: DequeueCounter = field(default_factory=DequeueCounter)
    distribution: QueueDistribution = field(default_factory=QueueDistribution)
    external_queues: frozenset[str] = frozenset()
    """The non-meshq queues that the topic's instances last reported consuming."""
    counted_queues: list[str] = field(default_factory=list)
    """The subset of `external_queues` that have broker statistics and are therefore included in the counts."""
    queues_changed: bool = False
    """Whether `counted_queues` has changed since the last sample in which all message counts were known."""
    throttled_counter: CounterSum = field(default_factory=CounterSum)
    limited_readings: deque[tuple[int, float, float]] = field(default_factory=lambda: deque(maxlen=REPORT_LAG_SAMPLES))
    """While the service has job limits, the queue depth and the throttled and handled totals of the latest samples."""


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
        subscription_stats = (
            []
            if observation.queues is None
            else self.subscriptions.attribute(observation.queues, self._snapshot, observation.at)
        )
        mesh_stats = MeshStats(observation.queues, reports, subscription_stats, self._snapshot)
        external_queues = self._assign_external_queues(workloads, mesh_stats)
        samples = {
            workload.name: self._build_sample(
                workload,
                observation,
                mesh_stats,
                startup_times.get(workload.name),
                external_queues.get(workload.name, ()),
            )
            for workload in workloads
        }
        for removed_topic in self._totals.keys() - samples.keys():
            del self._totals[removed_topic]
        return samples

    def _assign_external_queues(
        self, workloads: Sequence[Workload], mesh_stats: MeshStats
    ) -> Mapping[str, Sequence[str]]:
        """Return the non-meshq queues that count as each topic's work.

        A queue that several major versions consume counts for only one: the primary workload, or else the newest.
        """
        owners: dict[tuple[str, str], str] = {}
        for workload in sorted(workloads, key=lambda item: (item.is_primary, bool(item.instances), item.major)):
            totals = self._totals[workload.name]
            if instance_reports := _get_instance_reports(workload, mesh_stats.reports or {}):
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
        previous_report_times = self._report_times
        self._report_times = {}
        for entry in observation.reports:
            key = (entry.service, entry.instance)
            last_seen = previous_report_times.get(key)
            self._report_times[key] = (
                last_seen if last_seen is not None and last_seen[0] == entry.at_ms else (entry.at_ms, observation.at)
            )
        return {(entry.service, entry.instance): entry.report for entry in observation.reports}

    def _build_sample(
        self,
        workload: Workload,
        observation: Observation,
        mesh_stats: MeshStats,
        startup_seconds: float | None,
        external_queues: Sequence[str],
    ) -> Sample:
        totals = self._totals[workload.name]
        instance_reports = None if mesh_stats.reports is None else _get_instance_reports(workload, mesh_stats.reports)
        callers = {
            key: calls for name in workload.served_topics for key, calls in mesh_stats.call_stats_by_topic[name].items()
        }
        if instance_reports is not None:
            self._add_reports(workload, totals, instance_reports, callers, mesh_stats)
        has_all_stats = self._update_counted_queues(totals, external_queues, mesh_stats)
        counts = count_shared_messages(workload, mesh_stats, totals.counted_queues)
        handled_count = None if instance_reports is None else totals.handled_counter.total
        dequeued_count = (
            self._count_dequeued(totals, counts, observation.at, handled_count)
            if mesh_stats.has_queue_stats and has_all_stats
            else None
        )
        reported_at = self._get_oldest_report_time(workload, instance_reports, observation.at)
        if totals.fast_path_counter.total and (
            reported_at is None or observation.at - reported_at > STALE_AFTER_SECONDS
        ):
            dequeued_count = None  # only the reports count direct calls, which would look like a burst when they resume
        depth = (counts.waiting or 0) + (counts.in_flight or 0)
        serial_queue_count, parallel_share = (
            totals.distribution.update(depth, counts.dequeued, counts.single_consumer_depths)
            if mesh_stats.has_queue_stats
            else (0, 1.0)
        )
        has_only_calls_waiting = counts.waiting_calls > 0 and counts.waiting_calls == counts.waiting
        calls = callers.values() if has_only_calls_waiting else ()
        reports = (instance_reports or {}).values()
        inbound_stats = [
            report.inbound_stats.get(name, InboundStats()) for report in reports for name in workload.served_topics
        ]
        queues_changed = totals.queues_changed
        if dequeued_count is not None and None not in (counts.waiting, counts.in_flight):
            totals.queues_changed = False
        sample = Sample(
            at=observation.at,
            counted_at=observation.at if mesh_stats.has_queue_stats else None,
            waiting=counts.waiting,
            in_flight=counts.in_flight,
            dequeued=dequeued_count,
            reported_at=reported_at,
            replicas=None if observation.snapshot is None else len(workload.instances),
            ready=None
            if observation.snapshot is None
            else sum(item.state in LIVE_STATES for item in workload.instances),
            slots=_mean([report.slots for report in reports])
            or _mean([item.load.capacity for item in workload.instances]),
            busy_seconds=None if instance_reports is None else totals.busy_seconds.total,
            busy_squares=None if instance_reports is None else totals.busy_squares.total,
            handled=handled_count,
            failed=None if instance_reports is None else totals.failed_counter.total,
            spooled=sum(mesh_stats.spooled_count_by_topic[name] for name in workload.served_topics),
            startup_seconds=startup_seconds,
            other_work=describe_other_work(workload, mesh_stats, external_queues),
            serial_queues=serial_queue_count,
            parallel_share=parallel_share,
            age_is_upper_bound=counts.waiting_calls > 0,
            oldest_call_seconds=max((item.oldest_pending_seconds for item in calls), default=None),
            queues_changed=queues_changed,
            starting={item.state for item in workload.instances} == {InstanceState.STARTING},
            open_streams=sum(stats.open_streams for stats in inbound_stats),
            unacked_streams=sum(stats.unacked_streams for stats in inbound_stats),
            stream_seconds=None if instance_reports is None else totals.stream_seconds.total,
            max_open=_mean([report.max_open for report in reports]),
            admission_reasons=frozenset(
                status.reason for report in reports if (status := get_admission_limit(InstanceState.READY, report))
            ),
        )
        if self._snapshot.get_policy(workload.service).limits:
            return _exclude_throttled_jobs(sample, totals)
        had_limits = bool(totals.limited_readings)
        totals.limited_readings.clear()
        return replace(sample, queues_changed=True) if had_limits else sample

    def _update_counted_queues(
        self, totals: _WorkloadTotals, external_queues: Sequence[str], mesh_stats: MeshStats
    ) -> bool:
        """Select the external queues to count, and return whether the broker has statistics for all of them.

        A queue without statistics (its node may be down) is omitted, so that other work can still add replicas. The
        sample's `dequeued` is then unknown, which prevents scaling down.
        """
        queues = [mesh_stats.other_queues[name] for name in external_queues if name in mesh_stats.other_queues]
        queues_with_stats = [queue.queue for queue in queues if None not in (queue.ready, queue.in_flight)]
        if mesh_stats.has_queue_stats and queues_with_stats != totals.counted_queues:
            # Restart the count: the past deliveries of these queues are not this service's work.
            totals.counted_queues = queues_with_stats
            totals.dequeue_counter = DequeueCounter()
            totals.queues_changed = True
        return len(queues_with_stats) == len(queues)

    def _add_reports(
        self,
        workload: Workload,
        totals: _WorkloadTotals,
        instance_reports: Mapping[str, LoadReport],
        callers: Mapping[str, OutboundStats],
        mesh_stats: MeshStats,
    ) -> None:
        inbound_stats = {
            f"{key} {name}": report.inbound_stats.get(name, InboundStats())
            for key, report in instance_reports.items()
            for name in workload.served_topics
        }
        totals.busy_seconds.add({key: stats.busy_seconds for key, stats in inbound_stats.items()})
        totals.busy_squares.add({key: stats.busy_squares for key, stats in inbound_stats.items()})
        totals.stream_seconds.add({key: stats.stream_seconds for key, stats in inbound_stats.items()})
        totals.handled_counter.add({key: float(stats.handled) for key, stats in inbound_stats.items()})
        totals.failed_counter.add({key: float(stats.failed) for key, stats in inbound_stats.items()})
        totals.throttled_counter.add({key: float(stats.throttled) for key, stats in inbound_stats.items()})
        totals.expired_counter.add({key: float(stats.expired) for key, stats in callers.items()})
        all_stats = {
            key: stats
            for name in workload.served_topics
            for key, stats in mesh_stats.inbound_stats_by_topic[name].items()
        }
        totals.requeued_counter.add({key: float(stats.requeued) for key, stats in all_stats.items()})
        totals.fast_path_counter.add({key: float(stats.fast_path_calls) for key, stats in all_stats.items()})
        totals.uncounted_in_flight = sum(stats.uncounted_in_flight for stats in all_stats.values())

    def _count_dequeued(
        self, totals: _WorkloadTotals, counts: SharedQueueCounts, at: float, handled_count: float | None
    ) -> float | None:
        """Return the cumulative number of dequeued messages: those acknowledged, minus requeued, plus expired calls.

        Expired and fast-path calls are added because they are never acknowledged, and a call counts only once it has
        finished. Returns None until their count is known, because adding them later would look like a burst of traffic.
        """
        fast_path_count = totals.fast_path_counter.total - totals.uncounted_in_flight
        handled_from_queues = None if handled_count is None else handled_count - fast_path_count
        dequeued_count = totals.dequeue_counter.update(at, counts.dequeued, handled_from_queues)
        if dequeued_count is None or not totals.expired_counter.has_readings:
            return None
        return dequeued_count + fast_path_count + totals.expired_counter.total - totals.requeued_counter.total

    def _get_oldest_report_time(
        self, workload: Workload, instance_reports: Mapping[str, LoadReport] | None, at: float
    ) -> float | None:
        """Return the time of the oldest report from a ready instance. Suspect instances do not report."""
        if instance_reports is None:
            return None
        ready_instance_ids = [instance.id for instance in workload.instances if instance.state is InstanceState.READY]
        if not ready_instance_ids:
            return at
        if any(instance_id not in instance_reports for instance_id in ready_instance_ids):
            return None
        return min(self._report_times[workload.service, instance_id][1] for instance_id in ready_instance_ids)


def _exclude_throttled_jobs(sample: Sample, totals: _WorkloadTotals) -> Sample:
    """Count only the work that the service's limits would let more replicas do.

    Throttled jobs wait in the delay queues, but each passes through the service's queue first. Only the instances know
    how many of the queued jobs they defer, so a backlog counts once their reports have had time to show that.
    """
    if sample.waiting is None or sample.in_flight is None:
        return sample
    readings = totals.limited_readings
    is_first = not totals.limited_readings
    depth = sample.waiting + sample.in_flight_without_streams
    readings.append((depth, totals.throttled_counter.total, totals.handled_counter.total))
    throttled = readings[-1][1] - readings[0][1]
    handled = readings[-1][2] - readings[0][2]
    lasting_depth = min(reading[0] for reading in readings) if len(readings) == REPORT_LAG_SAMPLES else 0
    count = max(min(depth, 1), ceil(lasting_depth * (handled / (handled + throttled) if throttled else 1)))
    in_flight = min(count, sample.in_flight_without_streams)
    return replace(
        sample,
        waiting=count - in_flight,
        in_flight=in_flight + sample.in_flight - sample.in_flight_without_streams,
        dequeued=None if sample.handled is None else sample.handled + totals.expired_counter.total,
        queues_changed=sample.queues_changed or is_first,
    )


def _get_instance_reports(workload: Workload, reports: Mapping[tuple[str, str], LoadReport]) -> dict[str, LoadReport]:
    pairs = ((instance.id, reports.get((workload.service, instance.id))) for instance in workload.instances)
    return {instance_id: report for instance_id, report in pairs if report is not None}


def _mean(limits: Sequence[int]) -> float | None:
    """Return the mean of the limits that are known, which are those above 0."""
    known_limits = [limit for limit in limits if limit]
    return sum(known_limits) / len(known_limits) if known_limits else None

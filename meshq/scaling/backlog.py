"""Finds the work that only this workload's instances can do, which decides whether it may sleep and how many replicas
it needs.

Work is found by its owner, not by its queue:

- messages that all replicas share, also those in queues of clients without meshq; their number decides the number of
  replicas;
- everything else, for which one instance is enough: results of the service's calls, logs that it copies for its
  replays, events for single instances, messages on their disks, and services that wait for this one before they begin.

A delayed message belongs to no service yet: when it is due it enters one of these queues and wakes the service. But an
instance that failed at a message is kept for the next attempt. Dead letters wait for people."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.protocol.topology import (
    is_broadcast_queue,
    is_call_queue,
    is_partition_queue,
    parse_queue_name,
    parse_results_service,
)
from meshq.core.registry.instances import InstanceState
from meshq.core.registry.load_reports import LoadReport, OutboundStats
from meshq.interfaces import QueueStats
from meshq.scaling.subscriptions import AttributedStats
from meshq.scaling.workloads import Workload

SHARED_QUEUE_KINDS = frozenset({"call", "work", "key", "event"})
"""The kinds of queues that the replicas of a topic share."""

ReportsByInstance = Mapping[tuple[str, str], LoadReport]
"""By service and instance."""


class SharedCounts(NamedTuple):
    """Counts of the messages that all replicas share. A count is None if it is unknown for any queue."""

    waiting: int | None = 0
    in_flight: int | None = 0
    dequeued: Mapping[str, float] | None = MappingProxyType({})
    """By queue, because each has its own counter."""
    waiting_calls: int = 0
    """Waited calls among the waiting messages: they may expire."""
    single_consumer_depths: Mapping[str, int] = MappingProxyType({})
    """Queue -> message count, for queues that deliver to one replica at a time."""


UNKNOWN_COUNTS = SharedCounts(None, None, None)


class MeshStats:
    """The results of one look, grouped by owner. `queues` and `reports` are None if their server did not answer.
    `events` has the durable subscription queues, by topic."""

    def __init__(
        self,
        queues: Iterable[QueueStats] | None,
        reports: ReportsByInstance | None,
        events: Iterable[AttributedStats] = (),
    ) -> None:
        self.reports = reports
        self.has_queue_stats = queues is not None
        self.shared_queues: dict[str, list[QueueStats]] = defaultdict(list)
        """By topic."""
        self.instance_queues: dict[str, list[QueueStats]] = defaultdict(list)
        """By topic: queues of single instances."""
        self.result_queues: dict[str, QueueStats] = {}
        """By service."""
        self.awaited_by: dict[str, str] = {}
        """Topic -> a service that waits for an instance of it."""
        self.other_queues: dict[str, QueueStats] = {}
        """By queue: logs, and queues and streams of clients without meshq."""
        self.calls: dict[str, dict[str, OutboundStats]] = defaultdict(dict)
        """Topic -> caller -> its counts."""
        self.spooled: Counter[str] = Counter()
        """By topic."""
        self.requeued: dict[str, dict[str, float]] = defaultdict(dict)
        """Topic -> instance of its service -> waited calls that it gave back, also while it drained."""
        for queue in queues or ():
            self._add_queue(queue)
        for topic_name, queue in events:
            self.shared_queues[topic_name].append(queue)
        for (service, instance_id), report in (reports or {}).items():
            self._add_report(service, instance_id, report)

    def _add_report(self, service: str, instance_id: str, report: LoadReport) -> None:
        self.awaited_by |= dict.fromkeys(report.awaited_topics, service)
        self.spooled.update(report.spooled)
        for topic_name, counts in report.outbound.items():
            self.calls[topic_name][f"{service}/{instance_id} {topic_name}"] = counts
        for topic_name, stats in report.inbound.items():
            if topic_name.rpartition(".v")[0] == service:
                self.requeued[topic_name][f"{instance_id} {topic_name}"] = stats.requeued

    def _add_queue(self, queue: QueueStats) -> None:
        name = parse_queue_name(queue.queue)
        if service := parse_results_service(queue.queue):
            self.result_queues[service] = queue
        elif name is None or name.kind == "log":
            self.other_queues[queue.queue] = queue
        elif name.topic is not None and name.kind in SHARED_QUEUE_KINDS:
            (self.instance_queues if is_broadcast_queue(queue.queue) else self.shared_queues)[name.topic].append(queue)


def count_shared_messages(workload: Workload, mesh: MeshStats, external_queues: Iterable[str] = ()) -> SharedCounts:
    """Counts the messages that the workload's replicas share. A topic without queues counts as empty, or as unknown if
    it has a ready instance. `external_queues` names the non-meshq queues that it consumes.
    """
    if not mesh.has_queue_stats:
        return UNKNOWN_COUNTS
    queues = [queue for name in workload.served_topics for queue in mesh.shared_queues.get(name, ())]
    if not queues and any(instance.state is InstanceState.READY for instance in workload.instances):
        return UNKNOWN_COUNTS
    queues += [mesh.other_queues[name] for name in external_queues if name in mesh.other_queues]
    return SharedCounts(
        _sum_if_known(queue.ready for queue in queues),
        _sum_if_known(queue.in_flight for queue in queues),
        None
        if any(queue.dequeued_total is None for queue in queues)
        else {queue.queue: queue.dequeued_total or 0.0 for queue in queues},
        sum(queue.ready or 0 for queue in queues if is_call_queue(queue.queue)),
        {queue.queue: (queue.ready or 0) + (queue.in_flight or 0) for queue in queues if _is_single_consumer(queue)},
    )


def describe_other_work(workload: Workload, mesh: MeshStats, external_queues: Iterable[str] = ()) -> str | None:
    """Describes the workload's other work; "" for none, None if unknown. Messages in `external_queues` queues cannot wake a
    workload, so one instance stays up for them.
    """
    if not mesh.has_queue_stats or mesh.reports is None:
        return None
    for name in workload.served_topics:
        if service := mesh.awaited_by.get(name):
            return f"{service} waits for it before it begins"
    queues_by_description = {"events for each of its instances wait": mesh.instance_queues.get(workload.name, [])}
    if workload.is_primary and workload.service in mesh.result_queues:
        queues_by_description["results of its calls wait"] = [mesh.result_queues[workload.service]]
    for description, queues in queues_by_description.items():
        count = _sum_if_known((*(queue.ready for queue in queues), *(queue.in_flight for queue in queues)))
        if count != 0:
            return None if count is None else description
    for log, copied in _iter_replay_progress(workload, mesh):
        if log in mesh.other_queues and mesh.other_queues[log].ready != copied:
            return None if mesh.other_queues[log].ready is None else f"{log} has events that were not replayed"
    if any(item.load.in_flight for item in workload.instances):
        return "its instances are at work"
    reports = [mesh.reports.get((workload.service, item.id), LoadReport()) for item in workload.instances]
    if any(any(item.spooled.values()) for item in reports):
        return "its instances have messages to send"
    if any(any(item.retrying.values()) for item in reports):
        return "messages wait for another attempt"
    return next((f"it takes messages of {name}" for name in external_queues), "")


def _iter_replay_progress(workload: Workload, mesh: MeshStats) -> Iterable[tuple[str, int]]:
    """Yields each log that a replay subscription copies, and its progress. A removed subscription has no queue."""
    reports = mesh.reports or {}
    for queue in mesh.shared_queues.get(workload.name, ()):
        if (report := reports.get((workload.service, f":{queue.queue}"))) is not None:
            yield from report.replay_progress.items()


def _is_single_consumer(queue: QueueStats) -> bool:
    """Whether the queue delivers to one replica at a time. If the broker does not say, the name decides, which misses
    `exclusive` subscriptions.
    """
    return is_partition_queue(queue.queue) if queue.single_active_consumer is None else queue.single_active_consumer


def _sum_if_known(counts: Iterable[int | None]) -> int | None:
    values: Sequence[int | None] = tuple(counts)
    return None if None in values else sum(count or 0 for count in values)

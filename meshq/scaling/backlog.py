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

from meshq.core.protocol.topology import holds_calls, is_broadcast, is_partition, read_name, results_service
from meshq.core.registry.instances import State
from meshq.core.registry.load_reports import Calls, Report
from meshq.interfaces import QueueStats
from meshq.scaling.subscriptions import Attributed
from meshq.scaling.workloads import Topic

SHARED = frozenset({"call", "work", "key", "event"})
"""The kinds of queues that the replicas of a topic share."""

Reports = Mapping[tuple[str, str], Report]
"""By service and instance."""


class SharedCounts(NamedTuple):
    """Counts of the messages that all replicas share. A count is None if it is unknown for any queue."""

    waiting: int | None = 0
    in_flight: int | None = 0
    done: Mapping[str, float] | None = MappingProxyType({})
    """By queue, because each has its own counter."""
    calls: int = 0
    """Waited calls among the waiting messages: they may expire."""
    single: Mapping[str, int] = MappingProxyType({})
    """Queue -> message count, for queues that deliver to one replica at a time."""


UNKNOWN = SharedCounts(None, None, None)


class MeshFigures:
    """The results of one look, grouped by owner. `queues` and `reports` are None if their server did not answer.
    `events` has the durable subscription queues, by topic."""

    def __init__(
        self, queues: Iterable[QueueStats] | None, reports: Reports | None, events: Iterable[Attributed] = ()
    ) -> None:
        self.reports = reports
        self.knows_queues = queues is not None
        self.shared: dict[str, list[QueueStats]] = defaultdict(list)
        """By topic."""
        self.own: dict[str, list[QueueStats]] = defaultdict(list)
        """By topic: queues of single instances."""
        self.results: dict[str, QueueStats] = {}
        """By service."""
        self.awaited: dict[str, str] = {}
        """Topic -> a service that waits for an instance of it."""
        self.others: dict[str, QueueStats] = {}
        """By queue: logs, and queues and streams of clients without meshq."""
        self.calls: dict[str, dict[str, Calls]] = defaultdict(dict)
        """Topic -> caller -> its counts."""
        self.spooled: Counter[str] = Counter()
        """By topic."""
        self.returned: dict[str, dict[str, float]] = defaultdict(dict)
        """Topic -> instance of its service -> waited calls that it gave back, also while it drained."""
        for queue in queues or ():
            self._sort(queue)
        for topic, queue in events:
            self.shared[topic].append(queue)
        for (service, ident), report in (reports or {}).items():
            self._note(service, ident, report)

    def _note(self, service: str, ident: str, report: Report) -> None:
        self.awaited |= dict.fromkeys(report.awaits, service)
        self.spooled.update(report.spooled)
        for topic, counts in report.calls.items():
            self.calls[topic][f"{service}/{ident} {topic}"] = counts
        for topic, work in report.work.items():
            if topic.rpartition(".v")[0] == service:
                self.returned[topic][f"{ident} {topic}"] = work.returned

    def _sort(self, queue: QueueStats) -> None:
        name = read_name(queue.queue)
        if service := results_service(queue.queue):
            self.results[service] = queue
        elif name is None or name.kind == "log":
            self.others[queue.queue] = queue
        elif name.topic is not None and name.kind in SHARED:
            (self.own if is_broadcast(queue.queue) else self.shared)[name.topic].append(queue)


def messages(topic: Topic, mesh: MeshFigures, existing: Iterable[str] = ()) -> SharedCounts:
    """Counts the messages that the workload's replicas share. A topic without queues counts as empty, or as unknown if
    it has a ready instance. `existing` names the non-meshq queues that it consumes.
    """
    if not mesh.knows_queues:
        return UNKNOWN
    queues = [queue for name in topic.takes for queue in mesh.shared.get(name, ())]
    if not queues and any(each.state is State.READY for each in topic.instances):
        return UNKNOWN
    queues += [mesh.others[name] for name in existing if name in mesh.others]
    return SharedCounts(
        _sum(queue.ready for queue in queues),
        _sum(queue.in_flight for queue in queues),
        None if any(queue.done is None for queue in queues) else {queue.queue: queue.done or 0.0 for queue in queues},
        sum(queue.ready or 0 for queue in queues if holds_calls(queue.queue)),
        {queue.queue: (queue.ready or 0) + (queue.in_flight or 0) for queue in queues if _is_single(queue)},
    )


def besides(topic: Topic, mesh: MeshFigures, existing: Iterable[str] = ()) -> str | None:
    """Describes the workload's other work; "" for none, None if unknown. Messages in `existing` queues cannot wake a
    workload, so one instance stays up for them.
    """
    if not mesh.knows_queues or mesh.reports is None:
        return None
    for name in topic.takes:
        if service := mesh.awaited.get(name):
            return f"{service} waits for it before it begins"
    queues = {"events for each of its instances wait": mesh.own.get(topic.name, [])}
    if topic.first and topic.service in mesh.results:
        queues["results of its calls wait"] = [mesh.results[topic.service]]
    for what, found in queues.items():
        count = _sum((*(queue.ready for queue in found), *(queue.in_flight for queue in found)))
        if count != 0:
            return None if count is None else what
    for log, copied in _replayed(topic, mesh):
        if log in mesh.others and mesh.others[log].ready != copied:
            return None if mesh.others[log].ready is None else f"{log} has events that were not replayed"
    if any(each.load.in_flight for each in topic.instances):
        return "its instances are at work"
    reports = [mesh.reports.get((topic.service, each.id), Report()) for each in topic.instances]
    if any(any(each.spooled.values()) for each in reports):
        return "its instances have messages to send"
    if any(any(each.retrying.values()) for each in reports):
        return "messages wait for another attempt"
    return next((f"it takes messages of {name}" for name in existing), "")


def _replayed(topic: Topic, mesh: MeshFigures) -> Iterable[tuple[str, int]]:
    """Yields each log that a replay subscription copies, and its progress. A removed subscription has no queue."""
    reports = mesh.reports or {}
    for queue in mesh.shared.get(topic.name, ()):
        if (report := reports.get((topic.service, f":{queue.queue}"))) is not None:
            yield from report.copied.items()


def _is_single(queue: QueueStats) -> bool:
    """Whether the queue delivers to one replica at a time. If the broker does not say, the name decides, which misses
    `exclusive` subscriptions.
    """
    return is_partition(queue.queue) if queue.single is None else queue.single


def _sum(counts: Iterable[int | None]) -> int | None:
    known: Sequence[int | None] = tuple(counts)
    return None if None in known else sum(each or 0 for each in known)

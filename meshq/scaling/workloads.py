"""The unit of scaling: the instances of one major version of a service, named by its topic."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

from meshq.core import names
from meshq.core.names import Version
from meshq.core.registry.current_version import current_major, get_rollout_majors
from meshq.core.registry.instances import Instance, InstanceState, ServiceRecord, Snapshot
from meshq.core.scaling.model import Sample

REPLICA_STATES = frozenset(
    {InstanceState.STARTING, InstanceState.READY, InstanceState.UNHEALTHY, InstanceState.PAUSED, InstanceState.SUSPECT}
)
"""The states that count as a replica. A draining instance does not: it will soon be gone."""


class Workload(NamedTuple):
    """A topic, and the workload that is scaled by it."""

    service: str
    major: int
    name: str
    version: str
    """The highest version of its instances, or else the lowest known version of the major."""
    instances: tuple[Instance, ...]
    served_topics: tuple[str, ...] = ()
    """The topics whose messages are its work: its own, and older ones that only it serves (MESHQ_SERVES)."""
    is_primary: bool = True
    """Whether this topic also gets the service's work that belongs to no version."""


def list_workloads(snapshot: Snapshot) -> list[Workload]:
    """One topic for each major version of each service, sorted by name."""
    workloads: list[Workload] = []
    for name, service in sorted(snapshot.services.items()):
        workloads += _list_service_workloads(service, snapshot.get_policy(name).current)
    return workloads


def _list_service_workloads(service: ServiceRecord, pinned_major: int | None) -> Iterable[Workload]:
    """`pinned_major` is the current major version according to the route policy."""
    replicas = [instance for instance in service.instances if instance.state in REPLICA_STATES and instance.majors]
    serving_majors = {major: _get_serving_major(service, major, replicas) for major in sorted(service.majors)}
    current = current_major(service, pinned_major) if service.majors else 0
    running_majors = {get_workload_major(instance) for instance in replicas}
    primary = current if current in running_majors or not running_majors else max(running_majors)
    for major, lowest in sorted(service.majors.items()):
        instances = tuple(instance for instance in replicas if get_workload_major(instance) == major)
        version = str(max((instance.version for instance in instances), key=Version.sort_key, default=lowest))
        served_topics = tuple(
            names.topic_name(service.name, other)
            for other, serving_major in serving_majors.items()
            if serving_major == major
        )
        yield Workload(
            service.name,
            major,
            names.topic_name(service.name, major),
            version,
            instances,
            served_topics,
            major == primary,
        )


def get_workload_major(instance: Instance) -> int:
    """The major version whose topic scales the instance's workload. The instance must serve at least one."""
    major = instance.version.major
    return major if major in instance.majors else max(instance.majors)


def _get_serving_major(service: ServiceRecord, major: int, replicas: Iterable[Instance]) -> int:
    """The major version whose instances do the work of `major`: `major` itself, else the newest that also serves it,
    else (with no instances) the one that served it last.
    """
    serving = {get_workload_major(instance) for instance in replicas if major in instance.majors}
    if not serving:
        last = service.majors[major].major
        return last if last in service.majors else major
    return major if major in serving else max(serving)


# --- the workload of a trigger that names no version ------------------------------------------------------------------
# That workload is the service's current major version, with all others that the same workload is running. In a rollout
# from one major version to the next the work moves over, and the Deployment still needs the same number of replicas. So
# the figures of its major versions form one sample, whose counters continue while versions appear and disappear.

T = TypeVar("T")
COUNTER_FIELDS = ("dequeued", "busy_seconds", "busy_squares", "handled", "failed")


AggregateWorkload = tuple[Workload, Sequence[Workload]]
"""A topic that is named after its service, and the topics that it combines."""


def list_aggregate_workloads(snapshot: Snapshot, workloads: Sequence[Workload]) -> list[AggregateWorkload]:
    by_service: dict[str, list[Workload]] = defaultdict(list)
    for workload in workloads:
        by_service[workload.service].append(workload)
    return [_build_aggregate(snapshot, service, parts) for service, parts in by_service.items()]


def _build_aggregate(snapshot: Snapshot, name: str, workloads: list[Workload]) -> AggregateWorkload:
    service = snapshot.services[name]
    current = current_major(service, snapshot.get_policy(name).current)
    rollout_majors = get_rollout_majors(service, current)
    parts = [topic for topic in workloads if topic.major in rollout_majors]
    (current_workload,) = (topic for topic in parts if topic.major == current)
    instances = tuple(instance for part in parts for instance in part.instances)
    served_topics = tuple(topic for part in parts for topic in part.served_topics)
    return current_workload._replace(name=name, instances=instances, served_topics=served_topics), parts


class SampleAggregator:
    def __init__(self) -> None:
        self._last_values: dict[str, dict[str, float]] = {}
        """Topic -> counter -> its last known value."""
        self._totals: dict[tuple[str, str], float] = defaultdict(float)
        """Service and counter -> the total of its topics' increments while they belonged to it."""

    def aggregate(self, aggregates: Iterable[AggregateWorkload], samples: Mapping[str, Sample]) -> dict[str, Sample]:
        """`samples` holds this look's sample for every topic."""
        merged = {}
        for workload, parts in aggregates:
            part_samples = {part.name: samples[part.name] for part in parts}
            counters = {counter: self._update_total(workload.name, counter, part_samples) for counter in COUNTER_FIELDS}
            merged[workload.name] = _merge_samples(list(part_samples.values()), counters)
        self._last_values = {
            name: self._last_values.get(name, {}) | _get_counters(sample) for name, sample in samples.items()
        }
        return merged

    def _update_total(self, service: str, counter: str, parts: Mapping[str, Sample]) -> float | None:
        """Adds the increase of each part since its last known value. None if the counter of a part is unknown."""
        values: dict[str, float | None] = {name: getattr(sample, counter) for name, sample in parts.items()}
        for name, value in values.items():
            if value is not None:
                self._totals[service, counter] += max(0.0, value - self._last_values.get(name, {}).get(counter, value))
        return None if None in values.values() else self._totals[service, counter]


def _get_counters(sample: Sample) -> dict[str, float]:
    """The known counters, by name."""
    return {counter: value for counter in COUNTER_FIELDS if (value := getattr(sample, counter)) is not None}


def _merge_samples(parts: Sequence[Sample], counters: Mapping[str, Any]) -> Sample:
    """One sample for topics that are scaled together. A figure that is unknown for one of them is unknown."""
    with_backlog = [part for part in parts if part.waiting]
    other_work = [part.other_work for part in parts]
    slots = [part.slots for part in parts if part.slots]
    return replace(
        parts[0],
        **counters,
        counted_at=_combine_if_known(min, (part.counted_at for part in parts)),
        waiting=_combine_if_known(sum, (part.waiting for part in parts)),
        in_flight=_combine_if_known(sum, (part.in_flight for part in parts)),
        reported_at=_combine_if_known(min, (part.reported_at for part in parts)),
        replicas=_combine_if_known(sum, (part.replicas for part in parts)),
        ready=_combine_if_known(sum, (part.ready for part in parts)),
        slots=sum(slots) / len(slots) if slots else None,
        spooled=sum(part.spooled for part in parts),
        startup_seconds=max((part.startup_seconds for part in parts if part.startup_seconds is not None), default=None),
        other_work=next((description for description in other_work if description), None if None in other_work else ""),
        serial_queues=sum(part.serial_queues for part in parts),
        parallel_share=min(part.parallel_share for part in parts),
        age_is_upper_bound=any(part.age_is_upper_bound for part in parts),
        oldest_call_seconds=_combine_if_known(max, (part.oldest_call_seconds for part in with_backlog)),
        queues_changed=any(part.queues_changed for part in parts),
        starting=any(part.starting for part in parts),
    )


def _combine_if_known(combine: Callable[[list[T]], T], values: Iterable[T | None]) -> T | None:
    """None if there is no value, or if one is unknown."""
    all_values = list(values)
    known_values = [value for value in all_values if value is not None]
    return combine(known_values) if known_values and len(known_values) == len(all_values) else None

"""Groups the registry's instances into workloads, the units for which the autoscaler computes a replica count.

A workload is the instances of one major version of a service. It is named after that version's topic, such as
`orders.v2`. An instance can also consume the queues of other major versions (MESHQ_SERVES): if release 2.3.1 does so
for version 1, and no 1.x instance runs, the messages of `orders.v1` count as load of the workload `orders.v2`.

Each service also has an aggregate workload, named `orders`, for autoscalers that specify no version. The second half of
this module builds it, and merges the samples (the statistics of one evaluation) of its parts.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from meshq.core import names
from meshq.core.names import Version
from meshq.core.registry.current_version import current_major, get_rollout_majors
from meshq.core.registry.instances import Instance, InstanceState, ServicePause, ServiceRecord, Snapshot, select_pauses
from meshq.core.scaling.model import NO_OTHER_WORK, Sample

REPLICA_STATES = frozenset(
    {InstanceState.STARTING, InstanceState.READY, InstanceState.UNHEALTHY, InstanceState.PAUSED, InstanceState.SUSPECT}
)
"""Instance states that count as a replica. Draining instances are excluded, because they are about to stop."""


class Workload(NamedTuple):
    """The instances of one major version of a service. `name` is its topic."""

    service: str
    major: int
    name: str
    version: str
    """The highest full version (such as 2.3.1) among the instances, or the last known one if none is running."""
    instances: tuple[Instance, ...]
    served_topics: tuple[str, ...] = ()
    """The topics that this workload consumes: its own, plus older major versions that it serves (MESHQ_SERVES).

    An older version is included only if no other workload serves it.
    """
    is_primary: bool = True
    """Whether work that belongs to the whole service, such as its jobs' results, counts for this workload."""
    is_paused: bool = False
    """Whether an operator has paused the service, a major version that this workload serves, or all its releases."""


def list_workloads(snapshot: Snapshot) -> list[Workload]:
    """Return one workload for each major version of each service, sorted by service and version."""
    workloads: list[Workload] = []
    for name, service in sorted(snapshot.services.items()):
        workloads += _list_service_workloads(service, snapshot.get_policy(name).current, snapshot.pauses.get(name, ()))
    return workloads


def _list_service_workloads(
    service: ServiceRecord, pinned_major: int | None, pauses: Sequence[ServicePause]
) -> Iterable[Workload]:
    """Yield the workloads of a service. `pinned_major` is the route policy's `current`, if set."""
    replicas = [instance for instance in service.instances if instance.state in REPLICA_STATES and instance.majors]
    consumer_by_major = {major: _find_consuming_workload(service, major, replicas) for major in sorted(service.majors)}
    primary_major = _choose_primary_major(service, pinned_major, replicas)
    for major, last_known_version in sorted(service.majors.items()):
        instances = tuple(instance for instance in replicas if get_workload_major(instance) == major)
        version = max((instance.version for instance in instances), key=Version.sort_key, default=last_known_version)
        served_majors = [served for served, consumer in consumer_by_major.items() if consumer == major]
        yield Workload(
            service=service.name,
            major=major,
            name=names.topic_name(service.name, major),
            version=str(version),
            instances=instances,
            served_topics=tuple(names.topic_name(service.name, served) for served in served_majors),
            is_primary=major == primary_major,
            is_paused=_is_paused({major, *served_majors}, instances, pauses),
        )


def _choose_primary_major(service: ServiceRecord, pinned_major: int | None, replicas: Iterable[Instance]) -> int | None:
    """Return the current major version (the default for calls) or, if only others are running, the newest of those."""
    current = current_major(service, pinned_major) if service.majors else None
    running_majors = {get_workload_major(instance) for instance in replicas}
    if running_majors and current not in running_majors:
        return max(running_majors)
    return current


def _is_paused(majors: set[int], instances: Sequence[Instance], pauses: Sequence[ServicePause]) -> bool:
    instance_majors = {major for instance in instances for major in instance.majors}
    if select_pauses(pauses, majors | instance_majors):
        return True
    return bool(instances) and all(instance.select_pauses(pauses) for instance in instances)


def get_workload_major(instance: Instance) -> int:
    """Return the major version of the workload that the instance belongs to. `instance.majors` must not be empty.

    `instance.majors` lists the major versions whose queues the instance consumes, which need not include its own.
    """
    major = instance.version.major
    return major if major in instance.majors else max(instance.majors)


def _find_consuming_workload(service: ServiceRecord, major: int, replicas: Iterable[Instance]) -> int:
    """Return the major version of the workload that consumes the messages for `major`.

    That is `major` itself if it has instances, or else the newest version that also serves it, or else the version that
    served it last.
    """
    candidates = {get_workload_major(instance) for instance in replicas if major in instance.majors}
    if candidates:
        return major if major in candidates else max(candidates)
    # The registry remembers a release that last consumed these messages. For major version 1, that can be 2.3.1.
    last_known_version = service.majors[major]
    return last_known_version.major if last_known_version.major in service.majors else major


# --- aggregate workloads ---
# A KEDA trigger with no version scales an aggregate workload: the service's current major version plus the other
# versions that the same Deployment is running. During a rollout to the next major version, the work shifts between
# versions while the Deployment needs the same number of replicas. Their statistics are therefore merged into one
# sample, whose counters stay continuous as versions appear and disappear.

COUNTER_FIELDS = ("dequeued", "busy_seconds", "busy_squares", "handled", "failed", "stream_seconds")


AggregateWorkload = tuple[Workload, Sequence[Workload]]
"""A combined workload for a whole service, paired with the per-version workloads that it consists of."""


def list_aggregate_workloads(snapshot: Snapshot, workloads: Sequence[Workload]) -> list[AggregateWorkload]:
    workloads_by_service: dict[str, list[Workload]] = defaultdict(list)
    for workload in workloads:
        workloads_by_service[workload.service].append(workload)
    return [_build_aggregate(snapshot, service, parts) for service, parts in workloads_by_service.items()]


def _build_aggregate(snapshot: Snapshot, name: str, workloads: list[Workload]) -> AggregateWorkload:
    service = snapshot.services[name]
    current_major_version = current_major(service, snapshot.get_policy(name).current)
    rollout_majors = get_rollout_majors(service, current_major_version)
    parts = [workload for workload in workloads if workload.major in rollout_majors]
    (current_workload,) = (workload for workload in parts if workload.major == current_major_version)
    instances = tuple(instance for part in parts for instance in part.instances)
    served_topics = tuple(topic for part in parts for topic in part.served_topics)
    is_paused = any(part.is_paused for part in parts)
    aggregate = current_workload._replace(
        name=name, instances=instances, served_topics=served_topics, is_paused=is_paused
    )
    return aggregate, parts


class SampleAggregator:
    """Merges the samples of several major versions into one sample with continuous counters."""

    def __init__(self) -> None:
        self._last_values: dict[str, dict[str, float]] = {}
        """The last known value of each counter, by topic and counter name."""
        self._totals: dict[tuple[str, str], float] = defaultdict(float)
        """The running total of each counter, by (service, counter name).

        It sums the increases of each topic's counter during the time that the topic was part of the aggregate workload.
        """

    def aggregate(self, aggregates: Iterable[AggregateWorkload], samples: Mapping[str, Sample]) -> dict[str, Sample]:
        """Return the merged sample of each aggregate workload, given the current `samples` of all topics."""
        merged_samples = {}
        for workload, parts in aggregates:
            part_samples = {part.name: samples[part.name] for part in parts}
            counters = {counter: self._update_total(workload.name, counter, part_samples) for counter in COUNTER_FIELDS}
            merged_samples[workload.name] = _merge_samples(list(part_samples.values()), counters)
        self._last_values = {
            name: self._last_values.get(name, {}) | _get_counters(sample) for name, sample in samples.items()
        }
        return merged_samples

    def _update_total(self, service: str, counter: str, parts: Mapping[str, Sample]) -> float | None:
        """Add the increase of `counter` in each per-version sample to the service's total, and return that total.

        Returns None if the counter is unknown in any of the samples.
        """
        values: dict[str, float | None] = {name: getattr(sample, counter) for name, sample in parts.items()}
        for name, value in values.items():
            if value is not None:
                last_value = self._last_values.get(name, {}).get(counter, value)
                self._totals[service, counter] += max(0.0, value - last_value)
        return None if None in values.values() else self._totals[service, counter]


def _get_counters(sample: Sample) -> dict[str, float]:
    """Return the sample's known counters by name."""
    return {counter: value for counter in COUNTER_FIELDS if (value := getattr(sample, counter)) is not None}


def _merge_samples(version_samples: Sequence[Sample], counters: Mapping[str, Any]) -> Sample:
    """Merge the samples of topics that are scaled together. A value is unknown if it is unknown for any part."""
    samples_with_backlog = [sample for sample in version_samples if sample.waiting]
    slots = [sample.slots for sample in version_samples if sample.slots]
    return replace(
        version_samples[0],
        **counters,
        counted_at=_combine_if_known(min, (sample.counted_at for sample in version_samples)),
        waiting=_combine_if_known(sum, (sample.waiting for sample in version_samples)),
        in_flight=_combine_if_known(sum, (sample.in_flight for sample in version_samples)),
        reported_at=_combine_if_known(min, (sample.reported_at for sample in version_samples)),
        replicas=_combine_if_known(sum, (sample.replicas for sample in version_samples)),
        ready=_combine_if_known(sum, (sample.ready for sample in version_samples)),
        slots=sum(slots) / len(slots) if slots else None,
        spooled=sum(sample.spooled for sample in version_samples),
        startup_seconds=max(
            (sample.startup_seconds for sample in version_samples if sample.startup_seconds is not None), default=None
        ),
        other_work=_merge_other_work([sample.other_work for sample in version_samples]),
        single_consumer_queues=sum(sample.single_consumer_queues for sample in version_samples),
        parallel_share=min(sample.parallel_share for sample in version_samples),
        age_is_upper_bound=any(sample.age_is_upper_bound for sample in version_samples),
        oldest_call_seconds=_combine_if_known(max, (sample.oldest_call_seconds for sample in samples_with_backlog)),
        overflow=sum(sample.overflow for sample in version_samples),
        oldest_overflow_seconds=max(sample.oldest_overflow_seconds for sample in version_samples),
        permitted_rate=sum(sample.permitted_rate for sample in version_samples),
        queues_changed=any(sample.queues_changed for sample in version_samples),
        starting=any(sample.starting for sample in version_samples),
        open_streams=sum(sample.open_streams for sample in version_samples),
        unacked_streams=sum(sample.unacked_streams for sample in version_samples),
        max_open=min((sample.max_open for sample in version_samples if sample.max_open), default=None),
        admission_reasons=frozenset(reason for sample in version_samples for reason in sample.admission_reasons),
        outlier_count=sum(sample.outlier_count for sample in version_samples),
        has_uncounted_traffic=any(sample.has_uncounted_traffic for sample in version_samples),
    )


def _merge_other_work(descriptions: Sequence[str | None]) -> str | None:
    """Merge the values of `Sample.other_work`, the reason to keep an instance running although no message is queued.

    One part with a reason is enough. `NO_OTHER_WORK` allows scaling to zero, so it must be known for every part.
    """
    for description in descriptions:
        if description:
            return description
    is_unknown = None in descriptions
    return None if is_unknown else NO_OTHER_WORK


def _combine_if_known[T](combine: Callable[[list[T]], T], values: Iterable[T | None]) -> T | None:
    """Combine the values, or return None if there are none or any is None."""
    all_values = list(values)
    known_values = [value for value in all_values if value is not None]
    return combine(known_values) if known_values and len(known_values) == len(all_values) else None

"""The current major version of a service. It gets the calls without a version, unless the route policy has weights.

A new major version breaks callers of the older one, so it must not get calls just because it has started. The registry
keeps a record of the current version. Every sidecar computes the current version from this record and the running
instances. If the result changes, instances of the service update the record. So no call waits for the record."""

from collections.abc import Collection, Mapping

from meshq.core.registry.instances import CurrentVersionRecord, InstanceState, ServiceRecord

UNAVAILABLE_STATES = frozenset({InstanceState.SUSPECT, InstanceState.DOWN, InstanceState.DRAINING})
"""States of instances that probably take no messages now."""
RESUMABLE_STATES = frozenset({InstanceState.PAUSED, InstanceState.UNHEALTHY})
"""States of instances that will take calls again, so calls wait for them."""


def current_major(service: ServiceRecord, pinned: int | None = None) -> int:
    """`chosen` is an operator's choice (`current` in the route policy). The service must have a major."""
    if pinned is not None and pinned in service.majors:
        return pinned
    record = service.current
    if record is None or record.pinned or record.major not in service.majors:
        return highest_major(service)
    # A workload that was scaled to zero may come back with another major.
    replaced = any(
        instance.state is InstanceState.READY and instance.workload == record.workload != ""
        for instance in service.instances
    )
    if service.get_instances(record.major) or (record.scaled_to_zero and not replaced):
        return record.major
    return _find_successor(service, record.major, {record.workload})


def get_default_weights(service: ServiceRecord, pinned: int | None = None) -> Mapping[int, int]:
    """Major -> its weight, for calls without a version now. Majors of one workload share the calls by their ready
    instances, so that the newer takes over gradually."""
    current = current_major(service, pinned)
    ready = _count_ready(service)
    rollout_majors = {current} if current == pinned else get_rollout_majors(service, current)
    weights = {major: count for major, count in ready.items() if major in rollout_majors}
    if weights:
        return weights
    if _is_unavailable(service, current):
        return {_find_successor(service, current, _get_workloads(service, current)): 1}
    return {current: 1}


def get_rollout_majors(service: ServiceRecord, major: int) -> set[int]:
    """`major` and the other majors of its workload."""
    workloads = _get_workloads(service, major)
    return {major} | {other for other in service.majors if _get_workloads(service, other) & workloads}


def get_record_update(service: ServiceRecord, pinned: int | None) -> CurrentVersionRecord | None:
    """The record that should replace the registry's; None: the registry's is up to date. Nothing is recorded until a
    call or an operator has decided which major is current. Withdrawing a choice also updates the record, so that a call
    still in transit to the formerly chosen major cannot decide."""
    record = service.current
    is_pinned = pinned in service.majors
    if not is_pinned and (record is None or record.major not in service.majors):
        return None
    major = current_major(service, pinned)
    if record is None or record.major != major:
        return _next_record(service, major, is_pinned=is_pinned)
    updated = record._replace(workload=min(_get_workloads(service, major), default=record.workload), pinned=is_pinned)
    return None if updated == record else updated._replace(revision=record.revision + 1)


def get_first_call_record(service: ServiceRecord, pinned: int | None, major: int) -> CurrentVersionRecord | None:
    """The record after a call without a version came to `major`: the first such call decides which major is current."""
    record = service.current
    if pinned in service.majors or record is not None:
        return None
    return _next_record(service, major, is_pinned=False)


def _next_record(service: ServiceRecord, major: int, *, is_pinned: bool) -> CurrentVersionRecord:
    revision = 1 if service.current is None else service.current.revision + 1
    return CurrentVersionRecord(revision, major, min(_get_workloads(service, major), default=""), pinned=is_pinned)


def highest_major(service: ServiceRecord, candidates: Collection[int] = ()) -> int:
    """The highest ready major, else the highest with an instance, else the highest of all: its queue keeps the call.
    `candidates` restricts the choice."""
    return max(candidates or service.majors, key=lambda major: (_rank(service, major), major))


def _rank(service: ServiceRecord, major: int) -> int:
    states = {instance.state for instance in service.get_instances(major)}
    if InstanceState.READY in states:
        return 3
    if InstanceState.SUSPECT in states:
        return 2
    return 1 if states - {InstanceState.DOWN} else 0


def _find_successor(service: ServiceRecord, major: int, workloads: set[str]) -> int:
    """The successor of `major`: the highest ready major in these workloads, else in any workload, else `major`
    itself."""
    ready = _count_ready(service)
    successors = [other for other in ready if _get_workloads(service, other) & workloads]
    return max(successors or ready, default=major)


def _is_unavailable(service: ServiceRecord, major: int) -> bool:
    """Whether no instance takes this major's calls, now or soon."""
    states = {instance.state for instance in service.get_instances(major)}
    if not states:
        record = service.current
        return record is None or record.major != major or not record.scaled_to_zero
    return bool(states & UNAVAILABLE_STATES) and not states & (RESUMABLE_STATES | {InstanceState.READY})


def _count_ready(service: ServiceRecord) -> dict[int, int]:
    """Major -> its number of ready instances, if there are any."""
    counts = {
        major: sum(i.state is InstanceState.READY for i in service.get_instances(major)) for major in service.majors
    }
    return {major: count for major, count in counts.items() if count}


def _get_workloads(service: ServiceRecord, major: int) -> set[str]:
    return {instance.workload for instance in service.get_instances(major)} - {""}

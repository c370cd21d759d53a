"""The current major version of a service. It gets the calls without a version, unless the route policy has weights.

A new major version breaks callers of the older one, so it must not get calls just because it has started. The registry
keeps a record of the current version. Every sidecar computes the current version from this record and the running
instances. If the result changes, instances of the service update the record. So no call waits for the record."""

from collections.abc import Collection, Mapping

from meshq.core.registry.instances import Current, ServiceRecord, State

AWAY = frozenset({State.SUSPECT, State.DOWN, State.DRAINING})
"""States of instances that probably take no messages now."""
HELD = frozenset({State.PAUSED, State.UNHEALTHY})
"""States of instances that will take calls again, so calls wait for them."""


def current_major(service: ServiceRecord, chosen: int | None = None) -> int:
    """`chosen` is an operator's choice (`current` in the route policy). The service must have a major."""
    if chosen is not None and chosen in service.majors:
        return chosen
    kept = service.current
    if kept is None or kept.chosen or kept.major not in service.majors:
        return highest(service)
    # A workload that was scaled to zero may come back with another major.
    replaced = any(each.state is State.READY and each.workload == kept.workload != "" for each in service.instances)
    if service.of_major(kept.major) or (kept.asleep and not replaced):
        return kept.major
    return _next(service, kept.major, {kept.workload})


def shares(service: ServiceRecord, chosen: int | None = None) -> Mapping[int, int]:
    """Major -> its weight, for calls without a version now. Majors of one workload share the calls by their ready
    instances, so that the newer takes over gradually."""
    current = current_major(service, chosen)
    ready = _ready(service)
    together = {current} if current == chosen else replacing(service, current)
    sharing = {major: count for major, count in ready.items() if major in together}
    if sharing:
        return sharing
    if _is_away(service, current):
        return {_next(service, current, _workloads(service, current)): 1}
    return {current: 1}


def replacing(service: ServiceRecord, major: int) -> set[int]:
    """`major` and the other majors of its workload."""
    workloads = _workloads(service, major)
    return {major} | {other for other in service.majors if _workloads(service, other) & workloads}


def record_due(service: ServiceRecord, chosen: int | None) -> Current | None:
    """The record that should replace the registry's; None: the registry's is up to date. Nothing is recorded until a
    call or an operator has decided which major is current. Withdrawing a choice also updates the record, so that a call
    still in transit to the formerly chosen major cannot decide."""
    kept = service.current
    by_choice = chosen in service.majors
    if not by_choice and (kept is None or kept.major not in service.majors):
        return None
    major = current_major(service, chosen)
    if kept is None or kept.major != major:
        return _after(service, major, chosen=by_choice)
    due = kept._replace(workload=min(_workloads(service, major), default=kept.workload), chosen=by_choice)
    return None if due == kept else due._replace(revision=kept.revision + 1)


def record_of_call(service: ServiceRecord, chosen: int | None, major: int) -> Current | None:
    """The record after a call without a version came to `major`: the first such call decides which major is current."""
    kept = service.current
    if chosen in service.majors or kept is not None:
        return None
    return _after(service, major, chosen=False)


def _after(service: ServiceRecord, major: int, *, chosen: bool) -> Current:
    revision = 1 if service.current is None else service.current.revision + 1
    return Current(revision, major, min(_workloads(service, major), default=""), chosen=chosen)


def highest(service: ServiceRecord, among: Collection[int] = ()) -> int:
    """The highest ready major, else the highest with an instance, else the highest of all: its queue keeps the call.
    `among` restricts the choice."""
    return max(among or service.majors, key=lambda major: (_rank(service, major), major))


def _rank(service: ServiceRecord, major: int) -> int:
    states = {instance.state for instance in service.of_major(major)}
    if State.READY in states:
        return 3
    if State.SUSPECT in states:
        return 2
    return 1 if states - {State.DOWN} else 0


def _next(service: ServiceRecord, major: int, workloads: set[str]) -> int:
    """The successor of `major`: the highest ready major in these workloads, else in any workload, else `major`
    itself."""
    ready = _ready(service)
    heirs = [other for other in ready if _workloads(service, other) & workloads]
    return max(heirs or ready, default=major)


def _is_away(service: ServiceRecord, major: int) -> bool:
    """Whether no instance takes this major's calls, now or soon."""
    states = {instance.state for instance in service.of_major(major)}
    if not states:
        kept = service.current
        return kept is None or kept.major != major or not kept.asleep
    return bool(states & AWAY) and not states & (HELD | {State.READY})


def _ready(service: ServiceRecord) -> dict[int, int]:
    """Major -> its number of ready instances, if there are any."""
    counts = {major: sum(i.state is State.READY for i in service.of_major(major)) for major in service.majors}
    return {major: count for major, count in counts.items() if count}


def _workloads(service: ServiceRecord, major: int) -> set[str]:
    return {instance.workload for instance in service.of_major(major)} - {""}

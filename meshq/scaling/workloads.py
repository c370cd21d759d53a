"""The unit of scaling: the instances of one major version of a service, named by its topic."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

from meshq.core import names
from meshq.core.names import Version
from meshq.core.registry.current_version import current_major, replacing
from meshq.core.registry.instances import Instance, ServiceRecord, Snapshot, State
from meshq.core.scaling.model import Sample

THERE = frozenset({State.STARTING, State.READY, State.UNHEALTHY, State.PAUSED, State.SUSPECT})
"""The states that count as a replica. A draining instance does not: it will soon be gone."""


class Topic(NamedTuple):
    """A topic, and the workload that is scaled by it."""

    service: str
    major: int
    name: str
    version: str
    """The highest version of its instances, or else the lowest known version of the major."""
    instances: tuple[Instance, ...]
    takes: tuple[str, ...] = ()
    """The topics whose messages are its work: its own, and older ones that only it serves (MESHQ_SERVES)."""
    first: bool = True
    """Whether this topic also gets the service's work that belongs to no version."""


def topics(picture: Snapshot) -> list[Topic]:
    """One topic for each major version of each service, sorted by name."""
    found: list[Topic] = []
    for name, service in sorted(picture.services.items()):
        found += _of_service(service, picture.policy_of(name).current)
    return found


def _of_service(service: ServiceRecord, chosen: int | None) -> Iterable[Topic]:
    """`chosen` is the current major version according to the route policy."""
    there = [each for each in service.instances if each.state in THERE and each.majors]
    taker = {major: _taker(service, major, there) for major in sorted(service.majors)}
    current = current_major(service, chosen) if service.majors else 0
    awake = {own_major(each) for each in there}
    first = current if current in awake or not awake else max(awake)
    for major, lowest in sorted(service.majors.items()):
        own = tuple(each for each in there if own_major(each) == major)
        version = str(max((each.version for each in own), key=Version.key, default=lowest))
        takes = tuple(names.topic(service.name, other) for other, by in taker.items() if by == major)
        yield Topic(service.name, major, names.topic(service.name, major), version, own, takes, major == first)


def own_major(instance: Instance) -> int:
    """The major version whose topic scales the instance's workload. The instance must serve at least one."""
    major = instance.version.major
    return major if major in instance.majors else max(instance.majors)


def _taker(service: ServiceRecord, major: int, there: Iterable[Instance]) -> int:
    """The major version whose instances do the work of `major`: `major` itself, else the newest that also serves it,
    else (with no instances) the one that served it last.
    """
    serving = {own_major(each) for each in there if major in each.majors}
    if not serving:
        last = service.majors[major].major
        return last if last in service.majors else major
    return major if major in serving else max(serving)


# --- the workload of a trigger that names no version ------------------------------------------------------------------
# That workload is the service's current major version, with all others that the same workload is running. In a rollout
# from one major version to the next the work moves over, and the Deployment still needs the same number of replicas. So
# the figures of its major versions form one sample, whose counters continue while versions appear and disappear.

T = TypeVar("T")
COUNTERS = ("done", "busy", "busy_squares", "handled", "failed")


Whole = tuple[Topic, Sequence[Topic]]
"""A topic that is named after its service, and the topics that it combines."""


def wholes(picture: Snapshot, topics: Sequence[Topic]) -> list[Whole]:
    of_service: dict[str, list[Topic]] = defaultdict(list)
    for topic in topics:
        of_service[topic.service].append(topic)
    return [_whole(picture, service, parts) for service, parts in of_service.items()]


def _whole(picture: Snapshot, name: str, topics: list[Topic]) -> Whole:
    service = picture.services[name]
    current = current_major(service, picture.policy_of(name).current)
    together = replacing(service, current)
    parts = [topic for topic in topics if topic.major in together]
    (first,) = (topic for topic in parts if topic.major == current)
    instances = tuple(instance for part in parts for instance in part.instances)
    takes = tuple(topic for part in parts for topic in part.takes)
    return first._replace(name=name, instances=instances, takes=takes), parts


class Wholes:
    def __init__(self) -> None:
        self._last: dict[str, dict[str, float]] = {}
        """Topic -> counter -> its last known value."""
        self._totals: dict[tuple[str, str], float] = defaultdict(float)
        """Service and counter -> the total of its topics' increments while they belonged to it."""

    def samples(self, wanted: Iterable[Whole], samples: Mapping[str, Sample]) -> dict[str, Sample]:
        """`samples` holds this look's sample for every topic."""
        found = {}
        for whole, parts in wanted:
            own = {part.name: samples[part.name] for part in parts}
            counters = {counter: self._total(whole.name, counter, own) for counter in COUNTERS}
            found[whole.name] = _joined(list(own.values()), counters)
        self._last = {name: self._last.get(name, {}) | _counters(sample) for name, sample in samples.items()}
        return found

    def _total(self, service: str, counter: str, parts: Mapping[str, Sample]) -> float | None:
        """Adds the increase of each part since its last known value. None if the counter of a part is unknown."""
        values: dict[str, float | None] = {name: getattr(sample, counter) for name, sample in parts.items()}
        for name, value in values.items():
            if value is not None:
                self._totals[service, counter] += max(0.0, value - self._last.get(name, {}).get(counter, value))
        return None if None in values.values() else self._totals[service, counter]


def _counters(sample: Sample) -> dict[str, float]:
    """The known counters, by name."""
    return {counter: value for counter in COUNTERS if (value := getattr(sample, counter)) is not None}


def _joined(parts: Sequence[Sample], counters: Mapping[str, Any]) -> Sample:
    """One sample for topics that are scaled together. A figure that is unknown for one of them is unknown."""
    busy = [part for part in parts if part.waiting]
    besides = [part.besides for part in parts]
    slots = [part.slots for part in parts if part.slots]
    return replace(
        parts[0],
        **counters,
        counted_at=_known(min, (part.counted_at for part in parts)),
        waiting=_known(sum, (part.waiting for part in parts)),
        in_flight=_known(sum, (part.in_flight for part in parts)),
        reported_at=_known(min, (part.reported_at for part in parts)),
        replicas=_known(sum, (part.replicas for part in parts)),
        ready=_known(sum, (part.ready for part in parts)),
        slots=sum(slots) / len(slots) if slots else None,
        spooled=sum(part.spooled for part in parts),
        lead=max((part.lead for part in parts if part.lead is not None), default=None),
        besides=next((what for what in besides if what), None if None in besides else ""),
        single=sum(part.single for part in parts),
        shared=min(part.shared for part in parts),
        age_is_bound=any(part.age_is_bound for part in parts),
        oldest_call=_known(max, (part.oldest_call for part in busy)),
        other_queues=any(part.other_queues for part in parts),
        starting=any(part.starting for part in parts),
    )


def _known(combine: Callable[[list[T]], T], values: Iterable[T | None]) -> T | None:
    """None if there is no value, or if one is unknown."""
    given = list(values)
    known = [value for value in given if value is not None]
    return combine(known) if known and len(known) == len(given) else None

"""The picture of the mesh after the registry lost data. Redis may come back empty, with data from some minutes ago, or
without the data of one server of a cluster. An instance does not disappear because the registry forgot it, and a route
policy holds until a newer one replaces it."""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.names import Version
from meshq.core.registry.instances import EMPTY, TTL_MS, Current, ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.model import Declaration

RETURN_WITHIN = TTL_MS / 1000
"""Seconds after a loss in which known instances register again, each as soon as it notices. Until then they stay in
the picture, so that no call to them is refused."""

Majors = Mapping[int, Version]


class Lost(NamedTuple):
    """The data of one service that the registry lost."""

    majors: Majors
    """Majors that have queues, but no instance to register them again."""
    policy: Policy | None = None
    policy_ms: int = 0
    """When the policy was set or removed; 0: the registry has the newest."""
    current: Current | None = None
    """None: the registry has the latest record."""


class Continued:
    def __init__(self) -> None:
        self.picture: Snapshot = EMPTY
        """The last picture, completed with the lost data; EMPTY before the first."""
        self._seen: Snapshot = EMPTY
        """The registry's own last picture."""
        self._ruling: Snapshot = EMPTY
        """A picture with the newest policies."""
        self._before: Snapshot | None = None
        """The last picture before a loss; None once all instances had time to register again."""
        self.return_until = math.inf
        """The end of that time, by the clock of `see`; infinity without a recent loss."""
        self._forgotten: Mapping[str, Majors] = {}
        """The majors before the loss, without those that the registry has named since."""
        self._current: Mapping[str, Current] = {}
        """Service -> the latest record of its current major."""
        self._declarations: Mapping[str, tuple[Declaration, ...]] = {}
        """Service -> the subscriptions before the loss, of the major versions that have had no instance since."""

    def remember(self, kept: Snapshot) -> None:
        """Begin with a picture of an earlier process. Its policies hold until there are newer ones, unless the registry
        was reset in the meantime."""
        self._ruling = kept
        self._current = _latest({}, kept)

    @property
    def returning(self) -> bool:
        """Whether the registry lost data so recently that some instances may not have registered again."""
        return self._before is not None

    def see(self, seen: Snapshot, now: float) -> bool:
        """Take the registry's next picture. `now` is in seconds of a monotonic clock. Returns True if the registry
        lost data."""
        known = self.picture is not EMPTY
        lost = known and (seen.revision < self.picture.revision or seen.epoch != self.picture.epoch)
        if lost:
            self._before, self.return_until = self.picture, now + RETURN_WITHIN
            self._forgotten = {name: service.majors for name, service in self.picture.services.items()}
            self._declarations = {name: service.subscriptions for name, service in self.picture.services.items()}
        elif self._before is not None and now >= self.return_until:
            self._before, self.return_until = None, math.inf
        if self._seen is EMPTY and _lineage(self._ruling) != _lineage(seen):
            self._ruling, self._current = EMPTY, {}
        self._seen = seen
        self._forgotten = _not_named(self._forgotten, seen)
        self._ruling = _with_newer_policies(seen, self._ruling)
        self.picture = _with_majors(self._ruling, self._forgotten)
        if self._before is not None:
            self.picture = _carried_over(self._before, self.picture)
        else:
            self._declarations = _of_absent_versions(self._declarations, self.picture)
        self.picture = _with_declarations(self.picture, self._declarations)
        self._current = _latest(self._current, self.picture)
        self.picture = _with_current(self.picture, self._current)
        return lost

    @property
    def lost(self) -> Mapping[str, Lost]:
        """Service -> the data to write back. Versions are included only once all instances had time to register
        again."""
        forgotten = {} if self.returning else self._forgotten
        found = {name: Lost(majors) for name, majors in forgotten.items()}
        for name, put_ms in self._ruling.policy_ms.items():
            policy = self._ruling.policies.get(name)
            if put_ms > self._seen.policy_ms.get(name, 0) and policy != self._seen.policies.get(name):
                found[name] = Lost(forgotten.get(name, {}), policy, put_ms)
        for name, current in self._current.items():
            service = self._seen.services.get(name)
            if not self.returning and (service is None or service.current is None or service.current < current):
                found[name] = found.get(name, Lost({}))._replace(current=current)
        return found


def _lineage(picture: Snapshot) -> str:
    """The part of the epoch that changes only when the registry loses all its data."""
    return picture.epoch.partition("-")[0]


def _not_named(forgotten: Mapping[str, Majors], seen: Snapshot) -> dict[str, Majors]:
    left: dict[str, Majors] = {}
    for name, majors in forgotten.items():
        service = seen.services.get(name)
        missing = {
            major: version for major, version in majors.items() if service is None or major not in service.majors
        }
        if missing:
            left[name] = missing
    return left


def _with_newer_policies(seen: Snapshot, known: Snapshot) -> Snapshot:
    newer = {name: at for name, at in known.policy_ms.items() if at > seen.policy_ms.get(name, 0)}
    if not newer:
        return seen
    policies = {name: policy for name, policy in seen.policies.items() if name not in newer}
    policies |= {name: known.policies[name] for name in newer if name in known.policies}
    return replace(seen, policies=MappingProxyType(policies), policy_ms=MappingProxyType({**seen.policy_ms, **newer}))


def _with_majors(seen: Snapshot, forgotten: Mapping[str, Majors]) -> Snapshot:
    if not forgotten:
        return seen
    services = dict(seen.services)
    for name, majors in forgotten.items():
        service = services.get(name, ServiceRecord(name, {}))
        services[name] = replace(service, majors=MappingProxyType({**majors, **service.majors}))
    return replace(seen, services=MappingProxyType(services))


def _of_absent_versions(
    lost: Mapping[str, tuple[Declaration, ...]], picture: Snapshot
) -> dict[str, tuple[Declaration, ...]]:
    """Instances report their version's subscriptions again, but a version that is scaled to zero cannot."""
    kept = {}
    for name in lost.keys() & picture.services.keys():
        service = picture.services[name]
        absent = service.majors.keys() - {each.major for each in service.subscriptions}
        absent -= {each.version.major for each in service.instances}
        if declarations := tuple(each for each in lost[name] if each.major in absent):
            kept[name] = declarations
    return kept


def _with_declarations(picture: Snapshot, lost: Mapping[str, tuple[Declaration, ...]]) -> Snapshot:
    if not lost:
        return picture
    services = dict(picture.services)
    for name in lost.keys() & services.keys():
        declarations = dict.fromkeys(services[name].subscriptions + lost[name])
        services[name] = replace(services[name], subscriptions=tuple(declarations))
    return replace(picture, services=MappingProxyType(services))


def _latest(known: Mapping[str, Current], picture: Snapshot) -> dict[str, Current]:
    """A record is forgotten with its major."""
    found: dict[str, Current] = {}
    for name, service in picture.services.items():
        records = [each for each in (known.get(name), service.current) if each and each.major in service.majors]
        if records:
            found[name] = max(records)
    return found


def _with_current(picture: Snapshot, latest: Mapping[str, Current]) -> Snapshot:
    lost = {name: current for name, current in latest.items() if picture.services[name].current != current}
    if not lost:
        return picture
    services = {name: replace(picture.services[name], current=current) for name, current in lost.items()}
    return replace(picture, services=MappingProxyType({**picture.services, **services}))


def _carried_over(before: Snapshot, after: Snapshot) -> Snapshot:
    """`after`, with the instances that are only in `before`: the registry forgot them, and they register again."""
    services = dict(before.services)
    for name, service in after.services.items():
        old = services.get(name)
        services[name] = service if old is None else _joined(old, service)
    return replace(after, services=MappingProxyType(services), stale=True)


def _joined(before: ServiceRecord, after: ServiceRecord) -> ServiceRecord:
    there = {instance.id for instance in after.instances}
    missing = (instance for instance in before.instances if instance.id not in there)
    return replace(after, instances=(*after.instances, *missing))

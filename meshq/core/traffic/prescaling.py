"""Computes the replicas that a version needs before a new route policy may move traffic to it.

A *destination* is a major version, or one side of its split. Its *demand* is the replicas that its traffic requires, as
the autoscaler has measured it. One whose share grows needs its own demand, plus its part of the replicas that the others
give up. From weights of 90 and 10 to 50 and 50, five replicas give up 5 * 40 / 90, so a canary with a demand of 0.5
needs 3.

The result does not depend on the growing destination's replicas, so it stays the same while those start.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote

from meshq.core.names import format_service
from meshq.core.registry.current_version import count_ready_instances, get_default_weights
from meshq.core.registry.instances import LIVE_STATES, Instance, InstanceState, ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy, Subset
from meshq.core.scaling.model import ScalingPolicy, round_up
from meshq.core.traffic.routing import select_weights

TRAFFIC_FIELDS = ("current", "weights", "split")
"""The fields of a route policy that move traffic. Their keys in its JSON form have the same names."""


class Requirement(NamedTuple):
    """The replicas that a destination needs for its new share."""

    service: str
    major: int
    subset: str
    """The side of the split, as `str(Subset)`, or "" for the whole major version."""
    needed: int
    ready: int

    def __str__(self) -> str:
        name = f"{format_service(self.service)}@{self.major}" + (
            f" ({quote(self.subset, safe='=,/+')})" if self.subset else ""
        )
        return f"{name} has {self.ready} of {self.needed} replicas ready for its new share"


class _Destination(NamedTuple):
    major: int
    subset: str
    instances: Sequence[Instance]
    old_share: float
    new_share: float
    demand: float | None

    @property
    def ready(self) -> int:
        return sum(instance.state is InstanceState.READY for instance in self.instances)

    @property
    def serving(self) -> int:
        """Includes the suspect instances, because a Redis failover can make all of them so."""
        return sum(instance.state in LIVE_STATES for instance in self.instances)

    @property
    def workloads(self) -> set[str]:
        return {instance.workload or instance.id for instance in self.instances}

    def count_released_replicas(self, scaling: ScalingPolicy | None) -> float:
        """Return the capacity that moves away with its traffic.

        Above the minimum, the autoscaler keeps every replica for a reason, such as recent bursts. At the minimum, the
        replicas may be almost idle.
        """
        replicas: float = self.serving
        if self.demand is not None and self.serving <= max(1, 0 if scaling is None else scaling.min):
            replicas = min(self.demand, replicas)
        return replicas * (1 - self.new_share / self.old_share)


def moves_traffic(old_policy: Policy, new_policy: Policy) -> bool:
    return any(getattr(old_policy, name) != getattr(new_policy, name) for name in TRAFFIC_FIELDS)


def list_requirements(
    snapshot: Snapshot,
    policy: Policy,
    get_demand: Callable[[int], float | None],
    get_scaling: Callable[[int], ScalingPolicy | None],
) -> list[Requirement]:
    """Return the requirement of each autoscaled destination that gains traffic if `policy` replaces the snapshot's.

    Args:
        snapshot: The instances, and the policy in effect.
        policy: The new policy.
        get_demand: Returns a major version's demand, or None if that is unknown.
        get_scaling: Returns a major version's scaling policy, or None if it is not autoscaled.
    """
    old_policy = snapshot.get_policy(policy.service)
    service = snapshot.services.get(policy.service)
    if service is None or not service.majors or old_policy.check_readable(*TRAFFIC_FIELDS):
        return []
    groups = [_list_majors(snapshot, service, policy, get_demand)]
    groups += [
        _list_sides(service, major, old_policy.split, policy.split, get_demand(major)) for major in service.majors
    ]
    return [
        Requirement(service.name, destination.major, destination.subset, min(needed, scaling.max), destination.ready)
        for group in groups
        for destination, needed in _compute_needs(group, get_scaling)
        if (scaling := get_scaling(destination.major))
    ]


def _compute_needs(
    destinations: Sequence[_Destination], get_scaling: Callable[[int], ScalingPolicy | None]
) -> Iterator[tuple[_Destination, int]]:
    growing = [each for each in destinations if each.new_share > each.old_share]
    total_gain = sum(each.new_share - each.old_share for each in growing)
    for destination in growing:
        # Traffic that nothing serves gains nothing by waiting. In a rolling update, the replicas follow the traffic.
        sources = [
            each
            for each in destinations
            if each.new_share < each.old_share and each.serving and each.workloads.isdisjoint(destination.workloads)
        ]
        if sources:
            part = (destination.new_share - destination.old_share) / total_gain
            released = sum(source.count_released_replicas(get_scaling(source.major)) for source in sources)
            yield destination, max(1, round_up((destination.demand or 0) + part * released))


def _list_majors(
    snapshot: Snapshot, service: ServiceRecord, policy: Policy, get_demand: Callable[[int], float | None]
) -> list[_Destination]:
    old_policy = snapshot.get_policy(service.name)
    if (policy.current, policy.weights) == (old_policy.current, old_policy.weights):
        return []
    if service.name in snapshot.selected_services and (ready_counts := count_ready_instances(service)):
        default_weights: Mapping[int, int] = ready_counts  # captured calls reach all pods of a Kubernetes Service
    else:
        default_weights = get_default_weights(service)
    old_shares = _to_shares(select_weights(service, _get_weights(old_policy), service.majors) or default_weights)
    # A version that has yet to register counts too, because its first replica would get its whole share.
    new_shares = _to_shares(_get_weights(policy) or default_weights)
    return [
        _Destination(
            major=major,
            subset="",
            instances=_list_replicas(service, major),
            old_share=old_shares.get(major, 0),
            new_share=new_shares.get(major, 0),
            demand=get_demand(major),
        )
        for major in sorted({*old_shares, *new_shares})
    ]


def _list_replicas(service: ServiceRecord, major: int) -> list[Instance]:
    """Return a major version's own instances or, if it has none, those of other versions that serve it."""
    instances = service.get_instances(major)
    return [instance for instance in instances if instance.version.major == major] or instances


def _get_weights(policy: Policy) -> Mapping[int, int]:
    return policy.weights or ({} if policy.current is None else {policy.current: 1})


def _list_sides(
    service: ServiceRecord, major: int, old_split: Sequence[Subset], new_split: Sequence[Subset], demand: float | None
) -> list[_Destination]:
    """Return the sides of a split that changes only its weights. The autoscaler cannot tell any other sides apart."""
    old_shares = _to_shares({str(subset): subset.weight for subset in old_split})
    new_shares = _to_shares({str(subset): subset.weight for subset in new_split})
    if old_shares.keys() != new_shares.keys():
        return []
    sides = []
    for subset in new_split:
        name = str(subset)
        instances = [each for each in service.get_instances(major) if subset.matches(each.version, each.metadata)]
        if instances or (subset.version is not None and subset.version.major == major):
            side_demand = None if demand is None else demand * old_shares[name]
            sides.append(_Destination(major, name, instances, old_shares[name], new_shares[name], side_demand))
    return sides


def _to_shares[K](weights: Mapping[K, int]) -> dict[K, float]:
    total = sum(weights.values())
    return {key: weight / total for key, weight in weights.items()}

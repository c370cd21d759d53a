"""The state of a Kubernetes Deployment, and the steps to fewer or more replicas without interrupting work.

A pod is removed once its instance has drained. Until then it comes on top of the wanted replicas, because a draining
instance never takes messages again. A ReplicaSet first deletes pods without a node, then those whose containers do not
run yet, then those that are not ready, then those with the lowest `controller.kubernetes.io/pod-deletion-cost` (0 by
default). So pods that may go get a cost below 0, and all others stay unchanged. The replicas are lowered only by the
number of pods that precede, in this order, every pod that must stay."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import takewhile
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.names import instance_id

UNMARKED = 0
MARKED = -1_000_000
"""The cost of a pod that may be deleted, plus its messages in flight: of several marked pods the least busy one goes
first."""
UNKNOWN = 100_000
"""The messages in flight assumed for a pod without a known instance, so that it counts as busy."""


class ClusterFault(Exception):
    """The message says why the request to the cluster failed, and what to do."""


class Scale(NamedTuple):
    """The /scale of a Deployment."""

    replicas: int
    selector: str
    """The label selector of its pods."""
    version: str
    """The object's resourceVersion. An update names it, so that concurrent changes are detected."""


class Pod(NamedTuple):
    name: str
    address: str = ""
    """Its IP address, "" before it has one."""
    ready: bool = True
    going: bool = False
    """The pod is being deleted."""
    cost: int | None = None
    """The deletion cost, if there is an annotation."""
    pending: bool = False
    """The containers do not run yet."""
    unplaced: bool = False
    """No node has room for it."""


class Occupant(NamedTuple):
    """A registered instance in one of the pods."""

    service: str
    id: str
    host: str
    """The instance's address, which is its pod's."""
    in_flight: int
    drains: bool = False
    """It drains, or was told to."""
    done: bool = False
    """It has drained."""


class ScalingSteps(NamedTuple):
    """The next steps, in this order."""

    drain: tuple[Occupant, ...]
    """Instances that have to drain."""
    costs: Mapping[str, int]
    """Pod -> its new deletion cost, for pods whose cost changes."""
    replicas: int
    """The replicas to order."""


def straight(replicas: int) -> ScalingSteps:
    return ScalingSteps((), MappingProxyType({}), replicas)


def planned(pods: Sequence[Pod], occupants: Sequence[Occupant], ordered: int, desired: int) -> ScalingSteps:
    """The next steps for a Deployment with `ordered` replicas, `desired` of which should take messages.

    The least busy instances drain first. Pods without a known instance cannot drain and are deleted at once. If no pod
    has a known instance, Kubernetes chooses."""
    here = [pod for pod in pods if not pod.going]
    inside = _inside(here, occupants)
    if not any(inside.values()):
        return straight(desired)
    drained = {name for name, found in inside.items() if found and all(each.done for each in found)}
    draining = {name for name, found in inside.items() if found and all(each.drains for each in found)} - drained
    working = [pod for pod in here if pod.name not in drained | draining]
    surplus = max(0, min(ordered - len(draining), len(working)) - desired)
    victims = sorted(working, key=lambda pod: (pod.ready, _messages(inside[pod.name]), pod.name))[:surplus]
    told = {pod.name for pod in victims if inside[pod.name]}
    goes = drained | {pod.name for pod in victims} - told
    stay = [pod for pod in working if pod.name not in goes | told]
    return ScalingSteps(
        tuple(each for pod in victims for each in inside[pod.name] if not each.drains),
        _costs(here, goes, inside),
        _replicas(here, stay, goes, len(draining) + len(told), desired),
    )


def _replicas(here: Sequence[Pod], stay: Sequence[Pod], goes: set[str], waited_for: int, desired: int) -> int:
    """`goes` are the pods that may be deleted. New pods start before any pod is deleted. But unschedulable pods may
    need the room that a deletion frees, so they are ordered again after it."""
    unplaced = {pod.name for pod in stay if pod.unplaced}
    if goes and _first(here, goes | unplaced) > len(unplaced) > 0:
        return len(here) - _first(here, goes | unplaced)
    taken = _first(here, goes) if len(stay) >= desired else 0
    return desired + waited_for + len(goes) - taken


def _first(here: Sequence[Pod], goes: set[str]) -> int:
    """How many marked pods of `goes` a ReplicaSet deletes before any other pod."""
    order = sorted(here, key=lambda pod: (*_rank(pod), pod.name not in goes))
    return sum(1 for _ in takewhile(lambda pod: pod.name in goes, order))


def _rank(pod: Pod) -> tuple[bool, bool, bool]:
    """A ReplicaSet's order of deletion before it looks at costs."""
    return not pod.unplaced, not pod.pending, pod.ready


def _costs(here: Sequence[Pod], goes: set[str], inside: Mapping[str, Sequence[Occupant]]) -> Mapping[str, int]:
    """The new costs. Old marks that are wrong now are removed."""
    contested = {_rank(pod) for pod in here if pod.name not in goes}
    costs: dict[str, int] = {}
    for pod in sorted(here, key=lambda pod: (pod.ready, _messages(inside[pod.name]), pod.name)):
        if pod.name not in goes:
            if pod.cost is not None and pod.cost < UNMARKED:
                costs[pod.name] = UNMARKED
            continue
        cost = MARKED + _messages(inside[pod.name])
        if pod.cost != cost and (pod.ready or _rank(pod) in contested):
            costs[pod.name] = cost
    return costs


def _messages(occupants: Sequence[Occupant]) -> int:
    return min(UNKNOWN, sum(each.in_flight for each in occupants)) if occupants else UNKNOWN


def _inside(pods: Sequence[Pod], occupants: Sequence[Occupant]) -> Mapping[str, Sequence[Occupant]]:
    """Pod -> its instances, found by their ids, else by an address that no other pod has."""
    by_name: dict[str, list[Occupant]] = defaultdict(list)
    by_host: dict[str, list[Occupant]] = defaultdict(list)
    for each in occupants:
        by_name[pod_of(each.id)].append(each)
        by_host[each.host].append(each)
    addresses = Counter(pod.address for pod in pods)
    found: dict[str, Sequence[Occupant]] = {}
    for pod in pods:
        alone = pod.address != "" and addresses[pod.address] == 1
        named = by_name[pod.name] or by_name[host_part(pod.name)]
        found[pod.name] = named or (by_host[pod.address] if alone else ())
    return found


def host_part(pod: str) -> str:
    """The beginning of instance ids in this pod: its name, cut if it is too long."""
    return pod_of(instance_id(pod, _ANY))


def pod_of(instance: str) -> str:
    """The `host_part` of an instance id."""
    return instance[: -len(_ANY) - 1]


_ANY = "aaaaaa"
"""As long as the random part of an instance id."""

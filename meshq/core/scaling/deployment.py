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

from meshq.core.names import make_instance_id

DEFAULT_DELETION_COST = 0
MARKED_DELETION_COST = -1_000_000
"""The cost of a pod that may be deleted, plus its messages in flight: of several marked pods the least busy one goes
first."""
ASSUMED_IN_FLIGHT = 100_000
"""The messages in flight assumed for a pod without a known instance, so that it counts as busy."""


class KubernetesApiError(Exception):
    """The message says why the request to the cluster failed, and what to do."""


class DeploymentScale(NamedTuple):
    """The /scale of a Deployment."""

    replicas: int
    selector: str
    """The label selector of its pods."""
    resource_version: str
    """The object's resourceVersion. An update names it, so that concurrent changes are detected."""


class Pod(NamedTuple):
    name: str
    address: str = ""
    """Its IP address, "" before it has one."""
    ready: bool = True
    terminating: bool = False
    """The pod is being deleted."""
    deletion_cost: int | None = None
    """The deletion cost, if there is an annotation."""
    pending: bool = False
    """The containers do not run yet."""
    unschedulable: bool = False
    """No node has room for it."""


class PodInstance(NamedTuple):
    """A registered instance in one of the pods."""

    service: str
    id: str
    host: str
    """The instance's address, which is its pod's."""
    in_flight: int
    draining: bool = False
    """It drains, or was told to."""
    drained: bool = False
    """It has drained."""


class ScalingSteps(NamedTuple):
    """The next steps, in this order."""

    to_drain: tuple[PodInstance, ...]
    """Instances that have to drain."""
    deletion_costs: Mapping[str, int]
    """Pod -> its new deletion cost, for pods whose cost changes."""
    replicas: int
    """The replicas to order."""


def plan_without_drain(replicas: int) -> ScalingSteps:
    return ScalingSteps((), MappingProxyType({}), replicas)


def plan_scaling(
    pods: Sequence[Pod], instances: Sequence[PodInstance], current_replicas: int, desired: int
) -> ScalingSteps:
    """The next steps for a Deployment with `current_replicas` replicas, `desired` of which should take messages.

    The least busy instances drain first. Pods without a known instance cannot drain and are deleted at once. If no pod
    has a known instance, Kubernetes chooses."""
    live_pods = [pod for pod in pods if not pod.terminating]
    instances_by_pod = _group_instances_by_pod(live_pods, instances)
    if not any(instances_by_pod.values()):
        return plan_without_drain(desired)
    drained = {
        name
        for name, pod_instances in instances_by_pod.items()
        if pod_instances and all(instance.drained for instance in pod_instances)
    }
    draining = {
        name
        for name, pod_instances in instances_by_pod.items()
        if pod_instances and all(instance.draining for instance in pod_instances)
    } - drained
    active_pods = [pod for pod in live_pods if pod.name not in drained | draining]
    surplus = max(0, min(current_replicas - len(draining), len(active_pods)) - desired)
    victims = sorted(active_pods, key=lambda pod: (pod.ready, _count_in_flight(instances_by_pod[pod.name]), pod.name))[
        :surplus
    ]
    to_drain = {pod.name for pod in victims if instances_by_pod[pod.name]}
    deletable = drained | {pod.name for pod in victims} - to_drain
    retained = [pod for pod in active_pods if pod.name not in deletable | to_drain]
    return ScalingSteps(
        tuple(instance for pod in victims for instance in instances_by_pod[pod.name] if not instance.draining),
        _compute_deletion_costs(live_pods, deletable, instances_by_pod),
        _compute_replicas(live_pods, retained, deletable, len(draining) + len(to_drain), desired),
    )


def _compute_replicas(
    live_pods: Sequence[Pod], retained: Sequence[Pod], deletable: set[str], draining_count: int, desired: int
) -> int:
    """`deletable` are the pods that may be deleted. New pods start before any pod is deleted. But unschedulable pods may
    need the room that a deletion frees, so they are ordered again after it."""
    unschedulable = {pod.name for pod in retained if pod.unschedulable}
    if deletable and _count_deleted_first(live_pods, deletable | unschedulable) > len(unschedulable) > 0:
        return len(live_pods) - _count_deleted_first(live_pods, deletable | unschedulable)
    deleted_now = _count_deleted_first(live_pods, deletable) if len(retained) >= desired else 0
    return desired + draining_count + len(deletable) - deleted_now


def _count_deleted_first(live_pods: Sequence[Pod], deletable: set[str]) -> int:
    """How many marked pods of `deletable` a ReplicaSet deletes before any other pod."""
    order = sorted(live_pods, key=lambda pod: (*_deletion_rank(pod), pod.name not in deletable))
    return sum(1 for _ in takewhile(lambda pod: pod.name in deletable, order))


def _deletion_rank(pod: Pod) -> tuple[bool, bool, bool]:
    """A ReplicaSet's order of deletion before it looks at costs."""
    return not pod.unschedulable, not pod.pending, pod.ready


def _compute_deletion_costs(
    live_pods: Sequence[Pod], deletable: set[str], instances_by_pod: Mapping[str, Sequence[PodInstance]]
) -> Mapping[str, int]:
    """The new costs. Old marks that are wrong now are removed."""
    retained_ranks = {_deletion_rank(pod) for pod in live_pods if pod.name not in deletable}
    costs: dict[str, int] = {}
    for pod in sorted(live_pods, key=lambda pod: (pod.ready, _count_in_flight(instances_by_pod[pod.name]), pod.name)):
        if pod.name not in deletable:
            if pod.deletion_cost is not None and pod.deletion_cost < DEFAULT_DELETION_COST:
                costs[pod.name] = DEFAULT_DELETION_COST
            continue
        cost = MARKED_DELETION_COST + _count_in_flight(instances_by_pod[pod.name])
        if pod.deletion_cost != cost and (pod.ready or _deletion_rank(pod) in retained_ranks):
            costs[pod.name] = cost
    return costs


def _count_in_flight(instances: Sequence[PodInstance]) -> int:
    return min(ASSUMED_IN_FLIGHT, sum(instance.in_flight for instance in instances)) if instances else ASSUMED_IN_FLIGHT


def _group_instances_by_pod(
    pods: Sequence[Pod], instances: Sequence[PodInstance]
) -> Mapping[str, Sequence[PodInstance]]:
    """Pod -> its instances, found by their ids, else by an address that no other pod has."""
    by_name: dict[str, list[PodInstance]] = defaultdict(list)
    by_host: dict[str, list[PodInstance]] = defaultdict(list)
    for instance in instances:
        by_name[strip_instance_suffix(instance.id)].append(instance)
        by_host[instance.host].append(instance)
    address_counts = Counter(pod.address for pod in pods)
    instances_by_pod: dict[str, Sequence[PodInstance]] = {}
    for pod in pods:
        has_unique_address = pod.address != "" and address_counts[pod.address] == 1
        matched_by_name = by_name[pod.name] or by_name[instance_prefix_for_pod(pod.name)]
        instances_by_pod[pod.name] = matched_by_name or (by_host[pod.address] if has_unique_address else ())
    return instances_by_pod


def instance_prefix_for_pod(pod: str) -> str:
    """The beginning of instance ids in this pod: its name, cut if it is too long."""
    return strip_instance_suffix(make_instance_id(pod, _SUFFIX_PLACEHOLDER))


def strip_instance_suffix(instance: str) -> str:
    """The `instance_prefix_for_pod` of an instance id."""
    return instance[: -len(_SUFFIX_PLACEHOLDER) - 1]


_SUFFIX_PLACEHOLDER = "aaaaaa"
"""As long as the random part of an instance id."""

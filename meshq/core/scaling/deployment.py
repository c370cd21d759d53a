"""Plans how to scale a Kubernetes Deployment without interrupting in-flight work.

The autoscaler calls `plan_scaling` repeatedly. Over several calls, a surplus pod goes from active to draining to
deletable, which means that it has finished draining or has no instance to drain. The other active pods are
retained.

A pod is removed only after its instance has drained. Until then it is counted on top of the desired replicas, because a
draining instance never consumes messages again.

A ReplicaSet deletes unscheduled pods first, then pending pods, then pods that are not ready, and then the pods with the
lowest `controller.kubernetes.io/pod-deletion-cost` (default 0). Deletable pods are therefore given a negative cost, and
other pods are left unchanged. The replica count is lowered only by the number of deletable pods that precede every
other pod in that order.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import takewhile
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.names import make_instance_id

DEFAULT_DELETION_COST = 0
DELETABLE_POD_BASE_COST = -1_000_000
"""Base deletion cost of a deletable pod. Its in-flight count is added, so the least busy pod is deleted first."""
ASSUMED_IN_FLIGHT = 100_000
"""In-flight count assumed for a pod with no registered instance, so that it counts as busy."""
SCALABLE_KINDS = MappingProxyType(
    {"Deployment": "apps/v1", "StatefulSet": "apps/v1", "Rollout": "argoproj.io/v1alpha1"}
)
"""The API group and version of each workload kind that direct scaling supports."""
_SUFFIX_PLACEHOLDER = "aaaaaa"
"""A dummy value with the same length as the random suffix of an instance ID."""


class ScaleTarget(NamedTuple):
    """A workload that meshq scales directly, and the topic that determines its replica count."""

    namespace: str
    name: str
    topic: str
    """The topic, or the name of the service to follow all the major versions that the workload is running."""
    kind: str = "Deployment"
    share: float = 1.0
    """The workload's fraction of the topic's replicas, which is below 1 if it is one side of a split."""
    reserved_replicas: int = 0
    """The minimum for a side whose share is about to grow."""

    @property
    def description(self) -> str:
        """The workload's identity, such as `Deployment shop/orders`."""
        return f"{self.kind} {self.namespace}/{self.name}"


def get_workloads_path(kind: str, namespace: str) -> str:
    """Return the API path of a namespace's workloads of one of the `SCALABLE_KINDS`."""
    return f"/apis/{SCALABLE_KINDS[kind]}/namespaces/{namespace}/{kind.lower()}s"


class DeploymentScale(NamedTuple):
    """The `/scale` subresource of a workload."""

    replicas: int
    selector: str
    """The label selector of its pods."""
    resource_version: str
    """The object's resourceVersion. Updates include it so that concurrent changes are detected."""


class Pod(NamedTuple):
    """The properties of a Kubernetes pod that matter for scaling down."""

    name: str
    address: str = ""
    """The pod's IP address; empty until one is assigned."""
    ready: bool = True
    terminating: bool = False
    """Whether the pod is being deleted."""
    deletion_cost: int | None = None
    """The value of the pod-deletion-cost annotation, if present."""
    pending: bool = False
    """Whether the pod's containers have not started yet."""
    unschedulable: bool = False
    """Whether no node has capacity for the pod."""


class PodInstance(NamedTuple):
    """A registered instance in one of the pods."""

    service: str
    id: str
    host: str
    """The instance's address, which is also its pod's address."""
    in_flight: int
    draining: bool = False
    """Whether the instance is draining or a drain was requested."""
    drained: bool = False
    """Whether the instance has finished draining."""


class ScalingSteps(NamedTuple):
    """The next scaling actions, to be applied in field order."""

    instances_to_drain: tuple[PodInstance, ...]
    """The instances that should receive a drain command."""
    deletion_costs: Mapping[str, int]
    """New deletion cost by pod name, only for pods whose cost changes."""
    replicas: int
    """The replica count to set on the Deployment."""


def plan_without_drain(replicas: int) -> ScalingSteps:
    return ScalingSteps(instances_to_drain=(), deletion_costs=MappingProxyType({}), replicas=replicas)


def plan_scaling(
    pods: Sequence[Pod], instances: Sequence[PodInstance], current_replicas: int, desired_replicas: int
) -> ScalingSteps:
    """Plan the next steps towards `desired_replicas` active replicas.

    The least busy instances are drained first. Pods with no registered instance cannot be drained and are deleted
    immediately. If no pod has a registered instance, Kubernetes chooses which pods to delete.

    Args:
        pods: The Deployment's pods, including terminating ones.
        instances: Registered instances that may belong to those pods.
        current_replicas: The Deployment's current replica count.
        desired_replicas: How many replicas should be consuming messages.
    """
    live_pods = [pod for pod in pods if not pod.terminating]
    instances_by_pod = _group_instances_by_pod(live_pods, instances)
    if not any(instances_by_pod.values()):
        return plan_without_drain(desired_replicas)
    registered_pods = {name: pod_instances for name, pod_instances in instances_by_pod.items() if pod_instances}
    drained_pod_names = set()
    draining_pod_names = set()
    for name, pod_instances in registered_pods.items():
        if all(instance.drained for instance in pod_instances):
            drained_pod_names.add(name)
        elif all(instance.draining for instance in pod_instances):
            draining_pod_names.add(name)

    active_pods = [pod for pod in live_pods if pod.name not in drained_pod_names | draining_pod_names]
    active_pods = _sort_least_busy_first(active_pods, instances_by_pod)
    # Just after a scale-down, more pods can exist than the replica count. The ReplicaSet deletes those by itself.
    active_count = min(current_replicas - len(draining_pod_names), len(active_pods))
    surplus_count = max(0, active_count - desired_replicas)
    retained_pods = active_pods[surplus_count:]

    deletable_pod_names = set(drained_pod_names)
    instances_to_drain = []
    for pod in active_pods[:surplus_count]:
        if pod.name in registered_pods:
            draining_pod_names.add(pod.name)
            instances_to_drain += [instance for instance in registered_pods[pod.name] if not instance.draining]
        else:
            deletable_pod_names.add(pod.name)
    return ScalingSteps(
        instances_to_drain=tuple(instances_to_drain),
        deletion_costs=_compute_deletion_costs(live_pods, deletable_pod_names, instances_by_pod),
        replicas=_compute_replicas(
            live_pods, retained_pods, deletable_pod_names, len(draining_pod_names), desired_replicas
        ),
    )


def _sort_least_busy_first(pods: Sequence[Pod], instances_by_pod: Mapping[str, Sequence[PodInstance]]) -> list[Pod]:
    return sorted(pods, key=lambda pod: (pod.ready, _count_in_flight(instances_by_pod[pod.name]), pod.name))


def _compute_replicas(
    live_pods: Sequence[Pod],
    retained_pods: Sequence[Pod],
    deletable_pod_names: set[str],
    draining_count: int,
    desired_replicas: int,
) -> int:
    """Return the replica count to set on the Deployment, given `deletable_pod_names`.

    New pods are started before any pod is deleted. The exception is unschedulable pods: they may need the node capacity
    that a deletion frees, so they are deleted too and requested again afterwards.

    For example, 2 replicas are desired, 1 pod is draining and 1 is deletable. The result is 4 until 2 retained pods
    exist and the ReplicaSet would choose the deletable pod, and then 3.
    """
    unschedulable_pod_names = {pod.name for pod in retained_pods if pod.unschedulable}
    if deletable_pod_names and unschedulable_pod_names:
        deleted_count = _count_deleted_first(live_pods, deletable_pod_names | unschedulable_pod_names)
        if deleted_count > len(unschedulable_pod_names):
            return len(live_pods) - deleted_count
    replicas = desired_replicas + draining_count + len(deletable_pod_names)
    if len(retained_pods) >= desired_replicas:
        replicas -= _count_deleted_first(live_pods, deletable_pod_names)
    return replicas


def _count_deleted_first(live_pods: Sequence[Pod], deletable_pod_names: set[str]) -> int:
    """Return how many of the deletable pods a ReplicaSet would delete before any other, given a low deletion cost."""
    deletion_order = sorted(live_pods, key=lambda pod: (*_deletion_rank(pod), pod.name not in deletable_pod_names))
    return sum(1 for _ in takewhile(lambda pod: pod.name in deletable_pod_names, deletion_order))


def _deletion_rank(pod: Pod) -> tuple[bool, bool, bool]:
    """Return the sort key by which a ReplicaSet orders pods for deletion before it compares costs."""
    return not pod.unschedulable, not pod.pending, pod.ready


def _compute_deletion_costs(
    live_pods: Sequence[Pod], deletable_pod_names: set[str], instances_by_pod: Mapping[str, Sequence[PodInstance]]
) -> Mapping[str, int]:
    """Return the new pod-deletion-cost annotation for each pod whose cost must change.

    A pod that has a negative cost but is no longer deletable is reset to 0.
    """
    undeletable_ranks = {_deletion_rank(pod) for pod in live_pods if pod.name not in deletable_pod_names}
    costs: dict[str, int] = {}
    for pod in _sort_least_busy_first(live_pods, instances_by_pod):
        if pod.name not in deletable_pod_names:
            if pod.deletion_cost is not None and pod.deletion_cost < DEFAULT_DELETION_COST:
                costs[pod.name] = DEFAULT_DELETION_COST
            continue
        cost = DELETABLE_POD_BASE_COST + _count_in_flight(instances_by_pod[pod.name])
        # A pod that is not ready needs a cost only to break a tie with a pod that must stay.
        if pod.deletion_cost != cost and (pod.ready or _deletion_rank(pod) in undeletable_ranks):
            costs[pod.name] = cost
    return costs


def _count_in_flight(instances: Sequence[PodInstance]) -> int:
    if not instances:
        return ASSUMED_IN_FLIGHT
    return min(ASSUMED_IN_FLIGHT, sum(instance.in_flight for instance in instances))


def _group_instances_by_pod(
    pods: Sequence[Pod], instances: Sequence[PodInstance]
) -> Mapping[str, Sequence[PodInstance]]:
    """Group instances by pod name, matching on the instance ID or else on an address unique to the pod."""
    instances_by_id_prefix: dict[str, list[PodInstance]] = defaultdict(list)
    instances_by_host: dict[str, list[PodInstance]] = defaultdict(list)
    for instance in instances:
        instances_by_id_prefix[strip_instance_suffix(instance.id)].append(instance)
        instances_by_host[instance.host].append(instance)
    address_counts = Counter(pod.address for pod in pods)
    instances_by_pod: dict[str, Sequence[PodInstance]] = {}
    for pod in pods:
        has_unique_address = pod.address != "" and address_counts[pod.address] == 1
        matches = instances_by_id_prefix[pod.name] or instances_by_id_prefix[instance_prefix_for_pod(pod.name)]
        if not matches and has_unique_address:
            matches = instances_by_host[pod.address]
        instances_by_pod[pod.name] = matches
    return instances_by_pod


def instance_prefix_for_pod(pod: str) -> str:
    """Return the prefix of the instance IDs in a pod, which is the pod name, truncated if it is too long."""
    return strip_instance_suffix(make_instance_id(pod, _SUFFIX_PLACEHOLDER))


def strip_instance_suffix(instance: str) -> str:
    """Return an instance ID without its random suffix, for comparison with `instance_prefix_for_pod`."""
    suffix_length = len(f"-{_SUFFIX_PLACEHOLDER}")
    return instance[:-suffix_length]

"""Direct mode: meshq scales Deployments, Argo Rollouts and StatefulSets itself, without KEDA or an HPA.

Only the leader among the server's replicas scales. An unknown decision changes nothing, and a stale one can only scale
up. Scale-ups are applied immediately. To scale down, the least busy instances are drained, and their pods are deleted
once they have finished their messages (see `meshq.core.scaling.deployment`). A failure is logged once and retried in
the next pass, without affecting other workloads.

The targets come from MeshServices (see `meshq.scaling.direct.mesh_services`) and from MESHQ_SIGNALS_DIRECT, which lists
Deployments and their topics: `shop/orders-v2=orders@2,shop/billing=billing@1`. Each service is in the namespace of its
Deployment. A topic is one major version of a service, and its signal holds the latest scaling decision for it.
"""

import asyncio
import logging
import re
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple, Protocol

from meshq.core.names import InvalidNameError, format_topic, parse_major, topic_name, validate_service_name
from meshq.core.scaling.deployment import (
    DeploymentScale,
    Pod,
    PodInstance,
    ScaleTarget,
    ScalingSteps,
    plan_scaling,
    plan_without_drain,
)
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, round_up
from meshq.interfaces import RegistryUnavailableError
from meshq.kube.api.errors import KubernetesApiError
from meshq.runtime.tasks import wait_for_event
from meshq.scaling.direct.drain_tracker import DrainTracker
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import SignalSource, resolve_topic

logger = logging.getLogger(__name__)
TARGET_FORMAT = "<namespace>/<deployment>=<service>@<major>"
_TARGET_PATTERN = re.compile(r"([^/=\s]+)/([^/=\s]+)=([^/=:@\s]+)@([^/=:\s]+)", re.ASCII)
_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", re.ASCII)
_MAX_NAME_LENGTH = 253


class ScalingState(StrEnum):
    """Whether meshq scales a workload. The states are ordered by how urgently they need the user's attention."""

    FAILED = "Failed"
    PENDING = "Pending"
    DELEGATED = "Delegated"
    """Another autoscaler, such as an HPA, targets the workload."""
    ACTIVE = "Active"


class Outcome(NamedTuple):
    """What direct scaling does with a workload, or why it cannot scale it."""

    state: ScalingState
    message: str


def parse_direct_target(text: str) -> ScaleTarget:
    """Parse one `namespace/deployment=service@major` entry of MESHQ_SIGNALS_DIRECT.

    Raises:
        ValueError: The entry is malformed.
    """
    match = _TARGET_PATTERN.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:120]!r} is not a valid scaling target: expected {TARGET_FORMAT}")
    namespace, deployment, service, major = match.groups()
    for name in (namespace, deployment):
        if len(name) > _MAX_NAME_LENGTH or _NAME_PATTERN.fullmatch(name) is None:
            raise ValueError(f"{name[:80]!r} is not a valid namespace or Deployment name")
    try:
        topic = topic_name(validate_service_name(service), parse_major(major))
    except InvalidNameError as error:
        raise ValueError(f"{text[:120]!r}: {error}") from error
    return ScaleTarget(namespace, deployment, topic)


def parse_targets(text: str) -> tuple[ScaleTarget, ...]:
    """Parse the comma-separated entries of MESHQ_SIGNALS_DIRECT.

    Raises:
        ValueError: An entry is malformed, or a Deployment is listed twice.
    """
    targets = tuple(parse_direct_target(part) for part in text.split(",") if part.strip())
    names = [f"{target.namespace}/{target.name}" for target in targets]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"{name} is listed twice, but a Deployment can be scaled by only one topic")
    return targets


class DeploymentApi(Protocol):
    """The Kubernetes operations that direct mode needs. Every method can raise `KubernetesApiError`."""

    async def get_scale(self, target: ScaleTarget) -> DeploymentScale: ...

    async def set_replicas(
        self, target: ScaleTarget, replicas: int, resource_version: str, *, dry_run: bool = False
    ) -> None:
        """Set the replica count. Fails if the workload's resource version is no longer `resource_version`."""

    async def list_pods(self, namespace: str, selector: str) -> Sequence[Pod]: ...

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None: ...

    async def list_autoscalers(self, target: ScaleTarget) -> Sequence[str]:
        """Return the kind and name of each other autoscaler that targets the workload."""


class DirectScaler:
    """A controller that reconciles workloads with the scaling decisions.

    Args:
        signals: The source of the decisions.
        cluster: The Kubernetes API.
        targets: The workloads to scale, each listed at most once.
        drains: Drains instances before their pods are deleted.
    """

    def __init__(
        self, signals: SignalSource, cluster: DeploymentApi, targets: Sequence[ScaleTarget], drains: DrainTracker
    ) -> None:
        self._signals = signals
        self._cluster = cluster
        self._explicit_targets = targets
        self._targets = {target.description: target for target in targets}
        """All workloads to scale. Here and below, the key is a text such as `Deployment shop/orders`."""
        self._drain_tracker = drains
        self._last_replicas: dict[str, int] = {}
        """The replica count of each workload after the last reconciliation pass."""
        self._outcomes: dict[str, Outcome] = {}
        self._changed_topics: set[str] = set()
        """The topics and services that have new scaling decisions since the last reconciliation pass."""
        self._change_event = asyncio.Event()

    def set_discovered_targets(self, targets: Sequence[ScaleTarget]) -> None:
        """Replace the workloads to scale in addition to the constructor's `targets`, which take precedence."""
        previous = self._targets
        self._targets = {target.description: target for target in (*targets, *self._explicit_targets)}
        self._last_replicas = {key: value for key, value in self._last_replicas.items() if key in self._targets}
        self._outcomes = {key: value for key, value in self._outcomes.items() if key in self._targets}
        for key in self._targets.keys() - previous.keys():
            self._on_change(self._targets[key].topic)

    def get_outcome(self, target: ScaleTarget) -> Outcome | None:
        """Return the result of the workload's last reconciliation, or None if there has been none."""
        return self._outcomes.get(target.description)

    async def run(self) -> None:
        """Reconcile every `SAMPLE_INTERVAL_SECONDS`, and immediately after each new decision, until cancelled."""
        unsubscribe = self._signals.on_change(self._on_change)
        try:
            while True:
                await self.reconcile()
                await wait_for_event(self._change_event, SAMPLE_INTERVAL_SECONDS)
        finally:
            unsubscribe()

    async def reconcile(self) -> None:
        """Run one reconciliation pass, which applies the scaling decisions to the workloads.

        If any topics have new decisions, the pass covers only their workloads and the workloads whose topic has no
        scaling signal. Otherwise it covers all workloads.
        """
        changed_topics = self._changed_topics
        self._changed_topics = set()
        self._change_event.clear()
        for key, listed_target in self._targets.items():
            if key not in self._targets:  # it was removed during this pass
                continue
            topic = resolve_topic(self._signals, listed_target.topic, listed_target.namespace)
            is_due = not changed_topics or topic in changed_topics or self._signals.get_signal(topic) is None
            if not is_due:
                continue
            try:
                outcome = await self._reconcile_target(listed_target._replace(topic=topic))
            except KubernetesApiError as error:
                message = f"failed to scale {key}: {error}; retrying every {SAMPLE_INTERVAL_SECONDS:g} s"
                outcome = Outcome(ScalingState.FAILED, message)
            if outcome is not None:
                self._record_outcome(listed_target, outcome)

    def _record_outcome(self, target: ScaleTarget, outcome: Outcome) -> None:
        """Store the outcome, and log it if it has changed."""
        if outcome == self.get_outcome(target):
            return
        self._outcomes[target.description] = outcome
        # A workload that is listed in MESHQ_SIGNALS_DIRECT should not have another autoscaler.
        is_conflict = outcome.state is ScalingState.DELEGATED and target in self._explicit_targets
        is_problem = is_conflict or outcome.state is ScalingState.FAILED
        logger.log(logging.WARNING if is_problem else logging.INFO, "%s", outcome.message)

    def _on_change(self, topic: str) -> None:
        service, _, _ = topic.partition(".")  # a target can follow a whole service instead of one major version
        self._changed_topics |= {topic, service}
        self._change_event.set()

    async def _reconcile_target(self, target: ScaleTarget) -> Outcome | None:
        """Apply the target's decision, or return None if there is none yet. Raises KubernetesApiError."""
        signal = self._signals.get_signal(target.topic)
        if signal is not None and signal.decision.desired is not None:
            desired_replicas = max(round_up(signal.decision.desired * target.share), target.reserved_replicas)
            may_only_scale_up = signal.may_only_scale_up
        elif signal is None and needs_first_start(self._signals, target.topic, only_from_zero=True):
            desired_replicas = 1
            may_only_scale_up = True
        else:
            return None
        scale = await self._cluster.get_scale(target)
        # `_scale_to` stores the count again only if it succeeds. After any other result, the next pass is therefore not
        # steady, and checks again for a competing autoscaler.
        expected_replicas = self._last_replicas.pop(target.description, None)
        is_steady = desired_replicas == scale.replicas == expected_replicas
        if not is_steady:
            autoscalers = ", ".join(await self._cluster.list_autoscalers(target))
            if autoscalers:
                message = f"{target.description} is scaled by {autoscalers}, so meshq does not scale it directly"
                return Outcome(ScalingState.DELEGATED, message)
        if expected_replicas not in (None, scale.replicas):
            logger.warning(
                "%s was scaled externally from %d to %d replicas", target.description, expected_replicas, scale.replicas
            )
        if not may_only_scale_up or desired_replicas > scale.replicas:
            await self._scale_to(target, scale, desired_replicas)
        topic = format_topic(target.topic)
        if signal is None:
            message = f"{target.description} keeps at least one replica until an instance registers as {topic}"
            return Outcome(ScalingState.PENDING, message)
        return Outcome(ScalingState.ACTIVE, f"meshq scales {target.description} by the load of {topic}")

    async def _scale_to(self, target: ScaleTarget, scale: DeploymentScale, desired_replicas: int) -> None:
        plan = await self._plan_scaling_steps(target, scale, desired_replicas)
        if plan.instances_to_drain:
            # A drain cannot be undone, so the pod would stay unready if Kubernetes then denied its removal.
            await self._cluster.set_replicas(target, scale.replicas, scale.resource_version, dry_run=True)
        for pod_instance in plan.instances_to_drain:
            await self._drain(target, pod_instance)
        for pod, cost in plan.deletion_costs.items():
            await self._cluster.set_deletion_cost(target.namespace, pod, cost)
        if plan.replicas != scale.replicas:
            await self._cluster.set_replicas(target, plan.replicas, scale.resource_version)
            logger.info(
                "scaled %s to %d replicas (previous=%d, topic=%s)",
                target.description,
                plan.replicas,
                scale.replicas,
                format_topic(target.topic),
            )
        self._last_replicas[target.description] = plan.replicas

    async def _plan_scaling_steps(
        self, target: ScaleTarget, scale: DeploymentScale, desired_replicas: int
    ) -> ScalingSteps:
        # A StatefulSet always deletes its last pod, whichever has drained. That pod drains when it is terminated.
        if target.kind == "StatefulSet":
            return plan_without_drain(desired_replicas)
        pod_instances = self._drain_tracker.refresh_pod_instances(target.topic)
        if desired_replicas >= scale.replicas and not any(instance.draining for instance in pod_instances):
            return plan_without_drain(desired_replicas)
        if not scale.selector:  # it would match every pod in the namespace
            raise KubernetesApiError("its status has no pod selector: is its controller running?")
        pods = await self._cluster.list_pods(target.namespace, scale.selector)
        return plan_scaling(pods, pod_instances, scale.replicas, desired_replicas)

    async def _drain(self, target: ScaleTarget, pod_instance: PodInstance) -> None:
        try:
            await self._drain_tracker.start_drain(target.topic, pod_instance)
        except RegistryUnavailableError as error:
            raise KubernetesApiError(
                f"failed to request a drain of instance {pod_instance.id}, so no pod is removed: {error}"
            ) from error
        logger.info(
            "scaling down %s: draining instance %s (in_flight=%d)",
            target.description,
            pod_instance.id,
            pod_instance.in_flight,
        )

"""Direct mode: meshq scales Deployments itself, without KEDA or an HPA.

Only the leader among the server's replicas scales. An unknown decision changes nothing, and a stale one can only scale
up. Scale-ups are applied immediately. To scale down, the least busy instances are drained, and their pods are deleted
once they have finished their messages (see `meshq.core.scaling.deployment`). A failure is logged once and retried in
the next pass, without affecting other Deployments.

MESHQ_SIGNALS_DIRECT lists the Deployments and their topics: `shop/orders-v2=orders.v2,shop/billing=billing.v1`.
"""

import asyncio
import logging
import re
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from meshq.core.names import InvalidNameError, parse_topic, validate_service_name
from meshq.core.scaling.deployment import (
    DeploymentScale,
    KubernetesApiError,
    Pod,
    PodInstance,
    ScalingSteps,
    plan_scaling,
    plan_without_drain,
)
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS
from meshq.interfaces import RegistryUnavailableError
from meshq.scaling.drain_tracker import DrainTracker
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import SignalSource
from meshq.tasks import wait_for_event

logger = logging.getLogger(__name__)
TARGET_FORMAT = "<namespace>/<deployment>=<service>.v<major>"
_TARGET_PATTERN = re.compile(r"([^/=\s]+)/([^/=\s]+)=([^/=:\s]+)(:.*)?", re.ASCII)
_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", re.ASCII)


class ScaledDeployment(NamedTuple):
    """A Deployment that meshq scales directly, and the topic that determines its replica count."""

    namespace: str
    deployment: str
    topic: str

    @property
    def name(self) -> str:
        return f"{self.namespace}/{self.deployment}"


def parse_target(text: str) -> ScaledDeployment:
    """Parse one `namespace/deployment=topic` entry of MESHQ_SIGNALS_DIRECT.

    Raises:
        ValueError: The entry is malformed.
    """
    match = _TARGET_PATTERN.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:120]!r} is not a valid scaling target: expected {TARGET_FORMAT}")
    namespace, deployment, topic, bounds_suffix = match.groups()
    for name in (namespace, deployment):
        if len(name) > 253 or _NAME_PATTERN.fullmatch(name) is None:
            raise ValueError(f"{name[:80]!r} is not a valid namespace or Deployment name")
    try:
        validate_service_name(parse_topic(topic)[0])
    except InvalidNameError as error:
        raise ValueError(f"{text[:120]!r}: {error}") from error
    if bounds_suffix:
        raise ValueError(
            f"{text[:120]!r}: remove {bounds_suffix[:20]!r}, and set scale.min and scale.max in the service's route policy "
            "(`meshq route set SERVICE --file FILE`)"
        )
    return ScaledDeployment(namespace, deployment, topic)


def parse_targets(text: str) -> tuple[ScaledDeployment, ...]:
    """Parse the comma-separated entries of MESHQ_SIGNALS_DIRECT.

    Raises:
        ValueError: An entry is malformed, or a Deployment is listed twice.
    """
    targets = tuple(parse_target(part) for part in text.split(",") if part.strip())
    names = [target.name for target in targets]
    duplicate_name = next((name for name in names if names.count(name) > 1), None)
    if duplicate_name is not None:
        raise ValueError(f"{duplicate_name} is listed twice, but a Deployment can be scaled by only one topic")
    return targets


class DeploymentApi(Protocol):
    """The Kubernetes operations that direct mode needs. Every method can raise `KubernetesApiError`."""

    async def get_scale(self, namespace: str, deployment: str) -> DeploymentScale: ...

    async def set_replicas(self, namespace: str, deployment: str, replicas: int, resource_version: str) -> None:
        """Set the replica count. Fails if the Deployment's resource version is no longer `resource_version`."""

    async def list_pods(self, namespace: str, selector: str) -> Sequence[Pod]: ...

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None: ...

    async def list_autoscalers(self, namespace: str, deployment: str) -> Sequence[str]:
        """Return the kind and name of each other autoscaler that targets the Deployment."""


class DirectScaler:
    """A controller that reconciles Deployments with the scaling decisions.

    Args:
        signals: The source of the decisions.
        cluster: The Kubernetes API.
        targets: The Deployments to scale, each listed at most once.
        drains: Drains instances before their pods are deleted.
    """

    def __init__(
        self, signals: SignalSource, cluster: DeploymentApi, targets: Sequence[ScaledDeployment], drains: DrainTracker
    ) -> None:
        self._signals = signals
        self._cluster = cluster
        self._targets = targets
        self._drain_tracker = drains
        self._last_replicas: dict[str, int] = {}
        """The replica count of each Deployment after the last reconciliation pass."""
        self._last_errors: dict[str, str] = {}
        """The last logged error of each Deployment."""
        self._changed_topics: set[str] = set()
        """The topics that have new scaling decisions since the last reconciliation pass."""
        self._change_event = asyncio.Event()

    async def find_conflicts(self) -> Sequence[str]:
        """Return an error message for each Deployment that another autoscaler targets.

        Raises:
            KubernetesApiError: The autoscalers could not be listed.
        """
        return [conflict for target in self._targets if (conflict := await self._find_conflict(target))]

    async def run(self) -> None:
        """Reconcile every 5 s, and immediately after each new decision, until cancelled."""
        unsubscribe = self._signals.on_change(self._on_change)
        try:
            while True:
                await self.reconcile()
                await wait_for_event(self._change_event, SAMPLE_INTERVAL_SECONDS)
        finally:
            unsubscribe()

    async def reconcile(self) -> None:
        """Run one reconciliation pass, which applies the scaling decisions to the Deployments.

        If any topics have new decisions, the pass covers only their Deployments and the Deployments whose topic has no
        scaling signal. Otherwise it covers all Deployments.
        """
        changed_topics, self._changed_topics = self._changed_topics, set()
        self._change_event.clear()
        for target in self._targets:
            if not self._signals.is_leader:
                self._last_replicas.clear()  # another leader may change the replica counts
            elif not changed_topics or target.topic in changed_topics or self._signals.get_signal(target.topic) is None:
                await self._reconcile_target(target)

    def _on_change(self, topic: str) -> None:
        self._changed_topics.add(topic)
        self._change_event.set()

    async def _reconcile_target(self, target: ScaledDeployment) -> None:
        signal = self._signals.get_signal(target.topic)
        try:
            if signal is None:
                if needs_first_start(self._signals, target.topic, only_from_zero=True):
                    await self._scale_to(target, 1, stale=True)
            elif signal.decision.desired is not None:
                await self._scale_to(target, signal.decision.desired, signal.decision.stale)
            else:
                return
        except KubernetesApiError as error:
            if self._last_errors.get(target.name) != str(error):
                self._last_errors[target.name] = str(error)
                logger.warning(
                    "failed to scale Deployment %s: %s; retrying every %g s",
                    target.name,
                    error,
                    SAMPLE_INTERVAL_SECONDS,
                )
        else:
            if self._last_errors.pop(target.name, None) is not None:
                logger.info("resumed scaling Deployment %s", target.name)

    async def _scale_to(self, target: ScaledDeployment, desired_replicas: int, stale: bool) -> None:
        scale = await self._cluster.get_scale(target.namespace, target.deployment)
        if stale and desired_replicas <= scale.replicas:
            return
        if scale.replicas != self._last_replicas.get(target.name):
            await self._on_external_change(target, scale.replicas)
        plan = await self._plan_scaling_steps(target, scale, desired_replicas)
        for pod_instance in plan.instances_to_drain:
            await self._drain(target, pod_instance)
        for pod, cost in plan.deletion_costs.items():
            await self._cluster.set_deletion_cost(target.namespace, pod, cost)
        if plan.replicas != scale.replicas:
            await self._cluster.set_replicas(target.namespace, target.deployment, plan.replicas, scale.resource_version)
            logger.info(
                "scaled Deployment %s to %d replicas (previous=%d, topic=%s)",
                target.name,
                plan.replicas,
                scale.replicas,
                target.topic,
            )
        self._last_replicas[target.name] = plan.replicas

    async def _plan_scaling_steps(
        self, target: ScaledDeployment, scale: DeploymentScale, desired_replicas: int
    ) -> ScalingSteps:
        pod_instances = self._drain_tracker.get_pod_instances(target.topic)
        if desired_replicas >= scale.replicas and not any(instance.draining for instance in pod_instances):
            return plan_without_drain(desired_replicas)
        pods = await self._cluster.list_pods(target.namespace, scale.selector)
        return plan_scaling(pods, pod_instances, scale.replicas, desired_replicas)

    async def _drain(self, target: ScaledDeployment, pod_instance: PodInstance) -> None:
        try:
            await self._drain_tracker.start_drain(target.topic, pod_instance)
        except RegistryUnavailableError as error:
            raise KubernetesApiError(
                f"failed to request a drain of instance {pod_instance.id}, so no pod is removed: {error}"
            ) from error
        logger.info(
            "scaling down Deployment %s: draining instance %s (in_flight=%d)",
            target.name,
            pod_instance.id,
            pod_instance.in_flight,
        )

    async def _on_external_change(self, target: ScaledDeployment, replicas: int) -> None:
        """Handle a Deployment whose replica count this scaler has not seen before, or did not set itself.

        A manual change is logged, and the caller then overwrites it.

        Raises:
            KubernetesApiError: Another autoscaler targets the Deployment, so the two would keep overwriting each other.
        """
        expected_replicas = self._last_replicas.pop(target.name, None)
        if conflict := await self._find_conflict(target):
            raise KubernetesApiError(conflict)
        if expected_replicas is not None:
            logger.warning(
                "Deployment %s was scaled externally from %d to %d replicas", target.name, expected_replicas, replicas
            )

    async def _find_conflict(self, target: ScaledDeployment) -> str:
        """Return an error message if another autoscaler targets the Deployment, otherwise an empty string."""
        autoscalers = ", ".join(await self._cluster.list_autoscalers(target.namespace, target.deployment))
        if not autoscalers:
            return ""
        return (
            f"{target.name} is already scaled by {autoscalers}, and two autoscalers would conflict: "
            f"delete that one, or remove {target.name} from MESHQ_SIGNALS_DIRECT"
        )

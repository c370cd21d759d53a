"""The direct mode: meshq scales Deployments itself, without KEDA or an HPA.

Only the leading replica of the server acts. Unknown figures change nothing, and with stale figures a Deployment can
only grow. More replicas are ordered at once. To remove replicas, the least busy instances are told to drain, and their
pods are deleted when they have finished their messages (meshq.core.scaling.deployment). A failure is logged once and
retried in the next pass; other Deployments are not affected.

MESHQ_SIGNALS_DIRECT lists the Deployments and their topics: `shop/orders-v2=orders.v2,shop/billing=billing.v1`.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from meshq.core.names import InvalidNameError, parse_topic, validate_service_name
from meshq.core.registry.instances import Instance, InstanceState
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
from meshq.interfaces import Clock, RegistryUnavailableError
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import SignalSource
from meshq.tasks import wait_for_event

log = logging.getLogger(__name__)
TARGET_FORMAT = "<namespace>/<deployment>=<service>.v<major>"
_TARGET_PATTERN = re.compile(r"([^/=\s]+)/([^/=\s]+)=([^/=:\s]+)(:.*)?", re.ASCII)
_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", re.ASCII)


class ScaledDeployment(NamedTuple):
    namespace: str
    deployment: str
    topic: str

    @property
    def name(self) -> str:
        return f"{self.namespace}/{self.deployment}"


def parse_target(text: str) -> ScaledDeployment:
    """Raises ValueError."""
    match = _TARGET_PATTERN.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:120]!r} is not a Deployment to scale: {TARGET_FORMAT}")
    namespace, deployment, topic, bounds = match.groups()
    for name in (namespace, deployment):
        if len(name) > 253 or _NAME_PATTERN.fullmatch(name) is None:
            raise ValueError(f"{name[:80]!r} is not a name of a namespace or Deployment")
    try:
        validate_service_name(parse_topic(topic)[0])
    except InvalidNameError as error:
        raise ValueError(f"{text[:120]!r}: {error}") from error
    if bounds:
        raise ValueError(
            f"{text[:120]!r}: remove {bounds[:20]!r}, and set scale.min and scale.max in the service's route policy "
            "(`meshq route set SERVICE --file FILE`)"
        )
    return ScaledDeployment(namespace, deployment, topic)


def parse_targets(text: str) -> tuple[ScaledDeployment, ...]:
    """Parses a comma-separated list. Raises ValueError for a malformed target or a Deployment that is named twice."""
    targets = tuple(parse_target(part) for part in text.split(",") if part.strip())
    names = [target.name for target in targets]
    duplicate = next((name for name in names if names.count(name) > 1), None)
    if duplicate is not None:
        raise ValueError(f"{duplicate} is named twice, but only one topic can decide on the replicas of a Deployment")
    return targets


class DeploymentApi(Protocol):
    """Every method may raise KubernetesApiError."""

    async def get_scale(self, namespace: str, deployment: str) -> DeploymentScale: ...

    async def set_replicas(self, namespace: str, deployment: str, replicas: int, resource_version: str) -> None:
        """Also raises KubernetesApiError if the Deployment's resource version is no longer `resource_version`."""

    async def list_pods(self, namespace: str, selector: str) -> Sequence[Pod]: ...

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None: ...

    async def list_autoscalers(self, namespace: str, deployment: str) -> Sequence[str]:
        """The other scalers of the Deployment, by kind and name."""


class DirectScaler:
    """`targets` must name each Deployment at most once."""

    def __init__(
        self, signals: SignalSource, cluster: DeploymentApi, targets: Sequence[ScaledDeployment], drains: "DrainTracker"
    ) -> None:
        self._signals = signals
        self._cluster = cluster
        self._targets = targets
        self._drains = drains
        self._last_replicas: dict[str, int] = {}
        """Deployment -> its replicas after the last pass."""
        self._last_errors: dict[str, str] = {}
        """Deployment -> the last logged fault."""
        self._changed_topics: set[str] = set()
        """Topics with new decisions since the last pass."""
        self._change_event = asyncio.Event()

    async def find_conflicts(self) -> Sequence[str]:
        """The startup check: one message for each Deployment that another program scales. Raises KubernetesApiError."""
        return [conflict for target in self._targets if (conflict := await self._find_conflict(target))]

    async def run(self) -> None:
        """Runs until it is cancelled: a pass every 5 s, and one at once for topics with new decisions."""
        unsubscribe = self._signals.on_change(self._on_change)
        try:
            while True:
                await self.reconcile()
                await wait_for_event(self._change_event, SAMPLE_INTERVAL_SECONDS)
        finally:
            unsubscribe()

    async def reconcile(self) -> None:
        """One pass over all targets, or only over those with new decisions or no signal, if any decision is new."""
        changed, self._changed_topics = self._changed_topics, set()
        self._change_event.clear()
        for target in self._targets:
            if not self._signals.is_leader:
                self._last_replicas.clear()  # another leader may change them
            elif not changed or target.topic in changed or self._signals.get_signal(target.topic) is None:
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
                log.warning(
                    "%s cannot be scaled: %s; trying again every %g s", target.name, error, SAMPLE_INTERVAL_SECONDS
                )
        else:
            if self._last_errors.pop(target.name, None) is not None:
                log.info("%s is scaled again", target.name)

    async def _scale_to(self, target: ScaledDeployment, desired: int, stale: bool) -> None:
        scale = await self._cluster.get_scale(target.namespace, target.deployment)
        if stale and desired <= scale.replicas:
            return
        if scale.replicas != self._last_replicas.get(target.name):
            await self._on_external_change(target, scale.replicas)
        plan = await self._plan(target, scale, desired)
        for pod_instance in plan.to_drain:
            await self._drain(target, pod_instance)
        for pod, cost in plan.deletion_costs.items():
            await self._cluster.set_deletion_cost(target.namespace, pod, cost)
        if plan.replicas != scale.replicas:
            await self._cluster.set_replicas(target.namespace, target.deployment, plan.replicas, scale.resource_version)
            log.info("%s: %d replicas, there were %d (%s)", target.name, plan.replicas, scale.replicas, target.topic)
        self._last_replicas[target.name] = plan.replicas

    async def _plan(self, target: ScaledDeployment, scale: DeploymentScale, desired: int) -> ScalingSteps:
        pod_instances = self._drains.get_pod_instances(target.topic)
        if desired >= scale.replicas and not any(instance.draining for instance in pod_instances):
            return plan_without_drain(desired)
        pods = await self._cluster.list_pods(target.namespace, scale.selector)
        return plan_scaling(pods, pod_instances, scale.replicas, desired)

    async def _drain(self, target: ScaledDeployment, pod_instance: PodInstance) -> None:
        try:
            await self._drains.start_drain(target.topic, pod_instance)
        except RegistryUnavailableError as error:
            raise KubernetesApiError(
                f"{pod_instance.id} cannot be told to drain, so no pod is removed: {error}"
            ) from error
        log.info(
            "%s: %s was told to drain, with %d messages in flight", target.name, pod_instance.id, pod_instance.in_flight
        )

    async def _on_external_change(self, target: ScaledDeployment, replicas: int) -> None:
        """Handles a replica count that is new or was changed from outside. A person's change is undone; another scaler
        raises KubernetesApiError, because it would keep changing the count.
        """
        expected = self._last_replicas.pop(target.name, None)
        if conflict := await self._find_conflict(target):
            raise KubernetesApiError(conflict)
        if expected is not None:
            log.warning("another program or person changed %s from %d to %d replicas", target.name, expected, replicas)

    async def _find_conflict(self, target: ScaledDeployment) -> str:
        """The message for a Deployment that another program scales; "" if there is no such program."""
        autoscalers = ", ".join(await self._cluster.list_autoscalers(target.namespace, target.deployment))
        if not autoscalers:
            return ""
        return (
            f"{target.name} is scaled by {autoscalers} already, and two would undo each other's work: delete that one, or take "
            f"{target.name} out of the direct mode"
        )


DRAIN_TIMEOUT_SECONDS = 21 * 60.0
"""Seconds that an instance may drain: the 20 min that an app may spend on a message, plus 1 min to hear of the end."""


@dataclass(slots=True)
class _DrainProgress:
    started_at: float
    """When the instance was told to drain, or was first seen draining."""
    first_heartbeat_ms: int | None = None
    """The time of the instance's latest renewal when it was first seen draining."""
    overdue_logged: bool = False
    """Whether the overdue drain has been logged."""

    def is_done(self, instance: Instance, now: float) -> bool:
        """Call this at each pass. A drain is done when a later renewal reports no message in flight, or it is overdue."""
        in_flight = instance.load.in_flight
        if self.first_heartbeat_ms is None and instance.state is InstanceState.DRAINING:
            self.first_heartbeat_ms = instance.last_seen_ms
        if now - self.started_at < DRAIN_TIMEOUT_SECONDS:
            return (
                self.first_heartbeat_ms is not None
                and instance.last_seen_ms > self.first_heartbeat_ms
                and not in_flight
            )
        if in_flight and not self.overdue_logged:
            self.overdue_logged = True
            log.warning(
                "%s has had %d messages in flight for %g min since it was told to drain: its pod is removed, and other replicas handle them again",
                instance.id,
                in_flight,
                DRAIN_TIMEOUT_SECONDS / 60,
            )
        return True


@dataclass(slots=True)
class DrainTracker:
    """Tracks the draining instances of each topic. In-flight counts arrive with renewals, so only a renewal after the
    drain command counts. The registry records these commands, so a new leader can take over.

    `instances(topic)` returns the last known instances. `request_drain(service, instance)` returns False if there is no
    such instance, and raises RegistryUnavailableError.
    """

    get_instances: Callable[[str], Sequence[Instance]]
    request_drain: Callable[[str, str], Awaitable[bool]]
    clock: Clock
    _drains: dict[str, dict[tuple[str, int], _DrainProgress]] = field(default_factory=dict)
    """Topic -> id and generation of an instance -> its drain."""

    def get_pod_instances(self, topic: str) -> list[PodInstance]:
        previous, now = self._drains.get(topic, {}), self.clock.monotonic()
        drains = self._drains[topic] = {}
        pod_instances = []
        for instance in self.get_instances(topic):
            if instance.state is InstanceState.DOWN:
                continue
            key = instance.id, instance.generation
            if key in previous or instance.commands.drain or instance.state is InstanceState.DRAINING:
                drains[key] = previous.get(key) or _DrainProgress(now)
            host = instance.address.rpartition(":")[0].strip("[]")
            is_drained = key in drains and drains[key].is_done(instance, now)
            pod_instances.append(
                PodInstance(instance.service, instance.id, host, instance.load.in_flight, key in drains, is_drained)
            )
        return pod_instances

    async def start_drain(self, topic: str, pod_instance: PodInstance) -> None:
        now = self.clock.monotonic()
        if await self.request_drain(pod_instance.service, pod_instance.id):
            for instance in self.get_instances(topic):
                if instance.id == pod_instance.id:
                    self._drains[topic][instance.id, instance.generation] = _DrainProgress(now)

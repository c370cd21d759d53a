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

from meshq.core.names import BadName, check_service, parse_topic
from meshq.core.registry.instances import Instance, State
from meshq.core.scaling.deployment import ClusterFault, Occupant, Pod, Scale, ScalingSteps, planned, straight
from meshq.core.scaling.model import EVERY
from meshq.interfaces import Clock, RegistryAway
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.signals import Signals
from meshq.tasks import happens

log = logging.getLogger(__name__)
FORM = "<namespace>/<deployment>=<service>.v<major>"
_TARGET = re.compile(r"([^/=\s]+)/([^/=\s]+)=([^/=:\s]+)(:.*)?", re.ASCII)
_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", re.ASCII)


class ScaledDeployment(NamedTuple):
    namespace: str
    deployment: str
    topic: str

    @property
    def name(self) -> str:
        return f"{self.namespace}/{self.deployment}"


def parse_target(text: str) -> ScaledDeployment:
    """Raises ValueError."""
    match = _TARGET.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:120]!r} is not a Deployment to scale: {FORM}")
    namespace, deployment, topic, bounds = match.groups()
    for name in (namespace, deployment):
        if len(name) > 253 or _NAME.fullmatch(name) is None:
            raise ValueError(f"{name[:80]!r} is not a name of a namespace or Deployment")
    try:
        check_service(parse_topic(topic)[0])
    except BadName as error:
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
    twice = next((name for name in names if names.count(name) > 1), None)
    if twice is not None:
        raise ValueError(f"{twice} is named twice, but only one topic can decide on the replicas of a Deployment")
    return targets


class DeploymentApi(Protocol):
    """Every method may raise ClusterFault."""

    async def scale(self, namespace: str, deployment: str) -> Scale: ...

    async def set_replicas(self, namespace: str, deployment: str, replicas: int, version: str) -> None:
        """Also raises ClusterFault if the Deployment's resource version is no longer `version`."""

    async def pods(self, namespace: str, selector: str) -> Sequence[Pod]: ...

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None: ...

    async def scalers(self, namespace: str, deployment: str) -> Sequence[str]:
        """The other scalers of the Deployment, by kind and name."""


class DirectScaler:
    """`targets` must name each Deployment at most once."""

    def __init__(
        self, signals: Signals, cluster: DeploymentApi, targets: Sequence[ScaledDeployment], drains: "Drains"
    ) -> None:
        self._signals = signals
        self._cluster = cluster
        self._targets = targets
        self._drains = drains
        self._ordered: dict[str, int] = {}
        """Deployment -> its replicas after the last pass."""
        self._faults: dict[str, str] = {}
        """Deployment -> the last logged fault."""
        self._changed: set[str] = set()
        """Topics with new decisions since the last pass."""
        self._called = asyncio.Event()

    async def conflicts(self) -> Sequence[str]:
        """The startup check: one message for each Deployment that another program scales. Raises ClusterFault."""
        return [conflict for target in self._targets if (conflict := await self._conflict(target))]

    async def run(self) -> None:
        """Runs until it is cancelled: a pass every 5 s, and one at once for topics with new decisions."""
        end = self._signals.on_change(self._call)
        try:
            while True:
                await self.look()
                await happens(self._called, EVERY)
        finally:
            end()

    async def look(self) -> None:
        """One pass over all targets, or only over those with new decisions or no signal, if any decision is new."""
        changed, self._changed = self._changed, set()
        self._called.clear()
        for target in self._targets:
            if not self._signals.leading:
                self._ordered.clear()  # another leader may change them
            elif not changed or target.topic in changed or self._signals.of_topic(target.topic) is None:
                await self._follow(target)

    def _call(self, topic: str) -> None:
        self._changed.add(topic)
        self._called.set()

    async def _follow(self, target: ScaledDeployment) -> None:
        signal = self._signals.of_topic(target.topic)
        try:
            if signal is None:
                if needs_first_start(self._signals, target.topic, only_from_zero=True):
                    await self._bring(target, 1, stale=True)
            elif signal.decision.desired is not None:
                await self._bring(target, signal.decision.desired, signal.decision.stale)
            else:
                return
        except ClusterFault as fault:
            if self._faults.get(target.name) != str(fault):
                self._faults[target.name] = str(fault)
                log.warning("%s cannot be scaled: %s; trying again every %g s", target.name, fault, EVERY)
        else:
            if self._faults.pop(target.name, None) is not None:
                log.info("%s is scaled again", target.name)

    async def _bring(self, target: ScaledDeployment, desired: int, stale: bool) -> None:
        scale = await self._cluster.scale(target.namespace, target.deployment)
        if stale and desired <= scale.replicas:
            return
        if scale.replicas != self._ordered.get(target.name):
            await self._was_changed(target, scale.replicas)
        plan = await self._plan(target, scale, desired)
        for occupant in plan.drain:
            await self._drain(target, occupant)
        for pod, cost in plan.costs.items():
            await self._cluster.set_deletion_cost(target.namespace, pod, cost)
        if plan.replicas != scale.replicas:
            await self._cluster.set_replicas(target.namespace, target.deployment, plan.replicas, scale.version)
            log.info("%s: %d replicas, there were %d (%s)", target.name, plan.replicas, scale.replicas, target.topic)
        self._ordered[target.name] = plan.replicas

    async def _plan(self, target: ScaledDeployment, scale: Scale, desired: int) -> ScalingSteps:
        occupants = self._drains.occupants(target.topic)
        if desired >= scale.replicas and not any(each.drains for each in occupants):
            return straight(desired)
        pods = await self._cluster.pods(target.namespace, scale.selector)
        return planned(pods, occupants, scale.replicas, desired)

    async def _drain(self, target: ScaledDeployment, occupant: Occupant) -> None:
        try:
            await self._drains.order(target.topic, occupant)
        except RegistryAway as away:
            raise ClusterFault(f"{occupant.id} cannot be told to drain, so no pod is removed: {away}") from away
        log.info("%s: %s was told to drain, with %d messages in flight", target.name, occupant.id, occupant.in_flight)

    async def _was_changed(self, target: ScaledDeployment, replicas: int) -> None:
        """Handles a replica count that is new or was changed from outside. A person's change is undone; another scaler
        raises ClusterFault, because it would keep changing the count.
        """
        known = self._ordered.pop(target.name, None)
        if conflict := await self._conflict(target):
            raise ClusterFault(conflict)
        if known is not None:
            log.warning("another program or person changed %s from %d to %d replicas", target.name, known, replicas)

    async def _conflict(self, target: ScaledDeployment) -> str:
        """The message for a Deployment that another program scales; "" if there is no such program."""
        others = ", ".join(await self._cluster.scalers(target.namespace, target.deployment))
        if not others:
            return ""
        return (
            f"{target.name} is scaled by {others} already, and two would undo each other's work: delete that one, or take "
            f"{target.name} out of the direct mode"
        )


PATIENCE = 21 * 60.0
"""Seconds that an instance may drain: the 20 min that an app may spend on a message, plus 1 min to hear of the end."""


@dataclass(slots=True)
class _Drain:
    since: float
    """When the instance was told to drain, or was first seen draining."""
    renewed_ms: int | None = None
    """The time of the instance's latest renewal when it was first seen draining."""
    said: bool = False
    """Whether the overdue drain has been logged."""

    def is_done(self, instance: Instance, now: float) -> bool:
        """Call this at each pass. A drain is done when a later renewal reports no message in flight, or it is overdue."""
        in_flight = instance.load.in_flight
        if self.renewed_ms is None and instance.state is State.DRAINING:
            self.renewed_ms = instance.last_seen_ms
        if now - self.since < PATIENCE:
            return self.renewed_ms is not None and instance.last_seen_ms > self.renewed_ms and not in_flight
        if in_flight and not self.said:
            self.said = True
            log.warning(
                "%s has had %d messages in flight for %g min since it was told to drain: its pod is removed, and other replicas handle them again",
                instance.id,
                in_flight,
                PATIENCE / 60,
            )
        return True


@dataclass(slots=True)
class Drains:
    """Tracks the draining instances of each topic. In-flight counts arrive with renewals, so only a renewal after the
    drain command counts. The registry records these commands, so a new leader can take over.

    `instances(topic)` returns the last known instances. `order_drain(service, instance)` returns False if there is no
    such instance, and raises RegistryAway.
    """

    instances: Callable[[str], Sequence[Instance]]
    order_drain: Callable[[str, str], Awaitable[bool]]
    clock: Clock
    _drains: dict[str, dict[tuple[str, int], _Drain]] = field(default_factory=dict)
    """Topic -> id and generation of an instance -> its drain."""

    def occupants(self, topic: str) -> list[Occupant]:
        before, now = self._drains.get(topic, {}), self.clock.monotonic()
        drains = self._drains[topic] = {}
        found = []
        for instance in self.instances(topic):
            if instance.state is State.DOWN:
                continue
            key = instance.id, instance.generation
            if key in before or instance.commands.drain or instance.state is State.DRAINING:
                drains[key] = before.get(key) or _Drain(now)
            host = instance.address.rpartition(":")[0].strip("[]")
            done = key in drains and drains[key].is_done(instance, now)
            found.append(Occupant(instance.service, instance.id, host, instance.load.in_flight, key in drains, done))
        return found

    async def order(self, topic: str, occupant: Occupant) -> None:
        now = self.clock.monotonic()
        if await self.order_drain(occupant.service, occupant.id):
            for instance in self.instances(topic):
                if instance.id == occupant.id:
                    self._drains[topic][instance.id, instance.generation] = _Drain(now)

"""Drains instances before direct mode deletes their pods, and detects when a drain is complete.

In direct mode, meshq scales a Deployment itself. Its reconciliation pass reads the drain states with
`get_pod_instances`, and then calls `start_drain` for surplus instances, which finish their messages and take no more.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.scaling.deployment import PodInstance
from meshq.interfaces import Clock

logger = logging.getLogger(__name__)


DRAIN_TIMEOUT_SECONDS = 21 * 60.0
"""Maximum drain time: the 20 min that an app can spend on a request-reply call, plus 1 min to report completion.

The limit keeps an endless stream from blocking a scale-down. A longer job continues in the terminating pod, whose grace
period the sidecar injector has extended.
"""


@dataclass(slots=True)
class _DrainProgress:
    started_at: float
    """Time at which the drain was requested, or the instance was first seen draining."""
    first_heartbeat_ms: int | None = None
    """The timestamp of the instance's most recent heartbeat at the moment when it was first seen draining."""
    is_timeout_logged: bool = False
    """Whether the warning that this drain timed out has already been logged."""

    def advance(self, instance: Instance, now: float) -> bool:
        """Record the instance's latest state, and return whether the drain has finished or timed out.

        It has finished when a heartbeat newer than `first_heartbeat_ms` reports no messages in flight.
        """
        in_flight = instance.load.in_flight
        if self.first_heartbeat_ms is None and instance.state is InstanceState.DRAINING:
            self.first_heartbeat_ms = instance.last_seen_ms
        if now - self.started_at < DRAIN_TIMEOUT_SECONDS:
            return (
                self.first_heartbeat_ms is not None
                and instance.last_seen_ms > self.first_heartbeat_ms
                and not in_flight
            )
        if in_flight and not self.is_timeout_logged:
            self.is_timeout_logged = True
            logger.warning(
                "drain of instance %s timed out with %d messages in flight after %g min; "
                "removing its pod, and the messages can still finish within its termination grace period",
                instance.id,
                in_flight,
                DRAIN_TIMEOUT_SECONDS / 60,
            )
        return True


@dataclass(slots=True)
class DrainTracker:
    """Requests drains and tracks the draining instances of each topic.

    In-flight counts arrive with heartbeats, so only a heartbeat sent after the drain began can show that it is
    complete. Drain commands are stored in the registry, so a new leader can take over.

    Attributes:
        get_instances: Returns the last known instances of a topic.
        request_drain: Takes a service and an instance ID. Returns False if the instance does not exist, and can raise
            `RegistryUnavailableError`.
        clock: Source of monotonic time.
    """

    get_instances: Callable[[str], Sequence[Instance]]
    request_drain: Callable[[str, str], Awaitable[bool]]
    clock: Clock
    _drains: dict[str, dict[tuple[str, int], _DrainProgress]] = field(default_factory=dict)
    """Drain progress by topic and (instance ID, registration generation)."""

    def get_pod_instances(self, topic: str) -> list[PodInstance]:
        """Update the drains of a topic (one major version of a service), and return its instances with their states.

        This starts tracking drains that were requested elsewhere, and forgets those of instances that are gone.
        """
        previous_drains = self._drains.get(topic, {})
        now = self.clock.monotonic()
        drains: dict[tuple[str, int], _DrainProgress] = {}
        pod_instances = []
        for instance in self.get_instances(topic):
            if instance.state is InstanceState.DOWN:
                continue
            key = instance.id, instance.generation
            if key in previous_drains or instance.commands.drain or instance.state is InstanceState.DRAINING:
                drains[key] = previous_drains.get(key) or _DrainProgress(now)
            host = instance.address.rpartition(":")[0].strip("[]")
            is_drained = key in drains and drains[key].advance(instance, now)
            pod_instances.append(
                PodInstance(
                    service=instance.service,
                    id=instance.id,
                    host=host,
                    in_flight=instance.load.in_flight,
                    draining=key in drains,
                    drained=is_drained,
                )
            )
        self._drains[topic] = drains
        return pod_instances

    async def start_drain(self, topic: str, pod_instance: PodInstance) -> None:
        now = self.clock.monotonic()
        if await self.request_drain(pod_instance.service, pod_instance.id):
            for instance in self.get_instances(topic):
                if instance.id == pod_instance.id:
                    self._drains[topic][instance.id, instance.generation] = _DrainProgress(now)

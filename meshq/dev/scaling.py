"""Starts and ends replicas of apps with `scale`, by the scaling signals of their topics."""

import asyncio
from collections.abc import Sequence
from typing import Any

from meshq.core import names, topology
from meshq.core.instances import Instance, State
from meshq.core.known_subscriptions import Known
from meshq.core.subscriptions import Mode, declarations
from meshq.core.topology import Topology
from meshq.dev import checks
from meshq.dev.output import RUNNER, Output
from meshq.dev.plan import PlannedReplica, Scaled
from meshq.dev.replica import Replica, Replicas
from meshq.ports import Broker, Registry, RegistryAway
from meshq.scaling.figures import Signals
from meshq.settings import BadSettings, Settings
from meshq.tasks import Tasks, in_time
from meshq_sidecar.api.listening import PortTaken

END_SECONDS = 25.0
"""Seconds for an app to end after SIGTERM, when it has finished its messages."""


class ReplicaScaler:
    """Call `start`, later `close`. After `close` no replica starts, and the caller must end those that were leaving."""

    def __init__(self, apps: Sequence[Scaled], replicas: Replicas, signals: Signals, output: Output) -> None:
        self._apps = {app.topic: app for app in apps}
        self._replicas = replicas
        self._signals = signals
        self._output = output
        self._refused: dict[str, str] = {}
        """Label -> the last fault that was shown for a replica that could not be started."""
        self._tasks = Tasks()
        self._closed = False

    def start(self) -> None:
        self._end = self._signals.on_change(self._on_change)
        for app in self._apps.values():
            self._look(app)

    async def close(self) -> None:
        if not self._closed:
            self._end()
        self._closed = True
        await self._tasks.close()

    def about(self) -> list[dict[str, Any]]:
        return [self._about(app) for app in self._apps.values()]

    def _about(self, app: Scaled) -> dict[str, Any]:
        signal = self._signals.of_topic(app.topic)
        there = self._replicas.of(app.units[0].index)
        return {
            "name": app.name,
            "topic": app.topic,
            "min": app.policy.min,
            "max": app.policy.max,
            "replicas": sum(not replica.leaving for replica in there),
            "leaving": sum(replica.leaving for replica in there),
            "desired": None if signal is None else signal.decision.desired,
            "reason": "nothing is known yet" if signal is None else signal.decision.reason,
        }

    def _on_change(self, topic: str) -> None:
        if (app := self._apps.get(topic)) is not None:
            self._look(app)

    def _look(self, app: Scaled) -> None:
        signal = self._signals.of_topic(app.topic)
        if self._closed or signal is None or signal.decision.desired is None:
            return
        there = self._replicas.of(app.units[0].index)
        staying = [replica for replica in there if not replica.leaving]
        wanted = min(max(signal.decision.desired, app.policy.min), app.policy.max)
        if wanted > len(staying):
            held = {replica.label for replica in there}
            free = [unit for unit in app.units if unit.label not in held]
            added = [self._add(unit) for unit in free[: wanted - len(staying)]]
            self._say(app, len(staying), len(staying) + sum(added), signal.decision.reason)
        elif wanted < len(staying):
            for replica in victims(staying, len(staying) - wanted):
                replica.leaving = True
                self._tasks.start(self._take_out(app, replica), f"end {replica.label}")
            self._say(app, len(staying), wanted, signal.decision.reason)

    def _say(self, app: Scaled, before: int, after: int, reason: str) -> None:
        if before != after:
            self._output.said(RUNNER, f"{app.name}: {before} -> {after} replicas: {reason}")

    def _add(self, unit: PlannedReplica) -> bool:
        """Returns whether the replica is being started. If not, the next decision tries again."""
        if taken := checks.taken_ports([unit]):
            self._refuse(unit, "; ".join(taken))
            return False
        try:
            replica = self._replicas.add(unit)
        except (BadSettings, ValueError, OSError) as error:
            self._refuse(unit, str(error))
            return False
        self._tasks.start(self._bring_up(replica), f"start {unit.label}")
        return True

    async def _bring_up(self, replica: Replica) -> None:
        try:
            await replica.start_sidecar()
        except (PortTaken, OSError) as error:
            self._refuse(replica.unit, str(error))
            await self._replicas.remove(replica)
            return
        self._refused.pop(replica.label, None)
        if not replica.leaving:
            replica.start_app()

    def _refuse(self, unit: PlannedReplica, fault: str) -> None:
        if self._refused.get(unit.label) != fault:
            self._output.said(unit.label, f"cannot be started: {fault}", wrong=True)
        self._refused[unit.label] = fault

    async def _take_out(self, app: Scaled, replica: Replica) -> None:
        await replica.drain()
        if not await in_time(replica.terminate(), END_SECONDS):
            self._output.said(replica.label, f"still runs {END_SECONDS:g} s after SIGTERM, and is killed", wrong=True)
            await replica.kill()
        await self._replicas.remove(replica)
        self._output.said(replica.label, "ended: it is not needed any more")
        self._look(app)  # its ports are free again


def victims(staying: Sequence[Replica], count: int) -> list[Replica]:
    """The replicas to end: the least busy first, then the youngest. The replica with the shared ports goes last. `staying`
    has the oldest first.
    """
    youngest_first = reversed(staying)
    return sorted(youngest_first, key=lambda each: (bool(each.unit.shared_ports), each.sidecar.in_flight))[:count]


AGAIN_AFTER = 0.5
"""Seconds between retries while a server is unreachable."""
ITS_ID = "scaled-to-zero"
"""The id of an instance that is registered for a moment, to make the topic known."""


class Asleep:
    """An app that may have zero replicas from the start. Its topics and queues are declared here instead of by its
    sidecars, so that messages wait for the first replica. `settings` are those of any of its sidecars."""

    def __init__(self, label: str, settings: Settings, broker: Broker, registry: Registry) -> None:
        self.label = label
        self.ready = False
        self.why_not = "its queues are being made"
        self._settings = settings
        self._broker = broker
        self._registry = registry

    async def run(self) -> None:
        """Returns when the app is ready, however long the servers are unreachable."""
        wanted = queues(self._settings)
        while why_not := await self._prepare(wanted):
            self.why_not = why_not
            await asyncio.sleep(AGAIN_AFTER)
        self.ready, self.why_not = True, ""

    async def _prepare(self, wanted: Topology) -> str:
        """Returns the reason if it failed."""
        await self._broker.declare(wanted)
        state = self._broker.state
        if not state.consuming or state.fault:
            return state.fault or "the connection to the broker is not ready"
        try:
            await self._make_known()
        except RegistryAway as away:
            return f"the registry is away: {away}"
        return ""

    async def _make_known(self) -> None:
        """Registers the subscriptions and the version, because while a major version has no instance, selectors are
        matched against the version that was ready last.
        """
        service, version = self._settings.service, self._settings.service_version
        wanted = [each for each in self._settings.subscribe if each.mode is not Mode.BROADCAST]
        held = [Known(version.major, each, by_app=False) for each in wanted]
        await self._registry.subscriptions(service, held)
        known = (await self._registry.snapshot()).services.get(service)
        if known is not None and all(known.majors.get(major) == version for major in self._settings.majors_of_link):
            return
        instance = Instance(service, ITS_ID, version, self._settings.majors_of_link, State.READY)
        generation = await self._registry.register(instance)
        await self._registry.deregister(service, ITS_ID, generation)


def queues(settings: Settings) -> Topology:
    """The queues for the app's calls, messages, results and events, and the shared ones."""
    service = settings.service
    own = names.topic(service, settings.service_version.major)
    topics = [names.topic(service, major) for major in settings.majors_of_link]
    parts = [topology.shared()]
    if settings.durable:
        parts += [topology.results(service), topology.dead(own)]
        parts += [topology.service(topic, settings.ordered) for topic in topics]
    else:
        parts += map(topology.calls, topics)
    parts += [topology.log(event.topic) for event in settings.log_events]
    # Only running instances get broadcasts.
    parts += [declarations(each, own, "") for each in settings.subscribe if each.mode is not Mode.BROADCAST]
    return sum(parts, Topology())

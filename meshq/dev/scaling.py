"""Starts and ends replicas of apps with `scale`, by the scaling signals of their topics."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from meshq.dev import checks
from meshq.dev.output import RUNNER, Output
from meshq.dev.plan import PlannedReplica, Scaled
from meshq.dev.replica import Replica, Replicas
from meshq.scaling.signals import Signals
from meshq.settings import BadSettings
from meshq.tasks import Tasks, in_time
from meshq_sidecar.api.listeners import PortTaken

END_SECONDS = 25.0
"""Seconds for an app to end after SIGTERM, when it has finished its messages."""
STOP_WAIT_SECONDS = 5.0
"""Seconds that `release` waits for a replica to stop. An app that ignores SIGTERM must not delay the mesh longer."""


class ReplicaScaler:
    """Call `start`, later `close`. After `close` no replica starts, and the caller must end those that were leaving."""

    def __init__(self, apps: Sequence[Scaled], replicas: Replicas, signals: Signals, output: Output) -> None:
        self._apps = {app.topic: app for app in apps}
        self._replicas = replicas
        self._signals = signals
        self._output = output
        self._refused: dict[str, str] = {}
        """Label -> the last fault that was shown for a replica that could not be started."""
        self._subscribing = {replica.unit.index for replica in replicas.all if replica.unit.starts_to_subscribe}
        """Indexes of the apps that keep one replica until `release`."""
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

    async def release(self, replica: Replica, activate: Callable[[str], None]) -> None:
        """Hand a replica that was started to subscribe over to the scaling signal, and stop it now if it has no work.

        Args:
            replica: The replica, whose app has subscribed.
            activate: Called with the app's topic if the replica has received messages, which the signal may not show
                yet.
        """
        (app,) = (app for app in self._apps.values() if replica.unit in app.units)
        self._subscribing.discard(replica.unit.index)
        if replica.sidecar.has_received_messages:
            activate(app.topic)
            return
        signal = self._signals.of_topic(app.topic)
        if self._closed or replica.leaving or (signal is not None and signal.decision.desired):
            return
        replica.leaving = True
        stop = self._take_out(app, replica, "stopped: scaled to zero until a message arrives")
        await asyncio.wait([self._tasks.start(stop, f"end {replica.label}")], timeout=STOP_WAIT_SECONDS)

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
        minimum = 1 if app.units[0].index in self._subscribing else app.policy.min
        wanted = min(max(signal.decision.desired, minimum), app.policy.max)
        if wanted > len(staying):
            held = {replica.label for replica in there}
            free = [unit for unit in app.units if unit.label not in held]
            added = [self._add(unit) for unit in free[: wanted - len(staying)]]
            self._say(app, len(staying), len(staying) + sum(added), signal.decision.reason)
        elif wanted < len(staying):
            for replica in victims(staying, len(staying) - wanted):
                replica.leaving = True
                stop = self._take_out(app, replica, "ended: it is not needed any more")
                self._tasks.start(stop, f"end {replica.label}")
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

    async def _take_out(self, app: Scaled, replica: Replica, message: str) -> None:
        await replica.drain()
        if not await in_time(replica.terminate(), END_SECONDS):
            self._output.said(replica.label, f"still runs {END_SECONDS:g} s after SIGTERM, and is killed", wrong=True)
            await replica.kill()
        await self._replicas.remove(replica)
        self._output.said(replica.label, message)
        self._look(app)  # its ports are free again


def victims(staying: Sequence[Replica], count: int) -> list[Replica]:
    """The replicas to end: the least busy first, then the youngest. The replica with the shared ports goes last. `staying`
    has the oldest first.
    """
    youngest_first = reversed(staying)
    return sorted(youngest_first, key=lambda each: (bool(each.unit.shared_ports), each.sidecar.in_flight))[:count]

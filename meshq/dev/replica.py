"""One running replica of an app: its sidecar, its app, and whether it is ready."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from meshq.adapters.http.probe import probe
from meshq.dev import checks
from meshq.dev.output import Output, speaker
from meshq.dev.plan import PlannedReplica
from meshq.dev.process import Guard, KeptRunning, Restart
from meshq.interfaces import Clock
from meshq.tasks import Tasks, in_time
from meshq_sidecar.app import Sidecar

PROBE_SECONDS = 2.0
WATCH_EVERY = 0.1
"""Seconds between looks at a replica that is not ready yet."""
SETTLED_SECONDS = 1.0
"""An app without a port is ready after so many seconds."""
MOST_STARTS = 5
"""The runner gives up on an app that exits this often without becoming ready."""
LAST_ANSWERS = 5.0
"""Seconds that a sidecar may drain after its app has ended. It may be waiting for another app that has ended too."""
LOOK_EVERY = 5.0
"""Seconds between two looks at the ports of an app that is not ready."""
SUBSCRIBE_SECONDS = 0.2
"""An app that keeps running has subscribed when it has been ready this long without changing its subscriptions."""
SUBSCRIBE_SECONDS_BEFORE_STOP = 3.0
"""The same for an app that is then stopped. It is longer, because a later subscription would never be created."""
MAX_SUBSCRIBE_SECONDS = 15.0
"""Limits the wait for an app that keeps changing its subscriptions."""


@dataclass(eq=False, repr=False)  # the environments may have secrets
class Replica:
    """Use `start_sidecar` and `start_app`; to end it `drain`, `terminate` or `kill`, and in any case `close`."""

    unit: PlannedReplica
    sidecar: Sidecar
    guard: Guard
    output: Output
    clock: Clock
    ready_within: float
    on_hopeless: "Callable[[Replica], None]"
    """Called if the replica is not ready after `ready_within` seconds, or its app has been given up."""

    def __post_init__(self) -> None:
        unit = self.unit
        self.label = unit.label
        self.app = KeptRunning(
            [checks.SHELL, "-c", checks.command_line(unit.app.command)],
            unit.directory,
            unit.environment,
            partial(self.output.app, unit.label),
            partial(self.output.said, unit.label),
            self.guard,
            self.clock,
            unit.app.restart if unit.app.scale is None else Restart.ALWAYS,
        )
        self.ready = False
        self.why_not = "it was not started"
        self.blames_app = True
        """Whether the app, rather than the broker or the registry, keeps the replica from being ready."""
        self._elsewhere = ""
        """A hint for the user if the app does not listen on its port."""
        self.hopeless = False
        self.leaving = False
        """Whether it is no longer needed. It ends when its app has nothing to do."""
        self._tasks = Tasks()
        self._step = asyncio.Lock()
        """Serialises the sidecar's start, drain and close."""
        self._takes = False
        """Whether its sidecar runs and is not drained."""
        self._closed = False

    async def start_sidecar(self) -> None:
        """Raises meshq_sidecar.api.listeners.PortTaken, OSError."""
        async with self._step:
            await asyncio.gather(self._start_sidecar())  # as a task, so that it gets its own context
            self._takes = True

    async def _start_sidecar(self) -> None:
        speaker.set(self.label)  # the sidecar's tasks inherit it, and so log under the name of its app
        await self.sidecar.start()

    def start_app(self) -> None:
        self.app.start()
        self._tasks.start(self._watch(), f"watch {self.label}")

    async def wait_until_subscribed(self) -> None:
        """Wait until the app is ready and has had time to create its subscriptions, or the replica is being removed."""
        while not (self.ready or self.leaving):  # noqa: ASYNC110 - readiness is itself polled
            await asyncio.sleep(WATCH_EVERY)
        needed = SUBSCRIBE_SECONDS if self.unit.at_start else SUBSCRIBE_SECONDS_BEFORE_STOP
        ready_since = now = self.clock.monotonic()
        deadline = now + MAX_SUBSCRIBE_SECONDS
        while min(now - ready_since, self.sidecar.subscriptions_unchanged_for) < needed and now < deadline:
            await asyncio.sleep(WATCH_EVERY)
            now = self.clock.monotonic()
            if not self.unit.at_start and self._why_not_ready():
                ready_since = now

    async def drain(self) -> None:
        """Take no new messages, and wait until the app has finished the others. Idempotent."""
        async with self._step:
            if self._takes:
                await self.sidecar.finish()
            self._takes = False

    async def terminate(self) -> None:
        """End the app, then its sidecar, which the app may need until then. The caller limits the time."""
        await self.app.terminate()
        async with self._step:
            if not self._closed:
                await in_time(self.sidecar.drain(), LAST_ANSWERS)

    async def kill(self) -> None:
        await self.app.kill()

    async def close(self) -> None:
        async with self._step:
            if self._closed:
                return
            await self._tasks.close()
            await self.app.close()
            await self.sidecar.stop()
            self._closed = True

    def about(self) -> dict[str, Any]:
        return {
            "name": self.label,
            "service": self.unit.app.service,
            "version": str(self.unit.app.version),
            "pid": self.app.pid,
            "ready": self.ready,
            "leaving": self.leaving,
            "restarts": max(0, self.app.starts - 1),
            "port": self.unit.port,
            "sidecarPort": self.unit.sidecar_port,
        }

    async def _watch(self) -> None:
        await self._become_ready()
        port, health = self.unit.port, self.unit.app.health
        while port is not None:
            self.app.started.clear()
            await self.app.started.wait()
            begun = self.clock.monotonic()
            await self._until_answers(port, health)
            self.output.said(self.label, f"ready again after {self.clock.monotonic() - begun:.1f} s")

    async def _become_ready(self) -> None:
        begun = self.clock.monotonic()
        look_at = LOOK_EVERY
        while True:
            self.look()
            took = self.clock.monotonic() - begun
            if not self.why_not:
                break
            if took >= look_at:
                look_at += LOOK_EVERY
                before, self._elsewhere = self._elsewhere, await self._where_it_listens()
                if self._elsewhere and self._elsewhere != before:
                    self.output.said(self.label, f"not ready after {took:.0f} s: {self._elsewhere}", wrong=True)
            given_up = self.app.done or (self.app.starts >= MOST_STARTS and self.app.pid is None)
            if not self.hopeless and (given_up or took >= self.ready_within):
                self.hopeless = True
                self.on_hopeless(self)
            await asyncio.sleep(WATCH_EVERY)
        self.ready = True
        self.output.said(self.label, f"ready after {took:.1f} s")

    def look(self) -> None:
        self.why_not = self._why_not_ready()

    def _why_not_ready(self) -> str:
        if self.app.exit_code == 0 and (self.app.done or self.unit.port is None):
            return ""  # it has done its work
        if self.app.pid is None and self.app.exit_code is not None:
            return f"it exits with code {self.app.exit_code} (started {self.app.starts} times)"
        if self.unit.port is None and self.app.uptime < SETTLED_SECONDS:
            return "it was only just started"
        return self._fault()

    def _fault(self) -> str:
        """The sidecar's own fault, or else the fault that it sees in the app."""
        faults = self.sidecar.faults
        own = faults.pop("app", "")
        self.blames_app = not faults
        return next((f"{name}: {fault}" for name, fault in faults.items()), own and (self._elsewhere or own))

    async def _where_it_listens(self) -> str:
        """A hint if the app does not listen on its port; "" if there is nothing to say."""
        port, pid = self.unit.port, self.app.pid
        if port is None or pid is None or not self.blames_app:
            return ""
        ports = await asyncio.to_thread(checks.listens_on, pid)
        if ports is None:
            return f"port {port} accepts no connection: let the app read its port from $PORT, or name its port in the file (port: 8080)"
        if port in ports:
            return ""
        if not ports:
            return f"nothing listens on port {port} ($PORT) yet; if the app only calls out, write port: 0 in the file"
        return (
            f"it listens on port {', '.join(map(str, ports))}, not on {port}: let the app read its port from $PORT, or write port: {ports[0]} "
            "in the file"
        )

    async def _until_answers(self, port: int, health: str) -> None:
        """Wait until the app answers at its port, or until its sidecar saw its link end and come back."""
        was_away, settings = False, self.unit.settings
        while not (await probe(port, health, PROBE_SECONDS, settings.app_host, settings.app_token)).healthy:
            is_away = bool(self.sidecar.faults)
            if was_away and not is_away:
                return
            was_away = was_away or is_away
            await asyncio.sleep(WATCH_EVERY)


class Replicas:
    """The running replicas, in the order in which they were started. `make` raises meshq.settings.BadSettings,
    ValueError, OSError."""

    def __init__(self, make: Callable[[PlannedReplica], Replica]) -> None:
        self._make = make
        self.all: list[Replica] = []

    def add(self, unit: PlannedReplica) -> Replica:
        replica = self._make(unit)
        self.all.append(replica)
        return replica

    def of(self, index: int) -> list[Replica]:
        """The replicas of the app with this index in the file."""
        return [replica for replica in self.all if replica.unit.index == index]

    async def remove(self, replica: Replica) -> None:
        """Its ports are free when this returns. Idempotent."""
        await replica.close()
        with suppress(ValueError):
            self.all.remove(replica)

    async def close(self) -> None:
        for replica in reversed(self.all):
            await replica.close()

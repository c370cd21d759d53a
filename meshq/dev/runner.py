"""One run of `meshq dev`: set up, start, wait, stop (callers first), clean up."""

import asyncio
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from meshq.adapters.clock import SystemClock
from meshq.adapters.lock import Unusable
from meshq.control.app import Control
from meshq.control.tokens import Tokens, parse_secrets
from meshq.dev import banner, checks, servers
from meshq.dev.output import RUNNER, terminal
from meshq.dev.plan import Plan, PlannedReplica
from meshq.dev.process import ENDED_BY_US, Guard
from meshq.dev.replica import WATCH_EVERY, Replica, Replicas
from meshq.dev.scaling import ReplicaScaler
from meshq.dev.servers import Servers
from meshq.dev.state import AlreadyRunning, Folder, Running
from meshq.interfaces import RegistryAway
from meshq.scaling.on_demand import OnDemand
from meshq.scaling.sampler import Sampler
from meshq.settings import BadSettings, SettingFault
from meshq.tasks import Tasks, happens
from meshq_sidecar.api.listeners import PortTaken

DRAIN_SECONDS = 25.0
QUIET_SECONDS = 5.0
"""Seconds to wait at the end for requests between apps, before anything is drained."""
GOODBYE_SECONDS = 2.0
"""Seconds between the ends of two apps: the first may still call the second."""
FREED_SECONDS = 3.0
"""Seconds to wait for ports that apps of a killed run may still hold (guard.py ends them)."""


@contextmanager
def _faults() -> Iterator[None]:
    """Turns every fault that a user can fix into BadSettings."""
    try:
        yield
    except OSError as error:
        fault = (
            SettingFault(str(error.filename), str(error.strerror)) if error.filename else SettingFault("", str(error))
        )
        raise BadSettings([fault]) from error
    except (AlreadyRunning, PortTaken, Unusable, ValueError) as error:
        raise BadSettings([SettingFault("", str(error))]) from error


class Runner:
    """One run of the plan that `file` gave. The run ends by itself after `seconds`, unless that is None."""

    def __init__(self, plan: Plan, file: Path, seconds: float | None, ready_within: float) -> None:
        self._plan = plan
        self._file = file
        self._seconds = seconds
        self._ready_within = ready_within
        self._clock = SystemClock()
        self._guard = Guard()
        self._scaler: ReplicaScaler | None = None
        self._starting: Sequence[Replica] = ()
        """The replicas that were started with the run; empty once all are ready."""
        self._failures: list[str] = []
        self._over = asyncio.Event()
        self._signals = 0
        self._patience: asyncio.Timeout | None = None
        self._tasks = Tasks()

    async def run(self) -> int:
        """Returns the exit code. Raises BadSettings if the run cannot start."""
        stop = partial(asyncio.get_running_loop().call_soon_threadsafe, self.stop)
        async with terminal({unit.label: unit.settings for unit in self._plan.units}, stop) as self._output:
            async with AsyncExitStack() as stack:
                with _faults():
                    await self._start(stack)
                await happens(self._over, self._seconds)
                await self._end()
            for line in self._failures or ["ended without faults"]:
                self._output.said(RUNNER, line, wrong=bool(self._failures))
        return 1 if self._failures else 0

    def stop(self) -> None:
        """End the run, as with Ctrl-C. The second call ends it at once."""
        self._signals += 1
        self._over.set()
        if self._signals > 1 and self._patience is not None and not self._patience.expired():
            self._patience.reschedule(asyncio.get_running_loop().time())

    async def _start(self, stack: AsyncExitStack) -> None:
        loop = asyncio.get_running_loop()
        ends = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
            ends.append(signal.SIGHUP)
        for number in ends:
            loop.add_signal_handler(number, self.stop)
            stack.callback(loop.remove_signal_handler, number)
        folder = Folder(self._file.parent)
        stack.callback(folder.release)
        await self._check_ports(folder.left_behind)
        await self._guard.start()
        stack.push_async_callback(self._guard.close)
        there = servers.connect(self._plan, folder.path, self._clock, stack)
        self._replicas = Replicas(lambda unit: self._replica(unit, there))
        self._starting = first = [
            self._replicas.add(unit) for unit in self._plan.units if unit.at_start or unit.starts_to_subscribe
        ]
        control = Control(there.mesh, self._about, tokens=self._tokens(folder), look_every=there.count_every)
        stack.push_async_callback(control.close)
        try:
            port = await control.start(self._plan.control_port)
        except OSError as error:
            place = f"port {self._plan.control_port}, the control API's"
            raise BadSettings([SettingFault(place, str(error.strerror))]) from error
        stack.push_async_callback(self._replicas.close)
        # Before any app can call. Otherwise the first ready version would get the calls without a version.
        with suppress(RegistryAway):
            for service, current in self._plan.current.items():
                await there.mesh.pictures.registry.keep_current(service, current)
        for replica in first:
            await replica.start_sidecar()
        url = f"http://127.0.0.1:{port}"
        folder.announce(Running(url, os.getpid(), str(self._file), self._plan.mesh))
        for line in banner.lines(self._plan, self._file, url, self._output.bold):
            self._output.plain(line)
        for warning in self._plan.warnings:
            self._output.said(RUNNER, f"warning: {warning}", wrong=True)
        stack.push_async_callback(self._tasks.close)
        for replica in first:
            if replica.unit.starts_to_subscribe:
                self._output.said(replica.label, "starting once so that it can subscribe")
            replica.start_app()
        if self._plan.scaled:
            self._start_scaling(there, stack)
        self._tasks.start(self._announce_ready(), "wait until all apps are ready")

    def _tokens(self, folder: Folder) -> Tokens:
        """Accepts the secrets in the environment, and the folder's secret, which `meshq control token` uses locally."""
        try:
            given = parse_secrets(os.environ.get("MESHQ_CONTROL_SECRET", ""))
            return Tokens(self._plan.mesh, (*given, folder.secret()))
        except ValueError as error:
            raise BadSettings([SettingFault("MESHQ_CONTROL_SECRET", str(error))]) from error

    async def _check_ports(self, left_behind: bool) -> None:
        until = self._clock.monotonic() + (FREED_SECONDS if left_behind else 0)
        while taken := checks.taken_ports(self._plan.units, self._plan.control_port):
            if self._clock.monotonic() >= until:
                raise BadSettings([SettingFault("", message) for message in taken])
            await asyncio.sleep(WATCH_EVERY)

    def _replica(self, unit: PlannedReplica, there: Servers) -> Replica:
        sidecar = there.make_sidecar(unit)
        return Replica(unit, sidecar, self._guard, self._output, self._clock, self._ready_within, self._on_hopeless)

    def _start_scaling(self, there: Servers, stack: AsyncExitStack) -> None:
        stack.push_async_callback(there.registry.close)
        apps = {app.topic: app for app in self._plan.scaled}
        self._sampler = Sampler(
            there.list_queues,
            there.registry,
            self._clock,
            every=there.count_every,
            own_policy=lambda topic: apps[topic.name].policy if topic.name in apps else None,
            initially_zero={app.topic for app in apps.values() if not app.policy.min},
        )
        there.mesh.scale = OnDemand(self._sampler, self._clock, runs=True)
        self._scaler = ReplicaScaler(tuple(apps.values()), self._replicas, self._sampler, self._output)
        self._scaler.start()
        self._tasks.start(self._sampler.run(), "look how many replicas there should be")

    async def _finish_startup(self, replica: Replica) -> None:
        await replica.wait_until_subscribed()
        if self._scaler is not None and replica.unit.starts_to_subscribe:
            await self._scaler.release(replica, self._sampler.activate)

    async def _announce_ready(self) -> None:
        """Print the ready line when no event can be lost any more, and idle apps with `min: 0` are at zero."""
        await asyncio.gather(*map(self._finish_startup, self._starting))
        if self._over.is_set():
            return
        self._starting = ()
        count = sum(unit.at_start for unit in self._plan.units)
        match count:
            case 0:
                text = "ready: every app has zero replicas until a message comes for it"
            case 1:
                text = "the app is ready"
            case _:
                text = f"all {count} apps are ready"
        self._output.said(RUNNER, text)

    def _on_hopeless(self, replica: Replica) -> None:
        """The run ends, unless another replica shows that the app can be ready."""
        if any(other.ready for other in self._replicas.of(replica.unit.index)):
            self._output.said(replica.label, f"is not ready: {replica.why_not}", wrong=True)
        else:
            self._over.set()

    def _about(self) -> dict[str, Any]:
        return {
            "mesh": self._plan.mesh,
            "file": str(self._file),
            "apps": [replica.about() for replica in self._replicas.all],
            "scaled": [] if self._scaler is None else self._scaler.about(),
        }

    async def _end(self) -> None:
        if self._scaler is not None:
            await self._scaler.close()
        for replica in self._replicas.all:
            if not replica.ready:
                replica.look()
        self._find_failures()
        self._output.said(RUNNER, "stopping, callers first; press Ctrl-C again to end all at once")
        seconds = max(DRAIN_SECONDS, QUIET_SECONDS + self._plan.drain_seconds)
        try:
            async with asyncio.timeout(seconds if self._signals < 2 else 0) as self._patience:
                await self._gently()
            self._patience = None  # a finished timeout cannot be rescheduled
        except TimeoutError:
            if self._signals < 2:
                running = [replica.label for replica in self._replicas.all if replica.app.pid is not None]
                self._output.said(RUNNER, f"still running after {seconds:g} s: {', '.join(running)}", wrong=True)
        await asyncio.gather(*(replica.kill() for replica in self._replicas.all))
        self._find_bad_ends()

    async def _gently(self) -> None:
        callers = [replica for replica in self._replicas.all if replica.unit.port is None]
        serving = [replica for replica in self._replicas.all if replica.unit.port is not None]
        await asyncio.gather(*(replica.terminate() for replica in callers))
        await self._quiet(serving)
        serving.sort(key=lambda replica: replica.unit.index)
        async with asyncio.TaskGroup() as ending:
            for _, same in groupby(serving, key=lambda replica: replica.unit.index):
                ends = [ending.create_task(_end(replica)) for replica in same]
                await asyncio.wait(ends, timeout=GOODBYE_SECONDS)

    async def _quiet(self, serving: Sequence[Replica]) -> None:
        """Waits until no requests run between the apps: a drained app would leave its callers waiting."""
        until = self._clock.monotonic() + QUIET_SECONDS
        looks = 0
        while looks < 2 and self._clock.monotonic() < until:
            looks = 0 if any(replica.sidecar.in_flight for replica in serving) else looks + 1
            await asyncio.sleep(WATCH_EVERY / 2)

    def _find_failures(self) -> None:
        """Call this before the apps are told to end."""
        for replica in self._replicas.all:
            if replica.leaving:
                continue
            due = replica.hopeless or replica in self._starting
            if due and not replica.ready and replica.why_not:
                who = replica.label if replica.blames_app else f"the sidecar of {replica.label}"
                self._failures.append(f"{who} never became ready: {replica.why_not}")
                said = self._output.tail(replica.label) if replica.blames_app else []
                # An app that cannot start says the same at every attempt, so each line is shown once.
                self._failures += [f"  {replica.label} said: {line}" for line in dict.fromkeys(said)]
            elif self._seconds is not None and replica.app.pid is None and replica.app.exit_code:
                self._failures.append(f"{replica.label} does not run: it exited with code {replica.app.exit_code}")

    def _find_bad_ends(self) -> None:
        """An app that only calls out reports failed calls by its exit code."""
        if self._seconds is None:
            return
        for replica in self._replicas.all:
            if replica.unit.port is None and replica.ready and replica.app.exit_code not in ENDED_BY_US:
                self._failures.append(f"{replica.label} ended with exit code {replica.app.exit_code}")


async def _end(replica: Replica) -> None:
    await replica.drain()
    await replica.terminate()

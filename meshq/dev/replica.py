"""A running replica of an app: its sidecar, its process and its readiness.

`Runner` creates the initial replicas of `meshq dev`, and `ReplicaScaler` adds and removes others. The app is a child
process, whereas the sidecar runs on this process's event loop, and normally outlives the app's restarts.

A replica is ready when all of its sidecar's health checks pass, which include the app's. Readiness is polled, and is
expressed as the reason why the replica is not ready: an empty reason means ready. A client-only app, which only makes
calls, has no port. If an app has no command, the user runs it, and its replica's process is never started.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from meshq.dev import checks, sources
from meshq.dev.output import TerminalOutput, current_label
from meshq.dev.plan import PlannedReplica
from meshq.dev.process import ProcessReaper, RestartPolicy, SupervisedProcess
from meshq.http.probe import probe
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.app import Sidecar

PROBE_TIMEOUT_SECONDS = 2.0
POLL_INTERVAL_SECONDS = 0.1
"""Time between readiness checks of a replica that is not ready yet."""
MIN_READY_UPTIME_SECONDS = 1.0
"""An app without a port counts as ready after running for this long."""
MAX_START_ATTEMPTS = 5
"""Startup fails if an app exits this many times without becoming ready."""
SIDECAR_DRAIN_TIMEOUT_SECONDS = 5.0
"""Time allowed for a sidecar to drain after its app has exited.

The limit is needed because the sidecar may be waiting for a response from an app that has already stopped.
"""
PORT_CHECK_INTERVAL_SECONDS = 5.0
"""Interval at which an app that is not ready is inspected to see if it listens on the wrong port."""
SUBSCRIPTION_QUIET_SECONDS = 0.2
"""An app is assumed to have created all its subscriptions once it is ready and changes none for this long."""
SUBSCRIPTION_QUIET_SECONDS_BEFORE_STOP = 3.0
"""A longer `SUBSCRIPTION_QUIET_SECONDS` for an app that is scaled to zero after startup, and cannot subscribe later."""
MAX_SUBSCRIPTION_WAIT_SECONDS = 15.0
"""Maximum time that startup waits for an app to stop changing its subscriptions."""
TERMINATION_GRACE_SECONDS = 25.0
"""Time allowed for a drained app to exit after SIGTERM."""
MAX_STARTUP_PERIOD_SECONDS = 10.0
"""An app that is still not ready after this long is assumed to have finished generating files."""
MAX_FILE_TIME_LAG_SECONDS = 0.01
"""How far a file's modification time can lag behind the clock."""


@dataclass(eq=False, repr=False)  # the environments may contain secrets
class Replica:
    """An app process and its in-process sidecar.

    Start it with `start_sidecar` and then `start_app`. Stop it with `drain`, `terminate` or `kill`, and always call
    `close`.
    """

    spec: PlannedReplica
    make_sidecar: Callable[[PlannedReplica], Sidecar]
    reaper: ProcessReaper
    output: TerminalOutput
    clock: Clock
    ready_timeout: float
    on_startup_failed: Callable[[Replica], None]
    """Called if the replica is not ready within `ready_timeout` seconds, or its app has no start attempts left."""

    def __post_init__(self) -> None:
        spec = self.spec
        self.label = spec.label
        self.sidecar = self.make_sidecar(spec)
        self.process = SupervisedProcess(
            arguments=[checks.SHELL, "-c", checks.build_command_line(spec.app.command, spec.environment.get("PATH"))],
            directory=spec.directory,
            environment=spec.environment,
            on_line=partial(self.output.write_app_line, spec.label),
            on_status=partial(self.output.write_mesh_line, spec.label),
            reaper=self.reaper,
            clock=self.clock,
            restart_policy=spec.app.restart if spec.app.scale is None else RestartPolicy.ALWAYS,
        )
        self.has_been_ready = False
        self._ready_at = 0.0
        """Monotonic time at which it last became ready."""
        self.not_ready_reason = "it was not started"
        self.is_blocked_by_app = True
        """Whether the replica is unready because of its app, and not because of the broker or the registry."""
        self.has_timed_out = False
        """Whether the app was still starting after `ready_timeout`."""
        self._port_hint = ""
        """A hint for the user if the app does not listen on its port."""
        self.is_scaling_down = False
        """Whether the autoscaler is removing the replica. It stops once its app has finished its in-flight messages."""
        self._tasks = BackgroundTasks()
        self._lifecycle_lock = asyncio.Lock()
        """Prevents the sidecar from being started, drained and closed concurrently."""
        self._is_consuming = False
        """Whether the sidecar is running and has not been drained."""
        self._is_stopping = False
        """Whether `drain`, `terminate` or `kill` has been called. The autoscaler sets `is_scaling_down` first."""
        self._restart_task: asyncio.Task[None] | None = None
        self._closed = False

    async def start_sidecar(self) -> None:
        """Start the sidecar.

        Raises:
            PortUnavailableError: One of its ports is in use.
            OSError: Another system resource is unavailable.
        """
        async with self._lifecycle_lock:
            await asyncio.gather(self._start_sidecar())  # as a task, so that it gets its own context
            self._is_consuming = True

    async def _start_sidecar(self) -> None:
        current_label.set(self.label)  # inherited by the sidecar's tasks, so they log under this label
        await self.sidecar.start()

    def start_app(self) -> None:
        if self.spec.app.command:
            self.process.start()
        self._tasks.start(self._watch_readiness(), f"watch {self.label}")

    async def wait_until_subscribed(self) -> None:
        """Wait until the app is ready and has had time to create its subscriptions, or the replica is being removed.

        An app does not announce its last subscription, so this waits for a quiet period without changes.
        """
        while not (self.has_been_ready or self.is_scaling_down):  # noqa: ASYNC110 - readiness is itself polled
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        quiet_seconds = SUBSCRIPTION_QUIET_SECONDS if self.spec.is_initial else SUBSCRIPTION_QUIET_SECONDS_BEFORE_STOP
        now = self.clock.monotonic()
        ready_since = now
        deadline = now + MAX_SUBSCRIPTION_WAIT_SECONDS
        while now < deadline:
            unchanged_seconds = min(now - ready_since, self.sidecar.seconds_since_subscription_change)
            if unchanged_seconds >= quiet_seconds:
                return
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            now = self.clock.monotonic()
            if not self.spec.is_initial and self._find_not_ready_reason():
                ready_since = now

    @property
    def can_restart(self) -> bool:
        """Whether the app has been started, and is not being stopped permanently."""
        return self.process.start_count > 0 and not (self.is_scaling_down or self._is_stopping)

    def restart(self, reason: str) -> asyncio.Task[None]:
        """Replace the app's process in the background, regardless of its restart policy and backoff.

        The sidecar keeps running, so new messages wait in their queues, and its ports stay open.

        Returns:
            The task that starts the new process. Requests that arrive before it is done share it.
        """
        if self._restart_task is None or self._restart_task.done():
            self.output.write_mesh_line(self.label, f"restarting: {reason}")
            self._restart_task = self._tasks.start(self._restart(), f"restart {self.label}")
        return self._restart_task

    async def _restart(self) -> None:
        current_label.set(self.label)
        with self.sidecar.app.replacing():
            deadline = self.clock.monotonic() + self.spec.settings.drain_timeout
            if self.sidecar.in_flight:
                self.output.write_mesh_line(self.label, f"waiting for in-flight messages: {self.sidecar.in_flight}")
            while self.sidecar.in_flight and self.clock.monotonic() < deadline:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(POLL_INTERVAL_SECONDS)
            await self.stop_within_grace_period(self.process.terminate())
        # A sidecar that the app or an operator has drained never consumes again, so replace the sidecar too.
        if self.sidecar.is_draining and self.can_restart:
            async with self._lifecycle_lock:
                await run_with_timeout(self.sidecar.drain(), SIDECAR_DRAIN_TIMEOUT_SECONDS)
                await self.sidecar.stop()
                self.sidecar = self.make_sidecar(self.spec)
                await self._start_sidecar()
        if self.can_restart:
            self.process.start()

    async def wait_for_restart(self, restart_task: asyncio.Task[None]) -> str:
        """Wait for the outcome of `restart`. Return why the new process is not ready, or "" once it is ready."""
        await asyncio.wait([restart_task])
        deadline = self.clock.monotonic() + self.ready_timeout
        while self.can_restart:
            if self.process.exit_code:
                return f"it exited with code {self.process.exit_code}"
            reason = self._find_not_ready_reason()
            if not reason or self.clock.monotonic() >= deadline:
                return reason
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        return "it is being stopped"

    def was_starting_at(self, moment: float) -> bool:
        """Return whether the app's latest process was running, but not ready yet, at this monotonic time."""
        started_at = self.process.started_at
        max_seconds = MIN_READY_UPTIME_SECONDS if self.spec.is_client_only else MAX_STARTUP_PERIOD_SECONDS
        possible_ends = (self._ready_at, self.process.exited_at, started_at + max_seconds)
        ended_at = min(end for end in possible_ends if end > started_at)  # earlier times belong to a previous process
        return started_at - MAX_FILE_TIME_LAG_SECONDS <= moment <= ended_at

    async def stop_within_grace_period(self, termination: Awaitable[None]) -> None:
        """Await `termination`, and kill the app if that takes longer than `TERMINATION_GRACE_SECONDS`."""
        if not await run_with_timeout(termination, TERMINATION_GRACE_SECONDS):
            self.output.write_mesh_line(
                self.label, f"still running {TERMINATION_GRACE_SECONDS:g} s after SIGTERM; killing it", is_error=True
            )
            await self.process.kill()

    async def drain(self) -> None:
        """Stop consuming new messages, and wait until the app has finished those in flight. Idempotent."""
        self._is_stopping = True
        async with self._lifecycle_lock:
            if self._is_consuming:
                await self.sidecar.drain_inbound()
            self._is_consuming = False

    async def terminate(self) -> None:
        """Stop the app, then drain its sidecar, which the app may use while exiting. The caller applies a timeout."""
        self._is_stopping = True
        await self.process.terminate()
        async with self._lifecycle_lock:
            if not self._closed:
                await run_with_timeout(self.sidecar.drain(), SIDECAR_DRAIN_TIMEOUT_SECONDS)

    async def kill(self) -> None:
        self._is_stopping = True
        await self.process.kill()

    async def close(self) -> None:
        async with self._lifecycle_lock:
            if self._closed:
                return
            await self._tasks.close()
            await self.process.close()
            await self.sidecar.stop()
            self._closed = True

    def as_json(self) -> dict[str, Any]:
        return {
            "name": self.label,
            "service": self.spec.app.service,
            "version": str(self.spec.app.version),
            "pid": self.process.pid,
            "ready": self.has_been_ready,
            "terminating": self.is_scaling_down,
            "restarts": max(0, self.process.start_count - 1),
            "port": self.spec.app_port,
            "sidecarPort": self.spec.sidecar_port,
        }

    async def _watch_readiness(self) -> None:
        """Report the first readiness, and then the recovery after each restart of the app."""
        await self._wait_until_ready()
        port = self.spec.app_port
        health_path = self.spec.app.health
        if port is None:
            return
        while True:
            self.process.started_event.clear()
            await self.process.started_event.wait()
            await self._wait_until_healthy(port, health_path)
            self._ready_at = self.clock.monotonic()
            self.output.write_mesh_line(self.label, f"ready again after {self.process.uptime:.1f} s")

    async def _wait_until_ready(self) -> None:
        """Poll until the replica is ready. A failed startup is reported once, and polling then continues."""
        started_at = self.clock.monotonic()
        has_failed = False
        next_port_check = PORT_CHECK_INTERVAL_SECONDS
        while True:
            self.refresh_readiness()
            elapsed = self.clock.monotonic() - started_at
            if not self.not_ready_reason:
                break
            if elapsed >= next_port_check:
                if next_port_check == PORT_CHECK_INTERVAL_SECONDS:
                    self._report_slow_start(elapsed)
                next_port_check += PORT_CHECK_INTERVAL_SECONDS
                await self._update_port_hint(elapsed)
            is_last_attempt_over = self.process.start_count >= MAX_START_ATTEMPTS and self.process.pid is None
            is_late = elapsed >= self.ready_timeout and not self._is_waiting_for_user
            if (self.process.has_finished or is_last_attempt_over or is_late) and not has_failed:
                has_failed = True
                self.has_timed_out = self.is_blocked_by_app and self.process.pid is not None
                self.on_startup_failed(self)
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        self.has_been_ready = True
        self._ready_at = self.clock.monotonic()
        self.output.write_mesh_line(self.label, f"ready after {elapsed:.1f} s")

    @property
    def _is_waiting_for_user(self) -> bool:
        return self.is_blocked_by_app and not self.spec.app.command

    def _report_slow_start(self, elapsed: float) -> None:
        if self._is_waiting_for_user:
            self.output.write_mesh_line(self.label, f"waiting for you to start it: {self.not_ready_reason}")
        elif elapsed < self.ready_timeout:
            line = f"not ready after {elapsed:.0f} s; waiting up to {self.ready_timeout:g} s (--ready-within)"
            self.output.write_mesh_line(self.label, line)

    def refresh_readiness(self) -> None:
        self.not_ready_reason = self._find_not_ready_reason()

    def _find_not_ready_reason(self) -> str:
        """Return why the replica is not ready, or "" if it is ready. May update `is_blocked_by_app`."""
        if self.process.exit_code == 0 and (self.process.has_finished or self.spec.is_client_only):
            return ""  # it ran to completion
        if self.process.pid is None and self.process.exit_code is not None:
            return f"it exited with code {self.process.exit_code} (started {self.process.start_count} times)"
        if self.spec.is_client_only and self.spec.app.command and self.process.uptime < MIN_READY_UPTIME_SECONDS:
            return "it has only just started"
        return self._diagnose_sidecar()

    def _diagnose_sidecar(self) -> str:
        """Return why the sidecar is not ready, or "". Its own failures take precedence over the app's health check.

        Also records in `is_blocked_by_app` which of the two is the cause.
        """
        errors = self.sidecar.failed_checks
        app_error = errors.pop("app", "")
        self.is_blocked_by_app = not errors
        if errors:
            name, error = next(iter(errors.items()))
            return f"{name}: {error}"
        if app_error and self._port_hint:
            return self._port_hint
        return app_error

    async def _update_port_hint(self, elapsed: float) -> None:
        """Inspect the app's ports. Warn only about a wrong port, because an app that uses the SDK needs none."""
        port = self.spec.app_port
        pid = self.process.pid
        if port is None or pid is None or not self.is_blocked_by_app:
            self._port_hint = ""
            return
        ports = await asyncio.to_thread(checks.get_listening_ports, pid) or []
        is_wrong_port = False
        if port in ports:
            hint = ""
        elif ports:
            is_wrong_port = not await asyncio.to_thread(sources.imports_sdk, self.spec)
            hint = (
                f"it listens on port {', '.join(map(str, ports))}, not on {port}: "
                f"make the app read its port from $PORT, or set port: {ports[0]} in mesh.yaml"
            )
        else:
            hint = (
                f"nothing listens on port {port} ($PORT), and no SDK service has connected; "
                "for a client-only app, set port: 0 in mesh.yaml"
            )
        if is_wrong_port and hint != self._port_hint:
            self.output.write_mesh_line(self.label, f"not ready after {elapsed:.0f} s: {hint}", is_error=True)
        self._port_hint = hint

    async def _wait_until_healthy(self, port: int, health_path: str) -> None:
        """Wait until a restarted app passes its health probe or, if it uses the SDK, has reconnected to its sidecar."""
        was_unavailable = False
        settings = self.spec.settings
        while True:
            result = await probe(port, health_path, PROBE_TIMEOUT_SECONDS, settings.app_host, settings.app_token)
            if result.healthy:
                return
            # Passing checks may still describe the old process, so they count only after a failure has been seen.
            if self.sidecar.failed_checks:
                was_unavailable = True
            elif was_unavailable:
                return
            await asyncio.sleep(POLL_INTERVAL_SECONDS)


class ReplicaPool:
    """The running replicas, in start order.

    Args:
        factory: Creates a replica. It can raise `InvalidSettingsError`, `ValueError` or `OSError`, which `add`
            propagates.
    """

    def __init__(self, factory: Callable[[PlannedReplica], Replica]) -> None:
        self._replica_factory = factory
        self.all: list[Replica] = []

    def add(self, spec: PlannedReplica) -> Replica:
        replica = self._replica_factory(spec)
        self.all.append(replica)
        return replica

    def for_app(self, app_index: int) -> list[Replica]:
        """Return the replicas of the app at this index in mesh.yaml."""
        return [replica for replica in self.all if replica.spec.app_index == app_index]

    async def remove(self, replica: Replica) -> None:
        """Close and remove a replica. Its ports are free when this returns. Idempotent."""
        await replica.close()
        with suppress(ValueError):
            self.all.remove(replica)

    async def close(self) -> None:
        for replica in reversed(self.all):
            await replica.close()

"""The lifecycle of `meshq dev`: sets up the servers, starts the apps, and shuts everything down in order.

The apps are child processes. Their sidecars, the control API, the gateway and any embedded broker and registry all run
on this process's event loop. `Runner.run` starts them, waits for a signal, a failed startup or the time limit, and then
stops them. Failures are collected during the shutdown, and determine the exit code.
"""

import asyncio
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshq.control.app import ControlServer
from meshq.control.errors import NotFoundError
from meshq.control.tokens import RegistrationTokens
from meshq.dev import banner, checks, servers
from meshq.dev.output import RUNNER_LABEL, current_label, open_terminal
from meshq.dev.plan import Plan, PlannedReplica
from meshq.dev.process import CLEAN_EXIT_CODES, ProcessReaper
from meshq.dev.replica import POLL_INTERVAL_SECONDS, Replica, ReplicaPool
from meshq.dev.route_policies import store_route_policy
from meshq.dev.scaling import ReplicaScaler
from meshq.dev.servers import Backends
from meshq.dev.state import AlreadyRunningError, RunInfo, StateDirectory
from meshq.http.ports import PortUnavailableError
from meshq.interfaces import RegistryUnavailableError
from meshq.redis.url import parse_redis_url
from meshq.runtime.clock import SystemClock
from meshq.runtime.lock import StorageUnavailableError
from meshq.runtime.startup import pause_gc
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
from meshq.scaling.on_demand import OnDemandSampler
from meshq.scaling.sampling.sampler import Sampler
from meshq.settings import InvalidSettingsError, SettingError
from meshq.settings.control import parse_secrets

if TYPE_CHECKING:
    from meshq.gateway.app import Gateway

MIN_SHUTDOWN_TIMEOUT_SECONDS = 25.0
IDLE_WAIT_SECONDS = 5.0
"""At shutdown, how long to wait for requests between apps to finish before draining anything."""
REQUIRED_IDLE_POLLS = 2
"""Consecutive polls that must find no request in flight. A single poll could miss one that is between two sidecars."""
STOP_STAGGER_SECONDS = 2.0
"""At shutdown, how long to wait for an app to exit before stopping the next app, which the first may call."""
SHUTDOWN_REPORT_INTERVAL_SECONDS = 3.0
"""At shutdown, the time between checks for apps to report as still running."""
PORT_RELEASE_TIMEOUT_SECONDS = 3.0
"""How long to wait for ports to become free if the previous `meshq dev` was killed and left apps running."""


@contextmanager
def _as_settings_error() -> Iterator[None]:
    """Convert startup errors that the user can fix, such as a port in use, to `InvalidSettingsError`."""
    try:
        yield
    except OSError as error:
        if error.filename:
            setting_error = SettingError(location=str(error.filename), message=str(error.strerror))
        else:
            setting_error = SettingError(location="", message=str(error))
        raise InvalidSettingsError([setting_error]) from error
    except (
        AlreadyRunningError,
        PortUnavailableError,
        RegistryUnavailableError,
        StorageUnavailableError,
        ValueError,
    ) as error:
        raise InvalidSettingsError([SettingError(location="", message=str(error))]) from error


class Runner:
    """One run of `meshq dev`.

    Args:
        plan: The apps and servers to run.
        file: The path of the mesh.yaml that the plan was built from.
        run_seconds: Stop automatically after this long; None to run until interrupted.
        ready_timeout: Time allowed for each replica to become ready, in seconds.
        reload: Whether to restart apps when their files change.
    """

    def __init__(
        self, plan: Plan, file: Path, run_seconds: float | None, ready_timeout: float, reload: bool = False
    ) -> None:
        self._plan = plan
        self._mesh_file_path = file
        self._run_seconds = run_seconds
        self._ready_timeout = ready_timeout
        self._reload = reload
        self._gateway: Gateway | None = None
        self._clock = SystemClock()
        self._reaper = ProcessReaper()
        self._scaler: ReplicaScaler | None = None
        self._starting_replicas: Sequence[Replica] = ()
        """The replicas launched at startup. Emptied once all of them are ready."""
        self._failure_messages: list[str] = []
        self._stop_requested = asyncio.Event()
        self._stop_request_count = 0
        self._shutdown_timeout: asyncio.Timeout | None = None
        """The time limit of the graceful shutdown. A second Ctrl-C makes it expire immediately."""
        self._tasks = BackgroundTasks()

    async def run(self) -> int:
        """Run until stopped, and return the exit code.

        Raises:
            InvalidSettingsError: The run cannot start.
        """
        request_stop = partial(asyncio.get_running_loop().call_soon_threadsafe, self.stop)
        settings_by_label = {spec.label: spec.settings for spec in self._plan.replicas}
        gateway = self._plan.gateway
        if gateway is not None:
            settings_by_label[gateway.settings.service] = gateway.settings
        async with open_terminal(settings_by_label, request_stop) as self._output:
            async with AsyncExitStack() as stack:
                with _as_settings_error():
                    await self._start(stack)
                await wait_for_event(self._stop_requested, self._run_seconds)
                await self._shut_down()
            self._print_outcome()
        return 1 if self._failure_messages else 0

    def stop(self) -> None:
        """Request a graceful shutdown, as Ctrl-C does. A second call kills the apps immediately."""
        self._stop_request_count += 1
        self._stop_requested.set()
        if self._is_kill_requested and self._shutdown_timeout is not None and not self._shutdown_timeout.expired():
            self._shutdown_timeout.reschedule(asyncio.get_running_loop().time())

    @property
    def _is_kill_requested(self) -> bool:
        return self._stop_request_count > 1

    async def _start(self, stack: AsyncExitStack) -> None:
        """Start everything, and register it with `stack`, which closes it in reverse order."""
        self._handle_stop_signals(stack)
        state_dir = StateDirectory(self._mesh_file_path.parent)
        stack.callback(state_dir.release)
        await self._check_ports(state_dir.had_unclean_exit)
        await self._reaper.start()
        stack.push_async_callback(self._reaper.close)

        backends = servers.connect(self._plan, state_dir.path, self._clock, stack)
        self._replicas = ReplicaPool(lambda spec: self._create_replica(spec, backends))
        self._starting_replicas = [
            self._replicas.add(spec) for spec in self._plan.replicas if spec.is_initial or spec.starts_only_to_subscribe
        ]
        control_url = await self._start_control_api(backends, state_dir, stack)
        stack.push_async_callback(self._replicas.close)
        routing_warnings = await self._store_routing(backends)
        for replica in self._starting_replicas:
            await replica.start_sidecar()
        # `gather` runs this in a task of its own, so that the gateway's log label does not leak into this task.
        await asyncio.gather(self._start_gateway(backends, stack))
        registry = "" if self._plan.registry == "embedded:" else parse_redis_url(self._plan.registry).location
        run_info = RunInfo(control_url, os.getpid(), str(self._mesh_file_path), self._plan.mesh, registry)
        state_dir.write_run_info(run_info)
        self._print_banner(control_url, [*self._plan.warnings, *routing_warnings])

        stack.push_async_callback(self._tasks.close)
        if self._reload:
            self._start_reloader()
        await self._start_apps()
        if self._plan.autoscaled_apps:
            self._start_scaling(backends, stack)
        with pause_gc():
            self._control_server.load_api()  # while the apps load their own code
        self._tasks.start(self._announce_ready(), "wait until all apps are ready")

    def _handle_stop_signals(self, stack: AsyncExitStack) -> None:
        loop = asyncio.get_running_loop()
        stop_signals = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
            stop_signals.append(signal.SIGHUP)
        for signum in stop_signals:
            loop.add_signal_handler(signum, self.stop)
            stack.callback(loop.remove_signal_handler, signum)

    async def _start_control_api(self, backends: Backends, state_dir: StateDirectory, stack: AsyncExitStack) -> str:
        """Start the control API, and return its URL."""
        self._control_server = ControlServer(
            backends.mesh,
            self._as_json,
            tokens=self._build_tokens(state_dir),
            overview_interval=backends.stats_interval,
            restart_app=self._restart_app,
        )
        stack.push_async_callback(self._control_server.close)
        try:
            port = await self._control_server.start(self._plan.control_port, defers_api=True)
        except OSError as error:
            location = f"control API port {self._plan.control_port}"
            raise InvalidSettingsError([SettingError(location, str(error.strerror))]) from error
        return f"http://127.0.0.1:{port}"

    async def _store_routing(self, backends: Backends) -> list[str]:
        """Store the current versions and route policies before any app can call, and return warnings.

        Otherwise, unversioned calls would go to the first version that is ready.
        """
        registry = backends.mesh.registry_cache.registry
        with suppress(RegistryUnavailableError):
            for service, current_version in self._plan.current_versions.items():
                await registry.put_current_version(service, current_version)
        warnings = []
        for service, route in self._plan.policies:
            warnings += await store_route_policy(backends.registry, service, route, self._clock.mesh_ms())
        return warnings

    def _print_banner(self, control_url: str, warnings: Sequence[str]) -> None:
        for line in banner.format_banner(self._plan, self._mesh_file_path, control_url, self._output.bold):
            self._output.write_line(line)
        for warning in warnings:
            self._output.write_mesh_line(RUNNER_LABEL, f"warning: {warning}", is_error=True)

    def _start_reloader(self) -> None:
        from meshq.dev.reload import Reloader

        reloader = Reloader(self._plan, self._mesh_file_path, self._replicas, self._output, self._clock)
        self._tasks.start(reloader.run(self._stop_requested), "watch the apps' files")

    async def _start_apps(self) -> None:
        """Start the apps, and return once their processes exist, so that the reaper knows them."""
        for replica in self._starting_replicas:
            if replica.spec.starts_only_to_subscribe:
                self._output.write_mesh_line(replica.label, "starting once so that it can subscribe")
            replica.start_app()
        for replica in self._starting_replicas:
            if replica.spec.app.command:
                await wait_for_event(replica.process.started_event, POLL_INTERVAL_SECONDS)  # the start can fail

    async def _start_gateway(self, backends: Backends, stack: AsyncExitStack) -> None:
        planned_gateway = self._plan.gateway
        if planned_gateway is None:
            return
        current_label.set(planned_gateway.settings.service)
        self._gateway = backends.make_gateway(planned_gateway)
        stack.push_async_callback(self._gateway.stop)
        await self._gateway.start()

    async def _restart_app(self, name: str) -> list[dict[str, Any]]:
        """Restart an app for `meshq dev --restart`. Return each replica's `name` and `error` (None if it is ready)."""
        try:
            app_indexes = self._plan.find_app_indexes(name)
        except LookupError as error:
            raise NotFoundError(str(error)) from error
        if not any(spec.app.command for spec in self._plan.replicas if spec.app_index in app_indexes):
            raise NotFoundError(f"{name} has no `command` in mesh.yaml, so you must restart it yourself")
        restarts = {
            replica: replica.restart("requested with `meshq dev --restart`")
            for replica in self._replicas.all
            if replica.spec.app_index in app_indexes and replica.can_restart
        }
        return [
            {"name": replica.label, "error": await replica.wait_for_restart(restart) or None}
            for replica, restart in restarts.items()
        ]

    def _build_tokens(self, state_dir: StateDirectory) -> RegistrationTokens:
        """Build the registration token verifier from MESHQ_CONTROL_SECRET and the secret stored in `.meshq/`.

        `meshq control token` signs tokens with the stored secret.
        """
        try:
            env_secrets = parse_secrets(os.environ.get("MESHQ_CONTROL_SECRET", ""))
            return RegistrationTokens(self._plan.mesh, (*env_secrets, state_dir.get_or_create_secret()))
        except ValueError as error:
            raise InvalidSettingsError([SettingError("MESHQ_CONTROL_SECRET", str(error))]) from error

    async def _check_ports(self, after_unclean_exit: bool) -> None:
        timeout = PORT_RELEASE_TIMEOUT_SECONDS if after_unclean_exit else 0
        deadline = self._clock.monotonic() + timeout
        while conflicts := checks.check_ports(self._plan.replicas, self._plan.control_port, self._plan.gateway):
            if self._clock.monotonic() >= deadline:
                raise InvalidSettingsError([SettingError(location="", message=message) for message in conflicts])
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    def _create_replica(self, spec: PlannedReplica, backends: Backends) -> Replica:
        return Replica(
            spec=spec,
            make_sidecar=backends.make_sidecar,
            reaper=self._reaper,
            output=self._output,
            clock=self._clock,
            ready_timeout=self._ready_timeout,
            on_startup_failed=self._on_startup_failed,
        )

    def _start_scaling(self, backends: Backends, stack: AsyncExitStack) -> None:
        stack.push_async_callback(backends.registry.close)
        apps = self._plan.autoscaled_apps
        policies_by_topic = {app.topic: app.policy for app in apps}
        self._sampler = Sampler(
            backends.list_queues,
            backends.registry,
            self._clock,
            interval=backends.stats_interval,
            fallback_policy=lambda topic: policies_by_topic.get(topic.name),
            initially_zero={app.topic for app in apps if app.policy.min == 0},
        )
        backends.mesh.scaling_sampler = OnDemandSampler(self._sampler, self._clock, already_running=True)
        self._scaler = ReplicaScaler(apps, self._replicas, self._sampler, self._output)
        self._scaler.start()
        self._tasks.start(self._sampler.run(), "compute the scaling signals")

    async def _finish_startup(self, replica: Replica) -> None:
        await replica.wait_until_subscribed()
        if self._scaler is not None and replica.spec.starts_only_to_subscribe:
            await self._scaler.hand_over(replica, self._sampler.activate)

    async def _announce_ready(self) -> None:
        """Announce that the mesh is ready, after all apps have subscribed and idle ones are scaled to zero."""
        await asyncio.gather(*map(self._finish_startup, self._starting_replicas))
        if self._stop_requested.is_set():
            return
        self._starting_replicas = ()
        count = sum(spec.is_initial for spec in self._plan.replicas)
        match count:
            case 0:
                text = "ready: every app is scaled to zero until a message arrives for it"
            case 1:
                text = "the app is ready"
            case _:
                text = f"all {count} apps are ready"
        self._output.write_mesh_line(RUNNER_LABEL, text)

    def _on_startup_failed(self, replica: Replica) -> None:
        """Shut down `meshq dev` if an app fails its first start.

        The failure is only printed under --reload, where an edit can fix it, if another replica of the app has been
        ready, or if the autoscaler added the replica later.
        """
        has_ready_replica = any(other.has_been_ready for other in self._replicas.for_app(replica.spec.app_index))
        if self._reload or has_ready_replica or replica not in self._starting_replicas:
            self._output.write_mesh_line(replica.label, f"is not ready: {replica.not_ready_reason}", is_error=True)
        else:
            self._stop_requested.set()

    def _as_json(self) -> dict[str, Any]:
        return {
            "mesh": self._plan.mesh,
            "file": str(self._mesh_file_path),
            "apps": [replica.as_json() for replica in self._replicas.all],
            "scaled": [] if self._scaler is None else self._scaler.as_json(),
        }

    async def _shut_down(self) -> None:
        if self._scaler is not None:
            await self._scaler.close()
        for replica in self._replicas.all:
            if not replica.has_been_ready:
                replica.refresh_readiness()
        self._record_unready_and_crashed_apps()
        self._output.write_mesh_line(
            RUNNER_LABEL, "stopping, callers first; press Ctrl-C again to kill all apps immediately"
        )
        timeout = max(MIN_SHUTDOWN_TIMEOUT_SECONDS, IDLE_WAIT_SECONDS + self._plan.max_drain_seconds)
        report_task = self._tasks.start(self._report_running_apps(timeout), "report the apps that are still running")
        try:
            async with asyncio.timeout(0 if self._is_kill_requested else timeout) as self._shutdown_timeout:
                await self._stop_gracefully()
            self._shutdown_timeout = None  # a finished timeout cannot be rescheduled
        except TimeoutError:
            if not self._is_kill_requested:
                running_labels = [replica.label for replica in self._replicas.all if replica.process.pid is not None]
                self._output.write_mesh_line(
                    RUNNER_LABEL,
                    f"apps still running after {timeout:g} s: {', '.join(running_labels)}; killing them",
                    is_error=True,
                )
        report_task.cancel()
        await asyncio.gather(*(replica.kill() for replica in self._replicas.all))
        self._record_failed_client_apps()

    async def _report_running_apps(self, timeout: float) -> None:
        """Print the apps that delay a shutdown of at most `timeout` seconds, and again whenever they change."""
        deadline = self._clock.monotonic() + timeout
        reported_apps: list[str] = []
        while True:
            await asyncio.sleep(SHUTDOWN_REPORT_INTERVAL_SECONDS)
            apps = [_describe_wait(replica) for replica in self._replicas.all if replica.process.pid is not None]
            if apps and apps != reported_apps:
                seconds_left = max(0, deadline - self._clock.monotonic())
                self._output.write_mesh_line(RUNNER_LABEL, f"waiting up to {seconds_left:.0f} s for {', '.join(apps)}")
            reported_apps = apps

    def _print_outcome(self) -> None:
        errors = list(self._failure_messages)
        if killed_labels := [replica.label for replica in self._replicas.all if replica.process.was_killed]:
            errors.append(f"stopped after killing {', '.join(killed_labels)}")
        for line in errors or ["stopped without errors"]:
            self._output.write_mesh_line(RUNNER_LABEL, line, is_error=bool(errors))

    async def _stop_gracefully(self) -> None:
        """Stop callers before the apps that they call, as far as that is known.

        The gateway and the client-only apps stop first. The others follow in the order of mesh.yaml.
        """
        client_only_replicas = [replica for replica in self._replicas.all if replica.spec.is_client_only]
        server_replicas = [replica for replica in self._replicas.all if not replica.spec.is_client_only]
        caller_stops = [] if self._gateway is None else [self._gateway.drain()]
        caller_stops += [replica.terminate() for replica in client_only_replicas]
        await asyncio.gather(*caller_stops)
        await self._wait_until_idle(server_replicas)
        server_replicas.sort(key=lambda replica: replica.spec.app_index)
        async with asyncio.TaskGroup() as task_group:
            for _, app_replicas in groupby(server_replicas, key=lambda replica: replica.spec.app_index):
                stop_tasks = [task_group.create_task(_stop_replica(replica)) for replica in app_replicas]
                await asyncio.wait(stop_tasks, timeout=STOP_STAGGER_SECONDS)

    async def _wait_until_idle(self, server_replicas: Sequence[Replica]) -> None:
        """Wait until no requests are in flight between apps, because draining an app would block its callers."""
        deadline = self._clock.monotonic() + IDLE_WAIT_SECONDS
        idle_polls = 0
        while idle_polls < REQUIRED_IDLE_POLLS and self._clock.monotonic() < deadline:
            is_busy = any(replica.sidecar.in_flight for replica in server_replicas)
            idle_polls = 0 if is_busy else idle_polls + 1
            await asyncio.sleep(POLL_INTERVAL_SECONDS / 2)

    def _record_unready_and_crashed_apps(self) -> None:
        """Record the apps that never became ready or have crashed. Call this before stopping the apps.

        A crash fails only a run with a time limit (--for).
        """
        for replica in self._replicas.all:
            if replica.is_scaling_down:
                continue
            if replica in self._starting_replicas and not replica.has_been_ready and replica.not_ready_reason:
                subject = replica.label if replica.is_blocked_by_app else f"the sidecar of {replica.label}"
                self._failure_messages.append(f"{subject} never became ready: {replica.not_ready_reason}")
                last_lines = self._output.tail(replica.label) if replica.is_blocked_by_app else []
                # An app that cannot start prints the same output on every attempt, so show each line once.
                self._failure_messages += [f"  {replica.label} output: {line}" for line in dict.fromkeys(last_lines)]
                if replica.has_timed_out:
                    self._failure_messages.append(
                        f"  if {replica.label} needs more than {self._ready_timeout:g} s to start, allow more with "
                        "--ready-within, as in `meshq dev --ready-within 10m`"
                    )
            elif self._run_seconds is not None and replica.process.pid is None and replica.process.exit_code:
                self._failure_messages.append(
                    f"{replica.label} is not running: it exited with code {replica.process.exit_code}"
                )

    def _record_failed_client_apps(self) -> None:
        """Record unclean exits of client-only apps, which report failed calls through their exit code."""
        if self._run_seconds is None:
            return
        for replica in self._replicas.all:
            if (
                replica.spec.is_client_only
                and replica.spec.app.command
                and replica.has_been_ready
                and replica.process.exit_code not in CLEAN_EXIT_CODES
            ):
                self._failure_messages.append(f"{replica.label} exited with code {replica.process.exit_code}")


def _describe_wait(replica: Replica) -> str:
    if replica.sidecar.in_flight:
        return f"{replica.label} to finish its in-flight messages ({replica.sidecar.in_flight})"
    return f"{replica.label} to exit"


async def _stop_replica(replica: Replica) -> None:
    await replica.drain()
    await replica.terminate()

"""Starts the systems that the overload benchmark compares: the sidecars of a checkout, or nginx proxies."""

import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import mesh
from benchmarks.measure import python_command, wait_until
from benchmarks.rounds import BenchEnvironment
from tests.support.servers.nginx import running_nginx
from tests.support.servers.processes import free_port, is_listening, wait_for

START_TIMEOUT_SECONDS = 180
"""Dozens of sidecars may start concurrently, and compile their checkout first."""


class ServiceSpec(NamedTuple):
    instances: int = 1
    slots: int = 0
    """The concurrency limit of each instance; 0 for none."""
    service_seconds: float = 0


class App:
    """An echo app that can be restarted on the same port."""

    def __init__(self, stack: ExitStack, spec: ServiceSpec) -> None:
        self.port = free_port()
        self._command = python_command("benchmarks.echo", *map(str, (self.port, spec.service_seconds, spec.slots)))
        self._stack = stack
        self.start()
        wait_until(partial(is_listening, self.port), "the app")

    def start(self) -> None:
        # A killed process is reaped only with the stack, so its CPU time stays readable.
        self.process = self._stack.enter_context(subprocess.Popen(self._command))
        self._stack.callback(self.process.kill)


@dataclass(frozen=True)
class Target:
    """A running service, and the callers' ports through which a client reaches it."""

    ports: Sequence[int]
    path: str
    apps: Sequence[App]
    pids: Mapping[str, Sequence[int]]
    """The processes between the client and the apps, by role."""


def get_checkout_settings(checkout: Path) -> dict[str, str]:
    # Without PYTHONSAFEPATH, the working directory takes precedence over the checkout.
    return {"PYTHONPATH": f"{checkout}:{checkout}/sidecar", "PYTHONSAFEPATH": "1"}


class MeshSystem:
    """The sidecars of one checkout. All its services share the calling sidecars, which `stack` owns."""

    def __init__(
        self,
        stack: ExitStack,
        bench: BenchEnvironment,
        checkout: Path,
        callers: int,
        server_pids: Mapping[str, Sequence[int]],
    ) -> None:
        settings = stack.enter_context(mesh.new_mesh(bench))
        self._settings = settings | get_checkout_settings(checkout)
        self._server_pids = server_pids
        caller_settings = bench.move_to_other_node(settings) | {"MESHQ_SERVICE": mesh.CALLER}
        self._callers = [self._start_sidecar(stack, caller_settings) for _ in range(callers)]

    def start_service(self, stack: ExitStack, name: str, spec: ServiceSpec) -> Target:
        apps = [App(stack, spec) for _ in range(spec.instances)]
        limit = {"MESHQ_APP_CONCURRENCY": str(spec.slots)} if spec.slots else {}
        callees = [self._start_sidecar(stack, mesh.app_settings(app.port, name) | limit) for app in apps]
        for sidecar in (*self._callers, *callees):
            wait_for(sidecar.is_ready, START_TIMEOUT_SECONDS, "a ready sidecar")
        pids = {
            "callers": [caller.pid for caller in self._callers],
            "callees": [callee.pid for callee in callees],
            **self._server_pids,
        }
        return Target([caller.port for caller in self._callers], f"/v1/call/{name}@1/echo", apps, pids)

    def _start_sidecar(self, stack: ExitStack, settings: Mapping[str, str]) -> mesh.SidecarProcess:
        sidecar = stack.enter_context(mesh.start_sidecar({**self._settings, **settings}))
        stack.callback(sidecar.process.kill)  # a graceful shutdown would wait for the backlog
        return sidecar


@dataclass(frozen=True)
class NginxSystem:
    """An nginx for each caller, and one in front of all instances, which therefore knows every free slot."""

    certificates: Path
    callers: int

    def start_service(self, stack: ExitStack, name: str, spec: ServiceSpec) -> Target:
        def create_folder() -> Path:
            return Path(stack.enter_context(TemporaryDirectory(prefix=name)))

        apps = [App(stack, spec) for _ in range(spec.instances)]
        app_ports = [app.port for app in apps]
        callee = stack.enter_context(
            running_nginx(app_ports, create_folder(), server_tls=self.certificates, max_conns=spec.slots)
        )
        callers = [
            stack.enter_context(running_nginx([callee.port], create_folder(), client_tls=self.certificates))
            for _ in range(self.callers)
        ]
        pids = {"callers": [caller.pid for caller in callers], "callees": [callee.pid]}
        return Target([caller.port for caller in callers], "/echo", apps, pids)

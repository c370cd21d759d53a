"""Starts sidecars as separate processes, as in pods."""

import json
import os
import re
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TextIO
from urllib.error import URLError

from benchmarks.measure import BODY, python_command, wait_until
from benchmarks.rounds import MESH, PEER_TO_PEER, QUEUED, BenchEnvironment
from benchmarks.vhosts import new_vhost
from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology
from meshq_sidecar.peer_to_peer.session import BUSY_MESSAGES
from tests.support.servers.processes import free_port

SERVICE = "echo"
CALLER = "caller"
ROUTE_POLICIES = {QUEUED: {"fastPath": False}, PEER_TO_PEER: {"peerToPeer": True}}
"""The called service's route policy in each mode other than the default, `MESH`."""


@contextmanager
def new_mesh(bench: BenchEnvironment) -> Iterator[dict[str, str]]:
    """Create a virtual host and a registry, and yield the settings that point to them."""
    with new_vhost(cluster := bench.cluster) as (vhost, url):
        # Otherwise the first sidecar has to declare all delay levels before it becomes ready.
        cluster.management.import_definitions(vhost, topology_definitions(shared_topology(), vhost))
        yield bench.get_mesh_settings(url, bench.registry.new_database())


def app_settings(app_port: int, service: str = SERVICE) -> dict[str, str]:
    return {"MESHQ_SERVICE": service, "MESHQ_APP_PORT": str(app_port)}


def build_environment(settings: Mapping[str, str]) -> dict[str, str]:
    """Return this process's environment with `settings` as its only meshq settings, so that all others are defaults."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(("MESHQ_", "OTEL_"))},
        **settings,
    }


def run_cli(settings: Mapping[str, str], *arguments: str, stdin: str = "") -> str:
    """Run a `meshq` command, and return its output."""
    command = python_command("meshq", *arguments)
    return subprocess.check_output(command, input=stdin, env=build_environment(settings), text=True)


def set_route_policy(settings: Mapping[str, str], policy: Mapping[str, object]) -> None:
    run_cli(settings, "route", "set", settings["MESHQ_SERVICE"], "--file", "-", stdin=json.dumps(policy))


@contextmanager
def start_control(bench: BenchEnvironment, settings: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Start `meshq control`, and yield the settings with its URL, for the CLI."""
    port = free_port()
    env = build_environment(settings) | {"MESHQ_MANAGEMENT_URL": bench.cluster.management_url}
    with subprocess.Popen(python_command("meshq", "control", f"--port={port}"), env=env) as process:
        try:
            yield {**settings, "MESHQ_CONTROL_URL": f"http://127.0.0.1:{port}"}
        finally:
            process.terminate()


@dataclass(frozen=True)
class SidecarProcess:
    """A sidecar process that has been started but may not be ready yet."""

    process: subprocess.Popen[bytes]
    port: int
    admin_port: int

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def is_consuming(self) -> bool:
        return bool(json.loads(_get(self.port, "/v1/self"))["consuming"])

    def scrape_metrics(self) -> str:
        return _get(self.admin_port, "/metrics")

    def read_metric(self, name: str, label: str = "") -> float:
        """Return the sum of a metric's series, or only of those with `label`, which is written as `key="value"`."""
        values = re.findall(rf"^{name}\b.*{label}.* (\S+)$", self.scrape_metrics(), re.MULTILINE)
        return sum(map(float, values))

    def wait_ready(self) -> float:
        """Wait until the sidecar is ready, and return the elapsed seconds."""
        return wait_until(self.is_ready, "a ready sidecar")

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(f"the sidecar exited with status {self.process.returncode}")
        try:
            _get(self.admin_port, "/readyz")
        except URLError, OSError:
            return False
        return True


@contextmanager
def start_sidecar(settings: Mapping[str, str], *module: str, log: TextIO | None = None) -> Iterator[SidecarProcess]:
    """Start a sidecar. `module` names another module to run with the sidecar's settings, and its arguments.

    Without `log`, it has this process's output.
    """
    port, admin = free_port(), free_port()
    env = build_environment(settings) | {"MESHQ_SERVICE_VERSION": "1.0.0", "MESHQ_ADMIN_PORT": str(admin)}
    env.setdefault("MESHQ_CAPTURE", "disabled")  # all sidecars share a network namespace, and so the capture port
    if not module:
        env |= {"MESHQ_PORT": str(port), "MESHQ_DNS_PORT": str(free_port())}
    process = subprocess.Popen(python_command(*(module or ("meshq_sidecar",))), env=env, stdout=log, stderr=log)
    try:
        yield SidecarProcess(process, port, admin)
    finally:
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(10)


@contextmanager
def start_ready_sidecar(settings: Mapping[str, str], *module: str) -> Iterator[SidecarProcess]:
    with start_sidecar(settings, *module) as sidecar:
        sidecar.wait_ready()
        yield sidecar


@contextmanager
def start_callee(settings: Mapping[str, str], mode: str) -> Iterator[SidecarProcess]:
    """Start a ready sidecar, and give its service the route policy of `mode`."""
    if mode == PEER_TO_PEER:
        settings = {**settings, "MESHQ_PEER_PORT": str(free_port())}
    with start_ready_sidecar(settings) as sidecar:
        if mode != MESH:
            set_route_policy(settings, ROUTE_POLICIES[mode])
        yield sidecar


def send_warm_up_calls(service: str, caller: SidecarProcess) -> None:
    """Make enough calls to an HTTP echo app to open a peer connection, or to keep it open."""
    for _ in range(BUSY_MESSAGES):
        with urllib.request.urlopen(f"{caller.url}/v1/call/{service}@1/echo", data=BODY, timeout=30) as response:
            response.read()


@contextmanager
def require_peer_connections(
    callers: Sequence[SidecarProcess], warm_up: Callable[[SidecarProcess], object]
) -> Iterator[None]:
    """Repeat `warm_up` until each caller has a peer connection, and check that the block uses it.

    An idle connection closes, so every measurement needs this. Each caller must call only one instance.

    Raises:
        RuntimeError: After the block, a connection is closed, or has not carried messages in both directions.
    """

    def are_connected() -> bool:
        return all(caller.read_metric("meshq_peer_connections") for caller in callers)

    def try_connect() -> bool:
        for caller in callers:
            warm_up(caller)
        return are_connected()

    def count_messages() -> list[float]:
        labels = ('direction="sent"', 'direction="received"')
        return [caller.read_metric("meshq_peer_messages_total", label) for caller in callers for label in labels]

    wait_until(try_connect, "a peer connection from each caller")
    counts_before = count_messages()
    yield
    if not are_connected():
        raise RuntimeError("a peer connection closed during the measurement, so calls have crossed the broker")
    if any(before == after for before, after in zip(counts_before, count_messages(), strict=True)):
        raise RuntimeError("a peer connection was open, but the measured calls or their replies did not use it")


def _get(port: int, path: str) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=5) as response:
        return str(response.read().decode())

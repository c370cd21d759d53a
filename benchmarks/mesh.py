"""Starts sidecars as separate processes, as in pods."""

import json
import os
import re
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from urllib.error import URLError

from benchmarks.measure import python_command, wait_until
from benchmarks.rounds import BenchEnvironment
from benchmarks.vhosts import new_vhost
from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology
from tests.support.servers.processes import free_port

SERVICE = "echo"
CALLER = "caller"


@contextmanager
def new_mesh(bench: BenchEnvironment) -> Iterator[dict[str, str]]:
    """Create a virtual host and a registry, and yield the settings that point to them."""
    with new_vhost(cluster := bench.cluster) as (vhost, url):
        # Otherwise the first sidecar has to declare all delay levels before it becomes ready.
        cluster.management.import_definitions(vhost, topology_definitions(shared_topology(), vhost))
        yield bench.get_mesh_settings(url, bench.registry.new_database())


def app_settings(app_port: int, service: str = SERVICE) -> dict[str, str]:
    return {"MESHQ_SERVICE": service, "MESHQ_APP_PORT": str(app_port)}


def _build_environment(settings: Mapping[str, str]) -> dict[str, str]:
    """Return this process's environment with `settings` as its only meshq settings, so that all others are defaults."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(("MESHQ_", "OTEL_"))},
        **settings,
    }


def disable_fast_path(settings: Mapping[str, str], service: str) -> None:
    subprocess.run(
        python_command("meshq", "route", "set", service, "--file", "-"),
        input=b'{"fastPath": false}',
        env=_build_environment(settings),
        stdout=subprocess.DEVNULL,
        check=True,
    )


@dataclass(frozen=True)
class SidecarProcess:
    """A sidecar process that has been started but may not be ready yet."""

    process: "subprocess.Popen[bytes]"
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

    def count_fast_path_calls(self) -> float:
        """Return the number of calls that the sidecar has sent on the fast path."""
        counts = re.findall(r"^meshq_fast_path_sent_total\b.* (\S+)$", self.scrape_metrics(), re.MULTILINE)
        return sum(map(float, counts))

    def wait_ready(self) -> float:
        """Wait until the sidecar is ready, and return the elapsed seconds."""
        return wait_until(self.is_ready, "a ready sidecar")

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(f"the sidecar exited with status {self.process.returncode}")
        try:
            _get(self.admin_port, "/readyz")
        except (URLError, OSError):
            return False
        return True


@contextmanager
def start_sidecar(settings: Mapping[str, str], *module: str) -> Iterator[SidecarProcess]:
    """Start a sidecar. `module` names another module to run with the sidecar's settings, and its arguments."""
    port, admin = free_port(), free_port()
    env = _build_environment(settings) | {"MESHQ_SERVICE_VERSION": "1.0.0", "MESHQ_ADMIN_PORT": str(admin)}
    if not module:
        env |= {"MESHQ_PORT": str(port), "MESHQ_DNS_PORT": str(free_port())}
    process = subprocess.Popen(python_command(*(module or ("meshq_sidecar",))), env=env)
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


def _get(port: int, path: str) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=5) as response:
        return str(response.read().decode())

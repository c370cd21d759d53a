"""Starts sidecars as separate processes, as in pods, singly or as a pair for request-reply calls."""

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.error import URLError

from benchmarks.measure import Host, wait_until
from tests.support.servers.processes import free_port

SERVICE = "echo"
CALLER = "caller"


@dataclass(frozen=True)
class SidecarPair:
    broker_url: str
    port: int
    """Port of the calling sidecar."""
    pids: Mapping[str, int]
    startup_seconds: Mapping[str, float]
    """Seconds from the start of each process until its /readyz succeeded."""
    gateway_port: int = 0
    """The gateway's port for HTTP/1.1 and HTTP/2, or 0 if there is no gateway."""


@contextmanager
def start_pair(
    broker_url: str, registry_url: str, app_module: str = "benchmarks.echo", **settings: str
) -> Iterator[SidecarPair]:
    """Start two sidecars and an app. `settings` are extra environment variables for both sidecars."""
    app_port = free_port()
    common = mesh_settings(broker_url, registry_url) | settings
    with ExitStack() as stack:
        app = stack.enter_context(Host.start_process(app_module, str(app_port), ready_line="ready"))
        callee = stack.enter_context(start_sidecar(common | app_settings(app_port)))
        callee_startup = callee.wait_ready()
        caller = stack.enter_context(start_sidecar({**common, "MESHQ_SERVICE": CALLER}))
        caller_startup = caller.wait_ready()
        pids = {"app": app.pid, "sidecar A": caller.pid, "sidecar B": callee.pid}
        yield SidecarPair(broker_url, caller.port, pids, {"sidecar A": caller_startup, "sidecar B": callee_startup})


@contextmanager
def start_sdk_pair(broker_url: str, registry_url: str) -> Iterator[SidecarPair]:
    """Start two sidecars and an SDK app that is connected over the link."""
    common = mesh_settings(broker_url, registry_url)
    with ExitStack() as stack:
        callee = stack.enter_context(start_sidecar({**common, "MESHQ_SERVICE": SERVICE}))
        app = stack.enter_context(Host.start_process("benchmarks.sdk", "serve", callee.url, ready_line="ready"))
        callee_startup = callee.wait_ready()
        caller = stack.enter_context(start_sidecar({**common, "MESHQ_SERVICE": CALLER}))
        caller_startup = caller.wait_ready()
        wait_until(callee.is_consuming, "the app's link")
        pids = {"app": app.pid, "sidecar A": caller.pid, "sidecar B": callee.pid}
        yield SidecarPair(broker_url, caller.port, pids, {"sidecar A": caller_startup, "sidecar B": callee_startup})


@contextmanager
def start_pair_with_gateway(broker_url: str, registry_url: str) -> Iterator[SidecarPair]:
    """Start a sidecar pair and a gateway that calls the same service as sidecar A."""
    with ExitStack() as stack:
        sidecars = stack.enter_context(start_pair(broker_url, registry_url))
        port, file = free_port(), Path(stack.enter_context(TemporaryDirectory())) / "gateway.yaml"
        file.write_text(f"""
listeners: [{{port: {port}, http2: true}}]
routes: [{{rules: [{{backendRefs: [{SERVICE}@1]}}]}}]
""")
        command = ("meshq", "gateway", "--config", str(file), "--listen", "127.0.0.1")
        gateway = stack.enter_context(start_sidecar(mesh_settings(broker_url, registry_url), *command))
        gateway.wait_ready()
        yield replace(sidecars, pids={**sidecars.pids, "gateway": gateway.pid}, gateway_port=port)


def mesh_settings(broker_url: str, registry_url: str) -> dict[str, str]:
    return {"MESHQ_BROKER_URL": broker_url, "MESHQ_REGISTRY_URL": registry_url, "MESHQ_LOG_LEVEL": "warning"}


def app_settings(app_port: int) -> dict[str, str]:
    return {"MESHQ_SERVICE": SERVICE, "MESHQ_APP_PORT": str(app_port)}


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
        """Return whether the sidecar is consuming messages."""
        with urllib.request.urlopen(f"{self.url}/v1/self", timeout=1) as response:
            return bool(json.load(response)["consuming"])

    def wait_ready(self) -> float:
        """Wait until the sidecar is ready, and return the elapsed seconds."""
        return wait_until(lambda: _is_ready(self.process, self.admin_port), "a ready sidecar")


@contextmanager
def start_sidecar(settings: Mapping[str, str], *module: str) -> Iterator[SidecarProcess]:
    """Start a sidecar. `module` names another module to run with the sidecar's settings, and its arguments."""
    port, admin = free_port(), free_port()
    env = {
        **os.environ,
        **settings,
        "MESHQ_SERVICE_VERSION": "1.0.0",
        "MESHQ_PORT": str(port),
        "MESHQ_ADMIN_PORT": str(admin),
        "MESHQ_DNS_PORT": str(free_port()),
    }
    process = subprocess.Popen([sys.executable, "-m", *(module or ("meshq_sidecar",))], env=env)
    try:
        yield SidecarProcess(process, port, admin)
    finally:
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(10)


def _is_ready(process: "subprocess.Popen[bytes]", admin_port: int) -> bool:
    if process.poll() is not None:
        raise RuntimeError(f"the sidecar exited with status {process.returncode}")
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{admin_port}/readyz", timeout=1) as response:
            return bool(response.status == 200)
    except (URLError, OSError):
        return False

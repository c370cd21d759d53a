"""Pods without Kubernetes: an app's process and a sidecar's beside it, on free ports, and what tests do to them."""

import http.client
import json
import os
import re
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from email.message import Message
from pathlib import Path
from typing import Any, NamedTuple

from tests.support import ROOT
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, is_listening, wait_for
from tests.support.servers.requirements import require_linux

WAIT_TIMEOUT_SECONDS = 90.0
"""Seconds after which a test that waits for something has failed."""


# --- asking ---------------------------------------------------------------------------------------------------------------


class PodResponse(NamedTuple):
    status: int
    headers: Message
    body: bytes

    @property
    def code(self) -> str:
        """The mesh's own error code; "" for an answer of the app's."""
        return str(self.headers.get("Meshq-Error", ""))

    @property
    def detail(self) -> str:
        """What the mesh says to people."""
        return str(json.loads(self.body)["detail"])


class KeepAliveConnection:
    """One kept alive, for one request after another. `ask` raises OSError or http.client.HTTPException."""

    def __init__(self, port: int, timeout: float = WAIT_TIMEOUT_SECONDS, host: str = LOOPBACK) -> None:
        self._inner = http.client.HTTPConnection(host, port, timeout=timeout)

    def request(
        self, method: str, target: str, headers: Mapping[str, str] | None = None, body: bytes | None = None
    ) -> PodResponse:
        self._inner.request(method, target, body, dict(headers or {}))
        response = self._inner.getresponse()
        return PodResponse(response.status, response.headers, response.read())

    def close(self) -> None:
        self._inner.close()


def http_request(
    port: int,
    target: str,
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
    timeout: float = WAIT_TIMEOUT_SECONDS,
    host: str = LOOPBACK,
) -> PodResponse:
    """One request on a connection of its own."""
    connection = KeepAliveConnection(port, timeout, host)
    try:
        return connection.request(method, target, headers, body)
    finally:
        connection.close()


# --- processes ------------------------------------------------------------------------------------------------------------


def environment(settings: Mapping[str, str]) -> dict[str, str]:
    """This process's without settings of a sidecar that may be in it, and with `settings`."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MESHQ_")}
    path = os.pathsep.join([str(ROOT), str(ROOT / "sidecar")])
    return {**inherited, "PYTHONPATH": path, **settings}


class SidecarProcess:
    """One sidecar's process, or that of another `module_args` with its settings."""

    def __init__(
        self, service: str, settings: Mapping[str, str], log: Path, module_args: Sequence[str] = ("meshq_sidecar",)
    ) -> None:
        self.service = service
        self.port, self.admin_port, self.dns_port = free_port(), free_port(), free_port()
        numbers = {"MESHQ_PORT": self.port, "MESHQ_ADMIN_PORT": self.admin_port, "MESHQ_DNS_PORT": self.dns_port}
        ports = {name: str(port) for name, port in numbers.items()}
        env = environment({"MESHQ_SERVICE_VERSION": "1.0.0", **settings, **ports, "MESHQ_SERVICE": service})
        self._process = ServerProcess([sys.executable, "-m", *module_args], log, env)

    def start(self) -> "SidecarProcess":
        self._process.start()
        return self

    def kill(self) -> None:
        """SIGKILL; gone when this returns."""
        self._process.kill()

    def terminate(self) -> None:
        """SIGTERM; returns at once."""
        self._process.send_signal(signal.SIGTERM)

    def stop(self) -> None:
        """SIGTERM; gone when this returns."""
        self._process.stop()

    def wait_exit(self, timeout: float = WAIT_TIMEOUT_SECONDS) -> int:
        """The exit code, once it has ended."""
        wait_for(lambda: not self.running, timeout, f"the end of {self.service}'s sidecar", poll=0.02)
        code = self._process.exit_code
        assert code is not None
        return code

    @property
    def running(self) -> bool:
        return self._process.running

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def output(self) -> str:
        return self._process.log.read_text(errors="replace")

    def call(
        self,
        address: str,
        path: str = "/",
        method: str = "GET",
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        timeout: float = WAIT_TIMEOUT_SECONDS,
    ) -> PodResponse:
        """A call by the path way."""
        return http_request(self.port, f"/v1/call/{address}{path}", method, headers, body, timeout)

    def checks(self) -> dict[str, str]:
        """What /readyz says of each part, `ok` where all is well; {} while nothing answers there."""
        try:
            response = http_request(self.admin_port, "/readyz", timeout=5)
        except (OSError, http.client.HTTPException):
            return {}
        checks: dict[str, str] = json.loads(response.body)["checks"]
        assert response.status == (200 if all(text == "ok" for text in checks.values()) else 503)
        return checks

    @property
    def ready(self) -> bool:
        checks = self.checks()
        return bool(checks) and all(text == "ok" for text in checks.values())

    def wait_ready(self, timeout: float = WAIT_TIMEOUT_SECONDS) -> "SidecarProcess":
        self.wait(lambda: self.ready, "ready", timeout)
        return self

    def wait(self, predicate: Callable[[], object], description: str, timeout: float = WAIT_TIMEOUT_SECONDS) -> None:
        """`wait_for`, that on failure also tells what this sidecar says."""
        try:
            wait_for(predicate, timeout, description, poll=0.02)
        except TimeoutError as error:
            diagnostics = f"{self.service}'s checks: {self.checks()}; the end of its log:\n{self._process.tail(30)}"
            raise TimeoutError(f"{error}; {diagnostics}") from None

    def wait_for_instances(self, service: str, count: int) -> None:
        """Wait until this sidecar sees exactly `count` ready instances of `service`."""
        self.wait(
            lambda: [instance["state"] for instance in self.instances(service)].count("ready") == count,
            f"{count} ready instances of {service}",
        )

    def diagnostics(self) -> list[str]:
        """Its last words in the log and its counters that are not 0, for a failure's message."""
        counters = (
            re.findall(r"^meshq_\w+_total.* (?!0\.0)\S+$", self.metrics(), re.MULTILINE)
            if self.running
            else ["it has ended"]
        )
        return [f"--- {self.service}, port {self.port}", *self.output.splitlines()[-40:], *counters]

    def metrics(self) -> str:
        return http_request(self.admin_port, "/metrics").body.decode()

    def metric(self, name: str, **labels: str) -> float:
        """The sum over all samples of `meshq_<name>` that have these labels; 0 when there is none."""
        total = 0.0
        for line in self.metrics().splitlines():
            sample = re.fullmatch(r"meshq_(\w+)(?:\{(.*)\})? (\S+)", line)
            if sample is not None and sample[1] == name:
                sample_labels = dict(re.findall(r'(\w+)="([^"]*)"', sample[2] or ""))
                if labels.items() <= sample_labels.items():
                    total += float(sample[3])
        return total

    def peak_memory_bytes(self) -> int:
        """Bytes of memory that it had at most."""
        return self._read_memory("VmHWM:")

    def memory_bytes(self) -> int:
        """Bytes that it has now."""
        return self._read_memory("VmRSS:")

    def _read_memory(self, name: str) -> int:
        require_linux()
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.partition(name)[2].split()[0]) * 1024

    def instances(self, service: str) -> list[dict[str, Any]]:
        """Those of `service` as this sidecar knows them."""
        response = http_request(self.port, f"/v1/services/{service}")
        instances: list[dict[str, Any]] = json.loads(response.body)["instances"] if response.status == 200 else []
        return instances


class HandledRequest(NamedTuple):
    """One request as the app saw it, when it began with it."""

    method: str
    path: str
    pid: int
    headers: dict[str, str]
    """By lower-case name."""


class AppProcess:
    """A held app's process (held_app.py); those of one service share its journal."""

    def __init__(self, journal: Path, log: Path) -> None:
        self.port = free_port()
        self._journal = journal
        journal.touch()
        command = [sys.executable, "-m", "tests.support.processes.held_app", str(self.port), str(journal)]
        self._process = ServerProcess(command, log, environment({}))

    def start(self) -> "AppProcess":
        self._process.start()
        return self

    def wait_ready(self) -> "AppProcess":
        wait_for(lambda: is_listening(self.port), WAIT_TIMEOUT_SECONDS, "the app", poll=0.02)
        return self

    def kill(self) -> None:
        self._process.kill()

    @property
    def pid(self) -> int:
        return self._process.pid

    def handled(self, path: str = "") -> list[HandledRequest]:
        """What the apps of this service began with so far: all of it, or the requests for `path`."""
        complete_lines, _, _ = self._journal.read_text().rpartition(
            "\n"
        )  # of a line that is being written only a part may be there yet
        records = (HandledRequest(**json.loads(line)) for line in complete_lines.splitlines())
        return [record for record in records if path in ("", record.path)]

    def wait_handled(self, path: str, times: int = 1) -> HandledRequest:
        """Wait until a request for `path` has begun `times` times; returns the last."""
        wait_for(lambda: len(self.handled(path)) >= times, WAIT_TIMEOUT_SECONDS, f"{path} at the app", poll=0.02)
        return self.handled(path)[-1]

    def release(self, name: str) -> None:
        """Answer what is held as /hold/<name>, and what will come by that name."""
        http_request(self.port, f"/release/{name}")

    def set_mode(self, name: str) -> None:
        """From now on: `well`, `slow`, `garbage`, `half` or a status (held_app.py)."""
        http_request(self.port, f"/mode/{name}")


class ProcessPod(NamedTuple):
    app: AppProcess
    sidecar: SidecarProcess

    def kill(self) -> None:
        self.app.kill()
        self.sidecar.kill()


class ProcessMesh:
    """The pods on one broker and one registry. Every process of it ends with `close`."""

    def __init__(self, broker_url: str, registry_url: str, folder: Path) -> None:
        self.broker_url = broker_url
        self.registry_url = registry_url
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self._common_env = {
            "MESHQ_BROKER_URL": broker_url,
            "MESHQ_REGISTRY_URL": registry_url,
            "MESHQ_LOG_FORMAT": "text",
            "MESHQ_DRAIN_TIMEOUT": "10s",
            "XDG_CACHE_HOME": str(folder / "cache"),
        }
        self._apps: list[AppProcess] = []
        self._sidecars: list[SidecarProcess] = []

    def sidecar(self, service: str, variables: Mapping[str, str] | None = None, /, **settings: str) -> SidecarProcess:
        """A sidecar that is starting; `settings` without their MESHQ_, `variables` as they are."""
        env = {f"MESHQ_{name.upper()}": value for name, value in settings.items()} | dict(variables or {})
        log = self.folder / f"{service}-{len(self._sidecars)}.log"
        sidecar = SidecarProcess(service, self._common_env | env, log)
        self._sidecars.append(sidecar)
        return sidecar.start()

    def gateway(self, text: str, **settings: str) -> SidecarProcess:
        """A gateway that is starting. `text` is its file, without listeners."""
        env = {f"MESHQ_{name.upper()}": value for name, value in settings.items()}
        name = f"gateway-{len(self._sidecars)}"
        file = self.folder / f"{name}.yaml"
        module_args = ("meshq", "gateway", "--config", str(file), "--listen", LOOPBACK)
        gateway = SidecarProcess("gateway", self._common_env | env, self.folder / f"{name}.log", module_args)
        file.write_text(f"listeners: [{{port: {gateway.port}}}]\n{text}")
        self._sidecars.append(gateway)
        return gateway.start()

    def app(self, service: str) -> AppProcess:
        """An app that is starting."""
        app = AppProcess(self.folder / f"{service}.journal", self.folder / f"{service}-app-{len(self._apps)}.log")
        self._apps.append(app)
        return app.start()

    def pod(self, service: str, variables: Mapping[str, str] | None = None, /, **settings: str) -> ProcessPod:
        """A held app and its sidecar, starting."""
        app = self.app(service)
        return ProcessPod(app, self.sidecar(service, variables, app_port=str(app.port), **settings))

    def close(self) -> None:
        for sidecar in self._sidecars:
            sidecar.terminate()
        for app in self._apps:
            app.kill()
        for sidecar in self._sidecars:
            sidecar.stop()

    def logs(self) -> str:
        """The end of what each sidecar said, and its counters."""
        return "\n".join(line for sidecar in self._sidecars for line in sidecar.diagnostics())

    def tracebacks(self) -> list[str]:
        """What no sidecar may ever log: an exception that nobody expected."""
        return [f"{s.service}: {s.output}" for s in self._sidecars if "Traceback" in s.output]


@contextmanager
def running_process_mesh(broker_url: str, registry_url: str, folder: Path) -> Iterator[ProcessMesh]:
    """A mesh without pods yet. Raises AssertionError at the end if a sidecar met an exception that nobody expected."""
    mesh = ProcessMesh(broker_url, registry_url, folder)
    try:
        yield mesh
    except BaseException:
        print(mesh.logs())  # pytest shows it with the failure
        raise
    finally:
        mesh.close()
    tracebacks = mesh.tracebacks()
    assert not tracebacks, "\n".join(tracebacks)

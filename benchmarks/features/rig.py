"""Starts the processes of the feature benchmark, once for each revision, and turns its table into workloads."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import Request, urlopen

from benchmarks import mesh
from benchmarks.features.table import GROUPS, Feature
from benchmarks.measure import BODY, Host, Sample, collect_sample, expect_line, python_command, wait_until
from benchmarks.rounds import RESULTS_DIR, BenchEnvironment, Case, Measurement, Workload, build_revision_variables
from tests.support import ROOT
from tests.support.servers.processes import LOOPBACK, free_port, is_listening

APPS = "benchmarks.features.apps"
LOG = RESULTS_DIR / "features.log"
"""The output of the sidecars, the gateway and the control plane."""
APP_CONCURRENCY = "64"
IDLE_SECONDS = 1.0
"""The time from a process's first response until its idle memory is read."""
LIMITED_POLICY = {
    "limits": [{"label": "tenant", "concurrency": 5}],
    "schedules": [{"name": "yearly", "cron": "0 0 1 1 *", "path": "/echo", "body": {}}],
}
JOB_RULE = {
    "matches": [{"path": "/jobs"}],
    "mode": "async",
    "filters": [{"urlRewrite": {"path": {"replacePrefixMatch": "/"}}}],
    "backendRefs": ["web"],
}


class Rig:
    """A mesh with a gateway, a control plane, a client, and these services.

    - `web`: the FastAPI app. It also receives the callbacks of the client, whose service is `caller`.
    - `sdk`: the SDK `Service`.
    - `limited`: the FastAPI app again, with a limit for each tenant and a schedule.
    """

    def __init__(self, bench: BenchEnvironment) -> None:
        enter = bench.stack.enter_context
        folder = Path(enter(TemporaryDirectory()))
        self.app_port, gateway_port, control_port = free_port(), free_port(), free_port()
        self.settings = enter(mesh.new_mesh(bench)) | {"MESHQ_BLOB_URL": folder.as_uri() + "/bodies"}
        rules = [JOB_RULE, {"backendRefs": ["web"]}]
        file = folder / "gateway.yaml"
        file.write_text(json.dumps({"listeners": [{"port": gateway_port}], "routes": [{"rules": rules}]}))

        RESULTS_DIR.mkdir(exist_ok=True)
        log = enter(LOG.open("a"))  # Each dead letter is logged as an error.

        def start(*module: str, **settings: str) -> mesh.SidecarProcess:
            return enter(mesh.start_sidecar(self.settings | settings, *module, log=log))

        app = enter(Host.start_process(python_command(APPS, str(self.app_port))))
        outlives_sidecar = enter(ExitStack())
        start_sidecar = partial(start, MESHQ_APP_CONCURRENCY=APP_CONCURRENCY)
        start_http_sidecar = partial(start_sidecar, MESHQ_APP_PORT=str(self.app_port))
        sidecars = [
            caller := start_http_sidecar(MESHQ_SERVICE=mesh.CALLER),
            sdk := start_sidecar(MESHQ_SERVICE="sdk", MESHQ_ORDERED="1"),
            start_http_sidecar(MESHQ_SERVICE="web", MESHQ_SUBSCRIBE="shared:web.shared@1=/tally"),
            start_http_sidecar(MESHQ_SERVICE="limited"),
            start("meshq", "gateway", f"--config={file}", f"--listen={LOOPBACK}"),
        ]
        command = ("env", f"MESHQ_URL={sdk.url}", *bench.sdk_command(APPS))
        service = outlives_sidecar.enter_context(Host.start_process(command))
        control_settings = {"MESHQ_MANAGEMENT_URL": bench.cluster.management_url, "MESHQ_SCHEDULES": "1"}
        control = start("meshq", "control", f"--port={control_port}", **control_settings)
        for sidecar in sidecars:
            sidecar.wait_ready()
        wait_until(sdk.is_consuming, "the Service's link")
        wait_until(partial(is_listening, control_port), "the control API")
        mesh.set_route_policy(self.settings | {"MESHQ_SERVICE": "limited"}, LIMITED_POLICY)

        urls = {
            "direct": f"http://{LOOPBACK}:{self.app_port}",
            "sidecar": f"{caller.url}/v1/call/web",
            "gateway": f"http://{LOOPBACK}:{gateway_port}",
            "control": f"http://{LOOPBACK}:{control_port}",
        }
        variables = {"MESHQ_URL": caller.url, "MESHQ_CONTROL_URL": urls["control"], **bench.revision_variables}
        command = python_command("benchmarks.features.client", str(bench.seconds), *map("=".join, urls.items()))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._client = enter(subprocess.Popen(command, env=mesh.build_environment(variables), text=True, **pipes))
        bench.stack.callback(self._client.terminate)
        self._pids = {"sidecars": [each.pid for each in (*sidecars, control)], "apps": [app.pid, service.pid]}

    def measure(self, name: str) -> Sample:
        print(name, file=self._client.stdin, flush=True)
        sample = collect_sample(self._client, self._pids)
        print(file=self._client.stdin, flush=True)
        expect_line(self._client, "done")
        return sample


_start_rig = cache(Rig)


# --- start-up ---------------------------------------------------------------------------------------------------------

Started = tuple[int, Callable[[], bool]]
"""A PID, and the function that tells whether that process is ready."""


def _responds(url: str) -> bool:
    try:
        with urlopen(Request(url, BODY, {"Content-Type": "application/json"}), timeout=30) as response:
            return bool(response.read() == BODY)
    except OSError:
        return False


@contextmanager
def _start_uvicorn(_: BenchEnvironment) -> Iterator[Started]:
    port = free_port()
    with Host.start_process(python_command("benchmarks.fastapi_app", str(port), "0")) as app:
        yield app.pid, partial(_responds, f"http://{LOOPBACK}:{port}/echo")


@contextmanager
def _start_sidecar(bench: BenchEnvironment) -> Iterator[Started]:
    rig = _start_rig(bench)
    with mesh.start_sidecar(rig.settings | mesh.app_settings(rig.app_port, "idle")) as sidecar:
        yield sidecar.pid, sidecar.is_ready


@contextmanager
def _start_dev(bench: BenchEnvironment) -> Iterator[Started]:
    """Run the app of `_start_uvicorn` in a new project."""
    port = free_port()
    app = {"service": "web", "version": "1.0.0", "command": "python -m benchmarks.fastapi_app $PORT 0"}
    with TemporaryDirectory() as folder:
        Path(folder, "mesh.yaml").write_text(json.dumps({"apps": [app | {"sidecar": {"port": port}}]}))
        variables = {"PYTHONPATH": str(ROOT), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        env = mesh.build_environment(variables | bench.revision_variables)
        command = python_command("meshq", "dev", "--control-port=0")
        with subprocess.Popen(
            command, cwd=folder, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as dev:
            try:
                yield dev.pid, partial(_responds, f"http://{LOOPBACK}:{port}/v1/call/web/echo")
            finally:
                dev.terminate()


def _prepare_start(
    start: Callable[[BenchEnvironment], AbstractContextManager[Started]], bench: BenchEnvironment
) -> Measurement:
    def measure() -> Sample:
        started_at = time.perf_counter()
        with start(bench) as (pid, is_ready):
            wait_until(is_ready, "the first response")
            seconds = time.perf_counter() - started_at
            threading.Event().wait(IDLE_SECONDS)
            return Sample(1, 1 / seconds, None, None, {}, 0, private_mb=Host.rss_mb(pid, "RssAnon"))

    measure()  # writes the bytecode caches, which the image has
    return measure


START = Workload(
    "start",
    "From a start to the first response",
    {
        "uvicorn": Case("A FastAPI app under uvicorn", partial(_prepare_start, _start_uvicorn)),
        "sidecar": Case("A sidecar, until it is ready", partial(_prepare_start, _start_sidecar), has_revisions=True),
        "dev": Case("`meshq dev` with that app", partial(_prepare_start, _start_dev), has_revisions=True),
    },
)


# --- the workloads ----------------------------------------------------------------------------------------------------


@cache
def has_attribute(revision: Path | None, attribute: str) -> bool:
    """Return whether the SDK of an installed revision has an attribute, such as `Context.emit`."""
    env = mesh.build_environment(build_revision_variables(revision))
    command = (sys.executable, "-c", f"import meshq; meshq.{attribute}")
    return subprocess.run(command, env=env, capture_output=True, check=False).returncode == 0


def _prepare(name: str, bench: BenchEnvironment) -> Measurement:
    return partial(_start_rig(bench).measure, name)


def build_workloads(revision: Path | None) -> list[Workload]:
    """Return all workloads. A case has revisions only if `revision` has its feature."""

    def build_case(name: str, feature: Feature) -> Case:
        has_revisions = bool(revision and feature.needs and has_attribute(revision, feature.needs))
        return Case(feature.label, partial(_prepare, name), has_revisions)

    workloads = [
        Workload(name, group.title, {case: build_case(f"{name}/{case}", each) for case, each in group.features.items()})
        for name, group in GROUPS.items()
    ]
    return [*workloads, START]

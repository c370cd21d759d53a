"""Runs the pods of examples/cronjob, the code of docs/how-to/schedule-jobs.md, as processes."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from meshq.policies.mesh_service import MeshServiceSpec
from tests.support.kube_schema import schema_errors
from tests.support.processes.dev_mesh import run_meshq
from tests.support.processes.example_mesh import EXAMPLES
from tests.support.processes.pods import (
    WAIT_TIMEOUT_SECONDS,
    ProcessMesh,
    environment,
    http_request,
    running_process_mesh,
)
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port
from tests.support.servers.requirements import require_program

EXAMPLE = EXAMPLES / "cronjob"


def inject_example() -> list[dict[str, Any]]:
    """Return the MeshService and the injected CronJob."""
    result = run_meshq("inject", "cronjob.yaml", "--image", "meshq-sidecar:test", cwd=EXAMPLE)
    assert result.returncode == 0, result.stderr
    assert "warning" not in result.stderr.lower()
    return list(yaml.safe_load_all(result.stdout))


def run_pod(mesh: ProcessMesh, job_name: str, **settings: str) -> "subprocess.CompletedProcess[str]":
    """Run the command next to a sidecar with the injected settings, and kill the sidecar when the command exits."""
    pod = inject_example()[1]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (sidecar_container,), (container,) = pod["initContainers"], pod["containers"]
    variables = {entry["name"]: entry["value"] for entry in sidecar_container["env"] if "value" in entry}
    del variables["MESHQ_CONFIG"], variables["XDG_CACHE_HOME"]  # the paths of volumes
    sidecar = mesh.sidecar(variables["MESHQ_SERVICE"], variables, **settings)
    probe = sidecar_container["startupProbe"]["httpGet"]["path"]
    sidecar.wait(
        lambda: sidecar.checks() and http_request(sidecar.admin_port, probe).status == 200, "the startup probe"
    )
    program, *arguments = (
        word.replace("$(JOB_NAME)", job_name).replace("localhost:3600", f"{LOOPBACK}:{sidecar.port}")
        for word in container["command"]
    )
    command = [require_program(program), *arguments]
    result = subprocess.run(command, env={}, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS, check=False)
    sidecar.kill()
    return result


@pytest.fixture
def mesh(broker_url: str, redis_url: str, tmp_path: Path) -> Iterator[ProcessMesh]:
    with running_process_mesh(broker_url, redis_url, tmp_path) as mesh:
        yield mesh


def test_injected_cronjob_is_valid_and_has_a_native_sidecar_without_a_spool() -> None:
    mesh_service, cron_job = inject_example()
    MeshServiceSpec.model_validate(mesh_service["spec"])
    assert schema_errors(cron_job) == []
    (sidecar,) = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["initContainers"]
    assert sidecar["restartPolicy"] == "Always"  # otherwise the Job never completes
    variables = {entry["name"]: entry.get("value") for entry in sidecar["env"]}
    assert variables["MESHQ_SERVICE"] == mesh_service["metadata"]["name"]
    assert "MESHQ_SPOOL_DIR" not in variables


@pytest.mark.long
def test_each_scheduled_run_is_processed_once_however_many_pods_send_it(mesh: ProcessMesh, tmp_path: Path) -> None:
    sidecar = mesh.sidecar("reports").wait_ready()
    env = environment({"MESHQ_URL": f"http://{LOOPBACK}:{sidecar.port}"})
    app = ServerProcess([sys.executable, str(EXAMPLE / "reports.py")], tmp_path / "app.log", env)
    app.start()
    try:
        sidecar.wait(lambda: sidecar.call("reports", "/openapi.json").status == 200, "the app serves")
        app.stop()  # the calls must outlive the pods that sent them

        unreachable = run_pod(mesh, "daily-report-30000000", broker_url=f"amqp://{LOOPBACK}:{free_port()}")
        assert unreachable.returncode != 0, "Kubernetes would not retry the pod"
        assert '"unavailable"' in unreachable.stdout
        for job_name in ("daily-report-30000000", "daily-report-30000000", "daily-report-30001440"):
            result = run_pod(mesh, job_name)
            assert result.returncode == 0, result

        app.start()
        sidecar.wait(lambda: sidecar.metric("deduplicated_total") == 1 and app.has_logged("01-16"), "all three calls")
    finally:
        app.stop()
    assert sorted(line for line in app.log.read_text().splitlines() if line.startswith("building")) == [
        "building the report for 2027-01-15 08:00",
        "building the report for 2027-01-16 08:00",
    ]

"""`meshq dev --restart` and `meshq dev --reload`."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.processes.dev_mesh import (
    ECHO_APP_SOURCE,
    echo_app,
    free_port_block,
    http_request,
    run_meshq,
    running_dev,
    write_mesh,
)


def test_restart_finishes_in_flight_call_and_gives_queued_call_to_the_new_process(tmp_path: Path) -> None:
    first = free_port_block()
    sidecar = f"http://127.0.0.1:{first}"
    write_mesh(tmp_path, echo_app("alpha", first), echo_app("beta", first + 10))
    with running_dev(tmp_path, "--control-port", "0") as dev, ThreadPoolExecutor() as pool:
        dev.wait_for("all 2 apps are ready")
        before = dev.pids()
        in_flight = pool.submit(http_request, sidecar, "GET", "/v1/call/alpha/slow")
        dev.wait_for("slow begins")
        restart = pool.submit(run_meshq, "dev", "--restart", "alpha.v1", cwd=tmp_path)
        dev.wait_for("^alpha +┆ restarting")
        queued = http_request(sidecar, "POST", "/v1/call/alpha/x", "order")

        assert restart.result().returncode == 0
        assert in_flight.result().body["pid"] == before["alpha"] != queued.body["pid"]
        assert dev.pids() == {"alpha": queued.body["pid"], "beta": before["beta"]}
        assert "warning" not in dev.output


@pytest.mark.long
def test_restart_revives_an_exited_app_and_its_drained_sidecar_and_reports_a_failed_start(tmp_path: Path) -> None:
    first = free_port_block()
    sidecar = f"http://127.0.0.1:{first}"
    write_mesh(tmp_path, echo_app("alpha", first, restart="never"))
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        assert http_request(sidecar, "POST", "/v1/self/drain", Meshq_Api="1").status == 202
        (tmp_path / "app.py").write_text("raise SystemExit(3)")
        failed = run_meshq("dev", "--restart", "alpha", cwd=tmp_path)
        assert (failed.returncode, "code 3" in failed.stderr) == (1, True)

        (tmp_path / "app.py").write_text(ECHO_APP_SOURCE)
        assert run_meshq("dev", "--restart", "alpha", cwd=tmp_path).returncode == 0
        assert http_request(sidecar, "GET", "/v1/call/alpha/x").status == 200
        assert dev.stop() == 0


@pytest.mark.long  # a variation of a restart
def test_reload_recovers_from_a_syntax_error_and_restarts_only_the_edited_app(tmp_path: Path) -> None:
    first = free_port_block()
    alpha = echo_app("alpha", first, command=f"{sys.executable} alpha.py", restart="never")
    mesh_file = write_mesh(tmp_path, alpha, echo_app("beta", first + 10))
    (tmp_path / "alpha.py").write_text("def (")
    with running_dev(tmp_path, "--control-port", "0", "--reload") as dev:
        dev.wait_for("^alpha +┆ is not ready")
        (tmp_path / "alpha.py").write_text(ECHO_APP_SOURCE)
        dev.wait_for("all 2 apps are ready")
        mesh_file.write_text(mesh_file.read_text())
        dev.wait_for("mesh.yaml changed")
        assert dev.stop() == 0
    assert not any(line.startswith("beta") and "restarting" in line for line in dev.lines)


@pytest.mark.long
def test_reload_does_not_loop_when_an_app_generates_code_at_startup(tmp_path: Path) -> None:
    write_mesh(tmp_path, echo_app("alpha", free_port_block()))
    generate = "import os\nopen('version.py', 'w').write(f'PID = {os.getpid()}')\nimport version\n"
    (tmp_path / "app.py").write_text(generate + ECHO_APP_SOURCE)
    with running_dev(tmp_path, "--control-port", "0", "--reload") as dev:
        dev.wait_for("ignoring version.py")

"""A `Service` under uvicorn, and a plain FastAPI application over the link."""

import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshq import SyncMesh
from tests.support.processes import pods
from tests.support.processes.dev_mesh import (
    WAIT_TIMEOUT_SECONDS,
    echo_app,
    free_port_block,
    http_request,
    running_dev,
    write_mesh,
)
from tests.support.servers.processes import ServerProcess, wait_for

UVICORN = f"exec {sys.executable} -m uvicorn tests.e2e.sdk.uvicorn_app:app --port $PORT --log-level warning"


def test_service_under_uvicorn_accepts_events_and_caller_identity_only_from_its_sidecar(tmp_path: Path) -> None:
    first = free_port_block()
    port, sidecar = f"http://127.0.0.1:{first + 90}", f"http://127.0.0.1:{first + 10}"
    orders = echo_app(
        "orders", first, command=UVICORN, port=first + 90, sidecar={"appToken": "a-shared-secret-for-the-test"}
    )
    write_mesh(tmp_path, orders, echo_app("echo", first + 10))
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("all 2 apps are ready")

        nested = http_request(sidecar, "GET", "/v1/call/orders/nested")
        assert nested.status == 200, nested.text
        assert (nested.body["caller"], nested.body["echo"]["caller"]) == ("echo", "orders")

        event = json.dumps({"item": "tea"})
        assert (
            http_request(sidecar, "POST", "/v1/publish/stock.counted", event, Content_Type="application/json").status
            == 202
        )
        dev.wait_for("tea counted, attempt 2")

        (subscription,) = http_request(f"http://127.0.0.1:{first}", "GET", "/v1/subscriptions").body
        assert http_request(port, "POST", subscription["path"], event, Content_Type="application/json").status == 403
        assert http_request(port, "GET", "/nested", Meshq_Caller="admin").status == 403
        assert http_request(port, "GET", "/nested").body["caller"] == ""
        assert dev.stop() == 0, dev.output
    assert "Traceback" not in dev.output


@pytest.mark.long  # unit/sdk covers progress and cancellation
def test_service_under_uvicorn_reports_progress_and_is_cancelled_with_its_job(tmp_path: Path) -> None:
    first = free_port_block()
    write_mesh(tmp_path, echo_app("orders", first, command=UVICORN, port=first + 90))
    with running_dev(tmp_path, "--control-port", "0") as dev, SyncMesh(f"http://127.0.0.1:{first}") as mesh:
        dev.wait_for("the app is ready")
        job = mesh.send("orders", "POST /convert", {"name": "a.pdf"})
        assert next(status for status in job.watch() if status.percent).message == "a.pdf"
        assert job.cancel()
        dev.wait_for("the conversion has stopped")
        assert dev.stop() == 0, dev.output
    assert "Traceback" not in dev.output


def test_plain_fastapi_app_finishes_in_flight_request_and_runs_shutdown_on_sigterm(tmp_path: Path) -> None:
    with pods.running_process_mesh("embedded:", "embedded:", tmp_path) as mesh, ThreadPoolExecutor(1) as threads:
        sidecar = mesh.sidecar("orders")
        command = [sys.executable, "-W", "error", "-m", "tests.e2e.sdk.plain_app"]
        environment = pods.environment({"MESHQ_URL": f"http://127.0.0.1:{sidecar.port}"})
        app = ServerProcess(command, tmp_path / "app.log", environment)

        def wait_for_output(text: str) -> None:
            wait_for(lambda: text in app.log.read_text(), WAIT_TIMEOUT_SECONDS, text, poll=0.01)

        app.start()
        try:
            sidecar.wait_ready()
            sidecar.wait(lambda: sidecar.call("orders", "/openapi.json").status == 200, "the app's routes")
            response = threads.submit(sidecar.call, "orders", "/greet/ada", "POST")
            wait_for_output("handler started")
            app.send_signal(signal.SIGTERM)
            wait_for_output("to finish")
            app.send_signal(signal.SIGUSR1)
            assert json.loads(response.result(WAIT_TIMEOUT_SECONDS).body) == "hello ada"
            wait_for(lambda: not app.running, WAIT_TIMEOUT_SECONDS, "the app's exit", poll=0.01)
            assert app.exit_code == 0
        finally:
            app.kill()
    printed = [line for line in app.log.read_text().splitlines() if not line.startswith("INFO")]
    assert printed == ["startup", "handler started", "handler finished", "shutdown"]

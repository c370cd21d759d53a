"""Autoscaling in `meshq dev` with real processes.

An app scales from zero, scales up, finishes its work and returns to zero, and no replica is stopped with a message in
flight.
"""

import json
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import (
    DevProcess,
    TextResponse,
    echo_app,
    free_port_block,
    http_request,
    running_dev,
    wait_for_exit,
    write_mesh,
)

WORKER = """
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.note("begun")
        time.sleep(float(os.environ["WORK_SECONDS"]))
        self.note("done")
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()
    def note(self, what):
        log = os.open("log.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.write(log, f"{what} {self.path} {os.getpid()}\\n".encode())
        os.close(log)
    def log_message(self, *args): pass
class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 64
Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
"""A worker that exits immediately on SIGTERM, even in the middle of a message."""


def write_scaled_mesh(folder: Path, work_seconds: float, scale: dict[str, Any], **top: Any) -> str:
    """Write a mesh with a worker at zero replicas, and return the URL of its caller's sidecar."""
    first = free_port_block()
    worker = echo_app("worker", first + 10, command=f"{sys.executable} worker.py", env={"WORK_SECONDS": work_seconds})
    write_mesh(folder, echo_app("caller", first), {**worker, "scale": {"min": 0, **scale}}, **top)
    (folder / "worker.py").write_text(WORKER)
    return f"http://127.0.0.1:{first}"


def send(sidecar: str, number: int) -> TextResponse:
    return http_request(sidecar, "POST", f"/v1/call/worker/{number}", "", Prefer="respond-async")


def scaling_steps(dev: DevProcess) -> list[tuple[int, int]]:
    """Return the (before, after) replica counts of each scaling step."""
    matches = (re.search(r"worker: (\d+) -> (\d+) replicas: .", line) for line in dev.lines)
    return [(int(step[1]), int(step[2])) for step in matches if step is not None]


class WorkerLog:
    """The messages that the workers started and finished."""

    def __init__(self, folder: Path) -> None:
        lines = [line.split() for line in (folder / "log.txt").read_text().splitlines()]
        self.started = Counter(path for event, path, _ in lines if event == "begun")
        self.done = Counter(path for event, path, _ in lines if event == "done")
        self.workers = {worker for _, _, worker in lines}
        """The workers' process IDs."""


def run_burst(folder: Path, dev: DevProcess, sidecar: str, messages: int) -> WorkerLog:
    """Send a burst to a worker that is scaled to zero, and wait until it is back at zero."""
    assert http_request(dev.control_url, "GET", "/v1/services/worker").status == 200, "known at zero replicas"
    assert send(sidecar, 0).status == 202
    dev.wait_for("worker: 0 -> 1 replicas: a message arrived while scaled to zero")  # without waiting for a sample
    for number in range(1, messages):
        assert send(sidecar, number).status == 202
    until(lambda: _is_idle(dev))
    log = WorkerLog(folder)
    assert log.started == log.done, "killed in flight"
    assert log.done == Counter(f"/{number}" for number in range(messages))
    return log


def _is_idle(dev: DevProcess) -> bool:
    (scaled,) = dev.status()["scaled"]
    return (scaled["replicas"], scaled["terminating"]) == (0, 0) and len(scaling_steps(dev)) > 1


@pytest.mark.long
def test_burst_scales_app_up_from_zero_and_back_without_leaking_processes(tmp_path: Path) -> None:
    scale = {"max": 4, "wait": "1s", "lead": "1s", "idle": "2s", "stabilization": "2s"}
    folder = tmp_path / "mesh"
    sidecar = write_scaled_mesh(folder, 0.02, scale)
    with running_dev(folder, "--control-port", "0", MESHQ_APP_CONCURRENCY="1") as dev:
        dev.wait_for("the app is ready")
        run_burst(folder, dev, sidecar, 1000)
        assert max(after for _, after in scaling_steps(dev)) > 1, dev.output
        pids = list(dev.pids().values())
        assert list(dev.pids()) == ["caller"]
        assert dev.stop() == 0, dev.output
    wait_for_exit(pids)


@pytest.mark.long
def test_burst_of_5000_messages_scales_app_from_zero_to_several_replicas(tmp_path: Path) -> None:
    folder = tmp_path / "mesh"
    sidecar = write_scaled_mesh(folder, 0.05, {"max": 5, "wait": "10s", "idle": "10s", "stabilization": "10s"})
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        log = run_burst(folder, dev, sidecar, 5000)
        peak_replicas = max(after for _, after in scaling_steps(dev))
        assert 1 < peak_replicas <= 5, dev.output
        assert len(log.workers) > 1, dev.output
        assert dev.stop() == 0, dev.output


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_event_activates_app_scaled_to_zero_on_rabbitmq(
    tmp_path: Path, broker_url: str, redis_url: str, rabbitmq: Any
) -> None:
    folder = tmp_path / "mesh"
    sidecar = write_scaled_mesh(
        folder, 0.0, {"max": 2, "idle": "2s"}, mesh="scaled", broker=broker_url, registry=redis_url
    )
    mesh = json.loads((folder / "mesh.yaml").read_text())
    mesh["apps"][1]["subscribe"] = [{"event": "orders.placed@1", "path": "/placed"}]
    (folder / "mesh.yaml").write_text(json.dumps(mesh))
    with running_dev(folder, "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
        dev.wait_for("the app is ready")
        event = http_request(sidecar, "POST", "/v1/publish/orders.placed", "{}")
        assert event.status == 202
        assert "Meshq-Subscribers" not in event.headers, "its queue exists at zero replicas"
        dev.wait_for("worker: 0 -> 1 replicas: ")
        assert send(sidecar, 1).status == 202
        until(lambda: (folder / "log.txt").exists() and WorkerLog(folder).done.keys() == {"/placed", "/1"})
        until(lambda: _is_idle(dev))
        assert WorkerLog(folder).done == {"/placed": 1, "/1": 1}
        assert list(dev.pids()) == ["caller"]
        assert dev.stop() == 0, dev.output


SUBSCRIBER = """
import pathlib, sys
from meshq import Service
mailer = Service("mailer", version="1.0.0")
@mailer.on(sys.argv[1])
def handle(event: dict) -> None:
    pathlib.Path(sys.argv[1]).touch()
mailer.run()
"""


@pytest.mark.long
@pytest.mark.parametrize("scaling", [{"scale": {"min": 0, "max": 1}}, {}], ids=["at-zero", "running"])
def test_sdk_subscriber_gets_an_event_published_right_after_meshq_dev_reports_ready(
    tmp_path: Path, scaling: dict[str, Any]
) -> None:
    folder, first = tmp_path / "mesh", free_port_block()
    for event in ("documents.ready", "documents.deleted"):  # the second run has the first one's state, and new code
        mailer = echo_app("mailer", first + 10, command=f"{sys.executable} mailer.py {event}", **scaling)
        write_mesh(folder, echo_app("caller", first), mailer)
        (folder / "mailer.py").write_text(SUBSCRIBER)
        with running_dev(folder, "--control-port", "0") as dev:
            dev.wait_for("(app is|apps are) ready")
            assert ("mailer" in dev.pids()) == (not scaling)
            assert http_request(f"http://127.0.0.1:{first}", "POST", f"/v1/publish/{event}", "{}").status == 202
            until((folder / event).exists)
            assert dev.stop() == 0, dev.output


@pytest.mark.long
def test_app_with_min_replicas_0_is_not_scaled_to_zero_if_called_during_dev_startup(tmp_path: Path) -> None:
    folder = tmp_path / "mesh"
    sidecar = write_scaled_mesh(folder, 0.0, {"max": 1})
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("worker.* ready after")
        pids = dev.pids()
        assert http_request(sidecar, "POST", "/v1/call/worker/1", "").status == 200
        dev.wait_for("the app is ready")
        assert dev.pids() == pids
        assert dev.status()["scaled"][0]["desired"] == 1
        assert dev.stop() == 0, dev.output


@pytest.mark.long
def test_dev_run_fails_if_an_app_with_zero_min_replicas_never_becomes_ready(tmp_path: Path) -> None:
    folder = tmp_path / "mesh"
    write_mesh(folder, echo_app("worker", free_port_block(), command="exit 3", scale={"min": 0, "max": 1}))
    with running_dev(folder, "--control-port", "0", "--ready-within", "1s") as dev:
        assert dev.wait_exit() == 1
        assert "worker never became ready" in dev.output


@pytest.mark.long
def test_failed_start_from_zero_leaves_the_mesh_running_and_the_job_queued(tmp_path: Path) -> None:
    sidecar = write_scaled_mesh(tmp_path, 0.0, {"max": 1})
    with running_dev(tmp_path, "--control-port", "0") as dev:
        dev.wait_for("the app is ready")
        (tmp_path / "worker.py").write_text("raise SystemExit(3)")
        assert send(sidecar, 1).status == 202
        dev.wait_for("^worker +┆ is not ready: it exited with code 3")

        (tmp_path / "worker.py").write_text(WORKER)
        until(lambda: (tmp_path / "log.txt").exists())
        assert dev.stop() == 0

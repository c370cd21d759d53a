"""Runs one app and a caller under `meshq dev`, on RabbitMQ and Redis."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest

from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import (
    DevProcess,
    TextResponse,
    echo_app,
    free_port_block,
    http_request,
    running_dev,
    write_mesh,
)

JOB_TIMEOUT_SECONDS = 300


class AppMesh(NamedTuple):
    dev: DevProcess
    sidecar_url: str
    """The URL of the caller's sidecar."""
    app_url: str
    """The app's own URL, which bypasses the mesh."""

    def submit(self, path: str, body: str = "") -> str:
        """Submit a job to the service `worker`, and return the path of its result."""
        headers = {"Prefer": "respond-async", "Content-Type": "application/json"}
        response = http_request(self.sidecar_url, "POST", f"/v1/call/worker{path}", body, **headers)
        assert response.status == 202, response
        return response.headers["Location"]

    def wait_for_result(self, path: str) -> TextResponse:
        until(lambda: http_request(self.sidecar_url, "GET", path).status != 202, JOB_TIMEOUT_SECONDS)
        return http_request(self.sidecar_url, "GET", path)

    def find_output(self, pattern: str) -> list[str]:
        """Return the matches in the apps' output, which is complete only after the mesh has stopped."""
        return re.findall(pattern, self.dev.output)


@contextmanager
def running_app(request: pytest.FixtureRequest, **app: Any) -> Iterator[AppMesh]:
    """Run an app in the test's `tmp_path`. `app` has its keys in mesh.yaml, and the service defaults to `worker`."""
    folder = request.getfixturevalue("tmp_path")
    caller_port = free_port_block()
    app_port = caller_port + 90
    write_mesh(
        folder,
        echo_app("caller", caller_port),
        {"service": "worker", "version": "1.0.0", "sidecarPort": caller_port + 10, "port": app_port, **app},
        broker=request.getfixturevalue("broker_url"),
        registry=request.getfixturevalue("redis_url"),
    )
    management_url = request.getfixturevalue("rabbitmq").management_url
    with running_dev(folder, "--control-port", "0", MESHQ_MANAGEMENT_URL=management_url) as dev:
        dev.wait_for("(app is|apps are) ready")
        yield AppMesh(dev, f"http://127.0.0.1:{caller_port}", f"http://127.0.0.1:{app_port}")

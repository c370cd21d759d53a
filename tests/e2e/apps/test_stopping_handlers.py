"""The Node.js and uvicorn handlers of docs/jobs/stop-handlers.md stop when their job is cancelled or times out."""

import json
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.documents import code_blocks, extract_files
from tests.support.processes.app_mesh import AppMesh, running_app
from tests.support.processes.dev_mesh import http_request

COMMANDS = [
    pytest.param("exec node server.mjs", id="node", marks=pytest.mark.needs_program("node")),
    pytest.param(f"exec {sys.executable} -m uvicorn server:app --port $PORT", id="uvicorn"),
    pytest.param(f"exec {sys.executable} -m uvicorn middleware:app --port $PORT", id="uvicorn-middleware"),
]
pytestmark = [pytest.mark.long, pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.parametrize("command", COMMANDS)]

NODE_CONVERTER = """
export function convertPage(page) {
  const end = performance.now() + 100;
  while (performance.now() < end);
  console.log(`converted page ${page}`);
}
"""
PYTHON_CONVERTER = """
import time

def convert_page(page):
    end = time.monotonic() + 0.1
    while time.monotonic() < end:
        pass
    print(f"converted page {page}")
"""
MIDDLEWARE = """
from server import app

@app.middleware("http")
async def forward(request, call_next):
    return await call_next(request)
"""
LONG_DOCUMENT = json.dumps([1] * 10_000)


@pytest.fixture(autouse=True)
def write_apps(tmp_path: Path) -> None:
    blocks = code_blocks(ROOT / "docs/jobs/stop-handlers.md")
    for name, text in extract_files(blocks):
        (tmp_path / name).write_text(text)
    (tmp_path / "convert.mjs").write_text(NODE_CONVERTER)
    (tmp_path / "convert.py").write_text(PYTHON_CONVERTER)
    (tmp_path / "middleware.py").write_text(MIDDLEWARE)


def assert_handler_stops(mesh: AppMesh) -> None:
    """Assert that the app converts no more of the long document while it converts another."""
    mesh.dev.wait_for("stopped before page 1")
    assert http_request(mesh.app_url, "POST", "/convert", "[2, 3, 4]", Content_Type="application/json").status == 200
    mesh.dev.wait_for("converted page 4")
    assert mesh.find_output(r"converted page (\d)")[-3:] == ["2", "3", "4"]


def test_handler_stops_when_its_job_is_cancelled(request: pytest.FixtureRequest, command: str) -> None:
    with running_app(request, command=command) as mesh:
        job = mesh.submit("/convert", LONG_DOCUMENT)
        mesh.dev.wait_for("converted page 1")

        assert http_request(mesh.sidecar_url, "DELETE", job.removesuffix("/result"), Meshq_Api="1").status == 202

        assert_handler_stops(mesh)
        assert mesh.wait_for_result(job).headers["Meshq-Job-State"] == "cancelled"


def test_handler_stops_when_its_job_times_out(request: pytest.FixtureRequest, command: str) -> None:
    with running_app(request, command=command, sidecar={"appTimeout": "2s", "retry": "1:1s"}) as mesh:
        job = mesh.submit("/convert", LONG_DOCUMENT)

        assert_handler_stops(mesh)
        # The handler's early return must not count as a late success.
        assert mesh.wait_for_result(job).headers["Meshq-Job-State"] == "failed"

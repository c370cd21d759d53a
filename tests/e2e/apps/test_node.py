"""A CPU-bound Node.js app behind a sidecar with default settings."""

from pathlib import Path

import pytest

from tests.support.processes.app_mesh import running_app

pytestmark = [pytest.mark.long, pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.needs_program("node")]

SERVER = """
import { createServer } from "node:http";

createServer((request, response) => {
  console.log(`rendering ${request.url}`);
  const end = performance.now() + 22_000;
  while (performance.now() < end);
  response.end(request.url);
}).listen(process.env.PORT);
"""
"""Blocks its event loop for each job, so that the third job ends more than a minute after the first has started."""


def test_four_cpu_bound_jobs_run_four_times(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    (tmp_path / "server.mjs").write_text(SERVER)
    paths = ["/1", "/2", "/3", "/4"]

    with running_app(request, command="exec node server.mjs") as mesh:
        jobs = [mesh.submit(path) for path in paths]
        results = [mesh.wait_for_result(job) for job in jobs]

    assert [(result.status, result.text) for result in results] == [(200, path) for path in paths]
    assert sorted(mesh.find_output(r"rendering (/\d)")) == paths

"""Builds examples/typescript and examples/go as their READMEs describe, and runs them with `meshq dev`."""

import json
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.processes.dev_mesh import http_request
from tests.support.processes.example_mesh import running_example
from tests.support.servers.processes import wait_for

pytestmark = pytest.mark.long


def build_with(command: str) -> Callable[[Path], None]:
    def build(example: Path) -> None:
        assert command in (example / "README.md").read_text()
        (example.parents[1] / "sidecar").symlink_to(ROOT / "sidecar")  # for the OpenAPI document
        subprocess.run(command, shell=True, cwd=example, check=True)

    return build


@pytest.mark.needs_program("npm")
def test_typescript_example_sends_follows_lists_cancels_and_signals_jobs(tmp_path: Path) -> None:
    with running_example("typescript", tmp_path / "examples", change=build_with("npm ci && npm run check")) as example:
        request = partial(http_request, example.app_urls["web"], Content_Type="application/json")

        short_id = request("POST", "/batches", json.dumps({"texts": ["a b c d", "e"]})).body["id"]
        assert request("GET", f"/batches/{short_id}/summaries").body == ["a b c", "e"]
        example.dev.wait_for("finished a batch of 2 texts")

        long_id = request("POST", "/batches", json.dumps({"texts": ["a"] * 1000})).body["id"]
        job = request("GET", f"/batches/{long_id}").body
        while job["progress"] is None:
            assert job["state"] in ("queued", "running")
            job = request("GET", f"/batches/{long_id}?index={job['index']}").body
        assert job["progress"]["message"].endswith(" of 1000")

        assert request("DELETE", f"/batches/{long_id}").status == 202
        assert request("GET", f"/batches/{long_id}/summaries").body["code"] == "cancelled"
        example.dev.wait_for("abandoned a batch")
        listing = [{"id": long_id, "state": "cancelled"}, {"id": short_id, "state": "succeeded"}]
        wait_for(lambda: request("GET", "/batches").body == listing, 60, "the job history")

        article_id = request("PUT", "/articles/a7", json.dumps({"text": "a b c d"})).body["id"]
        wait_for(lambda: request("GET", f"/batches/{article_id}").body["state"] == "waiting", 60, "the wait")
        assert request("POST", "/articles/a7/approval", json.dumps({"approved": True})).status == 204
        assert request("GET", f"/batches/{article_id}/summaries").body == {"summary": "a b c", "published": True}
        assert example.dev.output.count("please approve: a b c") == 1


@pytest.mark.needs_program("go")
def test_go_example_follows_a_job_to_its_result(tmp_path: Path) -> None:
    build = build_with("go generate ./... && go build -o dist/ ./...")
    with running_example("go", tmp_path / "examples", change=build) as example:
        command = [tmp_path / "examples" / "go" / "dist" / "send", "one two", "three four five"]
        output = subprocess.check_output(command, env={"MESHQ_URL": example.sidecar_urls["worker"]}, text=True)

    assert "succeeded: text " in output
    assert output.endswith("\n5 words\n")

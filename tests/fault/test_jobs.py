"""The state and the cancellation of a job whose worker is killed."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.pods import http_request, running_process_mesh

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]


def test_job_of_a_killed_worker_moves_to_another_and_can_be_cancelled_there(
    broker_url: str, redis_url: str, tmp_path: Path
) -> None:
    with running_process_mesh(broker_url, redis_url, tmp_path / "mesh") as mesh:
        first, shop = mesh.pod("ocr", instance="first"), mesh.sidecar("shop")
        first.sidecar.wait_ready()
        shop.wait_ready().wait_for_instances("ocr", 1)
        url = "/v1/requests/" + json.loads(shop.call("ocr", "/hold/job", "POST", {"Meshq-Async": "1"}).body)["id"]

        def get_status() -> dict[str, Any]:
            status: dict[str, Any] = json.loads(http_request(shop.port, url).body)
            return status

        shop.wait(lambda: get_status()["instance"] == "first", "the job to start")
        first.app.wait_handled("/hold/job")
        mesh.pod("ocr", instance="second").sidecar.wait_ready()
        first.sidecar.kill()
        first.app.wait_handled("/hold/job", times=2)  # the record names the new instance before the job starts there
        shop.wait(lambda: get_status()["instance"] == "second", "the job to start again")

        assert http_request(shop.port, url, "DELETE", {"Meshq-Api": "1"}).status == 202
        shop.wait(lambda: http_request(shop.port, url).status == 410, "the cancellation")

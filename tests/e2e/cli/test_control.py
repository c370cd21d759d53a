"""The `meshq control` process on RabbitMQ and Redis."""

import json
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.processes.cli import CliDriver, running_dashboard
from tests.support.processes.dev_mesh import WAIT_TIMEOUT_SECONDS, environment, http_request, meshq_command
from tests.support.servers.processes import LOOPBACK, free_port
from tests.support.servers.rabbitmq import Cluster

INSTANCE = "/v1/services/mailer/instances/pod-7"
RECORD = json.dumps({"version": "3.0.0", "endpoints": {"http": "10.0.0.7:8080"}, "ttl": "120s"})


@contextmanager
def run_control_api(*arguments: str, **env: str) -> Iterator[str]:
    """Run `meshq control`, yield its URL, and assert that SIGTERM ends it with 0."""
    port = free_port()
    process = subprocess.Popen(
        meshq_command("control", "--port", str(port), *arguments),
        env=environment(**env),
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    try:
        assert any("control API for mesh trial is listening on" in line for line in process.stderr)
        yield f"http://{LOOPBACK}:{port}"
    finally:
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    assert process.returncode == 0


@pytest.mark.rabbitmq
@pytest.mark.redis
def test_control_api_replicas_share_registrations_and_require_a_token_for_writes(
    tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    secret = {"MESHQ_MESH": "trial", "MESHQ_CONTROL_SECRET": "0123456789abcdef"}
    env = {"MESHQ_BROKER_URL": broker_url, "MESHQ_REGISTRY_URL": redis_url, **secret}
    env["MESHQ_MANAGEMENT_URL"] = rabbitmq.management_url
    token = CliDriver(tmp_path, **secret).run_ok("control", "token", "mailer").strip()

    with (
        run_control_api(**env) as local,
        run_control_api("--listen", "0.0.0.0", "--allow-host", "control.shop", **env) as public,
    ):
        cli = CliDriver(tmp_path, MESHQ_CONTROL_URL=local)
        for wrong in (token[::-1], ""):
            response = http_request(public, "PUT", INSTANCE, RECORD, Meshq_Token=wrong)
            assert (response.status, response.headers["Meshq-Error"]) == (403, "denied")
        assert http_request(public, "PUT", INSTANCE, RECORD, Meshq_Token=token).status == 201
        assert http_request(local, "PUT", INSTANCE, RECORD, Authorization=f"Bearer {token}").status == 200
        (instance,) = cli.json("instances", "mailer")
        assert (instance["id"], instance["endpoints"]) == ("pod-7", {"http": "10.0.0.7:8080"})

        assert http_request(public, "GET", "/v1/services", Host="control.shop").status == 200
        assert http_request(local, "GET", "/v1/services", Host="control.shop").status == 421
        without_token = CliDriver(tmp_path, MESHQ_CONTROL_URL=public).run("pause", "pod-7")
        assert (without_token.returncode, "MESHQ_API_TOKEN" in without_token.stderr) == (1, True)

        with running_dashboard(**env) as dashboard_url:  # a direct connection
            url, key = dashboard_url.split("/#token=")
            assert [each["name"] for each in http_request(url, "GET", "/v1/services").body] == ["mailer"]
            for session_key, status in ((key, 200), ("", 403)):
                assert http_request(url, "GET", "/v1/dead", Meshq_Token=session_key).status == status

        cli.run_ok("pause", "pod-7", "--reason", "moved")
        renewed = http_request(public, "PUT", INSTANCE, RECORD, Meshq_Token=token).body
        assert (renewed["state"], renewed["commands"]["pause"]["reason"]) == ("paused", "moved")
        assert http_request(public, "DELETE", INSTANCE, Meshq_Token=token).status == 204


@pytest.mark.long  # starts a process for one error message
def test_control_command_exits_with_code_64_if_its_port_is_in_use(tmp_path: Path) -> None:
    closed = f"{LOOPBACK}:{free_port()}"
    cli = CliDriver(tmp_path, MESHQ_BROKER_URL=f"amqp://{closed}", MESHQ_REGISTRY_URL=f"redis://{closed}")
    with socket.create_server((LOOPBACK, 0)) as taken:
        port = str(taken.getsockname()[1])
        result = cli.run("control", "--port", port)
    assert result.returncode == 64
    assert f"{LOOPBACK} port {port}" in result.stderr

"""`meshq check --pre` on real servers."""

import json
import os
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshq.cli.main import app
from meshq.dev.state import RunInfo, StateDirectory
from meshq.redis.url import parse_redis_url
from tests.support.servers.find import dedicated_rabbitmq
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis_sets import tls_redis

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]


def build_environment(cluster: Cluster, vhost: str, redis_url: str) -> dict[str, str]:
    host, port = cluster.management.addresses[0]
    return {
        "MESHQ_BROKER_URL": cluster.url(vhost),
        "MESHQ_REGISTRY_URL": redis_url,
        "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
    }


def list_created_objects(cluster: Cluster, vhost: str) -> list[str]:
    definitions = cluster.management.request("GET", f"definitions/{vhost}")
    return [item["name"] for kind in ("queues", "exchanges") for item in definitions[kind]]


def run_failing_check(environment: dict[str, str]) -> list[dict[str, str]]:
    result = CliRunner(env=environment).invoke(app, ["check", "--pre", "-o", "json"])
    assert result.exit_code == 1
    return [row for row in json.loads(result.stdout) if row["status"] == "bad"]


def test_preflight_check_passes_on_healthy_servers_and_fails_on_wrong_urls(
    rabbitmq: Cluster, vhost: str, redis_url: str
) -> None:
    def has_statistics() -> bool:
        return all("mem_alarm" in node for node in rabbitmq.management.request("GET", "nodes"))

    wait_for(has_statistics, timeout=30, description="the first statistics of a new broker")
    environment = build_environment(rabbitmq, vhost, redis_url)
    result = CliRunner(env=environment).invoke(app, ["check", "--pre"])
    assert result.exit_code == 0, result.stdout
    assert "cannot" not in result.stdout
    assert list_created_objects(rabbitmq, vhost) == []
    for line in (
        f"√ virtual host {vhost} exists",
        "√ can publish a message of 4 MiB",
        "√ every queue has a quorum",
        "√ key eviction is off",
    ):
        assert line in result.stdout.splitlines()
    assert result.stdout.endswith("Status check results are √\n")

    environment["MESHQ_BROKER_URL"] = rabbitmq.url("no-such-host")
    environment["MESHQ_REGISTRY_URL"] = "redis://127.0.0.1:1"
    result = CliRunner(env=environment).invoke(app, ["check", "--pre"])
    assert result.exit_code == 1
    assert "× virtual host no-such-host does not exist" in result.stdout.splitlines()
    assert "× cannot complete the checks" in result.stdout.splitlines()


@pytest.mark.long
@pytest.mark.parametrize("is_dev_registry", [True, False])
def test_check_warns_about_lost_writes_unless_the_redis_is_that_of_the_dev_mesh(
    rabbitmq: Cluster,
    vhost: str,
    redis_url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_dev_registry: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    state = StateDirectory(tmp_path)
    registry = parse_redis_url(redis_url).location if is_dev_registry else ""
    state.write_run_info(RunInfo("http://127.0.0.1:1", os.getpid(), "mesh.yaml", registry=registry))
    result = CliRunner(env=build_environment(rabbitmq, vhost, redis_url)).invoke(app, ["check"])
    state.release()
    assert "√ key eviction is off" in result.stdout
    assert ("can lose acknowledged writes" in result.stdout) != is_dev_registry


def test_preflight_check_warns_if_only_the_management_port_is_forwarded(
    rabbitmq: Cluster, vhost: str, redis_url: str, free_port: int
) -> None:
    broker_url = re.sub("@[^/]+", f"@127.0.0.1:{free_port}", rabbitmq.url(vhost))
    environment = build_environment(rabbitmq, vhost, redis_url) | {"MESHQ_BROKER_URL": broker_url}
    result = CliRunner(env=environment).invoke(app, ["check", "--pre"])
    assert result.exit_code == 0, result.stdout
    assert "‼ the broker operations were not tested" in result.stdout


@pytest.mark.parametrize("denied", [pytest.param("configure", marks=pytest.mark.long), "write"])
def test_preflight_check_fails_on_missing_broker_permission_and_leaves_no_queues(
    rabbitmq: Cluster, vhost: str, redis_url: str, denied: str
) -> None:
    configure, write, read = ("^$" if name == denied else ".*" for name in ("configure", "write", "read"))
    rabbitmq.management.set_permissions(vhost, rabbitmq.user, (configure, write, read))
    (error,) = run_failing_check(build_environment(rabbitmq, vhost, redis_url))
    assert error["message"].startswith("cannot declare")
    assert "set_permissions" in error["hint"]
    assert list_created_objects(rabbitmq, vhost) == []


@pytest.mark.long
def test_preflight_check_fails_if_broker_policy_sets_alternate_exchange(
    rabbitmq: Cluster, vhost: str, redis_url: str
) -> None:
    request = rabbitmq.management.request
    request("PUT", f"queues/{vhost}/rest", {"durable": True})
    request("POST", f"bindings/{vhost}/e/amq.fanout/q/rest", {})
    policy = {"pattern": "^meshq", "apply-to": "exchanges", "definition": {"alternate-exchange": "amq.fanout"}}
    request("PUT", f"policies/{vhost}/rest", policy)
    assert [error["message"] for error in run_failing_check(build_environment(rabbitmq, vhost, redis_url))] == [
        "cannot detect unroutable messages"
    ]


@pytest.mark.long
@pytest.mark.parametrize(("limit", "value"), [("max-channels", 3), ("max-connections", 1)])
def test_preflight_check_fails_if_user_channel_or_connection_limit_is_too_low(
    rabbitmq: Cluster, vhost: str, redis_url: str, limit: str, value: int
) -> None:
    request, user = rabbitmq.management.request, f"limited-{limit}"
    request("PUT", f"users/{user}", {"password": "secret", "tags": "administrator"})
    try:
        rabbitmq.management.set_permissions(vhost, user, (".*", ".*", ".*"))
        request("PUT", f"user-limits/{user}/{limit}", {"value": value})
        environment = build_environment(rabbitmq, vhost, redis_url)
        environment["MESHQ_BROKER_URL"] = f"amqp://{user}:secret@{environment['MESHQ_BROKER_URL'].partition('@')[2]}"
        (error,) = run_failing_check(environment)
    finally:
        request("DELETE", f"users/{user}")
    assert error["message"].startswith("cannot open the 2 connections and 8 channels")
    assert list_created_objects(rabbitmq, vhost) == []


@pytest.mark.long
def test_preflight_check_needs_queue_statistics_from_management_api_or_prometheus(redis_url: str) -> None:
    with dedicated_rabbitmq(1, "management_agent.disable_metrics_collector = true") as broker:
        environment = build_environment(broker, "/", redis_url)
        (error,) = run_failing_check(environment)
        assert "disable_metrics_collector" in error["hint"]
        environment["MESHQ_PROMETHEUS_URLS"] = broker.prometheus_urls
        assert CliRunner(env=environment).invoke(app, ["check", "--pre"]).exit_code == 0


@pytest.mark.docker
def test_check_reports_limits_of_small_managed_broker(rabbitmq4: Cluster, redis_url: str) -> None:
    vhost = rabbitmq4.new_vhost()
    arguments = ["check", "--pre", "--services", "300"]
    result = CliRunner(env=build_environment(rabbitmq4, vhost, redis_url)).invoke(app, arguments)
    rabbitmq4.delete_vhost(vhost)
    for found in (
        "‼ cannot publish a message of 4 MiB",
        "‼ the policy plan limits queues of the mesh (max-length)",
        f"but {vhost} is limited to 1000",
    ):
        assert found in result.stdout


def test_check_reports_expiring_and_untrusted_certificates() -> None:
    with tls_redis() as server:
        where = server.url.removeprefix("rediss://")
        files = {"MESHQ_TLS_CERT": str(server.cert), "MESHQ_TLS_KEY": str(server.key)}
        for ca, expected in (
            ({"MESHQ_TLS_CA": str(server.ca)}, f"‼ the certificate of {where} expires on "),
            ({}, f"× the certificate of {where} is invalid"),
        ):
            environment = {"MESHQ_BROKER_URL": "amqp://127.0.0.1:1", "MESHQ_REGISTRY_URL": server.url, **files, **ca}
            result = CliRunner(env=environment).invoke(app, ["check", "--pre"])
            assert expected in result.stdout

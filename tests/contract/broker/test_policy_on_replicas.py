"""`meshq policy` with a Redis that has several servers."""

import json

import pytest
from typer.testing import CliRunner, Result

from meshq.cli.main import app
from tests.support.servers.processes import LOOPBACK
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis_sets import RedisNode, redis_sentinel

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]


def list_users(node: RedisNode) -> set[str]:
    with node.client() as client:
        return set(client.acl_users()) - {"default", "default.meshq-control"}


def test_policy_updates_the_servers_that_respond_and_fails_until_it_has_reached_all(
    rabbitmq: Cluster, broker_url: str, vhost: str
) -> None:
    with redis_sentinel(replica_count=2) as redis:
        environment = {
            "MESHQ_BROKER_URL": broker_url,
            "MESHQ_MANAGEMENT_URL": rabbitmq.management_url,
            "MESHQ_REGISTRY_URL": redis.url,
            "MESHQ_CONTROL_SECRET": "0123456789abcdef",
        }

        def run_policy(command: str, service: str) -> Result:
            policy = {"broker": f"amqp://rabbit/{vhost}", "services": {service: {}}}
            return CliRunner(env=environment).invoke(app, f"policy {command} -", input=json.dumps(policy))

        healthy, absent = redis.replicas
        assert run_policy("apply", service="revoked").exit_code == 0
        with absent.client() as client:
            client.config_rewrite()  # it keeps its users across the restart
        absent.kill()

        for command in ("apply --prune", "diff"):
            result = run_policy(command, service="granted")
            assert result.exit_code == 1
            assert f"the users on {LOOPBACK}:{absent.port} were not" in result.stderr
            assert "SENTINEL RESET mesh" in result.stderr
        assert list_users(redis.master) == list_users(healthy) == {"default.granted"}

        absent.start()
        assert "default.revoked" in run_policy("diff", service="granted").stdout
        assert run_policy("apply --prune", service="granted").exit_code == 0
        assert list_users(absent) == {"default.granted"}
        assert run_policy("diff", service="granted").exit_code == 0

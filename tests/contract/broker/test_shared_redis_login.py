"""MESHQ_SERVICE_REGISTRY_URL, on the Redis servers on which a service cannot have its own user."""

import json
from collections.abc import Iterator

import pytest
import yaml
from typer.testing import CliRunner

from meshq.broker.rabbitmq.administration import BrokerAdmin
from meshq.cli.main import app
from meshq.kube.access.policy import PasswordDeriver
from meshq.kube.controller.redis_users import RedisUsers
from meshq.kube.controller.users import ServerUsers
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.administration import RedisUserAdmin
from meshq.runtime.clock import SystemClock
from meshq.settings.servers import ServerSettings
from tests.support.servers.find import redis_host
from tests.support.servers.processes import free_port
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis_sets import PASSWORD, RedisNode

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

SECRET = "0123456789abcdef"


@pytest.fixture(scope="module", params=["managed", pytest.param("sentinel", marks=pytest.mark.long)])
def login(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "sentinel":
        yield request.getfixturevalue("redis_sentinel").url
        return
    port = free_port()
    with redis_host([port]) as host:
        node = RedisNode(
            host, port, {"requirepass": PASSWORD, "rename-command ACL": '""', "rename-command CONFIG": '""'}
        )
        node.start()
        yield node.url


@pytest.fixture
def cli(rabbitmq: Cluster, broker_url: str, login: str) -> CliRunner:
    environment = {
        "MESHQ_BROKER_URL": broker_url,
        "MESHQ_MANAGEMENT_URL": rabbitmq.management_url,
        "MESHQ_REGISTRY_URL": login,
        "MESHQ_SERVICE_REGISTRY_URL": login,
        "MESHQ_CONTROL_SECRET": SECRET,
    }
    return CliRunner(env=environment)


@pytest.mark.long
def test_check_suggests_a_shared_login_and_then_tests_it_and_warns_about_it(cli: CliRunner, login: str) -> None:
    def check(shared_login: str) -> dict[str, dict[str, str]]:
        result = cli.invoke(app, ["check", "--pre", "-o", "json"], env={"MESHQ_SERVICE_REGISTRY_URL": shared_login})
        return {row["message"]: row for row in json.loads(result.stdout)}

    assert "MESHQ_SERVICE_REGISTRY_URL" in check("")["cannot give each service its own ACL user"]["hint"]
    assert check(login.replace(PASSWORD, "wrong"))["the shared login cannot connect"]["status"] == "bad"
    findings = check(login)
    assert "`allow`" in findings["all services share one Redis login (MESHQ_SERVICE_REGISTRY_URL)"]["hint"]
    assert [row for row in findings.values() if row["status"] == "bad"] == []


def test_policy_distributes_the_shared_login_and_plans_only_broker_users(
    cli: CliRunner, vhost: str, login: str
) -> None:
    policy = f"{{namespace: shop, broker: 'amqp://rabbit/{vhost}', registry: 'redis://redis', services: {{orders: }}}}"

    changes = json.loads(cli.invoke(app, ["policy", "diff", "-", "-o", "json"], input=policy).stdout)
    orders, control = yaml.safe_load_all(cli.invoke(app, ["policy", "render", "-"], input=policy).stdout)

    assert {row["server"] for row in changes} == {"broker"}
    assert yaml.safe_load(orders["stringData"]["sidecar.yaml"])["registryUrl"] == login
    assert control["stringData"]["MESHQ_REGISTRY_URL"] == login


async def test_controller_distributes_the_shared_login(rabbitmq: Cluster, broker_url: str, login: str) -> None:
    broker = BrokerAdmin(broker_url, rabbitmq.management_url, SystemClock())
    settings = ServerSettings(broker_url, login)
    users = ServerUsers(
        settings,
        broker,
        RedisUsers(RedisUserAdmin(RemoteRedis(login))),
        PasswordDeriver([SECRET]),
        ca=None,
        shared_login=login,
    )

    await users.refresh("cluster", cluster_id="cluster")
    await users.put_redis_users({"orders_shop": "uid"})
    await users.refresh("cluster", cluster_id="cluster")

    assert yaml.safe_load(users.build_secret_files("orders_shop", "uid")["sidecar.yaml"])["registryUrl"] == login

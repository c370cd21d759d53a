"""meshq on a RabbitMQ and a Redis that it may not administer. `meshq policy` provides the credentials."""

import json
from contextlib import ExitStack

import pytest

from tests.cluster import images, installations
from tests.cluster.commands import Object, apply, kubectl, list_objects, meshq, port_forward, wait_for_rollouts
from tests.cluster.installations import MESHQ, SERVERS
from tests.cluster.workloads import (
    POD_SECURITY_CONTEXT,
    SHOP,
    assert_stays_reachable,
    make_pod_template,
    make_workload,
    outside,
    shop,
)

SERVER_PEERS = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": SERVERS}}}]
POLICY = {
    "namespace": SHOP,
    "broker": f"amqp://rabbitmq.{SERVERS}",
    "registry": f"redis://redis.{SERVERS}",
    "services": {"shop": {"calls": ["orders"]}, "orders": {"calls": ["shop"]}},
    "network": {"broker": SERVER_PEERS, "registry": SERVER_PEERS},
}
RABBITMQ_SCRIPT = """
printf 'default_user = admin\\ndefault_pass = secret\\ndefault_vhost = default\\n' > /etc/rabbitmq/conf.d/20-user.conf
exec rabbitmq-server
"""
REDIS_SCRIPT = """
printf 'user default off\\nuser admin on >secret ~* &* +@all\\n' > /tmp/users.acl
exec redis-server --dir /tmp --aclfile /tmp/users.acl --appendonly yes
"""
SERVER_USER_ID = 999
"""The owner of the data directories in both images."""


def make_server(name: str, image: str, script: str, *ports: int) -> list[Object]:
    probe = {"tcpSocket": {"port": ports[0]}, "periodSeconds": 2}
    template = make_pod_template(name, image=image, command=["sh", "-ec", script], readinessProbe=probe)
    template["spec"] |= {
        "securityContext": POD_SECURITY_CONTEXT | {"runAsUser": SERVER_USER_ID},
        "enableServiceLinks": False,  # RabbitMQ would read RABBITMQ_* variables as its own settings
    }
    return make_workload(SERVERS, template, {port: port for port in ports})


def run_as_administrator(*arguments: str) -> str:
    """Run meshq on this machine, with the policy as input. Only this machine has the administrator's password."""
    # Each command gets new tunnels, because kubectl closes a tunnel when one of its connections is reset.
    with (
        port_forward(SERVERS, "rabbitmq", 5672) as broker,
        port_forward(SERVERS, "rabbitmq", 15672) as management,
        port_forward(SERVERS, "redis", 6379) as registry,
    ):
        return meshq(
            *arguments,
            stdin=json.dumps(POLICY),
            MESHQ_BROKER_URL=f"amqp://admin:secret@{broker}/default",
            MESHQ_MANAGEMENT_URL=f"http://{management}",
            MESHQ_REGISTRY_URL=f"redis://admin:secret@{registry}",
            MESHQ_CONTROL_SECRET="0123456789abcdef" * 4,
        )


def install_on_external_servers() -> None:
    installations.create_namespaces(SERVERS)
    apply(
        *make_server("rabbitmq", images.RABBITMQ, RABBITMQ_SCRIPT, 5672, 15672),
        *make_server("redis", images.REDIS, REDIS_SCRIPT, 6379),
    )
    wait_for_rollouts(SERVERS)
    run_as_administrator("check", "--pre")
    run_as_administrator("policy", "apply", "-")
    kubectl("apply", "-f", "-", stdin=run_as_administrator("policy", "render", "-"))
    installations.apply_chart({"secret": "meshq-control"})
    installations.enable_injection(SHOP)
    installations.deploy_shop()


@pytest.fixture(autouse=True)
def _mesh() -> None:
    installations.require(install_on_external_servers)


def test_policy_credentials_carry_calls_without_warnings() -> None:
    assert shop.call("orders").json()["caller"] == "shop"
    assert list_objects("statefulsets", "-n", MESHQ) == []
    warnings = list_objects("events", "-n", SHOP, "--field-selector=type=Warning")
    sources = [(event.get("reportingComponent") or event["source"].get("component", ""), event) for event in warnings]
    assert [event["message"] for source, event in sources if "meshq" in source] == []


def test_network_policy_blocks_requests_that_bypass_mesh() -> None:
    outside.wait_for_status(200, f"http://orders.{SHOP}/work")
    assert shop.send("http://orders/work", timeout=3).status == 0


def test_broker_outage_leaves_pods_in_their_services() -> None:
    rabbitmqctl = ("exec", "-n", SERVERS, "deployment/rabbitmq", "--", "rabbitmqctl")
    with ExitStack() as outage:
        outage.callback(kubectl, *rabbitmqctl, "start_app")
        kubectl(*rabbitmqctl, "stop_app")
        assert_stays_reachable()
    shop.wait_for_call("orders")

"""`meshq policy` on real servers: what `apply` gives, `diff` finds again, and a service with its Secret can do its work and no more."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import pika
import pika.exceptions
import pytest
import redis
import yaml
from typer.testing import CliRunner

from meshq.cli.main import app
from meshq.core.names import OPERATOR
from meshq.core.protocol.topology import CALLS
from meshq.core.registry.route_policy import Policy
from tests.support.harness import CliResult
from tests.support.processes.pods import PATIENCE, mesh
from tests.support.registries import put_policies
from tests.support.servers.management import unique
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster

SECRET, NEW_SECRET = "0123456789abcdef", "fedcba9876543210"
pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]


class PolicyFile(NamedTuple):
    """A file of its own mesh on servers that others use too."""

    file: Path
    mesh: str
    cluster: Cluster
    redis_url: str

    def write(self, **services: dict[str, Any]) -> None:
        """Each named with the mesh, because users of RabbitMQ belong to the whole broker."""
        named = {f"{name}-{self.mesh}": fields for name, fields in services.items()}
        for fields in named.values():
            if "calls" in fields:
                fields["calls"] = [f"{name}-{self.mesh}" for name in fields["calls"]]
        hosts = ",".join(f"{host}:{port}" for host, port in self.cluster.addresses)
        broker, registry = f"amqp://{hosts}", self.redis_url
        self.file.write_text(json.dumps({"mesh": self.mesh, "broker": broker, "registry": registry, "services": named}))

    def run(self, *arguments: str, secret: str = SECRET) -> CliResult:
        host, port = self.cluster.management.addresses[0]
        environment = {
            "MESHQ_BROKER_URL": self.cluster.url("/"),
            "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
            "MESHQ_REGISTRY_URL": self.redis_url,
            "MESHQ_CONTROL_SECRET": secret,
        }
        done = CliRunner(env=environment).invoke(app, ["policy", *arguments[:1], str(self.file), *arguments[1:]])
        if done.exception is not None and not isinstance(done.exception, SystemExit):
            raise done.exception
        return CliResult(done.exit_code, done.stdout, done.stderr)

    def settings(self, service: str, secret: str = SECRET) -> dict[str, str]:
        """What the service's Secret tells its sidecar."""
        for each in yaml.safe_load_all(self.run("render", secret=secret).out):
            if each["metadata"]["name"] == f"meshq-{service}-{self.mesh}":
                found: dict[str, str] = yaml.safe_load(each["stringData"]["sidecar.yaml"])
                return found
        raise AssertionError(f"{service} has no Secret")


@pytest.fixture(params=["rabbitmq", pytest.param("rabbitmq4", marks=pytest.mark.docker)])
def policy_file(request: pytest.FixtureRequest, redis_url: str, tmp_path: Path) -> Iterator[PolicyFile]:
    found = PolicyFile(tmp_path / "access.yaml", unique("m"), request.getfixturevalue(request.param), redis_url)
    yield found
    management = found.cluster.management
    management.delete_vhost(found.mesh)
    for user in management.request("GET", "users"):
        if user["name"].endswith(found.mesh) or user["name"] == OPERATOR:
            management.delete_user(user["name"])
    with redis.Redis.from_url(redis_url) as client:
        ours = [name for name in client.acl_users() if name.startswith(f"{found.mesh}.")]
        if ours:
            client.acl_deluser(*ours)


def changed(ran: CliResult) -> set[tuple[str, str, str]]:
    return {(row["change"], row["what"], row["name"].partition("-m-")[0]) for row in ran.json()}


def test_what_apply_gives_diff_finds_again(policy_file: PolicyFile) -> None:
    policy_file.write(shop={"calls": ["orders"]}, orders={"publishes": ["orders.placed"], "logs": ["orders.placed"]})
    assert policy_file.run("diff").code == 1
    applied = policy_file.run("apply", "-o", "json")
    assert applied.code == 0
    assert {("add", "vhost", "m"), ("add", "user", "shop"), ("add", "permission", "orders")} <= {
        (change, what, name.partition("-")[0]) for change, what, name in changed(applied)
    }
    again = policy_file.run("diff")
    assert (again.code, again.out, again.err) == (0, "", "RabbitMQ and Redis match the file\n")

    policy_file.write(shop={}, orders={"publishes": ["orders.placed"], "logs": ["orders.placed"]})
    assert changed(policy_file.run("diff", "-o", "json")) == {
        ("change", "topic permission", name) for name in ("shop", "orders")
    }
    assert policy_file.run("apply").code == policy_file.run("diff").code == 0
    assert ("change", "user", "shop") in changed(policy_file.run("diff", "-o", "json", secret="another secret 123"))


def test_what_the_file_does_not_name_any_more_goes_with_prune_alone(policy_file: PolicyFile) -> None:
    policy_file.write(shop={}, orders={})
    assert policy_file.run("apply").code == 0
    policy_file.write(orders={})
    kept = policy_file.run("apply", "-o", "json")
    assert {change for change, _, _ in changed(kept)} == {"remove"}
    assert "--prune removes them" in kept.err
    assert policy_file.run("diff").code == 1
    assert policy_file.run("apply", "--prune").code == policy_file.run("diff").code == 0
    assert f"shop-{policy_file.mesh}" not in {
        user["name"] for user in policy_file.cluster.management.request("GET", "users")
    }


def test_a_service_with_its_secret_does_what_the_file_says_and_no_more(policy_file: PolicyFile) -> None:
    policy_file.write(shop={"calls": ["orders"]}, orders={}, ledger={})
    assert policy_file.run("apply").code == 0
    settings = policy_file.settings("shop")
    assert settings["mesh"] == policy_file.mesh
    login, _, hosts = settings["brokerUrl"].partition("@")
    patient = "?socket_timeout=60&stack_timeout=60"
    with pika.BlockingConnection(
        pika.URLParameters(f"{login}@{hosts.split(',')[0].partition('/')[0]}/{policy_file.mesh}{patient}")
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        with pytest.raises(pika.exceptions.UnroutableError):  # it may, but nobody listens yet
            channel.basic_publish(CALLS, f"orders-{policy_file.mesh}.v1.call", b"", mandatory=True)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="ACCESS_REFUSED"):
            channel.basic_publish(CALLS, f"ledger-{policy_file.mesh}.v1.call", b"", mandatory=True)
    with redis.Redis.from_url(settings["registryUrl"]) as client:
        assert client.exists(f"mq:{{{policy_file.mesh}:shop-{policy_file.mesh}}}:x") == 0
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.set(f"mq:{{{policy_file.mesh}:ledger-{policy_file.mesh}}}:x", "1")


@pytest.mark.long  # tests/unit/test_composition.py covers rotation without load
def test_passwords_that_are_renewed_under_load_cost_no_call(policy_file: PolicyFile, tmp_path: Path) -> None:
    """As docs/deploying.md has it: first each Secret, which a kubelet replaces in the pod, then the servers."""
    policy_file.write(shop={"calls": ["orders"]}, orders={})
    assert policy_file.run("apply").code == 0
    put_policies(
        policy_file.redis_url,
        policy_file.mesh,
        Policy(f"orders-{policy_file.mesh}", allow=frozenset({f"shop-{policy_file.mesh}"})),
    )
    files = {service: tmp_path / f"{service}.yaml" for service in ("shop", "orders")}

    def hand_out(secret: str) -> None:
        for service, file in files.items():
            renewed = tmp_path / "renewed"
            renewed.write_text(json.dumps(policy_file.settings(service, secret)))
            renewed.replace(file)

    hand_out(SECRET)
    with mesh("", "", tmp_path / "mesh") as found, ThreadPoolExecutor(1) as threads:
        shop, orders = (
            found.pod(f"{service}-{policy_file.mesh}", config=str(file)).sidecar for service, file in files.items()
        )
        for sidecar in (shop, orders):
            sidecar.wait_ready()
        shop.wait(lambda: shop.call(orders.service).status == 200, "the first call")
        answers: list[int] = []
        over = threading.Event()

        def call_on() -> None:
            while not over.is_set():
                answers.append(shop.call(orders.service).status)

        def some_more() -> None:
            enough = len(answers) + 20
            wait_for(lambda: len(answers) >= enough or calling.done(), PATIENCE, "more calls")

        calling = threads.submit(call_on)
        try:
            some_more()
            hand_out(f"{NEW_SECRET},{SECRET}")
            some_more()
            assert policy_file.run("apply", secret=f"{NEW_SECRET},{SECRET}").code == 0
            some_more()
            assert policy_file.run("apply", secret=NEW_SECRET).code == 0
            some_more()
        finally:
            over.set()
        calling.result(PATIENCE)
        assert set(answers) == {200}

        close_connections(policy_file)
        assert [shop.call(orders.service).status for _ in range(20)] == [200] * 20
        for sidecar in (shop, orders):
            sidecar.wait_ready()
            assert "refuses the user" not in sidecar.output


def close_connections(policy_file: PolicyFile) -> None:
    """As servers that restart do. The management API knows of a connection some seconds after it was made."""
    management = policy_file.cluster.management

    def listed() -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = management.request("GET", f"vhosts/{policy_file.mesh}/connections")
        return found if len(found) >= 4 else []  # two of each sidecar

    wait_for(lambda: bool(listed()), PATIENCE, "the management API to know the connections")
    for connection in listed():
        management.request("DELETE", f"connections/{quote(connection['name'], safe='')}")
    with redis.Redis.from_url(policy_file.redis_url) as admin:
        for service in ("shop", "orders"):
            assert admin.execute_command("CLIENT", "KILL", "USER", f"{policy_file.mesh}.{service}-{policy_file.mesh}")


def test_an_administrator_with_the_name_of_a_user_is_not_locked_out(policy_file: PolicyFile) -> None:
    """As the chart's RabbitMQ has it, whose administrator is the user of the control API."""
    policy_file.write(orders={})
    name, management = f"orders-{policy_file.mesh}", policy_file.cluster.management
    management.request("PUT", f"users/{name}", {"password": "x", "tags": "administrator"})
    host, port = management.addresses[0]
    environment = {
        "MESHQ_BROKER_URL": f"amqp://{name}:x@{host}",
        "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
        "MESHQ_REGISTRY_URL": policy_file.redis_url,
        "MESHQ_CONTROL_SECRET": SECRET,
    }
    for command in ("apply", "diff"):
        done = CliRunner(env=environment).invoke(app, ["policy", command, str(policy_file.file)])
        assert done.exit_code == 0, done.output


def test_an_administrator_who_is_none_is_told_so(policy_file: PolicyFile) -> None:
    policy_file.write(orders={})
    policy_file.cluster.management.create_vhost(policy_file.mesh, policy_file.cluster.user)
    policy_file.cluster.management.create_user(f"nobody-{policy_file.mesh}", "x")
    host, port = policy_file.cluster.management.addresses[0]
    environment = {
        "MESHQ_BROKER_URL": f"amqp://nobody-{policy_file.mesh}:x@{host}",
        "MESHQ_MANAGEMENT_URL": f"http://{host}:{port}",
        "MESHQ_REGISTRY_URL": policy_file.redis_url,
        "MESHQ_CONTROL_SECRET": SECRET,
    }
    done = CliRunner(env=environment).invoke(app, ["policy", "diff", str(policy_file.file)])
    assert done.exit_code == 69
    assert "refuses the user; set MESHQ_MANAGEMENT_URL" in done.stderr

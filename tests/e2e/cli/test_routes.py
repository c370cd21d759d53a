"""`meshq route`, `pause`, `drain` and `retire` in direct mode. tests/unit/cli has them on the embedded broker."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.processes.cli import CliDriver, until
from tests.support.processes.dev_mesh import (
    DevProcess,
    TextResponse,
    echo_app,
    free_port_block,
    http_request,
    running_dev,
    write_mesh,
)
from tests.support.servers.rabbitmq import Cluster

SETTLED = {"subscribe": [{"name": "settled", "event": "payments.settled@1", "path": "/on/settled"}]}


class Shop(NamedTuple):
    """A mesh with versions 1 and 2 of `orders` and a caller, and a CLI that is connected to it."""

    dev: DevProcess
    cli: CliDriver
    sidecar: str
    """The URL of the caller's sidecar."""

    def call(self, address: str = "orders", path: str = "/x", **headers: str) -> TextResponse:
        return http_request(self.sidecar, "GET", f"/v1/call/{address}{path}", **headers)

    def served_by(self, count: int, address: str = "orders") -> list[str]:
        """Make `count` calls, and return the major version that served each."""
        responses = [self.call(address) for _ in range(count)]
        assert {response.status for response in responses} == {200}
        return [response.headers["Meshq-Served-By"].split("/")[1].partition(".")[0] for response in responses]

    def get_json(self, path: str) -> Any:
        """Return the JSON response of the dev mesh's control API."""
        return http_request(self.dev.control_url, "GET", path).body

    def instance(self, version: str) -> dict[str, Any]:
        (instance,) = (item for item in self.get_json("/v1/instances?service=orders") if item["version"] == version)
        return dict(instance)

    def state(self, version: str) -> str:
        return str(self.instance(version)["state"])

    def retire_obstacles(self) -> set[str]:
        """Return the obstacles to retiring version 1 of `orders`."""
        return {item["kind"] for item in self.get_json("/v1/retire/orders@1")["reasons"]}


def app_configs(first: int, *, with_old: bool = True) -> list[dict[str, Any]]:
    old = [echo_app("orders", first + 20, version="1.4.0", **SETTLED)] if with_old else []
    return [echo_app("shop", first), echo_app("orders", first + 10, version="2.0.0"), *old]


@contextmanager
def start_shop_on_real_servers(
    folder: Path, rabbitmq: Cluster, broker_url: str, redis_url: str, first: int, **options: Any
) -> Iterator[Shop]:
    """Yield a `Shop` whose sidecars are separate processes, with a CLI that connects without a control API."""
    write_mesh(folder, *app_configs(first, **options), mesh="trial", broker=broker_url, registry=redis_url)
    direct = {
        "MESHQ_BROKER_URL": broker_url,
        "MESHQ_REGISTRY_URL": redis_url,
        "MESHQ_MESH": "trial",
        "MESHQ_MANAGEMENT_URL": rabbitmq.management_url,
    }
    with running_dev(folder, "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
        dev.wait_for("all . apps are ready")
        yield Shop(dev, CliDriver(folder.parent, **direct), f"http://127.0.0.1:{first}")


# --- routes -----------------------------------------------------------------------------------------------------------------


def check_live_weight_changes(shop: Shop) -> None:
    cli = shop.cli
    # without a policy, the latest version, once the caller's sidecar has discovered it
    until(lambda: set(shop.served_by(5)) == {"2"})
    assert cli.run_ok("route", "set", "orders", "--current", "1") == "current: not set -> 1\n"
    until(lambda: set(shop.served_by(1)) == {"1"})
    assert {service["name"]: service.get("current") for service in cli.json("services")} == {"orders": 1, "shop": None}
    cli.run_ok("route", "clear", "orders")
    until(lambda: set(shop.served_by(5)) == {"2"})
    output = cli.run_ok("route", "set", "orders", "--weight", "1=100", "--weight", "2=0")
    assert output.splitlines()[0] == "weights: not set -> {1: 100, 2: 0}"
    until(lambda: set(shop.served_by(1)) == {"1"})
    assert set(shop.served_by(20)) == {"1"}
    assert set(shop.served_by(3, "orders@2")) == {"2"}, "an explicit selector takes precedence"
    cli.run_ok("route", "set", "orders", "--weight", "1=50", "--weight", "2=50")
    until(lambda: set(shop.served_by(1)) == {"2"})
    split = shop.served_by(200)
    assert 50 < split.count("1") < 150, "half of them, and more than seven standard deviations aside"
    policy_yaml = cli.run_ok("route", "show", "orders")
    assert cli.json("route", "show") == [cli.json("route", "show", "orders")]
    cli.run_ok("route", "clear", "orders")
    until(lambda: set(shop.served_by(5)) == {"2"})
    cli.run_ok("route", "set", "orders", "--file", "-", stdin=policy_yaml)
    assert cli.json("route", "show", "orders")["weights"] == {"1": 50, "2": 50}
    cli.run_ok("route", "clear", "orders")


# --- instances --------------------------------------------------------------------------------------------------------------


def check_pause_resume_and_drain(shop: Shop) -> None:
    cli = shop.cli
    instance_id = shop.instance("2.0.0")["id"]
    assert cli.run_ok("pause", instance_id, "--reason", "new disk").startswith(f"orders/{instance_id} is paused")
    until(lambda: shop.state("2.0.0") == "paused")
    assert shop.instance("2.0.0")["pause"]["reason"] == "new disk"
    until(lambda: shop.call("orders@2", Meshq_Timeout="300ms").status == 504)
    assert set(shop.served_by(3, "orders@1")) == {"1"}, "others go on"
    cli.run_ok("resume", instance_id)
    until(lambda: shop.call("orders@2", Meshq_Timeout="5s").status == 200)
    assert shop.state("2.0.0") == "ready"
    cli.run_ok("pause", instance_id, "--for", "1s")
    until(lambda: shop.state("2.0.0") == "ready")
    assert cli.run_ok("drain", instance_id, "--wait") == f"orders/{instance_id} is drained\n"
    assert shop.state("2.0.0") == "draining"
    assert shop.call("orders@2", Meshq_Timeout="300ms").status in (503, 504)
    assert shop.dev.pids()["orders@2"], "its app stays"
    assert shop.get_json("/v1/dead/orders.v2") == [], "no message was dead-lettered"


# --- retiring ---------------------------------------------------------------------------------------------------------------


def check_retire_is_blocked(shop: Shop) -> None:
    """Check that every obstacle is reported while the version is running."""
    cli = shop.cli
    instance_id = shop.instance("1.4.0")["id"]
    assert shop.call("orders@1").status == 200
    assert cli.json("call", "orders@1", "/missing", "--async")["topic"] == "orders.v1"
    until(lambda: len(shop.get_json("/v1/dead/orders.v1")) == 1)
    cli.run_ok("pause", instance_id)
    until(lambda: shop.call("orders@1", Meshq_Timeout="300ms").status == 504)
    assert cli.json("call", "orders@1", "/x", "--async")["status"] == "accepted"
    cli.run_ok("route", "set", "orders", "--weight", "1=10", "--weight", "2=90")
    everything = {"instances", "callers", "messages", "deadLetters", "subscriptions", "policy"}
    until(lambda: shop.retire_obstacles() == everything)
    named = cli.run("retire", "orders@1", "--force")
    assert named.returncode == 1
    for item in (
        instance_id,
        "shop",
        "meshq.orders.v1.work",
        "meshq.orders.v1.dead",
        "subscription settled",
        "weight 10",
    ):
        assert item in named.stdout
    cli.run_ok("resume", instance_id)
    until(lambda: "messages" not in shop.retire_obstacles())


def check_retire_succeeds(shop: Shop) -> None:
    """Remove the remaining obstacles of the stopped version one by one, and check that it can then be retired."""
    cli = shop.cli
    until(lambda: "instances" not in shop.retire_obstacles())
    assert {"deadLetters", "subscriptions", "policy"} <= shop.retire_obstacles()
    assert cli.run("retire", "orders@1", "--force").returncode == 1, "dead letters are never passed over"
    assert cli.json("dead", "drop", "orders.v1", "--all")["done"] == 1
    until(lambda: "deadLetters" not in shop.retire_obstacles())
    cli.run_ok("route", "set", "orders", "--weight", "1=0", "--weight", "2=100")
    assert shop.retire_obstacles() <= {"subscriptions", "callers"}
    assert "orders@1 was retired" in cli.run_ok("retire", "orders@1", "--force")
    assert [item["topic"] for item in shop.get_json("/v1/services/orders")["versions"]] == ["orders.v2"]
    until(lambda: not any(row["topic"] == "orders.v1" for row in shop.get_json("/v1/queues?all=true")))
    assert cli.run("retire", "orders@1").stderr == "meshq: orders has no v1; it has v2\n"
    until(lambda: shop.call("orders").status == 200)  # once the caller's sidecar has the new snapshot


# --- over RabbitMQ and Redis --------------------------------------------------------------------------------------------------


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_route_pause_and_drain_commands_work_on_rabbitmq_and_redis(
    tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    first = free_port_block()
    with start_shop_on_real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first) as shop:
        check_live_weight_changes(shop)
        check_pause_resume_and_drain(shop)


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_retire_command_fails_until_the_version_is_unused_on_rabbitmq_and_redis(
    tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    first = free_port_block()
    with start_shop_on_real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first) as shop:
        check_retire_is_blocked(shop)
    with start_shop_on_real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first, with_old=False) as shop:
        check_retire_succeeds(shop)

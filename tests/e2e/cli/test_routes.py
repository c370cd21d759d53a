"""`meshq route`, `pause`, `drain` and `retire` in direct mode. tests/unit/cli has them on the embedded broker."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.processes.cli import Desk, until
from tests.support.processes.dev_mesh import (
    Answer,
    Dev,
    ask,
    echo,
    free_ports,
    running,
    write_mesh,
)
from tests.support.servers.rabbitmq import Cluster

SETTLED = {"subscribe": [{"name": "settled", "event": "payments.settled@1", "path": "/on/settled"}]}


class Shop(NamedTuple):
    """A mesh that runs orders 1 and 2 and somebody who calls them, and the command line at it."""

    dev: Dev
    desk: Desk
    sidecar: str
    """URL of the caller's."""

    def call(self, address: str = "orders", path: str = "/x", **headers: str) -> Answer:
        return ask(self.sidecar, "GET", f"/v1/call/{address}{path}", **headers)

    def served_by(self, count: int, address: str = "orders") -> list[str]:
        """The majors that served so many calls."""
        answers = [self.call(address) for _ in range(count)]
        assert {answer.status for answer in answers} == {200}
        return [answer.headers["Meshq-Served-By"].split("/")[1].partition(".")[0] for answer in answers]

    def look(self, path: str) -> Any:
        """What the control API of the dev mesh says."""
        return ask(self.dev.control, "GET", path).body

    def instance(self, version: str) -> dict[str, Any]:
        (found,) = (each for each in self.look("/v1/instances?service=orders") if each["version"] == version)
        return dict(found)

    def state(self, version: str) -> str:
        return str(self.instance(version)["state"])

    def reasons(self) -> set[str]:
        """Why orders 1 cannot be retired."""
        return {each["kind"] for each in self.look("/v1/retire/orders@1")["reasons"]}


def apps(first: int, *, with_old: bool = True) -> list[dict[str, Any]]:
    old = [echo("orders", first + 20, version="1.4.0", **SETTLED)] if with_old else []
    return [echo("shop", first), echo("orders", first + 10, version="2.0.0"), *old]


@contextmanager
def real_servers(
    folder: Path, rabbitmq: Cluster, broker_url: str, redis_url: str, first: int, **how: Any
) -> Iterator[Shop]:
    """The same with sidecars that are processes of their own, and a command line that needs no control API."""
    write_mesh(folder, *apps(first, **how), mesh="trial", broker=broker_url, registry=redis_url)
    direct = {
        "MESHQ_BROKER_URL": broker_url,
        "MESHQ_REGISTRY_URL": redis_url,
        "MESHQ_MESH": "trial",
        "MESHQ_MANAGEMENT_URL": rabbitmq.management_url,
    }
    with running(folder, "--control-port", "0", MESHQ_MANAGEMENT_URL=rabbitmq.management_url) as dev:
        dev.wait_for("all . apps are ready")
        yield Shop(dev, Desk(folder.parent, **direct), f"http://127.0.0.1:{first}")


# --- routes -----------------------------------------------------------------------------------------------------------------


def weights_are_changed_live(shop: Shop) -> None:
    desk = shop.desk
    until(lambda: set(shop.served_by(5)) == {"2"})  # the latest, without a policy, once the caller's sidecar sees it
    assert desk.good("route", "set", "orders", "--current", "1") == "current: not set -> 1\n"
    until(lambda: set(shop.served_by(1)) == {"1"})
    assert {service["name"]: service.get("current") for service in desk.json("services")} == {"orders": 1, "shop": None}
    desk.good("route", "clear", "orders")
    until(lambda: set(shop.served_by(5)) == {"2"})
    told = desk.good("route", "set", "orders", "--weight", "1=100", "--weight", "2=0")
    assert told.splitlines()[0] == "weights: not set -> {1: 100, 2: 0}"
    until(lambda: set(shop.served_by(1)) == {"1"})
    assert set(shop.served_by(20)) == {"1"}
    assert set(shop.served_by(3, "orders@2")) == {"2"}, "who names a version has it"
    desk.good("route", "set", "orders", "--weight", "1=50", "--weight", "2=50")
    until(lambda: set(shop.served_by(1)) == {"2"})
    split = shop.served_by(200)
    assert 50 < split.count("1") < 150, "half of them, and more than seven standard deviations aside"
    shown = desk.good("route", "show", "orders")
    assert desk.json("route", "show") == [desk.json("route", "show", "orders")]
    desk.good("route", "clear", "orders")
    until(lambda: set(shop.served_by(5)) == {"2"})
    desk.good("route", "set", "orders", "--file", "-", stdin=shown)
    assert desk.json("route", "show", "orders")["weights"] == {"1": 50, "2": 50}
    desk.good("route", "clear", "orders")


# --- instances --------------------------------------------------------------------------------------------------------------


def an_instance_is_paused_resumed_and_drained(shop: Shop) -> None:
    desk = shop.desk
    ident = shop.instance("2.0.0")["id"]
    assert desk.good("pause", ident, "--reason", "new disk").startswith(f"orders/{ident} is paused")
    until(lambda: shop.state("2.0.0") == "paused")
    assert shop.instance("2.0.0")["pause"]["reason"] == "new disk"
    until(lambda: shop.call("orders@2", Meshq_Timeout="300ms").status == 504)
    assert set(shop.served_by(3, "orders@1")) == {"1"}, "others go on"
    desk.good("resume", ident)
    until(lambda: shop.call("orders@2", Meshq_Timeout="5s").status == 200)
    assert shop.state("2.0.0") == "ready"
    desk.good("pause", ident, "--for", "1s")
    until(lambda: shop.state("2.0.0") == "ready")
    assert desk.good("drain", ident, "--wait") == f"orders/{ident} is drained\n"
    assert shop.state("2.0.0") == "draining"
    assert shop.call("orders@2", Meshq_Timeout="300ms").status in (503, 504)
    assert shop.dev.pids()["orders@2"], "its app stays"
    assert shop.look("/v1/dead/orders.v2") == [], "nothing was burnt"


# --- retiring ---------------------------------------------------------------------------------------------------------------


def in_use(shop: Shop) -> None:
    """While it runs there is everything that stands in the way, and each thing is named."""
    desk = shop.desk
    ident = shop.instance("1.4.0")["id"]
    assert shop.call("orders@1").status == 200
    assert desk.json("call", "orders@1", "/missing", "--async")["topic"] == "orders.v1"
    until(lambda: len(shop.look("/v1/dead/orders.v1")) == 1)
    desk.good("pause", ident)
    until(lambda: shop.call("orders@1", Meshq_Timeout="300ms").status == 504)
    assert desk.json("call", "orders@1", "/x", "--async")["status"] == "accepted"
    desk.good("route", "set", "orders", "--weight", "1=10", "--weight", "2=90")
    everything = {"instances", "callers", "messages", "deadLetters", "subscriptions", "policy"}
    until(lambda: shop.reasons() == everything)
    named = desk.run("retire", "orders@1", "--force")
    assert named.returncode == 1
    for each in (ident, "shop", "meshq.orders.v1.work", "meshq.orders.v1.dead", "subscription settled", "weight 10"):
        assert each in named.stdout
    desk.good("resume", ident)
    until(lambda: "messages" not in shop.reasons())


def retired(shop: Shop) -> None:
    """Its instances are gone; of what is left one thing after the other goes, and then it does."""
    desk = shop.desk
    until(lambda: "instances" not in shop.reasons())
    assert {"deadLetters", "subscriptions", "policy"} <= shop.reasons()
    assert desk.run("retire", "orders@1", "--force").returncode == 1, "dead letters are never passed over"
    assert desk.json("dead", "drop", "orders.v1")["done"] == 1
    until(lambda: "deadLetters" not in shop.reasons())
    desk.good("route", "set", "orders", "--weight", "1=0", "--weight", "2=100")
    assert shop.reasons() <= {"subscriptions", "callers"}
    assert "orders.v1 is retired" in desk.good("retire", "orders@1", "--force")
    assert [each["topic"] for each in shop.look("/v1/services/orders")["versions"]] == ["orders.v2"]
    until(lambda: not any(row["topic"] == "orders.v1" for row in shop.look("/v1/queues?all=true")))
    assert desk.run("retire", "orders@1").stderr == "meshq: orders has no v1; it has v2\n"
    until(lambda: shop.call("orders").status == 200)  # once the caller's sidecar has heard of it


# --- over RabbitMQ and Redis --------------------------------------------------------------------------------------------------


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_over_real_servers(tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str) -> None:
    first = free_ports()
    with real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first) as shop:
        weights_are_changed_live(shop)
        an_instance_is_paused_resumed_and_drained(shop)


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_retired_over_real_servers(tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str) -> None:
    first = free_ports()
    with real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first) as shop:
        in_use(shop)
    with real_servers(tmp_path / "mesh", rabbitmq, broker_url, redis_url, first, with_old=False) as shop:
        retired(shop)

"""The formula in docs/deploying.md, "What a mesh takes of the broker", beside what a real one counts."""

from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pika
import pytest

from meshq.core.protocol import topology
from tests.support.processes.pods import PATIENCE, mesh
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster


class Taken(NamedTuple):
    queues: int
    channels: int
    connections: int = 2


USUAL = Taken(4 + 1, 7)
CASES: dict[str, tuple[dict[str, str], Taken]] = {
    "usual": ({}, USUAL),
    "lean": ({"durable": "0"}, Taken(1 + 1, 5)),
    "ordered": ({"ordered": "1"}, Taken(USUAL.queues + 8, USUAL.channels + 8)),
    "two-majors": ({"service_version": "2.0.0", "serves": "1"}, Taken(USUAL.queues + 3, USUAL.channels + 2)),
    "subscribed": ({"subscribe": "paid:payments.settled@1=/paid"}, Taken(USUAL.queues + 1, USUAL.channels + 1)),
    "in-order": ({"subscribe": "paid:payments.settled@1=/paid:ordered"}, Taken(USUAL.queues + 8, USUAL.channels + 8)),
    "told": ({"subscribe": "paid:payments.settled@1=/paid:broadcast"}, Taken(USUAL.queues + 1, USUAL.channels + 1)),
    "existing": (
        {"subscribe": '[{"from": {"queue": "invoices"}, "path": "/invoices"}]'},
        Taken(USUAL.queues + 1, USUAL.channels + 2),
    ),
}
"""Service -> its settings, and what it takes with one pod."""


@pytest.mark.long
@pytest.mark.rabbitmq
@pytest.mark.redis
def test_a_mesh_takes_as_many_queues_channels_and_connections_as_the_formula_says(
    rabbitmq: Cluster, vhost: str, redis_url: str, tmp_path: Path
) -> None:
    host, port = rabbitmq.addresses[0]
    login = pika.PlainCredentials(rabbitmq.user, rabbitmq.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, vhost, login)) as shop:
        shop.channel().queue_declare("invoices", durable=True)

    def counted() -> dict[str, Taken]:
        connections: list[dict[str, Any]] = rabbitmq.management.request("GET", f"vhosts/{vhost}/connections")
        names = [each.get("client_properties", {}).get("connection_name", "still unknown") for each in connections]
        owners = [name.split()[1] for name in names]
        channels = Counter[str]()
        for owner, each in zip(owners, connections, strict=True):
            channels[owner] += each.get("channels", 0)
        named = [
            each["name"].removeprefix(topology.PREFIX).partition(".")[0] for each in rabbitmq.management.queues(vhost)
        ]
        return {name: Taken(named.count(name), channels[name], owners.count(name)) for name in CASES}

    with mesh(rabbitmq.url(vhost), redis_url, tmp_path / "mesh") as found:
        app = found.app("all").wait_ready()
        for name, (settings, _) in CASES.items():
            found.sidecar(name, app_port=str(app.port), **settings).wait_ready()
        expected = {name: taken for name, (_, taken) in CASES.items()}
        try:
            wait_for(lambda: counted() == expected, PATIENCE, "the counts of the formula")
        except TimeoutError:
            assert counted() == expected
        assert len(rabbitmq.management.queues(vhost)) == 1 + 21 + sum(taken.queues for taken in expected.values())
        consumers = rabbitmq.management.request("GET", f"consumers/{vhost}")
        on_one = Counter(each["channel_details"]["name"] for each in consumers)
        assert set(on_one.values()) == {1}

"""Compares the broker resource formula in docs/operate/size-servers.md with a real broker's counts."""

from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pika
import pytest

from meshq.core.protocol import topology
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, running_process_mesh
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster


class BrokerUsage(NamedTuple):
    queues: int
    channels: int
    connections: int = 2


DEFAULT_USAGE = BrokerUsage(5 + 1, 8)
CASES: dict[str, tuple[dict[str, str], BrokerUsage]] = {
    "usual": ({}, DEFAULT_USAGE),
    "lean": ({"durable": "0"}, BrokerUsage(1 + 1, 5)),
    "ordered": ({"ordered": "1"}, BrokerUsage(DEFAULT_USAGE.queues + 8, DEFAULT_USAGE.channels + 8)),
    "two-majors": (
        {"service_version": "2.0.0", "serves": "1"},
        BrokerUsage(DEFAULT_USAGE.queues + 3, DEFAULT_USAGE.channels + 2),
    ),
    "subscribed": (
        {"subscribe": "paid:payments.settled@1=/paid"},
        BrokerUsage(DEFAULT_USAGE.queues + 1, DEFAULT_USAGE.channels + 1),
    ),
    "in-order": (
        {"subscribe": "paid:payments.settled@1=/paid:ordered"},
        BrokerUsage(DEFAULT_USAGE.queues + 8, DEFAULT_USAGE.channels + 8),
    ),
    "told": (
        {"subscribe": "paid:payments.settled@1=/paid:broadcast"},
        BrokerUsage(DEFAULT_USAGE.queues + 1, DEFAULT_USAGE.channels + 1),
    ),
    "existing": (
        {"subscribe": '[{"from": {"queue": "invoices"}, "path": "/invoices"}]'},
        BrokerUsage(DEFAULT_USAGE.queues + 1, DEFAULT_USAGE.channels + 2),
    ),
}
"""For each service, its settings and the broker resources that it uses with one pod."""


@pytest.mark.long
@pytest.mark.rabbitmq
@pytest.mark.redis
def test_broker_queue_channel_and_connection_counts_match_documented_formula(
    rabbitmq: Cluster, vhost: str, redis_url: str, tmp_path: Path
) -> None:
    host, port = rabbitmq.addresses[0]
    login = pika.PlainCredentials(rabbitmq.user, rabbitmq.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, vhost, login)) as shop:
        shop.channel().queue_declare("invoices", durable=True)

    def measure_usage() -> dict[str, BrokerUsage]:
        connections: list[dict[str, Any]] = rabbitmq.management.request("GET", f"vhosts/{vhost}/connections")
        names = [each.get("client_properties", {}).get("connection_name", "still unknown") for each in connections]
        owners = [name.split()[1] for name in names]
        channels = Counter[str]()
        for owner, each in zip(owners, connections, strict=True):
            channels[owner] += each.get("channels", 0)
        named = [
            each["name"].removeprefix(topology.NAME_PREFIX).partition(".")[0]
            for each in rabbitmq.management.queues(vhost)
        ]
        return {name: BrokerUsage(named.count(name), channels[name], owners.count(name)) for name in CASES}

    with running_process_mesh(rabbitmq.url(vhost), redis_url, tmp_path / "mesh") as processes:
        app = processes.app("all").wait_ready()
        for name, (settings, _) in CASES.items():
            processes.sidecar(name, app_port=str(app.port), **settings).wait_ready()
        expected = {name: usage for name, (_, usage) in CASES.items()}
        try:
            wait_for(lambda: measure_usage() == expected, WAIT_TIMEOUT_SECONDS, "the counts of the formula")
        except TimeoutError:
            assert measure_usage() == expected
        assert len(rabbitmq.management.queues(vhost)) == 1 + 21 + sum(usage.queues for usage in expected.values())
        consumers = rabbitmq.management.request("GET", f"consumers/{vhost}")
        on_one = Counter(each["channel_details"]["name"] for each in consumers)
        assert set(on_one.values()) == {1}

"""Tests every source of queue statistics: values match the queues' contents, or are reported as unknown."""

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.broker.rabbitmq import url as amqp_url
from meshq.broker.rabbitmq.management import ManagementQueueStats
from meshq.broker.rabbitmq.prometheus import PrometheusQueueStats
from meshq.core.protocol.declarations import Binding, QueueSpec, Topology
from meshq.core.protocol.topology import CALLS_EXCHANGE
from meshq.interfaces import Broker, Delivery, PublishOutcome, QueueStats
from meshq.runtime.clock import SystemClock
from tests.contract.broker.backends import (
    BrokerBackend,
    EmbeddedBackend,
    RabbitBackend,
    Recorder,
    eventually,
    message,
    publish_all,
    queue,
)
from tests.support.servers.find import PROMETHEUS_URLS_VARIABLE, RABBITMQ_URL_VARIABLE
from tests.support.servers.management import ManagementClient
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.requirements import MissingRequirementError

NAME = "meshq.orders.v1.work"
CONFIRMED = PublishOutcome.CONFIRMED


class QueueStatsBackend(BrokerBackend):
    resets_counters = False
    """Whether `dequeued_total` may reset when a consumer ends, and is unknown before the first consumer."""

    @abstractmethod
    async def list_stats(self) -> list[QueueStats]: ...

    def get_raw_queue(self, name: str) -> object:
        """Return the broker's raw data for a queue."""
        return ""

    async def get_stats(self, name: str = NAME) -> QueueStats:
        return next((entry for entry in await self.list_stats() if entry.queue == name), QueueStats(name))

    async def wait_for_stats(self, *expected: QueueStats) -> None:
        """Wait until the statistics match one of `expected`, ignoring ages and rates. May raise `TimeoutError`."""
        last = QueueStats(NAME)
        if self.resets_counters:
            expected += tuple(each._replace(dequeued_total=None) for each in expected if each.dequeued_total == 0.0)

        async def matches_expected() -> bool:
            nonlocal last
            last = await self.get_stats(expected[0].queue)
            return (
                last._replace(
                    oldest_age_seconds=None, in_rate=None, out_rate=None, single_active_consumer=None, size_bytes=None
                )
                in expected
            )

        await eventually(matches_expected, lambda: f"{last} is not {expected}; {self.get_raw_queue(expected[0].queue)}")


class EmbeddedStatsBackend(EmbeddedBackend, QueueStatsBackend):
    async def list_stats(self) -> list[QueueStats]:
        hub = self._hub
        assert isinstance(hub, EmbeddedHub)
        return hub.stats(hub.queue_names)


class RabbitStatsBackend(RabbitBackend, QueueStatsBackend):
    def __init__(
        self, url: str, stats: ManagementQueueStats | PrometheusQueueStats, management: ManagementClient
    ) -> None:
        super().__init__(url)
        self._stats = stats
        self._management = management
        self.resets_counters = isinstance(stats, PrometheusQueueStats)

    async def list_stats(self) -> list[QueueStats]:
        return await self._stats.queues()

    def get_raw_queue(self, name: str) -> object:
        return self._management.request("GET", f"queues/{amqp_url.parse_amqp_url(self._url).vhost}/{name}")


def create_prometheus_stats(cluster: Cluster, url: str) -> PrometheusQueueStats:
    if not cluster.prometheus_urls:
        raise MissingRequirementError(
            f"needs {PROMETHEUS_URLS_VARIABLE} (the metrics URL of every node) if {RABBITMQ_URL_VARIABLE} is set"
        )
    return PrometheusQueueStats(url, cluster.prometheus_urls, SystemClock())


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("management", marks=pytest.mark.rabbitmq),
        pytest.param("prometheus", marks=pytest.mark.rabbitmq),
    ]
)
def backend(request: pytest.FixtureRequest) -> Iterator[QueueStatsBackend]:
    if request.param == "embedded":
        yield EmbeddedStatsBackend(None)
        return
    # The long tests of this file have three nodes of their own, whose statistics no other test disturbs.
    cluster: Cluster = request.getfixturevalue("own_cluster" if request.node.get_closest_marker("long") else "rabbitmq")
    vhost = cluster.new_vhost()
    url = cluster.url(vhost)
    if request.param == "prometheus":
        yield RabbitStatsBackend(url, create_prometheus_stats(cluster, url), cluster.management)
    else:
        yield RabbitStatsBackend(
            url, ManagementQueueStats(url, cluster.management_url, SystemClock()), cluster.management
        )
    cluster.delete_vhost(vhost)


servers_in_extended_suite = pytest.mark.parametrize(
    "backend",
    [
        "embedded",
        *(pytest.param(name, marks=[pytest.mark.rabbitmq, pytest.mark.long]) for name in ("management", "prometheus")),
    ],
    indirect=True,
)
"""RabbitMQ updates its statistics only every five seconds, so the main suite waits for them in one test."""


async def fill_queue(client: Broker, count: int, name: str = NAME, **more: object) -> None:
    outcomes = await publish_all(client, *(message(name, b"", f"m{n}", **more) for n in range(count)))
    assert outcomes == [CONFIRMED] * count


@servers_in_extended_suite
async def test_unused_queue_reports_zero_counts(backend: QueueStatsBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.wait_for_stats(QueueStats(NAME, 0, 0, 0, dequeued_total=0.0))


async def test_queue_stats_match_published_and_acked_messages(backend: QueueStatsBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.list_stats()
    await fill_queue(client, 20)
    await backend.wait_for_stats(QueueStats(NAME, 20, 0, 0, dequeued_total=0.0))
    inbox = Recorder[Delivery]()
    client.subscribe(NAME, 5, inbox)
    for n in range(8):
        (await inbox.wait_for_count(n + 1))[n].ack()
    await inbox.wait_for_count(13)
    await backend.wait_for_stats(QueueStats(NAME, 7, 5, 1, dequeued_total=8.0))


@pytest.mark.long
async def test_requeued_messages_do_not_count_as_dequeued(backend: QueueStatsBackend) -> None:
    client, other = await backend.connect(), await backend.connect()
    await client.declare(queue(NAME))
    await backend.list_stats()
    await fill_queue(client, 3)
    inbox = Recorder[Delivery]()
    subscription = other.subscribe(NAME, 3, inbox)
    (first, second, third) = await inbox.wait_for_count(3)
    first.ack()
    await backend.wait_for_stats(QueueStats(NAME, 0, 2, 1, dequeued_total=1.0))
    subscription.cancel()
    second.requeue()
    third.requeue()
    await backend.wait_for_stats(
        QueueStats(NAME, 2, 0, 0, dequeued_total=1.0),
        QueueStats(NAME, 2, 0, 0, dequeued_total=0.0 if backend.resets_counters else 1.0),
    )


@servers_in_extended_suite
async def test_expired_messages_do_not_count_as_dequeued(backend: QueueStatsBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.list_stats()
    await fill_queue(client, 4, expiration_ms=1)
    await backend.wait_for_stats(QueueStats(NAME, 0, 0, 0, dequeued_total=0.0))


@servers_in_extended_suite
async def test_stats_report_single_active_consumer(backend: QueueStatsBackend) -> None:
    client = await backend.connect()
    arguments = (("x-queue-type", "quorum"), ("x-single-active-consumer", True))
    await client.declare(
        Topology(queues=(QueueSpec(NAME, arguments),), bindings=(Binding(CALLS_EXCHANGE, NAME, NAME),))
    )
    await backend.wait_for_stats(QueueStats(NAME, 0, 0, 0, dequeued_total=0.0))
    assert (await backend.get_stats()).single_active_consumer in (True, None)


@pytest.mark.rabbitmq
@pytest.mark.long
async def test_queue_stats_list_all_queues_for_1000_topics(own_cluster: Cluster) -> None:
    """Each topic has three queues, and both sources are queried."""
    vhost = own_cluster.new_vhost()
    url = own_cluster.url(vhost)
    names = {f"meshq.s{n}.v1.{kind}" for n in range(1000) for kind in ("call", "work", "dead")}
    made = [{"name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in names]
    own_cluster.management.import_definitions(vhost, {"queues": made, "exchanges": [], "bindings": []})
    management = own_cluster.management
    unknown = set(names)

    async def all_listed(stats: ManagementQueueStats | PrometheusQueueStats) -> bool:
        nonlocal unknown
        with suppress(OSError):  # a node that has just created all the queues may be slow
            unknown = names - {entry.queue for entry in await stats.queues() if entry.ready == 0}
            # RabbitMQ can discard the first statistics of a new queue, and an idle classic queue emits no more.
            for name in sorted(unknown)[:20]:
                management.request("DELETE", f"queues/{vhost}/{name}/contents")
            return not unknown
        return False

    for stats in (
        ManagementQueueStats(url, own_cluster.management_url, SystemClock()),
        create_prometheus_stats(own_cluster, url),
    ):
        await eventually(partial(all_listed, stats), lambda: f"{len(unknown)} are not known: {sorted(unknown)[:5]}")
    own_cluster.delete_vhost(vhost)


@pytest.mark.rabbitmq
@pytest.mark.long
async def test_queue_depth_is_never_falsely_zero_during_node_failure_keda_7180(fault_cluster: Cluster) -> None:
    """Six queues with leaders on all nodes hold ten messages each. Every source must report ten or unknown."""
    vhost = fault_cluster.new_vhost()
    url = fault_cluster.url(vhost)
    management = fault_cluster.management
    by_management = RabbitStatsBackend(
        url, ManagementQueueStats(url, fault_cluster.management_url, SystemClock()), management
    )
    metrics = create_prometheus_stats(fault_cluster, url)
    by_metrics = RabbitStatsBackend(url, metrics, management)
    names = [f"meshq.orders.v{n}.work" for n in range(1, 7)]
    client = await by_management.connect()
    for name in names:
        await client.declare(queue(name))
        await fill_queue(client, 10, name)
    for name in names:
        for backend in (by_management, by_metrics):
            await backend.wait_for_stats(QueueStats(name, 10, 0, 0, dequeued_total=0.0))
    fault_cluster.nodes[2].kill()

    async def all_there_again() -> bool:
        listings = [[]]
        for backend in (by_management, by_metrics):
            with suppress(OSError):
                listings.append([entry for entry in await backend.list_stats() if entry.queue in names])
                for entry in listings[-1]:
                    assert (entry.ready, entry.in_flight) in ((10, 0), (None, None)), entry
                    assert entry.dequeued_total in (0.0, None)
        return [len([entry for entry in listing if entry.ready == 10]) for listing in listings[1:]] == [6, 6]

    await eventually(all_there_again)
    assert {entry.dequeued_total for entry in await by_metrics.list_stats()} == {None}, (
        "the missing node's count is unknown"
    )
    assert "set MESHQ_PROMETHEUS_URLS" in metrics.error
    await by_management.close()
    fault_cluster.nodes[2].start()
    fault_cluster.wait_healthy()
    fault_cluster.delete_vhost(vhost)

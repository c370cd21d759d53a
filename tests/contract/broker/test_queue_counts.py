"""What is told of queues for scaling, by every way to ask: the figures agree with what was done to the queues, and what cannot be known
is not told."""

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from meshq.adapters.amqp import url as amqp_url
from meshq.adapters.amqp.management import RabbitStats
from meshq.adapters.amqp.prometheus import RabbitPrometheus
from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.core.protocol.topology import CALLS, Binding, Queue, Topology
from meshq.interfaces import Broker, Delivery, Published, QueueStats
from tests.contract.broker.backends import (
    BrokerBackend,
    EmbeddedBackend,
    RabbitBackend,
    Recorder,
    eventually,
    message,
    published,
    queue,
)
from tests.support.servers.find import PROMETHEUS_URLS, RABBITMQ_URL
from tests.support.servers.management import Management
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.requirements import MissingRequirement

NAME = "meshq.orders.v1.work"
CONFIRMED = Published.CONFIRMED


class CountingBackend(BrokerBackend):
    forgets = False
    """`done` may begin anew when a consumer is gone, and is not known before there was one."""

    @abstractmethod
    async def listed(self) -> list[QueueStats]: ...

    def row(self, name: str) -> object:
        """What the broker itself says about a queue."""
        return ""

    async def told(self, name: str = NAME) -> QueueStats:
        return next((found for found in await self.listed() if found.queue == name), QueueStats(name))

    async def until(self, *expected: QueueStats) -> None:
        """One of these is what is told in the end; ages and rates aside. Raises TimeoutError, which says what was told last."""
        last = QueueStats(NAME)
        if self.forgets:
            expected += tuple(each._replace(done=None) for each in expected if each.done == 0.0)

        async def so() -> bool:
            nonlocal last
            last = await self.told(expected[0].queue)
            return last._replace(oldest_age_seconds=None, in_rate=None, out_rate=None, single=None) in expected

        await eventually(so, lambda: f"{last} is not {expected}; {self.row(expected[0].queue)}")


class EmbeddedCounting(EmbeddedBackend, CountingBackend):
    async def listed(self) -> list[QueueStats]:
        hub = self._hub
        assert isinstance(hub, EmbeddedHub)
        return hub.stats(hub.queue_names)


class RabbitCounting(RabbitBackend, CountingBackend):
    def __init__(self, url: str, stats: RabbitStats | RabbitPrometheus, management: Management) -> None:
        super().__init__(url)
        self._stats = stats
        self._management = management
        self.forgets = isinstance(stats, RabbitPrometheus)

    async def listed(self) -> list[QueueStats]:
        return await self._stats.queues()

    def row(self, name: str) -> object:
        return self._management.request("GET", f"queues/{amqp_url.parse(self._url).vhost}/{name}")


def prometheus(cluster: Cluster, url: str) -> RabbitPrometheus:
    if not cluster.prometheus_urls:
        raise MissingRequirement(f"needs {PROMETHEUS_URLS} (the metrics URL of every node) if {RABBITMQ_URL} is set")
    return RabbitPrometheus(url, cluster.prometheus_urls, SystemClock())


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("management", marks=pytest.mark.rabbitmq),
        pytest.param("prometheus", marks=pytest.mark.rabbitmq),
        pytest.param("rabbitmq4", marks=pytest.mark.docker),
    ]
)
def backend(request: pytest.FixtureRequest) -> Iterator[CountingBackend]:
    if request.param == "embedded":
        yield EmbeddedCounting(None)
        return
    # The long tests of this file have three nodes of their own, whose statistics no other test disturbs.
    installed = "own_cluster" if request.node.get_closest_marker("long") else "rabbitmq"
    cluster: Cluster = request.getfixturevalue("rabbitmq4" if request.param == "rabbitmq4" else installed)
    vhost = cluster.new_vhost()
    url = cluster.url(vhost)
    if request.param == "prometheus":
        yield RabbitCounting(url, prometheus(cluster, url), cluster.management)
    else:
        yield RabbitCounting(url, RabbitStats(url, cluster.management_url, SystemClock()), cluster.management)
    cluster.delete_vhost(vhost)


servers_in_extended_suite = pytest.mark.parametrize(
    "backend",
    [
        "embedded",
        *(pytest.param(name, marks=[pytest.mark.rabbitmq, pytest.mark.long]) for name in ("management", "prometheus")),
        pytest.param("rabbitmq4", marks=pytest.mark.docker),
    ],
    indirect=True,
)
"""RabbitMQ updates its statistics only every five seconds, so `make test` waits for them in one test."""


async def fill(client: Broker, count: int, name: str = NAME, **more: object) -> None:
    fates = await published(client, *(message(name, b"", f"m{n}", **more) for n in range(count)))
    assert fates == [CONFIRMED] * count


@servers_in_extended_suite
async def test_a_queue_that_was_never_used(backend: CountingBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.until(QueueStats(NAME, 0, 0, 0, done=0.0))


async def test_what_is_told_is_what_was_done(backend: CountingBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.listed()
    await fill(client, 20)
    await backend.until(QueueStats(NAME, 20, 0, 0, done=0.0))
    inbox = Recorder[Delivery]()
    client.subscribe(NAME, 5, inbox)
    for n in range(8):
        (await inbox.count(n + 1))[n].ack()
    await inbox.count(13)
    await backend.until(QueueStats(NAME, 7, 5, 1, done=8.0))


@pytest.mark.long
async def test_what_comes_back_has_not_left(backend: CountingBackend) -> None:
    client, other = await backend.connect(), await backend.connect()
    await client.declare(queue(NAME))
    await backend.listed()
    await fill(client, 3)
    inbox = Recorder[Delivery]()
    subscription = other.subscribe(NAME, 3, inbox)
    (first, second, third) = await inbox.count(3)
    first.ack()
    await backend.until(QueueStats(NAME, 0, 2, 1, done=1.0))
    subscription.cancel()
    second.requeue()
    third.requeue()
    await backend.until(
        QueueStats(NAME, 2, 0, 0, done=1.0), QueueStats(NAME, 2, 0, 0, done=0.0 if backend.forgets else 1.0)
    )


@servers_in_extended_suite
async def test_expired_messages_do_not_count_as_done(backend: CountingBackend) -> None:
    client = await backend.connect()
    await client.declare(queue(NAME))
    await backend.listed()
    await fill(client, 4, expiration_ms=1)
    await backend.until(QueueStats(NAME, 0, 0, 0, done=0.0))


@servers_in_extended_suite
async def test_whether_only_one_consumer_gets_messages(backend: CountingBackend) -> None:
    client = await backend.connect()
    arguments = (("x-queue-type", "quorum"), ("x-single-active-consumer", True))
    await client.declare(Topology(queues=(Queue(NAME, arguments),), bindings=(Binding(CALLS, NAME, NAME),)))
    await backend.until(QueueStats(NAME, 0, 0, 0, done=0.0))
    assert (await backend.told()).single in (True, None)


@pytest.mark.rabbitmq
@pytest.mark.long
async def test_a_thousand_topics_are_listed(own_cluster: Cluster) -> None:
    """Of three queues each, by both ways. `make bench-signals` shows how long a look at them takes."""
    vhost = own_cluster.new_vhost()
    url = own_cluster.url(vhost)
    names = {f"meshq.s{n}.v1.{kind}" for n in range(1000) for kind in ("call", "work", "dead")}
    made = [{"name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in names]
    own_cluster.management.import_definitions(vhost, {"queues": made, "exchanges": [], "bindings": []})
    management = own_cluster.management
    unknown = set(names)

    async def all_listed(stats: RabbitStats | RabbitPrometheus) -> bool:
        nonlocal unknown
        with suppress(OSError):  # a node that has just made them all may be slow
            unknown = names - {found.queue for found in await stats.queues() if found.ready == 0}
            # RabbitMQ can sweep away the first figures of a new queue, and an idle classic one gives no more.
            for name in sorted(unknown)[:20]:
                management.request("DELETE", f"queues/{vhost}/{name}/contents")
            return not unknown
        return False

    for stats in (RabbitStats(url, own_cluster.management_url, SystemClock()), prometheus(own_cluster, url)):
        await eventually(partial(all_listed, stats), lambda: f"{len(unknown)} are not known: {sorted(unknown)[:5]}")
    own_cluster.delete_vhost(vhost)


@pytest.mark.rabbitmq
@pytest.mark.long
async def test_keda_7180_a_node_that_dies_makes_no_figure_0(fault_cluster: Cluster) -> None:
    """Ten messages in each of six queues, whose leaders are on all nodes. No listing by any way says anything but ten or nothing."""
    vhost = fault_cluster.new_vhost()
    url = fault_cluster.url(vhost)
    management = fault_cluster.management
    by_management = RabbitCounting(url, RabbitStats(url, fault_cluster.management_url, SystemClock()), management)
    metrics = prometheus(fault_cluster, url)
    by_metrics = RabbitCounting(url, metrics, management)
    names = [f"meshq.orders.v{n}.work" for n in range(1, 7)]
    client = await by_management.connect()
    for name in names:
        await client.declare(queue(name))
        await fill(client, 10, name)
    for name in names:
        for backend in (by_management, by_metrics):
            await backend.until(QueueStats(name, 10, 0, 0, done=0.0))
    fault_cluster.nodes[2].kill()

    async def all_there_again() -> bool:
        listings = [[]]
        for backend in (by_management, by_metrics):
            with suppress(OSError):
                listings.append([found for found in await backend.listed() if found.queue in names])
                for found in listings[-1]:
                    assert (found.ready, found.in_flight) in ((10, 0), (None, None)), found
                    assert found.done in (0.0, None)
        return [len([found for found in listing if found.ready == 10]) for listing in listings[1:]] == [6, 6]

    await eventually(all_there_again)
    assert {found.done for found in await by_metrics.listed()} == {None}, (
        "who was consumed from the missing node is not known"
    )
    assert "set MESHQ_PROMETHEUS_URLS" in metrics.fault
    await by_management.close()
    fault_cluster.nodes[2].start()
    fault_cluster.wait_healthy()
    fault_cluster.delete_vhost(vhost)

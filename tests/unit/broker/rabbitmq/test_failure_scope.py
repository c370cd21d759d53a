"""A failing queue costs only its channel, and a failing node is left. The broker is scripted."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from pika import spec

from meshq.broker.rabbitmq import channel, node_check, reconnect, subscriptions
from meshq.broker.rabbitmq.broker import AmqpBroker
from meshq.core.protocol.declarations import QueueSpec, Topology
from meshq.runtime.clock import SystemClock
from meshq.runtime.tasks import noop
from tests.support.fakes.amqp_server import WAIT_TIMEOUT_SECONDS, ScriptedBroker

SHORT_TIMEOUT_SECONDS = 0.02


class Connection(ScriptedBroker):
    """The broker's end of a connection. It confirms every method that the cluster does not ignore."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.cluster = cluster
        self.methods: list[Any] = []
        self.is_open = True

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self.cluster.change_event.set()

    def count(self, kind: type, queue: str | None = None) -> int:
        return sum(isinstance(method, kind) and getattr(method, "queue", None) == queue for method in self.methods)

    def _handle_frame(self, frame: Any) -> None:
        method = getattr(frame, "method", None)
        self.methods.append(method)
        self.cluster.change_event.set()
        if self.cluster.ignores(self, method):
            return
        match method:
            case spec.Exchange.Declare():
                self.send_method(frame.channel_number, spec.Exchange.DeclareOk())
            case spec.Exchange.Delete():
                self.send_method(frame.channel_number, spec.Exchange.DeleteOk())
            case spec.Queue.Declare():
                self.send_method(frame.channel_number, spec.Queue.DeclareOk(method.queue, 0, 0))
            case spec.Basic.Qos():
                self.send_method(frame.channel_number, spec.Basic.QosOk())
            case spec.Basic.Consume(queue=self.cluster.leaderless_queue):
                self.send_method(0, spec.Connection.Close(spec.INTERNAL_ERROR, "failed consuming", 60, 20))
            case spec.Basic.Consume():
                self.send_method(frame.channel_number, spec.Basic.ConsumeOk(method.consumer_tag))
            case _:
                super()._handle_frame(frame)


class Cluster:
    def __init__(self) -> None:
        self.connections: list[Connection] = []
        self.ignores: Callable[[Connection, Any], bool] = lambda *_: False
        self.leaderless_queue = ""
        self.change_event = asyncio.Event()

    def accept(self) -> Connection:
        self.connections.append(Connection(self))
        return self.connections[-1]

    def find_consumers(self, queue: str) -> list[Connection]:
        return [connection for connection in self.connections if connection.count(spec.Basic.Consume, queue)]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while not condition():
                self.change_event.clear()
                await self.change_event.wait()


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "INITIAL_BACKOFF_SECONDS", 0.001)
    monkeypatch.setattr(subscriptions, "TRIAL_INTERVAL_SECONDS", 0.0)


@pytest.fixture
def _frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_check, "FIRST_VERSION_WITH_KHEPRI", (0, 0))
    monkeypatch.setattr(node_check, "CHECK_INTERVAL_SECONDS", SHORT_TIMEOUT_SECONDS)
    monkeypatch.setattr(node_check, "CHECK_TIMEOUT_SECONDS", 5 * SHORT_TIMEOUT_SECONDS)


@asynccontextmanager
async def connect() -> AsyncIterator[tuple[Cluster, AmqpBroker]]:
    """Open a client that consumes the queue `healthy`."""
    cluster = Cluster()
    server = await asyncio.get_running_loop().create_server(cluster.accept, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    client = AmqpBroker(f"amqp://guest:guest@127.0.0.1:{port}/", name="orders", clock=SystemClock())
    await client.declare(Topology(queues=(QueueSpec("healthy", ()),)))
    client.subscribe("healthy", 1, noop)
    await client.open()
    try:
        yield cluster, client
    finally:
        client.abort_connections()
        await client.close()
        server.close()


@pytest.mark.parametrize("kind", [spec.Basic.Consume, spec.Queue.Declare])
async def test_unresponsive_queue_is_retried_on_the_same_connection(
    kind: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect() as (cluster, client):
        (connection,) = cluster.find_consumers("healthy")
        monkeypatch.setattr(channel, "OPERATION_TIMEOUT_SECONDS", SHORT_TIMEOUT_SECONDS)
        cluster.ignores = lambda _, method: (
            isinstance(method, kind) and connection.count(kind, "slow") == 1 and vars(method)["queue"] == "slow"
        )

        client.subscribe("slow", 1, noop)
        await client.declare(Topology(queues=(QueueSpec("slow", ()),)))

        await cluster.until(lambda: connection.count(kind, "slow") > 1 or not connection.is_open)
        assert connection.is_open


async def test_queue_without_a_leader_interrupts_the_others_only_once() -> None:
    async with connect() as (cluster, client):
        cluster.leaderless_queue = "broken"
        client.subscribe("broken", 1, noop)
        await cluster.until(lambda: len(cluster.find_consumers("broken")) > 3)
        _, connection = cluster.find_consumers("healthy")

        cluster.leaderless_queue = ""

        await cluster.until(lambda: connection in cluster.find_consumers("broken"))


async def test_reconnected_client_consumes_before_it_checks_the_topology() -> None:
    async with connect() as (cluster, client):
        cluster.ignores = lambda _, method: isinstance(method, spec.Queue.Declare)

        client.abort_connections()

        await cluster.until(lambda: any(each.count(spec.Queue.Declare, "healthy") for each in cluster.connections[2:]))
        assert len(cluster.find_consumers("healthy")) == 2
        assert client.state.can_consume


@pytest.mark.usefixtures("_frequent_checks")
async def test_idle_client_leaves_a_node_without_a_majority_once_another_node_works() -> None:
    async with connect() as (cluster, _):
        originals = cluster.connections[:2]
        cluster.ignores = lambda _, method: isinstance(method, spec.Exchange.Delete)
        await cluster.until(lambda: len(cluster.connections) > 4)
        assert all(connection.is_open for connection in originals)

        cluster.ignores = lambda each, method: each in originals and isinstance(method, spec.Exchange.Delete)

        await cluster.until(lambda: not any(connection.is_open for connection in originals))
        await cluster.until(lambda: len(cluster.find_consumers("healthy")) > 1)


@pytest.mark.usefixtures("_frequent_checks")
@pytest.mark.parametrize("cause", ["leader change", "alarm"])
async def test_client_stays_on_a_working_node_that_misses_a_check(cause: str) -> None:
    async with connect() as (cluster, _):
        connection = cluster.connections[0]
        lost_check = connection.count(spec.Exchange.Delete) + 1

        def ignores(receiver: Connection, method: Any) -> bool:
            is_check = receiver is connection and isinstance(method, spec.Exchange.Delete)
            return is_check and (cause == "alarm" or connection.count(spec.Exchange.Delete) == lost_check)

        cluster.ignores = ignores
        await cluster.until(lambda: len(cluster.connections) > 2)
        if cause == "alarm":
            connection.send_method(0, spec.Connection.Blocked("low on memory"))

        await cluster.until(lambda: not all(each.is_open for each in cluster.connections))
        assert connection.is_open

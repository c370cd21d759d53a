"""A sender whose broker user may not publish everywhere: it is told so, and what it may send goes on (RabbitMQ only, because the
embedded broker refuses nobody)."""

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from meshq.adapters.amqp.broker import AmqpBroker
from meshq.adapters.clock import SystemClock
from meshq.core import topology
from meshq.core.call import Durable
from meshq.core.errors import Code, Problem
from meshq.messaging.handover import Fate
from meshq.ports import Publication
from tests.contract.broker.backends import RabbitBackend, Recorder
from tests.contract.delivery.test_sender import World, code
from tests.support.servers.rabbitmq import Cluster
from tests.support.users import broker_users

SERVICES = {"checkout": {"calls": ["stock"], "publishes": ["payments.settled"]}, "stock": {}}


class Rights(NamedTuple):
    backend: RabbitBackend
    checkout: AmqpBroker


@pytest.fixture(
    params=[
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("rabbitmq4", marks=pytest.mark.docker),
    ]
)
def rights(request: pytest.FixtureRequest) -> Iterator[Rights]:
    """A client of a user that may call `stock` and publish `payments`, and nothing else."""
    cluster: Cluster = request.getfixturevalue(request.param)
    vhost = cluster.new_vhost()
    url = cluster.url(vhost, *broker_users(cluster, vhost, SERVICES)["checkout"])
    yield Rights(RabbitBackend(cluster.url(vhost)), AmqpBroker(url, name="checkout", clock=SystemClock()))
    cluster.delete_vhost(vhost)


async def test_what_may_not_be_sent_is_denied_and_the_rest_goes_on(rights: Rights) -> None:
    backend, checkout = rights
    orders = await backend.connect()
    await orders.declare(topology.shared() + topology.service("orders.v1") + topology.service("stock.v1"))
    await checkout.open()
    try:
        world = World(backend, checkout, orders)
        for each in range(100):
            world.send("orders@1" if each == 50 else "stock@1")
        answers = await world.answers.count(100)
        assert sorted(map(code, answers)) == ["202"] * 99 + ["denied"]
        world.send("orders@1", durable=Durable(delay=3))
        world.send("stock@1", durable=Durable(delay=3))
        answers = (await world.answers.count(102))[100:]
        assert sorted(map(code, answers)) == ["202", "denied"]
        world.send("stock@1", durable=Durable(delay=3), key="customer-7")
        assert code((await world.answers.count(103))[102]) == "bad-header", "it may ask which queues there are"
        fates = Recorder[Fate | Problem]()
        for event in ("payments.settled.v1", "secrets.told.v1"):
            world.handover.publish(Publication(topology.EVENTS, topology.event_key(event), b"", event, "event"), fates)
        seen = await fates.count(2)
        (problem,) = [fate for fate in seen if isinstance(fate, Problem)]
        assert (problem.code, checkout.user in problem.detail) == (Code.DENIED, True)
        assert Fate.UNROUTABLE in seen, "nobody subscribes to payments"
        await world.tasks.close()
    finally:
        await checkout.close()
        await backend.close()

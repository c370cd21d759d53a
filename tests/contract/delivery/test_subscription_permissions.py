"""A service whose broker user may not read every event (RabbitMQ only, because the embedded broker refuses nobody)."""

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from meshq.adapters.amqp.broker import AmqpBroker
from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.http import header
from tests.contract.broker.backends import RabbitBackend, Recorder, eventually
from tests.contract.delivery.event_rigs import Member, Mesh, Posted, numbers
from tests.contract.delivery.test_replays import copies
from tests.contract.delivery.test_subscriptions import ask, shown
from tests.support.servers.rabbitmq import Cluster
from tests.support.users import broker_users


class Rights(NamedTuple):
    backend: RabbitBackend
    shop: AmqpBroker


@pytest.fixture(
    params=[
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("rabbitmq4", marks=pytest.mark.docker),
    ]
)
def rights(request: pytest.FixtureRequest) -> Iterator[Rights]:
    cluster: Cluster = request.getfixturevalue(request.param)
    vhost = cluster.new_vhost()
    url = cluster.url(vhost, *broker_users(cluster, vhost, {"shop": {"subscribes": ["payments.*"]}})["shop"])
    yield Rights(RabbitBackend(cluster.url(vhost)), AmqpBroker(url, name="shop", clock=SystemClock()))
    cluster.delete_vhost(vhost)


async def test_a_service_subscribes_to_what_it_may_read(rights: Rights) -> None:
    async with Mesh(rights.backend) as mesh:
        payments = await mesh.member("payments", "payments-a", log=("payments.settled",))
        posted = Recorder[Posted]()
        store = EmbeddedStore(SystemClock())
        shop = Member(rights.shop, store, "shop", "shop-a", posted)
        await rights.shop.open()
        await shop.open()
        try:
            refused = await ask(shop, "PUT", "secrets", {"event": "secrets.told", "path": "/x"})
            assert (refused.status, header(refused.headers, b"meshq-error")) == (403, b"denied")
            assert "secrets.told.v1" in shown(refused)["detail"]
            assert len(shop.subscriptions) == 0
            await eventually(lambda: _well(shop))
            for name, mode in {"shared": "shared", "sorted": "ordered", "each": "broadcast", "again": "replay"}.items():
                made = await ask(shop, "PUT", name, {"event": "payments.settled", "path": f"/{name}", "mode": mode})
                assert made.status == 201, made.body
            await eventually(lambda: copies(shop))
            assert (await payments.publish("payments.settled", b"7", meshq_delay="1s")).status == 202
            assert numbers(await posted.count(4)) == [7] * 4
            assert {each.path for each in posted.seen} == {"/shared", "/sorted", "/each", "/again"}
            secret = await ask(shop, "PUT", "shared", {"event": "secrets.told", "path": "/x"})
            assert secret.status == 403, "a change is refused too, and what was there goes on"
            assert shown(await ask(shop, "GET", "shared"))["event"] == "payments.settled@1"
            await eventually(lambda: _well(shop))
            await payments.publish("payments.settled", b"8")
            assert numbers((await posted.count(8))[4:]) == [8] * 4
        finally:
            await shop.close()


async def _well(member: Member) -> bool:
    return not member.broker.state.fault

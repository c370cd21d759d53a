"""Events and calls that go to clients without meshq, on a real RabbitMQ."""

import json
from collections.abc import Iterator
from typing import Any

import pika
import pytest

from meshq.adapters.clock import SystemClock
from meshq.core import topology
from meshq.core.call import Call, Durable
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpRequest, HttpResponse, carry, header
from meshq.core.instances import EMPTY
from meshq.core.selectors import Address
from meshq.core.sinks import parse_sinks, parse_workers
from meshq.messaging.events import Publishing
from meshq.messaging.handover import Fate
from meshq.messaging.sender import Sender
from meshq.ports import Publication, Published
from tests.contract.broker.backends import Recorder, eventually, published
from tests.contract.delivery.test_existing_queues import Rabbit
from tests.contract.delivery.test_sender import World
from tests.support.fakes.doubles import Counted, Pictured, caller
from tests.support.servers.rabbitmq import Cluster


@pytest.fixture(
    params=[
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("rabbitmq4", marks=pytest.mark.docker),
    ]
)
def rabbit(request: pytest.FixtureRequest) -> Iterator[Rabbit]:
    cluster: Cluster = request.getfixturevalue(request.param)
    vhost = cluster.new_vhost()
    yield Rabbit(cluster, vhost)
    cluster.delete_vhost(vhost)


async def test_a_missing_exchange_is_named_and_the_rest_goes_on(rabbit: Rabbit) -> None:
    broker = await rabbit.connect()
    await broker.declare(topology.shared())
    world = World(rabbit, broker, broker)
    fates = Recorder[Fate | Problem]()
    world.handover.publish(Publication("shop", "order.placed", b"7", "m1", "event", plain={}), fates)
    (problem,) = await fates.count(1)
    assert isinstance(problem, Problem)
    assert (problem.code, "no exchange 'shop'" in problem.detail) == (Code.DENIED, True)

    async def goes_on() -> bool:
        told = Recorder[Fate | Problem]()
        event = Publication(topology.EVENTS, "payments.settled.v1.0", b"", "m2", "event")
        world.handover.publish(event, told)
        return await told.count(1) == [Fate.UNROUTABLE]  # nobody subscribes to it

    await eventually(goes_on)
    await world.tasks.close()


async def test_a_missing_exchange_costs_no_other_message_its_channel(rabbit: Rabbit) -> None:
    broker = await rabbit.connect()
    await broker.declare(topology.shared())

    async def may_publish() -> bool:
        return broker.state.publishing

    await eventually(may_publish)
    before, after = (Publication(topology.EVENTS, "paid.v1.0", b"", ident, "event") for ident in ("m1", "m3"))
    lost = Publication("shop", "order.placed", b"7", "m2", "event", plain={})
    fates = await published(broker, before, lost, after)
    assert fates == [Published.UNROUTABLE, Published.UNKNOWN, Published.UNROUTABLE], "nobody subscribes to these events"


async def test_any_client_reads_an_event_that_goes_to_its_exchange(rabbit: Rabbit) -> None:
    rabbit.shop.exchange_declare("shop", "topic", durable=True)
    rabbit.queue("placed")
    rabbit.shop.queue_bind("placed", "shop", "order.*")
    broker = await rabbit.connect()
    world = World(rabbit, broker, broker)
    places = {
        "orders.placed": {"exchange": "shop", "key": "order.{type}"},
        "placed": {"queue": "placed"},
        "gone": {"queue": "gone"},
    }
    sinks = parse_sinks([{"event": event, "to": place} for event, place in places.items()])
    publishing = Publishing(world.caller.sender, world.handover, sinks=sinks)

    async def publish(kind: bytes, *more: tuple[bytes, bytes], event: bytes = b"orders.placed") -> HttpResponse:
        fields = [(b"Content-Type", b"application/json"), (b"ce-type", kind), *more]
        request = HttpRequest(b"POST", b"/v1/publish/" + event, fields, b'{"order": 7}')
        answers = Recorder[HttpResponse]()
        publishing.publish(request, carry(request.headers), request.target, answers)
        return (await answers.count(1))[0]

    async def there() -> bool:
        return rabbit.waiting("placed") == 1

    assert (await publish(b"placed", (b"X-Tenant", b"berlin"), (b"Meshq-Key", b"customer-7"))).status == 202
    await eventually(there)
    method, told, body = rabbit.shop.basic_get("placed", auto_ack=True)
    assert (method.routing_key, body) == ("order.placed", b'{"order": 7}')
    assert (told.content_type, told.type, told.app_id) == ("application/json", "placed", "checkout")
    assert told.headers.items() >= {"X-Tenant": "berlin", "meshq-key": "customer-7"}.items()

    unbound = await publish(b"placed.twice")
    assert (unbound.status, header(unbound.headers, b"meshq-subscribers")) == (202, b"0")
    delayed = await publish(b"placed", (b"Meshq-Delay", b"5s"))
    assert (delayed.status, b"delays nothing" in delayed.body) == (400, True)

    assert (await publish(b"placed", event=b"placed")).status == 202
    await eventually(there)
    missing = await publish(b"placed", event=b"gone")
    assert (missing.status, b"there is no queue 'gone'" in missing.body) == (404, True)
    await world.tasks.close()


async def test_a_worker_of_old_answers_the_calls_of_an_app(rabbit: Rabbit) -> None:
    rabbit.queue("images")
    broker = await rabbit.connect()
    places = [("thumbnails", {"queue": "images"}), ("mail", {"queue": "mail"}), ("shop", {"exchange": "shop"})]
    workers = parse_workers([{"service": name, "to": place} for name, place in places])
    mesh = Sender("checkout", "c-1", broker, Pictured(EMPTY), SystemClock(), Counted())
    asking, answers = caller(mesh, workers=workers, max_answer=100), Recorder[HttpResponse]()

    async def may_ask() -> bool:
        return broker.state.publishing and bool(broker.reply_to)

    await eventually(may_ask)

    def ask(path: bytes, service: str = "thumbnails", **more: Any) -> None:
        fields = [(b"Content-Type", b"text/plain"), (b"X-Tenant", b"berlin")]
        made = Call(Address(service), "POST", path, fields, b"7", 60_000, None, needs_trace=True)
        asking.call(made._replace(**more), answers)

    async def answered(**properties: Any) -> pika.BasicProperties:
        """What the worker got. It answers as the tutorials of RabbitMQ have it."""
        got: list[Any] = []

        async def there() -> bool:
            got[:] = rabbit.shop.basic_get("images", auto_ack=True)
            return got[0] is not None

        await eventually(there)
        _, asked, body = got
        rabbit.send(body * 2, asked.reply_to, correlation_id=asked.correlation_id, **properties)
        return asked

    ask(b"/resize")
    asked = await answered(content_type="image/png", headers={"width": 5})
    (response,) = await answers.count(1)
    assert (asked.type, asked.app_id, asked.content_type) == ("resize", "checkout", "text/plain")
    assert asked.headers.items() >= {"X-Tenant": "berlin"}.items()
    assert 0 < int(asked.expiration) <= 60_000
    assert (response.status, response.body) == (200, b"77")
    assert {(b"Content-Type", b"image/png"), (b"width", b"5")} <= set(response.headers)

    ask(b"/crop")
    await answered(headers={"http-status": 422})
    assert (await answers.count(2))[1].status == 422

    ask(b"/", "mail")
    assert b"there is no queue mail" in (await answers.count(3))[2].body
    ask(b"/resize", method="GET")
    ask(b"/resize", durable=Durable(wait=5))
    assert [each.status for each in (await answers.count(5))[3:]] == [400, 400]
    ask(b"/paid", "shop")
    assert b"no exchange 'shop'" in (await answers.count(6))[5].body
    ask(b"/enlarge", body=bytes(60))
    await answered()
    large = (await answers.count(7))[6]
    assert (large.status, b"120 bytes, and the limit is 100" in large.body) == (502, True)
    assert len(asking.waited) == 0


async def test_a_durable_call_reaches_a_worker_as_a_plain_message(rabbit: Rabbit) -> None:
    rabbit.shop.exchange_declare("shop", "topic", durable=True)
    rabbit.queue("images")
    rabbit.shop.queue_bind("images", "shop", "image.resize")
    broker = await rabbit.connect()
    workers = parse_workers(
        [
            {"service": "thumbnails", "to": {"exchange": "shop", "key": "image.{type}"}},
            {"service": "tasks", "to": {"queue": "images"}, "celery": True},
        ]
    )
    accepted: list[str] = []
    mesh = Sender("checkout", "c-1", broker, Pictured(EMPTY), SystemClock(), Counted())
    asking = caller(mesh, workers=workers, accepted=lambda ident, service: accepted.append(ident))

    async def may_ask() -> bool:
        return broker.state.publishing

    async def ask(path: bytes, service: str = "thumbnails", **durable: Any) -> HttpResponse:
        answers = Recorder[HttpResponse]()
        fields = [(b"X-Tenant", b"berlin")]
        made = Call(Address(service), "POST", path, fields, b"{}", None, None, needs_trace=True)
        asking.call(made._replace(durable=Durable(**durable)), answers)
        return (await answers.count(1))[0]

    await eventually(may_ask)
    receipt = await ask(b"/resize")
    assert (receipt.status, header(receipt.headers, b"location"), accepted) == (202, None, []), "no result will come"
    _, told, body = rabbit.shop.basic_get("images", auto_ack=True)
    assert (body, told.type, told.headers["X-Tenant"]) == (b"{}", "resize", "berlin")
    assert (told.message_id, told.delivery_mode) == (json.loads(receipt.body)["id"], 2)
    assert (told.correlation_id, told.expiration) == (told.message_id, None)
    rabbit.shop.basic_publish("", told.reply_to, b"an answer, as the tutorials of RabbitMQ have it")

    assert (await ask(b"/shop.resize", "tasks", delay=60)).status == 202
    _, told, _ = rabbit.shop.basic_get("images", auto_ack=True)
    assert (told.headers["task"], bool(told.headers["eta"])) == ("shop.resize", True)

    unbound = await ask(b"/crop")
    assert (unbound.status, b"the exchange shop has no queue for image.crop" in unbound.body) == (404, True)
    assert [(await ask(b"/resize", **wish)).status for wish in ({"delay": 5}, {"callback": b"/done"})] == [400, 400]
    assert rabbit.waiting("images") == 0


async def test_a_worker_of_celery_answers_the_calls_of_an_app(rabbit: Rabbit) -> None:
    rabbit.queue("celery")
    broker = await rabbit.connect()
    workers = parse_workers([{"service": "thumbnails", "to": {"queue": "celery"}, "celery": True}])
    mesh = Sender("checkout", "c-1", broker, Pictured(EMPTY), SystemClock(), Counted())
    asking, answers, got = caller(mesh, workers=workers), Recorder[HttpResponse](), list[Any]()

    async def may_ask() -> bool:
        return broker.state.publishing and bool(broker.reply_to)

    async def came() -> bool:
        got[:] = rabbit.shop.basic_get("celery", auto_ack=True)
        return got[0] is not None

    await eventually(may_ask)
    resize = Call(
        Address("thumbnails"), "POST", b"/shop.resize", [], b'{"args": [2, 2]}', 60_000, None, needs_trace=True
    )
    asking.call(resize, answers)
    await eventually(came)
    _, asked, body = got
    assert json.loads(body)[:2] == [[2, 2], {}]
    assert asked.headers.items() >= {"task": "shop.resize", "id": asked.correlation_id, "eta": None}.items()
    for status in ("STARTED", "SUCCESS"):
        result = json.dumps({"task_id": asked.correlation_id, "status": status, "result": 4}).encode()
        rabbit.send(result, asked.reply_to, correlation_id=asked.correlation_id, content_type="application/json")
    (response,) = await answers.count(1)
    assert (response.status, response.body) == (200, b"4")

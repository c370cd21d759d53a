"""Subscriptions to queues and exchanges that belong to clients without meshq, on a real RabbitMQ. Those clients are pika's own, and know
nothing of the mesh."""

import asyncio
import json
import signal
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingConnection
from typer.testing import CliRunner

from meshq.adapters.amqp.management import RabbitStats
from meshq.adapters.clock import SystemClock
from meshq.cli.main import app
from meshq.control.dead.replay import Resend, resend
from meshq.control.dead.views import read_delivery
from meshq.core import dead, topology
from meshq.core.http import Failed, Failure, HttpResponse
from meshq.core.instances import Instance, ServiceRecord, Snapshot, State
from meshq.core.message import CONTENT_TYPE
from meshq.core.names import parse_version
from meshq.core.pace import FIRST
from meshq.core.reports import Report, Reported
from meshq.core.subscription_parsing import parse
from meshq.core.subscriptions import Subscription
from meshq.core.topology import dead_queue
from meshq.ports import Delivery, Publication, Published
from meshq.scaling.sampling import Observation, Sampling
from meshq.scaling.workloads import topics
from meshq_sidecar.subscriptions.subscriptions import Conflict
from tests.contract.broker.backends import RabbitBackend, Recorder, eventually, published, silent
from tests.contract.delivery.event_rigs import OK, Member, Mesh, Posted, numbers
from tests.support.servers.rabbitmq import Cluster

QUORUM = {"x-queue-type": "quorum"}


class Rabbit(RabbitBackend):
    """A virtual host with a shop that has never heard of meshq."""

    def __init__(self, cluster: Cluster, vhost: str) -> None:
        super().__init__(cluster.url(vhost))
        self._management = cluster.management
        self.url, self.management_url = self._url, cluster.management_url
        self.stats = RabbitStats(self.url, self.management_url, SystemClock())
        self._vhost = vhost
        host, port = cluster.addresses[0]
        login = pika.PlainCredentials(cluster.user, cluster.password)
        self._connection = BlockingConnection(pika.ConnectionParameters(host, port, vhost, login))
        self.shop = self._connection.channel()
        self.shop.confirm_delivery()

    def queue(self, name: str = "invoices", **arguments: Any) -> None:
        self.shop.queue_declare(name, durable=True, arguments=arguments)

    def send(self, body: bytes, key: str = "invoices", exchange: str = "", **properties: Any) -> None:
        self.shop.basic_publish(exchange, key, body, pika.BasicProperties(**properties), mandatory=True)

    def waiting(self, queue: str = "invoices") -> int:
        return int(self.shop.queue_declare(queue, passive=True).method.message_count)

    def of_the_shop(self) -> list[Any]:
        """Its queues, exchanges and bindings, as the broker describes them."""
        found = self._management.definitions(self._vhost)
        every = [each for kind in ("queues", "exchanges", "bindings", "policies") for each in found[kind]]
        return [each for each in every if "meshq." not in json.dumps(each)]

    async def close(self) -> None:
        await super().close()
        self._connection.close()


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


def taken(path: str = "/invoices", mode: str = "shared", **source: str) -> Subscription:
    return parse({"from": source or {"queue": "invoices"}, "path": path, "mode": mode}, "invoices")


async def buried(member: Member, count: int = 1) -> list[Delivery]:
    found = Recorder[Delivery]()
    member.broker.subscribe(dead_queue(member.topic), 10, found)
    return await found.count(count)


@pytest.mark.parametrize("arguments", [{}, QUORUM], ids=["classic", "quorum"])
async def test_a_plain_message_becomes_a_request_and_the_shop_stays_as_it_is(
    rabbit: Rabbit, arguments: dict[str, str]
) -> None:
    rabbit.queue(**arguments)
    before = rabbit.of_the_shop()
    async with Mesh(rabbit) as mesh:
        await mesh.member("billing", "billing-a", taken("/{header:tenant}/{type}"))
        rabbit.send(b"\x00\xff", type="invoice paid", content_type="text/plain", headers={"tenant": "Köln", "n": 5})
        (posted,) = await mesh.posted.count(1)
        assert (posted.path, posted.body) == ("/K%C3%B6ln/invoice%20paid", b"\x00\xff")
        expected = {
            "content-type": "text/plain",
            "amqp-type": "invoice paid",
            "amqp-routing-key": "invoices",
            "tenant": "Köln",
            "n": "5",
            "meshq-attempt": "1",
            "meshq-durable": "1",
        }
        assert posted.headers.items() >= expected.items()
        assert rabbit.of_the_shop() == before


async def test_what_failed_is_tried_again_and_no_other_consumer_ever_sees_what_meshq_wrote(rabbit: Rabbit) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken("/{key}"))
        billing.app.answer = lambda posted: OK if posted.headers["meshq-attempt"] == "2" else HttpResponse(503, [])
        rabbit.send(b"7", headers={"tenant": "a"})
        first, again = await mesh.posted.count(2)
        assert (again.path, again.body, again.headers["tenant"]) == (first.path, first.body, "a")
        assert again.headers["meshq-message-id"] == first.headers["meshq-message-id"]
        assert rabbit.waiting() == 0


async def test_a_message_that_cannot_be_a_request_is_dead_with_its_reason_and_blocks_nothing(rabbit: Rabbit) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken("/{type}", "ordered"))
        rabbit.send(b"1")
        rabbit.send(b"2", type="..")
        rabbit.send(b"3", type="paid")
        assert numbers(await mesh.posted.count(1)) == [3]
        letters = [read_delivery(delivery) for delivery in await buried(billing, 2)]
        assert [letter.reason for letter in letters] == [dead.BAD_REQUEST] * 2
        assert letters[0].detail == "the message has no type, which the path needs"


async def test_an_envelope_is_opened_once_and_its_sender_gets_no_answer(rabbit: Rabbit) -> None:
    """As MassTransit and NServiceBus send: the one has envelopes, the other its own queue in every `reply_to`."""
    rabbit.queue()
    rabbit.queue("endpoint")
    orders = parse(
        {
            "from": {"queue": "invoices"},
            "path": "/on/{header:kind}",
            "unwrap": {"body": "message", "kind": "messageType.0"},
            "answers": False,
        }
    )
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", orders)
        billing.app.answer = lambda posted: OK if posted.headers["meshq-attempt"] == "2" else HttpResponse(503, [])
        rabbit.send(b'{"messageType": ["urn:message:Shop:Paid"], "message": {"sum": 10.10}}', reply_to="endpoint")
        first, again = await mesh.posted.count(2)
        assert (first.path, first.body) == ("/on/urn%3Amessage%3AShop%3APaid", b'{"sum": 10.10}')
        assert first.headers["content-type"] == "application/json"
        assert (again.path, again.body) == (first.path, first.body)
        rabbit.send(b"<order/>")
        (letter,) = [read_delivery(delivery) for delivery in await buried(billing)]
        assert (letter.reason, "its body is not JSON" in letter.detail) == (dead.UNDECODABLE, True)
        assert rabbit.waiting("endpoint") == 0


async def test_a_task_of_celery_is_done_by_the_app_once_its_time_has_come(rabbit: Rabbit) -> None:
    """Its client waits as Celery's rpc backend does. tests/unit/core/interop/test_celery.py has the rest of the protocol."""
    rabbit.queue("celery")
    reply_to = rabbit.shop.queue_declare("", exclusive=True).method.queue

    def send(ident: str, eta: str | None) -> None:
        told = {"task": "shop.resize", "id": ident, "eta": eta}
        kind = {"content_type": "application/json", "content_encoding": "utf-8"}
        rabbit.send(b"[[2], {}, {}]", "celery", headers=told, correlation_id=ident, reply_to=reply_to, **kind)

    got: list[Any] = []

    async def answered() -> bool:
        got[:] = rabbit.shop.basic_get(reply_to, auto_ack=True)
        return got[0] is not None

    async def waits() -> bool:
        return rabbit.waiting(topology.DELAY_QUEUES[11]) == 1  # for 2048 s, the first part of an hour

    async with Mesh(rabbit) as mesh:
        billing = await mesh.member(
            "billing", "billing-a", parse({"from": {"queue": "celery"}, "path": "/{header:task}", "celery": True})
        )
        billing.app.answer = lambda _: HttpResponse(200, [(b"Content-Type", b"application/json")], b'{"width": 5}')
        in_an_hour = datetime.fromtimestamp(billing.clock.mesh_ms() / 1000 + 3600, UTC)
        send("t-1", in_an_hour.isoformat())
        send("t-2", None)
        (posted,) = await mesh.posted.count(1)
        assert (posted.path, posted.body, posted.headers["id"]) == (
            "/shop.resize",
            b'{"args": [2], "kwargs": {}}',
            "t-2",
        )
        await eventually(answered)
        _, told, body = got
        found = json.loads(body)
        assert (told.correlation_id, told.content_type, told.content_encoding) == ("t-2", "application/json", "utf-8")
        assert (found["task_id"], found["status"], found["result"]) == ("t-2", "SUCCESS", {"width": 5})
        await eventually(waits)


async def test_a_dead_letter_goes_back_to_the_app_and_not_to_the_shop(rabbit: Rabbit) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken())
        billing.app.answer = lambda _: HttpResponse(422, [])
        rabbit.send(b"7", headers={"tenant": "a"})
        (delivery,) = await buried(billing)
        letter = read_delivery(delivery)
        assert (letter.reason, letter.status) == (dead.REJECTED, 422)
        billing.app.answer = lambda _: OK
        plan = resend(letter, None, billing.clock.mesh_ms(), force=False)
        assert isinstance(plan, Resend)
        again = Publication(plan.exchange, plan.key, plan.body, letter.id, plan.kind)
        assert await published(billing.broker, again) == [Published.CONFIRMED]
        _, posted = await mesh.posted.count(2)
        assert (posted.path, posted.body, posted.headers["tenant"]) == ("/invoices", b"7", "a")


async def test_a_dead_message_goes_to_the_shops_dead_letter_exchange_with_its_reason(rabbit: Rabbit) -> None:
    rabbit.shop.exchange_declare("dead", "direct", durable=True)
    rabbit.queue("failed")
    rabbit.shop.queue_bind("failed", "dead", "invoices")
    rabbit.queue(**{"x-dead-letter-exchange": "dead"})

    async def there() -> bool:
        return rabbit.waiting("failed") > 0

    async with Mesh(rabbit) as mesh:
        invoices = parse({"from": {"queue": "invoices"}, "path": "/invoices", "deadLetters": {"exchange": "dead"}})
        billing = await mesh.member("billing", "billing-a", invoices)
        billing.app.answer = lambda posted: HttpResponse(503 if posted.headers["meshq-attempt"] == "1" else 422, [])
        rabbit.send(b"\x00\xff", message_id="i-7", type="paid", headers={"tenant": "Köln"})
        await eventually(there)
        _, told, body = rabbit.shop.basic_get("failed", auto_ack=True)
        assert (body, told.message_id, told.type, told.delivery_mode) == (b"\x00\xff", "i-7", "paid", 2)
        expected = {"tenant": "Köln", "meshq-reason": dead.REJECTED, "meshq-status": 422, "meshq-attempts": 2}
        assert told.headers.items() >= expected.items()
        assert (rabbit.waiting(), rabbit.waiting(dead_queue(billing.topic))) == (0, 0)


@pytest.mark.parametrize("place", [{"queue": "missing"}, {"exchange": "missing"}, {"exchange": "amq.direct"}], ids=str)
async def test_the_mesh_keeps_a_dead_message_that_the_shop_does_not_take(rabbit: Rabbit, place: dict[str, str]) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        invoices = parse({"from": {"queue": "invoices"}, "path": "/invoices", "deadLetters": place})
        billing = await mesh.member("billing", "billing-a", invoices)
        billing.app.answer = lambda _: HttpResponse(422, [])
        rabbit.send(b"7")
        (letter,) = [read_delivery(delivery) for delivery in await buried(billing)]
        assert (letter.reason, letter.status) == (dead.REJECTED, 422)


async def test_messages_of_an_exchange_come_by_a_queue_of_the_meshs_own(rabbit: Rabbit) -> None:
    rabbit.shop.exchange_declare("shop", "topic", durable=True)
    async with Mesh(rabbit) as mesh:
        await mesh.member("billing", "billing-a", taken("/orders/{key:2}", exchange="shop", key="order.#"))
        rabbit.send(b"1", "order.placed.eu", "shop")
        (posted,) = await mesh.posted.count(1)
        assert (posted.path, posted.headers["amqp-exchange"]) == ("/orders/placed", "shop")
        with pytest.raises(pika.exceptions.UnroutableError):
            rabbit.send(b"2", "invoice.placed", "shop")


async def test_a_stream_is_read_from_its_beginning_and_shared(rabbit: Rabbit) -> None:
    rabbit.queue("audit", **{"x-queue-type": "stream"})
    for number in range(20):
        rabbit.send(b"%d" % number, "audit", type="seen")
    audit = parse({"from": {"stream": "audit"}, "path": "/audit/{type}"}, "audit")
    async with Mesh(rabbit) as mesh:
        for instance in ("billing-a", "billing-b"):
            await mesh.member("billing", instance, audit)
        posted = await mesh.posted.count(20)
        assert sorted(numbers(posted)) == [*range(20)]
        assert {each.path for each in posted} == {"/audit/seen"}


async def test_an_ordered_queue_is_handled_one_message_after_the_other_through_retries(rabbit: Rabbit) -> None:
    rabbit.queue(**{"x-single-active-consumer": True})
    async with Mesh(rabbit) as mesh:
        failed: list[Posted] = []

        def answer(posted: Posted) -> HttpResponse:
            if posted.body == b"3" and not failed:
                failed.append(posted)
                return HttpResponse(503, [])
            return OK

        for instance in ("billing-a", "billing-b"):
            (await mesh.member("billing", instance, taken(mode="ordered"))).app.answer = answer
        for number in range(10):
            rabbit.send(b"%d" % number)
        assert numbers(await mesh.posted.count(11)) == [0, 1, 2, 3, 3, 4, 5, 6, 7, 8, 9]


async def test_pauses_lose_no_message_of_a_queue_that_allows_few_deliveries(rabbit: Rabbit) -> None:
    rabbit.queue(**QUORUM, **{"x-delivery-limit": 2})
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken())
        billing.app.answer = lambda _: None  # the app is busy, and the rest waits in the sidecar
        for number in range(20):
            rabbit.send(b"%d" % number)
        await mesh.posted.count(FIRST)
        for _ in range(5):
            billing.work.queues.pause()
            billing.work.queues.resume()
            await eventually(lambda: _holds_the_rest(billing))
        billing.app.answer = lambda _: OK
        for _, done in billing.app.open:
            done(OK)
        assert sorted(set(numbers(await mesh.posted.until(lambda seen: len(set(numbers(seen))) == 20)))) == [*range(20)]


async def _holds_the_rest(member: Member) -> bool:
    return sum(len(consumer.unstarted) for consumer in member.work.queues.consumers.values()) == 20 - FIRST


async def test_beside_the_old_consumer_each_message_is_handled_once(rabbit: Rabbit) -> None:
    rabbit.queue()
    old: list[int] = []
    rabbit.shop.basic_qos(prefetch_count=1)
    rabbit.shop.basic_consume("invoices", lambda channel, method, _, body: (old.append(int(body)), channel.basic_ack(method.delivery_tag)))  # fmt: skip
    async with Mesh(rabbit) as mesh:
        await mesh.member("billing", "billing-a", taken())
        for number in range(50):
            rabbit.send(b"%d" % number)

        async def all_handled() -> bool:
            rabbit.shop.connection.process_data_events(0)
            return len(old) + len(mesh.posted.seen) >= 50

        await eventually(all_handled)
        assert sorted(old + numbers(mesh.posted.seen)) == [*range(50)]


class Asker:
    """An RPC client as the tutorials of RabbitMQ have it."""

    def __init__(self, rabbit: Rabbit, reply_to: str) -> None:
        self.answers: list[tuple[str, int, str, bytes]] = []
        self._rabbit = rabbit
        self._reply_to = reply_to or rabbit.shop.queue_declare("", exclusive=True).method.queue
        rabbit.shop.basic_consume(self._reply_to, self._on_answer, auto_ack=True)

    def _on_answer(self, _: Any, __: Any, told: pika.BasicProperties, body: bytes) -> None:
        self.answers.append((told.correlation_id, told.headers["http-status"], told.content_type, body))

    def ask(self, body: bytes) -> None:
        self._rabbit.send(body, reply_to=self._reply_to, correlation_id=f"\x01%41-{body.decode()}")

    async def answered(self) -> bool:
        self._rabbit.shop.connection.process_data_events(0)
        return len(self.answers) == 3


@pytest.mark.parametrize("reply_to", ["", "amq.rabbitmq.reply-to"], ids=["a queue", "direct reply-to"])
async def test_a_client_that_waits_gets_the_answer_whatever_it_says(rabbit: Rabbit, reply_to: str) -> None:
    rabbit.queue()
    answers = {
        b"1": HttpResponse(200, [(b"Content-Type", b"text/plain"), (b"Date", b"now")], b"one"),
        b"2": HttpResponse(503, [(b"Content-Type", b"text/plain")], b"busy"),
    }
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken())
        billing.app.answer = lambda posted: answers.get(posted.body or b"", Failed(Failure.TIMEOUT, "too late"))
        asker = Asker(rabbit, reply_to)
        for body in (b"1", b"2", b"3"):
            asker.ask(body)
        await eventually(asker.answered)
        *answered, failed = sorted(asker.answers)
        assert answered == [("\x01%41-1", 200, "text/plain", b"one"), ("\x01%41-2", 503, "text/plain", b"busy")]
        assert failed[:3] == ("\x01%41-3", 502, "application/problem+json")
        assert len(mesh.posted.seen) == 5, "only what had no answer was tried again"


async def test_a_caller_with_a_sidecar_gets_the_answer_of_a_worker_that_has_one_by_now(rabbit: Rabbit) -> None:
    """Its settings still name the worker's queue. Whatever the answer says of itself, it is none of the mesh's own messages."""
    rabbit.queue()
    reply_to = topology.reply_queue("checkout", "c-1", "1")
    rabbit.queue(reply_to)

    async def answered() -> bool:
        return rabbit.waiting(reply_to) == 1

    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken())
        billing.app.answer = lambda _: HttpResponse(200, [(b"Content-Type", CONTENT_TYPE.encode())], b"7")
        rabbit.send(b"1", reply_to=reply_to, correlation_id="c")
        await eventually(answered)
        _, told, body = rabbit.shop.basic_get(reply_to, auto_ack=True)
        assert (told.correlation_id, told.content_type, body) == ("c", "application/octet-stream", b"7")


async def test_a_client_that_has_gone_holds_up_nothing(rabbit: Rabbit) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken(mode="ordered"))
        rabbit.send(b"1", reply_to="gone")
        rabbit.send(b"2", reply_to="meshq.billing.v1.dead")
        rabbit.send(b"3")
        assert numbers(await mesh.posted.count(3)) == [1, 2, 3]
        assert billing.metrics.events["result_unroutable"] == 1


async def test_the_scaling_signals_count_what_waits_in_it(rabbit: Rabbit) -> None:
    rabbit.queue()
    for number in range(5):
        rabbit.send(b"%d" % number)
    rabbit.shop.basic_get("invoices", auto_ack=True)
    version = parse_version("1.0.0")
    there = Instance("billing", "billing-a", version, (1,), State.STARTING)
    picture = Snapshot(1, {"billing": ServiceRecord("billing", {1: version}, (there,))})
    takes = [Reported("billing", "billing-a", 1, Report(existing=("invoices",)))]
    clock, sampling = SystemClock(), Sampling()

    async def counted() -> bool:
        seen = Observation(clock.monotonic(), await rabbit.stats.queues(), picture, takes)
        return sampling.samples(topics(picture), seen, {})["billing.v1"].waiting == 4

    await eventually(counted)


async def test_a_queue_that_is_not_there_is_named(rabbit: Rabbit) -> None:
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a")
        with pytest.raises(Conflict, match="there is no queue 'invoices' in the virtual host"):
            await billing.subscriptions.put(taken())
        with pytest.raises(Conflict, match="no exchange 'shop'"):
            await billing.subscriptions.put(taken(exchange="shop"))
        rabbit.queue()
        assert (await billing.subscriptions.put(taken()))[1]["state"] == "active"
        rabbit.send(b"1")
        assert numbers(await mesh.posted.count(1)) == [1]


async def test_a_slow_broker_does_not_say_that_there_is_no_queue(
    rabbit: Rabbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a")
        with monkeypatch.context() as slow:
            slow.setattr(billing.broker, "stats", silent)
            await billing.subscriptions.put(taken())
        rabbit.send(b"1")
        assert numbers(await mesh.posted.count(1)) == [1]


async def test_another_queue_under_the_same_name_is_looked_at_like_a_new_one(rabbit: Rabbit) -> None:
    def others(queue: str) -> Subscription:
        return parse({"from": {"queue": queue}, "path": "/others"}, "others")

    rabbit.queue()
    rabbit.queue("orders")
    async with Mesh(rabbit) as mesh:
        billing = await mesh.member("billing", "billing-a", taken(), others("orders"))
        with pytest.raises(
            Conflict, match="another subscription of this app takes the messages of the queue 'invoices'"
        ):
            await billing.subscriptions.put(others("invoices"))
        with pytest.raises(Conflict, match="there is no queue 'receipts' in the virtual host"):
            await billing.subscriptions.put(others("receipts"))
        rabbit.send(b"1", "orders")
        assert [each.path for each in await mesh.posted.count(1)] == ["/others"], "it is as it was"
        rabbit.queue("receipts")
        await billing.subscriptions.put(others("receipts"))
        rabbit.send(b"2", "receipts")
        assert numbers(await mesh.posted.count(2)) == [1, 2]


async def test_of_a_subscription_that_is_left_over_only_what_the_mesh_has_is_finished(rabbit: Rabbit) -> None:
    """The rest belongs to the other consumers of the queue."""
    rabbit.queue()
    async with Mesh(rabbit) as mesh:
        await mesh.member("billing", "billing-a", taken())
        later = await mesh.member("billing", "billing-b")
        await later.subscriptions.finish(taken())
        assert list(later.work.queues.consumers) == ["meshq.billing.v1.on.invoices"]
        later.subscriptions.let_go(taken())
        assert not later.work.queues.consumers


async def test_who_takes_from_it_is_seen_while_a_service_moves(rabbit: Rabbit, monkeypatch: pytest.MonkeyPatch) -> None:
    rabbit.queue()
    rabbit.shop.basic_consume("invoices", lambda channel, method, *_: channel.basic_ack(method.delivery_tag))
    (await rabbit.connect()).subscribe("invoices", 10, lambda delivery: delivery.ack())
    monkeypatch.setenv("MESHQ_BROKER_URL", rabbit.url)
    monkeypatch.setenv("MESHQ_MANAGEMENT_URL", rabbit.management_url)

    def plan(queue: str) -> tuple[int, str]:
        done = CliRunner().invoke(app, ["migrate", "plan", queue])
        return done.exit_code, done.output

    async def both_are_there() -> bool:
        return "consumers: 2" in (await asyncio.to_thread(plan, "invoices"))[1]

    await eventually(both_are_there)
    code, said = await asyncio.to_thread(plan, "invoices")
    assert (code, "take all messages at once: 1" in said, "path: /invoices" in said) == (0, True, True)
    assert "there is no queue 'bills'" in (await asyncio.to_thread(plan, "bills"))[1]

    command = [sys.executable, "-m", "meshq", "migrate", "watch", "invoices", "-o", "json"]
    watching = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    lines = watching.stdout
    assert lines is not None

    async def both_take_some() -> bool:
        for _ in range(20):
            rabbit.send(b"7")
        rabbit.shop.connection.process_data_events(0)
        shares = json.loads(await lines.readline())
        return [each["consumers"] for each in shares] == [1, 1] and all(each["rate"] for each in shares)

    await eventually(both_take_some)
    watching.send_signal(signal.SIGINT)
    assert await watching.wait() == 0

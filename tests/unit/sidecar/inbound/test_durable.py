"""Durable messages in, over the embedded broker, with an app whose answers the test gives: what follows from each answer."""

import struct
from typing import Any

import pytest

from meshq.adapters.amqp.consumer import AmqpDelivery
from meshq.control.dead.replay import Resend, resend
from meshq.core import topology
from meshq.core.dead import read
from meshq.core.delivery import Circuit
from meshq.core.errors import Code
from meshq.core.http import Failed, Failure, HttpResponse
from meshq.core.message import CONTENT_TYPE, DeadLetter, Fault, Request, Response, decode, encode, encode_dead_letter
from meshq.core.plain import PathTemplate
from meshq.core.policy import RetryPolicy
from meshq.ports import Delivery, Publication
from meshq_sidecar.inbound import later, received
from meshq_sidecar.inbound.durable import OFTEN
from meshq_sidecar.inbound.received import Source
from tests.support.fakes.doubles import settle
from tests.support.registries import at_once
from tests.support.rigs.durable import DEAD, OTHER, SENDER, WORK, World, story
from tests.support.rigs.receiver import APP_TIMEOUT, TOPIC
from tests.support.virtual_time import pass_time, until

SENT = Request(
    "m1", "POST", b"/a?b", [(b"Host", b"orders.mesh"), (b"X", b"1")], b"x", SENDER, accepted_ms=1_700_000_000_000
)
WHO = "orders/2.1.0/i-1"


def numbered(count: int, **more: Any) -> list[Request]:
    return [SENT._replace(id=f"m{number}", **more) for number in range(count)]


# --- it works ------------------------------------------------------------------------------------------------------------------


def test_a_message_is_handed_to_the_app_and_its_answer_is_the_result() -> None:
    async def test(world: World) -> None:
        one = world.one
        world.send(SENT)
        (asked,) = await one.asked(1)
        assert (asked.request.method, asked.request.target, asked.request.body) == (b"POST", b"/a?b", b"x")
        assert asked.timeout == APP_TIMEOUT
        assert asked.request.headers == [
            (b"Host", b"orders.mesh"),
            (b"X", b"1"),
            (b"Meshq-Message-Id", b"m1"),
            (b"Meshq-Attempt", b"1"),
            (b"Meshq-Topic", b"orders.v2"),
            (b"Meshq-Caller", b"checkout"),
            (b"Meshq-Durable", b"1"),
        ]
        assert (await world.ready(), one.work.in_flight) == ((0, 1), 1)
        asked.answer(HttpResponse(201, [(b"A", b"b"), (b"Meshq-Error", b"x")], b"done"))
        assert await world.result() == Response("m1", 201, [(b"A", b"b")], b"done", WHO)
        await world.nothing_left()
        assert (one.work.in_flight, one.metrics.done) == (0, {("orders.v2", "201"): 1})

    story(test)


def test_it_is_acknowledged_once_its_result_is_confirmed_and_not_before() -> None:
    async def test(world: World) -> None:
        one = world.one
        one.broker.held[topology.REPLIES] = []
        world.send(SENT)
        (await one.asked(1))[0].ok()
        await world.result()
        assert await world.ready() == (0, 1)
        assert (one.settler.idle, len(one.settler._moves)) == (False, 1)
        one.broker.tell(topology.REPLIES)
        await world.nothing_left()
        assert one.settler.idle

    story(test)


def test_a_message_without_a_sender_to_tell_has_no_result() -> None:
    async def test(world: World) -> None:
        world.send(SENT, reply_to="")
        (await world.one.asked(1))[0].ok()
        await world.nothing_left()
        assert (world.results, world.one.broker.published) == ([], [])

    story(test)


def test_results_of_one_moment_travel_together() -> None:
    async def test(world: World) -> None:
        for request in numbered(5):
            world.send(request)
        for asked in list(await world.one.asked(5)):
            asked.ok()
        await until(lambda: len(world.results) == 5)
        assert world.packs == [5]
        assert [result.id for result in world.results] == ["m0", "m1", "m2", "m3", "m4"]
        await world.nothing_left()

    story(test, concurrency=5)


@pytest.mark.parametrize(
    "place", ["billing.results", "billing.i-1.0a", "checkout-eu.results", "checkout", "checkout.a!b.c", "#"]
)
def test_nobody_has_answers_sent_to_others(place: str) -> None:
    """We may answer them; who asks may not. What they get is told to be from us."""

    async def test(world: World) -> None:
        one = world.one
        world.send(SENT._replace(answer_to=place), reply_to=place)
        world.send(SENT._replace(id="m2"), reply_to=place)
        first, second = await one.asked(2)
        first.ok()
        second.ok(status=400)
        letter = await world.dead()
        assert letter.id == "m2"
        await world.nothing_left()
        assert [made.exchange for made in one.broker.published] == [topology.DEAD]

    story(test)


def test_results_of_one_moment_to_two_senders_do_not() -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        world.send(SENT._replace(id="m2"), reply_to=f"{SENDER}.gone.1")
        for asked in list(await world.one.asked(2)):
            asked.ok()
        assert (await world.result()).id == "m1"
        await world.nothing_left()
        assert world.one.metrics.events["result_unroutable"] == 1, "and nobody is left to tell"

    story(test)


def test_a_caller_that_waits_a_while_has_a_copy_at_once() -> None:
    async def test(world: World) -> None:
        replies: list[Any] = []

        class Replies:
            def on_reply(self, ident: str, delivery: Any) -> None:
                replies.append((ident, delivery.body))

            def __getattr__(self, name: str) -> Any:
                return lambda *_: None

        world.checkout.open_replies(SENDER, "c-1", Replies())
        world.send(SENT._replace(answer_to=world.checkout.reply_to))
        world.send(SENT._replace(id="m2", answer_to=world.checkout.reply_to))
        first, second = await world.one.asked(2)
        first.ok(b"yes")
        second.ok(b"no", 422)
        done = Response("m1", 200, [(b"Content-Type", b"text/plain")], b"yes", WHO)
        dead = Response("m2", 422, [(b"Content-Type", b"text/plain")], b"no", WHO, 1, "rejected")
        await until(lambda: len(replies) == 2)
        assert dict(replies) == {"m1": encode(done), "m2": encode(dead)}
        world.one.receiver.denied[world.checkout.reply_to] = "no right to answer there"
        world.send(SENT._replace(id="m3", answer_to=world.checkout.reply_to))
        (await world.one.asked(3))[2].ok()
        await world.nothing_left()
        assert len(replies) == 2, "it would cost all others the channel"

    story(test)


def test_the_app_has_at_most_as_many_as_it_can_do_and_the_sidecar_as_many_as_it_may_fetch() -> None:
    async def test(world: World) -> None:
        for request in numbered(20):
            world.send(request)
        await world.one.asked(2)
        assert await world.ready() == (12, 8)
        world.one.app.asked[0].ok()
        await world.one.asked(3)
        assert world.one.idents() == ["m0", "m1", "m2"]

    story(test)


def test_an_app_has_few_until_it_shows_that_it_works_on_more() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(12):
            world.send(request)
        for number in range(12):  # one after the other, a second for each
            await pass_time(1)
            assert len(one.app.asked) <= number + 3, "the last has three seconds in the app, of seven"
            one.app.asked[number].ok()
        assert one.work.learned == 3
        await pass_time(1)
        for request in numbered(4):
            world.send(request._replace(id=f"n{request.id}"))
        (await one.asked(12 + 3))[-1].ok()
        await one.asked(12 + 4)

    story(test, concurrency=16, first=3)


def test_an_attempt_that_failed_is_said_and_who_asks_for_the_result_learns_when_the_next_is(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        (await world.one.next()).ok(status=503)
        await until(lambda: at_once(world.store_hub.last_try("orders", SENT.id)))
        tried = await world.store_hub.last_try("orders", SENT.id)
        assert tried is not None
        assert (tried.attempt, tried.status, tried.next_ms > world.clock.mesh_ms()) == (1, 503, True)
        assert "POST /a?b (m1) was answered 503; attempt 2 follows in 1 s" in caplog.messages
        (await world.one.next()).ok()

    story(test)


def test_it_is_said_when_one_is_begun_again_because_its_time_ran_out(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        (await world.one.next()).fail(Failure.TIMEOUT)
        await world.one.next()
        (said,) = [record.message for record in caplog.records if "is tried again" in record.message]
        assert said.startswith("POST /a?b (m1) had no answer within MESHQ_APP_TIMEOUT")

    story(test)


def test_waited_calls_and_durable_messages_share_the_app_and_neither_shuts_out_the_other() -> None:
    async def test(world: World) -> None:
        one = world.one
        one.calls.resume()
        for number in range(6):
            world.send(SENT._replace(id=f"d{number}", key="k"))
            world.send(
                SENT._replace(id=f"w{number}", accepted_ms=None), key=topology.call_key(TOPIC), reply_to="nobody.i.1"
            )
        one.work.queues.add(Source(topology.key_queue(TOPIC, topology.partition_of("k")), TOPIC, ordered=True))
        handled = []
        for _ in range(12):
            asked = await one.next()
            handled.append(asked.headers["Meshq-Message-Id"][0])
            await settle()
            asked.ok()
        assert "www" not in "".join(handled)
        assert "ddd" not in "".join(handled)

    story(test, concurrency=1, prefetch=20)


# --- it fails ------------------------------------------------------------------------------------------------------------------


def test_5xx_is_tried_again_after_a_while_in_the_broker() -> None:
    async def test(world: World) -> None:
        one = world.one
        world.send(SENT, priority=7)
        for attempt, delay in [(1, 1), (2, 5)]:
            asked = await one.next()
            assert asked.headers["Meshq-Attempt"] == str(attempt)
            assert asked.headers["Meshq-Caller"] == "checkout", "as its sender proved"
            asked.ok(b"out of stock", 500)
            await world.nothing_left()
            copy = one.broker.published[-1]
            assert copy == Publication(
                topology.DELAY,
                topology.delay_key(delay, WORK),
                encode(SENT._replace(attempt=attempt + 1, proved_caller="checkout")),
                "m1",
                "retry",
                "checkout.results",
                None,
                7,
            )
            await pass_time(delay - 0.1)
            assert one.app.asked == []
            await pass_time(0.2)
        asked = await one.next()
        assert asked.headers["Meshq-Attempt"] == "3"
        asked.ok()
        assert await world.result() == Response("m1", 200, [(b"Content-Type", b"text/plain")], b"done", WHO, 3)
        await world.nothing_left(WORK, DEAD)
        assert one.metrics.events["retried"] == 2

    story(test)


@pytest.mark.parametrize("failure", [Failure.BROKEN, Failure.TIMEOUT])
def test_an_unknown_outcome_is_tried_again_then_dead(failure: Failure) -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        for attempt in (1, 2, 3):
            asked = await world.one.next()
            assert asked.headers["Meshq-Attempt"] == str(attempt)
            asked.fail(failure, "why")
        letter = await world.dead()
        assert (letter.reason, letter.attempts, letter.status, letter.excerpt) == ("attempts", 3, None, b"")
        assert letter.detail == "why (the last of 3 attempts)"
        result = await world.result()
        assert result == Fault("m1", Code.BAD_GATEWAY, letter.detail, False, WHO, "attempts")
        await world.nothing_left(WORK, DEAD)

    story(test)


def test_a_message_that_kills_its_app_takes_no_other_with_it() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(4):
            world.send(request)
        for asked in list(await one.asked(4)):
            asked.fail(Failure.BROKEN, "killed")
        one.app.asked.clear()
        seen = []
        while one.app.asked or len(seen) < 6:
            asked = await one.next()
            await pass_time(0.5)
            assert one.app.asked == [], "one at a time"
            ident, attempt = asked.headers["Meshq-Message-Id"], asked.headers["Meshq-Attempt"]
            seen.append((ident, attempt))
            if ident == "m0":
                asked.fail(Failure.BROKEN, "killed")
            else:
                asked.ok()
        assert sorted(seen) == [("m0", "1"), ("m0", "2"), ("m0", "3"), ("m1", "1"), ("m2", "1"), ("m3", "1")]
        assert (await world.dead()).id == "m0"
        await world.nothing_left()

    story(test, concurrency=4)


def test_who_breaks_off_by_itself_while_others_go_on_is_to_blame() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(8):
            world.send(request)
        (await one.asked(8))[0].fail(Failure.BROKEN, "the handler raised")
        await until(lambda: len(one.app.asked) == 9)
        assert one.app.asked[8].headers["Meshq-Attempt"] == "2"

    story(test, concurrency=8)


def test_retry_after_is_honoured() -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        asked = await world.one.next()
        asked.answer(HttpResponse(503, [(b"Retry-After", b"77")]))
        await pass_time(76)
        assert world.one.app.asked == []
        await pass_time(2)
        await world.one.asked(1)

    story(test)


def test_4xx_is_dead_at_once_and_says_all_that_is_known() -> None:
    async def test(world: World) -> None:
        one = world.one
        sent = SENT._replace(callback=b"/done")
        world.send(sent)
        (await one.asked(1))[0].answer(HttpResponse(422, [(b"A", b"b")], b"no such customer"))
        died_ms = world.clock.mesh_ms()
        letter = await world.dead()
        assert letter._asdict() == {
            "id": "m1",
            "reason": "rejected",
            "detail": "the app answered 422: the message is wrong",
            "queue": WORK,
            "at_ms": died_ms,
            "instance": WHO,
            "body": encode(sent),
            "status": 422,
            "excerpt": b"no such customer",
            "attempts": 1,
            "sender": "checkout",
            "whole": 0,
        }
        assert await world.result() == Response(
            "m1", 422, [(b"A", b"b")], b"no such customer", WHO, 1, "rejected", b"/done"
        )
        await world.nothing_left(WORK, DEAD)
        assert one.metrics.events["dead_lettered:rejected"] == 1

    story(test)


def test_a_poison_message_is_dead_after_exactly_the_attempts_set() -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        for _ in range(5):
            (await world.one.next()).ok(b"boom", 500)
        letter = await world.dead()
        assert (letter.reason, letter.status, letter.excerpt, letter.attempts) == ("attempts", 500, b"boom", 5)
        await pass_time(3600)
        assert world.one.app.asked == []
        await world.nothing_left(WORK, DEAD)

    story(test, retry=RetryPolicy())


def test_the_sender_of_a_dead_message_is_named_only_if_that_is_proved() -> None:
    async def test(world: World) -> None:
        world.send(SENT._replace(caller="admin", proved_caller="admin"))
        asked = await world.one.next()
        assert asked.headers["Meshq-Caller-Claimed"] == "admin"
        assert "Meshq-Caller" not in asked.headers
        asked.ok(b"", 400)
        assert (await world.dead()).sender == ""

    story(test)


@pytest.mark.parametrize("failure", [Failure.REFUSED, Failure.CANCELLED])
def test_an_app_that_does_not_take_it_burns_no_attempt(failure: Failure) -> None:
    async def test(world: World) -> None:
        one = world.one
        world.send(SENT)
        for _ in range(OFTEN + 5):
            asked = await one.next()
            assert asked.headers["Meshq-Attempt"] == "1"
            assert asked.headers["Meshq-Caller"] == "checkout"
            asked.fail(failure)
            one.work.queues.breaker.succeeded()
        (asked,) = await one.asked(1)
        assert asked.headers["Meshq-Attempt"] == "1"
        asked.ok()
        assert isinstance(await world.result(), Response)
        await world.nothing_left(WORK, DEAD)
        assert one.receiver.refused == (OFTEN + 5 if failure is Failure.REFUSED else 0)
        assert one.metrics.events["given_back:not-ready"] == OFTEN + 5
        assert one.work.queues.consumers[WORK].begun == 0

    story(test)


# --- it does not start -----------------------------------------------------------------------------------------------------------


def test_after_its_deadline_it_is_dead_and_was_not_started() -> None:
    async def test(world: World) -> None:
        deadline = world.clock.mesh_ms() + 5000
        for request in numbered(3, deadline_ms=deadline):
            world.send(request)
        await world.one.asked(2)
        assert world.one.app.asked[0].headers["Meshq-Deadline"] == str(deadline)
        await pass_time((deadline + 1500 - world.clock.mesh_ms()) / 1000)
        world.one.app.asked[0].ok()
        letter = await world.dead()
        assert (letter.id, letter.reason, letter.attempts) == ("m2", "deadline", 0)
        assert letter.detail == "its deadline passed 1.5 s before it could be started"
        await until(lambda: len(world.results) == 2)
        fault = next(result for result in world.results if result.id == "m2")
        assert fault == Fault("m2", Code.DEADLINE, letter.detail, False, WHO, "deadline")
        await world.one.asked(2)

    story(test)


def test_outside_the_selector_it_goes_back_three_times_and_no_attempt_is_burnt() -> None:
    async def test(world: World) -> None:
        world.send(SENT._replace(selector="^2.2"))
        letter = await world.dead()
        assert (letter.reason, letter.attempts) == ("no-such-version", 0)
        assert isinstance(await world.result(), Fault)
        assert [p.exchange for p in world.one.broker.published[:3]] == [topology.DELAY] * 3
        assert world.one.app.asked == []
        world.send(SENT._replace(selector="^2.1"))
        await world.one.asked(1)

    story(test)


def test_what_was_cancelled_is_not_started() -> None:
    async def test(world: World) -> None:
        assert await world.one.store.cancel("orders", "m1")
        world.send(SENT)
        world.send(SENT._replace(id="m2"))
        await world.one.asked(1)
        assert world.one.idents() == ["m2"]
        assert (await world.ready(), world.results) == ((0, 1), [])
        assert not await world.one.store.cancel("orders", "m2"), "it has started"
        assert world.one.metrics.events["cancelled"] == 1

    story(test)


def test_with_the_store_away_it_is_started() -> None:
    async def test(world: World) -> None:
        world.one.store.away = True
        world.send(SENT)
        await world.one.asked(1)

    story(test)


def test_the_store_is_asked_once_for_all_of_one_moment_and_not_of_those_that_nobody_can_cancel() -> None:
    async def test(world: World) -> None:
        world.send(SENT, reply_to="")
        world.send(SENT._replace(id="m2", attempt=2))
        await world.one.asked(2)
        assert world.one.store.asked == 0
        for asked in list(world.one.app.asked):
            asked.ok()
        for request in numbered(8):
            world.send(request)
        await world.one.asked(4)
        assert world.one.store.asked == 1

    story(test)


@pytest.mark.parametrize(
    ("body", "ident", "letter_id", "detail"),
    [
        (b"garbage!!", "m1", "m1", "wire version 103"),
        (b"", "no id / at all", "unknown", "cut off"),
        (encode(Response("m1", 200, [], b"", "")), "m1", "m1", "a Response lies in a queue for requests"),
        (encode(SENT._replace(selector="nonsense")), "m1", "m1", "field s"),
        (encode(SENT) + encode(SENT)[:-1], "m1", "m1", "record at offset"),
    ],
)
def test_what_cannot_be_read_is_dead_with_the_reason(body: bytes, ident: str, letter_id: str, detail: str) -> None:
    async def test(world: World) -> None:
        world.send(SENT, body=body, message_id=ident)
        letter = await world.dead()
        assert (letter.id, letter.reason, letter.queue, letter.body) == (letter_id, "undecodable", WORK, body)
        assert detail in letter.detail
        await world.nothing_left(WORK, DEAD)

    story(test)


LATER = b"\x02" + encode(SENT)[1:]
"""A message as it may look in wire version 2."""


def test_a_message_of_a_later_version_waits_for_an_instance_that_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: World) -> None:
        seen = world.one.metrics.events
        world.send(SENT, body=LATER)
        await until(lambda: seen["later_version"] == 2)
        await world.nothing_left(WORK, DEAD)
        assert not world.one.app.asked
        monkeypatch.setattr(received, "decode", lambda data: decode(b"\x01" + data[1:]))
        (asked,) = await world.one.asked(1)
        asked.ok(status=400)
        assert (await world.dead()).sender == SENDER, "who sent it is as well proved as before"
        assert isinstance(await world.result(), Response)
        await world.nothing_left()

    story(test)


def test_what_nobody_ever_reads_is_dead_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: World) -> None:
        monkeypatch.setattr("meshq_sidecar.inbound.deliveries.LONGEST_MS", 100_000)
        world.send(SENT, body=LATER)
        letter = await world.dead()
        assert (letter.reason, letter.queue, letter.body, letter.id) == ("undecodable", WORK, LATER, "m1")
        assert world.one.metrics.events["later_version"] == 2

    story(test)


def test_what_nobody_reads_costs_the_broker_little() -> None:
    waited = [0]
    while waited[-1] < later.LONGEST_MS:
        waited.append(waited[-1] + 1000 * later.pause(waited[-1]))
    assert [seconds // 1000 for seconds in waited[:6]] == [0, 64, 128, 256, 512, 1024]
    assert len(waited) < 100


def test_what_claims_to_be_of_the_future_is_dead_in_the_end_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where services share a broker user, others can write the record of a message that waits."""

    async def test(world: World) -> None:
        monkeypatch.setattr("meshq_sidecar.inbound.deliveries.LONGEST_MS", 100_000)
        forged = DeadLetter("m1", later.REASON, "", WORK, 2**50, "", LATER)
        world.send(SENT, body=encode(forged))
        assert (await world.dead()).body == LATER

    story(test, user=SENDER)


def test_what_would_be_overtaken_does_not_wait() -> None:
    async def test(world: World) -> None:
        world.one.work.queues.add(Source(topology.key_queue(TOPIC, topology.partition_of("k")), TOPIC, ordered=True))
        world.send(SENT._replace(key="k"), body=LATER)
        assert (await world.dead()).body == LATER

    story(test)


def test_nobody_else_says_who_sent_what_waited() -> None:
    async def test(world: World) -> None:
        forged = DeadLetter("m1", later.REASON, "", WORK, 0, "", encode(SENT._replace(caller="admin")), sender="admin")
        world.send(SENT, body=encode(forged))
        assert "a DeadLetter lies in a queue for requests" in (await world.dead()).detail
        assert not world.one.app.asked

    story(test)


class Foreign:
    """A delivery of another publisher; the embedded broker has none."""

    body, message_id, content_type, user_id = b"raw", "order 7", "text/plain", "legacy"
    redelivered, deliveries, live, priority = False, 0, True, None

    def __init__(self, queue: str = WORK, reply_to: str = "") -> None:
        self.queue = queue
        self.reply_to = reply_to
        self.acks = 0

    def properties(self) -> dict[str, Any]:
        return {"content_type": "text/plain", "headers": {"X": "1", "meshq-caller": "admin"}}

    def ack(self) -> None:
        self.acks += 1

    def requeue(self) -> None:
        raise AssertionError("it was done")


@pytest.mark.parametrize("queue", [WORK, topology.key_queue(TOPIC, 0)])
def test_a_foreign_message_is_posted_to_the_root_and_retried_as_one_of_ours(queue: str) -> None:
    async def test(world: World) -> None:
        one, delivery = world.one, Foreign(queue)
        one.work.queues.add(Source(topology.key_queue(TOPIC, 0), TOPIC, ordered=True))
        consumer = one.work.queues.consumers[queue]
        one.work.deliveries.take(consumer, delivery)
        asked = await one.next()
        assert (asked.request.method, asked.request.target, asked.request.body) == (b"POST", b"/", b"raw")
        headers = asked.headers
        assert len(headers.pop("Meshq-Message-Id")) > 1
        assert headers == {
            "Host": "localhost",
            "Content-Type": "text/plain",
            "X": "1",
            "Meshq-Attempt": "1",
            "Meshq-Topic": "orders.v2",
            "Meshq-Durable": "1",
        }
        asked.ok(b"", 503)
        again = await one.next()
        assert again.headers["Meshq-Attempt"] == "2"
        assert again.request.body == b"raw"
        again.ok()
        await settle()
        assert delivery.acks == 1
        await world.nothing_left(queue)

    story(test)


@pytest.mark.parametrize(("status", "attempts"), [(400, 1), (503, 3)])
def test_a_foreign_message_that_is_dead_is_kept_so_that_it_can_be_brought_back(status: int, attempts: int) -> None:
    async def test(world: World) -> None:
        one, delivery = world.one, Foreign()
        one.work.deliveries.take(one.work.queues.consumers[WORK], delivery)
        for _ in range(attempts):
            (await one.next()).ok(b"", status)
        letter = await world.dead()
        assert letter.attempts == attempts
        (request,) = decode(letter.body)
        assert isinstance(request, Request)
        assert (request.id, request.method, request.target, request.body) == (letter.id, "POST", b"/", b"raw")
        assert (b"Content-Type", b"text/plain") in request.headers
        found = read(encode_dead_letter(letter), DEAD, CONTENT_TYPE, letter.id, "orders", "", {})
        plan = resend(found, None, world.clock.mesh_ms(), False)
        assert isinstance(plan, Resend)
        assert plan.queue == WORK

    story(test)


@pytest.mark.parametrize(("queue", "own_queue"), [("invoices", WORK), (WORK, "")], ids=["a queue", "an exchange"])
def test_what_looks_like_a_record_is_a_plain_message_where_others_may_write(queue: str, own_queue: str) -> None:
    """Otherwise whoever may send an invoice could ask the app for anything."""

    async def test(world: World) -> None:
        one, delivery = world.one, Foreign(queue)
        delivery.content_type = CONTENT_TYPE
        delivery.body = encode(Request("m1", "DELETE", b"/customers", [], None, "", key="k"))
        one.work.queues.add(Source(queue, TOPIC, template=PathTemplate("/invoices"), own_queue=own_queue))
        one.work.deliveries.take(one.work.queues.consumers[queue], delivery)
        asked = await one.next()
        request = asked.request
        assert (request.method, request.target, request.body) == (b"POST", b"/invoices", delivery.body)
        asked.ok(b"", 400)
        (kept,) = decode((await world.dead()).body)
        assert isinstance(kept, Request)
        assert kept.body == delivery.body, "a replay brings back the same"
        await settle()
        assert delivery.acks == 1

    story(test)


def test_a_plain_message_comes_with_the_method_of_its_subscription_at_each_attempt() -> None:
    async def test(world: World) -> None:
        one = world.one
        one.work.queues.add(Source(WORK, TOPIC, template=PathTemplate("/invoices"), method="PUT"))
        world.send(SENT, reply_to="")
        for status in (503, 200):
            asked = await one.next()
            assert (asked.request.method, asked.request.target) == (b"PUT", b"/invoices")
            asked.ok(b"", status)
        await world.nothing_left()

    story(test)


def test_after_a_lost_connection_each_client_without_meshq_gets_its_own_answer() -> None:
    """Also if both ask the same under the same id."""

    async def test(world: World) -> None:
        one = world.one
        one.work.queues.add(Source(WORK, TOPIC, template=PathTemplate("/")))
        for client in ("berlin", "paris"):
            world.send(SENT, reply_to=client)
        both = list(await one.asked(2))
        await one.cut()
        await settle()
        for asked in both:
            asked.ok(asked.headers["Amqp-Reply-To"].encode())
        await settle()
        answers = [(each.key, each.body) for each in one.broker.published]
        assert sorted(answers) == [("berlin", b"berlin"), ("paris", b"paris")]
        await world.nothing_left()

    story(test)


@pytest.mark.parametrize("denied", [False, True])
def test_an_error_that_no_client_waits_for_is_tried_again(denied: bool) -> None:
    """Some publishers set reply_to in every message."""

    async def test(world: World) -> None:
        one = world.one
        if denied:
            one.receiver.denied["gone"] = "no right to write there"
        one.work.queues.add(Source(WORK, TOPIC, template=PathTemplate("/")))
        world.send(SENT, reply_to="gone")
        (await one.next()).ok(b"", 503)
        again = await one.next()
        assert again.headers["Meshq-Attempt"] == "2"
        again.ok()
        await world.nothing_left()
        assert one.settler.idle
        assert one.receiver.local.counts.by_topic()[TOPIC].failed == 1

    story(test)


@pytest.mark.parametrize(
    ("answer", "celery", "says"),
    [
        (HttpResponse(200, [], b"x" * 30_000), False, b"bytes, and the broker takes at most 20000"),
        (HttpResponse(200, [], b"x" * 30_000), True, b'"status": "FAILURE"'),
        (HttpResponse(200, [(b"X", b"x" * 70_000)]), False, b"more than the 65536 bytes of fields"),
    ],
    ids=["body", "result of a task", "fields"],
)
def test_a_client_without_meshq_hears_that_its_answer_is_too_large(
    answer: HttpResponse, celery: bool, says: bytes
) -> None:
    async def test(world: World) -> None:
        one = world.one
        one.work.queues.add(Source(WORK, TOPIC, template=PathTemplate("/"), celery=celery))
        world.send(SENT, reply_to="berlin")
        (await one.next()).answer(answer)
        await world.nothing_left()
        told = one.broker.published[-1]
        assert told.plain is not None
        assert (told.key, told.plain["headers"]["http-status"], says in told.body) == ("berlin", 502, True)

    story(test, largest=20_000)


def test_an_answer_by_direct_reply_to_is_taken_though_the_broker_returns_it() -> None:
    async def test(world: World) -> None:
        one = world.one
        one.work.queues.add(Source(WORK, TOPIC, template=PathTemplate("/")))
        world.send(SENT, reply_to="amq.rabbitmq.reply-to.g1")
        (await one.next()).ok(b"", 503)
        await world.nothing_left()
        assert [each.exchange for each in one.broker.published] == [""]
        assert one.metrics.events["result_unroutable"] == 0
        assert one.receiver.local.counts.by_topic()[TOPIC].errors == 1, "though nothing is tried again"

    story(test)


def test_a_replayed_message_begins_with_what_its_last_attempt_left() -> None:
    """The SDK asks nested calls anew by it."""

    async def test(world: World) -> None:
        one = world.one
        world.send(SENT)
        for left in ("first", "second", "last"):
            asked = await one.next()
            asked.answer(HttpResponse(503, [(b"Meshq-Again", left.encode())]))
        letter = await world.dead()
        found = read(encode_dead_letter(letter), DEAD, CONTENT_TYPE, letter.id, "orders", "", {})
        plan = resend(found, None, world.clock.mesh_ms(), False)
        assert isinstance(plan, Resend)
        world.publish(Publication(plan.exchange, plan.key, plan.body, letter.id, plan.kind, plan.reply_to))
        replayed = (await one.next()).headers
        assert (replayed["Meshq-Attempt"], replayed["Meshq-Again"]) == ("1", "last")

    story(test)


def poisoned(flags: int, table: bytes) -> bytes:
    """The payload of a content header frame with a table of headers, such as a client can publish and a broker passes on."""
    return struct.pack(">HHQHI", 60, 0, 1, flags, len(table)) + table


FAR = b"\x04seenT" + struct.pack(">Q", 2**62)
DEEP = b""
for _ in range(1500):
    DEEP = b"\x01aF" + struct.pack(">I", len(DEEP)) + DEEP
HEADERS, MORE_FLAGS = 1 << 13, 1


class Faulty(AmqpDelivery):
    def properties(self) -> dict[str, Any]:
        raise KeyError("a fault of ours")


@pytest.mark.parametrize("queue", [WORK, topology.call_queue(TOPIC)])
@pytest.mark.parametrize(
    "header",
    [
        poisoned(HEADERS, FAR),
        poisoned(HEADERS, FAR.replace(b"\x04seen", b"\x07x-death")),
        poisoned(HEADERS, DEEP),
        poisoned(HEADERS | MORE_FLAGS, FAR),
        b"",
    ],
    ids=[
        "a time that no calendar has",
        "the same as its way here",
        "tables in tables",
        "flags that go on",
        "a fault of ours",
    ],
)
def test_a_message_that_cannot_be_taken_is_dead_and_holds_no_place(queue: str, header: bytes) -> None:
    async def test(world: World) -> None:
        one, settled = world.one, list[tuple[int, bool]]()

        class Settler:
            live = True

            def settle(self, tag: int, requeue: bool) -> None:
                settled.append((tag, requeue))

        kind = AmqpDelivery if header else Faulty
        delivery = kind(Settler(), queue, 7, False, header or poisoned(HEADERS, b""), b"x", b"meshq.calls", b"")
        if queue == WORK:
            one.work.deliveries.take(one.work.queues.consumers[queue], delivery)
        else:
            one.calls._on_delivery(Source(delivery.queue, TOPIC), delivery)
        letter = await world.dead()
        assert (letter.reason, letter.queue, letter.body) == ("undecodable", queue, b"x")
        assert settled == [(7, False)]
        assert one.app.asked == []

    story(test)


# --- pause, stop -------------------------------------------------------------------------------------------------------------------


def test_a_pause_gives_back_what_has_not_started_and_lets_run_what_runs() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(8):
            world.send(request)
        await one.asked(2)
        one.work.queues.pause()
        one.work.queues.pause()
        assert one.work.queues.consuming == 0
        assert await world.ready() == (6, 2)
        for asked in list(one.app.asked):
            asked.ok()
        await until(lambda: len(world.results) == 2)
        await one.asked(2)
        one.work.queues.resume()
        one.work.queues.resume()
        await one.asked(4)
        assert one.idents() == ["m0", "m1", "m2", "m3"]
        assert {asked.headers["Meshq-Attempt"] for asked in one.app.asked} == {"1"}

    story(test)


def test_a_pause_while_the_store_is_asked_starts_nothing() -> None:
    async def test(world: World) -> None:
        one = world.one
        go_on: list[Any] = []
        start = one.store.start

        async def slow(*args: Any) -> list[bool]:
            await until(lambda: go_on)
            return await start(*args)

        one.store.start = slow
        world.send(SENT)
        assert await world.ready() == (0, 1)
        one.work.queues.pause()
        go_on.append(True)
        await pass_time(1)
        assert (await world.ready(), one.app.asked) == ((1, 0), [])

    story(test)


def test_what_was_on_its_way_at_a_pause_stays_in_its_queue() -> None:
    async def test(world: World) -> None:
        one, deliveries = world.one, list[Delivery]()
        one.work.queues.pause()
        world.send(SENT)
        one.client.subscribe(WORK, 1, deliveries.append)
        await until(lambda: deliveries)
        one.work.deliveries.take(one.work.queues.consumers[WORK], deliveries[0])
        assert not deliveries[0].live
        await pass_time(1)
        assert one.app.asked == []

    story(test)


def test_a_message_that_is_put_back_often_goes_back_as_a_copy() -> None:
    """Before RabbitMQ 4.3 a requeue counts toward the broker's own limit, beyond which the message is dead."""

    async def test(world: World) -> None:
        world.send(SENT, priority=7)
        for _ in range(3 * topology.BACKSTOP_DELIVERIES):
            await until(lambda: world.one.app.asked)
            world.one.work.queues.pause()
            world.one.app.asked.pop().fail(Failure.REFUSED)
            world.one.work.queues.breaker.succeeded()
            await pass_time(1)
            world.one.work.queues.resume()
        asked = await world.one.next()
        assert (asked.headers["Meshq-Attempt"], asked.headers["Meshq-Caller"]) == ("1", "checkout")
        assert {copy.priority for copy in world.one.broker.published} == {7}
        asked.ok()
        assert isinstance(await world.result(), Response)
        await world.nothing_left(WORK, DEAD)

    story(test)


def test_idle_is_told_when_nothing_runs_and_all_is_settled() -> None:
    async def test(world: World) -> None:
        one, told = world.one, list[str]()
        one.work.when_idle(lambda: told.append("at once"))
        assert told == ["at once"]
        one.broker.held[topology.REPLIES] = []
        for request in numbered(3):
            world.send(request)
        await one.asked(2)
        one.work.stop()
        one.work.when_idle(lambda: told.append("later"))
        for asked in list(one.app.asked):
            asked.ok()
        await settle()
        assert told == ["at once"]
        one.broker.tell(topology.REPLIES)
        assert told == ["at once", "later"]
        assert await world.ready() == (1, 0)
        one.work.queues.resume()
        await pass_time(60)
        assert (await world.ready(), len(one.app.asked)) == ((1, 0), 2), "stopped is stopped"

    story(test)


def test_idle_is_told_when_the_last_one_was_put_back() -> None:
    async def test(world: World) -> None:
        told: list[bool] = []
        world.send(SENT)
        (asked,) = await world.one.asked(1)
        world.one.work.stop()
        world.one.work.when_idle(lambda: told.append(True))
        asked.fail(Failure.CANCELLED)
        assert told == [True]
        assert await world.ready() == (1, 0)

    story(test)


def test_a_source_that_is_removed_gives_back_what_has_not_started() -> None:
    async def test(world: World) -> None:
        for request in numbered(4):
            world.send(request)
        await world.one.asked(2)
        world.one.work.queues.remove(WORK)
        world.one.work.queues.remove(WORK)
        assert await world.ready() == (2, 2)
        for asked in list(world.one.app.asked):
            asked.ok(b"", 500)
        await pass_time(2)
        assert await world.ready() == (4, 0), "what it ran is tried again by whoever takes it next"

    story(test)


def test_a_source_that_is_replaced_goes_on_as_the_new_one_says() -> None:
    async def test(world: World) -> None:
        for request in numbered(3):
            world.send(request)
        await world.one.asked(2)
        world.one.work.queues.add(Source(WORK, TOPIC, path=b"/new"))
        for asked in list(world.one.app.asked):
            asked.ok()
        await world.one.asked(3)
        assert [asked.request.target for asked in world.one.app.asked] == [b"/a?b", b"/a?b", b"/new"]

    story(test)


# --- the circuit -------------------------------------------------------------------------------------------------------------------


def test_ten_failures_in_a_row_open_the_circuit_and_one_success_closes_it() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(30):
            world.send(request)
        for _ in range(10):
            assert one.work.queues.consuming == 1
            (await one.next()).ok(b"", 503)
        assert (one.work.queues.breaker.circuit, one.work.queues.consuming) == (Circuit.OPEN, 0)
        assert one.metrics.events["circuit_opened"] == 1
        late = list(one.app.asked)
        one.app.asked.clear()
        assert len(late) == 1, "what was at the app already"
        late[0].ok(b"", 503)
        await pass_time(0.9)
        assert one.app.asked == []
        await pass_time(0.2)
        assert one.work.queues.breaker.circuit is Circuit.HALF_OPEN
        await one.asked(1)
        assert (await world.ready())[1] == 1, "one message is tried"
        (await one.next()).ok(b"", 503)
        assert one.work.queues.breaker.circuit is Circuit.OPEN
        await pass_time(1.9)
        assert one.app.asked == []
        (await one.next()).ok()
        assert (one.work.queues.breaker.circuit, one.work.queues.consuming) == (Circuit.CLOSED, 1)
        await one.asked(2)
        assert (await world.ready())[1] == 8

    story(test, retry=RetryPolicy(50, (100.0,)))


def test_while_the_circuit_is_open_messages_stay_and_results_are_taken() -> None:
    async def test(world: World) -> None:
        one = world.one
        results = topology.results_queue("orders")
        one.work.queues.add(Source(results, TOPIC, results=True))
        for request in numbered(10):
            world.send(request)
        for _ in range(10):
            (await one.next()).ok(b"", 503)
        world.publish(
            Publication(topology.REPLIES, "orders.results", encode(Response("r1", 200, [], b"", "")), "r1", "result")
        )
        world.send(SENT._replace(id="new"))
        await settle()
        assert len(one.receiver.results) == 1
        assert await world.ready() == (1, 0)

    story(test, retry=RetryPolicy(50, (100.0,)))


def test_a_late_success_closes_the_circuit_for_good() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(12):
            world.send(request)
        slow = await one.next()
        for _ in range(10):
            (await one.next()).ok(b"", 503)
        assert one.work.queues.breaker.circuit is Circuit.OPEN
        slow.ok()
        assert one.work.queues.breaker.circuit is Circuit.CLOSED
        await pass_time(2)
        assert one.work.queues.breaker.circuit is Circuit.CLOSED
        (await one.next()).ok(b"", 503)
        assert one.work.queues.breaker.circuit is Circuit.CLOSED

    story(test, retry=RetryPolicy(50, (100.0,)))


def test_a_pause_and_the_circuit_do_not_open_each_others_door() -> None:
    async def test(world: World) -> None:
        one = world.one
        for request in numbered(12):
            world.send(request)
        for _ in range(10):
            (await one.next()).ok(b"", 503)
        one.work.queues.pause()
        one.work.queues.resume()
        assert one.work.queues.consuming == 0, "the circuit is open"
        one.work.queues.pause()
        await pass_time(2)
        assert one.work.queues.consuming == 0, "it is paused"
        one.work.queues.resume()
        assert (one.work.queues.breaker.circuit, one.work.queues.consuming) == (Circuit.HALF_OPEN, 1)

    story(test, retry=RetryPolicy(50, (100.0,)))


def test_half_open_one_message_is_tried_whatever_queues_there_are() -> None:
    async def test(world: World) -> None:
        one, event = world.one, "payments.settled.v1"
        queues = [WORK]
        for name in ("a", "b"):
            await one.client.declare(topology.subscription(TOPIC, name, event))
            queues.append(topology.subscription_queue(TOPIC, name))
            one.work.queues.add(Source(queues[-1], TOPIC, path=b"/on", reader=name))
        for number in range(12):
            world.send(SENT._replace(id=f"m{number}"))
        for _ in range(10):
            (await one.next()).ok(b"", 503)
        for asked in list(one.app.asked):
            asked.ok(b"", 503)
        one.app.asked.clear()
        for number in range(3):
            emitted = SENT._replace(id=f"e{number}", event=event)
            world.publish(Publication(topology.EVENTS, topology.event_key(event), encode(emitted), emitted.id, "event"))
        for _ in range(2):
            await until(lambda: one.work.queues.breaker.circuit is Circuit.HALF_OPEN)
            await one.asked(1)
            await pass_time(5)
            await one.asked(1)
            assert [(await world.ready(queue))[1] for queue in queues] == [1, 1, 1]
            (await one.next()).ok(b"", 503)
            assert (one.work.queues.breaker.circuit, one.work.queues.consuming) == (Circuit.OPEN, 0)
            assert [(await world.ready(queue))[1] for queue in queues] == [0, 0, 0]
        (await one.next()).ok()
        assert one.work.queues.breaker.circuit is Circuit.CLOSED
        await until(lambda: len(one.app.asked) == 2)
        for _ in range(6):
            (await one.next()).ok()
        await settle()

    story(test, retry=RetryPolicy(50, (100.0,)))


# --- the connection is lost ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outcome", "exchange"),
    [
        (HttpResponse(200, []), topology.REPLIES),
        (HttpResponse(500, []), topology.DELAY),
        (HttpResponse(400, []), topology.DEAD),
        (Failed(Failure.BROKEN, "why"), topology.DELAY),
    ],
)
def test_lost_before_the_confirm_it_is_not_handled_again_here(outcome: HttpResponse | Failed, exchange: str) -> None:
    async def test(world: World) -> None:
        one = world.one
        one.broker.held[exchange] = []
        world.send(SENT)
        (await one.next()).answer(outcome)
        assert await world.ready() == (0, 1)
        await one.cut()
        assert (await world.ready(), one.app.asked) == ((0, 1), [])
        one.broker.tell(exchange)
        await world.nothing_left()
        assert one.app.asked == []
        assert one.metrics.events["redelivered"] == 1

    story(test)


@pytest.mark.parametrize("status", [200, 500, 400])
def test_settled_while_there_is_no_connection_it_is_not_handled_again_here(status: int) -> None:
    async def test(world: World) -> None:
        one = world.one
        world.send(SENT)
        asked = await one.next()
        one.client.drop("cut by the test")
        asked.ok(b"", status)
        await pass_time(3)
        assert not one.settler.idle
        await one.client.open()
        await until(lambda: one.settler.idle)
        await pass_time(0.5)
        await world.nothing_left()
        assert (await world.ready(DEAD))[0] == (status == 400)
        if status == 500:
            assert (await one.next()).headers["Meshq-Attempt"] == "2"
        else:
            assert (await world.result()).id == "m1"
        assert one.app.asked == []

    story(test)


def test_an_event_that_was_handled_while_there_was_no_connection_is_not_handled_again_here() -> None:
    async def test(world: World) -> None:
        world.send(SENT, reply_to="")
        asked = await world.one.next()
        world.one.client.drop("cut by the test")
        asked.ok()
        assert world.one.settler.idle
        await world.one.client.open()
        await world.nothing_left()
        assert world.one.app.asked == []

    story(test)


def test_what_still_runs_when_it_comes_again_runs_once() -> None:
    async def test(world: World) -> None:
        world.send(SENT)
        (asked,) = await world.one.asked(1)
        await world.one.cut()
        assert await world.ready() == (0, 1)
        asked.ok()
        assert isinstance(await world.result(), Response)
        await world.nothing_left()
        await world.one.asked(1)

    story(test)


def test_what_waited_when_the_connection_was_lost_starts_once_in_its_order() -> None:
    async def test(world: World) -> None:
        for request in numbered(6):
            world.send(request)
        await world.one.asked(2)
        await world.one.cut()
        await settle()
        for _ in range(6):
            (await world.one.next()).ok()
            await settle()
        await until(lambda: len(world.results) == 6)
        assert [result.id for result in world.results] == [f"m{n}" for n in range(6)]
        await world.nothing_left()
        assert world.one.app.asked == []

    story(test)


def test_what_waits_for_room_and_is_not_ours_any_more_is_not_started() -> None:
    async def test(world: World) -> None:
        for request in numbered(4):
            world.send(request)
        first, second = list(await world.one.asked(2))
        world.one.client.drop("cut by the test")
        two = world.instance(OTHER)
        await two.open()
        await two.asked(2)
        first.ok()
        second.ok()
        await pass_time(1)
        assert world.one.idents() == ["m0", "m1"]
        for asked in list(two.app.asked):
            asked.ok()
        await two.asked(4)

    story(test)


def test_a_senders_repetition_is_another_message() -> None:
    """It has the id of the first, which must keep its own delivery."""

    async def test(world: World) -> None:
        one, two = world.one, world.instance(OTHER)
        world.send(SENT)
        await one.asked(1)
        one.work.queues.pause()
        world.send(SENT)
        await two.open()
        await two.asked(1)
        two.client.drop("killed by the test")
        one.work.queues.resume()
        first, second = list(await one.asked(2))
        assert await world.ready() == (0, 2)
        first.ok()
        second.ok()
        await world.nothing_left()
        assert one.work.in_flight == 0

    story(test)


# --- packs ---------------------------------------------------------------------------------------------------------------------


def test_a_pack_is_acknowledged_once_all_of_it_is_done() -> None:
    async def test(world: World) -> None:
        world.send(*numbered(3))
        first, second = list(await world.one.asked(2))
        second.ok(b"", 400)
        third = list(await world.one.asked(3))[2]
        first.ok()
        assert (await world.dead()).id == "m1"
        assert await world.ready() == (0, 1)
        third.ok()
        await until(lambda: len(world.results) == 3)
        await world.nothing_left()

    story(test)


def test_of_a_pack_only_what_was_not_done_comes_again() -> None:
    async def test(world: World) -> None:
        world.send(*numbered(3))
        first, second = list(await world.one.asked(2))
        first.ok()
        second.fail(Failure.REFUSED)
        third, again = list(await world.one.asked(4))[2:]
        third.ok()
        assert (again.headers["Meshq-Message-Id"], again.headers["Meshq-Attempt"]) == ("m1", "1")
        again.ok()
        await until(lambda: len(world.results) == 3)
        await world.nothing_left()

    story(test)

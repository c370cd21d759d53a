"""The receiver's side of the route policy: who may call, and how often a message is tried. It counts from the next message on."""

from typing import Any

import pytest

from meshq.core import topology
from meshq.core.errors import Code
from meshq.core.http import Failure
from meshq.core.instances import Snapshot
from meshq.core.message import Fault, Request, encode
from meshq.core.names import OPERATOR
from meshq.core.policy import Policy, RetryPolicy
from meshq.ports import Publication
from meshq_sidecar.inbound.received import Origin, OwnPolicy, Source, sender_of
from tests.support.fakes.doubles import Pictured, settle
from tests.support.rigs.durable import DEAD, SENDER, WORK, World, story
from tests.support.rigs.receiver import RETRY, TOPIC
from tests.support.virtual_time import pass_time, until
from tests.unit.sidecar.inbound import test_request_reply as test_inbound_waited
from tests.unit.sidecar.inbound.test_durable import LATER, Foreign

SENT = Request("m1", "POST", b"/a", [], b"x", SENDER, accepted_ms=1)
WAITED = SENT._replace(accepted_ms=None)


def allows(*services: str) -> Policy:
    return Policy("orders", allow=frozenset(services))


def own(policy: Policy | None, *, proves: bool = True) -> OwnPolicy:
    known = Snapshot(1, {}, policies={} if policy is None else {"orders": policy})
    return OwnPolicy("orders", Pictured(known), RETRY, proves=proves)


# --- by itself ------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sender", "proves", "allowed"),
    [
        (Origin("shop", True), True, True),
        (Origin("shop", True), False, True),
        (Origin("admin", True), True, False),
        (Origin("admin", True), False, False),
        (Origin("shop", False), True, False),
        (Origin("shop", False), False, True),
        (Origin("admin", False), False, False),
        (Origin("", False), False, False),
    ],
)
def test_who_may_call(sender: Origin, proves: bool, allowed: bool) -> None:
    problem = own(allows("shop", "gateway"), proves=proves).refusal(sender)
    assert (problem is None) == allowed
    assert problem is None or problem.code is Code.DENIED


@pytest.mark.parametrize("policy", [None, Policy("orders")])
def test_without_a_list_all_may(policy: Policy | None) -> None:
    assert own(policy).refusal(Origin("", False)) is None


def test_an_empty_list_lets_nobody_call() -> None:
    assert own(allows(), proves=False).refusal(Origin("shop", True)) is not None


@pytest.mark.parametrize(
    ("policy", "retry"),
    [(None, RETRY), (Policy("orders"), RETRY), (Policy("orders", retry=RetryPolicy(7)), RetryPolicy(7))],
)
def test_how_often_it_is_tried(policy: Policy | None, retry: RetryPolicy) -> None:
    assert own(policy).retry == retry


@pytest.mark.parametrize(
    ("user", "proves", "sender"),
    [
        ("orders", True, Origin("shop", True)),
        (OPERATOR, True, Origin("shop", True)),
        (OPERATOR, False, Origin("claimed", False)),
        ("other", True, Origin("claimed", False)),
    ],
)
def test_whose_word_counts_for_who_sent_it_first(user: str, proves: bool, sender: Origin) -> None:
    request = SENT._replace(caller="claimed", proved_caller="shop")
    assert sender_of(request, user, "orders", proves) == sender


# --- durable messages -------------------------------------------------------------------------------------------------------------


def test_a_durable_call_of_one_that_is_not_allowed_is_dead() -> None:
    async def test(world: World) -> None:
        world.one.receiver.policy = allows("shop")
        world.send(SENT)
        letter = await world.dead()
        assert (letter.reason, letter.sender, letter.attempts) == ("denied", SENDER, 0)
        assert letter.detail == "the route policy of orders does not allow calls of checkout"
        assert await world.result() == Fault("m1", Code.DENIED, letter.detail, False, "orders/2.1.0/i-1", "denied")
        await world.nothing_left(WORK, DEAD)
        assert world.one.app.asked == []
        assert world.one.metrics.events["dead_lettered:denied"] == 1

    story(test)


def test_a_message_that_nobody_can_read_yet_waits_only_if_its_publisher_is_allowed() -> None:
    async def test(world: World) -> None:
        seen = world.one.metrics.events
        world.one.receiver.policy = allows(SENDER)
        world.send(SENT, body=LATER)
        await until(lambda: seen["later_version"] == 2)
        world.one.receiver.policy = allows("shop")
        assert "does not allow calls of checkout" in (await world.dead()).detail
        assert seen["later_version"] == 2
        await world.nothing_left()

    story(test)


def test_who_may_send_what_nobody_can_read_yet() -> None:
    policy = own(allows("shop"))
    assert [user for user in ("shop", "orders", OPERATOR, "admin", "") if policy.refusal_unread(user)] == ["admin", ""]
    assert own(allows("shop"), proves=False).refusal_unread("all") is None


@pytest.mark.parametrize(("user", "reason"), [("orders", "denied"), ("all", "")])
def test_a_claim_has_to_do_where_nothing_is_proved_and_only_there(user: str, reason: str) -> None:
    async def test(world: World) -> None:
        world.one.receiver.policy = allows("shop")
        world.send(SENT._replace(caller="shop"))
        if reason:
            letter = await world.dead()
            assert (letter.reason, letter.sender) == (reason, "")
            assert "does not prove that this one comes from shop" in letter.detail
        else:
            (await world.one.next()).ok()

    story(test, user=user)


def test_one_that_is_allowed_stays_so_through_its_retries_and_a_change_counts_at_once() -> None:
    async def test(world: World) -> None:
        world.one.receiver.policy = allows(SENDER)
        world.send(SENT)
        (await world.one.next()).ok(b"", 500)
        asked = await world.one.next()
        assert asked.headers["Meshq-Attempt"] == "2"
        world.one.receiver.policy = allows("shop")
        asked.ok(b"", 500)
        assert (await world.dead()).reason == "denied"

    story(test)


def test_of_an_ordered_queue_too_and_its_key_goes_on() -> None:
    async def test(world: World) -> None:
        queue = topology.key_queue(TOPIC, topology.partition_of("k"))
        world.one.work.queues.add(Source(queue, TOPIC, ordered=True))
        world.one.receiver.policy = allows(SENDER)
        world.send(SENT._replace(key="k"))
        asked = await world.one.next()
        world.one.receiver.policy = allows()
        world.send(SENT._replace(id="m2", key="k"))
        world.send(SENT._replace(id="m3", key="k"))
        asked.ok()
        assert [(await world.dead()).id, (await world.dead()).id] == ["m2", "m3"]
        world.one.receiver.policy = None
        world.send(SENT._replace(id="m4", key="k"))
        assert (await world.one.next()).headers["Meshq-Message-Id"] == "m4"

    story(test)


def test_an_event_is_no_call_but_a_call_does_not_become_one_by_saying_so() -> None:
    async def test(world: World) -> None:
        event = "payments.settled.v1"
        await world.one.client.declare(topology.subscription(TOPIC, "settled", event))
        world.one.work.queues.add(
            Source(topology.subscription_queue(TOPIC, "settled"), TOPIC, path=b"/on", reader="settled")
        )
        world.one.receiver.policy = allows("shop")
        emitted = SENT._replace(id="e1", event=event)
        world.publish(Publication(topology.EVENTS, topology.event_key(event), encode(emitted), "e1", "event"))
        (await world.one.next()).ok()
        world.send(SENT._replace(event=event))
        assert (await world.dead()).reason == "undecodable"
        assert world.one.app.asked == []

    story(test)


def test_a_foreign_message_has_no_sender_that_could_be_allowed_and_is_kept_so_that_it_can_be_brought_back() -> None:
    async def test(world: World) -> None:
        one, delivery = world.one, Foreign()
        one.receiver.policy = allows("legacy")
        one.work.deliveries.take(one.work.queues.consumers[WORK], delivery)
        letter = await world.dead()
        assert (letter.reason, letter.sender) == ("denied", "")

    story(test)


@pytest.mark.parametrize(("attempts", "delays"), [(2, (7.0,)), (5, (0.0, 0.0))])
def test_the_policy_says_how_often_a_durable_message_is_tried_and_when(attempts: int, delays: Any) -> None:
    async def test(world: World) -> None:
        world.one.receiver.policy = Policy("orders", retry=RetryPolicy(attempts, delays))
        world.send(SENT)
        for attempt in range(attempts):
            if attempt:
                await pass_time(max(0.0, delays[0] - 0.1))
                assert not delays[0] or world.one.app.asked == []
            (await world.one.next()).ok(b"", 500)
        letter = await world.dead()
        assert (letter.reason, letter.attempts) == ("attempts", attempts)

    story(test)


def test_an_operators_replay_counts_as_its_first_senders() -> None:
    async def test(world: World) -> None:
        operator = world.hub.connect(OPERATOR)
        await operator.open()
        world.one.receiver.policy = allows(SENDER)
        replay = SENT._replace(proved_caller=SENDER, replays=1)
        world.publish = lambda publication: operator.publish(publication, lambda fate: None)  # type: ignore[method-assign]
        world.send(replay)
        asked = await world.one.next()
        assert asked.headers["Meshq-Caller"] == SENDER
        asked.ok(b"", 500)
        again = await world.one.next()
        assert (again.headers["Meshq-Caller"], again.headers["Meshq-Attempt"]) == (SENDER, "2")
        again.ok()
        world.send(replay._replace(id="m2", proved_caller=""))
        assert (await world.dead()).reason == "denied", (
            "of an operator's own calls nothing else is believed than of others'"
        )
        world.send(SENT._replace(id="m3", caller=OPERATOR))
        assert (await world.dead()).id == "m3"
        world.one.receiver.policy = allows(OPERATOR)
        world.send(SENT._replace(id="m4", caller=OPERATOR))
        assert (await world.one.next()).headers["Meshq-Caller"] == OPERATOR

    story(test)


# --- waited calls -------------------------------------------------------------------------------------------------------------------


def test_a_waited_call_of_one_that_is_not_allowed_is_answered_at_once() -> None:
    async def test(world: test_inbound_waited.World) -> None:
        for number in range(2):
            world.send(WAITED._replace(id=f"a{number}"))
        await world.asked(2)
        world.receiver.policy = allows("shop")
        world.send(WAITED)
        fault = await world.reply()
        assert isinstance(fault, Fault)
        assert (fault.id, fault.code, fault.retryable) == ("m1", Code.DENIED, False)
        await world.asked(2)
        world.receiver.policy = allows("checkout")
        world.app.asked[0].ok()
        world.send(WAITED._replace(id="m2"))
        await world.asked(3)

    test_inbound_waited.run(test)


@pytest.mark.parametrize(("users", "reason"), [("orders", "denied"), ("all", "")])
def test_a_claim_of_a_waited_call_counts_where_nothing_is_proved(users: str, reason: str) -> None:
    async def test(world: test_inbound_waited.World) -> None:
        world.receiver.policy = allows("shop")
        world.send(WAITED._replace(caller="shop"))
        if reason:  # the answers of shop do not go to the queue of another
            assert (await world.dead()).reason == reason
            assert await world.ready() == (0, 0)
        else:
            await world.asked(1)

    test_inbound_waited.run(test, users=users)


def test_what_may_have_been_started_before_the_change_is_not_said_to_have_been_refused() -> None:
    async def test(world: test_inbound_waited.World) -> None:
        world.receiver.policy = allows("shop")
        await test_inbound_waited.lose_one(world, test_inbound_waited.POST)
        fault = await world.reply()
        assert isinstance(fault, Fault)
        assert fault.code is Code.BAD_GATEWAY

    test_inbound_waited.run(test)


def test_a_waited_call_with_an_ordering_key_is_refused_too() -> None:
    async def test(world: World) -> None:
        queue = topology.key_queue(TOPIC, topology.partition_of("k"))
        world.one.work.queues.add(Source(queue, TOPIC, ordered=True))
        world.one.receiver.policy = allows("shop")
        world.send(WAITED._replace(key="k"))
        fault = await world.result()
        assert isinstance(fault, Fault)
        assert fault.code is Code.DENIED
        world.one.receiver.policy = None
        world.send(WAITED._replace(id="m2", key="k"))
        await world.one.next()

    story(test)


def test_the_policy_says_how_often_a_waited_call_is_tried() -> None:
    async def test(world: test_inbound_waited.World) -> None:
        world.receiver.policy = Policy("orders", retry=RetryPolicy(2))
        world.send(test_inbound_waited.GET)
        for attempt in (1, 2):
            await world.asked(attempt)
            world.app.asked[attempt - 1].fail(Failure.BROKEN)
        assert isinstance(await world.reply(), Fault)
        await settle()
        await world.asked(2)

    test_inbound_waited.run(test)


def test_one_that_nobody_waits_for_and_may_not_be_made_is_dead() -> None:
    async def test(world: test_inbound_waited.World) -> None:
        world.receiver.policy = allows("shop")
        world.send(WAITED, reply_to="")
        letter = await world.dead()
        assert (letter.reason, letter.sender) == ("denied", "checkout")

    test_inbound_waited.run(test)


@pytest.mark.parametrize(
    ("sender", "reply_to", "answered"),
    [
        ("shop", "shop.results", True),
        ("shop", "shop.one.a1", True),
        ("shop", "billing.results", False),
        ("shop", "x" * 255, False),
        ("shop", "", False),
        ("", "x" * 255, False),
        ("", "billing.results", False),
    ],
)
def test_an_answer_goes_to_its_sender_or_to_nobody(sender: str, reply_to: str, answered: bool) -> None:
    """Also to none who gives no name: what the broker refuses there costs the channel of all answers."""
    assert Origin(sender, False).own(reply_to) == (reply_to if answered else "")

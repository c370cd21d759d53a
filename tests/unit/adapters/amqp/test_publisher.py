"""What the publisher makes of a broker's answers, played by a script: refusals, silence, confirms of many at once, blocks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pika
import pika.frame
import pytest
from pika import spec

from meshq.adapters.amqp import publisher as amqp_publisher
from meshq.adapters.amqp.channel import ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.publisher import (
    JUST,
    LEAST,
    MOST_ON_TRIAL,
    SETTLING,
    WINDOW_MESSAGES,
    Outside,
    Publisher,
)
from meshq.core.protocol.topology import CALLS, DEAD, REPLIES
from meshq.interfaces import Publication, Published
from tests.support.fakes.amqp_server import Broker

SECONDS = 60
PLAIN, CONFIRMED, THIRD = 1, 2, 3
"""The channels, in the order in which the publisher opens them."""


@pytest.fixture(autouse=True)
def _look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp_publisher, "LOOK_EVERY", 0.01)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def mesh_ms(self) -> int:
        return int(self.now * 1000)

    def learn(self, mesh_ms: int) -> None: ...

    synchronised = False


class ConnectedPublisher:
    """A publisher on a connection to a scripted broker."""

    def __init__(
        self,
        connection: FastConnection,
        broker: Broker,
        publisher: Publisher,
        clock: Clock,
        unroutable: list[str],
        unconfirmed: list[str],
        session: Any,
    ) -> None:
        self.connection = connection
        self.broker = broker
        self.publisher = publisher
        self.clock = clock
        self.unroutable = unroutable
        self.unconfirmed = unconfirmed
        self.session: asyncio.Task[None] = session
        self.fates: list[tuple[str, Published]] = []
        self._told = asyncio.Event()

    def publish(self, key: str, body: bytes = b"x") -> None:
        self.publisher.publish(Publication(CALLS, key, body, key, "call"), partial(self.tell, key))

    def tell(self, key: str, fate: Published) -> None:
        self.fates.append((key, fate))
        self._told.set()

    async def way(self, key: str) -> int:
        """Publish one more, and see over which channel it comes."""
        count = len(self.broker.published)
        self.publish(key)
        await self.broker.count(count + 1)
        return self.broker.published[-1][0]

    async def until_way(self, key: str, channel: int) -> None:
        async with asyncio.timeout(SECONDS):
            while await self.way(key) != channel:
                pass

    async def told(self, number: int) -> list[tuple[str, Published]]:
        async with asyncio.timeout(SECONDS):
            while len(self.fates) < number:
                self._told.clear()
                await self._told.wait()
        return self.fates

    async def lost(self) -> ChannelLost:
        async with asyncio.timeout(SECONDS):
            await asyncio.wait((self.session,))
        error = self.session.exception()
        assert isinstance(error, ChannelLost)
        return error


@asynccontextmanager
async def stage() -> AsyncIterator[ConnectedPublisher]:
    loop = asyncio.get_running_loop()
    brokers: list[Broker] = []

    def accept() -> Broker:
        brokers.append(Broker())
        return brokers[-1]

    server = await loop.create_server(accept, "127.0.0.1", 0)
    parameters = pika.ConnectionParameters("127.0.0.1", server.sockets[0].getsockname()[1])
    connection = await FastConnection.open(parameters)
    clock, unroutable, unconfirmed, ready = Clock(), list[str](), list[str](), asyncio.Event()
    publisher = Publisher("orders", "orders-1", clock, unroutable.append, unconfirmed.append)
    assert not publisher.able
    try:
        async with asyncio.timeout(SECONDS):
            session = loop.create_task(publisher.session(connection, ready.set))
            await ready.wait()
        yield ConnectedPublisher(connection, brokers[0], publisher, clock, unroutable, unconfirmed, session)
    finally:
        if connection.is_open:
            connection.close()
        async with asyncio.timeout(SECONDS):
            await connection.closed
            await asyncio.wait((session,))
        server.close()
        await server.wait_closed()


def run(test: Callable[[ConnectedPublisher], Awaitable[None]]) -> None:
    async def body() -> None:
        async with stage() as found:
            await test(found)

    asyncio.run(body())


# --- confirms ---------------------------------------------------------------------------------------------------------------


def test_confirms_and_refusals_reach_whom_they_are_about() -> None:
    async def test(at: ConnectedPublisher) -> None:
        for key in "abc":
            at.publish(key)
        assert await at.broker.count(3) == [(CONFIRMED, "a"), (CONFIRMED, "b"), (CONFIRMED, "c")]
        at.broker.say(CONFIRMED, spec.Basic.Ack(2))
        at.broker.say(CONFIRMED, spec.Basic.Nack(1, False, False))
        at.broker.say(CONFIRMED, spec.Basic.Ack(3))
        assert await at.told(3) == [
            ("b", Published.CONFIRMED),
            ("a", Published.REFUSED),
            ("c", Published.CONFIRMED),
        ]

    run(test)


def test_one_confirm_may_be_about_many() -> None:
    async def test(at: ConnectedPublisher) -> None:
        for key in "abcdefg":
            at.publish(key)
        await at.broker.count(7)
        at.broker.say(CONFIRMED, spec.Basic.Ack(2))
        at.broker.say(CONFIRMED, spec.Basic.Ack(4, True))
        at.broker.say(CONFIRMED, spec.Basic.Nack(6, True, False))
        at.broker.say(CONFIRMED, spec.Basic.Ack(4, True))  # again: nothing is left of it
        at.broker.say(CONFIRMED, spec.Basic.Ack(7))
        fates = await at.told(7)
        assert fates == [
            ("b", Published.CONFIRMED),
            *[(key, Published.CONFIRMED) for key in "acd"],
            *[(key, Published.REFUSED) for key in "ef"],
            ("g", Published.CONFIRMED),
        ]

    run(test)


def test_a_confirm_takes_time_for_what_it_is_about_and_not_for_all_before() -> None:
    """Single confirms by the million may come before the first that is about many."""

    async def test(at: ConnectedPublisher) -> None:
        at.publish("a")
        await at.broker.count(1)
        at.broker.say(CONFIRMED, spec.Basic.Ack(10**12, True))
        assert await at.told(1) == [("a", Published.CONFIRMED)]

    run(test)


def test_what_comes_back_is_unroutable_though_it_is_confirmed_after_that() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("a")
        at.publish("b")
        await at.broker.count(2)
        at.broker.send_back(CONFIRMED, "b")
        at.broker.say(CONFIRMED, spec.Basic.Ack(2, True))
        assert await at.told(2) == [("a", Published.CONFIRMED), ("b", Published.UNROUTABLE)]

    run(test)


def test_of_two_messages_with_one_id_the_one_that_came_back_is_unroutable() -> None:
    """A message's dead letter and the result that tells its sender so have one id, and may be in the window together."""

    async def test(at: ConnectedPublisher) -> None:
        for exchange, key in ((DEAD, "orders.dead"), (REPLIES, "shop.results"), (REPLIES, "shop.results")):
            at.publisher.publish(Publication(exchange, key, b"x", "m1", "x"), partial(at.tell, key))
        await at.broker.count(3)
        for _ in range(2):
            at.broker.send_back(CONFIRMED, "m1", REPLIES, "shop.results")
        at.broker.say(CONFIRMED, spec.Basic.Ack(3, True))
        results = [("shop.results", Published.UNROUTABLE)] * 2
        assert await at.told(3) == [("orders.dead", Published.CONFIRMED), *results]

    run(test)


def test_a_callback_that_fails_takes_no_other_with_it() -> None:
    async def test(at: ConnectedPublisher) -> None:
        def fail(_: Published) -> None:
            raise RuntimeError("a caller's own fault")

        at.publisher.publish(Publication(CALLS, "a", b"", "a", "call"), fail)
        at.publish("b")
        await at.broker.count(2)
        at.broker.say(CONFIRMED, spec.Basic.Ack(2, True))
        assert await at.told(1) == [("b", Published.CONFIRMED)]

    run(test)


# --- the bounds ---------------------------------------------------------------------------------------------------------------


def test_the_window_is_bounded_in_messages_and_in_bytes() -> None:
    async def test(at: ConnectedPublisher) -> None:
        for n in range(WINDOW_MESSAGES):
            at.publish(f"m{n}")
        assert at.fates == []
        at.publish("one more")
        assert at.fates == [("one more", Published.FULL)]
        await at.broker.count(WINDOW_MESSAGES)
        at.broker.say(CONFIRMED, spec.Basic.Ack(WINDOW_MESSAGES, True))
        await at.told(WINDOW_MESSAGES + 1)

        at.fates.clear()
        large = bytes(amqp_publisher.WINDOW_BYTES - 10)
        at.publish("large", large)
        assert at.fates == []
        at.publish("too much", bytes(11))
        assert at.fates == [("too much", Published.FULL)]

    run(test)


def test_a_blocked_publisher_takes_nothing_and_keeps_what_it_sent() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("before")
        await at.broker.count(1)
        at.publisher.blocked = True
        assert not at.publisher.able
        at.publish("meanwhile")
        assert at.fates == [("meanwhile", Published.AWAY)]
        assert not at.publisher.send(Publication(CALLS, "call", b"", "c", "call"))
        at.clock.now += 600
        at.publisher._check_confirms()  # it is the broker that does not read: nothing has gone dumb
        at.publisher.blocked = False
        at.publisher._check_confirms()
        at.broker.say(CONFIRMED, spec.Basic.Ack(1))
        assert (await at.told(2))[1] == ("before", Published.CONFIRMED)

    run(test)


# --- the end --------------------------------------------------------------------------------------------------------------------


def test_what_is_not_confirmed_for_too_long_is_unknown_and_the_rest_goes_on() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("dumb")
        at.clock.now += LEAST
        at.publish("late")
        await at.broker.count(2)
        at.clock.now += 0.1
        assert await at.told(1) == [("dumb", Published.UNKNOWN)]
        at.broker.say(CONFIRMED, spec.Basic.Ack(2, True))
        assert (await at.told(2))[1:] == [("late", Published.CONFIRMED)]

    run(test)


def test_a_broker_that_confirms_late_is_waited_for() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("a")
        at.publish("b")
        await at.broker.count(2)
        at.clock.now += LEAST - 0.5
        at.broker.say(CONFIRMED, spec.Basic.Ack(1))
        await at.told(1)
        at.clock.now += 2 * LEAST
        at.publisher._check_confirms()  # in vain, were it not for the confirm that came late
        at.broker.say(CONFIRMED, spec.Basic.Ack(2))
        assert (await at.told(2))[1] == ("b", Published.CONFIRMED)

    run(test)


def test_after_a_block_the_broker_has_its_time_again() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("a")
        await at.broker.count(1)
        at.publisher.blocked = True
        at.clock.now += 600
        at.publisher.blocked = False
        at.publisher._check_confirms()
        assert at.fates == []
        at.clock.now += LEAST + 0.1
        assert await at.told(1) == [("a", Published.UNKNOWN)]

    run(test)


def test_a_channel_that_the_broker_closes_leaves_what_is_on_it_unknown() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("a")
        at.publish("b")
        await at.broker.count(2)
        at.broker.say(CONFIRMED, spec.Basic.Ack(1))
        at.broker.say(CONFIRMED, spec.Channel.Close(403, "ACCESS_REFUSED", 60, 40))
        lost = await at.lost()
        assert (lost.code, lost.text) == (403, "ACCESS_REFUSED")
        assert at.fates == [("a", Published.CONFIRMED), ("b", Published.UNKNOWN)]
        await at.publisher.settled(SECONDS)

    run(test)


@pytest.mark.parametrize("closed", [PLAIN, CONFIRMED])
def test_nothing_more_is_written_once_the_broker_closed_a_channel(closed: int) -> None:
    """Not even by a callback of what came with the same bytes: the broker would close the whole connection for it."""

    async def test(at: ConnectedPublisher) -> None:
        sent: list[bool] = []
        reply = Publication(REPLIES, "shop.results", b"x", "r", "reply")
        at.publisher.publish(
            Publication(CALLS, "a", b"x", "a", "call"), lambda _: sent.append(at.publisher.send(reply))
        )
        await at.broker.count(1)
        frames = [(closed, spec.Channel.Close(403, "ACCESS_REFUSED", 60, 40)), (CONFIRMED, spec.Basic.Ack(1))]
        at.broker.say_together(frames)
        assert (await at.lost()).code == 403
        assert sent == [False]

    run(test)


# --- channels that fail -----------------------------------------------------------------------------------------------------------


def test_a_place_that_is_refused_gets_a_new_channel_and_all_follow_when_that_is_confirmed() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("before")
        assert await at.way("ill") == CONFIRMED
        at.broker.say(CONFIRMED, spec.Basic.Nack(2, False, False))
        assert await at.told(1) == [("ill", Published.REFUSED)]
        await at.until_way("ill", THIRD)
        assert await at.way("well") == CONFIRMED
        at.broker.say(THIRD, spec.Basic.Ack(1))
        await at.until_way("well", THIRD)
        # What is on its way on the old one is confirmed there, and then the broker has it back.
        at.broker.say(CONFIRMED, spec.Basic.Ack(1000, True))
        await at.broker.until(lambda: CONFIRMED in at.broker.closed)
        assert ("before", Published.CONFIRMED) in at.fates
        assert [fate for _, fate in at.fates].count(Published.REFUSED) == 1

    run(test)


def test_a_place_without_a_word_gets_a_channel_that_takes_few_and_the_others_go_on() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.publish("ill")
        await at.broker.count(1)
        at.clock.now += LEAST + 0.1
        assert await at.told(1) == [("ill", Published.UNKNOWN)]
        await at.until_way("ill", THIRD)
        at.fates.clear()
        for _ in range(MOST_ON_TRIAL):
            at.publish("ill")
        assert at.fates == [("ill", Published.REFUSED)]
        assert await at.way("well") == CONFIRMED

    run(test)


def test_a_place_that_refuses_for_good_gets_new_channels_ever_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp_publisher, "LOOK_EVERY", SECONDS)  # only the test looks

    async def test(at: ConnectedPublisher) -> None:
        seconds = []
        for second in range(32):
            refused, count = await at.way("full"), len(at.broker.opened)
            at.broker.say(refused, spec.Basic.Nack(1000, True, False))
            await at.told(second + 1)
            at.publisher._check_confirms()
            await at.publisher._open_wanted(at.connection)
            at.clock.now += 1
            seconds += [second] * (len(at.broker.opened) - count)
        assert seconds == [0, 1, 3, 7, 15, 23, 31]

    run(test)


# --- calls ----------------------------------------------------------------------------------------------------------------------


def call(key: str, expiration_ms: int | None = None) -> Publication:
    return Publication(CALLS, key, b"x", key, "call", "shop.a.1", expiration_ms)


def test_on_a_new_connection_calls_are_confirmed_and_a_refused_one_is_sent_again() -> None:
    async def test(at: ConnectedPublisher) -> None:
        assert at.publisher.send(call("a"))
        assert at.publisher.send(Publication("meshq.replies", "r", b"x", "r", "reply"))
        assert await at.broker.count(2) == [(CONFIRMED, "a"), (PLAIN, "r")]
        at.broker.say(CONFIRMED, spec.Basic.Nack(1, False, False))
        assert (await at.broker.count(3))[2] == (THIRD, "a")
        at.broker.send_back(THIRD, "a")
        at.broker.say(THIRD, spec.Basic.Ack(1))
        await at.publisher.settled(SECONDS)
        assert at.unroutable == ["a"]

    run(test)


def test_a_refused_call_that_finds_no_room_then_goes_when_there_is_some(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(at: ConnectedPublisher) -> None:
        tried, send = asyncio.Event(), at.publisher.send
        assert send(call("a"))
        await at.broker.count(1)
        monkeypatch.setattr(at.publisher, "send", lambda *arguments: (send(*arguments), tried.set())[0])
        at.connection.hold_back(True)
        at.broker.say(CONFIRMED, spec.Basic.Nack(1, False, False))
        await tried.wait()
        at.connection.hold_back(False)
        assert [key for _, key in await at.broker.count(2)] == ["a", "a"]

    run(test)


def test_calls_go_without_confirms_when_one_was_confirmed_just_now_in_quiet_times() -> None:
    async def test(at: ConnectedPublisher) -> None:
        async def way(key: str) -> int:
            count = len(at.broker.published)
            assert at.publisher.send(call(key))
            return (await at.broker.count(count + 1))[-1][0]

        async def confirm(tag: int) -> None:
            at.broker.say(CONFIRMED, spec.Basic.Ack(tag))
            await at.publisher.settled(SECONDS)

        assert await way("a") == CONFIRMED
        await confirm(1)
        assert await way("a") == CONFIRMED  # the connection is new: there may be elections
        at.clock.now += SETTLING
        await confirm(2)
        assert await way("b") == CONFIRMED
        assert await way("a") == PLAIN
        await confirm(3)
        at.clock.now += 2 * JUST
        assert await way("b") == CONFIRMED  # its queue may have lost its leader since
        assert await way("a") == PLAIN

    run(test)


def test_of_a_call_without_a_confirm_its_caller_hears() -> None:
    async def test(at: ConnectedPublisher) -> None:
        assert at.publisher.send(call("a"))
        await at.broker.count(1)
        at.clock.now += LEAST + 0.1
        await at.broker.until(lambda: at.broker.opened[2:])  # a new channel for it
        assert at.unconfirmed == ["a"]

    run(test)


def test_the_places_of_calls_are_remembered_only_up_to_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call to a client without meshq may have another routing key."""
    monkeypatch.setattr(amqp_publisher, "MOST_REMEMBERED", 3)

    async def test(at: ConnectedPublisher) -> None:
        at.clock.now += SETTLING
        for number in range(20):
            assert at.publisher.send(call(f"k{number}"))
            at.broker.say(CONFIRMED, spec.Basic.Ack(number + 1))
            await at.publisher.settled(SECONDS)
            if number % 2:
                assert at.publisher.send(call(f"k{number}"))  # without a confirm
        assert len(at.publisher._confirmed_at) <= 3
        assert len(at.publisher._plain_places) <= 3

    run(test)


def test_rejected_call_is_resent_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp_publisher, "MAX_RESEND_DELAY", 0.004)

    async def test(at: ConnectedPublisher) -> None:
        delays, send = [], at.publisher.send
        monkeypatch.setattr(at.publisher, "send", lambda again, delay: (delays.append(delay), send(again, delay))[1])
        assert send(call("a"), 0.001)
        for count in range(1, 4):
            channel, _ = (await at.broker.count(count))[-1]
            at.broker.say(channel, spec.Basic.Nack(1000, True, False))
        await at.broker.count(4)
        assert delays == [0.002, 0.004, 0.004]

    run(test)


def test_a_refused_call_whose_time_is_over_is_not_sent_again() -> None:
    async def test(at: ConnectedPublisher) -> None:
        assert at.publisher.send(call("late", expiration_ms=200))
        assert at.publisher.send(call("in time", expiration_ms=5000))
        await at.broker.count(2)
        at.clock.now += 0.3
        at.broker.say(CONFIRMED, spec.Basic.Nack(2, True, False))
        assert [key for _, key in (await at.broker.count(3))[2:]] == ["in time"]

    run(test)


def test_a_call_that_one_queue_of_an_exchange_refuses_is_not_sent_again() -> None:
    """Another queue may have it, and its client would do the work twice."""

    async def test(at: ConnectedPublisher) -> None:
        for exchange, key in (("shop", "image"), ("", "images")):
            assert at.publisher.send(Publication(exchange, key, b"x", key, "call", plain={}))
        await at.broker.count(2)
        at.broker.say(CONFIRMED, spec.Basic.Nack(2, True, False))
        assert [key for _, key in (await at.broker.count(3))[2:]] == ["images"]
        assert at.unconfirmed == ["image"]

    run(test)


def test_a_call_that_comes_back_on_the_plain_channel_is_unroutable() -> None:
    async def test(at: ConnectedPublisher) -> None:
        at.clock.now += SETTLING
        assert at.publisher.send(call("nobody"))
        await at.broker.count(1)
        at.broker.say(CONFIRMED, spec.Basic.Ack(1))
        await at.publisher.settled(SECONDS)
        assert at.publisher.send(call("nobody"))
        assert (await at.broker.count(2))[1] == (PLAIN, "nobody")
        at.broker.send_back(PLAIN, "nobody")
        at.publish("after")
        await at.broker.count(3)
        at.broker.say(CONFIRMED, spec.Basic.Ack(2))
        await at.told(1)
        assert at.unroutable == ["nobody"]

    run(test)


# --- clients without meshq ------------------------------------------------------------------------------------------------------


def test_a_missing_exchange_of_others_costs_no_other_message_its_channel() -> None:
    async def test(at: ConnectedPublisher) -> None:
        refused: list[int] = []
        outside = Outside(Publisher("orders", "orders-1", at.clock, at.unroutable.append, at.unconfirmed.append))
        running = asyncio.ensure_future(
            outside.run(at.connection, lambda: None, lambda lost: refused.append(lost.code))
        )
        placed = Publication("shop", "placed", b"x", "m1", "event", plain={})
        at.publish("a")
        await at.broker.count(1)
        assert at.broker.opened == [PLAIN, CONFIRMED], "whoever has no such clients has no such channels"

        outside.publish(placed, partial(at.tell, "first"))
        channel = (await at.broker.count(2))[1][0]
        at.broker.say(channel, spec.Channel.Close(404, "NOT_FOUND - no exchange 'shop' in vhost '/'", 60, 40))
        assert await at.told(1) == [("first", Published.UNKNOWN)]
        outside.publish(placed, partial(at.tell, "second"))
        channel = (await at.broker.count(3))[2][0]
        at.broker.say_together([(channel, spec.Basic.Ack(1)), (CONFIRMED, spec.Basic.Ack(1))])
        assert (await at.told(3))[1:] == [("second", Published.CONFIRMED), ("a", Published.CONFIRMED)]
        assert refused == [404]

        running.cancel()
        await asyncio.wait((running,))

    run(test)


def test_a_message_for_others_that_came_before_its_channel_hears_of_a_lost_connection() -> None:
    async def test(at: ConnectedPublisher) -> None:
        outside = Outside(Publisher("orders", "orders-1", at.clock, at.unroutable.append, at.unconfirmed.append))
        outside.publish(Publication("shop", "placed", b"x", "m1", "event", plain={}), partial(at.tell, "early"))
        assert at.fates == []
        at.connection.close()
        await outside.run(at.connection, lambda: None, lambda lost: None)
        assert at.fates == [("early", Published.AWAY)]

    run(test)

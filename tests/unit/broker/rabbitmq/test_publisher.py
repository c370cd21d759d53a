"""Tests the publisher against a scripted broker: nacks, timeouts, multiple confirms and blocked connections."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pika
import pika.frame
import pytest
from pika import spec

from meshq.broker.rabbitmq import publisher as amqp_publisher
from meshq.broker.rabbitmq.channel import ChannelClosedError
from meshq.broker.rabbitmq.confirm_timeout import MIN_CONFIRM_TIMEOUT_SECONDS
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.publisher import (
    FORCED_CONFIRM_PERIOD_SECONDS,
    MAX_UNCONFIRMED_MESSAGES,
    MAX_UNCONFIRMED_PER_FAILING_DESTINATION,
    RECENT_CONFIRM_SECONDS,
    AmqpPublisher,
    ExternalPublisher,
)
from meshq.core.protocol.topology import CALLS_EXCHANGE, DEAD_LETTER_EXCHANGE, REPLIES_EXCHANGE
from meshq.interfaces import Publication, PublishOutcome
from tests.support.fakes.amqp_server import ScriptedBroker

TIMEOUT_SECONDS = 60
NO_CONFIRM_CHANNEL, CONFIRM_CHANNEL, THIRD_CHANNEL = 1, 2, 3
"""The channels, in the order in which the publisher opens them."""


@pytest.fixture(autouse=True)
def _short_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp_publisher, "CONFIRM_CHECK_INTERVAL_SECONDS", 0.01)


class FakeClock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def mesh_ms(self) -> int:
        return int(self.now * 1000)

    def synchronize(self, mesh_ms: int) -> None: ...

    is_synchronized = False


class ConnectedPublisher:
    """A publisher on a connection to a scripted broker."""

    def __init__(
        self,
        connection: FastConnection,
        broker: ScriptedBroker,
        publisher: AmqpPublisher,
        clock: FakeClock,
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
        self.outcomes: list[tuple[str, PublishOutcome]] = []
        self._outcome_added = asyncio.Event()

    def publish(self, key: str, body: bytes = b"x") -> None:
        self.publisher.publish(
            Publication(exchange=CALLS_EXCHANGE, routing_key=key, body=body, message_id=key, kind="call"),
            partial(self.record_outcome, key),
        )

    def record_outcome(self, key: str, outcome: PublishOutcome) -> None:
        self.outcomes.append((key, outcome))
        self._outcome_added.set()

    async def publish_and_get_channel(self, key: str) -> int:
        """Publish a message and return the number of the channel that carried it."""
        count = len(self.broker.published)
        self.publish(key)
        await self.broker.wait_for_publishes(count + 1)
        return self.broker.published[-1][0]

    async def publish_until_channel(self, key: str, channel: int) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await self.publish_and_get_channel(key) != channel:
                pass

    async def wait_for_outcomes(self, number: int) -> list[tuple[str, PublishOutcome]]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while len(self.outcomes) < number:
                self._outcome_added.clear()
                await self._outcome_added.wait()
        return self.outcomes

    async def wait_for_channel_close(self) -> ChannelClosedError:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await asyncio.wait((self.session,))
        error = self.session.exception()
        assert isinstance(error, ChannelClosedError)
        return error


@asynccontextmanager
async def connect_publisher() -> AsyncIterator[ConnectedPublisher]:
    loop = asyncio.get_running_loop()
    brokers: list[ScriptedBroker] = []

    def accept() -> ScriptedBroker:
        brokers.append(ScriptedBroker())
        return brokers[-1]

    server = await loop.create_server(accept, "127.0.0.1", 0)
    parameters = pika.ConnectionParameters("127.0.0.1", server.sockets[0].getsockname()[1])
    connection = await FastConnection.open(parameters)
    clock, unroutable, unconfirmed, ready = FakeClock(), list[str](), list[str](), asyncio.Event()
    publisher = AmqpPublisher("orders", "orders-1", clock, unroutable.append, unconfirmed.append)
    assert not publisher.can_publish
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            session = loop.create_task(publisher.run_session(connection, ready.set))
            await ready.wait()
        yield ConnectedPublisher(connection, brokers[0], publisher, clock, unroutable, unconfirmed, session)
    finally:
        if connection.is_open:
            connection.close()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await connection.close_future
            await asyncio.wait((session,))
        server.close()
        await server.wait_closed()


# --- confirms ---------------------------------------------------------------------------------------------------------------


async def test_acks_and_nacks_reach_matching_callbacks() -> None:
    async with connect_publisher() as harness:
        for key in "abc":
            harness.publish(key)
        assert await harness.broker.wait_for_publishes(3) == [
            (CONFIRM_CHANNEL, "a"),
            (CONFIRM_CHANNEL, "b"),
            (CONFIRM_CHANNEL, "c"),
        ]
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Nack(1, False, False))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(3))
        assert await harness.wait_for_outcomes(3) == [
            ("b", PublishOutcome.CONFIRMED),
            ("a", PublishOutcome.REJECTED),
            ("c", PublishOutcome.CONFIRMED),
        ]


async def test_multiple_flag_confirms_all_earlier_messages() -> None:
    async with connect_publisher() as harness:
        for key in "abcdefg":
            harness.publish(key)
        await harness.broker.wait_for_publishes(7)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(4, True))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Nack(6, True, False))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(4, True))  # a duplicate confirm, which has no effect
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(7))
        outcomes = await harness.wait_for_outcomes(7)
        assert outcomes == [
            ("b", PublishOutcome.CONFIRMED),
            *[(key, PublishOutcome.CONFIRMED) for key in "acd"],
            *[(key, PublishOutcome.REJECTED) for key in "ef"],
            ("g", PublishOutcome.CONFIRMED),
        ]


async def test_confirm_with_multiple_flag_is_fast_even_for_large_delivery_tag() -> None:
    """Millions of single confirms may precede the first one with the `multiple` flag."""
    async with connect_publisher() as harness:
        harness.publish("a")
        await harness.broker.wait_for_publishes(1)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(10**12, True))
        assert await harness.wait_for_outcomes(1) == [("a", PublishOutcome.CONFIRMED)]


async def test_returned_message_is_unroutable_despite_later_confirm() -> None:
    async with connect_publisher() as harness:
        harness.publish("a")
        harness.publish("b")
        await harness.broker.wait_for_publishes(2)
        harness.broker.return_message(CONFIRM_CHANNEL, "b")
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2, True))
        assert await harness.wait_for_outcomes(2) == [("a", PublishOutcome.CONFIRMED), ("b", PublishOutcome.UNROUTABLE)]


async def test_returned_message_is_identified_by_destination_when_messages_share_id() -> None:
    """A message's dead letter and its result share one ID, and may be unconfirmed at the same time."""
    async with connect_publisher() as harness:
        for exchange, key in (
            (DEAD_LETTER_EXCHANGE, "orders.dead"),
            (REPLIES_EXCHANGE, "shop.results"),
            (REPLIES_EXCHANGE, "shop.results"),
        ):
            harness.publisher.publish(
                Publication(exchange=exchange, routing_key=key, body=b"x", message_id="m1", kind="x"),
                partial(harness.record_outcome, key),
            )
        await harness.broker.wait_for_publishes(3)
        for _ in range(2):
            harness.broker.return_message(CONFIRM_CHANNEL, "m1", REPLIES_EXCHANGE, "shop.results")
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(3, True))
        results = [("shop.results", PublishOutcome.UNROUTABLE)] * 2
        assert await harness.wait_for_outcomes(3) == [("orders.dead", PublishOutcome.CONFIRMED), *results]


async def test_failing_confirm_callback_does_not_affect_others() -> None:
    async with connect_publisher() as harness:

        def fail(_: PublishOutcome) -> None:
            raise RuntimeError("a caller's own fault")

        harness.publisher.publish(
            Publication(exchange=CALLS_EXCHANGE, routing_key="a", body=b"", message_id="a", kind="call"), fail
        )
        harness.publish("b")
        await harness.broker.wait_for_publishes(2)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2, True))
        assert await harness.wait_for_outcomes(1) == [("b", PublishOutcome.CONFIRMED)]


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_publish_is_rejected_when_unconfirmed_messages_reach_count_or_byte_limit() -> None:
    async with connect_publisher() as harness:
        for n in range(MAX_UNCONFIRMED_MESSAGES):
            harness.publish(f"m{n}")
        assert harness.outcomes == []
        harness.publish("one more")
        assert harness.outcomes == [("one more", PublishOutcome.FULL)]
        await harness.broker.wait_for_publishes(MAX_UNCONFIRMED_MESSAGES)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(MAX_UNCONFIRMED_MESSAGES, True))
        await harness.wait_for_outcomes(MAX_UNCONFIRMED_MESSAGES + 1)

        harness.outcomes.clear()
        large = bytes(amqp_publisher.MAX_UNCONFIRMED_BYTES - 10)
        harness.publish("large", large)
        assert harness.outcomes == []
        harness.publish("too much", bytes(11))
        assert harness.outcomes == [("too much", PublishOutcome.FULL)]


async def test_blocked_publisher_rejects_new_messages_and_keeps_unconfirmed_ones() -> None:
    async with connect_publisher() as harness:
        harness.publish("before")
        await harness.broker.wait_for_publishes(1)
        harness.publisher.blocked = True
        assert not harness.publisher.can_publish
        harness.publish("meanwhile")
        assert harness.outcomes == [("meanwhile", PublishOutcome.UNAVAILABLE)]
        assert not harness.publisher.send(
            Publication(exchange=CALLS_EXCHANGE, routing_key="call", body=b"", message_id="c", kind="call")
        )
        harness.clock.now += 600
        harness.publisher._run_periodic_checks()  # the connection is blocked, so confirms must not time out
        harness.publisher.blocked = False
        harness.publisher._run_periodic_checks()
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1))
        assert (await harness.wait_for_outcomes(2))[1] == ("before", PublishOutcome.CONFIRMED)


# --- shutdown ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("method", "confirmed"), [(spec.Basic.Ack, "ac"), (spec.Basic.Nack, "c")], ids=["ack", "nack"])
async def test_late_confirm_is_reported_on_request_unless_it_is_a_nack(method: Any, confirmed: str) -> None:
    async with connect_publisher() as harness:
        copy = Publication(
            exchange=CALLS_EXCHANGE,
            routing_key="work",
            body=b"",
            message_id="a",
            kind="event",
            reports_late_confirm=True,
        )
        harness.publisher.publish(copy, lambda outcome: harness.outcomes.append(("a", outcome)))
        harness.publish("b")
        await harness.broker.wait_for_publishes(2)
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS + 0.1
        await harness.wait_for_outcomes(2)
        harness.publish("c")
        harness.broker.send_method(CONFIRM_CHANNEL, method(2, True))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(3, True))
        outcomes = await harness.wait_for_outcomes(2 + len(confirmed))
        assert outcomes[2:] == [(name, PublishOutcome.CONFIRMED) for name in confirmed]


async def test_only_messages_past_the_confirm_timeout_get_unknown_outcome() -> None:
    async with connect_publisher() as harness:
        harness.publish("dumb")
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS
        harness.publish("late")
        await harness.broker.wait_for_publishes(2)
        harness.clock.now += 0.1
        assert await harness.wait_for_outcomes(1) == [("dumb", PublishOutcome.UNKNOWN)]
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2, True))
        assert (await harness.wait_for_outcomes(2))[1:] == [("late", PublishOutcome.CONFIRMED)]


async def test_slow_confirms_extend_confirm_timeout() -> None:
    async with connect_publisher() as harness:
        harness.publish("a")
        harness.publish("b")
        await harness.broker.wait_for_publishes(2)
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS - 0.5
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1))
        await harness.wait_for_outcomes(1)
        harness.clock.now += 2 * MIN_CONFIRM_TIMEOUT_SECONDS
        harness.publisher._run_periodic_checks()  # would time out, but for the earlier slow confirm
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2))
        assert (await harness.wait_for_outcomes(2))[1] == ("b", PublishOutcome.CONFIRMED)


async def test_confirm_timeout_restarts_when_broker_unblocks_connection() -> None:
    async with connect_publisher() as harness:
        harness.publish("a")
        await harness.broker.wait_for_publishes(1)
        harness.publisher.blocked = True
        harness.clock.now += 600
        harness.publisher.blocked = False
        harness.publisher._run_periodic_checks()
        assert harness.outcomes == []
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS + 0.1
        assert await harness.wait_for_outcomes(1) == [("a", PublishOutcome.UNKNOWN)]


async def test_channel_close_reports_unconfirmed_messages_as_unknown() -> None:
    async with connect_publisher() as harness:
        harness.publish("a")
        harness.publish("b")
        await harness.broker.wait_for_publishes(2)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Channel.Close(403, "ACCESS_REFUSED", 60, 40))
        lost = await harness.wait_for_channel_close()
        assert (lost.code, lost.text) == (403, "ACCESS_REFUSED")
        assert harness.outcomes == [("a", PublishOutcome.CONFIRMED), ("b", PublishOutcome.UNKNOWN)]
        await harness.publisher.wait_for_confirms(TIMEOUT_SECONDS)


@pytest.mark.parametrize("closed", [NO_CONFIRM_CHANNEL, CONFIRM_CHANNEL])
async def test_publisher_stops_writing_once_broker_closes_channel(closed: int) -> None:
    """This includes callbacks triggered by the same read. A write would make the broker close the connection."""
    async with connect_publisher() as harness:
        sent: list[bool] = []
        reply = Publication(
            exchange=REPLIES_EXCHANGE, routing_key="shop.results", body=b"x", message_id="r", kind="reply"
        )
        harness.publisher.publish(
            Publication(exchange=CALLS_EXCHANGE, routing_key="a", body=b"x", message_id="a", kind="call"),
            lambda _: sent.append(harness.publisher.send(reply)),
        )
        await harness.broker.wait_for_publishes(1)
        frames = [(closed, spec.Channel.Close(403, "ACCESS_REFUSED", 60, 40)), (CONFIRM_CHANNEL, spec.Basic.Ack(1))]
        harness.broker.send_methods(frames)
        assert (await harness.wait_for_channel_close()).code == 403
        assert sent == [False]


# --- channels that fail -----------------------------------------------------------------------------------------------------------


async def test_publisher_moves_to_a_new_channel_after_a_nack() -> None:
    async with connect_publisher() as harness:
        harness.publish("before")
        assert await harness.publish_and_get_channel("ill") == CONFIRM_CHANNEL
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Nack(2, False, False))
        assert await harness.wait_for_outcomes(1) == [("ill", PublishOutcome.REJECTED)]
        await harness.publish_until_channel("ill", THIRD_CHANNEL)
        assert await harness.publish_and_get_channel("well") == CONFIRM_CHANNEL
        harness.broker.send_method(THIRD_CHANNEL, spec.Basic.Ack(1))
        await harness.publish_until_channel("well", THIRD_CHANNEL)
        # The old channel is closed once its messages in flight are confirmed.
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1000, True))
        await harness.broker.until(lambda: CONFIRM_CHANNEL in harness.broker.closed_channels)
        assert ("before", PublishOutcome.CONFIRMED) in harness.outcomes
        assert [outcome for _, outcome in harness.outcomes].count(PublishOutcome.REJECTED) == 1


async def test_queue_that_never_confirms_gets_own_channel_and_does_not_block_other_queues() -> None:
    async with connect_publisher() as harness:
        harness.publish("ill")
        await harness.broker.wait_for_publishes(1)
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS + 0.1
        assert await harness.wait_for_outcomes(1) == [("ill", PublishOutcome.UNKNOWN)]
        await harness.publish_until_channel("ill", THIRD_CHANNEL)
        harness.outcomes.clear()
        for _ in range(MAX_UNCONFIRMED_PER_FAILING_DESTINATION):
            harness.publish("ill")
        assert harness.outcomes == [("ill", PublishOutcome.REJECTED)]
        assert await harness.publish_and_get_channel("well") == CONFIRM_CHANNEL


async def test_channel_reopening_backs_off_when_broker_keeps_nacking_a_destination(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # only the test triggers checks
    monkeypatch.setattr(amqp_publisher, "CONFIRM_CHECK_INTERVAL_SECONDS", TIMEOUT_SECONDS)

    async with connect_publisher() as harness:
        seconds = []
        for second in range(32):
            refused, count = await harness.publish_and_get_channel("full"), len(harness.broker.opened_channels)
            harness.broker.send_method(refused, spec.Basic.Nack(1000, True, False))
            await harness.wait_for_outcomes(second + 1)
            harness.publisher._run_periodic_checks()
            await harness.publisher._open_dedicated_channels(harness.connection)
            harness.clock.now += 1
            seconds += [second] * (len(harness.broker.opened_channels) - count)
        assert seconds == [0, 1, 3, 7, 15, 23, 31]


# --- calls ----------------------------------------------------------------------------------------------------------------------


def call(key: str, expiration_ms: int | None = None) -> Publication:
    return Publication(
        exchange=CALLS_EXCHANGE,
        routing_key=key,
        body=b"x",
        message_id=key,
        kind="call",
        reply_to="shop.a.1",
        expiration_ms=expiration_ms,
    )


async def test_calls_on_new_connection_use_confirms_and_a_nack_is_reported() -> None:
    async with connect_publisher() as harness:
        assert harness.publisher.send(call("a"))
        assert harness.publisher.send(
            Publication(exchange="meshq.replies", routing_key="r", body=b"x", message_id="r", kind="reply")
        )
        assert harness.publisher.send(call("b"))
        published = await harness.broker.wait_for_publishes(3)
        assert published == [(CONFIRM_CHANNEL, "a"), (NO_CONFIRM_CHANNEL, "r"), (CONFIRM_CHANNEL, "b")]
        harness.broker.return_message(CONFIRM_CHANNEL, "a")
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1))
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Nack(2, False, False))
        await harness.publisher.wait_for_confirms(TIMEOUT_SECONDS)
        assert (harness.unroutable, harness.unconfirmed) == (["a"], ["b"])


async def test_calls_skip_publisher_confirms_once_their_destination_has_recently_confirmed() -> None:
    async with connect_publisher() as harness:

        async def send_and_get_channel(key: str) -> int:
            count = len(harness.broker.published)
            assert harness.publisher.send(call(key))
            return (await harness.broker.wait_for_publishes(count + 1))[-1][0]

        async def confirm(tag: int) -> None:
            harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(tag))
            await harness.publisher.wait_for_confirms(TIMEOUT_SECONDS)

        assert await send_and_get_channel("a") == CONFIRM_CHANNEL
        await confirm(1)
        assert await send_and_get_channel("a") == CONFIRM_CHANNEL  # the connection is new: there may be elections
        harness.clock.now += FORCED_CONFIRM_PERIOD_SECONDS
        await confirm(2)
        assert await send_and_get_channel("b") == CONFIRM_CHANNEL
        assert await send_and_get_channel("a") == NO_CONFIRM_CHANNEL
        await confirm(3)
        harness.clock.now += 2 * RECENT_CONFIRM_SECONDS
        assert await send_and_get_channel("b") == CONFIRM_CHANNEL  # its queue may have lost its leader since
        assert await send_and_get_channel("a") == NO_CONFIRM_CHANNEL


async def test_call_is_reported_as_unconfirmed_after_confirm_timeout() -> None:
    async with connect_publisher() as harness:
        assert harness.publisher.send(call("a"))
        await harness.broker.wait_for_publishes(1)
        harness.clock.now += MIN_CONFIRM_TIMEOUT_SECONDS + 0.1
        await harness.broker.until(lambda: harness.broker.opened_channels[2:])  # a new channel for it
        assert harness.unconfirmed == ["a"]


async def test_publisher_tracks_bounded_number_of_call_destinations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call to a client without meshq may have another routing key."""
    monkeypatch.setattr(amqp_publisher, "MAX_TRACKED_DESTINATIONS", 3)

    async with connect_publisher() as harness:
        harness.clock.now += FORCED_CONFIRM_PERIOD_SECONDS
        for number in range(20):
            assert harness.publisher.send(call(f"k{number}"))
            harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(number + 1))
            await harness.publisher.wait_for_confirms(TIMEOUT_SECONDS)
            if number % 2:
                assert harness.publisher.send(call(f"k{number}"))  # without a confirm
        assert len(harness.publisher._last_call_confirmed_at) <= 3
        assert len(harness.publisher._no_confirm_destinations) <= 3


async def test_call_returned_on_no_confirm_channel_is_unroutable() -> None:
    async with connect_publisher() as harness:
        harness.clock.now += FORCED_CONFIRM_PERIOD_SECONDS
        assert harness.publisher.send(call("nobody"))
        await harness.broker.wait_for_publishes(1)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(1))
        await harness.publisher.wait_for_confirms(TIMEOUT_SECONDS)
        assert harness.publisher.send(call("nobody"))
        assert (await harness.broker.wait_for_publishes(2))[1] == (NO_CONFIRM_CHANNEL, "nobody")
        harness.broker.return_message(NO_CONFIRM_CHANNEL, "nobody")
        harness.publish("after")
        await harness.broker.wait_for_publishes(3)
        harness.broker.send_method(CONFIRM_CHANNEL, spec.Basic.Ack(2))
        await harness.wait_for_outcomes(1)
        assert harness.unroutable == ["nobody"]


# --- external AMQP clients --------------------------------------------------------------------------------------------


async def test_missing_external_exchange_does_not_close_mesh_channels() -> None:
    async with connect_publisher() as harness:
        refused: list[int] = []
        external = ExternalPublisher(
            AmqpPublisher("orders", "orders-1", harness.clock, harness.unroutable.append, harness.unconfirmed.append)
        )
        running = asyncio.ensure_future(
            external.run(harness.connection, lambda: None, lambda lost: refused.append(lost.code))
        )
        placed = Publication(
            exchange="shop", routing_key="placed", body=b"x", message_id="m1", kind="event", native_properties={}
        )
        harness.publish("a")
        await harness.broker.wait_for_publishes(1)
        assert harness.broker.opened_channels == [NO_CONFIRM_CHANNEL, CONFIRM_CHANNEL], "other channels open on demand"

        external.publish(placed, partial(harness.record_outcome, "first"))
        channel = (await harness.broker.wait_for_publishes(2))[1][0]
        harness.broker.send_method(
            channel, spec.Channel.Close(404, "NOT_FOUND - no exchange 'shop' in vhost '/'", 60, 40)
        )
        assert await harness.wait_for_outcomes(1) == [("first", PublishOutcome.UNKNOWN)]
        external.publish(placed, partial(harness.record_outcome, "second"))
        channel = (await harness.broker.wait_for_publishes(3))[2][0]
        harness.broker.send_methods([(channel, spec.Basic.Ack(1)), (CONFIRM_CHANNEL, spec.Basic.Ack(1))])
        assert (await harness.wait_for_outcomes(3))[1:] == [
            ("second", PublishOutcome.CONFIRMED),
            ("a", PublishOutcome.CONFIRMED),
        ]
        assert refused == [404]

        running.cancel()
        await asyncio.wait((running,))


async def test_message_waiting_for_external_exchange_channel_fails_when_connection_closes() -> None:
    async with connect_publisher() as harness:
        external = ExternalPublisher(
            AmqpPublisher("orders", "orders-1", harness.clock, harness.unroutable.append, harness.unconfirmed.append)
        )
        external.publish(
            Publication(
                exchange="shop", routing_key="placed", body=b"x", message_id="m1", kind="event", native_properties={}
            ),
            partial(harness.record_outcome, "early"),
        )
        assert harness.outcomes == []
        harness.connection.close()
        await external.run(harness.connection, lambda: None, lambda lost: None)
        assert harness.outcomes == [("early", PublishOutcome.UNAVAILABLE)]

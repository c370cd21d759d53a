"""Failures during a dead-letter operation: finished work is reported, and the other dead letters remain."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest

from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.control.dead_letters import manager as control
from meshq.control.dead_letters import replayer
from meshq.control.dead_letters.manager import DeadLetterManager
from meshq.control.dead_letters.views import DeadLetterFilter
from meshq.control.errors import UnavailableError
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.declarations import service_topology
from meshq.core.protocol.message import DeadLetter, DurableOptions, Request
from meshq.core.protocol.message_codec import encode
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.interfaces import BrokerUnavailableError, BrowseResult, Publication, QueueStats
from meshq.messaging.message import Acceptance
from meshq.runtime.clock import SystemClock
from tests.support.fakes.doubles import until

ORDERS = "orders.v2"
ALL = DeadLetterFilter()


class ManagerHarness:
    """A manager with five dead letters of orders.v2, and a `publish` function that the test controls."""

    def __init__(self, client: EmbeddedBroker, publish: Callable[[], Acceptance | Problem]) -> None:
        self.client = client
        self.published: list[Publication] = []

        async def record_publish(publication: Publication) -> Acceptance:
            self.published.append(publication)
            if isinstance(outcome := publish(), Problem):
                raise ProblemError(outcome)
            return outcome

        async def get_snapshot() -> Snapshot:
            return EMPTY_SNAPSHOT

        async def list_queues() -> list[QueueStats]:
            return []

        self.manager = DeadLetterManager(client, SystemClock(), record_publish, get_snapshot, list_queues)

    async def remaining_numbers(self) -> list[int]:
        return [int(row["path"][1:]) for row in (await self.manager.list_summaries(ORDERS, ALL)).rows]


@asynccontextmanager
async def open_manager(publish: Callable[[], Acceptance | Problem]) -> AsyncIterator[ManagerHarness]:
    hub = EmbeddedHub(None, SystemClock())
    client = hub.connect("meshq-control")
    await client.open()
    await client.declare(service_topology(ORDERS))
    for number in range(5):
        request = Request(
            id=f"m-{number}",
            method="POST",
            target=b"/%d" % number,
            headers=[],
            caller="shop",
            delivery=DurableOptions(accepted_ms=1),
        )
        record = DeadLetter(
            id=request.id,
            reason=dead_letters.REJECTED,
            detail="",
            queue=topology.work_queue(ORDERS),
            at_ms=number + 1,
            instance="",
            body=encode(request),
        )
        queue = topology.dead_letter_queue(ORDERS)
        client.publish(
            Publication(
                exchange=topology.DEAD_LETTER_EXCHANGE,
                routing_key=queue,
                body=encode(record),
                message_id="x",
                kind="dead",
            ),
            lambda _: None,
        )
    try:
        yield ManagerHarness(client, publish)
    finally:
        await hub.close()


def confirm() -> Acceptance:
    return Acceptance.CONFIRMED


def outcomes(result: control.ChangeResult) -> list[tuple[str, str]]:
    return [(row["outcome"], row["detail"]) for row in result.outcomes]


async def test_replay_stops_after_the_first_failed_publish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replayer, "MAX_UNCONFIRMED_REPLAYS", 2)
    publish_outcomes: list[Acceptance | Problem] = [
        Acceptance.CONFIRMED,
        Problem(Code.UNAVAILABLE, "it is unavailable"),
    ]

    async with open_manager(lambda: publish_outcomes.pop(0)) as harness:
        result = await harness.manager.replay(ORDERS, ALL, None)
        assert (
            outcomes(result)
            == [("replayed", ""), ("skipped", "it is unavailable")]
            + [("skipped", "not attempted: it is unavailable")] * 3
        )
        assert len(harness.published) == 2
        assert await harness.remaining_numbers() == [1, 2, 3, 4]


async def test_replay_stops_when_its_time_budget_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replayer, "MAX_UNCONFIRMED_REPLAYS", 2)
    monkeypatch.setattr(replayer, "REPLAY_BUDGET_SECONDS", -1.0)

    async with open_manager(confirm) as harness:
        result = await harness.manager.replay(ORDERS, ALL, None)
        assert (
            outcomes(result)
            == [("replayed", "")] * 2 + [("skipped", "not attempted: the time limit of -1 s was reached")] * 3
        )
        assert await harness.remaining_numbers() == [2, 3, 4]


async def test_dead_letter_is_kept_and_reported_if_connection_is_lost_before_ack() -> None:
    clients: list[EmbeddedBroker] = []

    def cut() -> Acceptance:
        clients[0].disconnect("cut by the test")
        return Acceptance.CONFIRMED

    async with open_manager(cut) as harness:
        clients.append(harness.client)
        result = await harness.manager.replay(ORDERS, DeadLetterFilter(limit=1), None)
        detail = "replayed, but the connection was lost before it could be removed from the dead-letter queue"
        assert outcomes(result) == [("skipped", detail)]
        await harness.client.open()
        assert await harness.remaining_numbers() == [0, 1, 2, 3, 4]


async def test_drop_returns_a_partial_result_if_the_unroutable_messages_queue_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_manager(confirm) as harness:
        browse = harness.client.browse

        async def fail_on_lost_queue(queue: str, max_messages: int) -> BrowseResult:
            if queue == topology.LOST_QUEUE:
                raise BrokerUnavailableError("no leader")
            return await browse(queue, max_messages)

        monkeypatch.setattr(harness.client, "browse", fail_on_lost_queue)
        result = await harness.manager.drop(ORDERS, DeadLetterFilter(frozenset(["m-3"])))
        assert (outcomes(result), result.error) == ([("dropped", "")], "no leader")
        with pytest.raises(UnavailableError, match="no leader"):
            await harness.manager.drop(ORDERS, DeadLetterFilter(frozenset(["m-3"])))


async def test_listing_times_out_if_the_broker_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "READ_TIMEOUT_SECONDS", 0.05)

    async with open_manager(confirm) as harness:

        async def never(queue: str, max_messages: int) -> BrowseResult:
            await asyncio.Event().wait()
            raise AssertionError

        monkeypatch.setattr(harness.client, "browse", never)
        waiting = [asyncio.ensure_future(harness.manager.list_summaries(ORDERS, ALL)) for _ in range(3)]
        for task in waiting:
            with pytest.raises(UnavailableError, match="did not respond within"):
                await task


async def test_listing_only_counts_dead_letters_after_its_time_budget_is_used_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "READ_BUDGET_SECONDS", -1.0)

    async with open_manager(confirm) as harness:
        listing = await harness.manager.list_summaries(ORDERS, ALL)
        assert (listing.rows, listing.remaining) == ([], 5)


async def test_cancelled_replay_requeues_all_dead_letters() -> None:
    async with open_manager(lambda _publication, _on_done: None) as harness:
        replaying = asyncio.ensure_future(harness.manager.replay(ORDERS, ALL, None))
        await until(lambda: harness.published)
        replaying.cancel()
        with pytest.raises(asyncio.CancelledError):
            await replaying
        assert await harness.remaining_numbers() == [0, 1, 2, 3, 4]


async def test_listing_fetches_a_limited_number_of_dead_letters_and_counts_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "MAX_FETCHED_MESSAGES", 3)

    async with open_manager(confirm) as harness:
        listing = await harness.manager.list_summaries(ORDERS, ALL)
        assert (len(listing.rows), listing.remaining) == (3, 2)
        listing = await harness.manager.list_summaries(ORDERS, DeadLetterFilter(reason="none such"))
        assert (listing.rows, listing.remaining) == ([], 2)
        listing = await harness.manager.list_summaries(ORDERS, DeadLetterFilter(limit=100))
        assert (len(listing.rows), listing.remaining) == (3, 2)


async def test_drop_reads_no_further_queue_once_its_limit_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_manager(confirm) as harness:
        browse_calls: list[Any] = []
        browse = harness.client.browse

        async def record_browse(queue: str, max_messages: int) -> BrowseResult:
            browse_calls.append((queue, max_messages))
            return await browse(queue, max_messages)

        monkeypatch.setattr(harness.client, "browse", record_browse)
        result = await harness.manager.drop(ORDERS, DeadLetterFilter(limit=2))
        assert (len(result.outcomes), result.remaining) == (2, 3)
        assert browse_calls == [(topology.dead_letter_queue(ORDERS), 2)]


async def test_replay_dry_run_publishes_nothing() -> None:
    async with open_manager(confirm) as harness:
        replay = partial(harness.manager.replay, ORDERS, ALL, None)
        assert outcomes(await replay(dry_run=True)) == [("replayed", "")] * 5
        assert harness.published == []
        assert outcomes(await replay()) == [("replayed", "")] * 5

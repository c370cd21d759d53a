"""Delivery of events to a subscriber's application."""

import asyncio

from msgspec.structs import replace

from meshq.core.protocol import topology
from meshq.core.protocol.message import DurableOptions, Request
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from tests.support.harness import Harness, Pod

QUEUE = topology.subscription_queue("orders", "settled", "payments.settled.v1")
SETTLED = "settled:payments.settled@1=/on/settled"
EVENT = Request(
    id="e1",
    method="POST",
    target=b"/",
    headers=[(b"Host", b"localhost")],
    body=b"",
    caller="payments",
    delivery=DurableOptions(accepted_ms=1, event="payments.settled.v1"),
)


async def start(harness: Harness, subscriptions: str = SETTLED, **settings: str) -> tuple[Pod, Pod]:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=subscriptions, **settings)
    return orders, await harness.start_client("payments")


async def publish_raw(harness: Harness, event: Request) -> None:
    publication = Publication(
        exchange=topology.EVENTS_EXCHANGE,
        routing_key=f"{event.event}.0",
        body=encode(event),
        message_id=event.id,
        kind="event",
        reply_to="payments.results",
    )
    await harness.publish_raw(publication, "payments")


async def test_event_is_posted_to_subscription_path(harness: Harness) -> None:
    orders, payments = await start(harness)
    accepted = await payments.publish("payments.settled", json={"amount": 5}, headers={"ce-type": "settled"})

    request = await orders.app.next_request()
    assert (request.method, request.target, request.json()) == ("POST", "/on/settled", {"amount": 5})
    assert request.headers["ce-type"] == "settled"
    assert {name: value for name, value in request.headers.items() if name.startswith("meshq-")} == {
        "meshq-message-id": accepted.json()["id"],
        "meshq-attempt": "1",
        "meshq-attempt-id": request.headers["Meshq-Attempt-Id"],
        "meshq-durable": "1",
        "meshq-topic": "payments.settled.v1",
        "meshq-caller": "payments",
    }
    assert await harness.depth(QUEUE) == (0, 1)
    request.respond(200, b"ignored")
    assert (await harness.depth(QUEUE), orders.broker.published) == ((0, 0), [])


async def test_each_subscription_retries_an_event_separately(harness: Harness) -> None:
    orders, payments = await start(harness, f"{SETTLED},audit:payments.settled@1=/on/audit")
    orders.app.handler = lambda r: r.respond(500 if (r.target, r.attempt) == ("/on/settled", 1) else 200)

    await payments.publish("payments.settled")
    await asyncio.sleep(10)

    attempts = sorted((request.target, request.attempt) for request in orders.app.requests)
    assert attempts == [("/on/audit", 1), ("/on/settled", 1), ("/on/settled", 2)]
    assert await harness.dead_letters("orders.v1") == []


async def test_event_that_does_not_match_the_subscription_filter_is_acknowledged_without_delivery(
    harness: Harness,
) -> None:
    subscription = '[{"name": "settled", "event": "payments.settled", "path": "/", "filter": {"ce-type": "card"}}]'
    orders, payments = await start(harness, subscription)

    for kind in ("cash", "card"):
        await payments.publish("payments.settled", headers={"ce-type": kind})

    assert await harness.depth(QUEUE) == (0, 1)
    assert [request.headers["ce-type"] for request in orders.app.requests] == ["card"]
    assert await orders.metric("meshq_events_filtered_total") == 1


async def test_event_is_dead_lettered_if_the_subscriber_responds_with_400_or_404(
    harness: Harness,
) -> None:
    orders, payments = await start(harness)
    for status in (400, 404):
        await payments.publish("payments.settled")
        (await orders.app.next_request()).respond(status)

    dead_letters = await harness.dead_letters("orders.v1")
    assert {(dead_letter["queue"], dead_letter["reason"], dead_letter["sender"]) for dead_letter in dead_letters} == {
        (QUEUE, "rejected", "payments")
    }
    assert ["/on/settled" in dead_letter["detail"] for dead_letter in dead_letters] == [False, True]
    assert await harness.depth(QUEUE) == (0, 0)


async def test_publisher_cannot_choose_the_http_path_or_method_that_the_subscriber_receives(harness: Harness) -> None:
    orders, _ = await start(harness)
    for status in (200, 400):
        await publish_raw(harness, replace(EVENT, id=f"e{status}", target=b"/admin"))
        (await orders.app.next_request()).respond(status)
    await harness.settle()
    await publish_raw(harness, replace(EVENT, method="DELETE"))

    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == [
        "rejected",
        "undecodable",
    ]
    assert [request.target for request in orders.app.requests] == ["/on/settled"] * 2
    assert {publication.exchange for publication in orders.broker.published} == {topology.DEAD_LETTER_EXCHANGE}


async def test_changed_subscription_applies_to_prefetched_events(harness: Harness) -> None:
    orders, payments = await start(harness, "", MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    subscription = {"event": "payments.settled", "path": "/old"}
    assert (await orders.api("PUT /v1/subscriptions/settled", json=subscription)).status == 201
    for _ in range(4):
        await payments.publish("payments.settled")
    running = await orders.app.next_requests(3)

    assert (await orders.api("PUT /v1/subscriptions/settled", json=subscription | {"path": "/new"})).status == 200
    for request in running:
        request.respond()

    assert await harness.depth(QUEUE) == (0, 1)
    assert [request.target for request in orders.app.requests] == ["/old"] * 3 + ["/new"]


async def test_deleted_subscription_requeues_prefetched_events_for_other_instances(harness: Harness) -> None:
    orders, payments = await start(harness, "", MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    await orders.api("PUT /v1/subscriptions/settled", json={"event": "payments.settled", "path": "/on/settled"})
    for _ in range(4):
        await payments.publish("payments.settled")
    running = await orders.app.next_requests(3)
    assert await harness.depth(QUEUE) == (0, 4)
    other = await harness.start("orders", MESHQ_SUBSCRIBE=SETTLED)
    other.app.respond_with(200)

    assert (await orders.api("DELETE /v1/subscriptions/settled")).status == 204
    for request in running:
        request.respond()

    assert (await harness.depth(QUEUE), orders.app.requests) == ((0, 0), running)
    assert [request.attempt for request in other.app.requests] == [1]

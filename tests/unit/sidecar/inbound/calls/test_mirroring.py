"""Mirrored calls at their receiver: they are processed once, get no reply, and their failures are only counted."""

import asyncio

import pytest

from meshq.core.protocol import topology
from meshq.core.protocol.message import DurableOptions, Request, RequestReplyOptions
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from tests.support.harness import Harness, Pod

CALLS, WORK = "meshq.orders.v2.call", "meshq.orders.v2.work"


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    """Return the instance of version 2, which gets a copy of every call to version 1, and the caller."""
    (await harness.start("orders", MESHQ_ORDERED="1")).app.respond_with(201)
    mirror = await harness.start("orders", "2.0.0", **settings)
    checkout = await harness.start_client("checkout")
    await harness.set_route("orders", weights={"1": 100}, mirror={"to": "2", "percent": 100})
    return mirror, checkout


async def assert_discarded(harness: Harness, mirror: Pod, queue: str, failure: str = "") -> None:
    await asyncio.sleep(2)
    assert await harness.depth(queue) == (0, 0)
    assert mirror.broker.published == [], "no reply, result, retry or dead letter"
    assert await mirror.metric("meshq_mirror_failed_total") == bool(failure)
    assert await mirror.metric("meshq_mirror_failed_total", reason=failure) == bool(failure)


@pytest.mark.parametrize(("queue", "status"), [(CALLS, 500), (WORK, 200)])
async def test_mirrored_call_has_the_mirror_header_and_its_response_is_discarded(
    harness: Harness, queue: str, status: int
) -> None:
    mirror, checkout = await start(harness)
    mirror.app.respond_with(status)

    response = await checkout.call("orders", headers={"Prefer": "respond-async, wait=5"} if queue == WORK else {})

    assert response.status == 201
    await assert_discarded(harness, mirror, queue)
    (request,) = mirror.app.requests
    assert (request.headers["Meshq-Mirror"], request.headers["Meshq-Caller"]) == ("1", "checkout")
    assert await mirror.metric("meshq_inbound_requests_total", topic="orders.v2", code=str(status)) == 1


@pytest.mark.parametrize(
    ("queue", "delivery"),
    [(CALLS, RequestReplyOptions()), (WORK, DurableOptions(accepted_ms=1, reply_copy_to="checkout.i.1"))],
    ids=["request-reply", "durable"],
)
@pytest.mark.parametrize("fails", [False, True])
async def test_mirrored_call_with_a_reply_address_gets_no_reply(
    harness: Harness, queue: str, delivery: RequestReplyOptions | DurableOptions, fails: bool
) -> None:
    mirror = await harness.start("orders", "2.0.0")
    mirror.app.handler = lambda request: request.reset() if fails else request.respond()
    mirrored = Request(
        id="m1",
        method="GET",
        target=b"/",
        headers=[(b"Host", b"localhost")],
        caller="checkout",
        mirrored=True,
        delivery=delivery,
    )
    key = queue.removeprefix("meshq.")

    await harness.publish_raw(
        Publication(
            exchange=topology.CALLS_EXCHANGE,
            routing_key=key,
            body=encode(mirrored),
            message_id="m1",
            kind="call",
            reply_to="checkout.results",
        ),
        "checkout",
    )

    failure = "bad-gateway" if queue == CALLS else "attempts"
    await assert_discarded(harness, mirror, queue, failure if fails else "")
    assert "update_jobs" not in mirror.store.calls, "a mirrored call cannot be cancelled"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outcome", "reason"), [("reset", "bad-gateway"), ("timeout", "deadline"), ("too large", "bad-gateway")]
)
async def test_failed_mirrored_call_is_counted_and_not_retried(harness: Harness, outcome: str, reason: str) -> None:
    mirror, checkout = await start(harness, MESHQ_APP_TIMEOUT="1s", MESHQ_MAX_BODY="1000")
    await checkout.call("orders")
    request = await mirror.app.next_request()

    if outcome == "reset":
        request.reset()
    elif outcome == "too large":
        request.respond(200, bytes(1001))

    await assert_discarded(harness, mirror, CALLS, reason)
    assert len(mirror.app.requests) == 1


async def test_mirrored_call_of_a_killed_instance_is_not_started_again(harness: Harness) -> None:
    mirror, checkout = await start(harness)
    await checkout.call("orders")
    await mirror.app.next_request()

    other = await harness.start("orders", "2.0.0")
    await mirror.kill()

    await assert_discarded(harness, other, CALLS)
    assert other.app.requests == []


async def test_mirrored_call_is_requeued_after_a_refused_connection(harness: Harness) -> None:
    mirror, checkout = await start(harness)
    mirror.app.stop()
    await checkout.call("orders")
    assert await harness.depth(CALLS) == (1, 0)

    await mirror.app.start()

    assert (await mirror.app.next_request()).headers["Meshq-Mirror"] == "1"


async def test_mirrored_call_from_a_denied_caller_is_discarded_and_counted_as_failed(harness: Harness) -> None:
    mirror, checkout = await start(harness)
    await checkout.look_up("orders")
    harness.faults.outage("registry", checkout)  # otherwise the caller's own sidecar rejects the call
    await harness.set_route("orders", allow=["shop"])

    await checkout.call("orders")

    await assert_discarded(harness, mirror, CALLS, "denied")
    assert mirror.app.requests == []


@pytest.mark.slow
@pytest.mark.parametrize(("status", "reason"), [(422, "rejected"), (500, "attempts")])
@pytest.mark.parametrize("key", ["", "k"], ids=["unordered", "ordered"])
async def test_failed_durable_mirrored_call_is_neither_retried_nor_dead_lettered(
    harness: Harness, status: int, reason: str, key: str
) -> None:
    mirror, checkout = await start(harness, MESHQ_ORDERED="1")

    for response_status in (status, 200):
        await checkout.send("orders", headers={"Meshq-Key": key} if key else {})
        (await mirror.app.next_request()).respond(response_status)

    queue = topology.key_queue("orders.v2", topology.get_partition(key)) if key else WORK
    await assert_discarded(harness, mirror, queue, reason)
    assert len(mirror.app.requests) == 2

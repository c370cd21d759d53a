"""Inbound request-reply calls with an `Idempotency-Key`."""

import asyncio

import pytest

from tests.support.harness import Harness, Pod, Response

QUEUE = "meshq.orders.v1.call"


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("orders", **settings), await harness.start_client("checkout")


def pay(caller: Pod, target: str = "/pay", body: bytes = b"x") -> asyncio.Task[Response]:
    return caller.call("orders", f"POST {target}", headers={"Idempotency-Key": "k"}, body=body)


async def test_duplicate_gets_the_stored_response_from_another_instance(harness: Harness) -> None:
    first_instance, checkout = await start(harness)
    first_instance.app.respond_with(201, b"paid", headers={"X-Receipt": "7"})
    await pay(checkout)
    assert first_instance.app.requests[0].headers["Idempotency-Key"] == "k"
    orders = await harness.start("orders")
    await first_instance.terminate()

    response = await pay(checkout)

    assert (response.status, response.body, response.headers["X-Receipt"]) == (201, b"paid", "7")
    assert response.headers["Meshq-Served-By"] == "orders/1.0.0/orders-1"
    assert (orders.app.requests, await orders.metric("meshq_deduplicated_total")) == ([], 1)
    assert await harness.depth(QUEUE) == (0, 0)


@pytest.mark.parametrize(("service", "user"), [("billing", "billing"), ("checkout", "intruder")])
async def test_stored_response_is_not_returned_to_another_caller(harness: Harness, service: str, user: str) -> None:
    orders, checkout = await start(harness)
    other = await harness.start_client(service, user=user)
    orders.app.respond_with(201, b"for checkout")
    await pay(checkout)

    orders.app.respond_with(201, b"for the other")

    assert (await pay(other)).body == b"for the other"


async def test_duplicates_wait_for_the_first_response_without_using_a_concurrency_slot(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="2")
    calls = [pay(checkout) for _ in range(3)]
    first = await orders.app.next_request()

    checkout.call("orders", "GET /other")
    assert (await orders.app.next_request()).target == "/other"
    first.respond(201, b"paid")

    assert [(await call).body for call in calls] == [b"paid"] * 3
    assert len(orders.app.requests) == 2


@pytest.mark.parametrize("status", [404, 503, 502], ids=["404", "503", "reset"])
async def test_duplicate_is_processed_after_the_first_call_fails(harness: Harness, status: int) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="1")
    first = pay(checkout)
    request = await orders.app.next_request()
    second = pay(checkout)
    await harness.settle()
    orders.app.respond_with(201)

    request.reset() if status == 502 else request.respond(status)
    await asyncio.sleep(1)

    assert (first.result().status, second.result().status) == (status, 201)


async def test_duplicate_gets_the_retry_state_of_the_failed_call(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(503, headers={"Meshq-Retry-State": "step-2"})

    await pay(checkout)
    await pay(checkout)

    assert [request.headers.get("Meshq-Retry-State") for request in orders.app.requests] == [None, "step-2"]


@pytest.mark.parametrize(("target", "body"), [("/pay", b"other"), ("/pay?other", b"x")])
async def test_reused_idempotency_key_with_another_body_or_query_gets_422(
    harness: Harness, target: str, body: bytes
) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(201)
    await pay(checkout)

    response = await pay(checkout, target, body)

    assert (response.status, response.error, response.json()["retryable"]) == (422, "key-reused", False)
    assert len(orders.app.requests) == 1
    assert await harness.depth(QUEUE) == (0, 0)


@pytest.mark.parametrize(("status", "error", "processed"), [(200, "response-not-stored", 1), (404, None, 2)])
async def test_response_over_max_body_marks_the_idempotency_key_processed_only_on_success(
    harness: Harness, status: int, error: str | None, processed: int
) -> None:
    orders, checkout = await start(harness, MESHQ_MAX_BODY="1000")
    orders.app.respond_with(status, bytes(1001))

    first, second = await pay(checkout), await pay(checkout)

    assert (first.status, first.body) == (status, bytes(1001))
    assert (second.error, len(orders.app.requests)) == (error, processed)


async def test_response_is_returned_during_a_store_outage_and_stored_afterwards(harness: Harness) -> None:
    orders, checkout = await start(harness)
    first = pay(checkout)
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders):
        request.respond(201, b"paid")
        assert (await first).body == b"paid"

    assert ((await pay(checkout)).body, len(orders.app.requests)) == (b"paid", 1)


async def test_reply_and_drain_both_wait_until_the_response_is_stored(harness: Harness) -> None:
    """Otherwise the caller could send a duplicate to another instance before the store has the response."""
    orders, checkout = await start(harness)
    call = pay(checkout)
    request = await orders.app.next_request()
    await orders.api("POST /v1/self/drain")
    drained = orders.request("GET /v1/self/drain/wait")

    harness.faults.latency("store", 2, orders)
    request.respond(201)
    await asyncio.sleep(1.5)

    assert (call.done(), drained.done()) == (False, False)
    assert ((await call).status, (await drained).status) == (201, 200)


@pytest.mark.parametrize("waits_for", ["the store", "a free slot", "the first call"])
async def test_pause_requeues_a_waiting_call_and_releases_its_idempotency_key(harness: Harness, waits_for: str) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="1" if waits_for == "a free slot" else "2")
    if waits_for == "the first call":
        pay(checkout)
    with harness.faults.latency("store", 1, orders):
        call = pay(checkout)
        await harness.settle()
    if waits_for != "the first call":
        checkout.call("orders")
    running = await orders.app.next_request()
    await asyncio.sleep(0 if waits_for == "the store" else 1.5)

    await orders.api("POST /v1/self/pause", json={})
    assert (await harness.depth(QUEUE)).ready == 1
    running.respond(503)
    await asyncio.sleep(2)
    orders.app.respond_with(201)
    await orders.api("POST /v1/self/resume")
    await harness.settle()

    assert (call.result().status, call.result().headers["Meshq-Attempt"]) == (201, "1")


async def test_call_that_is_redelivered_during_its_key_lookup_is_processed_once(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(201)
    started_at = harness.now
    with harness.faults.latency("store", 1, orders):
        call = pay(checkout)
        await harness.settle()

    harness.faults.outage("broker", orders).end()

    assert (await call).status == 201
    assert harness.now - started_at < 3, "the lost delivery releases its lease"
    assert (await harness.depth(QUEUE), len(orders.app.requests)) == ((0, 0), 1)

"""Requests with an Idempotency-Key are processed once, across instances and store outages."""

import asyncio
from base64 import b64encode
from typing import Any

import pytest

from meshq.core.protocol import topology
from tests.support.harness import Harness, Pod, Response

WORK = "meshq.orders.v1.work"
KEY = {"Idempotency-Key": "k-1"}


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    settings.setdefault("MESHQ_APP_CONCURRENCY", "16")  # so that only its key keeps a duplicate from starting
    return await harness.start("orders", **settings), await harness.start_client("checkout")


def pay(caller: Pod, operation: str = "POST /pay", body: bytes = b"5 EUR", **headers: str) -> asyncio.Task[Response]:
    return caller.call("orders", operation, body=body, headers={**KEY, "Meshq-Timeout": "5m", **headers})


async def pay_durably(caller: Pod, operation: str = "POST /pay", body: bytes = b"5 EUR", **headers: str) -> str:
    return await caller.send("orders", operation, body=body, headers={**KEY, **headers})


async def switch_instance(harness: Harness, orders: Pod, **settings: str) -> Pod:
    """Send further calls to a new instance, which responds with 200. Running calls continue at the old one."""
    await orders.api("POST /v1/self/pause", json={})
    other = await harness.start("orders", **settings)
    other.app.respond_with(200)
    return other


# --- deduplication ----------------------------------------------------------------------------------------------------


async def test_duplicate_calls_on_any_instance_wait_for_the_original_call_and_get_its_response(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness)
    calls = [pay(checkout), pay(checkout)]
    request = await orders.app.next_request()
    other = await switch_instance(harness, orders)
    calls.append(pay(checkout))
    call_id = await pay_durably(checkout)
    await asyncio.sleep(5)

    request.respond(201, b"paid", headers={"X": "1"})
    await asyncio.sleep(1)

    for response in (*(call.result() for call in calls), await checkout.result(call_id), await pay(checkout)):
        assert (response.status, response.body, response.headers["X"]) == (201, b"paid", "1")
        assert response.headers["Meshq-Served-By"] == "orders/1.0.0/orders-1"
    assert (orders.app.requests, other.app.requests, await harness.depth(WORK)) == ([request], [], (0, 0))
    assert sum([await pod.metric("meshq_deduplicated_total") for pod in (orders, other)]) == 4


async def test_idempotency_key_is_scoped_by_caller_method_and_path_and_ignored_for_get(harness: Harness) -> None:
    orders, checkout = await start(harness)
    cart, impostor = await harness.start_client("cart"), await harness.start_client("checkout", user="evil")
    orders.app.respond_with(200)

    for _ in range(2):
        for caller in (checkout, cart, impostor):
            await pay(caller)
        for operation in ("PUT /pay", "POST /refund", "GET /pay"):
            await pay(checkout, operation)
        await pay(checkout, **{"Idempotency-Key": "k-2"})

    assert [request.method for request in orders.app.requests[7:]] == ["GET"]


async def test_each_subscription_processes_events_with_the_same_idempotency_key_once(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_SUBSCRIBE="a:paid@1=/on/a,b:paid@1=/on/b")
    orders.app.respond_with(200)

    for _ in range(2):
        await checkout.publish("paid", headers=KEY)
        await harness.settle()

    assert sorted(request.target for request in orders.app.requests) == ["/on/a", "/on/b"]
    assert await harness.depth(topology.subscription_queue("orders", "a", "paid.v1")) == (0, 0)


async def test_response_for_an_idempotency_key_is_stored_for_24_hours(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(200)
    await pay(checkout)

    for seconds, processed in ((24 * 3600 - 60, 1), (60, 2)):
        harness.clock.synchronize(
            harness.now_ms + 1000 * seconds
        )  # mesh time jumps, so no day of heartbeats is simulated
        await asyncio.sleep(6)
        await pay(checkout)
        assert len(orders.app.requests) == processed


async def test_duplicates_waiting_for_the_original_call_do_not_count_toward_the_concurrency_limit(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="2")
    await orders.raise_prefetch()
    pay(checkout)
    first = await orders.app.next_request()
    for _ in range(3):
        await pay_durably(checkout)
    unrelated = await checkout.send("orders")

    assert await harness.depth(WORK) == (0, 4)
    assert [request.id for request in orders.app.requests] == [first.id, unrelated]


async def test_job_with_an_idempotency_key_keeps_its_turn(harness: Harness) -> None:
    shop, orders = await harness.start_client("shop"), await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    orders.app.handler = lambda request: asyncio.get_running_loop().call_later(0.05, request.respond)
    for _ in range(2):  # the first round lets the prefetch grow
        for number in range(30):
            headers = {"Idempotency-Key": str(harness.now)} if number == 10 else {}
            await shop.send("orders", f"POST /{number}", headers=headers)
        await asyncio.sleep(3)

    assert [request.target for request in orders.app.requests[30:]] == [f"/{number}" for number in range(30)]


@pytest.mark.parametrize("status", [401, 422, 500, None])
async def test_failed_request_releases_its_idempotency_key_for_the_next_request(
    harness: Harness, status: int | None
) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="1")
    await pay_durably(checkout)
    first = await orders.app.next_request()
    duplicate = pay(checkout)
    await asyncio.sleep(1)

    if status is None:
        first.reset()
    else:
        first.respond(status, headers={"Meshq-Retry-State": "step-2"})

    second = await orders.app.next_request()
    assert second.received_at - first.received_at <= 2
    assert second.headers.get("Meshq-Retry-State") == (None if status is None else "step-2")
    second.respond(201)
    assert (await duplicate).status == 201


async def test_released_idempotency_key_is_not_locked_again_by_a_later_lease_renewal(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(500)
    await pay(checkout)
    await asyncio.sleep(6)

    assert (await pay(checkout, body=b"6 EUR")).status == 500


async def test_retry_gets_the_response_of_a_duplicate_call_that_has_succeeded_in_the_meantime(harness: Harness) -> None:
    orders, checkout = await start(harness)
    sent = [await pay_durably(checkout) for _ in range(2)]
    (await orders.app.next_request()).respond(500)

    duplicate = await orders.app.next_request()
    await asyncio.sleep(3)
    duplicate.respond(200, b"paid")
    await asyncio.sleep(1)

    assert [request.id for request in orders.app.requests] == sent
    assert [(await checkout.result(call_id)).body for call_id in sent] == [b"paid"] * 2


@pytest.mark.parametrize("change", [{"body": b"6 EUR"}, {"operation": "POST /pay?twice"}])
async def test_reuse_of_an_idempotency_key_with_another_body_or_query_is_rejected(
    harness: Harness, change: dict[str, Any]
) -> None:
    orders, checkout = await start(harness)
    first = pay(checkout)
    request = await orders.app.next_request()
    assert (await pay(checkout, **change)).error == "key-reused"
    request.respond()
    await first

    call_id = await pay_durably(checkout, **change)

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["id"], dead_letter["reason"], dead_letter["attempts"]) == (call_id, "key-reused", 0)
    assert ((await checkout.result(call_id)).error, orders.app.requests) == ("key-reused", [request])


async def test_stored_response_is_returned_only_for_identical_credentials(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(200, b"secret")
    ann, guess, bob = (f"Basic {b64encode(login).decode()}" for login in (b"ann:right", b"ann:wrong", b"bob:right"))
    await pay(checkout, Authorization=ann)

    assert (await pay(checkout, Authorization=guess)).error == "response-not-stored"
    assert ((await pay(checkout, Authorization=ann)).body, len(orders.app.requests)) == (b"secret", 1)
    assert ((await pay(checkout, Authorization=bob)).status, len(orders.app.requests)) == (200, 2)


@pytest.mark.parametrize(
    ("size", "job_error", "call_error"),
    [(128 * 1024, None, None), (128 * 1024 + 1, "too-large", "response-not-stored")],
    ids=["stored", "over MESHQ_MAX_BODY"],
)
async def test_idempotency_key_is_marked_processed_even_if_the_response_is_too_large_to_store(
    harness: Harness, size: int, job_error: str | None, call_error: str | None
) -> None:
    orders, checkout = await start(harness, MESHQ_MAX_BODY="128KiB")
    orders.app.respond_with(201, bytes(size))

    results = [await checkout.result(await pay_durably(checkout)) for _ in range(2)]
    call = await pay(checkout)  # it gets the key's stored response, whereas the repeated job keeps its result

    assert [response.error for response in (*results, call)] == [job_error, call_error, call_error]
    assert [result.headers["Meshq-Request-Status"] for result in results] == ["failed" if job_error else "done"] * 2
    reasons = [letter["reason"] for letter in await harness.dead_letters("orders.v1")]
    assert (len(orders.app.requests), reasons) == (1, ["result-too-large", "response-not-stored"] if job_error else [])


async def test_error_response_over_max_body_releases_the_idempotency_key_and_the_call_is_retried(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness, MESHQ_MAX_BODY="128KiB")
    await pay_durably(checkout)
    (await orders.app.next_request()).respond(503, bytes(200_000))
    assert (await orders.app.next_request()).attempt == 2


async def test_duplicate_is_not_reprocessed_when_stored_response_is_unreadable(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(200)
    done = harness.store.idempotency.complete_key
    monkeypatch.setattr(
        orders.store.idempotency, "complete_key", lambda key, owner, _, *more: done(key, owner, b"newer format", *more)
    )
    await pay(checkout)

    assert ((await pay(checkout)).error, len(orders.app.requests)) == ("response-not-stored", 1)


async def test_response_is_stored_before_the_message_is_acknowledged(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call_id = await pay_durably(checkout)
    request = await orders.app.next_request()

    with harness.faults.latency("store", 2, orders):
        request.respond(201)
        await asyncio.sleep(1)
        harness.faults.outage("broker", orders).end()
        assert (await harness.depth(WORK), (await checkout.result(call_id)).status) == ((0, 1), 202)
    await asyncio.sleep(3)

    assert (await harness.depth(WORK), (await checkout.result(call_id)).status) == ((0, 0), 201)


async def test_job_that_is_requeued_while_it_acquires_its_idempotency_key_releases_it(harness: Harness) -> None:
    orders, checkout = await start(harness)
    with harness.faults.latency("store", 1, orders):
        call_id = await pay_durably(checkout)
        await asyncio.sleep(0.75)

    other = await switch_instance(harness, orders)
    await asyncio.sleep(2)

    assert ([request.id for request in other.app.requests], len(orders.app.requests)) == ([call_id], 0)


@pytest.mark.parametrize(("status", "processed"), [(200, False), (400, True)])
async def test_pause_requeues_a_duplicate_that_is_waiting_for_the_original_call(
    harness: Harness, status: int, processed: bool
) -> None:
    orders, checkout = await start(harness)
    pay(checkout)
    first = await orders.app.next_request()
    duplicate = await pay_durably(checkout)
    assert await harness.depth(WORK) == (0, 1)

    await orders.api("POST /v1/self/pause", json={})
    assert await harness.depth(WORK) == (1, 0)
    first.respond(status)
    await asyncio.sleep(2)
    assert await harness.depth(WORK) == (1, 0)
    await orders.api("POST /v1/self/resume")

    assert await harness.depth(WORK) == (0, int(processed))
    assert [request.id for request in orders.app.in_flight] == [duplicate] * processed


# --- the lease on a key -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("app_timeout", [5, 100])
async def test_unrenewed_idempotency_lease_expires_after_the_app_timeout_plus_three_minutes(
    harness: Harness, app_timeout: int
) -> None:
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT=f"{app_timeout}s", MESHQ_RETRY="1")
    pay(checkout)
    request = await orders.app.next_request()
    harness.faults.outage("store", orders)
    await switch_instance(harness, orders)

    # A request with another body does not take over a lease, so it shows whether the lease exists.
    await asyncio.sleep(request.received_at + app_timeout + 179.5 - harness.now)
    assert (await pay(checkout, body=b"6 EUR")).error == "key-reused"
    await asyncio.sleep(1)
    assert (await pay(checkout, body=b"6 EUR")).status == 200


@pytest.mark.slow
async def test_long_request_keeps_its_idempotency_lease_through_a_store_outage(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="5m")
    await pay_durably(checkout)
    request = await orders.app.next_request()
    other = await switch_instance(harness, orders)
    duplicate = await pay_durably(checkout)
    await asyncio.sleep(1)

    with harness.faults.outage("store"):
        await asyncio.sleep(100)
    await asyncio.sleep(20)
    request.respond(201)
    await asyncio.sleep(1)

    assert (other.app.requests, (await checkout.result(duplicate)).status) == ([], 201)


async def test_all_idempotency_leases_are_renewed_even_after_an_idle_period(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pay_durably(checkout, "POST /earlier")
    (await orders.app.next_request()).respond()
    await asyncio.sleep(6)

    for operation in ("POST /a", "POST /b") * 2:
        await pay_durably(checkout, operation)
    await asyncio.sleep(25)

    assert [request.target for request in orders.app.in_flight] == ["/a", "/b"]


async def test_idempotency_lease_is_no_longer_renewed_once_another_instance_takes_it_over(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pay_durably(checkout)
    await orders.app.next_request()
    other = await switch_instance(harness, orders)
    other.app.respond_with(500, after=6)
    with harness.faults.outage("store", orders):
        duplicate = pay(checkout)
        await harness.until(lambda: other.app.requests)

    await duplicate
    await asyncio.sleep(6)

    other.app.respond_with(200)
    assert (await pay(checkout, body=b"6 EUR")).status == 200


async def test_request_reply_duplicate_stops_waiting_for_the_original_but_a_durable_duplicate_does_not(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness)
    await pay_durably(checkout)
    request = await orders.app.next_request()
    other = await switch_instance(harness, orders, MESHQ_APP_TIMEOUT="5s")
    durable, started_at = await pay_durably(checkout), harness.now

    assert (await pay(checkout)).error == "unavailable"
    assert 185 <= harness.now - started_at <= 186
    await asyncio.sleep(10)
    request.respond(201)
    await asyncio.sleep(1)
    assert (other.app.requests, (await checkout.result(durable)).status) == ([], 201)
    assert await other.metric("meshq_retries_total") == 0


@pytest.mark.parametrize(("is_job", "seconds"), [(False, 15), (True, 10)], ids=["call", "job"])
async def test_another_instance_takes_over_an_idempotency_key_without_a_lease_renewal(
    harness: Harness, is_job: bool, seconds: int
) -> None:
    orders, checkout = await start(harness)
    if is_job:
        await pay_durably(checkout)
    else:
        pay(checkout)
    lost = await orders.app.next_request()
    other = await switch_instance(harness, orders)
    other.app.respond_with(200, b"second", after=2)
    started_at = harness.now

    with harness.faults.outage("store", orders):
        duplicate = pay(checkout)
        await harness.until(lambda: other.app.requests)
    lost.respond(200, b"first")

    assert seconds - 0.1 <= other.app.requests[0].received_at - started_at <= seconds + 1
    assert [(await duplicate).body, (await pay(checkout)).body] == [b"second", b"second"]


# --- store outages ----------------------------------------------------------------------------------------------------


async def test_store_outage_delays_an_ordered_call_with_an_idempotency_key_without_using_up_attempts(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness, MESHQ_ORDERED="1", MESHQ_APP_TIMEOUT="5s")
    orders.app.respond_with(200)

    with harness.faults.outage("store", orders):
        sent = [await pay_durably(checkout, **{"Meshq-Key": "a"})]
        sent.append(await checkout.send("orders", headers={"Meshq-Key": "a"}))
        await asyncio.sleep(40)
        assert (orders.app.requests, await orders.metric("meshq_retries_total")) == ([], 0)
    await asyncio.sleep(6)

    assert [(request.id, request.attempt) for request in orders.app.requests] == [(sent[0], 1), (sent[1], 1)]


async def test_idempotency_key_is_released_after_a_store_outage_that_interrupted_its_acquisition(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(200)
    with harness.faults.latency("store", 1, orders):
        call = pay(checkout)
        await asyncio.sleep(0.5)
    with harness.faults.outage("store", orders, method="acquire_key"):
        await asyncio.sleep(4)
    started_at = harness.now

    assert (await call).status == 200
    assert harness.now - started_at < 2


@pytest.mark.parametrize(("outage", "freed"), [(183, 3), (186, 0)])
async def test_cleanup_of_idempotency_keys_after_a_store_outage_is_limited_by_count_and_age(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, outage: int, freed: int
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.idempotency.guard.MAX_UNCONFIRMED_LEASES", 3)
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="5s")
    with (
        harness.faults.outage("store", orders, method="acquire_key"),
        harness.faults.outage("store", orders, method="release_key"),
    ):
        calls = [pay(checkout) for _ in range(5)]
        await asyncio.sleep(0.5)
        for call in calls:
            call.cancel()
        await asyncio.sleep(outage)
        orders.store.calls.clear()

    await asyncio.sleep(2)

    assert orders.store.calls.count("release_key") == freed


@pytest.mark.parametrize(("outage", "processed"), [(183, 1), (187, 2)])
async def test_response_is_stored_after_a_store_outage_unless_the_idempotency_lease_has_expired(
    harness: Harness, outage: int, processed: int
) -> None:
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="5s")
    call = pay(checkout)
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders):
        request.respond(201)
        assert ((await call).status, round(harness.now - request.received_at)) == (201, 0)
        await asyncio.sleep(outage)
    await asyncio.sleep(1)
    orders.app.respond_with(201)
    await pay(checkout)

    assert len(orders.app.requests) == processed
    assert [record.levelname for record in harness.logs].count("ERROR") == processed - 1


async def test_response_is_stored_although_its_instance_stops_during_an_outage(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call = pay(checkout)
    request = await orders.app.next_request()

    with harness.faults.outage("store", orders):
        request.respond(201)
        await call
        shutdown = orders.terminate()
        await asyncio.sleep(10)
    await shutdown

    (await harness.start("orders")).app.respond_with(200)
    assert (await pay(checkout)).status == 201


@pytest.mark.slow
async def test_responses_that_wait_for_the_store_count_against_max_memory(harness: Harness) -> None:
    settings = {"MESHQ_MAX_MEMORY": "16MiB", "MESHQ_APP_CONCURRENCY": "1", "MESHQ_SUBSCRIBE": "a:paid@1=/on/a"}
    orders, checkout = await start(harness, **settings)
    orders.app.respond_with(200, bytes(2**20))

    with harness.faults.outage("store", orders, method="complete_key"):
        for number in range(16):
            await checkout.publish("paid", headers={"Idempotency-Key": str(number)})
        await asyncio.sleep(5)
        assert len(orders.app.requests) <= 8

    await harness.until(lambda: len(orders.app.requests) == 16)


async def test_job_is_delayed_after_unexpected_store_error_without_counting_an_attempt(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="1")
    error, started_at = RuntimeError("a bug in the store"), harness.now
    with harness.faults.raise_error("store", "acquire_key", error):
        await pay_durably(checkout)
        assert await harness.depth(WORK) == (0, 0)

    request = await orders.app.next_request()
    assert (request.attempt, round(request.received_at - started_at)) == (1, 5)
    harness.exceptions.remove(error)


@pytest.mark.parametrize(("method", "status"), [("acquire_key", 503), ("complete_key", 200)])
async def test_unexpected_store_error_is_logged_and_leaves_no_call_waiting(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, method: str, status: int
) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(200)
    error = RuntimeError("a bug in the store")

    async def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr(orders.store.idempotency, method, fail)

    assert (await pay(checkout)).status == status
    harness.exceptions.remove(error)


async def test_key_of_a_lost_instance_is_taken_over_although_its_message_keeps_being_requeued(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pay_durably(checkout)
    await orders.app.next_request()
    other = await switch_instance(harness, orders)
    await orders.kill()

    for _ in range(4):
        await asyncio.sleep(6)
        await other.api("POST /v1/self/pause", json={})
        await other.api("POST /v1/self/resume")

    assert len(other.app.requests) == 1

"""Messages with an ordering key run one at a time and in order, through retries, pauses and lost instances."""

import asyncio
from collections import defaultdict

import pytest
from msgspec.structs import replace

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.protocol.message import DurableOptions, Request
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from meshq_sidecar.inbound.ordering.retries import EVENT_LEASE_SECONDS
from tests.support.harness import AppRequest, Harness, Pod

KEYS = {"a": "a", "b": "b6", "c": "b14"}
"""The first letter of a test message's name selects its ordering key. All these keys are in one partition."""
(PARTITION,) = {topology.get_partition(key) for key in KEYS.values()}
QUEUE = f"meshq.orders.v1.key.{PARTITION}"
PAID = '[{"name": "paid", "event": "paid@1", "path": "/paid", "mode": "ordered"}]'


async def start_orders(harness: Harness, **settings: str) -> Pod:
    defaults = {"MESHQ_ORDERED": "1", "MESHQ_RETRY": "3:1s,5s", "MESHQ_APP_CONCURRENCY": "3"}
    return await harness.start("orders", **defaults | settings)


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await start_orders(harness, **settings), await harness.start_client("checkout")


async def send(checkout: Pod, *names: str) -> list[str]:
    return [await checkout.send("orders", f"POST /{name}", headers={"Meshq-Key": KEYS[name[0]]}) for name in names]


async def expect(pod: Pod, name: str, attempt: int = 1) -> AppRequest:
    request = await pod.app.next_request()
    assert (request.target, request.attempt) == (f"/{name}", attempt)
    return request


async def publish_raw(harness: Harness, body: bytes) -> None:
    await harness.publish_raw(
        Publication(
            exchange=topology.CALLS_EXCHANGE,
            routing_key=f"orders.v1.key.{PARTITION}",
            body=body,
            message_id="m1",
            kind="call",
        ),
        "checkout",
    )


async def pause(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/pause", json={})).status == 200


async def resume(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/resume")).status == 200


async def reconnect(harness: Harness, pod: Pod) -> None:
    await harness.settle()
    harness.faults.outage("broker", pod).end()
    await harness.settle()


def received_names(pod: Pod) -> list[str]:
    return [request.target[1:] for request in pod.app.requests]


# --- order ------------------------------------------------------------------------------------------------------------


async def test_calls_with_one_ordering_key_run_in_order_while_other_keys_run_concurrently(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2", "a3", "b1", "b2")
    a1, b1 = await expect(orders, "a1"), await expect(orders, "b1")
    assert (b1.headers["Meshq-Key"], await harness.depth(QUEUE), received_names(orders)) == ("b6", (0, 5), ["a1", "b1"])

    b1.respond()
    (await expect(orders, "b2")).respond()
    a1.respond()
    (await expect(orders, "a2")).respond()
    (await expect(orders, "a3")).respond()

    assert await harness.depth(QUEUE) == (0, 0)


@pytest.mark.parametrize("status", [200, 400], ids=["unwritten result", "unconfirmed dead letter"])
async def test_call_waits_until_the_previous_call_with_its_ordering_key_is_settled(
    harness: Harness, status: int
) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2")
    a1 = await expect(orders, "a1")
    faults = harness.faults

    with faults.outage("store", orders, method="reserve_result") if status == 200 else faults.hold_confirms(orders):
        a1.respond(status)
        await asyncio.sleep(2)
        assert received_names(orders) == ["a1"]

    await expect(orders, "a2")


async def test_poison_message_blocks_only_its_ordering_key_until_it_is_dead_lettered(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="7s")
    poison, _ = await send(checkout, "a1", "a2")
    first = await expect(orders, "a1")
    first.respond(500)
    await send(checkout, "b1")
    (await expect(orders, "b1")).respond()

    second = await expect(orders, "a1", 2)  # times out
    third = await expect(orders, "a1", 3)
    third.respond(500)
    (await expect(orders, "a2")).respond()

    assert [round(item.received_at - first.received_at, 1) for item in (second, third)] == [1, 1 + 7 + 5]
    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["id"], dead_letter["reason"], dead_letter["attempts"], dead_letter["status"]) == (
        poison,
        "attempts",
        3,
        500,
    )
    assert topology.DELAY_EXCHANGE not in {publication.exchange for publication in orders.broker.published}
    assert await harness.depth(QUEUE) == (0, 0)


async def test_refused_connections_and_pauses_keep_order_and_count_no_attempt(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pause(orders)
    await send(checkout, "a1", "a2")
    for _ in range(4):
        orders.app.stop()
        await resume(orders)
        assert (await harness.depth(QUEUE), await orders.is_ready()) == ((2, 0), False)
        await pause(orders)
        await orders.app.start()
        await asyncio.sleep(1)
    await resume(orders)

    for attempt in (1, 2, 3):
        (await expect(orders, "a1", attempt)).respond(500)
    await expect(orders, "a2")


async def test_job_near_the_delivery_limit_keeps_its_place_after_a_refused_connection(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pause(orders)
    await send(checkout, "a1", "a2")
    for _ in range(DELIVERY_LIMIT // 2):
        await harness.faults.crash_consumer(QUEUE)
    orders.app.stop()
    await resume(orders)
    assert await harness.depth(QUEUE) == (2, 0)

    await orders.app.start()

    (await expect(orders, "a1")).respond()
    await expect(orders, "a2")


async def test_cancelled_calls_do_not_block_their_ordering_key(harness: Harness) -> None:
    orders, checkout = await start(harness)
    sent = await send(checkout, "a1", "a2", "a3", "a4")
    first = await expect(orders, "a1")
    for call_id in sent[1:3]:
        assert (await checkout.api(f"DELETE /v1/jobs/{call_id}")).status == 204

    first.respond()

    (await expect(orders, "a4")).respond()
    assert await harness.depth(QUEUE) == (0, 0)


async def test_hundreds_of_expired_calls_of_one_key_do_not_overflow_the_stack(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="125")
    await send(checkout, "a1")
    first = await expect(orders, "a1")
    expired = Request(
        id="",
        method="POST",
        target=b"/",
        headers=[],
        body=b"",
        caller="checkout",
        deadline_ms=1,
        delivery=DurableOptions(accepted_ms=1, key="a"),
    )
    for number in range(300):
        await publish_raw(harness, encode(replace(expired, id=f"m{number}")))
    await send(checkout, "a2")
    assert await harness.depth(QUEUE) == (0, 302)

    first.respond()

    await expect(orders, "a2")
    assert (await harness.depth(QUEUE), await harness.depth("meshq.orders.v1.dead")) == ((0, 1), (300, 0))


async def test_ordered_message_in_a_newer_wire_version_is_dead_lettered_instead_of_deferred(harness: Harness) -> None:
    await start_orders(harness)
    await publish_raw(
        harness,
        b"\x03"
        + encode(
            Request(
                id="m1",
                method="POST",
                target=b"/",
                headers=[],
                body=b"",
                caller="checkout",
                delivery=DurableOptions(accepted_ms=1, key="a"),
            )
        )[1:],
    )
    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == ["undecodable"]


async def test_ordered_jobs_are_processed_after_a_refused_connection(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.stop()
    headers = {"Prefer": "respond-async, wait=30", "Meshq-Key": KEYS["a"]}
    jobs = [checkout.call("orders", f"POST /{name}", headers=headers) for name in ("a1", "a2")]
    assert await harness.depth(QUEUE) == (2, 0)

    orders.app.respond_with(201)
    await orders.app.start()

    assert [(await job).status for job in jobs] == [201, 201]
    assert received_names(orders) == ["a1", "a2"]


async def test_circuit_breaker_keeps_order_and_attempt_count(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="50:0s")
    await send(checkout, "a1", "a2", "a3")
    for attempt in range(1, 11):
        (await expect(orders, "a1", attempt)).respond(503)
    assert await harness.depth(QUEUE) == (3, 0)

    trial = await expect(orders, "a1", 11)
    # RabbitMQ would reorder the requeued messages if the trial fetched only the first of them.
    assert await harness.depth(QUEUE) == (0, 3)
    trial.respond()
    (await expect(orders, "a2")).respond()
    await expect(orders, "a3")


async def test_ordered_subscription_keeps_order_of_each_key_through_retries(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="settled:payments.settled@1=/on/settled:ordered")
    payments = await harness.start_client("payments")
    processed = defaultdict[str, list[int]](list)

    def handle(request: AppRequest) -> None:
        fails = request.json() % 4 == 0 and request.attempt == 1
        if not fails:
            processed[request.headers["Meshq-Key"]].append(request.json())
        request.respond(500 if fails else 200)

    orders.app.handler = handle
    for number in range(20):
        await payments.publish("payments.settled", json=number, headers={"Meshq-Key": f"customer-{number % 5}"})
    await asyncio.sleep(5)

    assert processed == {f"customer-{first}": list(range(first, 20, 5)) for first in range(5)}


# --- handing a partition to another instance --------------------------------------------------------------------------


async def test_draining_instance_keeps_partition_until_running_calls_are_settled(harness: Harness) -> None:
    orders, checkout = await start(harness)
    other = await start_orders(harness)
    other.app.respond_with(200)
    await send(checkout, "a1", "a2", "b1", "b2")
    a1, b1 = await orders.app.next_requests(2)

    shutdown = orders.terminate()
    await send(checkout, "c1")
    a1.respond()
    await asyncio.sleep(1)
    with harness.faults.hold_confirms(orders):
        b1.respond(400)
        await asyncio.sleep(1)
        assert (received_names(other), shutdown.done()) == ([], False)

    assert await harness.depth(QUEUE) == (0, 0)
    assert (received_names(orders), received_names(other)) == (["a1", "b1"], ["a2", "b2", "c1"])
    await shutdown


@pytest.mark.parametrize("fails_before_pause", [True, False])
async def test_pause_gives_up_the_ordered_partition_without_waiting_for_a_pending_retry(
    harness: Harness, fails_before_pause: bool
) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2")
    request = await expect(orders, "a1")

    if fails_before_pause:
        request.respond(500)
        await harness.settle()
        await pause(orders)
    else:
        await pause(orders)
        assert await harness.depth(QUEUE) == (0, 2)
        request.respond(500)

    assert await harness.depth(QUEUE) == (2, 0)
    await resume(orders)
    request = await expect(orders, "a1", 2)
    await asyncio.sleep(3)
    assert received_names(orders) == ["a1", "a1"], "the retry timer from before the pause must not start the call again"
    request.respond()
    await expect(orders, "a2")


async def test_order_is_kept_if_the_instance_resumes_while_a_call_is_still_running(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2", "a3")
    first = await expect(orders, "a1")

    await pause(orders)
    await resume(orders)
    orders.app.respond_with(200)
    first.respond()

    assert (await harness.depth(QUEUE), received_names(orders)) == ((0, 0), ["a1", "a2", "a3"])


@pytest.mark.slow
@pytest.mark.parametrize(("failures", "attempt"), [(0, 2), (1, 3)])
async def test_call_in_progress_is_retried_first_when_another_instance_takes_over_its_partition(
    harness: Harness, failures: int, attempt: int
) -> None:
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="20s")
    await send(checkout, "a1", "a2", "a3")
    running = await expect(orders, "a1")
    if failures:
        running.respond(500)
        running = await expect(orders, "a1", 2)
    other = await start_orders(harness)

    harness.faults.outage("broker", orders)
    (await expect(other, "a1", attempt)).respond()
    running.respond()
    (await expect(other, "a2")).respond()
    (await expect(other, "a3")).respond()

    assert (await harness.depth(QUEUE), set(received_names(orders))) == ((0, 0), {"a1"})


async def test_successor_with_fewer_slots_fetches_all_requeued_messages(harness: Harness) -> None:
    """Otherwise RabbitMQ would reorder them at the next handover."""
    orders, checkout = await start(harness)
    await send(checkout, *[f"a{number}" for number in range(40)])
    await orders.terminate()
    await start_orders(harness, MESHQ_APP_CONCURRENCY="1")
    assert await harness.depth(QUEUE) == (0, 40)


async def test_retry_keeps_its_attempt_due_time_and_state_at_another_instance(harness: Harness) -> None:
    holder, checkout = await start(harness)
    await send(checkout, "a1", "a2")
    request = await expect(holder, "a1")

    for attempt, version in ((2, "1.0.0"), (3, "2.0.0")):
        failed_at = request.received_at
        request.respond(500, headers={"Retry-After": "20", "Meshq-Retry-State": f"page-{attempt}"})
        successor = await harness.start("orders", version, MESHQ_ORDERED="1", MESHQ_RETRY="3:1s")
        await harness.set_route("orders", current=int(version[0]))
        await holder.terminate()
        holder = successor
        request = await expect(holder, "a1", attempt)
        assert round(request.received_at - failed_at) == 20
        assert request.headers["Meshq-Retry-State"] == f"page-{attempt}"
    request.respond(500)

    await expect(holder, "a2")
    assert [(item["reason"], item["attempts"]) for item in await harness.dead_letters("orders.v2")] == [("attempts", 3)]


async def test_call_that_kills_every_instance_is_dead_lettered_after_its_attempts(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2")

    for attempt in (1, 2, 3):
        await expect(orders, "a1", attempt)
        await orders.kill()
        orders = await start_orders(harness)

    await expect(orders, "a2")
    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == ["delivery-limit"]


async def test_broker_reconnect_keeps_call_order_and_attempt_counts_without_duplicates(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await send(checkout, "a1", "a2", "a3")
    first = await expect(orders, "a1")

    await reconnect(harness, orders)
    assert await harness.depth(QUEUE) == (0, 3)
    first.respond()
    for attempt in (1, 2, 3):
        (await expect(orders, "a2", attempt)).respond(500)
        await reconnect(harness, orders)
    (await expect(orders, "a3")).respond()

    assert (await harness.depth(QUEUE), len(orders.app.requests)) == ((0, 0), 5)


async def test_prefetched_calls_do_not_start_during_broker_outage(harness: Harness) -> None:
    orders, checkout = await start(harness)
    raw = Request(
        id="m1",
        method="POST",
        target=b"/a1",
        headers=[(b"Host", b"localhost")],
        body=b"",
        caller="checkout",
        delivery=DurableOptions(accepted_ms=1, key="a"),
    )
    await publish_raw(harness, encode(raw))  # has no result, so it ends during the outage
    await send(checkout, "a2", "a3")
    first = await expect(orders, "a1")
    orders.app.respond_with(200)

    with harness.faults.outage("broker", orders):
        first.respond()
        await asyncio.sleep(2)
        assert received_names(orders) == ["a1"]

    assert (await harness.depth(QUEUE), received_names(orders)) == ((0, 0), ["a1", "a2", "a3"])


@pytest.mark.slow
async def test_deferrals_persist_when_another_instance_takes_over_the_partition(harness: Harness) -> None:
    holder, checkout = await start(harness)
    other = await start_orders(harness)
    await send(checkout, "a1", "a2")
    for attempt in range(1, DELIVERY_LIMIT + 1):
        (await expect(holder, "a1", attempt)).respond(429, headers={"Retry-After": "1"})
    (await expect(holder, "a1", DELIVERY_LIMIT + 1)).respond(429, headers={"Retry-After": "9"})
    deferred_at = harness.now
    await harness.settle()

    harness.faults.outage("broker", holder)

    (await expect(other, "a1", DELIVERY_LIMIT + 2)).respond(500)
    assert harness.now - deferred_at == pytest.approx(9, abs=0.1)
    (await expect(other, "a1", DELIVERY_LIMIT + 3)).respond()
    await expect(other, "a2")


async def test_event_waits_while_its_partition_is_handed_to_another_major_version(harness: Harness) -> None:
    old, checkout = await start(harness, MESHQ_SUBSCRIBE=PAID)
    await checkout.publish("paid@1", body=b"first", headers={"Meshq-Key": "a"})
    first = await old.app.next_request()
    new = await harness.start("orders", "2.0.0", MESHQ_SUBSCRIBE=PAID)
    await harness.set_route("orders", current=2)

    await checkout.publish("paid@1", body=b"second", headers={"Meshq-Key": "a"})
    await asyncio.sleep(5)
    assert new.app.requests == []
    first.respond()

    second = await new.app.next_request()
    assert (second.body, second.attempt) == (b"second", 1)


async def test_event_is_not_handed_over_before_redis_has_its_retry(harness: Harness) -> None:
    holder, checkout = await start(harness, MESHQ_SUBSCRIBE=PAID, MESHQ_RETRY="3:20s")
    with harness.faults.outage("store", holder):
        await checkout.publish("paid@1", headers={"Meshq-Key": "a"})
        first = await holder.app.next_request()
        first.respond(500)
        successor = await start_orders(harness, MESHQ_SUBSCRIBE=PAID)
        await pause(holder)
        await asyncio.sleep(2)

    second = await successor.app.next_request()

    assert second.attempt == 2
    assert second.received_at - first.received_at >= 20


# --- the leases of events ---------------------------------------------------------------------------------------------


async def publish(checkout: Pod, *names: str) -> None:
    for name in names:
        await checkout.publish("paid@1", body=name.encode(), headers={"Meshq-Key": KEYS[name[0]]})


@pytest.mark.parametrize("pause_seconds", [0, 2, 60])
async def test_running_events_block_their_keys_after_their_instance_has_lost_the_broker(
    harness: Harness, pause_seconds: int
) -> None:
    holder, checkout = await start(harness, MESHQ_SUBSCRIBE=PAID, MESHQ_APP_TIMEOUT="5m")
    await publish(checkout, "c1")
    (await holder.app.next_request()).respond()
    await asyncio.sleep(pause_seconds)
    await publish(checkout, "a1", "b1", "a2", "b2")
    running = [await holder.app.next_request() for _ in range(2)]
    successor = await start_orders(harness, MESHQ_SUBSCRIBE=PAID)
    successor.app.respond_with(200)

    with harness.faults.outage("broker", holder):
        await asyncio.sleep(5 * EVENT_LEASE_SECONDS)
        assert successor.app.requests == []
        for request in running:
            request.respond()
        await asyncio.sleep(2 * EVENT_LEASE_SECONDS)

    assert sorted(request.body for request in successor.app.requests) == [b"a2", b"b2"]


async def test_events_that_end_within_a_round_trip_to_redis_write_no_lease(harness: Harness) -> None:
    holder, checkout = await start(harness, MESHQ_SUBSCRIBE=PAID)
    holder.app.respond_with(200)

    with harness.faults.latency("redis", 0.4, holder):
        await publish(checkout, *[f"a{number}" for number in range(20)])
        await asyncio.sleep(5)

    assert len(holder.app.requests) == 20
    assert holder.store.calls.count("put_value") <= 2, "only the first event finds the writer idle"
    assert [key for key in harness.redis.keyspace.values if b"attempts:meshq.orders.on." in key] == []


async def test_slow_event_among_fast_ones_blocks_its_key(harness: Harness) -> None:
    holder, checkout = await start(harness, MESHQ_SUBSCRIBE=PAID, MESHQ_APP_TIMEOUT="5m")
    holder.app.handler = lambda request: None if request.body == b"b1" else request.respond()
    successor = await start_orders(harness, MESHQ_SUBSCRIBE=PAID)
    await pause(successor)
    with harness.faults.latency("redis", 0.4, holder):
        await publish(checkout, "a1", "a2", "b1", "a3", "b2")
        await asyncio.sleep(1)
    await resume(successor)

    with harness.faults.outage("broker", holder):
        await asyncio.sleep(3 * EVENT_LEASE_SECONDS)

        assert successor.app.requests == []

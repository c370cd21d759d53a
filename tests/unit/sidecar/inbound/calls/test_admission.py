"""How many request-reply calls an instance takes, and how they are counted."""

import asyncio
from statistics import median

import pytest

from meshq.core.protocol.message import Request, RequestReplyOptions
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, REPLIES_EXCHANGE
from meshq.interfaces import Publication, PublishOutcome
from tests.support.harness import AppRequest, Harness, Pod
from tests.support.harness.calls import both_paths, start_shop_and_orders

QUEUE = "meshq.orders.v1.call"


def sleep_for_path(request: AppRequest) -> None:
    asyncio.get_running_loop().call_later(float(request.target[1:]), request.respond)


async def measure(caller: Pod, operation: str) -> float:
    started_at = caller.harness.now
    assert (await caller.call("orders", operation)).status == 200
    return caller.harness.now - started_at


@pytest.mark.slow
@both_paths
async def test_only_the_open_request_limit_applies_to_calls_by_default(harness: Harness, fast_path: bool) -> None:
    shop, orders = await start_shop_and_orders(harness, fast_path, MESHQ_APP_MAX_OPEN="40")
    for _ in range(50):
        shop.call("orders")
    await asyncio.sleep(10)

    (row,) = [row for row in (await harness.control("GET /v1/queues")).json() if row["queue"] == QUEUE]
    assert (len(orders.app.in_flight), row["ready"]) == (40, 10)


async def test_scaling_policy_limits_calls_and_no_policy_limits_jobs(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, True)
    orders.app.respond_with(after=1)
    await asyncio.gather(*(shop.send("orders") for _ in range(100)))
    await asyncio.sleep(5.5)  # the default limit doubles each second
    assert len(orders.app.in_flight) == 16
    await harness.until(lambda: len(orders.app.requests) == 100 and not orders.app.in_flight)

    await harness.set_route("orders", scale={"max": 3})
    for _ in range(30):
        shop.call("orders")
    await asyncio.sleep(0.9)
    assert len(orders.app.in_flight) == 16


@pytest.mark.slow
@both_paths
@pytest.mark.parametrize("seconds", [pytest.param(0.005, marks=pytest.mark.long), 0.2])
async def test_call_does_not_wait_at_a_busy_instance_beside_an_idle_one(
    harness: Harness, fast_path: bool, seconds: float
) -> None:
    shop, orders = await start_shop_and_orders(harness, fast_path, MESHQ_APP_CONCURRENCY="1")
    other, reports = await harness.start("orders", MESHQ_APP_CONCURRENCY="1"), await harness.start_client("reports")
    orders.app.handler = other.app.handler = sleep_for_path
    for _ in range(int(3 / seconds)):
        await shop.call("orders", f"POST /{seconds}")
    reports.call("orders", "POST /20")

    for _ in range(20):
        await asyncio.sleep(0.05)
        assert await measure(shop, f"POST /{seconds}") < seconds + 0.65


@both_paths
async def test_new_replica_takes_the_calls_that_wait_for_a_busy_one(harness: Harness, fast_path: bool) -> None:
    shop, orders = await start_shop_and_orders(harness, fast_path, MESHQ_APP_CONCURRENCY="1")
    calls = [shop.call("orders", "POST /") for _ in range(4)]
    await asyncio.sleep(2)
    assert (await harness.depth(QUEUE)).ready == 3

    replica = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    (await replica.app.next_request()).respond()
    replica.app.respond_with()
    await asyncio.sleep(1)

    assert (sum(call.done() for call in calls), len(orders.app.requests)) == (3, 1)


@pytest.mark.slow
@both_paths
async def test_calls_get_their_share_of_the_slots_beside_a_backlog_of_jobs(harness: Harness, fast_path: bool) -> None:
    shop, orders = await start_shop_and_orders(harness, fast_path, MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(after=1)
    await asyncio.gather(*(shop.send("orders") for _ in range(100)))

    calls = [shop.call("orders", "POST /", headers={"Idempotency-Key": key}) for key in "abc"]
    await asyncio.sleep(8)

    assert [call.done() and call.result().status for call in calls] == [200] * 3


@pytest.mark.slow
async def test_calls_return_to_the_fast_path_after_a_stall(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, True, MESHQ_APP_CONCURRENCY="2")
    orders.app.respond_with(after=0.05)
    calls = []
    for number in range(400):  # 80 % of the capacity
        if number == 50:
            asyncio.get_running_loop().call_later(1.5, harness.faults.delay_messages(shop).end)
        if number == 350:
            queued_count = await orders.metric("meshq_call_claims_total")
        calls.append(harness.spawn(measure(shop, "POST /")))
        await asyncio.sleep(1 / 32)

    assert median((await asyncio.gather(*calls))[-50:]) < 0.06
    assert await orders.metric("meshq_call_claims_total") == queued_count > 0


async def test_closed_connection_does_not_block_a_path_while_the_app_stays_healthy(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, True)
    orders.app.handler = lambda request: request.reset() if "expired" in request.target else request.respond()
    for _ in range(5):
        await asyncio.gather(*(shop.call("orders", "GET /ws?token=expired") for _ in range(3)))
        await asyncio.sleep(0.5)
        assert (await shop.call("orders", "GET /ws?token=good")).status == 200


async def test_timeout_counts_once_for_the_release_that_held_the_call(harness: Harness) -> None:
    (await harness.start("orders", "1.4.2")).app.respond_with()
    hanging, shop = await harness.start("orders", "1.4.3"), await harness.start_client("shop")
    for _ in range(20):
        await shop.call("orders", "POST /", headers={"Meshq-Timeout": "1s"})
    await asyncio.sleep(8)

    rows = (await harness.control("GET /v1/stats")).json()
    counts = {row["version"]: (row["requests"], row["successRate"]) for row in rows if row["service"] == "orders"}
    hung_count = len(hanging.app.requests)
    assert counts == {"1.4.2": (20 - hung_count, 1.0), "1.4.3": (hung_count, 0.0)}


@both_paths
async def test_queue_statistics_count_waiting_and_running_calls(harness: Harness, fast_path: bool) -> None:
    shop, _ = await start_shop_and_orders(harness, fast_path, MESHQ_APP_CONCURRENCY="20")
    for _ in range(30):
        shop.call("orders")
    await asyncio.sleep(8)

    (row,) = [row for row in (await harness.control("GET /v1/queues")).json() if row["queue"] == QUEUE]
    assert (row["ready"], row["inFlight"]) == (10, 20)


async def test_ordered_jobs_do_not_starve_calls(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, True, MESHQ_ORDERED="1", MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(after=0.2)
    job = {"Prefer": "respond-async, wait=30"}
    ordered = [shop.call("orders", "POST /", headers=job | {"Meshq-Key": key}) for key in "abcd" * 10]
    await asyncio.sleep(1)

    assert (await shop.call("orders", "POST /", headers={"Meshq-Timeout": "3s"})).status == 200
    assert {(await call).status for call in ordered} == {200}


async def test_denied_caller_cannot_occupy_the_app_by_ignoring_claims(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, False, MESHQ_APP_CONCURRENCY="1")
    await harness.set_route("orders", fastPath=False, allow=["shop"])
    orders.app.respond_with()
    for number in range(1, 41):
        body = encode(
            Request(
                id=f"m{number}",
                method="GET",
                target=b"/",
                headers=[],
                caller="mallory",
                delivery=RequestReplyOptions(needs_grant=True, number=number),
            )
        )
        publication = Publication(
            exchange=CALLS_EXCHANGE,
            routing_key="orders.v1.call",
            body=body,
            message_id="m",
            kind="call",
            reply_to=f"mallory.a.{number}",
        )
        await harness.publish_raw(publication, "mallory")

    assert (await shop.call("orders", headers={"Meshq-Timeout": "1s"})).status == 200


async def test_calls_whose_reply_queue_is_on_a_lost_node_do_not_block_the_queue(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, False)
    orders.app.respond_with()
    with harness.faults.fail_publishes(PublishOutcome.REJECTED, orders, exchange=REPLIES_EXCHANGE):
        for number in range(1, 201):
            body = encode(
                Request(
                    id=f"m{number}",
                    method="GET",
                    target=b"/",
                    headers=[],
                    caller="web",
                    delivery=RequestReplyOptions(needs_grant=True, number=number),
                )
            )
            await harness.publish_raw(
                Publication(
                    exchange=CALLS_EXCHANGE,
                    routing_key="orders.v1.call",
                    body=body,
                    message_id="m",
                    kind="call",
                    reply_to="web.a.1",
                ),
                "web",
            )

        assert (await shop.call("orders", headers={"Meshq-Timeout": "3s"})).status == 200


async def test_claim_does_not_wait_behind_an_unconfirmed_one(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, False)
    orders.app.respond_with()

    with harness.faults.hold_confirms(orders):
        with harness.faults.lose_messages(orders):
            shop.call("orders", headers={"Meshq-Timeout": "5s"})
            await asyncio.sleep(1.5)
        response = await shop.call("orders", headers={"Meshq-Timeout": "2s"})

    assert response.status == 200


async def test_dropped_copy_is_resent_once_its_late_claim_reaches_the_caller(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, False)
    orders.app.respond_with()
    with harness.faults.fail_publishes(PublishOutcome.UNKNOWN, orders), harness.faults.lose_messages(orders):
        calls = [shop.call("orders", f"POST /{number}") for number in range(40)]
        await asyncio.sleep(10)
        assert await harness.depth(QUEUE) == (0, 0)

    assert [(await call).status for call in calls] == [200] * 40
    assert len(orders.app.requests) == 40


async def test_queue_rates_include_direct_calls(harness: Harness) -> None:
    shop, orders = await start_shop_and_orders(harness, True)
    orders.app.respond_with()
    for _ in range(60):
        await shop.call("orders")
        await asyncio.sleep(0.25)

    (row,) = [row for row in (await harness.control("GET /v1/queues")).json() if row["queue"] == QUEUE]
    assert (row["inRate"], row["outRate"]) == pytest.approx((4, 4), abs=0.5)


async def test_retried_call_counts_as_a_failure_of_the_release_that_lost_it(harness: Harness) -> None:
    lost, shop = await harness.start("orders", "1.4.3"), await harness.start_client("shop")
    call = shop.call("orders")
    await lost.app.next_request()
    (await harness.start("orders", "1.4.2")).app.respond_with()
    await lost.kill()
    assert (await call).status == 200
    await asyncio.sleep(8)

    rows = (await harness.control("GET /v1/stats")).json()
    counts = {row["version"]: (row["requests"], row["successRate"]) for row in rows if row["service"] == "orders"}
    assert counts == {"1.4.2": (1, 1.0), "1.4.3": (1, 0.0)}

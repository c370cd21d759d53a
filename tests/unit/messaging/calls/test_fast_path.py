"""By default, calls bypass the shared queue while an instance has capacity, and keep all their guarantees."""

import asyncio

import pytest

from meshq.core.protocol.message import Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, REPLIES_EXCHANGE
from meshq.interfaces import Publication
from meshq.messaging.calls import inbox
from meshq.messaging.calls.timers import FAILURE_TIMEOUTS
from tests.support.harness import Harness, Pod

SHARED_KEY = "orders.v1.call"


async def start_mesh(
    harness: Harness, instance_count: int = 1, version: str = "1.0.0", **settings: str
) -> tuple[Pod, list[Pod]]:
    instances = [await harness.start("orders", version, **settings) for _ in range(instance_count)]
    shop = await harness.start_client("shop")
    await shop.look_up("orders")
    return shop, instances


def count_shared_calls(caller: Pod) -> int:
    return sum(publication.routing_key == SHARED_KEY for publication in caller.broker.published)


def get_busy_first(instances: list[Pod]) -> list[Pod]:
    return sorted(instances, key=lambda instance: not instance.app.in_flight)


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_call_bypasses_the_shared_queue_and_is_counted(harness: Harness, method: str) -> None:
    shop, (orders,) = await start_mesh(harness)
    call = shop.call("orders", f"{method} /", headers={"Meshq-Timeout": "1m"})
    request = await orders.app.next_request()
    await asyncio.sleep(30)  # a slow call is not mistaken for a lost one
    request.respond(201)
    response = await call
    assert response.status == 201
    assert (request.headers["Meshq-Caller"], len(orders.app.requests), count_shared_calls(shop)) == ("shop", 1, 0)
    await asyncio.sleep(6)
    (row,) = (await harness.control("GET /v1/stats")).json()
    assert row["successRate"] == 1
    assert "201" in (await harness.cli("trace", response.headers["Meshq-Message-Id"])).out


async def test_jobs_use_their_queues(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness, MESHQ_ORDERED="1")
    orders.app.respond_with()
    await shop.send("orders", headers={"Meshq-Key": "a"})
    await shop.send("orders")
    assert await shop.metric("meshq_fast_path_sent_total") == 0


async def test_calls_are_spread_over_the_instances(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 3, MESHQ_APP_CONCURRENCY="4")
    for _ in range(12):
        shop.call("orders")
    await harness.settle()
    assert [len(instance.app.in_flight) for instance in instances] == [4, 4, 4]
    assert count_shared_calls(shop) == 0


@pytest.mark.parametrize("busy_seconds", [0, 1])
async def test_call_moves_from_an_instance_that_another_caller_occupies(harness: Harness, busy_seconds: int) -> None:
    shop, instances = await start_mesh(harness, 2, MESHQ_APP_CONCURRENCY="1")
    (await harness.start_client("reports")).call("orders")
    await asyncio.sleep(busy_seconds + 0.001)
    busy, idle = get_busy_first(instances)
    idle.app.respond_with()
    for _ in range(10):
        started_at = harness.now
        assert (await shop.call("orders", "POST /")).status == 200
        assert harness.now - started_at < 0.06
    assert len(busy.app.requests) == 1
    assert count_shared_calls(shop) <= 1


async def test_queued_calls_do_not_wait_behind_a_slow_fast_path_call(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 2, MESHQ_APP_CONCURRENCY="1")
    slow_call = shop.call("orders")
    await harness.settle()
    busy, idle = get_busy_first(instances)
    idle.app.respond_with(after=0.01)
    responses = await asyncio.gather(*(shop.call("orders", "POST /") for _ in range(30)))
    assert {response.status for response in responses} == {200}
    assert count_shared_calls(shop) > 0
    assert not slow_call.done()

    busy.app.in_flight[0].respond()
    busy.app.respond_with()
    await idle.terminate()
    await harness.set_route("orders")
    assert (await shop.call("orders")).status == 200  # the instance consumes the shared queue again


async def test_new_calls_do_not_overtake_a_backlog(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness, MESHQ_APP_CONCURRENCY="1")
    reports = await harness.start_client("reports")
    orders.app.respond_with(after=0.02)
    backlog = [reports.call("orders", "GET /old") for _ in range(100)]
    await asyncio.sleep(0.5)
    calls = []
    for _ in range(10):
        calls.append(shop.call("orders", "GET /new"))
        await asyncio.sleep(0.1)
    await asyncio.gather(*backlog, *calls)
    assert [request.target for request in orders.app.requests] == ["/old"] * 100 + ["/new"] * 10

    await asyncio.sleep(1)
    await shop.call("orders")
    assert count_shared_calls(shop) == 10


async def test_prefetched_calls_keep_their_place_in_a_backlog(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 2, MESHQ_APP_CONCURRENCY="1")
    for instance in instances:
        instance.app.respond_with(after=0.5)
    calls = []
    for number in range(30):
        calls.append(shop.call("orders", f"GET /{number}"))
        await asyncio.sleep(0.005)
    await asyncio.gather(*calls[:6])
    assert not any(call.done() for call in calls[20:])
    await asyncio.gather(*calls)


async def test_returned_post_starts_from_the_shared_queue_of_major_version_0(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness, version="0.1.0", MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(after=1)
    shop.call("orders", "POST /")
    await asyncio.sleep(0.7)
    assert (await shop.call("orders", "POST /")).status == 200


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_full_write_buffer_is_not_mistaken_for_a_lost_instance(harness: Harness, method: str) -> None:
    shop, (orders,) = await start_mesh(harness)
    call = shop.call("orders", f"{method} /", headers={"Meshq-Timeout": "1m"})
    request = await orders.app.next_request()
    with harness.faults.block_sends(shop):
        await asyncio.sleep(FAILURE_TIMEOUTS.silent + 1)
    await asyncio.sleep(1)
    request.respond()
    assert ((await call).status, len(orders.app.requests)) == (200, 1)


async def test_client_disconnect_cancels_its_call_and_keeps_the_instance_in_use(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    call = shop.call("orders", "POST /")
    await orders.app.next_request()
    call.cancel()
    await asyncio.sleep(2)
    assert orders.app.in_flight == []
    orders.app.respond_with()
    assert ((await shop.call("orders", "POST /")).status, count_shared_calls(shop)) == (200, 0)


async def test_silent_instance_is_skipped_after_a_few_calls_with_short_timeouts(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 2)
    for instance in instances:
        instance.app.respond_with()
    with harness.faults.block_sends(instances[0]), harness.faults.hold_publishes(instances[0]):
        errors = [(await shop.call("orders", "POST /", headers={"Meshq-Timeout": "400ms"})).error for _ in range(40)]
    assert errors.count("deadline") <= 3


async def test_idempotency_key_deduplicates_across_instances(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 2, MESHQ_APP_CONCURRENCY="1")
    for instance in instances:
        instance.app.respond_with(after=1)
    responses = await asyncio.gather(*(shop.call("orders", "POST /", headers={"Idempotency-Key": "a"}) for _ in "12"))
    assert [response.status for response in responses] == [200, 200]
    assert sum(len(instance.app.requests) for instance in instances) == 1
    assert await shop.metric("meshq_fast_path_sent_total") == 2


@pytest.mark.slow
@pytest.mark.parametrize("event", ["pause", "drain", "exit", "app stop"])
async def test_call_waits_in_the_shared_queue_if_its_instance_has_left_unnoticed(harness: Harness, event: str) -> None:
    shop, (orders,) = await start_mesh(harness)
    harness.faults.latency("registry", 2, shop)
    if event == "exit":
        await orders.terminate()
    elif event == "app stop":
        orders.app.stop()
    else:
        await orders.api(f"POST /v1/self/{event}")
    call = shop.call("orders", "POST /")
    await harness.settle()
    assert await shop.metric("meshq_fast_path_fallbacks_total") == 1
    successor = await harness.start("orders")
    (await successor.app.next_request()).respond()
    assert ((await call).status, orders.app.requests) == (200, [])


async def test_lost_instance_fails_a_post_and_retries_a_get_within_seconds(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    get, post = shop.call("orders", "GET /"), shop.call("orders", "POST /")
    await orders.app.next_requests(2)
    successor = await harness.start("orders")
    successor.app.respond_with()
    killed_at = harness.now
    await orders.kill()
    assert (await get).status == 200
    assert harness.now - killed_at < 1
    assert (await post).error == "bad-gateway"
    assert harness.now - killed_at < 8
    assert [(request.method, request.attempt) for request in successor.app.requests] == [("GET", 2)]


async def test_silent_instance_gets_no_further_calls_and_keeps_only_its_post(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    with harness.faults.block_sends(orders):
        get, post = shop.call("orders", "GET /"), shop.call("orders", "POST /")
        successor = await harness.start("orders")
        successor.app.respond_with()
        await asyncio.sleep(1)
        await asyncio.gather(*(shop.call("orders", "PUT /") for _ in range(5)))
        await harness.until(lambda: count_shared_calls(shop))
    assert ((await get).status, (await post).status) == (200, 200)
    assert [request.method for request in orders.app.requests if request.method != "GET"] == ["POST"]
    assert "POST" not in [request.method for request in successor.app.requests]


@pytest.mark.parametrize("disconnected", ["caller", "instance", "both"])
async def test_post_survives_a_lost_connection(harness: Harness, disconnected: str) -> None:
    shop, (orders,) = await start_mesh(harness)
    call = shop.call("orders", "POST /")
    request = await orders.app.next_request()
    pod = {"caller": shop, "instance": orders, "both": None}[disconnected]
    with harness.faults.outage("broker", pod):
        request.respond()
        await asyncio.sleep(6)
    assert ((await call).status, len(orders.app.requests)) == (200, 1)


async def test_slow_post_succeeds_after_an_earlier_outage_of_its_instance(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    harness.faults.latency("registry", 60, shop)  # a new snapshot would reset what the caller knows
    call = shop.call("orders", "POST /")
    await orders.app.next_request()
    with harness.faults.outage("broker", orders):
        assert (await call).error == "bad-gateway"
    await asyncio.sleep(FAILURE_TIMEOUTS.silent)
    orders.app.respond_with(after=2)
    assert ((await shop.call("orders", "POST /")).status, count_shared_calls(shop)) == (200, 0)


async def test_only_idempotent_calls_use_the_fast_path_while_the_snapshot_is_stale(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    harness.faults.outage("registry", shop)
    await harness.until(lambda: shop.metric("meshq_registry_stale"))
    assert [(await shop.call("orders", f"{method} /")).status for method in ("GET", "POST")] == [200, 200]
    assert (await shop.metric("meshq_fast_path_sent_total"), count_shared_calls(shop)) == (1, 1)


async def test_silent_instance_gets_calls_again_only_after_it_has_responded_to_a_probe(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    with harness.faults.lose_messages(orders):
        assert (await shop.call("orders", headers={"Meshq-Timeout": "50ms"})).error == "deadline"
        await asyncio.sleep(5)
        await shop.call("orders", headers={"Meshq-Timeout": "1s"})
        assert await shop.metric("meshq_fast_path_sent_total") == 1
    await asyncio.sleep(1)
    assert (await shop.call("orders", "POST /")).status == 200
    assert await shop.metric("meshq_fast_path_sent_total") == 2


async def test_reply_in_transit_is_not_resent_for_each_probe(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    in_transit: list[Publication] = []
    with monkeypatch.context() as patch:
        patch.setattr(orders.broker, "send", lambda publication: in_transit.append(publication) is None)
        call = shop.call("orders", "POST /")
        await asyncio.sleep(1.5)
    assert sum(isinstance(decode(each.body)[0], Response) for each in in_transit) == 1
    assert ((await call).status, len(orders.app.requests)) == (200, 1)  # it was lost after all


@pytest.mark.slow
async def test_calls_use_the_shared_queue_if_an_instance_lacks_the_binding(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "fast_path_routing_key", lambda topic, inbox: f"{topic}.key.1000")
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    for _ in range(3):
        calls = [shop.call("orders", f"{method} /") for method in ("GET", "POST") * 20]
        assert {response.status for response in await asyncio.gather(*calls)} == {200}
        await asyncio.sleep(10)
    assert [request.attempt for request in orders.app.requests] == [1] * 120
    assert await shop.metric("meshq_fast_path_fallbacks_total") == await shop.metric("meshq_fast_path_sent_total") > 0


async def test_post_that_never_arrived_is_resent_and_its_late_original_is_dropped(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with(after=2)
    delayed: list[Publication] = []
    with monkeypatch.context() as patch:
        patch.setattr(shop.broker, "send", lambda publication: delayed.append(publication) is None)
        call = shop.call("orders", "POST /")
        await harness.settle()
    await harness.until(lambda: orders.app.requests)
    shop.broker.send(delayed[0])
    assert (await call).status == 200
    await asyncio.sleep(5)
    assert len(orders.app.requests) == 1


async def test_lost_return_frame_is_repeated(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    harness.faults.outage("registry", shop)
    await orders.api("POST /v1/self/pause")
    harness.faults.lose_messages(orders).remaining = 1
    shop.call("orders")
    await asyncio.sleep(1)
    assert await shop.metric("meshq_fast_path_fallbacks_total", reason="not-ready") == 1


async def test_idempotent_call_that_breaks_the_app_is_retried_once(harness: Harness) -> None:
    shop, instances = await start_mesh(harness, 3)
    for instance in instances:
        instance.app.handler = lambda request: request.reset()
    assert (await shop.call("orders")).error == "bad-gateway"
    assert sorted(request.attempt for instance in instances for request in instance.app.requests) == [1, 2]


async def test_allow_list_applies(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    harness.faults.outage("registry", shop)
    await harness.set_route("orders", fastPath=True, allow=["reports"])
    assert (await shop.call("orders")).error == "denied"
    assert (orders.app.requests, count_shared_calls(shop)) == ([], 0)


async def test_denied_key_counts_for_all_instances_and_the_shared_queue(harness: Harness) -> None:
    shop, (orders,) = await start_mesh(harness)
    orders.app.respond_with()
    await shop.call("orders")
    denial = harness.faults.deny(CALLS_EXCHANGE, shop.broker.published[-1].routing_key)
    assert [(await shop.call("orders")).error for _ in range(3)] == ["denied"] * 3
    assert denial.hits == 1


async def test_permission_to_reply_does_not_allow_calls(harness: Harness) -> None:
    _, (orders,) = await start_mesh(harness)
    body = encode(Request(id="forged", method="POST", target=b"/", headers=[], caller="stock"))
    await harness.publish_raw(
        Publication(
            exchange=REPLIES_EXCHANGE, routing_key=orders.broker.reply_to, body=body, message_id="forged", kind="call"
        ),
        "stock",
    )
    await harness.settle()
    assert (orders.app.requests, await orders.metric("meshq_forged_calls_total")) == ([], 1)


async def test_queued_call_bypasses_a_broker_node_that_does_not_deliver_it(harness: Harness) -> None:
    """A node that has just rejoined is assigned messages before it can deliver them."""
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    checkout = await harness.start_client("checkout")
    checkout.call("orders")
    first = await orders.app.next_request()
    orders.app.respond_with(201)

    with harness.faults.hold_deliveries(orders, queue="meshq.orders.v1.call"):
        call = checkout.call("orders", "POST /", headers={"Meshq-Timeout": "3s"})
        await asyncio.sleep(0.5)
        first.respond()
        assert (await call).status == 201
    await asyncio.sleep(1)

    assert len(orders.app.requests) == 2

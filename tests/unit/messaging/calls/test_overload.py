"""Waiting calls: where they wait, in which order they start, and how many succeed under overload."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import cycle
from random import Random
from typing import Any

import pytest

from meshq.messaging.calls import backlog
from meshq.runtime.clock import ManualClock
from meshq_sidecar.inbound.app_io.app_client import AppClient
from tests.support.harness import AppRequest, Harness, Pod, Response

pytestmark = pytest.mark.slow

CALL_SECONDS = 0.25
TIMEOUT_SECONDS = 2
TIMEOUT = {"Meshq-Timeout": f"{TIMEOUT_SECONDS}s"}
MIN_GOODPUT = 0.85
SPLIT = [{"match": {"version": "1.0.0"}, "weight": 50}, {"match": {"version": "1.1.0"}, "weight": 50}]


@pytest.fixture
def queue_of_four(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "MAX_QUEUED_CALLS", 4)


async def start_orders(harness: Harness, version: str = "1.0.0", seconds: float | None = CALL_SECONDS) -> Pod:
    orders = harness.create("orders", version, MESHQ_APP_CONCURRENCY="1")
    if seconds is not None:
        orders.app.respond_with(after=seconds)
    await orders.app.start()
    await orders.start()
    await harness.until(orders.is_ready)
    await harness.sync()
    return orders


async def overload(harness: Harness, call: Callable[[], Awaitable[Response]], factor: float, slots: int = 1) -> float:
    """Offer `factor` times the capacity, and return the share of it that succeeded once the backlog had built up."""
    measured_seconds = 8
    measured_from = harness.now + 6
    successes = []

    async def call_once() -> None:
        with suppress(TimeoutError):
            if (await call()).status == 200 and harness.now > measured_from:
                successes.append(harness.now)

    rng = Random(1)
    while harness.now < measured_from + measured_seconds:
        harness.spawn(call_once())
        await asyncio.sleep(rng.expovariate(factor * slots / CALL_SECONDS))
    return len(successes) * CALL_SECONDS / (slots * measured_seconds)


def call_in_order(shop: Pod, count: int, **options: Any) -> list[asyncio.Task[Response]]:
    return [shop.call("orders", f"POST /{number}", **options) for number in range(count)]


def list_numbers(orders: Pod) -> list[int]:
    return [int(request.target[1:]) for request in orders.app.requests if request.target != "/"]


def count_copies(caller: Pod) -> int:
    return sum(publication.routing_key == "orders.v1.call" for publication in caller.broker.published)


# --- overload ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("factor", [1.5, 3])
async def test_overloaded_service_keeps_succeeding(harness: Harness, factor: float) -> None:
    await start_orders(harness)
    shop = await harness.start_client("shop")
    assert await overload(harness, lambda: shop.call("orders", "POST /", headers=TIMEOUT), factor) >= MIN_GOODPUT


async def test_overload_is_detected_from_disconnects(harness: Harness) -> None:
    await start_orders(harness)
    shop = await harness.start_client("shop")
    goodput = await overload(harness, lambda: asyncio.wait_for(shop.call("orders"), TIMEOUT_SECONDS), factor=2)
    assert goodput >= MIN_GOODPUT


async def test_overload_without_the_fast_path_sends_every_call_through_the_queue(harness: Harness) -> None:
    await start_orders(harness)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", fastPath=False)
    assert await overload(harness, lambda: shop.call("orders", headers=TIMEOUT), factor=2) >= MIN_GOODPUT
    assert await shop.metric("meshq_fast_path_sent_total") == 0


async def test_patient_call_starts_under_overload_but_not_the_late_ones_queued_before_it(harness: Harness) -> None:
    orders = await start_orders(harness, seconds=None)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", fastPath=False)
    shop.call("orders")
    first = await orders.app.next_request()
    for timeout in ("9s", "10s"):  # these timeouts begin the overload
        shop.call("orders", headers={"Meshq-Timeout": timeout})
    await asyncio.sleep(5)
    shop.call("orders", "GET /patient")
    await asyncio.sleep(6)
    call_in_order(shop, 2)
    await harness.settle()
    first.respond()
    second = await orders.app.next_request()
    await asyncio.sleep(7)
    second.respond()
    await orders.app.next_request()

    assert orders.app.requests[1].target != "/patient"
    assert orders.app.requests[2].target == "/patient"


@pytest.mark.parametrize("policy", [{"split": SPLIT}, {"affinity": "header:user"}], ids=["canary", "sessions"])
async def test_restricted_calls_keep_succeeding_under_overload(harness: Harness, policy: dict[str, Any]) -> None:
    await start_orders(harness)
    await start_orders(harness, "1.1.0")
    shop = await harness.start_client("shop")
    await harness.set_route("orders", **policy)
    headers = cycle([{"User": str(user), **TIMEOUT} for user in range(200)])
    assert await overload(harness, lambda: shop.call("orders", headers=next(headers)), factor=2, slots=2) >= MIN_GOODPUT


async def test_overload_extends_to_other_calls_that_wait_for_the_same_instance(harness: Harness) -> None:
    orders = await start_orders(harness, seconds=None)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", affinity="header:user")
    shop.call("orders")
    first = await orders.app.next_request()
    for timeout in ("4s", "5s"):  # these timeouts begin the session's overload
        shop.call("orders", headers={"User": "a", "Meshq-Timeout": timeout})
    await asyncio.sleep(3)
    shop.call("orders", "GET /late")
    shop.call("orders", headers={"User": "a"})
    await asyncio.sleep(3)
    shop.call("orders", "GET /new")
    await harness.settle()
    first.respond()

    assert (await orders.app.next_request()).target == "/new"


async def test_overload_from_many_callers_with_one_call_each(harness: Harness) -> None:
    await start_orders(harness)
    callers = cycle([await harness.start_client("shop") for _ in range(24)])
    assert await overload(harness, lambda: next(callers).call("orders", headers=TIMEOUT), factor=2) >= MIN_GOODPUT


async def test_high_priority_calls_succeed_while_other_callers_overload_the_service(harness: Harness) -> None:
    await start_orders(harness)
    shop = await harness.start_client("shop")
    callers = cycle([shop, *[await harness.start_client("reports") for _ in range(3)]])
    harness.spawn(overload(harness, lambda: next(callers).call("orders", headers=TIMEOUT), factor=4))
    await asyncio.sleep(5)
    responses = await asyncio.gather(*call_in_order(shop, 5, headers={"Meshq-Priority": "high", **TIMEOUT}))
    assert {response.status for response in responses} == {200}


async def test_overload_with_a_timeout_as_short_as_the_lookahead(harness: Harness) -> None:
    orders = await start_orders(harness, seconds=None)
    busy_until = harness.now

    def work_even_if_abandoned(request: AppRequest) -> None:
        nonlocal busy_until
        busy_until = max(busy_until, harness.now) + 0.02
        asyncio.get_running_loop().call_later(busy_until - harness.now, request.respond)

    orders.app.handler = work_even_if_abandoned
    shop = await harness.start_client("shop")
    calls = []
    for _ in range(250):
        calls.append(shop.call("orders", headers={"Meshq-Timeout": "100ms"}))
        await asyncio.sleep(0.01)
    responses = await asyncio.gather(*calls[-100:])
    assert sum(response.status == 200 for response in responses) >= MIN_GOODPUT * 50


async def test_cancellations_do_not_starve_a_backlog_that_competes_with_jobs(harness: Harness) -> None:
    await start_orders(harness, seconds=1)
    shop = await harness.start_client("shop")
    for _ in range(30):
        await shop.send("orders")
    calls = call_in_order(shop, 14)
    await asyncio.sleep(20)
    first, second, *others = [call for call in calls if not call.done()]
    first.cancel()
    second.cancel()
    assert {response.status for response in await asyncio.gather(*others)} == {200}


async def test_status_504_from_the_app_is_not_a_timeout(harness: Harness) -> None:
    orders = await start_orders(harness)
    orders.app.respond_with(504, after=CALL_SECONDS)
    await asyncio.gather(*call_in_order(await harness.start_client("shop"), 10))
    assert list_numbers(orders) == list(range(10))


@pytest.mark.parametrize("fast_path", [True, False])
async def test_late_calls_use_the_capacity_when_the_overload_ends(harness: Harness, fast_path: bool) -> None:
    orders = await start_orders(harness)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", fastPath=fast_path)
    await overload(harness, lambda: shop.call("orders", headers=TIMEOUT), factor=3)
    started_count = len(orders.app.requests)
    await asyncio.sleep(TIMEOUT_SECONDS)
    assert len(orders.app.requests) - started_count >= 4  # only two can start before all are late

    await asyncio.gather(*call_in_order(shop, 6))
    assert list_numbers(orders)[3:] == [3, 4, 5]


async def test_timeouts_during_a_restart_do_not_reverse_the_order(harness: Harness) -> None:
    await (await start_orders(harness)).terminate()
    shop = await harness.start_client("shop")
    impatient = [shop.call("orders", headers={"Meshq-Timeout": "10s"}) for _ in range(3)]
    calls = call_in_order(shop, 6)
    await asyncio.gather(*impatient)
    orders = await start_orders(harness)
    await asyncio.gather(*calls)
    assert list_numbers(orders) == list(range(6))


async def test_impatient_calls_behind_patient_ones_do_not_reverse_the_order(harness: Harness) -> None:
    orders = await start_orders(harness)
    shop = await harness.start_client("shop")
    calls = call_in_order(shop, 16)
    await asyncio.gather(*calls, *[shop.call("orders", headers=TIMEOUT) for _ in range(3)])
    assert list_numbers(orders) == list(range(16))


# --- the overflow -----------------------------------------------------------------------------------------------------


async def test_calls_beyond_128_bypass_the_queue_and_keep_their_order(harness: Harness) -> None:
    orders = await start_orders(harness, seconds=None)
    shop = await harness.start_client("shop")
    calls = call_in_order(shop, 200)
    await asyncio.sleep(3)
    orders.app.respond_with(after=0.001)
    orders.app.in_flight[0].respond()
    assert {response.status for response in await asyncio.gather(*calls)} == {200}
    assert list_numbers(orders) == list(range(200))
    assert count_copies(shop) == 128


@pytest.mark.usefixtures("queue_of_four")
@pytest.mark.parametrize(("fast_path", "seconds"), [(True, 1), (False, 0.01)])
async def test_queue_is_refilled_for_a_slow_app_or_without_the_fast_path(
    harness: Harness, fast_path: bool, seconds: float
) -> None:
    orders = await start_orders(harness, seconds=seconds)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", fastPath=fast_path)
    await asyncio.gather(*call_in_order(shop, 12))
    assert list_numbers(orders) == list(range(12))
    assert count_copies(shop) >= 11


@pytest.mark.usefixtures("queue_of_four")
async def test_high_priority_call_overtakes_the_overflow(harness: Harness) -> None:
    orders = await start_orders(harness)
    shop = await harness.start_client("shop")
    call_in_order(shop, 12)
    await shop.call("orders", headers={"Meshq-Priority": "high"})
    assert orders.app.requests[1].target == "/"


@pytest.mark.usefixtures("queue_of_four")
async def test_caller_with_an_overflow_does_not_send_to_every_instance_each_second(harness: Harness) -> None:
    instance_count = 12
    for _ in range(instance_count):
        await start_orders(harness, seconds=None)
    call_in_order(await harness.start_client("batch"), instance_count)
    shop = await harness.start_client("shop")
    call_in_order(shop, 8)
    await asyncio.sleep(3)

    shop.broker.published.clear()
    await asyncio.sleep(5)

    assert 0 < len(shop.broker.published) / 5 < instance_count


async def test_instance_asks_for_the_reports_that_it_has_dropped_in_a_broker_outage(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "MAX_QUEUED_CALLS", 0)
    monkeypatch.setattr(backlog, "MAX_REPEATED_REPORTS", 0)  # as if many other instances had their turns first
    orders = await start_orders(harness, seconds=2)
    shop = await harness.start_client("shop")
    await shop.send("orders")
    await harness.settle()
    calls = call_in_order(shop, 3)
    await asyncio.sleep(1)

    with harness.faults.outage("broker", orders):
        await asyncio.sleep(0.1)

    assert {response.status for response in await asyncio.gather(*calls)} == {200}


@pytest.mark.usefixtures("queue_of_four")
async def test_overflow_reaches_an_instance_that_starts_during_a_registry_outage(harness: Harness) -> None:
    await start_orders(harness, seconds=None)
    shop = await harness.start_client("shop")
    harness.faults.outage("registry")
    calls = call_in_order(shop, 12)
    orders = harness.create("orders")
    orders.app.respond_with()
    await orders.app.start()
    await orders.start()
    assert {response.status for response in await asyncio.gather(*calls[1:])} == {200}


@pytest.mark.usefixtures("queue_of_four")
async def test_overflow_call_fails_after_a_long_broker_outage(harness: Harness) -> None:
    await start_orders(harness, seconds=None)
    shop = await harness.start_client("shop")
    call_in_order(shop, 8)
    await harness.settle()
    harness.faults.outage("broker", shop)
    assert (await shop.call("orders", headers={"Meshq-Timeout": "15s"})).error == "unavailable"


async def test_calls_wait_for_an_offer_while_the_instance_is_congested(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with()
    shop = await harness.start_client("shop")
    await shop.call("orders")
    with harness.faults.delay_messages(orders):
        delayed = shop.call("orders")
        await asyncio.sleep(0.45)
    await delayed

    with harness.faults.delay_messages(orders):
        calls = call_in_order(shop, 3)
        await asyncio.sleep(0.1)
        assert await shop.metric("meshq_outbound_overflow") == 3
        await asyncio.sleep(1.5)  # without the congestion, they would move to the queue
    await asyncio.gather(*calls)
    assert count_copies(shop) == 0


async def test_backlog_waits_at_the_callers_while_the_called_sidecar_is_out_of_cpu(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliver = AppClient.deliver

    def deliver_slowly(client: AppClient, message: Any) -> Any:
        assert isinstance(harness.clock, ManualClock)
        harness.clock.advance(0.01)
        return deliver(client, message)

    monkeypatch.setattr(AppClient, "deliver", deliver_slowly)
    monkeypatch.setattr(backlog, "MAX_QUEUED_CALLS", 0)
    orders = await harness.start("orders")
    orders.app.respond_with()
    callers = [await harness.start_client("shop") for _ in range(4)]

    async def unblock_backlog(calls_per_caller: int) -> list[asyncio.Task[Response]]:
        await orders.api("POST /v1/self/pause")
        await harness.sync()
        calls = [call for shop in callers for call in call_in_order(shop, calls_per_caller)]
        await harness.settle()
        await orders.api("POST /v1/self/resume")
        return calls

    await asyncio.gather(*await unblock_backlog(calls_per_caller=10))  # reveals the lack of CPU
    calls = await unblock_backlog(calls_per_caller=25)

    while not all(call.done() for call in calls):
        started_count = len(orders.app.requests)
        await asyncio.sleep(0.001)
        assert len(orders.app.requests) - started_count <= 40, "these calls have queued for the CPU together"
    assert {call.result().status for call in calls} == {200}


async def test_returned_call_does_not_go_to_the_end_of_the_backlog(harness: Harness) -> None:
    orders = await start_orders(harness)
    shop = await harness.start_client("shop")
    await shop.call("orders")  # the caller now tries to send two calls directly
    await asyncio.gather(*call_in_order(shop, 10))
    assert await shop.metric("meshq_fast_path_fallbacks_total") == 1
    assert list_numbers(orders).index(1) <= 2


async def test_call_goes_to_the_successor_if_its_version_is_retired_during_a_broker_outage(harness: Harness) -> None:
    old = await start_orders(harness)
    shop = await harness.start_client("shop")
    with harness.faults.outage("broker", shop):
        call = shop.call("orders")
        await asyncio.sleep(1)
        await old.terminate()
        await start_orders(harness, "2.0.0", seconds=0)
        assert (await harness.control("POST /v1/retire/orders@1", json={"force": True})).status == 200
        await asyncio.sleep(15)

    assert (await call).status == 200


@pytest.mark.usefixtures("queue_of_four")
async def test_overflow_of_a_stopped_major_version_moves_to_its_successor_at_once(harness: Harness) -> None:
    await (await start_orders(harness)).terminate()
    shop = await harness.start_client("shop")
    calls = call_in_order(shop, count=40)
    await asyncio.sleep(1)

    await start_orders(harness, "2.0.0", seconds=0)
    await harness.set_route("orders", current=2)
    await asyncio.sleep(3)

    assert [call.done() and call.result().status for call in calls] == [200] * 40


async def test_abandoned_copies_in_the_queue_do_not_each_cost_a_turn(harness: Harness) -> None:
    orders = await start_orders(harness, seconds=2)
    shop = await harness.start_client("shop")
    await harness.set_route("orders", fastPath=False)
    for _ in range(30):
        await shop.send("orders")
    await asyncio.sleep(0.1)
    abandoned = call_in_order(shop, 20)
    await asyncio.sleep(0.5)
    for call in abandoned:
        call.cancel()
    await asyncio.sleep(0.5)

    response = await shop.call("orders", "POST /99", headers={"Meshq-Timeout": "10s"})

    assert (response.status, list_numbers(orders)) == (200, [99])

"""An instance's capacity: the concurrency limit, the prefetch, and how both follow the application."""

import asyncio

import pytest

from meshq.core.protocol import topology
from meshq_sidecar.inbound.admission.prefetch_size import compute_prefetch, should_resubscribe
from tests.support.harness import Harness, Pod

CALLS, WORK, RESULTS = "meshq.orders.v1.call", "meshq.orders.v1.work", "meshq.orders.results"
KEY_QUEUE = topology.key_queue("orders.v1", topology.get_partition("k"))
ORDERED = {"Meshq-Key": "k"}


async def start(harness: Harness, concurrency: int, **settings: str) -> tuple[Pod, Pod]:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY=str(concurrency), **settings)
    return orders, await harness.start_client("checkout")


async def start_fast(harness: Harness, concurrency: int, **settings: str) -> tuple[Pod, Pod]:
    """Like `start`, but the sidecar has already measured that the application is fast."""
    orders, checkout = await start(harness, concurrency, **settings)
    await orders.raise_prefetch()
    return orders, checkout


async def send_jobs(harness: Harness, caller: Pod, count: int) -> None:
    for number in range(count):
        await caller.send("orders", f"POST /{number}")
    await harness.settle()


async def count_unacked(harness: Harness) -> int:
    return (await harness.depth(WORK)).in_flight


async def set_capacity(pod: Pod, capacity: int | None) -> None:
    assert (await pod.api("PATCH /v1/self", json={"capacity": capacity})).status == 200


async def count_requeued(pod: Pod) -> float:
    return await pod.metric("meshq_requeued_total", reason="not-ready")


def respond_to_all(pod: Pod) -> None:
    pod.app.respond_with(200)
    for request in pod.app.in_flight:
        request.respond()


# --- the formulas -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("capacity", "service_time", "prefetch"),
    [
        (0, 0.01, 0),
        (1, 0.01, 32),
        (15, 0.01, 480),
        (16, 0.01, 500),
        (16, None, 16),
        (4, 0.0, 128),
        (16, 0.5, 48),
        (16, 1.0, 32),
        (16, 4.0, 20),
        (16, 17.0, 16),
        (1, 1.1, 1),
    ],
)
def test_prefetch_is_the_concurrency_limit_plus_one_second_of_work(
    capacity: int, service_time: float | None, prefetch: int
) -> None:
    assert compute_prefetch(capacity, service_time) == prefetch


@pytest.mark.parametrize(
    ("current", "desired", "service_time", "resubscribes"),
    [
        (64, 64, 0.1, False),
        (64, 33, 0.1, False),
        (64, 32, 0.1, True),
        (64, 0, 0.1, True),
        (0, 4, 0.1, True),
        (4, 7, 0.1, False),
        (4, 8, 0.1, True),
        (36, 64, 0.1, True),
        (36, 60, 0.1, False),
        (17, 16, 9.9, False),
        (17, 16, 10.0, True),
        (16, 17, 10.0, False),
    ],
)
def test_consumer_resubscribes_only_for_a_significant_prefetch_change(
    current: int, desired: int, service_time: float, resubscribes: bool
) -> None:
    assert should_resubscribe(current, desired, 64, service_time) is resubscribes


# --- the measured service time ----------------------------------------------------------------------------------------


async def test_there_is_no_extra_prefetch_until_the_service_time_is_measured(harness: Harness) -> None:
    _, checkout = await start(harness, 2)

    await send_jobs(harness, checkout, 10)

    assert await count_unacked(harness) == 2


async def test_prefetch_shrinks_while_the_app_is_stuck_but_not_while_it_is_idle(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 2)
    await asyncio.sleep(30)

    await send_jobs(harness, checkout, 70)
    assert await count_unacked(harness) == 64
    # The new consumer has its own prefetch, on top of up to as many messages retained from the old one.
    await asyncio.sleep(1.5)
    assert await count_unacked(harness) == 4 + 4
    await asyncio.sleep(8)
    assert await count_unacked(harness) == 2 + 2

    respond_to_all(orders)
    await harness.until(lambda: len(orders.app.requests) == 70)
    assert {request.attempt for request in orders.app.requests} == {1}


async def test_prefetch_recovers_as_soon_as_the_backlog_of_a_stall_is_handled(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 2)
    await send_jobs(harness, checkout, 40)
    await asyncio.sleep(2.5)
    respond_to_all(orders)
    await asyncio.sleep(1)

    orders.app.respond_with(200, after=10)
    await send_jobs(harness, checkout, 12)

    assert await count_unacked(harness) == 12


@pytest.mark.parametrize(("completed", "prefetched"), [(4, 2 + 64), (3, 2)])
async def test_prefetch_grows_early_once_the_app_has_completed_twice_its_concurrency_limit_in_calls(
    harness: Harness, completed: int, prefetched: int
) -> None:
    orders, checkout = await start(harness, 2)
    for _ in range(75):
        await checkout.send("orders")

    for _ in range(completed):
        (await orders.app.next_request()).respond()
    await asyncio.sleep(0.1)

    assert (await harness.depth(WORK)).in_flight == prefetched


@pytest.mark.slow
async def test_prefetched_messages_that_wait_too_long_are_requeued_before_the_consumer_timeout(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness, 1, MESHQ_APP_TIMEOUT="20m", MESHQ_SERVES="1,2")
    checkout.call("orders@1", "POST /", headers={"Meshq-Timeout": "10m"})
    await orders.app.next_request()
    await checkout.send("orders@2")
    checkout.call("orders@1", "POST /", headers={"Meshq-Timeout": "10m"})

    await asyncio.sleep(299)
    requeued_count = await count_requeued(orders)  # when the prefetch shrank
    await asyncio.sleep(3)
    assert await count_requeued(orders) > requeued_count

    respond_to_all(orders)
    await asyncio.sleep(1)
    assert [request.attempt for request in orders.app.requests] == [1, 1, 1]


@pytest.mark.slow
async def test_ordered_messages_that_wait_too_long_are_requeued_in_order(harness: Harness) -> None:
    orders, checkout = await start(harness, 2, MESHQ_APP_TIMEOUT="20m", MESHQ_ORDERED="1")
    ids = [await checkout.send("orders", headers=ORDERED) for _ in range(4)]
    await asyncio.sleep(302)

    for call_id in ids:
        await harness.settle()
        (request,) = orders.app.in_flight
        assert request.id == call_id
        request.respond()

    assert (await count_requeued(orders), await harness.depth(KEY_QUEUE)) == (3, (0, 0))


# --- PATCH /v1/self ---------------------------------------------------------------------------------------------------


async def test_small_capacity_reduction_limits_the_concurrency_and_requeues_nothing(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 4)
    await send_jobs(harness, checkout, 17)

    await set_capacity(orders, 3)
    assert (await count_unacked(harness), await count_requeued(orders)) == (17, 0)

    for started in (4, 5):
        orders.app.in_flight[0].respond()
        await harness.settle()
        assert (len(orders.app.requests), len(orders.app.in_flight)) == (started, 3)


async def test_large_capacity_reduction_requeues_the_excess_for_other_instances(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 4)
    await send_jobs(harness, checkout, 40)
    other = await harness.start("orders")
    other.app.respond_with(200)

    await set_capacity(orders, 1)
    assert await count_requeued(orders) == 40 - 32
    for request in orders.app.in_flight:
        request.respond()
    await harness.settle()
    assert len(orders.app.in_flight) == 1
    await set_capacity(orders, None)
    await harness.settle()
    assert (len(orders.app.in_flight), await count_requeued(orders)) == (4, 8)

    respond_to_all(orders)
    assert await count_unacked(harness) == 0
    requests = orders.app.requests + other.app.requests
    assert len(requests) == len({request.target for request in requests}) == 40
    assert {request.attempt for request in requests} == {1}
    assert min(int(request.target.rpartition("/")[2]) for request in other.app.requests) == 32, "the oldest jobs stay"


async def test_capacity_reduction_does_not_requeue_messages_from_an_ordered_queue(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 4, MESHQ_ORDERED="1")
    ids = [await checkout.send("orders", headers=ORDERED) for _ in range(12)]

    await set_capacity(orders, 1)

    assert (await harness.depth(KEY_QUEUE), await count_requeued(orders)) == ((0, 12), 0)
    respond_to_all(orders)
    await harness.settle()
    assert [request.id for request in orders.app.requests] == ids


async def test_capacity_zero_stops_consuming_and_lets_running_calls_finish(harness: Harness) -> None:
    orders, checkout = await start_fast(harness, 2, MESHQ_ORDERED="1")
    await send_jobs(harness, checkout, 5)

    await set_capacity(orders, 0)
    assert await count_unacked(harness) == 2
    for request in orders.app.in_flight:
        request.respond()
    await orders.api("POST /v1/self/pause", json={})
    await orders.api("POST /v1/self/resume")
    await asyncio.sleep(10)
    assert (await count_unacked(harness), len(orders.app.requests)) == (0, 2)
    assert await orders.metric("meshq_consumers") == 1, "only the results queue"

    await set_capacity(orders, 1)
    await harness.settle()
    assert [request.attempt for request in orders.app.in_flight] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("capacity", [0, 1, 2])
async def test_capacity_set_during_a_pause_applies_when_the_instance_resumes(harness: Harness, capacity: int) -> None:
    orders, checkout = await start_fast(harness, 4)
    await orders.api("POST /v1/self/pause", json={})
    await send_jobs(harness, checkout, 65)

    for value in (0, 4, capacity):
        await set_capacity(orders, value)
        assert await count_unacked(harness) == 0
    await orders.api("POST /v1/self/resume")

    assert (await count_unacked(harness), len(orders.app.requests)) == (32 * capacity, capacity)


async def test_call_that_is_requeued_during_its_cancellation_check_is_processed_once(harness: Harness) -> None:
    orders, checkout = await start(harness, 2)
    orders.app.respond_with(200)
    with harness.faults.latency("store", 1, orders):
        await checkout.send("orders")
        await harness.settle()

    await set_capacity(orders, 0)
    await set_capacity(orders, 2)
    await asyncio.sleep(2)

    assert (len(orders.app.requests), await count_requeued(orders), await harness.depth(WORK)) == (1, 1, (0, 0))


async def test_capacity_above_the_configured_concurrency_is_rejected(harness: Harness) -> None:
    orders, _ = await start(harness, 4)

    response = await orders.api("PATCH /v1/self", json={"capacity": 5})

    assert (response.error, "MESHQ_APP_CONCURRENCY" in response.json()["detail"]) == ("bad-request", True)
    assert (await orders.status())["capacity"] == 4
    await set_capacity(orders, 4)


@pytest.mark.parametrize("result_arrives", ["before", "after"])
async def test_instance_with_capacity_zero_stores_results_and_defers_their_callbacks(
    harness: Harness, result_arrives: str
) -> None:
    orders, checkout = await start(harness, 1)
    billing = await harness.start("billing")
    checkout.call("orders")
    running = await orders.app.next_request()
    call_id = await orders.send("billing", headers={"Meshq-Callback": "/done"})
    request = await billing.app.next_request()

    if result_arrives == "before":
        request.respond(201)
        assert await harness.depth("meshq.orders.callbacks") == (0, 1)
    await set_capacity(orders, 0)
    if result_arrives == "after":
        request.respond(201)
    running.respond()

    assert (await orders.result(call_id)).status == 201
    assert await harness.depth(RESULTS) == (0, 0), "the callback waits in its own queue"
    await asyncio.sleep(12)
    assert orders.app.requests == [running]
    await set_capacity(orders, 1)
    callback = await orders.app.next_request()
    assert (callback.target, callback.attempt) == ("/done", 1)


# --- a health probe that returns 429 ----------------------------------------------------------------------------------


async def capacities_after_probes(harness: Harness, pod: Pod, status: int, count: int) -> list[int]:
    pod.app.health_status = status
    capacities = []
    for _ in range(count):
        pod.app.probes.clear()
        await harness.until(lambda: pod.app.probes)
        capacities.append((await pod.status())["capacity"])
    return capacities


@pytest.mark.parametrize(
    ("concurrency", "capacity", "reduced", "recovered"),
    [
        (8, None, [4, 2, 1, 1], [2, 3, 4, 5, 6, 7, 8, 8]),
        (160, None, [80], [90, 100]),
        (1600, 4, [2], [3, 4, 4]),
        (8, 0, [0], [0]),
    ],
)
async def test_health_probe_status_429_halves_the_capacity_and_successful_probes_restore_it_in_steps(
    harness: Harness, concurrency: int, capacity: int | None, reduced: list[int], recovered: list[int]
) -> None:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY=str(concurrency), MESHQ_APP_HEALTH="/health")
    await set_capacity(orders, capacity)

    assert await capacities_after_probes(harness, orders, 429, len(reduced)) == reduced
    assert await orders.is_ready()
    assert await capacities_after_probes(harness, orders, 200, len(recovered)) == recovered


async def test_throttled_app_gets_fewer_concurrent_requests_and_a_health_probe_every_second(harness: Harness) -> None:
    orders, checkout = await start(harness, 4, MESHQ_APP_HEALTH="/health")
    await capacities_after_probes(harness, orders, 429, 1)
    orders.app.health_status = 200

    for _ in range(5):
        checkout.call("orders")
    await asyncio.sleep(8)

    started_at = orders.app.probes[0].received_at
    assert [round(request.received_at - started_at) for request in orders.app.requests] == [0, 0, 1, 2]
    assert [round(probe.received_at - started_at) for probe in orders.app.probes] == [0, 1, 2, 7]

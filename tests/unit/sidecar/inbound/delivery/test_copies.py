"""A job or an event that exists as more than one message."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.protocol import topology
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.topology import DELAY_EXCHANGE
from meshq.interfaces import Publication
from tests.support.harness import Harness, Pod

WORK = "meshq.orders.v1.work"
KEY = {"Idempotency-Key": "order-7"}


def publish_again(pod: Pod, publication: Publication) -> None:
    pod.broker.publish(publication, lambda _: None)


async def test_copy_of_an_event_is_dropped_while_it_runs_and_after_it_is_settled(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="a:paid@1=/a,b:paid@1=/b")
    shop = await harness.start_client("shop")
    await shop.publish("paid")
    (event,) = shop.broker.published
    publish_again(shop, event)
    await harness.settle()
    for request in orders.app.in_flight:
        request.respond()
    await harness.settle()
    publish_again(shop, event)
    await asyncio.sleep(1)

    assert sorted(request.target for request in orders.app.requests) == ["/a", "/b"]
    assert await orders.metric("meshq_copies_dropped_total") == 4


@pytest.mark.slow
@pytest.mark.parametrize("status", [200, 400])
async def test_copy_on_another_instance_waits_for_the_running_job_and_is_then_dropped(
    harness: Harness, status: int
) -> None:
    first, shop = await harness.start("orders"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    request = await first.app.next_request()
    second = await harness.start("orders")
    with harness.faults.outage("broker", first):
        await asyncio.sleep(40)
    request.respond(status)
    await asyncio.sleep(30)

    assert (len(first.app.requests), second.app.requests, (await shop.result(job_id)).status) == (1, [], status)
    assert (await harness.depth(WORK), len(await harness.dead_letters("orders.v1"))) == ((0, 0), status == 400)


async def test_job_runs_again_if_its_holder_dies_before_the_result_is_stored(harness: Harness) -> None:
    first, shop = await harness.start("orders"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    request = await first.app.next_request()
    harness.faults.outage("store", first)
    request.respond(200)
    await asyncio.sleep(2)
    await first.kill()
    (await harness.start("orders")).app.respond_with(201)
    await asyncio.sleep(15)

    assert (await shop.result(job_id)).status == 201


@pytest.mark.slow
async def test_pod_death_counts_as_an_attempt_only_for_a_job_that_ran_alone(harness: Harness) -> None:
    settings = {"MESHQ_RETRY": "2:1s", "MESHQ_APP_CONCURRENCY": "2"}
    orders, shop = await harness.start("orders", **settings), await harness.start_client("shop")
    poison, innocent = [await shop.send("orders", f"POST /{path}") for path in ("poison", "innocent")]
    starts = []
    await asyncio.sleep(1)
    await orders.kill()
    orders = await harness.start("orders", **settings)
    await orders.app.next_requests(2)
    assert len(orders.app.in_flight) == 2, "one lost pod makes no job a poison candidate"
    for _ in range(3):
        await asyncio.sleep(1)
        await orders.kill()
        orders = await harness.start("orders", **settings)
        for _ in range(20):
            await asyncio.sleep(1)
            assert len(orders.app.in_flight) <= 1
            for request in orders.app.in_flight:
                if request.id == innocent:
                    request.respond()
        starts += [(request.target, request.attempt) for request in orders.app.requests]

    assert sorted(starts) == [("/innocent", 1), ("/poison", 1), ("/poison", 2)]
    assert (await shop.result(poison)).headers["Meshq-Job-State"] == "failed"


async def test_retrying_job_shows_its_exception(harness: Harness) -> None:
    orders, shop = await harness.start("orders", MESHQ_RETRY="2:10m"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    cause = Cause("KeyError", "secret", "ocr.py:6 in read").as_header()[1].decode()
    (await orders.app.next_request()).respond(500, headers={"Meshq-Cause": cause})
    await asyncio.sleep(1)

    assert "KeyError at ocr.py:6" in (await harness.cli("jobs", "show", job_id)).out
    assert b"secret" not in (await shop.result(job_id)).body


async def test_ordered_event_that_kills_every_instance_is_dead_lettered_at_the_delivery_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.ordering.retries.DELIVERY_LIMIT", 2)
    subscription = '[{"name": "a", "event": "paid", "path": "/a", "mode": "ordered"}]'
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=subscription, MESHQ_RETRY="2:1s")
    await orders.publish("paid")
    for attempt in (1, 1, 2):  # an event has no record, and its first start is not counted
        assert (await orders.app.next_request()).attempt == attempt
        await harness.settle()
        await orders.kill()
        orders = await harness.start("orders", MESHQ_SUBSCRIBE=subscription, MESHQ_RETRY="2:1s")

    (dead_letter,) = await harness.until(lambda: harness.dead_letters("orders.v1"))
    assert dead_letter["reason"] == "delivery-limit"


async def test_job_that_fails_on_both_sides_of_a_partition_stays_failed(harness: Harness) -> None:
    first, shop = await harness.start("orders"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    request = await first.app.next_request()
    (await harness.start("orders")).app.respond_with(400)
    with harness.faults.outage("broker", first), harness.faults.outage("store", first):
        await asyncio.sleep(20)
        assert (await shop.job(job_id))["state"] == "failed"
    request.respond(400)

    await asyncio.sleep(20)
    assert (await shop.job(job_id))["state"] == "failed"


async def test_copy_that_takes_over_a_deferred_job_keeps_its_attempts(harness: Harness) -> None:
    orders, shop = await harness.start("orders", MESHQ_RETRY="2:1s"), await harness.start_client("shop")
    job_id = await shop.send("orders", headers=KEY)
    await shop.send("orders", headers=KEY | {"Meshq-Delay": "10s"})
    with harness.faults.hold_publishes(orders, exchange=DELAY_EXCHANGE):
        (await orders.app.next_request()).respond(429, headers={"Retry-After": "1"})
        await asyncio.sleep(10)
        (await orders.app.next_request()).respond(500)
        await asyncio.sleep(1)
        orders.app.respond_with(200)

    await asyncio.sleep(20)
    assert (await shop.job(job_id))["state"] == "succeeded"


async def test_copy_does_not_replace_a_success_that_is_not_yet_recorded(harness: Harness) -> None:
    orders, shop = await harness.start("orders"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    (job,) = shop.broker.published
    (request,) = decode(job.body)
    assert isinstance(request, Request)
    first_attempt = await orders.app.next_request()
    with harness.faults.outage("store", orders):
        first_attempt.respond(200)
        await asyncio.sleep(1)
        orders.app.respond_with(409)
        publish_again(shop, replace(job, body=encode(request.with_delivery(hops=1))))
        await asyncio.sleep(1)

    await asyncio.sleep(20)
    assert (await shop.job(job_id))["state"] == "succeeded"


async def test_pod_death_counts_for_a_poison_candidate_on_a_busy_instance(harness: Harness) -> None:
    orders, shop = await harness.start("orders", MESHQ_RETRY="2:1s"), await harness.start_client("shop")
    job_id = await shop.send("orders")
    for is_busy in (False, True, True):
        await asyncio.sleep(15)
        if is_busy:
            await shop.send("orders")
            await asyncio.sleep(2)
        await orders.kill()
        orders = await harness.start("orders", MESHQ_RETRY="2:1s")
    orders.app.respond_with(200)

    await asyncio.sleep(20)
    assert (await shop.job(job_id))["state"] == "failed"


@pytest.mark.slow
@pytest.mark.parametrize("iterations", range(5))
async def test_cancellation_that_arrives_between_two_attempts_settles_the_job(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, iterations: int
) -> None:
    orders, shop = await harness.start("orders", MESHQ_ORDERED="1"), await harness.start_client("shop")
    job_id = await shop.send("orders", headers={"Meshq-Key": "a"})
    request, update_jobs = await orders.app.next_request(), harness.store.jobs.update_jobs
    await asyncio.sleep(1.2)
    await shop.api(f"DELETE /v1/jobs/{job_id}")

    async def fail_during_read(*args: Any) -> object:
        records = await update_jobs(*args)
        if not request.responded:
            request.respond(500)
            for _ in range(iterations):
                await asyncio.sleep(0)
        return records

    monkeypatch.setattr(orders.store.jobs, "update_jobs", fail_during_read)
    await asyncio.sleep(5)

    assert (await shop.result(job_id)).headers["Meshq-Job-State"] == "cancelled"
    assert await harness.depth(topology.key_queue("orders.v1", topology.get_partition("a"))) == (0, 0)
    assert (len(orders.app.requests), orders.broker.published) == (1, [])


async def test_expired_copy_does_not_fail_a_job_that_has_been_replayed(harness: Harness) -> None:
    first = await harness.start("orders")
    shop = await harness.start_client("shop")
    job_id = await shop.send("orders", headers={"Meshq-Deadline": str(harness.now_ms + 1000)})
    (await first.app.next_request()).respond(400)
    await asyncio.sleep(2)
    await first.api("POST /v1/self/pause")
    publish_again(shop, shop.broker.published[0])
    await harness.cli("dead", "replay", "orders.v1", job_id)

    second = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    await second.app.next_request()

    assert await harness.dead_letters("orders.v1") == []


async def test_replay_keeps_the_dead_letter_of_a_job_that_is_being_cancelled(harness: Harness) -> None:
    orders = await harness.start("orders")
    shop = await harness.start_client("shop")
    job_id = await shop.send("orders")
    request = await orders.app.next_request()
    with harness.faults.outage("store", orders):
        await harness.cli("jobs", "cancel", job_id)
        request.respond(400)
        await asyncio.sleep(1)

        await harness.cli("dead", "replay", "orders.v1", job_id)

        assert len(await harness.dead_letters("orders.v1")) == 1


async def test_copy_of_a_running_job_frees_the_prefetch_even_if_it_is_requeued_repeatedly(harness: Harness) -> None:
    holder = await harness.start("ocr", MESHQ_APP_TIMEOUT="5m")
    shop = await harness.start_client("shop")
    await shop.send("ocr", "POST /running")
    await holder.app.next_request()
    sibling = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1")
    harness.faults.outage("broker", holder)
    await shop.send("ocr", "POST /waiting")

    for _ in range(4):
        await asyncio.sleep(4)
        await sibling.api("POST /v1/self/pause", json={})
        await sibling.api("POST /v1/self/resume")

    assert [request.target for request in sibling.app.requests] == ["/waiting"]


async def test_late_copy_does_not_move_an_ordered_event_behind_later_ones(harness: Harness) -> None:
    subscription = "a:paid@1=/:ordered"
    first = await harness.start("orders", MESHQ_SUBSCRIBE=subscription)
    shop = await harness.start_client("shop")
    for number in "123":
        await shop.publish("paid", headers={"Meshq-Key": "k", "X-Number": number})
    publish_again(shop, shop.broker.published[1])
    await harness.settle()
    await first.kill()

    second = harness.create("orders", app=True, MESHQ_SUBSCRIBE=subscription)
    second.app.respond_with(200, after=0.1)
    await second.app.start()
    await second.start()
    await asyncio.sleep(30)

    assert [request.headers["X-Number"] for request in second.app.requests] == ["1", "2", "3"]
    assert not any(row["ready"] or row["inFlight"] for row in (await harness.control("GET /v1/queues")).json())


async def test_redelivery_that_arrives_while_a_finished_job_cleans_up_is_settled(harness: Harness) -> None:
    orders, shop = await harness.start("orders", MESHQ_RETRY="2:1s"), await harness.start_client("shop")
    await shop.send("orders")
    (await orders.app.next_request()).respond(500)  # after a retry, the end of a job deletes its checkpoint
    request = await orders.app.next_request()

    with harness.faults.latency("store", 10, orders):
        with harness.faults.outage("broker", orders):
            request.respond(200)
            await asyncio.sleep(33)  # the job is acknowledged after three round trips to Redis
        await asyncio.sleep(60)

    assert (len(orders.app.requests), await harness.depth(WORK)) == (2, (0, 0))

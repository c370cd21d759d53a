"""The route policy's `limits`, in virtual time. tests/fault/jobs/test_limits.py has the large runs on RabbitMQ."""

import asyncio
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from meshq.core.jobs.allowances import AllowanceAction, JobLimit, find_allowances
from meshq.core.protocol import frames, topology
from meshq.core.protocol.message import Held
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.topology import work_destination
from meshq.interfaces import Delivery, Publication
from meshq_sidecar.inbound.jobs.limits import held_queue
from meshq_sidecar.inbound.jobs.limits.lanes import Lanes
from tests.support.harness import Harness, Pod
from tests.support.harness.http import AppRequest

pytestmark = pytest.mark.slow


async def start(harness: Harness, *limits: Any, count: int = 1, after: float = 0.0, **settings: str) -> list[Pod]:
    """Return the pod of `shop`, and those of `ocr`."""
    settings.setdefault("MESHQ_APP_CONCURRENCY", "16")  # so that the policy is the only limit
    workers = [await harness.start("ocr", **settings) for _ in range(count)]
    for worker in workers:
        worker.app.respond_with(200, after=after)
    shop = await harness.start_client("shop")
    await harness.set_route("ocr", limits=list(limits))
    return [shop, *workers]


async def send(shop: Pod, count: int, tenant: str = "", path: str = "/") -> list[str]:
    headers = {"Meshq-Label": f"tenant={tenant}"} if tenant else {}
    return [await shop.send("ocr", f"POST {path}", headers=headers, body=tenant.encode()) for _ in range(count)]


def list_requests(*workers: Pod) -> list[AppRequest]:
    return sorted((request for pod in workers for request in pod.app.requests), key=lambda request: request.received_at)


async def test_rate_spreads_starts_across_instances_without_delaying_other_tenants(harness: Harness) -> None:
    shop, *workers = await start(harness, {"label": "tenant", "rate": "2/s"}, count=2, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 30, "acme")
    sent_at = harness.now
    await send(shop, 1, "globex")
    await send(shop, 1)
    await harness.until(lambda: len(list_requests(*workers)) == 32)

    starts = [request.received_at for request in list_requests(*workers) if request.body == b"acme"]
    assert [later - earlier for earlier, later in pairwise(starts)] == pytest.approx([0.5] * 29, abs=0.1)
    assert all(request.received_at < sent_at + 1 for request in list_requests(*workers) if request.body != b"acme")
    assert {request.attempt for request in list_requests(*workers)} == {1}
    assert sum([await worker.metric("meshq_throttled_total") for worker in workers]) == 29


async def test_woken_duplicate_frees_its_reservation_while_it_waits_for_its_original(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 2})
    ocr.app.handler = lambda request: None
    await send(shop, 2)
    for _ in range(2):
        await shop.send("ocr", "POST /original", headers={"Idempotency-Key": "k"})
        await asyncio.sleep(1)
    await send(shop, 1, path="/other")

    for request in list(ocr.app.in_flight):
        await asyncio.sleep(1)
        request.respond()
    await asyncio.sleep(3)

    assert [request.target for request in ocr.app.in_flight] == ["/original", "/other"]


async def test_path_limit_matches_whole_segments_and_applies_to_retries(harness: Harness) -> None:
    shop, ocr = await start(harness, {"path": "/translate", "rate": "1/m"})
    ocr.app.handler = lambda request: request.respond(503 if len(ocr.app.requests) == 1 else 200)
    await send(shop, 1, path="/translate/de?x=1")
    await harness.settle()
    await send(shop, 2, path="/translated")
    await harness.until(lambda: len(ocr.app.requests) == 4)

    first, *others, retry = ocr.app.requests
    assert [request.received_at - first.received_at for request in (*others, retry)] == pytest.approx([0, 0, 60], abs=1)
    assert retry.attempt == 2


async def test_concurrency_is_shared_stays_busy_and_recovers_from_a_killed_worker(harness: Harness) -> None:
    shop, first, second = await start(harness, {"concurrency": 3}, count=2, after=12)
    ids, peak, started_at = await send(shop, 18), 0, harness.now
    while sum(request.responded for request in list_requests(first, second)) < 18:
        peak = max(peak, len(first.app.in_flight) + len(second.app.in_flight))
        if first.app.in_flight and harness.now > started_at + 15:
            await first.kill()
            first.app.stop()
        await asyncio.sleep(0.5)
        assert harness.now < started_at + 150, "permits are idle"

    assert peak == 3
    assert {(await shop.result(job_id)).status for job_id in ids} == {200}
    assert await second.metric("meshq_throttled_total") < 18 * 5


async def test_waiting_job_shows_its_limit_and_a_cancelled_backlog_delays_nobody(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant", "rate": "1/s"})
    *_, last = ids = await send(shop, 30, "acme")
    status = (await shop.result(last)).json()
    assert (status["state"], status["limit"]) == ("queued", "rate 1/s for tenant=acme")
    assert "waiting for rate 1/s for tenant=acme" in (await harness.cli("jobs", "show", last)).out

    for job_id in ids[1:]:
        await shop.api(f"DELETE /v1/jobs/{job_id}")
    await asyncio.sleep(5)
    count = len(ocr.app.requests)
    await send(shop, 3, "acme")
    await asyncio.sleep(2.5)
    assert len(ocr.app.requests) == count + 3


async def test_removed_limit_frees_waiting_jobs(harness: Harness) -> None:
    shop, ocr = await start(harness, {"rate": "1/h"})
    await send(shop, 3)
    await harness.settle()
    await harness.set_route("ocr")
    await asyncio.sleep(2)
    assert len(ocr.app.requests) == 3


async def test_backlog_follows_a_slow_job_without_idle_permits(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=20)
    await send(shop, 31)
    await harness.settle()
    ocr.app.respond_with(after=0.1)
    await asyncio.sleep(20 + 30 * 0.1 + 1)
    assert len(ocr.app.requests) == 31


@pytest.mark.parametrize("shared", [{"rate": "1/s"}, {"concurrency": 1}])
async def test_tenants_take_turns_at_a_shared_limit(harness: Harness, shared: dict[str, Any]) -> None:
    shop, ocr = await start(harness, shared, {"label": "tenant", "concurrency": 5}, after=1)
    await send(shop, 20, "a")
    await send(shop, 3, "b")
    await asyncio.sleep(10)
    assert b"".join([request.body for request in ocr.app.requests[:8]]) == b"aabababa"


@pytest.mark.parametrize(
    ("shared", "own", "seconds"),
    [
        ({"rate": "30/m"}, {"concurrency": 1}, 2),
        ({"rate": "30/m"}, {"rate": "30/m"}, 2),
        ({"concurrency": 1}, {"concurrency": 1}, 48),
    ],
    ids=["rate and concurrency", "rates", "concurrencies whose turns outlast a refusal"],
)
async def test_job_starts_although_its_two_limits_are_never_free_together(
    harness: Harness, shared: dict[str, Any], own: dict[str, Any], seconds: int
) -> None:
    limits = [{"path": "/shared", **shared}, {"label": "tenant", **own}]
    shop, ocr = await start(harness, *limits, after=seconds, MESHQ_APP_TIMEOUT="5m")
    await send(shop, 1, "acme")
    await asyncio.sleep(seconds / 2)
    await send(shop, 1, "globex", "/shared")
    (job_id,) = await send(shop, 1, "acme", "/shared")
    for number in range(17):
        await send(shop, 1, "acme")
        await send(shop, 1, f"new{number}", "/shared")
        await asyncio.sleep(seconds / 6)
    assert job_id in [request.id for request in ocr.app.requests]


async def test_tenant_with_slow_jobs_does_not_keep_a_shared_limit_idle(harness: Harness) -> None:
    shop, ocr = await start(harness, {"path": "/shared", "concurrency": 1}, {"label": "tenant", "concurrency": 1})
    loop = asyncio.get_running_loop()
    ocr.app.handler = lambda request: loop.call_later(1 if request.target == "/shared" else 7.5, request.respond)
    await send(shop, 5, "acme")
    await send(shop, 30, "globex", "/shared")
    (job_id,) = await send(shop, 1, "acme", "/shared")
    await asyncio.sleep(27)
    started = [request.id for request in ocr.app.requests if request.target == "/shared"]
    assert job_id in started
    assert len(started) >= 24


async def test_burst_of_brief_jobs_does_not_send_later_jobs_through_the_held_queue(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=0.05)
    await send(shop, 3)
    await harness.until(lambda: len(ocr.app.requests) == 3)
    for _ in range(5):
        await asyncio.sleep(0.5)
        await send(shop, 1)
    await harness.until(lambda: len(ocr.app.requests) == 8)
    assert await ocr.metric("meshq_throttled_total") == 2


@pytest.mark.parametrize("limit", [{"concurrency": 1}, {"rate": "20/m"}])
async def test_ordered_and_held_backlogs_share_a_limit(harness: Harness, limit: dict[str, Any]) -> None:
    shop, ocr = await start(harness, limit, after=1.3, MESHQ_ORDERED="1")
    for _ in range(8):
        await shop.send("ocr", "POST /ordered", headers={"Meshq-Key": "a"})
    await harness.until(lambda: ocr.app.requests)
    await send(shop, 8, path="/held")
    await harness.until(lambda: len(ocr.app.requests) >= 8)
    targets = [request.target for request in ocr.app.requests]
    assert min(targets.count("/ordered"), targets.count("/held")) >= 3, targets


async def test_held_jobs_start_by_priority_and_then_in_order(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=1)
    for number, priority in enumerate(["normal", "low", "normal", "normal", "high"]):
        await shop.send("ocr", f"POST /{number}", headers={"Meshq-Priority": priority})
    await asyncio.sleep(6)
    assert [request.target for request in ocr.app.requests] == ["/0", "/4", "/2", "/3", "/1"]


async def test_cancelled_and_expired_jobs_use_no_turn(harness: Harness) -> None:
    shop, ocr = await start(harness, {"rate": "20/m"})
    _, cancelled = await send(shop, 2)
    await shop.send("ocr", headers={"Meshq-Deadline": str(harness.clock.mesh_ms() + 1000)})
    (last,) = await send(shop, 1)
    await harness.settle()
    await shop.api(f"DELETE /v1/jobs/{cancelled}")
    await asyncio.sleep(3.5)
    assert [request.id for request in ocr.app.requests[1:]] == [last]


async def test_next_instance_finds_the_jobs_of_a_limit_that_was_removed(harness: Harness) -> None:
    shop, old = await start(harness, {"rate": "1/h"})
    await send(shop, 3)
    await harness.settle()
    await old.terminate()
    await harness.set_route("ocr")
    new = await harness.start("ocr", MESHQ_APP_CONCURRENCY="2")
    await asyncio.sleep(2)
    assert len(new.app.requests) == 2


async def test_instance_that_has_never_read_the_registry_leaves_the_held_jobs_to_a_sibling(harness: Harness) -> None:
    shop, old = await start(harness, {"label": "tenant"}, after=1, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 30, "a")
    await asyncio.sleep(3)
    await old.terminate()
    new = harness.create("ocr", app=True, MESHQ_APP_CONCURRENCY="1")
    new.app.respond_with(200, after=1)
    harness.faults.outage("registry", new)
    await new.app.start()
    await new.start()
    await asyncio.sleep(3)
    assert sum(await harness.depth(topology.held_queue("ocr"))) > 20

    sibling = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1")
    sibling.app.respond_with(200, after=1)
    await harness.until(lambda: len(list_requests(old, new, sibling)) == 30)


async def test_held_jobs_run_once_through_a_broker_outage_and_the_loss_of_redis(harness: Harness) -> None:
    shop, *workers = await start(harness, {"rate": "6/m"}, count=2)
    job_ids = await send(shop, 6)
    await asyncio.sleep(1)
    with harness.faults.outage("broker"):
        await asyncio.sleep(0.5)
    harness.faults.lose_store_data()
    await asyncio.sleep(15)
    assert "waiting for rate" in (await harness.cli("jobs", "show", job_ids[-1])).out
    await asyncio.sleep(60)
    assert sorted(request.id for request in list_requests(*workers)) == sorted(job_ids)


async def test_jobs_of_a_busy_tenant_cause_no_scans_of_another_tenants_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant", "rate": "50/s"}, {"path": "/slow", "rate": "1/h"})
    await send(shop, 2, "acme", "/slow")
    await send(shop, 10, "globex")
    await send(shop, 20, "acme", "/slow")

    with mock.patch.object(Lanes, "list_jobs", autospec=True, side_effect=Lanes.list_jobs) as list_jobs:
        for _ in range(60):
            await send(shop, 1, "globex")
            await asyncio.sleep(0.02)
        await harness.until(lambda: len(ocr.app.requests) == 71)

    assert list_jobs.call_count <= 1  # the periodic sweep


async def test_backlog_beyond_the_index_completes_and_delays_no_other_tenant(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 10)
    shop, ocr = await start(harness, {"label": "tenant", "concurrency": 1}, after=1)
    await send(shop, 15, "acme")
    for tenant in ("globex", "initech"):
        await send(shop, 2, tenant)
    urgent_id = await shop.send("ocr", headers={"Meshq-Label": "tenant=acme", "Meshq-Priority": "high"})

    await asyncio.sleep(2.5)
    assert sum(request.body in (b"globex", b"initech") for request in ocr.app.requests) == 4
    assert urgent_id in [request.id for request in ocr.app.requests]
    await asyncio.sleep(45)
    assert len(ocr.app.requests) == 20


@pytest.mark.parametrize("limit", [{"label": "tenant", "rate": "2/s"}, {"rate": "8/s"}], ids=["tenants", "shared"])
async def test_permitted_jobs_start_while_the_rest_of_a_large_backlog_is_moved(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, limit: dict[str, str]
) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 200)
    shop, ocr = await start(harness, limit, MESHQ_APP_CONCURRENCY="4")
    await ocr.api("POST /v1/self/pause")
    for number in range(1000):
        await send(shop, 1, f"t{number % 4}")

    with harness.faults.latency("store", 0.04):  # so the instance turns away 100 jobs a second
        await ocr.api("POST /v1/self/resume")
        await asyncio.sleep(3)
        started_count = len(ocr.app.requests)
        await asyncio.sleep(6)

    assert len(ocr.app.requests) - started_count >= 0.8 * 8 * 6


async def test_old_backlog_beyond_the_index_runs_at_its_permitted_rate(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 100)
    shop, ocr = await start(harness, {"rate": "1/s"})
    await ocr.api("POST /v1/self/pause")
    await send(shop, 400)
    await asyncio.sleep(600)

    with harness.faults.latency("store", 0.03):
        await ocr.api("POST /v1/self/resume")
        await asyncio.sleep(400 / 0.9)

    assert len(ocr.app.requests) == 400


async def test_backlog_beyond_the_index_regains_its_rate_after_a_slow_start(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 100)
    # As on RabbitMQ 3, woken jobs wait behind the backlog.
    monkeypatch.setattr("meshq_sidecar.inbound.jobs.limits.dispatcher.WAKE_PRIORITY", None)
    shop, ocr = await start(harness, {"rate": "1/s"}, MESHQ_APP_CONCURRENCY="1")
    await ocr.api("POST /v1/self/pause")
    await send(shop, 200)

    with harness.faults.latency("store", 0.04):
        await ocr.api("POST /v1/self/resume")
        await asyncio.sleep(260)

    assert len(ocr.app.requests) == 200


async def test_caller_cannot_jump_the_line_by_posing_as_the_dispatcher(harness: Harness) -> None:
    shop, ocr = await start(harness, {"rate": "3/s"})
    with harness.faults.hold_publishes(shop) as fault:
        harness.spawn(shop.send("ocr"))
        await harness.settle()
        await send(await harness.start_client("web"), 1)
        original = fault.held[0].publication
        (request,) = decode(original.body)
        forged = request.with_delivery(held=Held(queue="meshq.ocr.v1.work", priority=None, reservation="a"))
        await harness.publish_raw(replace(original, body=encode(forged)), user="shop")
        await asyncio.sleep(1)
    first, second = ocr.app.requests
    assert second.received_at - first.received_at > 0.3


async def test_woken_jobs_do_not_starve_another_tenant_when_slots_are_scarce(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant", "rate": "2/s"}, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 40, "acme")
    ocr.app.respond_with(after=1)
    await asyncio.sleep(15)
    (job_id,) = await send(shop, 1, "globex")
    await asyncio.sleep(6)
    assert (await shop.result(job_id)).status == 200


@pytest.mark.parametrize(
    ("limit", "seconds", "settings"),
    [
        ({}, 3, {"MESHQ_APP_CONCURRENCY": "2"}),
        ({"concurrency": 50}, 6, {"MESHQ_APP_CONCURRENCY": "2", "MESHQ_APP_TIMEOUT": "1h"}),
        ({}, 3, {}),
    ],
    ids=["only a label", "long jobs below their cap", "default settings"],
)
async def test_tenants_take_turns_at_the_slots(
    harness: Harness, limit: dict[str, Any], seconds: int, settings: dict[str, str]
) -> None:
    shop, *workers = await start(harness, {"label": "tenant", **limit}, count=2, after=seconds, **settings)
    await send(shop, 80, "a")
    await send(shop, 10, "b")
    count = 15 if settings else 55  # by default, each instance prefetches over 16 jobs
    await harness.until(lambda: len(list_requests(*workers)) >= count)
    assert [request.body for request in list_requests(*workers)[:count]].count(b"b") >= 3


async def test_turns_keep_the_slots_of_each_version_busy(harness: Harness) -> None:
    shop, old = await start(harness, {"label": "tenant"}, after=60, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 6, "a")
    new = await harness.start("ocr", "2.0.0", MESHQ_APP_CONCURRENCY="4")
    new.app.respond_with(after=0.2)
    for _ in range(150):
        await shop.send("ocr@2")
    await asyncio.sleep(150 * 0.2 / 4 + 0.5)
    assert (len(old.app.requests), len(new.app.requests)) == (1, 150)


async def test_jobs_that_lack_a_slot_show_that_and_keep_their_priority(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant"}, after=3, MESHQ_APP_CONCURRENCY="1")
    job_ids = await send(shop, 12)
    await asyncio.sleep(2)
    urgent = await shop.send("ocr", headers={"Meshq-Priority": "high"})
    assert "waiting for a free slot" in (await harness.cli("jobs", "show", job_ids[-1])).out
    await harness.until(lambda: len(ocr.app.requests) == 13)
    started = [request.id for request in ocr.app.requests]
    assert started.index(urgent) < 9
    assert started[:5] == job_ids[:5]


async def test_reservation_of_a_lost_wake_expires_under_a_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 2}, after=2)
    allowances = find_allowances((JobLimit(concurrency=2),), b"/", "")
    await harness.store.limits.use_allowances("ocr", AllowanceAction.RESERVE, allowances, reservation="lost")
    await send(shop, 20)
    await asyncio.sleep(1)
    assert len(ocr.app.in_flight) == 1

    await harness.until(lambda: len(ocr.app.in_flight) == 2)


async def test_version_without_instances_takes_no_turns(harness: Harness) -> None:
    shop, old = await start(harness, {"concurrency": 1}, after=1)
    await send(shop, 5)
    new = await harness.start("ocr", "2.0.0")
    new.app.respond_with(after=0.2)
    await old.terminate()
    for _ in range(5):
        await shop.send("ocr@2")
    await asyncio.sleep(5)
    assert len(new.app.requests) == 5


async def test_held_jobs_follow_a_rollout_to_the_next_major_version(harness: Harness) -> None:
    shop, old = await start(harness, {"concurrency": 1}, after=1)
    for _ in range(3):  # these stay behind, and must not keep the others from moving
        await shop.send("ocr@1")
    job_ids = await send(shop, 8)
    (await harness.start("ocr", "2.0.0")).app.respond_with()
    await old.terminate()
    await asyncio.sleep(180)
    assert {(await shop.result(job_id)).status for job_id in job_ids} == {200}


async def test_held_jobs_do_not_spin_while_their_instance_has_not_renewed_its_registration(harness: Harness) -> None:
    shop, _ = await start(harness, {"label": "tenant", "rate": "1/m"})
    await send(shop, 2, "a")
    await asyncio.sleep(2)  # the instance of version 1 becomes the dispatcher
    suspect = await harness.start("ocr", "2.0.0")
    suspect.app.respond_with()
    await shop.send("ocr@2", headers={"Meshq-Label": "tenant=a"})
    harness.faults.latency("store", seconds=0.01)  # lets time pass in a busy loop

    with harness.faults.outage("registry", suspect):
        await asyncio.sleep(20)

    assert 1 < await suspect.metric("meshq_throttled_total") < 40


async def test_instance_without_the_store_wastes_no_turns(harness: Harness) -> None:
    shop, healthy = await start(harness, {"concurrency": 1}, after=1)
    await send(shop, 8)
    harness.faults.outage("store", await harness.start("ocr"))

    await asyncio.sleep(20)

    assert len(healthy.app.requests) == 8


async def test_permit_of_a_job_that_ends_during_a_redis_handover_is_free_soon_after(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=2)
    await send(shop, 2)
    await asyncio.sleep(1)
    with harness.faults.pause_redis():
        await asyncio.sleep(2)
    resumed_at = harness.now

    await harness.until(lambda: len(ocr.app.requests) == 2)

    assert harness.now < resumed_at + 3


async def test_running_job_keeps_its_permit_through_a_long_store_outage(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=70)
    await send(shop, 1)
    await harness.settle()
    with harness.faults.outage("store"), harness.faults.broker_alarm():
        await asyncio.sleep(45.5)

    await send(shop, 1)
    await harness.until(lambda: len(ocr.app.requests) == 2)

    assert len(ocr.app.in_flight) == 1
    assert ocr.app.requests[0].id != ocr.app.requests[1].id


async def test_instance_that_alone_lacks_redis_keeps_its_job_and_its_permit(harness: Harness) -> None:
    shop, cut_off = await start(harness, {"concurrency": 1}, after=90)
    await harness.control_port()
    await send(shop, 1)
    rival = await harness.start("ocr")
    with harness.faults.outage("store", cut_off):
        await send(shop, 2)
        await asyncio.sleep(80)
        assert (len(cut_off.app.in_flight), rival.app.requests) == (1, [])

        await asyncio.sleep(15)
        assert (cut_off.app.in_flight, len(rival.app.in_flight)) == ([], 1)


async def test_late_relayed_renewal_does_not_restore_a_released_permit(harness: Harness) -> None:
    shop, ocr = await start(harness, {"concurrency": 1}, after=10)
    await harness.control_port()
    await send(shop, 1)
    await harness.settle()
    with harness.faults.hold_publishes(ocr, exchange="meshq.calls"):
        with harness.faults.outage("store", ocr):
            await asyncio.sleep(4)
        await asyncio.sleep(7)
    await harness.settle()

    await send(shop, 1)
    await asyncio.sleep(1)

    assert len(ocr.app.requests) == 2


@pytest.mark.parametrize(("user", "start_count"), [("ocr", 0), ("evil", 1)])
async def test_control_plane_with_any_user_name_writes_only_a_services_own_permits(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, user: str, start_count: int
) -> None:
    monkeypatch.setattr("tests.support.harness.mesh.CONTROL_USER", "admin")
    shop, ocr = await start(harness, {"concurrency": 1})
    await harness.control_port()
    (allowance,) = find_allowances([JobLimit(concurrency=1)], target=b"/", labels="")
    permit = frames.Permit(service="ocr", id="x", action="renew", allowances={allowance.name: 1}, depth=0)
    key = topology.control_plane_lookup_routing_key(user, is_authenticated=False)
    message = Publication(exchange="meshq.calls", routing_key=key, body=encode(permit), message_id="x", kind="permit")
    await harness.publish_raw(message, user)

    await send(shop, 1)
    await asyncio.sleep(1)

    assert len(ocr.app.requests) == start_count


async def test_instance_that_is_cut_off_aborts_its_job_before_another_takes_the_permit(harness: Harness) -> None:
    shop, cut_off = await start(harness, {"concurrency": 1}, after=90)
    (job_id,) = await send(shop, 1)
    rival = await harness.start("ocr")
    with harness.faults.outage("store", cut_off), harness.faults.outage("broker", cut_off):
        await asyncio.sleep(20)
        assert len(cut_off.app.in_flight) == 1
        request = await rival.app.next_request()
        assert (request.id, cut_off.app.in_flight) == (job_id, [])

    await asyncio.sleep(20)
    request.respond()
    await asyncio.sleep(20)
    assert ((await shop.result(job_id)).status, len(list_requests(cut_off, rival))) == (200, 2)


@pytest.mark.parametrize(
    ("limit", "should_scale"),
    [
        ({"rate": "1/s"}, False),
        ({"rate": "1000/s"}, True),
        ({"label": "tenant", "rate": "1/s"}, False),
        ({"label": "tenant"}, True),
    ],
)
async def test_backlog_adds_replicas_only_if_the_limit_allows_more_work(
    harness: Harness, limit: dict[str, str], should_scale: bool
) -> None:
    shop, _ = await start(harness, limit, after=0.5, MESHQ_APP_CONCURRENCY="1")
    await harness.control("GET /v1/scale")
    for _ in range(15):
        await send(shop, 10)
        await asyncio.sleep(2)

    (row,) = (await harness.control("GET /v1/scale/ocr")).json()
    assert (max(decision["desired"] for decision in row["past"]) > 1) is should_scale
    assert (row["ready"] > 20) is should_scale


async def test_jobs_that_wait_for_their_turn_at_the_slots_are_reported_as_a_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant"}, after=4, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 25, "acme")
    await asyncio.sleep(45)

    (row,) = [row for row in (await harness.control("GET /v1/queues")).json() if row["ready"]]
    # The load report is up to one heartbeat old.
    assert row["ready"] == pytest.approx(25 - len(ocr.app.requests), abs=2)
    assert row["limited"] <= 3  # only the woken jobs
    assert row["oldestAgeSeconds"] == pytest.approx(45, abs=7)
    assert "ocr@1 is falling behind" in (await harness.cli("check")).out


@pytest.mark.parametrize("limit", [{"path": "/a"}, {"rate": "2/d"}, {"rate": "0/s"}, {"path": "a", "rate": "1/s"}])
async def test_invalid_limit_is_rejected(harness: Harness, limit: Any) -> None:
    response = await harness.control("PUT /v1/routes/ocr", json={"limits": [limit]})
    assert response.status == 400
    assert "limits" in response.json()["detail"]


async def test_job_gets_its_lease_although_a_limit_defers_its_copy_at_the_same_time(harness: Harness) -> None:
    worker = await harness.start("orders")
    shop = await harness.start_client("shop")
    await harness.set_route("orders", limits=[{"concurrency": 1}])
    harness.faults.latency("store", seconds=0.01)

    with harness.faults.hold_deliveries(worker):
        job_id = await shop.send("orders")
        original = shop.broker.published[-1]
        (request,) = decode(original.body)
        await harness.publish_raw(replace(original, body=encode(request.with_delivery(hops=1))), user="shop")
        await asyncio.sleep(1)
    await worker.app.next_request()

    assert (await shop.result(job_id)).json()["state"] == "running"


@pytest.mark.slow
async def test_backlog_beyond_the_held_jobs_leaves_no_slot_idle(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 20)
    monkeypatch.setattr(held_queue, "SORTED_SHARE", 0.5)
    shop, ocr = await start(harness, {"label": "tenant"}, after=0.5, MESHQ_APP_CONCURRENCY="1")
    job_ids = await send(shop, 60, "a")
    await asyncio.sleep(32)
    started_ids = [request.id for request in ocr.app.requests]
    assert sorted(started_ids) == sorted(job_ids)
    assert set(job_ids[:10]) <= set(started_ids[:40]), "the held jobs must not starve"


@pytest.mark.slow
async def test_woken_job_that_returns_with_its_own_priority_does_not_starve(harness: Harness) -> None:
    shop, ocr = await start(harness, {"label": "tenant"}, after=1, MESHQ_APP_CONCURRENCY="1")
    await send(shop, 10, "a")
    await asyncio.sleep(0.1)  # a lane is ordered by the time of acceptance
    await send(shop, 30, "a")
    await asyncio.sleep(4.5)
    broker = harness.connect_broker("ocr")
    await broker.open()
    deliveries = list[Delivery]()
    destination = work_destination("ocr.v1", ordering_key="")
    consumer = broker.subscribe(destination.queue, prefetch=1, on_delivery=deliveries.append)
    await harness.settle()
    consumer.cancel()
    (woken,) = deliveries
    deferred = Publication(
        exchange=destination.exchange,
        routing_key=destination.key,
        body=woken.body,
        message_id=woken.message_id,
        kind="request",
    )
    broker.publish(deferred, lambda _: woken.ack())

    await asyncio.sleep(12)

    assert woken.message_id in [request.id for request in ocr.app.requests]

"""`/v1/jobs/<id>`: the status of a job, and its cancellation."""

import asyncio
from datetime import datetime

import pytest

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Report
from meshq_sidecar.api.jobs import sent_jobs
from tests.support.harness import Harness, Pod, Response

HOUR = 3600


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    """Start `orders` with these settings, and its caller `checkout`."""
    return await harness.start("orders", **settings), await harness.start_client("checkout")


def status_and_reason(response: Response) -> tuple[int, str | None, str | None]:
    return response.status, response.headers.get("Meshq-Request-Status"), response.headers.get("Meshq-Request-Reason")


async def cancel(pod: Pod, call_id: str) -> int:
    return (await pod.api(f"DELETE /v1/jobs/{call_id}")).status


async def test_request_status_is_pending_until_app_response_is_stored(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    replica = await harness.start_client("checkout")
    call_id = await checkout.send("orders")

    for pod in (checkout, replica):
        pending = await pod.result(call_id)
        assert (status_and_reason(pending), pending.headers["Retry-After"]) == ((202, "pending", None), "1")
        assert pending.json().items() >= {"id": call_id, "status": "pending"}.items()
    (await orders.app.next_request()).respond(201, b"made", headers={"A": "b", "Meshq-Error": "forged"})

    for pod in (checkout, replica, checkout):
        done = await pod.result(call_id)
        assert (status_and_reason(done), done.body, done.error) == ((201, "done", None), b"made", None)
        expected = {"a": "b", "meshq-attempt": "1", "meshq-served-by": "orders/1.0.0/orders-1"}
        assert dict(done.headers).items() >= (expected | {"meshq-message-id": call_id}).items()
    assert (await checkout.request(f"HEAD /v1/jobs/{call_id}/result?ignored")).status == 201


async def test_request_status_shows_the_next_attempt_of_a_retried_or_replayed_call(harness: Harness) -> None:
    orders, checkout = await start_pods(harness, MESHQ_RETRY="2:5s")
    call_id = await checkout.send("orders")

    async def fail_first_attempt() -> None:
        (await orders.app.next_request()).respond(503)
        due = harness.now_ms / 1000 + 5
        await asyncio.sleep(1)
        status = (await checkout.result(call_id)).json()
        assert datetime.fromisoformat(status.pop("nextAt")).timestamp() == pytest.approx(due, abs=0.01)
        assert (status["state"], status["attempt"], status["lastStatus"]) == ("retrying", 1, 503)

    await fail_first_attempt()
    (await orders.app.next_request()).respond(500, b"broken")
    failed = await checkout.result(call_id)
    assert (status_and_reason(failed), failed.body, failed.error) == ((500, "failed", "attempts"), b"broken", None)

    assert (await harness.control("POST /v1/dead/orders.v1/replay", json={"ids": [call_id]})).status == 200
    await fail_first_attempt()
    (await orders.app.next_request()).respond(201)
    assert status_and_reason(await checkout.result(call_id)) == (201, "done", None)


async def test_job_that_has_since_succeeded_is_not_a_dead_letter(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    job_ids = {}
    for key, status in (("repeated", 422), ("failed", 422), ("repeated", 201)):
        job_ids[key] = await checkout.send("orders", headers={"Idempotency-Key": key})
        (await orders.app.next_request()).respond(status)
        await asyncio.sleep(2)

    with harness.faults.outage("store"):
        assert len((await harness.control("GET /v1/dead")).json()) == 2
    await asyncio.sleep(1)
    listing = await harness.cli("dead", "list", "--limit", "1", "-o", "json")
    assert [row["id"] for row in listing.json()] == [job_ids["failed"]]
    assert "omitted 1 dead letter" in listing.err
    for dry_run, depth in ((True, 2), (False, 0)):
        replay = await harness.control("POST /v1/dead/orders.v1/replay", json={"all": True, "dryRun": dry_run})
        assert [row["id"] for row in replay.json()["deadLetters"]] == [job_ids["failed"]]
        assert await harness.depth("meshq.orders.v1.dead") == (depth, 0)


async def test_cancellation_does_not_overtake_the_dead_letter_of_an_expired_job(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    job_id = await checkout.send("orders", headers={"Meshq-Delay": "2s", "Meshq-Deadline": str(harness.now_ms + 1000)})
    with harness.faults.hold_publishes(orders):
        await asyncio.sleep(3)
        assert (await checkout.api(f"DELETE /v1/jobs/{job_id}")).status == 202
        await asyncio.sleep(1)
    await asyncio.sleep(1)

    (job,) = (await harness.control("GET /v1/jobs")).json()["jobs"]
    assert (job["state"], job["attempt"]) == ("failed", 0)


async def test_expired_call_has_failed_status_with_deadline_error(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    call_id = await checkout.send("orders", headers={"Meshq-Delay": "2s", "Meshq-Deadline": str(harness.now_ms + 1000)})
    await asyncio.sleep(3)

    response = await checkout.result(call_id)

    assert (status_and_reason(response), response.error) == ((504, "failed", "deadline"), "deadline")


async def test_result_is_kept_for_a_day_by_default(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(201)
    call_id = await checkout.send("orders")
    await asyncio.sleep(1)
    # simulating a day is fast without running sidecars
    await asyncio.gather(orders.terminate(), checkout.terminate())
    await asyncio.sleep(24 * HOUR - 10)
    checkout = await harness.start_client("checkout")

    assert (await checkout.result(call_id)).status == 201
    await asyncio.sleep(10)
    response = await checkout.result(call_id)
    assert (response.status, response.error) == (410, "response-not-stored")
    assert await cancel(checkout, call_id) == 409


async def test_pending_call_record_is_still_stored_after_13_days(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    call_id = await checkout.send("orders")
    await harness.settle()

    with pytest.MonkeyPatch.context() as patch:  # 13 days would exceed the harness's time limit
        future_ms = harness.now_ms + 13 * 24 * HOUR * 1000
        patch.setattr(harness.clock, "mesh_ms", lambda: future_ms)
        assert await harness.store.jobs.get_job("orders", "checkout", call_id) is not None


async def test_status_code_of_a_failure_is_reported_even_if_its_response_exceeds_the_quota(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_bytes=1000)
    orders, checkout = await start_pods(harness)
    orders.app.respond_with(400, bytes(3000))

    response = await checkout.result(await checkout.send("orders"))

    assert (status_and_reason(response), response.error) == ((409, "failed", "rejected"), "response-not-stored")
    assert response.headers["Meshq-Request-Code"] == "400"
    assert await orders.metric("meshq_results_not_stored_total") == 1


async def test_duplicate_that_stores_the_missing_result_clears_the_reason(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    job_id = await checkout.send("orders", headers={"Meshq-Delay": "1h"})
    await harness.settle()

    for result, reason in ((None, "result-not-stored"), (b"result", "")):
        report = Report(state=JobState.SUCCEEDED, overrides_lease=True, result=result, reason=reason)
        await harness.store.jobs.update_jobs("orders", "checkout", {job_id: report})
        assert (await checkout.job(job_id)).get("reason", "") == reason


async def test_request_status_returns_an_error_if_the_stored_result_is_corrupt(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    call_id = await checkout.send("orders", headers={"Meshq-Delay": "1h"})
    await harness.store.jobs.update_jobs(
        "orders", "checkout", {call_id: Report(state=JobState.SUCCEEDED, result=bytes(9))}
    )

    assert (await checkout.result(call_id)).error == "bad-gateway"


async def test_unknown_or_invalid_id_gets_404(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")

    for call_id in ("0123456789abcdef" * 2, "a", "a/b", "", "%00", "%C3%A9", "x" * 65):
        assert ((await checkout.result(call_id)).status, await cancel(checkout, call_id)) == (404, 404), call_id

    # Only the two valid IDs are looked up, once for each method.
    assert checkout.store.calls.count("find_callee") == 4


async def test_another_service_can_neither_read_nor_cancel_a_call(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    mallory = await harness.start_client("mallory")
    orders.app.respond_with(201)
    call_id = await checkout.send("orders", headers={"Meshq-Delay": "2s"})

    assert await cancel(mallory, call_id) == 404
    await asyncio.sleep(3)

    assert [(await pod.result(call_id)).status for pod in (mallory, orders, checkout)] == [404, 404, 201]


async def test_at_most_16_results_are_read_concurrently(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    call_id = await checkout.send("orders")
    await asyncio.sleep(1)
    harness.faults.latency("store", 1)

    reads = [checkout.request(f"GET /v1/jobs/{call_id}/result") for _ in range(17)]
    await asyncio.sleep(0.5)

    assert checkout.store.calls.count("get_result") == 16
    assert [(await read).status for read in reads] == [202] * 17


# --- calls that the store does not know yet ---------------------------------------------------------------------------


async def test_accepted_calls_are_recorded_in_batches_by_service(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.messaging.jobs.history_writer.MAX_UPDATES_PER_WRITE", 2)
    _, checkout = await start_pods(harness)
    await harness.start("stock")
    with harness.faults.outage("store", checkout, method="update_jobs") as outage:
        services = {await checkout.send(name, headers={"Meshq-Delay": "1h"}): name for name in ["orders", "stock"] * 3}
        await harness.settle()

    await asyncio.sleep(1.1)

    assert checkout.store.calls.count("update_jobs") - outage.hits == 4
    assert {
        job.id: job.service for job in (await harness.store.jobs.list_jobs(JobQuery(), harness.now_ms)).jobs
    } == services


async def test_during_a_store_outage_only_the_sidecar_that_accepted_a_call_reports_its_status(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    replica = await harness.start_client("checkout")
    recorded = await checkout.send("orders")
    await asyncio.sleep(1)

    with harness.faults.outage("store"):
        unrecorded = await checkout.send("orders")
        for call_id in (recorded, unrecorded):
            assert (await checkout.result(call_id)).status == 202
            other = await replica.result(call_id)
            assert (other.status, other.error, other.headers["Retry-After"]) == (503, "unavailable", "1")
            assert await cancel(checkout, call_id) == 503
    await asyncio.sleep(1)

    assert (await replica.result(unrecorded)).status == 202


async def test_number_of_accepted_calls_kept_in_memory_is_limited(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_jobs, "MAX_REMEMBERED_JOBS", 2)
    _, checkout = await start_pods(harness)

    with harness.faults.outage("store"):
        ids = [await checkout.send("orders") for _ in range(3)]
        assert [(await checkout.result(call_id)).status for call_id in ids] == [503, 202, 202]


async def test_accepted_calls_are_flushed_to_the_store_at_shutdown(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    with harness.faults.outage("store", checkout, method="update_jobs"):
        call_id = await checkout.send("orders", headers={"Meshq-Delay": "1h"})
        await harness.settle()

    await checkout.stop()

    assert (await (await harness.start_client("checkout")).result(call_id)).status == 202


async def test_accepted_job_is_recorded_even_if_its_sender_dies_at_once(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    replica = await harness.start_client("checkout")
    await checkout.send("orders")
    call_id = await checkout.send("orders", headers={"Meshq-Delay": "1h"})
    with harness.faults.outage("store", checkout):
        await checkout.kill()

    assert (await replica.result(call_id)).status == 202
    assert await cancel(replica, call_id) == 204


async def test_job_whose_record_is_lost_gets_404_until_it_is_recorded_again(harness: Harness) -> None:
    orders, checkout = await start_pods(harness, MESHQ_APP_TIMEOUT="5m", MESHQ_APP_CONCURRENCY="3")
    finished = await checkout.send("orders")
    (await orders.app.next_request()).respond(201)
    running = await checkout.send("orders")
    delayed = await checkout.send("orders", headers={"Meshq-Delay": "35s"})
    await asyncio.sleep(1)

    harness.faults.lose_store_data()
    assert (await checkout.result(running)).json() == {"id": running, "status": "pending"}
    await asyncio.sleep(30)

    assert await cancel(checkout, finished) == 404
    assert [(await checkout.result(job_id)).status for job_id in (finished, running, delayed)] == [404, 202, 404]
    await asyncio.sleep(5)
    assert (await checkout.result(delayed)).json()["state"] == "running"


# --- cancellation -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("recorded", [True, False])
async def test_call_that_has_not_started_can_be_cancelled(harness: Harness, recorded: bool) -> None:
    orders, checkout = await start_pods(harness)
    outage = harness.faults.outage("store", checkout, method="update_jobs")
    if recorded:
        outage.end()
    call_id = await checkout.send("orders", headers={"Meshq-Delay": "11s"})
    await harness.settle()
    outage.end()

    assert await cancel(checkout, call_id) == 204

    for _ in ("before its delivery", "afterwards"):
        assert status_and_reason(await checkout.result(call_id)) == (410, "failed", "cancelled")
        assert await cancel(checkout, call_id) == 204
        await asyncio.sleep(12)
    assert (orders.app.requests, await harness.depth("meshq.orders.v1.work")) == ([], (0, 0))


async def test_finished_call_cannot_be_cancelled(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    call_id = await checkout.send("orders")
    request = await orders.app.next_request()

    request.respond(201)
    await harness.settle()
    assert (await cancel(checkout, call_id), (await checkout.result(call_id)).status) == (409, 201)

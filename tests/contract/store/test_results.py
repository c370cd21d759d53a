"""Contract tests for the results of jobs in `interfaces.Store`, on every implementation."""

import asyncio
import random

import pytest

from meshq.core.delivery.retention import MAX_OVERHEAD_BYTES, MAX_STORED_BODY_BYTES, RetentionLimits
from meshq.core.jobs.ids import make_nonce
from meshq.core.jobs.record import JobState
from meshq.core.jobs.result_room import BlockedParent, HeldRoom, ResultClass
from meshq.core.jobs.updates import Accept, Discard, Keep, Report
from meshq.interfaces import Store
from tests.contract.store.backends import (
    LONG_TTL_SECONDS,
    SHORT_TTL_SECONDS,
    StoreBackend,
    finish_job,
    read_job,
    reserve,
)

SHORT_TTL_MS = round(SHORT_TTL_SECONDS * 1000)
SUCCEEDED = JobState.SUCCEEDED


async def fail_job(store: Store, result: bytes | None) -> None:
    await store.jobs.update_jobs(
        "orders", "shop", {"r": Report(state=JobState.FAILED, overrides_lease=True, result=result)}
    )


async def test_result_is_stored_with_the_final_state_whenever_the_acceptance_arrives(stores: StoreBackend) -> None:
    worker, caller = await stores.connect(), await stores.connect()
    await caller.jobs.update_jobs("orders", "shop", {"early": Accept()})
    assert await read_job(caller, "early") == (JobState.QUEUED, None)

    for job_id in ("early", "late"):
        await finish_job(worker, job_id, b"\x00\xffresult")
    await caller.jobs.update_jobs("orders", "shop", {"late": Accept()})

    assert await read_job(caller, "early") == await read_job(caller, "late") == (SUCCEEDED, b"\x00\xffresult")
    assert await caller.jobs.get_result("orders", "other", "early") == (None, None)


async def test_failure_is_replaced_by_any_later_outcome_but_a_success_is_final(stores: StoreBackend) -> None:
    store = await stores.connect()
    await fail_job(store, b"first")
    await fail_job(store, result=None)
    assert await read_job(store, "r") == (JobState.FAILED, None)

    await finish_job(store, "r", b"done")
    await fail_job(store, b"late")
    await finish_job(store, "r", b"duplicate")
    assert await read_job(store, "r") == (SUCCEEDED, b"done")


async def test_purge_of_a_leftover_copy_keeps_the_failure(stores: StoreBackend) -> None:
    store = await stores.connect()
    await fail_job(store, b"failure")
    await store.jobs.update_jobs("orders", "shop", {"r": Report(state=JobState.CANCELLED, overrides_lease=True)})
    assert await read_job(store, "r") == (JobState.FAILED, b"failure")


async def test_replay_deletes_the_failure(stores: StoreBackend) -> None:
    store = await stores.connect()
    await fail_job(store, b"failure")
    await store.jobs.update_jobs("orders", "shop", {"r": Accept(replays=1)})
    assert await read_job(store, "r") == (JobState.QUEUED, None)


async def test_new_submission_reopens_a_success_only_after_its_result_has_expired(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(result_ttl=SHORT_TTL_SECONDS)
    store = await stores.connect()
    await finish_job(store, "expired", b"old", ttl_ms=SHORT_TTL_MS)
    await finish_job(store, "kept", b"old")
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await read_job(store, "expired") == (SUCCEEDED, None)

    record = await store.jobs.get_job("orders", "shop", "kept")
    assert record is not None
    submission = Accept(created_ms=record.result_until_ms, submission="second")
    await store.jobs.update_jobs("orders", "shop", {"expired": submission, "kept": submission})

    assert [await read_job(store, job_id) for job_id in ("expired", "kept")] == [
        (JobState.QUEUED, None),
        (SUCCEEDED, b"old"),
    ]


async def test_default_retention_ends_at_its_maximum(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(result_ttl=SHORT_TTL_SECONDS / 2, max_result_ttl=SHORT_TTL_SECONDS)
    store = await stores.connect()
    await finish_job(store, "r", b"result")
    await stores.advance(2 * SHORT_TTL_SECONDS)
    assert await read_job(store, "r") == (SUCCEEDED, None)


@pytest.mark.parametrize(
    "update",
    [Keep(result_ttl_ms=SHORT_TTL_MS), Report(state=SUCCEEDED, overrides_lease=True, result_ttl_ms=SHORT_TTL_MS)],
    ids=["waiting parent", "duplicate success"],
)
async def test_later_update_does_not_shorten_the_retention_of_a_result(
    stores: StoreBackend, update: Keep | Report
) -> None:
    store = await stores.connect()
    await finish_job(store, "r", b"result", ttl_ms=600_000)
    before = await store.jobs.get_job("orders", "shop", "r")

    await store.jobs.update_jobs("orders", "shop", {"r": update})
    await stores.advance(2 * SHORT_TTL_SECONDS)

    after, result = await store.jobs.get_result("orders", "shop", "r")
    assert before is not None
    assert after is not None
    assert (after.result_until_ms, result) == (before.result_until_ms, b"result")


async def test_evicted_job_keeps_its_record_and_result_only_while_they_are_guaranteed(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(
        result_ttl=SHORT_TTL_SECONDS, max_finished_jobs=0, min_finished_jobs=3, evicted_job_ttl=SHORT_TTL_SECONDS
    )
    store = await stores.connect()
    await finish_job(store, "a-default", b"result")
    await finish_job(store, "b-explicit", b"result", ttl_ms=600_000)
    await finish_job(store, "c-awaited", b"result")
    await store.jobs.update_jobs("orders", "shop", {"c-awaited": Keep(result_ttl_ms=600_000)})
    await store.jobs.update_jobs("orders", "shop", {"d-status": Report(state=SUCCEEDED, result_ttl_ms=600_000)})
    for number in range(3):
        await finish_job(store, f"listed-{number}", b"result")

    await stores.advance(2 * SHORT_TTL_SECONDS)

    assert await store.jobs.get_result("orders", "shop", "a-default") == (None, None)
    assert await read_job(store, "d-status") == (SUCCEEDED, None)
    for job_id in ("b-explicit", "c-awaited", "listed-0"):
        assert await read_job(store, job_id) == (SUCCEEDED, b"result")


async def test_quota_counts_a_large_result_while_it_is_kept_and_until_it_is_discarded(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=400_000)
    store = await stores.connect()
    whole = await store.result_quota.measure_room("orders", "shop", ResultClass.LARGE)
    assert whole == 300_000 - 512

    assert (
        await store.result_quota.reserve_result(
            "orders", "shop", 100_000, ttl_ms=60_000, result_class=ResultClass.LARGE
        )
    ).is_granted
    report = Report(state=SUCCEEDED, result=bytes(100_000), result_bytes=100_512, result_ttl_ms=60_000)
    await store.jobs.update_jobs("orders", "shop", {"job": report})
    await store.jobs.update_jobs("orders", "shop", {"job": Keep(result_ttl_ms=3_600_000)})
    assert await store.result_quota.measure_room("orders", "shop", ResultClass.LARGE) == whole - 100_512
    assert await reserve(store, "orders", "shop", 10**7, ResultClass.SMALL), "small results need no quota"

    for _ in range(2):
        await store.jobs.update_jobs("orders", "shop", {"job": Discard()})
        assert await store.result_quota.measure_room("orders", "shop", ResultClass.LARGE) == whole
    assert await read_job(store, "job") == (SUCCEEDED, None)


async def test_line_for_room_is_in_the_order_of_creation(stores: StoreBackend) -> None:
    store = await stores.connect()

    places = [await store.result_quota.join_room_line("orders", "shop", cursor, LONG_TTL_SECONDS) for cursor in "bcab"]
    await store.result_quota.join_room_line("orders", "shop", "a", ttl_seconds=0)

    assert places == [(0, 1), (1, 2), (0, 3), (1, 3)]
    assert await store.result_quota.join_room_line("orders", "shop", "c", LONG_TTL_SECONDS) == (1, 2)


async def test_youngest_parent_gives_way_only_if_no_blocked_parent_can_continue(stores: StoreBackend) -> None:
    stores.retention = RetentionLimits(max_bytes=400_000)
    store = await stores.connect()

    async def report(created_ms: int, held_bytes: int, needed_bytes: int, *child_ids: str) -> bool | None:
        room = {"pages": HeldRoom(held_bytes, needed_bytes)}
        parent = BlockedParent("books", f"job{created_ms}", created_ms, room, child_ids)
        return await store.result_quota.report_blocked_parent(parent, LONG_TTL_SECONDS, min_deadlock_seconds=0)

    assert not await report(1, held_bytes=200_000, needed_bytes=50_000)
    assert not await report(3, held_bytes=0, needed_bytes=50_000)
    assert await report(2, held_bytes=90_000, needed_bytes=50_000)
    assert not await report(1, held_bytes=200_000, needed_bytes=50_000)
    assert await report(4, 1000, 0, "job2", "working") is None
    assert await report(4, 1000, 0, "job2"), "a parent of blocked parents is blocked too"
    assert not await report(3, held_bytes=0, needed_bytes=5000)
    assert not await report(2, held_bytes=90_000, needed_bytes=50_000)


async def test_job_is_found_by_its_id_alone(stores: StoreBackend) -> None:
    job_id = make_nonce("proof", "shop", "orders")
    await (await stores.connect()).jobs.update_jobs("mail", "shop", {job_id: Accept()})  # a forgery
    await (await stores.connect()).jobs.update_jobs("orders", "shop", {job_id: Accept()})
    store = await stores.connect()

    job = await store.jobs.find_job(job_id)

    assert (job and job.service, await store.jobs.find_callee("shop", job_id)) == ("orders", "orders")
    assert (await store.jobs.find_job("0" * 32), await store.jobs.find_callee("other", job_id)) == (None, "")


@pytest.mark.long
async def test_result_of_maximum_size_is_stored(stores: StoreBackend) -> None:
    store = await stores.connect()
    largest = random.Random(1).randbytes(MAX_STORED_BODY_BYTES + MAX_OVERHEAD_BYTES)
    await finish_job(store, "r", largest)
    assert await read_job(store, "r") == (SUCCEEDED, largest)


async def test_large_result_is_returned_to_all_concurrent_readers(stores: StoreBackend) -> None:
    store, result = await stores.connect(), bytes(5 * 2**20)
    await finish_job(store, "r", result)
    assert await asyncio.gather(*(read_job(store, "r") for _ in range(4))) == [(SUCCEEDED, result)] * 4

"""Embedded store tests beyond the contract suite: persistence across restarts."""

import asyncio
import logging
import sqlite3
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from meshq.core.delivery.idempotency import DAY_SECONDS, IdempotencyKey, RetentionLimits
from meshq.core.job_updates import Cancel
from meshq.core.jobs import JobQuery
from meshq.interfaces import ClaimState, IdempotencyClaim, RequestRecord, Store, StoreUnavailableError
from meshq.registry.embedded.store import EmbeddedStore
from meshq.runtime.clock import ManualClock
from meshq.runtime.lock import StorageUnavailableError

pytestmark = pytest.mark.uvloop

NEW = IdempotencyClaim(ClaimState.NEW)
HOUR = 3600.0


class StoreHarness:
    """A store on disk that is stopped and started again."""

    def __init__(self, path: Path, keeping: RetentionLimits | None = None) -> None:
        self.clock = ManualClock()
        self.path = path
        self.retention = keeping

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Store]:
        store = EmbeddedStore(self.clock, self.path, retention=self.retention)
        try:
            yield store
        finally:
            await store.shutdown()


@pytest.fixture
def store_harness(tmp_path: Path) -> StoreHarness:
    return StoreHarness(tmp_path / "new folder" / "store.db")


async def test_restart_keeps_all_entries_except_in_progress_claims_and_leases(store_harness: StoreHarness) -> None:
    async with store_harness.open() as store:
        for scope in ("done", "not stored", "running", "freed"):
            assert await store.claim_key(IdempotencyKey("orders", scope, "d"), "a", HOUR) == NEW
        await store.complete_key(IdempotencyKey("orders", "done", "d"), "a", b"\x00answer", 200, DAY_SECONDS)
        await store.complete_key(IdempotencyKey("orders", "not stored", "d"), "a", b"", 201, DAY_SECONDS)
        await store.release_key(IdempotencyKey("orders", "freed", "d"), "a")
        await store.record_accepted("shop", "orders", ["pending", "completed"], DAY_SECONDS)
        await store.put_result("shop", "completed", "orders", b"result", 200)
        await store.put_result("shop", "not stored", "orders", b"", 202)
        await store.update_jobs("orders", "shop", {"cancelled": Cancel(cancelled_by="caller")}, lost_until_ms=7)
        await store.acquire_lease("copy", "a", HOUR)
        await store.put_offset("copy", 2**40)
        await store.put_checkpoint("attempts", b"\xff", ttl_seconds=3600)
    async with store_harness.open() as store:
        assert await store.claim_key(IdempotencyKey("orders", "done", "d"), "b", HOUR) == IdempotencyClaim(
            ClaimState.DONE, b"\x00answer"
        )
        assert await store.claim_key(IdempotencyKey("orders", "not stored", "d"), "b", HOUR) == IdempotencyClaim(
            ClaimState.NOT_STORED, status=201
        )
        assert await store.claim_key(IdempotencyKey("orders", "running", "d"), "b", HOUR) == NEW
        assert await store.claim_key(IdempotencyKey("orders", "freed", "d"), "b", HOUR) == NEW
        assert await store.get_request("shop", "pending") == RequestRecord(None, "orders")
        assert await store.get_request("shop", "completed") == RequestRecord(b"result", "orders")
        assert await store.get_request("shop", "not stored") == RequestRecord(None, "orders", status=202)
        jobs, gaps = await store.list_jobs(JobQuery(), 0)
        assert ([(job.id, job.record.state) for job in jobs], gaps.missed_ms) == ([("cancelled", "cancelled")], 7)
        assert await store.acquire_lease("copy", "b", HOUR) is True
        assert await store.get_offset("copy") == 2**40
        assert await store.get_checkpoint("attempts") == b"\xff"


async def test_entries_expire_while_store_is_stopped(store_harness: StoreHarness) -> None:
    async with store_harness.open() as store:
        await store.claim_key(IdempotencyKey("orders", "k", "d"), "a", HOUR)
        await store.complete_key(IdempotencyKey("orders", "k", "d"), "a", b"answer", 200, HOUR)
        await store.put_result("shop", "r", "orders", b"result", 200)
    store_harness.clock.advance(HOUR)
    async with store_harness.open() as store:
        assert await store.claim_key(IdempotencyKey("orders", "k", "d"), "b", HOUR) == NEW
        assert await store.get_request("shop", "r") == RequestRecord(None, "orders", expired=True)
    with sqlite3.connect(store_harness.path) as db:
        assert {name for (name,) in db.execute("SELECT name FROM key")} == {"req:shop:r"}
    db.close()


async def test_expired_entries_are_deleted_from_disk_and_free_quota(tmp_path: Path) -> None:
    store_harness = StoreHarness(tmp_path / "store.db", RetentionLimits(max_bytes=1000))

    async with store_harness.open() as store:
        for message_id in ("r1", "r2"):
            await store.put_result("shop", message_id, "orders", bytes(600), 200)
        assert await store.get_request("shop", "r2") == RequestRecord(None, "orders", status=200)
        store_harness.clock.advance(HOUR)
        await store.put_result("shop", "r3", "orders", bytes(600), 200)
        assert await store.get_request("shop", "r3") == RequestRecord(bytes(600), "orders")
        store_harness.clock.advance(2 * DAY_SECONDS)
        await store.record_accepted("shop", "orders", ["r4"], DAY_SECONDS)
    with sqlite3.connect(store_harness.path) as db:
        assert [name for (name,) in db.execute("SELECT name FROM key")] == ["req:shop:r4"]
    db.close()
    async with store_harness.open() as store:
        await store.put_result("shop", "r5", "orders", bytes(750), 200)
        assert await store.get_request("shop", "r5") == RequestRecord(bytes(750), "orders")
        await store.put_result("shop", "r6", "orders", b"x", 200)
        assert await store.get_request("shop", "r6") == RequestRecord(None, "orders", status=200)


async def test_write_that_fails_on_full_disk_is_persisted_when_retried_after_recovery(
    store_harness: StoreHarness,
) -> None:
    async with store_harness.open() as store:
        with sqlite3.connect(store_harness.path) as stranger:
            stranger.execute("CREATE TRIGGER full BEFORE INSERT ON key BEGIN SELECT RAISE(ABORT, 'no space'); END")
        await store.put_offset("copy", 1)
        with pytest.raises(
            StoreUnavailableError, match=r"store\.db cannot be written \(no space\): free some disk space"
        ):
            await store.put_result("shop", "r1", "orders", b"result", 200)
        with stranger:
            stranger.execute("DROP TRIGGER full")
        stranger.close()
        # Retry, as callers do after StoreUnavailableError. The entry exists, and the call returns once it is on disk.
        await store.put_result("shop", "r1", "orders", b"result", 200)
    async with store_harness.open() as store:
        assert await store.get_request("shop", "r1") == RequestRecord(b"result", "orders")
        assert await store.get_offset("copy") == 1


async def test_concurrent_writes_all_succeed(store_harness: StoreHarness) -> None:
    async with store_harness.open() as store:
        calls = [store.put_result("shop", f"r{n}", "orders", b"result", 200) for n in range(500)]
        async with asyncio.timeout(60):
            await asyncio.gather(*calls)
        seen = [await store.get_request("shop", f"r{n}") for n in range(500)]
        assert seen == [RequestRecord(b"result", "orders")] * 500


async def test_long_lived_entries_are_not_held_in_memory(store_harness: StoreHarness) -> None:
    async def handle(store: Store, message_id: str) -> None:
        """Simulate a durable call with an idempotency key, from its start to its result."""
        await store.claim_key(IdempotencyKey("orders", message_id, "d"), "a", 30.0)
        await store.record_accepted("shop", "orders", [message_id], DAY_SECONDS)
        await store.complete_key(IdempotencyKey("orders", message_id, "d"), "a", bytes(10_000), 200, DAY_SECONDS)
        await store.put_result("shop", message_id, "orders", bytes(10_000), 200)

    async with store_harness.open() as store:
        await handle(store, "first")  # warm-up, for one-time allocations
        tracemalloc.start()
        try:
            async with asyncio.TaskGroup() as calls:
                for n in range(300):
                    calls.create_task(handle(store, f"r{n}"))
            store_harness.clock.advance(60.0)
            assert await store.get_request("shop", "r0") == RequestRecord(bytes(10_000), "orders")
            kept, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert kept < 2_000_000  # of 6 MB of responses and results; the index and garbage take up to 0.6 MB
        assert await store.claim_key(IdempotencyKey("orders", "r0", "d"), "b", HOUR) == IdempotencyClaim(
            ClaimState.DONE, bytes(10_000)
        )


async def test_unreadable_entries_from_other_version_are_skipped(
    store_harness: StoreHarness, caplog: pytest.LogCaptureFixture
) -> None:
    async with store_harness.open() as store:
        await store.put_offset("copy", 7)
    with sqlite3.connect(store_harness.path) as db:
        for name, value in (("req:shop:r", b"\xc1"), ("req:shop:s", b"\x97\1\1\1\1\1\1\1"), ("colour:x", b"\x91\1")):
            db.execute("INSERT INTO key VALUES (?, ?, NULL)", (name, value))
    db.close()
    with caplog.at_level(logging.WARNING):
        async with store_harness.open() as store:
            assert await store.get_offset("copy") == 7
            assert await store.get_request("shop", "r") is None
    assert [record.getMessage() for record in caplog.records] == [
        f"ignoring stored entry {name}: this version of meshq cannot decode it"
        for name in ("req:shop:r", "req:shop:s", "colour:x")
    ]


async def test_second_process_cannot_open_store_file(store_harness: StoreHarness) -> None:
    async with store_harness.open():
        with pytest.raises(StorageUnavailableError, match="is in use by process"):
            EmbeddedStore(store_harness.clock, store_harness.path)


async def test_invalid_store_file_raises_error_naming_path(tmp_path: Path) -> None:
    (tmp_path / "store.db").write_bytes(b"not a database, but long enough to look like one" * 100)
    with pytest.raises(StorageUnavailableError, match=r"store\.db cannot be used .*move it elsewhere"):
        await EmbeddedStore(ManualClock(), tmp_path / "store.db").shutdown()
    (tmp_path / "store.db").unlink()
    await EmbeddedStore(ManualClock(), tmp_path / "store.db").shutdown()

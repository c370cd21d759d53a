"""What the embedded Redis keeps across a crash, and how it handles an unusable file."""

import shutil
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.retention import DAY_SECONDS
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Accept, Cancel, Report
from meshq.core.registry.instances import CurrentVersionRecord, InstanceLoad
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import KeyState, StoreUnavailableError
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import ManualClock
from meshq.runtime.lock import StorageUnavailableError
from meshq.store.client import RedisStore
from tests.contract.registry.backends import make_instance
from tests.support.virtual_time import until

HOUR = 3600.0
SUCCESS = Report(state=JobState.SUCCEEDED, result=b"result")


class Machine:
    """Runs the server repeatedly. Each run starts from the files as a SIGKILL at the end of the last one left them."""

    def __init__(self, directory: Path) -> None:
        self.clock = ManualClock()
        self.path = directory / "run" / "registry.db"

    @asynccontextmanager
    async def run(self) -> AsyncIterator[tuple[RedisRegistry, RedisStore]]:
        redis = EmbeddedRedis(self.clock, self.path)
        store = RedisStore(redis, mesh="default")
        try:
            yield RedisRegistry(redis, mesh="default"), store
            copy = shutil.copytree(self.path.parent, f"{self.path.parent}+", ignore=shutil.ignore_patterns("*-shm"))
            self.path = Path(copy) / self.path.name
        finally:
            await store.close()
            await redis.shutdown()

    def query(self, sql: str) -> list[tuple[bytes]]:
        with closing(sqlite3.connect(self.path, isolation_level=None)) as db:
            return db.execute(sql).fetchall()


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


async def test_results_jobs_and_idempotency_keys_survive_a_crash(machine: Machine) -> None:
    key = IdempotencyKey("orders", "scope", "digest")
    async with machine.run() as (_, store):
        await store.idempotency.complete_key(key, "a", b"\x00response", 200, DAY_SECONDS)
        await store.jobs.update_jobs(
            "orders", "shop", {"a": Accept(), "b": SUCCESS, "c": Cancel(cancelled_by="caller")}
        )

    async with machine.run() as (_, store):
        assert (await store.idempotency.acquire_key(key, "b", HOUR)).response == b"\x00response"
        assert (await store.jobs.get_result("orders", "shop", "b"))[1] == b"result"
        jobs = (await store.jobs.list_jobs(JobQuery(), now_ms=0)).jobs
        assert {job.id: job.record.state for job in jobs} == {"a": "queued", "b": "succeeded", "c": "cancelled"}


async def test_versions_policies_and_pauses_survive_a_crash(machine: Machine) -> None:
    policy = Policy("billing", allow=frozenset({"orders"}))
    async with machine.run() as (registry, _):
        for version in ("1.0.0", "2.0.0"):
            await registry.register(make_instance("a", version))
        assert await registry.retire("orders", major=1)
        await registry.put_policy("billing", policy)
        await registry.pause_service("orders", "2", "migration", duration_ms=60_000)
        before = await registry.snapshot()

    async with machine.run() as (registry, _):
        after = await registry.snapshot()

    assert list(after.services["orders"].majors) == [2]
    assert after.policies == {"billing": policy}
    assert after.pauses["orders"] == before.pauses["orders"]


async def test_instances_leases_and_current_versions_end_with_the_process(machine: Machine) -> None:
    key = IdempotencyKey("orders", "scope", "digest")
    async with machine.run() as (registry, store):
        await registry.register(make_instance())
        await registry.put_current_version("orders", CurrentVersionRecord(revision=5, major=2))
        await store.leases.acquire_lease("copy", "a", HOUR)
        await store.idempotency.acquire_key(key, "a", HOUR)

    async with machine.run() as (registry, store):
        orders = (await registry.snapshot()).services["orders"]
        assert (orders.instances, orders.current) == ((), None)
        assert await store.leases.acquire_lease("copy", "b", HOUR)
        assert (await store.idempotency.acquire_key(key, "b", HOUR)).state is KeyState.NEW


async def test_expired_keys_leave_the_file_without_being_read(machine: Machine) -> None:
    async with machine.run() as (_, store):
        await store.jobs.update_jobs("orders", "shop", {"job": SUCCESS})
    machine.clock.advance(30 * DAY_SECONDS)

    async with machine.run() as (_, store):
        await store.named_values.put_offset("copy", 1)

    keys = machine.query("SELECT name FROM key UNION SELECT key FROM item")
    assert [key for (key,) in keys if b"{quota}" not in key] == [b"meshq:default:offset:{copy}"]


async def test_full_disk_fails_writes_but_not_heartbeats_until_it_recovers(
    machine: Machine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.runtime.sqlite.RETRY_INTERVAL_SECONDS", 0.01)
    caplog.set_level("INFO", "meshq")
    async with machine.run() as (registry, store):
        generation = await registry.register(make_instance())
        machine.query("CREATE TRIGGER full BEFORE INSERT ON key BEGIN SELECT RAISE(ABORT, 'no space'); END")
        with pytest.raises(StoreUnavailableError, match=r"registry\.db cannot be written \(no space\): free some"):
            await store.jobs.update_jobs("orders", "shop", {"job": SUCCESS})
        machine.clock.advance(10)
        assert await registry.heartbeat("orders", "a", generation, InstanceLoad())
        machine.query("DROP TRIGGER full")
        await until(lambda: "available again" in caplog.text)
        await store.jobs.update_jobs("orders", "shop", {"job": SUCCESS})

    async with machine.run() as (_, store):
        assert (await store.jobs.get_result("orders", "shop", "job"))[1] == b"result"


async def test_second_process_cannot_open_the_file(machine: Machine) -> None:
    async with machine.run():
        with pytest.raises(StorageUnavailableError, match="is in use by process"):
            EmbeddedRedis(machine.clock, machine.path)


def test_invalid_file_raises_an_error_with_its_path(tmp_path: Path) -> None:
    path = tmp_path / "registry.db"
    path.write_bytes(b"not a database, but long enough to look like one" * 100)

    with pytest.raises(StorageUnavailableError, match=r"registry\.db cannot be used .*move it elsewhere"):
        EmbeddedRedis(ManualClock(), path)

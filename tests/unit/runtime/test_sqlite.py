"""Every SQLite file is synced at each commit, so that an accepted message survives a power failure."""

import asyncio
import sqlite3
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.core.jobs.record import JobState
from meshq.core.jobs.updates import Report
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import service_topology
from meshq.interfaces import Publication, PublishOutcome
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.store.client import RedisStore
from tests.support.harness import Harness

FULL = 2
"""The lowest value of `PRAGMA synchronous` at which a commit in WAL mode waits for fsync."""
Writes = list[tuple[int, str]]


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> Writes:
    """The effective `synchronous` and `journal_mode` of the writing connection, for every write."""
    recorded: Writes = []

    class RecordingConnection(sqlite3.Connection):
        def execute(self, *arguments: Any) -> sqlite3.Cursor:
            return self._record(super().execute, arguments)

        def executemany(self, *arguments: Any) -> sqlite3.Cursor:
            return self._record(super().executemany, arguments)

        def _record(self, run: Callable[..., sqlite3.Cursor], arguments: Any) -> sqlite3.Cursor:
            changes = self.total_changes
            cursor = run(*arguments)
            # SQLite rejects a change of either setting inside a transaction, so its start shows those of its commit.
            if self.in_transaction or self.total_changes != changes:
                (level,) = super().execute("PRAGMA synchronous").fetchone()
                (mode,) = super().execute("PRAGMA journal_mode").fetchone()
                recorded.append((level, mode))
            return cursor

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=RecordingConnection))
    return recorded


def assert_synced(writes: Writes) -> None:
    """Assert that there were writes since the last call, and that all of them were synced."""
    assert writes
    assert all(level >= FULL and mode == "wal" for level, mode in writes), writes
    writes.clear()


async def test_spool_syncs_every_commit(harness: Harness, writes: Writes, tmp_path: Path) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200)
    for _ in ("new file", "existing file"):
        checkout = await harness.start_client("checkout", MESHQ_SPOOL_DIR=str(tmp_path))
        for _ in range(2):
            with harness.faults.outage("broker", checkout):
                await checkout.send("orders")
                assert_synced(writes)
            await asyncio.sleep(1)
            assert all(level >= FULL for level, _ in writes)  # the removal, unless it deleted the whole file
            writes.clear()
        await checkout.terminate()

    assert len(orders.app.requests) == 4


async def test_embedded_broker_syncs_every_commit(harness: Harness, writes: Writes, tmp_path: Path) -> None:
    for _ in ("new file", "existing file"):
        hub = EmbeddedHub(tmp_path / "broker.db", harness.clock)
        broker = hub.connect("orders")
        await broker.open()
        await broker.declare(service_topology("orders.v1"))
        for message_id in ("m1", "m2"):
            outcome: asyncio.Future[PublishOutcome] = asyncio.get_running_loop().create_future()
            broker.publish(
                Publication(
                    exchange=topology.CALLS_EXCHANGE,
                    routing_key="orders.v1.work",
                    body=b"x",
                    message_id=message_id,
                    kind="call",
                ),
                outcome.set_result,
            )
            assert await outcome is PublishOutcome.CONFIRMED
            assert_synced(writes)
        await hub.close()


async def test_embedded_store_syncs_every_commit(harness: Harness, writes: Writes, tmp_path: Path) -> None:
    success = Report(state=JobState.SUCCEEDED, result=b"result")
    for run in ("new-file", "existing-file"):
        redis = EmbeddedRedis(harness.clock, tmp_path / "registry.db")
        store = RedisStore(redis, mesh="default")
        for number in range(2):
            await store.jobs.update_jobs("orders", "checkout", {f"{run}-{number}": success})
            assert_synced(writes)
        await redis.shutdown()

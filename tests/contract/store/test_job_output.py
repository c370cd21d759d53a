"""Contract tests for the output of jobs in `interfaces.Store`, on every implementation."""

import pytest

from meshq.core.delivery.retention import DAY_SECONDS, RetentionLimits
from meshq.core.jobs.output import RESET_ALL_JSON, AppendOutcome, OutputBatch, OutputPosition
from meshq.core.jobs.record import JobState
from meshq.core.jobs.result_room import ResultClass
from meshq.core.jobs.updates import Discard, Keep, Report
from meshq.interfaces import Store, StoreDataError
from tests.contract.store.backends import EmbeddedStoreBackend, StoreBackend, finish_job

KEY = "meshq:test:job:{orders/shop}:j:output"
LEASE_MS = 4_000_000_000_000


async def start(store: Store, acquired_ms: int = 1) -> None:
    report = Report(state=JobState.RUNNING, overrides_lease=True, acquired_ms=acquired_ms, lease_until_ms=LEASE_MS)
    await store.jobs.update_jobs("orders", "shop", {"j": report})


async def append(store: Store, data: str, acquired_ms: int = 1) -> AppendOutcome:
    batch = OutputBatch([('"p"', data)], key=f"{acquired_ms}{len(data)}{data[0]}", acquired_ms=acquired_ms)
    return await store.jobs.append_job_output("orders", "shop", "j", batch)


async def read(store: Store) -> list[bytes] | None:
    output = await store.jobs.read_job_output("orders", "shop", "j", OutputPosition())
    return None if output is None else [entry.json for entry in output.entries]


async def measure_room(store: Store) -> int:
    return await store.result_quota.measure_room("orders", "shop", ResultClass.LARGE)


async def test_only_the_present_attempt_appends_and_a_discard_refunds_all_quota(stores: StoreBackend) -> None:
    store = await stores.connect()
    room = await measure_room(store)
    assert await append(store, "0") is AppendOutcome.NOT_HOLDER
    await start(store)
    assert await append(store, "1") is AppendOutcome.APPENDED
    await start(store, acquired_ms=2)
    assert await append(store, "2") is AppendOutcome.NOT_HOLDER
    assert await append(store, "3" * 5000, acquired_ms=2) is AppendOutcome.APPENDED
    await finish_job(store, "j", b"")

    entries = [b'{"part":"p","data":1}', b'{"part":"p","reset":true}', b'{"part":"p","data":%b}' % (b"3" * 5000)]
    assert await read(store) == entries
    assert 5000 < room - await measure_room(store) < 6000
    await store.jobs.update_jobs("orders", "shop", {"j": Discard()})
    assert (await read(store), await measure_room(store)) == (None, room)


async def test_reader_with_a_position_in_an_earlier_output_gets_a_reset_and_all_entries(stores: StoreBackend) -> None:
    store = await stores.connect()
    await start(store)
    for digit in "12":
        await append(store, digit * 600)  # a page each

    output = await store.jobs.read_job_output("orders", "shop", "j", OutputPosition(started_ms=1, page=2, line=1))

    assert output is not None
    entries = [b'{"part":"p","data":%b}' % (digit * 600) for digit in (b"1", b"2")]
    assert [entry.json for entry in output.entries] == [RESET_ALL_JSON, *entries]


@pytest.mark.parametrize(("field", "value"), [("state", b"\xc1\x02"), ("1", b'{"a":\r1}\n'), ("1", b"\n")])
async def test_unreadable_output_is_an_error_and_is_kept(stores: StoreBackend, field: str, value: bytes) -> None:
    store = await stores.connect()
    await start(store)
    await append(store, "1")
    await stores.execute("HSET", KEY, field, value)
    if field == "state":
        with pytest.raises(StoreDataError, match="newer release"):
            await append(store, "2")
    await finish_job(store, "j", b"")

    with pytest.raises(StoreDataError, match="job output"):
        await read(store)


async def test_output_and_its_charge_last_while_the_job_waits_for_a_year() -> None:
    stores = EmbeddedStoreBackend()
    store = await stores.connect()
    room = await measure_room(store)
    await start(store)
    await append(store, "1")
    for _ in range(366):
        due_ms = stores.clock.mesh_ms() + round(DAY_SECONDS * 1000)
        waiting = Report(state=JobState.RETRYING, overrides_lease=True, acquired_ms=1, due_ms=due_ms)
        await store.jobs.update_jobs("orders", "shop", {"j": waiting})
        await stores.advance(DAY_SECONDS)

    assert await read(store) == [b'{"part":"p","data":1}']
    assert 0 < room - await measure_room(store) < 1000
    await finish_job(store, "j", b"", ttl_ms=60_000)
    await store.jobs.update_jobs("orders", "shop", {"j": Keep(result_ttl_ms=120_000)})
    await stores.advance(100)
    assert await read(store)
    await stores.advance(40)
    assert (await read(store), await measure_room(store)) == (None, room)
    await stores.close()


async def test_evicted_job_keeps_its_output_only_for_the_guaranteed_time() -> None:
    stores = EmbeddedStoreBackend()
    stores.retention = RetentionLimits(max_finished_jobs=0, min_finished_jobs=1)
    store = await stores.connect()
    await start(store)
    await append(store, "1")
    await finish_job(store, "j", b"")
    await stores.advance(1800)
    await finish_job(store, "k", b"")

    await stores.advance(1700)
    assert await read(store)
    await stores.advance(200)
    assert await read(store) is None
    await stores.close()

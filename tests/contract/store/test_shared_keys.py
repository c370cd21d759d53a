"""The store keeps working after another service has overwritten the Redis keys that it shares."""

from contextlib import suppress

import msgpack
import pytest

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.ids import make_nonce
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Accept, Cancel
from meshq.interfaces import Store, StoreDataError
from tests.contract.store.backends import LONG_TTL_SECONDS, RedisStoreBackend, finish_job, read_job, reserve

pytestmark = pytest.mark.redis

FUTURE_BUCKET = 10**9
HUGE = "9" * 400
FORGERIES = {
    "string": ("SET", b"\xc1"),
    "record with wrong types": ("SET", msgpack.packb([[]] * 50)),
    "set": ("SADD", "x", f"orders ab {HUGE} {HUGE}"),
    "sorted set": ("ZADD", "-inf", f"ab {HUGE}", "inf", "ab 1", 0, "x"),
    "history size": ("HSET", "a/b", f"{HUGE} {HUGE}", "missed", "x"),
    "all of the byte quota": ("HSET", "total", 2**28, FUTURE_BUCKET, 2**28),
}


@pytest.fixture
def stores(redis_url: str) -> RedisStoreBackend:
    return RedisStoreBackend(redis_url)


async def check_store(store: Store, name: str) -> None:
    with suppress(StoreDataError):
        await store.jobs.get_job("orders", "shop", "job")
    await store.jobs.list_jobs(JobQuery(), now_ms=0)
    await store.jobs.count_jobs(JobQuery(), now_ms=0)
    _ = [page async for page in store.jobs.sample_jobs(JobQuery(), now_ms=0, max_jobs=1)]
    assert await reserve(store, "orders", "shop", 6)
    await finish_job(store, f"finished {name}", b"result")
    await store.jobs.trim_histories()
    assert await read_job(store, f"finished {name}") == (JobState.SUCCEEDED, b"result")

    for origin in ("", "origin"):
        key = IdempotencyKey("orders", name + origin, "d", origin=origin)
        await store.idempotency.complete_key(key, "a", b"response", 200, LONG_TTL_SECONDS)
        assert (await store.idempotency.acquire_key(key, "b", LONG_TTL_SECONDS)).response == b"response"

    updates = {"job": Cancel(cancelled_by="operator"), name: Accept(due_ms=2**42)}
    record, _ = (await store.jobs.update_jobs("orders", "shop", updates, lost_until_ms=1))["job"]
    assert (record and record.state) is JobState.CANCELLED
    assert await store.jobs.get_job("orders", "shop", name) is not None


@pytest.mark.parametrize("forgery", FORGERIES)
async def test_store_works_after_its_shared_keys_are_replaced(stores: RedisStoreBackend, forgery: str) -> None:
    await check_store(await stores.connect(), "before")
    command, *args = FORGERIES[forgery]
    async with stores.redis() as client:
        for key in await client.keys("meshq:test:{quota}:*") + await client.keys("*{orders/shop}*"):
            await client.delete(key)
            await client.execute_command(command, key, *args)

    store = await stores.connect()
    await check_store(store, "after")
    await store.idempotency.unpin_responses("origin")


@pytest.mark.parametrize("value", ["x", "nan", "1.5", -(2**63), 2**63 - 1, 10**12])
async def test_store_works_after_its_counts_are_overwritten(stores: RedisStoreBackend, value: str | int) -> None:
    await check_store(await stores.connect(), "before")
    async with stores.redis() as client:
        async for key in client.scan_iter("meshq:test:{quota}:*", _type="hash"):
            await client.hset(key, mapping=dict.fromkeys(await client.hkeys(key), value))

    await check_store(await stores.connect(), "after")


async def test_caller_finds_its_job_after_the_list_of_histories_is_deleted(stores: RedisStoreBackend) -> None:
    job_id = make_nonce("proof", "shop", "orders")
    await (await stores.connect()).jobs.update_jobs("orders", "shop", {job_id: Accept()})
    async with stores.redis() as client:
        assert await client.delete("meshq:test:{quota}:jobs")

    assert await (await stores.connect()).jobs.find_callee("shop", job_id) == "orders"

"""Tests specific to the Redis store: outages, lost functions, batching and quota buckets."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgpack
import pytest

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.principal import hash_parts
from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES, RetentionLimits
from meshq.core.jobs.record import JobQuery, JobRecord, JobState
from meshq.core.jobs.updates import Accept, Cancel, Report
from meshq.interfaces import KeyLookup, KeyState, Store, StoreDataError, StoreFullError, StoreUnavailableError
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.store.batching import MAX_ITEMS_PER_CALL, MAX_PENDING_BYTES
from meshq.store.client import RedisStore
from tests.contract.broker.backends import eventually
from tests.contract.store.backends import (
    LONG_TTL_SECONDS,
    SHORT_TTL_SECONDS,
    TIMEOUT_SECONDS,
    RedisStoreBackend,
    finish_job,
    read_job,
    reserve,
)
from tests.contract.store.test_job_limits import HOUR_MS, allowances_of, take
from tests.support.fakes.doubles import run_loop_once
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.redis

NEW = KeyLookup(KeyState.NEW)


@pytest.fixture
def stores(redis_url: str) -> RedisStoreBackend:
    return RedisStoreBackend(redis_url)


def all_operations(store: Store) -> list[Callable[[], Awaitable[object]]]:
    return [
        lambda: store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "a", LONG_TTL_SECONDS),
        lambda: store.idempotency.complete_key(IdempotencyKey("orders", "k", "d"), "a", b"yes", 200, LONG_TTL_SECONDS),
        lambda: store.idempotency.release_key(IdempotencyKey("orders", "k", "d"), "a"),
        lambda: reserve(store, "orders", "shop", LARGE_RESPONSE_BYTES),
        lambda: store.jobs.update_jobs(
            "orders", "shop", {"r": Report(state=JobState.SUCCEEDED, result=b"result"), "r2": Accept()}
        ),
        lambda: read_job(store, "r"),
        lambda: store.jobs.update_jobs("orders", "shop", {"r": Cancel(cancelled_by="caller")}),
        lambda: store.jobs.get_job("orders", "shop", "r"),
        lambda: store.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS),
        lambda: store.named_values.put_offset("copy", 1),
        lambda: store.named_values.get_offset("copy"),
    ]


async def wait_for_recovery(store: Store) -> None:
    async def starts() -> bool:
        try:
            return await store.leases.acquire_lease("back", "a", LONG_TTL_SECONDS)
        except StoreUnavailableError:
            return False

    await eventually(starts)


# --- outages ----------------------------------------------------------------------------------------------------------


async def test_store_fails_fast_while_redis_is_down_and_recovers(fault_redis: RedisServer) -> None:
    store = RedisStore(RemoteRedis(fault_redis.url), "test")
    await store.open()
    try:
        await wait_for_recovery(store)
        await asyncio.to_thread(fault_redis.kill)
        for _ in range(50):
            for operation in all_operations(store):
                with pytest.raises(StoreUnavailableError, match=r"Redis at 127\.0\.0\.1:\d+ ") as error:
                    await operation()
                assert "did not respond" not in str(error.value), "it fails without waiting for its timeout"
        await asyncio.to_thread(fault_redis.start)
        await wait_for_recovery(store)
        assert await store.leases.acquire_lease("back", "b", LONG_TTL_SECONDS) is False
        assert await store.jobs.get_job("orders", "shop", "r") is None, "Redis lost its data"
    finally:
        await store.close()


async def test_store_opened_while_redis_is_down_works_after_redis_starts(fault_redis: RedisServer) -> None:
    await asyncio.to_thread(fault_redis.kill)
    store = RedisStore(RemoteRedis(fault_redis.url), "test")
    await store.open()
    try:
        with pytest.raises(StoreUnavailableError):
            await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
        await asyncio.to_thread(fault_redis.start)
        await wait_for_recovery(store)
    finally:
        await store.close()


async def test_broken_idle_connection_is_replaced_without_failing_an_operation(fault_redis: RedisServer) -> None:
    store = RedisStore(RemoteRedis(fault_redis.url), "test", timeout=TIMEOUT_SECONDS)
    try:
        await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
        await asyncio.to_thread(fault_redis.stop)
        await asyncio.to_thread(fault_redis.start)
        assert await store.leases.acquire_lease("r", "b", LONG_TTL_SECONDS) is True
    finally:
        await store.close()


@asynccontextmanager
async def silent_server() -> AsyncIterator[str]:
    """Yield the URL of a server that accepts connections and never responds."""

    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    server = await asyncio.start_server(silent, "127.0.0.1", 0)
    try:
        yield f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        await server.wait_closed()


async def test_store_operations_fail_immediately_after_a_redis_timeout() -> None:
    async with silent_server() as url:
        store = RedisStore(RemoteRedis(url), "test", timeout=2)
        try:
            first = asyncio.gather(*(operation() for operation in all_operations(store)), return_exceptions=True)
            assert {type(error) for error in await first} == {StoreUnavailableError}
            for _ in range(5):
                with pytest.raises(StoreUnavailableError, match=r"did not respond within 1 s"):
                    async with asyncio.timeout(0):  # expires if the call waits at all
                        await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
        finally:
            await store.close()


async def test_error_message_does_not_contain_password(fault_redis: RedisServer) -> None:
    store = RedisStore(
        RemoteRedis(fault_redis.url.replace("redis://", "redis://me:tops3cret@")), "test", timeout=TIMEOUT_SECONDS
    )
    try:
        with pytest.raises(StoreUnavailableError) as raised:
            await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
        assert "tops3cret" not in str(raised.value)
    finally:
        await store.close()


async def test_closed_store_fails_pending_and_new_operations(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    pending = asyncio.ensure_future(store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS))
    await run_loop_once()
    await store.close()
    with pytest.raises(StoreUnavailableError):
        await pending
    with pytest.raises(StoreUnavailableError):
        await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)


async def test_cancelled_operation_leaves_store_usable(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    for n in range(20):
        pending = asyncio.ensure_future(store.leases.acquire_lease(f"r{n}", "a", LONG_TTL_SECONDS))
        await asyncio.wait([pending], timeout=0.0001 * n)
        pending.cancel()
        await asyncio.wait([pending])
    assert await store.leases.acquire_lease("last", "a", LONG_TTL_SECONDS)


def test_non_redis_url_scheme_is_rejected() -> None:
    with pytest.raises(ValueError, match="must start with a Redis scheme"):
        RedisStore(RemoteRedis("amqp://localhost"), "test")


# --- rejected commands ------------------------------------------------------------------------------------------------


async def test_lua_functions_are_reloaded_after_function_flush(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    async with stores.redis() as client:
        for operation in all_operations(store):
            await client.function_flush()
            await operation()
        await client.function_flush()
    outcomes = await asyncio.gather(*(operation() for operation in all_operations(store)))
    assert outcomes[0] == KeyLookup(KeyState.DONE, b"yes")
    assert outcomes[5] == (JobState.SUCCEEDED, b"result")


async def test_full_redis_rejects_new_data_but_lets_work_finish(fault_redis: RedisServer) -> None:
    backend, key = RedisStoreBackend(fault_redis.url), IdempotencyKey("orders", "k", "d")
    store = await backend.connect()
    try:
        assert await store.idempotency.acquire_key(key, "a", LONG_TTL_SECONDS) == NEW
        async with backend.redis() as client:
            await client.config_set("maxmemory", 1)
            for write in (
                store.idempotency.acquire_key(key._replace(scope="new"), "a", LONG_TTL_SECONDS),
                store.named_values.put_offset("new", 1, LONG_TTL_SECONDS),
            ):
                with pytest.raises(StoreFullError, match=r"is full and rejects writes: raise its maxmemory$"):
                    await write
            for operation in all_operations(store):
                await operation()
            assert await store.idempotency.acquire_key(key, "b", LONG_TTL_SECONDS) == KeyLookup(
                KeyState.NOT_STORED, status=200
            )

            await client.execute_command("ACL", "SETUSER", "default", "-info")
            with pytest.raises(StoreFullError):
                await store.idempotency.acquire_key(key._replace(scope="new"), "a", LONG_TTL_SECONDS)
            await client.config_set("maxmemory", 0)
    finally:
        await backend.close()


async def test_cached_response_makes_room_for_a_result_in_a_nearly_full_redis(fault_redis: RedisServer) -> None:
    backend = RedisStoreBackend(fault_redis.url)
    store = await backend.connect()
    try:
        for number in range(100):
            await store.idempotency.complete_key(
                IdempotencyKey("orders", f"k{number}", "d"), "a", bytes(40_000), 200, LONG_TTL_SECONDS
            )
        async with backend.redis() as client:
            await client.setrange("other data", 2**23, "x")  # keeps the responses within their quota
            used_bytes = (await client.info("memory"))["used_memory"]
            await client.config_set("maxmemory", int(used_bytes / 0.97))
            assert await reserve(store, "orders", "shop", 1000)
            assert (await client.info("memory"))["used_memory"] < 0.9 * used_bytes / 0.97
            await client.config_set("maxmemory", 0)
    finally:
        await backend.close()


async def test_quota_follows_maxmemory(fault_redis: RedisServer) -> None:
    backend = RedisStoreBackend(fault_redis.url)
    backend.retention = RetentionLimits(max_bytes=1500)
    store = await backend.connect()
    try:
        assert not await reserve(store, "orders", "shop", 1000)
        async with backend.redis() as client:
            await client.config_set("maxmemory", "1gb")
            assert await reserve(store, "orders", "shop", 1000)
            await client.config_set("maxmemory", 0)
    finally:
        await backend.close()


async def test_idempotency_key_evicted_by_redis_is_not_treated_as_new(
    fault_redis: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    backend = RedisStoreBackend(fault_redis.url)
    handled = IdempotencyKey("orders", "handled", "d")
    async with backend.redis() as client:
        used = (await client.info("memory"))["used_memory"]
        await client.config_set("maxmemory-policy", "volatile-lru")
        await client.config_set("maxmemory", used + 4 * 2**20)
        try:
            store = await backend.connect()
            assert "maxmemory-policy to noeviction" in caplog.text
            assert await store.idempotency.acquire_key(handled, "a", LONG_TTL_SECONDS) == NEW
            await store.idempotency.complete_key(handled, "a", b"yes", 200, LONG_TTL_SECONDS)
            while await client.keys("meshq:*:dedup:*"):
                # use one connection, because client buffers count toward maxmemory
                await client.set(f"{random.random()}", b"x" * 2**16, ex=600)
            with pytest.raises(StoreUnavailableError, match="meshq cannot determine whether this call is a duplicate"):
                await store.idempotency.acquire_key(handled, "b", LONG_TTL_SECONDS)
            await client.config_set("maxmemory-policy", "noeviction")
            await client.config_set("maxmemory", 0)
            assert await store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "a", LONG_TTL_SECONDS) == NEW
        finally:
            await backend.close()


async def test_failed_operation_does_not_affect_the_others_in_its_batch(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    async with stores.redis() as client:
        await client.rpush("meshq:test:dedup:{orders}:k", "not what is there")
    calls = [operation() for operation in all_operations(store)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    failed = [n for n, outcome in enumerate(outcomes) if isinstance(outcome, StoreUnavailableError)]
    assert failed == [0], "the lookup of that key, which the two writes leave alone"
    assert await store.leases.acquire_lease("r2", "a", LONG_TTL_SECONDS), "Redis is still available"


# --- round trips ------------------------------------------------------------------------------------------------------------


async def count_function_calls(client: Any) -> int:
    stats = await client.info("commandstats")
    return sum(int(stats.get(f"cmdstat_{name}", {}).get("calls", 0)) for name in ("fcall", "fcall_ro"))


async def test_concurrent_operations_of_the_same_kind_are_batched_into_one_function_call(
    stores: RedisStoreBackend,
) -> None:
    store = await stores.connect()
    await asyncio.gather(*(operation() for operation in all_operations(store)))
    async with stores.redis() as client:
        await client.config_resetstat()
        leases = (store.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS) for _ in range(100))
        reads = (read_job(store, f"r{n}") for n in range(100))
        await asyncio.gather(*leases, *reads)
        assert await count_function_calls(client) == 2


async def test_batch_size_is_limited_to_max_items(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    calls = range(3 * MAX_ITEMS_PER_CALL)
    outcomes = await asyncio.gather(*(store.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS) for _ in calls))
    assert outcomes == [True] * len(calls)
    async with stores.redis() as client:
        await client.config_resetstat()
        await asyncio.gather(*(store.leases.acquire_lease("copy", "a", LONG_TTL_SECONDS) for _ in calls))
        assert await count_function_calls(client) == 3


async def test_writes_are_rejected_when_the_write_queue_exceeds_its_byte_limit(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    result = bytes(LARGE_RESPONSE_BYTES)
    calls = [finish_job(store, f"r{n}", result) for n in range(MAX_PENDING_BYTES // len(result))]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    errors = [outcome for outcome in outcomes if outcome is not None]
    assert 1 <= len(errors) <= 10
    assert all(isinstance(outcome, StoreUnavailableError) and "write queue" in str(outcome) for outcome in errors)
    assert await read_job(store, "r0") == (JobState.SUCCEEDED, result)


async def test_only_the_status_is_stored_when_redis_rejects_a_large_response(stores: RedisStoreBackend) -> None:
    store, key = await stores.connect(), IdempotencyKey("orders", "k", "d")
    await store.idempotency.acquire_key(
        key, "a", LONG_TTL_SECONDS
    )  # loads the functions, which the lower limit could reject
    async with stores.redis() as client:
        limit = await client.config_get("proto-max-bulk-len")
        await client.config_set("proto-max-bulk-len", "1mb")
        try:
            await store.idempotency.complete_key(key, "a", bytes(2 * 2**20), 201, LONG_TTL_SECONDS)
        finally:
            await client.config_set("proto-max-bulk-len", limit["proto-max-bulk-len"])
    assert await store.idempotency.acquire_key(key, "b", LONG_TTL_SECONDS) == KeyLookup(KeyState.NOT_STORED, status=201)


async def test_blocking_registry_read_does_not_block_store(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    registry = RedisRegistry(RemoteRedis(stores.url), "test")
    watch = asyncio.ensure_future(registry.wait_for_change(0, 90))
    try:
        for n in range(50):
            assert await store.leases.acquire_lease(f"r{n}", "a", LONG_TTL_SECONDS)
        assert not watch.done()
    finally:
        watch.cancel()
        await asyncio.wait([watch])
        await registry.close()


# --- keys -------------------------------------------------------------------------------------------------------------------


async def test_job_record_with_invalid_utf8_is_unreadable(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await asyncio.gather(*(operation() for operation in all_operations(store)))
    async with stores.redis() as client:
        await client.set("meshq:test:job:{orders/shop}:r", b"\x91\xa1\xff", xx=True)
    with pytest.raises(StoreDataError):
        await store.jobs.get_job("orders", "shop", "r")


async def test_store_keys_have_hash_tags_and_only_offsets_lack_a_ttl(
    stores: RedisStoreBackend,
) -> None:
    store = await stores.connect()
    await asyncio.gather(*(operation() for operation in all_operations(store)))
    await store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "a", LONG_TTL_SECONDS)
    async with stores.redis() as client:
        keys = {key.decode() for key in await client.keys()}
        lasting = {key for key in keys if await client.pttl(key) < 0}
    of_services = {"dedup:{orders}:k", "callees:{shop}:names", "leader:{copy}"}
    of_services |= {"job:{orders/shop}:r", "jobs:{orders/shop}:finished", "{quota}:jobs"}
    of_services |= {"job:{orders/shop}:r:result", "job:{orders/shop}:r2", "jobs:{orders/shop}:unfinished"}
    of_services |= {"jobs:{orders/shop}:changes", "jobs:{orders/shop}:outcomes"}
    response_id = hash_parts(b"k", b"d", b"a")
    of_services |= {f"response:{{quota}}:orders:{response_id}", "{quota}:cache", "{quota}:cache:orders"}
    counts = {
        "{quota}:bytes",
        "{quota}:bytes-cached",
        "{quota}:bytes-cached:orders",
        "{quota}:results",
        "{quota}:results:orders:shop",
        "usage:{quota}:orders:shop",
        "offset:{copy}",
    }
    assert keys == {f"meshq:test:{name}" for name in of_services | counts}
    assert lasting == {"meshq:test:offset:{copy}"}


async def test_meshes_are_isolated(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await asyncio.gather(*(operation() for operation in all_operations(store)))
    other = RedisStore(RemoteRedis(stores.url), "other", timeout=TIMEOUT_SECONDS)
    try:
        assert await other.jobs.get_job("orders", "shop", "r") is None
    finally:
        await other.close()


async def test_corrupt_job_history_is_reported_as_a_gap_and_does_not_hide_the_others(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    for caller in ("evil", "shop"):
        await store.jobs.update_jobs("orders", caller, {f"{caller}-1": Accept()})
    async with stores.redis() as client:
        for index in ("unfinished", "waiting"):
            await client.set(f"meshq:test:jobs:{{orders/evil}}:{index}", "not an index")
    jobs, gaps = await store.jobs.list_jobs(JobQuery(), 7)
    assert ([job.id for job in jobs], gaps.missed_ms) == (["shop-1"], 7)
    assert (await store.jobs.count_jobs(JobQuery(), 7))[JobState.QUEUED] == 1
    assert await store.jobs.count_waiting_jobs(JobQuery(), 7) == []


@pytest.mark.parametrize("new_field", ["", 0])
async def test_field_that_a_later_release_has_appended_is_kept_and_does_not_affect_scans(
    stores: RedisStoreBackend, new_field: object
) -> None:
    store = await stores.connect()
    jobs = {f"top-{n}": Accept(created_ms=2) for n in range(100)} | {"child": Accept(created_ms=1, parent="top-1")}
    await store.jobs.update_jobs("orders", "shop", jobs)
    async with stores.redis() as client:
        for key in await client.keys("meshq:test:job:*"):
            await client.set(key, msgpack.packb([*msgpack.unpackb(await client.get(key)), new_field]))
        await store.jobs.update_jobs(
            "orders", "shop", {"child": Cancel(cancelled_by="caller"), "top-1": Cancel(cancelled_by="caller")}
        )
        assert msgpack.unpackb(await client.get("meshq:test:job:{orders/shop}:child"))[
            len(JobRecord.__struct_fields__) :
        ] == [new_field]

        await client.config_resetstat()
        children, _ = await store.jobs.list_jobs(JobQuery(is_child=True, limit=1), now_ms=0)
        assert [job.id for job in children] == ["child"]
        assert await count_function_calls(client) == 3, "Redis itself rejects the other jobs: one scan for each index"
    assert len((await store.jobs.list_jobs(JobQuery(is_child=False, limit=200), now_ms=0)).jobs) == 100


async def test_number_of_limit_buckets_is_bounded_and_idle_ones_are_freed(stores: RedisStoreBackend) -> None:
    stores.retention = RetentionLimits(max_limit_buckets=3)
    store = await stores.connect()
    assert await take(store, allowances_of("first", "1/h")) is None
    await take(store, allowances_of("brief", "10/s"))
    await stores.advance(SHORT_TTL_SECONDS)

    assert [await take(store, allowances_of(name, "1/h")) is None for name in "abcd"] == [True, True, False, False]
    async with stores.redis() as client:
        assert await client.hlen("meshq:test:rate:{ocr}:jobs:buckets") == 3
        assert 0 < await client.pttl("meshq:test:rate:{ocr}:jobs:buckets") <= HOUR_MS

"""The job history in a real Redis that is short of memory."""

import asyncio
import math
from collections.abc import Iterator

import pytest
import redis

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.result_room import ResultClass
from meshq.core.jobs.updates import Accept, Acquire, Cancel, Check, JobUpdate, Report, StartDecision
from meshq.interfaces import Store
from tests.contract.store.backends import SHORT_TTL_SECONDS, RedisStoreBackend, finish_job, read_job, reserve
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.redis

DAY_MS = 24 * 3600 * 1000
ACQUIRE = Acquire(instance="a", holder="a", acquired_ms=1, lease_until_ms=4_000_000_000_000, attempt=1)
PURGE = Report(state=JobState.CANCELLED, overrides_lease=True)


@pytest.fixture
def stores(fault_redis: RedisServer) -> Iterator[RedisStoreBackend]:
    with redis.Redis.from_url(fault_redis.url) as client:
        client.setrange("other data", 2**24, "x")  # so that Redis's own buffers hardly affect the fill
        yield RedisStoreBackend(fault_redis.url)
        client.config_set("maxmemory", 0)


async def fill_to(stores: RedisStoreBackend, fraction: float) -> None:
    async with stores.redis() as client:
        # Loading the scripts leaves a query buffer of 1 MB, which Redis would free in the middle of the test.
        while any(int(each["qbuf-free"]) > 2**16 for each in await client.client_list()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await client.config_set("maxmemory", int((await client.info("memory"))["used_memory"] / fraction))


async def apply_to_all(store: Store, service: str, count: int, update: JobUpdate) -> None:
    for start in range(0, count, 500):
        await store.jobs.update_jobs(service, "shop", {f"j{n}": update for n in range(start, min(start + 500, count))})


async def count_waiting(store: Store, service: str) -> int:
    return (await store.jobs.count_jobs(JobQuery(service=service), now_ms=0))[JobState.QUEUED]


async def test_full_redis_starts_no_job_but_stores_outcomes_and_cancellations(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", {"running": ACQUIRE, "waiting": Accept(), "unwanted": Accept()})
    await fill_to(stores, 1.1)

    await finish_job(store, "running", b"result")
    await store.jobs.update_jobs("orders", "shop", {"unwanted": Cancel(cancelled_by="caller")})
    replies = await store.jobs.update_jobs("orders", "shop", dict.fromkeys(("running", "waiting", "unwanted"), ACQUIRE))

    decisions = [replies[job_id].decision for job_id in ("running", "waiting", "unwanted")]
    assert decisions == [StartDecision.FINISHED, StartDecision.FULL, StartDecision.CANCELLED]
    assert await read_job(store, "running") == (JobState.SUCCEEDED, b"result")
    await fill_to(stores, 0.88)
    assert (await store.jobs.update_jobs("orders", "shop", {"waiting": ACQUIRE}))[
        "waiting"
    ].decision is StartDecision.START


async def test_huge_backlog_leaves_room_for_other_backlogs_and_for_its_own_start(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await apply_to_all(store, "huge", 1, Accept())
    await fill_to(stores, 0.65)  # the default backlog scales to about 5,000 jobs

    await apply_to_all(store, "huge", 25_000, Accept())
    await apply_to_all(store, "normal", 4000, Accept())
    for service in ("later", "even later", "still later", "last"):
        await apply_to_all(store, service, 4000, Accept())

    assert 5000 <= await count_waiting(store, "huge") < 25_000
    assert await count_waiting(store, "normal") == 4000
    for service in ("huge", "last"):
        assert service in [missed.service for missed in await store.jobs.trim_histories()]
    assert (await store.jobs.update_jobs("huge", "shop", {"j24999": ACQUIRE}))["j24999"].decision is StartDecision.START


async def test_purge_stores_nothing_for_jobs_without_a_record(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await apply_to_all(store, "orders", 10, Accept())
    await fill_to(stores, 0.95)

    await apply_to_all(store, "orders", 1000, PURGE)

    async with stores.redis() as client:
        assert len(await client.keys("*:job:*")) == 10
    replies = await store.jobs.update_jobs("orders", "shop", {"j0": Check(attempt=1)})
    assert replies["j0"].decision is StartDecision.CANCELLED


async def test_large_purge_keeps_only_its_allowance_when_redis_is_short_of_memory(stores: RedisStoreBackend) -> None:
    stores.retention = RetentionLimits(evicted_job_ttl=SHORT_TTL_SECONDS, max_finished_jobs=0, min_finished_jobs=0)
    store = await stores.connect()
    await apply_to_all(store, "large", 2000, Accept())
    await apply_to_all(store, "small", 10, Accept())
    await fill_to(stores, 0.72)

    await apply_to_all(store, "large", 2000, PURGE)
    await apply_to_all(store, "small", 10, PURGE)
    await stores.advance(2 * SHORT_TTL_SECONDS)

    async with stores.redis() as client:
        allowance = 10_000 * (await client.info("memory"))["maxmemory"] / 2**29
        assert len(await client.keys("*:job:{large/shop}:j*")) == math.ceil(allowance) < 2000
        assert len(await client.keys("*:job:{small/shop}:j*")) == 10


async def test_oldest_results_of_all_histories_go_first_but_none_that_is_guaranteed(stores: RedisStoreBackend) -> None:
    stores.retention = RetentionLimits(result_ttl=SHORT_TTL_SECONDS, evicted_job_ttl=SHORT_TTL_SECONDS)
    store = await stores.connect()
    async with stores.redis() as client:
        now_ms = (await client.time())[0] * 1000
    jobs = {"old": (now_ms - 6 * DAY_MS, 0), "new": (now_ms, 0), "explicit": (now_ms - 6 * DAY_MS, 600_000)}
    for caller, (created_ms, ttl_ms) in jobs.items():
        report = Report(state=JobState.SUCCEEDED, created_ms=created_ms, result=b"result", result_ttl_ms=ttl_ms)
        await store.jobs.update_jobs("orders", caller, {"r": report})
    await stores.advance(2 * SHORT_TTL_SECONDS)

    for fraction, remaining in ((0.6, ["old", "new", "explicit"]), (0.7, ["new", "explicit"]), (0.8, ["explicit"])):
        await fill_to(stores, fraction)
        await store.jobs.trim_histories()
        assert [caller for caller in jobs if (await store.jobs.get_result("orders", caller, "r"))[1]] == remaining


@pytest.mark.parametrize("obstacle", ["eviction", "no INFO"])
async def test_result_gets_only_its_guarantee_if_the_history_could_not_shrink_in_time(
    stores: RedisStoreBackend, obstacle: str
) -> None:
    stores.retention = RetentionLimits(result_ttl=SHORT_TTL_SECONDS)
    store = await stores.connect()
    await fill_to(stores, 0.8)
    async with stores.redis() as client:
        if obstacle == "eviction":
            await client.config_set("maxmemory-policy", "volatile-lru")
        else:
            await client.execute_command("ACL", "SETUSER", "default", "-info")
        await finish_job(store, "r", b"result")
        await client.config_set("maxmemory-policy", "noeviction")
        await client.execute_command("ACL", "SETUSER", "default", "+info")

    await stores.advance(2 * SHORT_TTL_SECONDS)

    assert await read_job(store, "r") == (JobState.SUCCEEDED, None)


async def test_guaranteed_share_of_the_quota_ends_before_redis_is_full(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    assert await reserve(store, "orders", "busy", 2**22)
    async with stores.redis() as client:
        await client.hset("meshq:test:{quota}:bytes", mapping={"total": 2**28, str(10**9): 2**28})

    await fill_to(stores, 0.75)
    assert [await reserve(store, "orders", caller, 1000) for caller in ("a", "busy")] == [
        True,
        False,
    ]
    await fill_to(stores, 0.85)
    assert not await reserve(store, "orders", "b", 1000)


async def test_history_with_many_results_cannot_fill_redis_until_no_job_starts(stores: RedisStoreBackend) -> None:
    store = await stores.connect()
    await fill_to(stores, 0.75)
    while await reserve(store, "orders", "busy", 2**17, ResultClass.SMALL):
        pass

    for fraction, grants in ((0.86, [True, False]), (0.89, [True, False])):
        await fill_to(stores, fraction)
        store = await stores.connect()  # without credit
        assert [
            await reserve(store, "orders", caller, 1000, ResultClass.SMALL) for caller in ("quiet", "busy")
        ] == grants

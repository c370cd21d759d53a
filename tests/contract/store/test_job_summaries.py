"""Searches that use summaries give the same answers as scans, whatever has happened to the jobs in between."""

import asyncio
import random
from collections import Counter

import pytest
from redis import Redis

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Accept, Discard, Keep, Report
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.remote import RemoteRedis
from meshq.runtime.clock import ManualClock
from meshq.store.client import RedisStore
from meshq.store.jobs import summary
from tests.contract.store.backends import StoreBackend
from tests.support.servers.find import dedicated_redis

NOW_MS = 4_000_000_000_000
QUERIES = (
    JobQuery(),
    JobQuery(labels={"tenant": "1"}),
    JobQuery(labels={"tenant": "1", "size": "0"}, since_ms=300),
    JobQuery(states=frozenset({JobState.FAILED})),
    JobQuery(is_child=True, before="0000000000400"),
    JobQuery(id_prefix="j12"),
)


def accept(number, replays=0):
    labels = f",tenant={number % 3},size={number % 2},"
    return Accept(created_ms=1 + number // 2, labels=labels, replays=replays, parent="" if number % 7 else "p")


def finish(number, state, replays=0):
    return Report(state=state, overrides_lease=True, created_ms=1 + number // 2, replays=replays)


async def write(store, updates):
    await store.jobs.update_jobs("ocr", "front", {f"j{number}": update for number, update in updates.items()})


async def check(summarizer, scanner):
    for query in QUERIES:
        listing = await scanner.jobs.list_jobs(query._replace(limit=2000), NOW_MS)
        assert (await summarizer.jobs.list_jobs(query._replace(limit=9), NOW_MS)).jobs == listing.jobs[:9]
        if query in QUERIES[:3]:
            counts = Counter(await summarizer.jobs.count_jobs(query, NOW_MS))
            assert counts == Counter(job.record.state for job in listing.jobs)
    pages = [page async for page in summarizer.jobs.sample_jobs(JobQuery(), NOW_MS, max_jobs=2000)]
    sampled = Counter(sample.state for page in pages for sample in page.samples.elements())
    assert sampled == Counter(await summarizer.jobs.count_jobs(JobQuery(), NOW_MS))


async def test_summary_follows_late_finishers_evictions_and_replays(stores: StoreBackend):
    stores.retention = RetentionLimits(max_finished_jobs=0, min_finished_jobs=600)
    writer, summarizer = await stores.connect(), await stores.connect()
    rng = random.Random(1)
    numbers = sorted(range(900), key=lambda number: number + 500 * rng.random())
    failed = []
    for start in range(0, 900, 300):
        batch = numbers[start : start + 300]
        await write(writer, {number: accept(number) for number in batch})
        await summarizer.jobs.refresh_job_summaries()
        replayed, failed = failed, batch[::10]
        await write(writer, {number: accept(number, replays=1) for number in replayed})
        await write(writer, {number: finish(number, JobState.SUCCEEDED, replays=1) for number in replayed[1:]})
        await write(writer, {n: finish(n, JobState.FAILED if n in failed else JobState.SUCCEEDED) for n in batch[:-3]})

        await check(summarizer, writer)


async def test_replay_that_succeeds_between_two_searches_changes_the_counts(stores: StoreBackend):
    store = await stores.connect()
    await write(store, {1: finish(1, JobState.FAILED)})
    assert (await store.jobs.count_jobs(JobQuery(), NOW_MS))[JobState.FAILED] == 1

    await write(store, {1: accept(1, replays=1)})
    await write(store, {1: finish(1, JobState.SUCCEEDED, replays=1)})

    assert +Counter(await store.jobs.count_jobs(JobQuery(), NOW_MS)) == {JobState.SUCCEEDED: 1}


async def test_counts_follow_more_replays_than_one_read_of_the_revisions_returns(stores: StoreBackend, monkeypatch):
    monkeypatch.setattr(summary, "MAX_REVISIONS", 2)
    store = await stores.connect()
    numbers = (10, 20, 30)
    await write(store, {number: finish(number, JobState.FAILED) for number in numbers})
    await store.jobs.refresh_job_summaries()

    for number in numbers:
        await write(store, {number: accept(number, replays=1)})
        await write(store, {number: finish(number, JobState.SUCCEEDED, replays=1)})

    assert +Counter(await store.jobs.count_jobs(JobQuery(), NOW_MS)) == {JobState.SUCCEEDED: 3}


@pytest.mark.parametrize(
    ("update", "is_revision"),
    [(Discard(), False), (Keep(result_ttl_ms=60_000), False), (accept(1, replays=1), True)],
    ids=["discard", "keep", "replay"],
)
async def test_only_a_change_to_summarized_fields_is_a_revision(stores: StoreBackend, update, is_revision):
    """Callers can discard every result, and a full stream of revisions makes each reader load the whole history again."""
    store = await stores.connect()
    await write(store, {1: Report(state=JobState.FAILED, overrides_lease=True, created_ms=1, result=b"failure")})

    await write(store, {1: update})

    assert await stores.execute("EXISTS", "meshq:test:jobs:{ocr/front}:revisions") == is_revision


async def test_old_job_that_takes_the_place_of_an_evicted_one_is_found(stores: StoreBackend):
    stores.retention = RetentionLimits(max_finished_jobs=0, min_finished_jobs=3)
    store = await stores.connect()
    await write(store, {10: finish(10, JobState.SUCCEEDED), 20: finish(20, JobState.SUCCEEDED)})
    await write(store, {30: finish(30, JobState.SUCCEEDED)})
    await store.jobs.refresh_job_summaries()

    await write(store, {40: finish(40, JobState.FAILED)})
    await write(store, {40: accept(40, replays=1)})
    await write(store, {2: finish(2, JobState.FAILED)})

    listing = await store.jobs.list_jobs(JobQuery(states=frozenset({JobState.FAILED})), NOW_MS)
    assert [job.id for job in listing.jobs] == ["j2"]


class SlowRedis(EmbeddedRedis):
    async def execute(self, commands):
        await asyncio.sleep(2)
        return await super().execute(commands)


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_history_that_takes_minutes_to_load_is_loaded_once_and_follows_a_replay(monkeypatch):
    monkeypatch.setattr(summary, "PAGE_SIZE", 2)
    monkeypatch.setattr(summary, "BLOCK_SIZE", 4)
    clock = asyncio.get_running_loop().time
    store = RedisStore(SlowRedis(ManualClock()), "test")
    await write(store, {number: finish(number, JobState.FAILED) for number in range(100)})
    started_at = clock()
    refresh = asyncio.ensure_future(store.jobs.refresh_job_summaries())
    await asyncio.sleep(20)
    await write(store, {1: accept(1, replays=1)})
    await write(store, {1: finish(1, JobState.SUCCEEDED, replays=1)})
    await refresh
    loaded_at = clock()

    counts = await store.jobs.count_jobs(JobQuery(), NOW_MS)

    assert +Counter(counts) == {JobState.FAILED: 99, JobState.SUCCEEDED: 1}
    assert clock() - loaded_at < (loaded_at - started_at) / 3
    await store.close()


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_slow_update_ends_while_old_jobs_keep_finishing(monkeypatch):
    monkeypatch.setattr(summary, "BLOCK_SIZE", 2)
    store = RedisStore(SlowRedis(ManualClock()), "test")
    await write(store, {number: finish(number, JobState.FAILED) for number in range(0, 2000, 100)})
    await store.jobs.refresh_job_summaries()
    await write(store, {number: finish(number, JobState.FAILED) for number in range(2, 2000, 100)})

    refresh = asyncio.ensure_future(store.jobs.refresh_job_summaries())
    for offset in range(4, 100, 2):
        await write(store, {number: finish(number, JobState.FAILED) for number in range(offset, 1000, 100)})

    assert refresh.done()
    await store.close()


@pytest.mark.redis
@pytest.mark.long
async def test_writes_that_a_failover_has_undone_leave_the_counts():
    with dedicated_redis() as server, Redis.from_url(server.url) as admin:
        store = RedisStore(RemoteRedis(server.url), "default")
        await write(store, {1: finish(1, JobState.FAILED)})
        replicated = {key: admin.dump(key) for key in admin.scan_iter()}
        await write(store, {1: accept(1, replays=1)})
        await write(store, {1: finish(1, JobState.SUCCEEDED, replays=1)})
        await store.jobs.refresh_job_summaries()

        admin.flushall()
        for key, value in replicated.items():
            admin.restore(key, 0, value)
        admin.replicaof("127.0.0.1", admin.config_get("port")["port"])
        admin.replicaof("NO", "ONE")

        assert +Counter(await store.jobs.count_jobs(JobQuery(), NOW_MS)) == {JobState.FAILED: 1}
        await store.close()

"""Tests that the store keeps the data that it cannot read, and never reports it as absent."""

import msgpack
import pytest
from msgspec.structs import astuple

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.allowances import Allowance, AllowanceAction
from meshq.core.jobs.record import JobQuery, JobRecord, JobState
from meshq.core.jobs.updates import (
    Accept,
    Acquire,
    Cancel,
    CancelChildren,
    Check,
    Defer,
    Miss,
    Read,
    Replace,
    Report,
    StartDecision,
)
from meshq.core.protocol.message import Uniqueness
from meshq.interfaces import KeyState, StoreDataError
from tests.contract.store.backends import StoreBackend

NEWER = b"\xc1\x07a value"
FIELDS = list(astuple(JobRecord(created_ms=5)))
UNREADABLE_RECORDS = {
    "newer": NEWER,
    "short array": msgpack.packb(["", "queued"]),
    "map": msgpack.packb({"state": "cancelled"}),
    "other type": msgpack.packb([*FIELDS[:20], 7, *FIELDS[21:]]),
    "new state": msgpack.packb([FIELDS[0], "suspended", *FIELDS[2:]]),
    "invalid text": msgpack.packb([*FIELDS[:9], "/path", *FIELDS[10:]]).replace(b"/path", b"/\xed\xa0\x80h"),
    "fraction": msgpack.packb([*FIELDS[:5], 1.5, *FIELDS[6:]]),
    "truncated": msgpack.packb(FIELDS)[:-9],
    "empty": b"",
}
ACQUIRE = Acquire(instance="a", holder="h", acquired_ms=1, lease_until_ms=2, attempt=1)
REPLACE = Replace(created_ms=5, unique=Uniqueness(key="u"), max_postponement_ms=1000)
PREFIX = "meshq:test:job:{orders/shop}:"


async def test_unreadable_job_record_is_listed_and_only_an_operator_replaces_it(stores: StoreBackend) -> None:
    store = await stores.connect()
    ids = list(UNREADABLE_RECORDS)
    await store.jobs.update_jobs(
        "orders", "shop", dict.fromkeys([*ids, "other"], Accept(created_ms=5, labels=",a=1,", path="/é€😀"))
    )
    for job_id, value in UNREADABLE_RECORDS.items():
        await stores.execute("SET", PREFIX + job_id, value, "PX", 60_000)

    for update in (Accept(), Read(created_ms=5), Miss(), Defer(limit="1/s")):
        assert await store.jobs.update_jobs("orders", "shop", dict.fromkeys(ids, update)) == {}
    for update in (ACQUIRE, Check(attempt=1), Report(state=JobState.SUCCEEDED), Cancel(cancelled_by="caller")):
        replies = await store.jobs.update_jobs("orders", "shop", dict.fromkeys(ids, update))
        assert {job_id: reply.decision for job_id, reply in replies.items()} == dict.fromkeys(
            ids, StartDecision.UNREADABLE
        )
    assert "version 7 from a newer release" in replies["newer"].unreadable_reason
    assert "corrupt or has an unknown format" in replies["map"].unreadable_reason
    for job_id, value in UNREADABLE_RECORDS.items():
        assert await stores.execute("GET", PREFIX + job_id) == value
        with pytest.raises(StoreDataError):
            await store.jobs.get_job("orders", "shop", job_id)
        with pytest.raises(StoreDataError):
            await store.jobs.get_result("orders", "shop", job_id)

    for query in (JobQuery(), JobQuery(states=frozenset({JobState.UNKNOWN}), is_child=False)):
        jobs, gaps = await store.jobs.list_jobs(query, now_ms=9)
        unknown = {job.id: job.record.created_ms for job in jobs if job.record.state == JobState.UNKNOWN}
        assert (unknown, gaps.has_unreadable) == (dict.fromkeys(ids, 5), False)
    jobs, gaps = await store.jobs.list_jobs(JobQuery(labels={"a": "1"}), now_ms=9)
    assert ([job.id for job in jobs], gaps.has_unreadable) == (["other"], True)

    await store.jobs.update_jobs("orders", "shop", dict.fromkeys(ids, Cancel(cancelled_by="operator", created_ms=5)))
    replies = await store.jobs.update_jobs("orders", "shop", dict.fromkeys(ids, ACQUIRE))
    assert {reply.decision for reply in replies.values()} == {StartDecision.CANCELLED}
    counts = await store.jobs.count_jobs(JobQuery(), now_ms=9)
    assert {state: count for state, count in counts.items() if count} == {"cancelled": len(ids), "queued": 1}


async def test_job_record_of_another_redis_type_is_not_absent(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", {"a": Accept(created_ms=5)})
    await stores.execute("DEL", PREFIX + "a")
    await stores.execute("HSET", PREFIX + "a", "state", "cancelled")

    assert (await store.jobs.update_jobs("orders", "shop", {"a": ACQUIRE}))["a"].decision is StartDecision.UNREADABLE
    assert [job.record.state for job in (await store.jobs.list_jobs(JobQuery(), now_ms=9)).jobs] == [JobState.UNKNOWN]
    assert await stores.execute("HGET", PREFIX + "a", "state") == b"cancelled"


async def test_unreadable_record_of_a_finished_job_is_not_cancelled(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", {"a": Report(state=JobState.SUCCEEDED, created_ms=5)})
    await stores.execute("SET", PREFIX + "a", NEWER)

    await store.jobs.update_jobs("orders", "shop", {"a": Cancel(cancelled_by="operator", created_ms=5)})

    assert await stores.execute("GET", PREFIX + "a") == NEWER
    (job,), _ = await store.jobs.list_jobs(JobQuery(states=frozenset({JobState.UNKNOWN})), now_ms=9)
    assert job.record.is_finished
    assert (await store.jobs.count_jobs(JobQuery(), now_ms=9))[JobState.UNKNOWN] == 1


async def test_cancelled_job_with_an_unreadable_record_no_longer_counts_as_limited(stores: StoreBackend) -> None:
    store = await stores.connect()
    now_ms = 4_000_000_000_000
    for job_id, major in (("a", 2), ("b", 1)):
        await store.jobs.update_jobs("orders", "shop", {job_id: Defer(limit="1/s", created_ms=now_ms, major=major)})
    await stores.execute("SET", PREFIX + "a", NEWER)

    await store.jobs.update_jobs("orders", "shop", {"a": Cancel(cancelled_by="operator", created_ms=now_ms)})

    assert [(each.major, each.limited) for each in await store.jobs.count_waiting_jobs(JobQuery(), now_ms)] == [(1, 1)]


@pytest.mark.parametrize("is_scoped_by_digest", [False, True])
async def test_unreadable_idempotency_key_is_not_new(stores: StoreBackend, is_scoped_by_digest: bool) -> None:
    store = await stores.connect()
    key = IdempotencyKey(service="orders", scope="k", digest="d1", is_scoped_by_digest=is_scoped_by_digest)
    name = "meshq:test:dedup:{orders}:k"
    await stores.execute("SET", name, NEWER)

    with pytest.raises(StoreDataError, match="idempotency key has format version 7"):
        await store.idempotency.acquire_key(key, "owner", lease_seconds=60)
    await store.idempotency.complete_key(key, "owner", b"", status=200, ttl_seconds=60)
    assert await stores.execute("GET", name) == NEWER

    await stores.execute("SET", name, b"d1=201: appended")
    lookup = await store.idempotency.acquire_key(key, "owner", lease_seconds=60)
    assert (lookup.state, lookup.status) == (KeyState.NOT_STORED, 201)


async def test_unreadable_limit_bucket_refuses_only_its_own_jobs(stores: StoreBackend) -> None:
    store = await stores.connect()
    broken, other = (Allowance(name, interval_ms=0, concurrency=1, description="") for name in ("broken", "other"))
    buckets = "meshq:test:rate:{orders}:jobs:buckets"
    await stores.execute("HSET", buckets, "broken", NEWER)

    assert await store.limits.use_allowances("orders", AllowanceAction.TAKE, [broken], permit="p") is not None
    assert await store.limits.use_allowances("orders", AllowanceAction.RELEASE, [broken], permit="p") is None
    assert await store.limits.use_allowances("orders", AllowanceAction.TAKE, [other], permit="p") is None
    assert await stores.execute("HGET", buckets, "broken") == NEWER


async def test_unreadable_offset_is_not_absent(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.named_values.put_value("log", NEWER, ttl_seconds=60)
    with pytest.raises(StoreDataError, match="offset has format version 7"):
        await store.named_values.get_offset("log")


async def test_job_that_waits_for_its_record_counts_once_and_stays_listed(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", {"a": Accept(created_ms=5)})
    await stores.execute("SET", PREFIX + "a", NEWER)
    index = "meshq:test:jobs:{orders/shop}:unfinished"
    await stores.execute("PEXPIRE", index, 60_000)

    for update in (Check(attempt=1), Defer(limit="data", created_ms=5, major=2)) * 2:
        await store.jobs.update_jobs("orders", "shop", {"a": update})
    assert await store.jobs.count_waiting_jobs(JobQuery(), now_ms=9) == [("orders", "shop", 2, 0, 1)]
    assert await stores.execute("PEXPIRE", index, 120_000, "GT") == 0  # it lasts longer already

    await store.jobs.update_jobs("orders", "shop", {"a": Cancel(cancelled_by="operator", created_ms=5)})
    assert await store.jobs.count_waiting_jobs(JobQuery(), now_ms=9) == []


async def test_cancellation_of_an_unreadable_record_outlasts_its_holders_success(stores: StoreBackend) -> None:
    store = await stores.connect()
    await stores.execute("SET", PREFIX + "a", NEWER)
    await store.jobs.update_jobs("orders", "shop", {"a": Cancel(cancelled_by="operator", created_ms=5)})

    for _ in range(2):
        success = Report(state=JobState.SUCCEEDED, overrides_lease=True, result=b"done")
        await store.jobs.update_jobs("orders", "shop", {"a": success})
        record, result = await store.jobs.get_result("orders", "shop", "a")
        assert record is not None
        assert (record.state, record.cancelled_by, result) == (JobState.CANCELLED, "", None)


async def test_postponed_cancellation_spares_a_child_that_is_replayed_later(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", dict.fromkeys("ab", Accept(created_ms=5, parent="p")))
    await store.jobs.update_jobs("orders", "shop", {"b": Report(state=JobState.FAILED)})

    await store.jobs.update_jobs("orders", "shop", {"p": CancelChildren(cancelled_by="operator")})
    await store.jobs.update_jobs("orders", "shop", {"b": Accept(created_ms=5, replays=1)})

    replies = await store.jobs.update_jobs("orders", "shop", dict.fromkeys("ab", Check(attempt=1)))
    assert [replies[job_id].decision for job_id in "ab"] == [StartDecision.CANCELLED, StartDecision.START]


async def test_unique_job_replaces_its_predecessor_once_that_is_readable(stores: StoreBackend) -> None:
    store = await stores.connect()
    await store.jobs.update_jobs("orders", "shop", {"a": REPLACE})
    original = await stores.execute("GET", PREFIX + "a")
    await stores.execute("SET", PREFIX + "a", NEWER)

    await store.jobs.update_jobs("orders", "shop", {"b": REPLACE})
    assert await stores.execute("GET", PREFIX + "a") == NEWER
    await stores.execute("SET", PREFIX + "a", original)

    record, decision = (await store.jobs.update_jobs("orders", "shop", {"a": ACQUIRE}))["a"]
    assert (decision, record and record.replaced_by) == (StartDecision.CANCELLED, "b")


async def test_unreadable_entry_of_a_unique_key_is_kept_and_reported(stores: StoreBackend) -> None:
    store = await stores.connect()
    await stores.execute("SET", PREFIX + "unique:u", NEWER)

    replies = await store.jobs.update_jobs("orders", "shop", {"a": REPLACE})

    assert "entry has format version 7" in replies["a"].unreadable_reason
    assert await store.jobs.get_job("orders", "shop", "a") is not None
    assert await stores.execute("GET", PREFIX + "unique:u") == NEWER


async def test_running_job_renews_and_releases_its_readable_buckets(stores: StoreBackend) -> None:
    store = await stores.connect()
    broken, shared = (Allowance(name, interval_ms=0, concurrency=1, description="") for name in ("broken", "shared"))
    await stores.execute("HSET", "meshq:test:rate:{orders}:jobs:buckets", "broken", NEWER)

    await store.limits.use_allowances("orders", AllowanceAction.RENEW, [broken, shared], permit="p")
    assert await store.limits.use_allowances("orders", AllowanceAction.RESERVE, [shared], reservation="r") is not None
    await store.limits.use_allowances("orders", AllowanceAction.RELEASE, [broken, shared], permit="p")
    assert await store.limits.use_allowances("orders", AllowanceAction.RESERVE, [shared], reservation="r") is None

"""Random operations on the job history."""

from asyncio import gather
from random import Random

from msgspec.structs import replace

from meshq.core.delivery.idempotency import RetentionLimits
from meshq.core.job_updates import (
    CLOCK_TOLERANCE_MS,
    KEY_TTL_MS,
    MAX_MISSES,
    SUCCESSOR_GRACE_MS,
    Accept,
    Cancel,
    Claim,
    Defer,
    JobUpdate,
    Miss,
    Read,
    Report,
)
from meshq.core.jobs import FINISHED_STATES, RUN_DIGITS, JobQuery, JobRecord, JobState
from tests.contract.differential.pair import Pair, Timeline

LEASE_MS = 2000
SHORT_HISTORY = RetentionLimits(finished_job_ttl=4, unfinished_job_ttl=9)
SMALL_HISTORY = RetentionLimits(max_jobs=0, min_jobs_per_history=3, evicted_job_ttl=3)
SUBMISSIONS = ["", "s" * RUN_DIGITS + "1", "s" * RUN_DIGITS + "2", "s" * (RUN_DIGITS - 1) + "t1"]
"""The two in the middle come from the same run of a parent job."""


def _draw_update(rng: Random, now_ms: int, stored: JobRecord | None) -> JobUpdate:
    """Return an update like those that sidecars write, with times on or next to those that the rules compare."""
    stored = stored or JobRecord()

    def near(*times_ms: int) -> int:
        return rng.choice(times_ms) + rng.choice([-1, 0, 0, 1])

    ended_ms = stored.finished_ms or now_ms
    created_ms = near(ended_ms, ended_ms - CLOCK_TOLERANCE_MS, ended_ms + KEY_TTL_MS)
    message = {
        "path": rng.choice(["/a", "/running/,order=7,", ""]),
        "major": rng.choice([1, 1, 10]),
        "submission": rng.choice(SUBMISSIONS),
        "replays": rng.choice([0, 0, 0, stored.replays, stored.replays + 1]),
    }
    (kind,) = rng.choices(["accept", "cancel", "defer", "read", "claim", "report"], weights=[8, 1, 2, 1, 10, 12])
    match kind:
        case "accept":
            root, parent = rng.choice([("", ""), ("top", "top"), ("other", "middle")])
            return Accept(
                **message,
                created_ms=0 if rng.random() < 0.1 else created_ms,
                is_unversioned=not parent,
                labels=rng.choice(["", ",order=7,", ",order=7,tenant=acme,", ",order=77,tenant=acme,"]),
                due_ms=rng.choice([0, near(now_ms, now_ms + LEASE_MS)]),
                root=root,
                parent=parent,
            )
        case "cancel":
            return Cancel(cancelled_by=rng.choice(["caller", "operator"]))
        case "defer":
            return Defer(
                **message,
                created_ms=created_ms,
                due_ms=rng.choice([0, now_ms + LEASE_MS]),
                limit="rate 1/s",
                attempt=rng.randint(1, 3),
                labels=",order=7,",
                root="other",
                parent="middle",
            )
        case "read":
            return Read()

    instance, holder = rng.choice([("a", "a1"), ("a", "a1"), ("a", "a2"), ("b", "b1"), ("b", "b1")])
    attempt = rng.randint(1, 3)
    claim = Claim(
        **message,
        created_ms=created_ms,
        instance=instance,
        version=f"1.0.0-{instance}",
        holder=holder,
        attempt=attempt,
        lease_until_ms=near(now_ms, now_ms + LEASE_MS),
        claimed_ms=near(stored.claimed_ms or now_ms),
        is_alone=rng.random() < 0.5,
    )
    if kind == "claim":
        return claim

    states = [JobState.RUNNING, JobState.QUEUED, JobState.RETRYING, JobState.FAILED, JobState.SUCCEEDED]
    (state,) = rng.choices([*states, JobState.CANCELLED], weights=[3, 2, 4, 5, 1, 1])
    report = replace(claim.to_report(), state=state, has_children=rng.random() < 0.5)
    if rng.random() < 0.5:
        report = replace(report, progress_percent=rng.choice([0, 12.5, 33.3]), progress_message="€")
    if state is not JobState.RUNNING:
        status, cause = rng.choice([(None, None), (0, ""), (500, "KeyError")])
        report = replace(report, lease_until_ms=0, status=status, cause=cause)
    if state is JobState.RETRYING:
        due_ms = near(now_ms, now_ms - SUCCESSOR_GRACE_MS)
        return replace(report, next_attempt=attempt + 1, deferrals=attempt - 1, due_ms=due_ms)
    if state in FINISHED_STATES:
        finished_ms = None if state is JobState.CANCELLED else near(stored.resubmitted_ms or now_ms)
        report = replace(report, finished_ms=finished_ms, reason="attempts" if state is JobState.FAILED else "")
        from_dead_letter = replace(report, holder="", version="", attempt=None)
        return from_dead_letter if rng.random() < 0.3 else replace(report, overrides_lease=True)
    return report


async def merge_job_updates(store: Pair, timeline: Timeline, rng: Random) -> None:
    for episode in range(8):
        ids = [f"j{episode}.{number}" for number in range(60)]
        records = [None] * len(ids)
        for _ in range(10):
            updates = [_draw_update(rng, timeline.now_ms, record) for record in records]
            await store.update_jobs("ocr", "shop", dict(zip(ids, updates, strict=True)))
            for _ in range(rng.choice([0, 1, MAX_MISSES - 1, MAX_MISSES])):
                await store.update_jobs("ocr", "shop", dict.fromkeys(ids[:15], Miss()))
            records = await gather(*(store.get_job("ocr", "shop", job_id) for job_id in ids))
            await store.count_waiting_jobs(JobQuery(), timeline.now_ms)
            await store.pop_cancelled_parents("ocr", len(ids))
            timeline.mark(LEASE_MS, SUCCESSOR_GRACE_MS)
            if rng.random() < 0.3:
                timeline.jump()


async def _update_some(store: Pair, timeline: Timeline, rng: Random, history: tuple[str, str], ids: list[str]) -> None:
    records = await gather(*(store.get_job(*history, job_id) for job_id in ids))
    updates = [_draw_update(rng, timeline.now_ms, record) for record in records]
    lost_until_ms = timeline.now_ms - rng.randrange(5000) if rng.random() < 0.1 else 0
    await store.update_jobs(*history, dict(zip(ids, updates, strict=True)), lost_until_ms)


async def search_expiring_jobs(store: Pair, timeline: Timeline, rng: Random) -> None:
    for _ in range(80):
        if rng.random() < 0.5:
            caller = rng.choice(["shop", "shop", "shop", "mail"])
            ids = [f"{number}{caller}" for number in rng.sample(range(7, 15), k=4)]
            await _update_some(store, timeline, rng, ("ocr", caller), ids)
            timeline.mark(LEASE_MS, SHORT_HISTORY.finished_job_ttl * 1000, SHORT_HISTORY.unfinished_job_ttl * 1000)
        else:
            timeline.jump(far_probability=0.2)
        filters = {
            "caller": "shop",
            "labels": rng.choice([{"order": "7"}, {"order": "7", "tenant": "acme"}]),
            "since_ms": timeline.now_ms - rng.choice([0, LEASE_MS]),
            "id_prefix": rng.choice(["1", "0"]),
        }
        query = JobQuery(**dict(rng.sample(list(filters.items()), k=rng.choice([0, 1]))))
        await store.count_jobs(query, timeline.now_ms)
        if rng.random() < 0.3:
            query = query._replace(
                **rng.choice([{"parent": "middle"}, {"root": "top"}, {"is_child": rng.random() < 0.5}])
            )
        query = query._replace(states=frozenset(rng.sample(list(JobState), k=rng.randrange(4))), limit=3)
        while len(page := (await store.list_jobs(query, timeline.now_ms)).jobs) == query.limit:
            query = query._replace(before=page[-1].cursor)


async def overflow_job_history(store: Pair, timeline: Timeline, rng: Random) -> None:
    """There is one history, because Redis limits each separately, and the embedded store limits their sum."""
    ids = [f"j{number}" for number in range(5)]
    claim = Claim(instance="a", holder="a1", claimed_ms=0, lease_until_ms=timeline.now_ms + LEASE_MS, attempt=1)
    for update in (claim, Report(state=JobState.RETRYING, instance="a", holder="a1")):
        for job_id in ids:  # start with a backlog of retries that does not fit
            await store.update_jobs("ocr", "shop", {job_id: update})
    timeline.advance(round(SMALL_HISTORY.evicted_job_ttl * 1000))
    for step in range(140):
        if rng.random() < 0.2:
            timeline.jump(far_probability=0.2)
        elif rng.random() < 0.15:
            success = Report(state=JobState.SUCCEEDED, instance="a", overrides_lease=True)
            await store.update_jobs("ocr", "shop", {ids.pop(0): success})
            ids.append(f"k{step}")
        else:
            # One job at a time, because the order within a batch decides which jobs fit, and is unspecified.
            await _update_some(store, timeline, rng, ("ocr", "shop"), [rng.choice(ids)])
        timeline.mark(SMALL_HISTORY.evicted_job_ttl * 1000)
        await gather(*(store.get_job("ocr", "shop", job_id) for job_id in ids))
        await store.list_jobs(JobQuery(), timeline.now_ms)


async def reuse_id_of_expired_job(store: Pair, timeline: Timeline, rng: Random) -> None:
    """Redis still has the index entries of the expired jobs, which must not affect the new ones."""
    failure = Report(state=JobState.FAILED, instance="a", created_ms=timeline.now_ms)
    half_ttl_ms = round(SMALL_HISTORY.finished_job_ttl * 1000 / 2)
    await store.update_jobs("ocr", "shop", {"replayed": failure, "resubmitted": failure})
    timeline.advance(half_ttl_ms)
    await store.update_jobs("ocr", "shop", {"other": replace(failure, created_ms=timeline.now_ms)})
    timeline.advance(half_ttl_ms)
    updates = {
        "replayed": Accept(created_ms=failure.created_ms, replays=1),
        "resubmitted": replace(failure, created_ms=timeline.now_ms),
    }
    for job_id, update in updates.items():
        await store.update_jobs("ocr", "shop", {job_id: update})
    timeline.advance(round(SMALL_HISTORY.evicted_job_ttl * 1000))
    await store.count_jobs(JobQuery(), timeline.now_ms)


async def replace_expired_jobs(store: Pair, timeline: Timeline, rng: Random) -> None:
    """Expired jobs take up no room in either index."""
    for step in range(30):
        await store.update_jobs("ocr", "shop", {f"j{step}": Report(state=JobState.SUCCEEDED, instance="a")})
        if step % 5 == 0:
            await store.update_jobs("ocr", "shop", {f"waiting{step}": Accept()})
        await store.list_jobs(JobQuery(), timeline.now_ms)
        timeline.advance(round(SMALL_HISTORY.finished_job_ttl * 1000 * rng.choice([0.5, 0.6])))

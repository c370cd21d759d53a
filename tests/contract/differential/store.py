"""Random operations on the store, apart from the job history.

Operations on different keys run concurrently, so that Redis gets them as the items of one function call.
"""

from asyncio import gather
from collections.abc import Mapping
from random import Random

from meshq.core import job_limits
from meshq.core.delivery.idempotency import KEY_TTL_SECONDS, LARGE_RESPONSE_BYTES, IdempotencyKey, RetentionLimits
from meshq.core.job_limits import Allowance, AllowanceAction
from tests.contract.differential.pair import Pair, Timeline

QUOTA_BUCKET_MS = 600_000
SHORT_RESULTS = RetentionLimits(result_ttl=3, tombstone_ttl=4)
SMALL_QUOTA = RetentionLimits(max_bytes=40, max_tombstones=5, tombstone_ttl=QUOTA_BUCKET_MS / 1000)


def _draw_ttl(timeline: Timeline, rng: Random) -> float:
    seconds = rng.choice([0.5, 2, 5])
    timeline.mark(seconds * 1000)
    return seconds


def _draw_body(rng: Random) -> bytes:
    (size,) = rng.choices([0, 1, 8, LARGE_RESPONSE_BYTES + 1], weights=[5, 5, 10, 1])
    return rng.choice([b"a", b"b", b"0"]) * size


async def use_idempotency_keys(store: Pair, timeline: Timeline, rng: Random) -> None:
    async def take_over(key: IdempotencyKey, owner: str, ttl: float, error_ms: int) -> None:
        claim = await store.claim_key(key, owner, ttl)
        await store.claim_key(key, owner, ttl, claim.expires_at_ms + error_ms)

    for step in range(200):
        keys = [IdempotencyKey("ocr", scope, rng.choice("ddde"), rng.random() < 0.3) for scope in "pqrs"]
        owner = rng.choice("aab")
        ttl = _draw_ttl(timeline, rng)
        match rng.choice(["claim", "claim", "claim", "take over", "complete", "release", "release"]):
            case "claim":
                await gather(*(store.claim_key(key, rng.choice("aab"), ttl) for key in keys))
            case "take over":
                await gather(*(take_over(key, owner, ttl, rng.choice([0, 0, 1])) for key in keys))
            case "complete":
                await gather(*(store.complete_key(key, owner, _draw_body(rng), 200 + step, ttl) for key in keys))
            case "release":
                await gather(*(store.release_key(key, owner, rng.choice(["", f"state {step}"])) for key in keys))
                timeline.mark(KEY_TTL_SECONDS * 1000)
        if rng.random() < 0.5:
            timeline.jump(far_probability=0.15)


async def use_results(store: Pair, timeline: Timeline, rng: Random) -> None:
    all_ids = ["r1", "r2", "r3", "r4", "r5"]
    for _ in range(200):
        ids = rng.sample(all_ids, k=2)
        callee = rng.choice(["ocr", "mail"])
        match rng.choice(["accept", "finish", "extend", "wait", "wait"]):
            case "extend":
                await store.extend_results("shop", ids, _draw_ttl(timeline, rng))
            case "accept":
                await store.record_accepted("shop", callee, ids, _draw_ttl(timeline, rng))
            case "finish":
                status = rng.choice([200, 399, 400, 503])
                ttl = rng.choice([None, 1])
                await gather(*(store.put_result("shop", call, callee, _draw_body(rng), status, ttl) for call in ids))
                ttl_ms = (ttl or SHORT_RESULTS.result_ttl) * 1000
                timeline.mark(ttl_ms, ttl_ms + SHORT_RESULTS.tombstone_ttl * 1000)
            case "wait":
                timeline.jump(far_probability=0.2)
        await gather(*(store.get_request("shop", call) for call in all_ids))


async def fill_quota(store: Pair, timeline: Timeline, rng: Random) -> None:
    """Redis frees quota only at the end of a bucket, so all data expires just before one, and none is replaced."""
    calls: list[tuple[str, str]] = []
    for step in range(120):
        service = rng.choice(["shop", "shop", "mail"])
        body = bytes(rng.randrange(1, 12))
        bucket_rest_ms = QUOTA_BUCKET_MS - timeline.now_ms % QUOTA_BUCKET_MS
        ttl = (bucket_rest_ms - 1 + rng.choice([0, QUOTA_BUCKET_MS])) / 1000
        match rng.choice(["response", "response", "success", "success", "failure", "wait"]):
            case "response":
                key = IdempotencyKey(service, scope=rng.choice("pqrstu"), digest="d")
                await store.complete_key(key, "a", body, 200, ttl)
                await store.claim_key(key, "a", ttl)
            case "success":
                calls.append((service, f"r{step}"))
                await store.put_result(*calls[-1], "ocr", body, 200, ttl, rng.choice([None, None, 0.5, 1.25]))
                await store.put_result(*calls[-1], "ocr", body, 201, ttl)
            case "failure":
                calls.append((service, f"r{step}"))
                await store.put_result(*calls[-1], "ocr", body, 500, ttl)
                await store.put_result(*calls[-1], "ocr", bytes(SMALL_QUOTA.max_bytes), 200, ttl, 1)  # never fits
            case "wait":
                timeline.advance(bucket_rest_ms - rng.choice([0, 0, 2]))
        await gather(*(store.get_request(*call) for call in calls[-6:]))


async def use_leases_and_counters(store: Pair, timeline: Timeline, rng: Random) -> None:
    def round_levels(levels: Mapping[str, float]) -> dict[str, float]:
        return {name: round(seconds, ndigits=5) for name, seconds in levels.items()}

    for step in range(100):
        await gather(*(store.acquire_lease("copy", rng.choice("abcd"), _draw_ttl(timeline, rng)) for _ in range(2)))
        if rng.random() < 0.3:
            await store.put_offset("copy", step % 3, rng.choice([None, _draw_ttl(timeline, rng)]))
        if step % 10 == 0:
            await store.delete_offset("copy")
        await store.get_offset("copy")
        usage = {name: rng.choice([0, 0.00025, 0.00125, 0.5]) for name in rng.sample("xyz", k=2)}
        levels = await store.add_usage("gateway", usage, normalize=round_levels)
        timeline.mark(*(seconds * 1000 for seconds in levels.values()))
        timeline.jump(far_probability=0.2)


async def rotate_signing_keys(store: Pair, timeline: Timeline, rng: Random) -> None:
    for _ in range(40):
        await store.add_signing_key("shop", rng.choice([b"old", b"new", b"\x00\xff"]), _draw_ttl(timeline, rng))
        timeline.jump(far_probability=0.2)
        await gather(store.list_signing_keys("shop"), store.list_signing_keys("blog"))
        if rng.random() < 0.1:
            await store.delete_signing_keys("shop")


class _LimitedTenant:
    """The jobs that share one set of allowances."""

    def __init__(self, name: str, store: Pair, timeline: Timeline, rng: Random) -> None:
        self._store = store
        self._timeline = timeline
        self._rng = rng
        interval_ms = rng.choice([1000 / 3, 500, 1000])
        allowances = [
            Allowance(f"{name} fast", interval_ms=interval_ms, concurrency=0, description=""),
            Allowance(
                f"{name} slow", interval_ms=rng.choice([interval_ms, 4000, 10_000]), concurrency=0, description=""
            ),
            Allowance(f"{name} one", interval_ms=0, concurrency=1, description=""),
            Allowance(f"{name} two", interval_ms=0, concurrency=2, description=""),
        ]
        self._allowances = rng.sample(allowances, k=rng.choice([1, 1, 2, 3]))
        self._actions = [*AllowanceAction, *[rng.choice([AllowanceAction.TAKE, AllowanceAction.RESERVE])] * 3]

    async def act(self) -> None:
        action = self._rng.choice(self._actions)
        permit = self._rng.choice("abc")
        refusal = await self._store.use_allowances(
            "ocr", action, self._allowances, permit, self._rng.randrange(3), permit
        )
        self._timeline.mark(job_limits.PERMIT_LEASE_MS if refusal is None else refusal.wait_ms)


async def use_job_limits(store: Pair, timeline: Timeline, rng: Random) -> None:
    for episode in range(3):
        tenants = [_LimitedTenant(f"t{episode}.{number}", store, timeline, rng) for number in range(12)]
        for _ in range(150):
            await gather(*(tenant.act() for tenant in tenants))
            await store.pop_freed_allowances("ocr")
            if rng.random() < 0.1:
                timeline.jump(far_probability=0)
            elif rng.random() < 0.3:
                # The limits' constants are multiples of 500 ms, so these times hit the boundaries of all tenants.
                timeline.advance(500 * rng.choice([1, 1, 1, 2, 2, 4, 7, 20]) - timeline.now_ms % 500)

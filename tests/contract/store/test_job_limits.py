"""Contract tests for `LimitStore.use_allowances`. Redis uses real time, so the rates are far slower than a test."""

from meshq.core.jobs.allowances import Allowance, AllowanceAction, JobLimit, Refusal, find_allowances
from meshq.interfaces import Store
from tests.contract.store.backends import StoreBackend

HOUR_MS = 3_600_000


def allowances_of(tenant: str, rate: str = "", concurrency: int = 0) -> list[Allowance]:
    return find_allowances([JobLimit("", "tenant", rate, concurrency)], b"/", f",tenant={tenant},")


async def take(store: Store, allowances: list[Allowance], permit: str = "") -> Refusal | None:
    return await store.limits.use_allowances("ocr", AllowanceAction.TAKE, allowances, permit)


async def try_use(store: Store, action: str, permit: str = "", depth: int = 0) -> bool:
    allowances = allowances_of("acme", concurrency=1)
    return await store.limits.use_allowances("ocr", AllowanceAction(action), allowances, permit, depth) is None


async def test_rate_is_shared_and_reports_the_wait(stores: StoreBackend) -> None:
    assert await take(await stores.connect(), allowances_of("acme", "1/h")) is None
    other = await stores.connect()
    refusal = await take(other, allowances_of("acme", "1/h"))
    assert refusal is not None
    assert 0.9 * HOUR_MS < refusal.wait_ms <= HOUR_MS
    assert await take(other, allowances_of("globex", "1/h")) is None


async def test_freed_permit_goes_to_a_woken_job_and_not_to_a_new_one(stores: StoreBackend) -> None:
    store = await stores.connect()
    assert [await try_use(store, "take", permit) for permit in "ab"] == [True, False]
    await stores.advance(0.2)  # beyond BRIEF_PERMIT_MS in use_allowances.lua
    await try_use(store, "release", "a")

    assert [len(await store.limits.pop_freed_allowances("ocr")) for _ in range(2)] == [1, 0]
    assert not await try_use(store, "take", "c")
    assert [await try_use(store, "reserve") for _ in range(2)] == [True, False]
    assert [await try_use(store, "take-woken", permit) for permit in "bc"] == [True, False]


async def test_lent_permit_serves_only_deeper_jobs_until_its_owner_resumes(stores: StoreBackend) -> None:
    store = await stores.connect()
    await try_use(store, "take", "parent")
    await try_use(store, "lend", "parent")
    assert not await try_use(store, "take-woken", "other parent")
    assert await try_use(store, "take-woken", "child", depth=1)

    assert not await try_use(store, "resume", "parent")
    await try_use(store, "release", "child")
    assert not await try_use(store, "take-woken", "second child", depth=1)
    assert await try_use(store, "resume", "parent")


async def test_turn_of_an_ordered_job_does_not_keep_a_child_from_a_lent_permit(stores: StoreBackend) -> None:
    store = await stores.connect()
    await try_use(store, "lend", "parent")
    assert not await try_use(store, "take-ordered", "ordered")
    assert await try_use(store, "reserve", depth=1)


async def test_job_that_one_limit_defers_uses_no_other_allowance(stores: StoreBackend) -> None:
    store, rate, concurrency = await stores.connect(), allowances_of("a", "1/h"), allowances_of("a", concurrency=1)
    assert await take(store, concurrency, "a") is None
    refusal = await take(store, rate + concurrency, "b")
    assert refusal is not None
    assert refusal.allowance == concurrency[0].name
    assert await take(store, rate) is None

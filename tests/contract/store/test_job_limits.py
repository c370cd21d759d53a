"""Contract tests for `Store.use_allowances`. Redis uses real time, so the rates are far slower than a test."""

from msgspec.structs import replace

from meshq.core.job_limits import Allowance, AllowanceAction, JobLimit, find_allowances
from meshq.core.protocol.message import Turn
from meshq.interfaces import Store
from tests.contract.store.backends import StoreBackend

HOUR_MS = 3_600_000


def allowances_of(tenant: str, rate: str = "", concurrency: int = 0) -> list[Allowance]:
    return find_allowances([JobLimit("", "tenant", rate, concurrency)], b"/", f",tenant={tenant},")


async def take(store: Store, allowances: list[Allowance], permit: str = "", turn: Turn | None = None) -> Turn | None:
    return await store.use_allowances("ocr", AllowanceAction.TAKE, allowances, permit, turn)


async def test_rate_gives_each_waiting_job_its_own_turn(stores: StoreBackend) -> None:
    a, b, acme = await stores.connect(), await stores.connect(), allowances_of("acme", "1/h")
    assert await take(a, acme) is None

    first, second = await take(b, acme), await take(a, acme)

    assert first is not None
    assert second == replace(first, at_ms=first.at_ms + HOUR_MS)
    assert await take(b, acme, turn=first) == first, "a job that returns early keeps its turn"
    stale = replace(first, at_ms=first.at_ms + 10 * HOUR_MS)
    assert await take(b, acme, turn=stale) == replace(first, at_ms=first.at_ms + 2 * HOUR_MS)
    assert await take(a, allowances_of("globex", "1/h")) is None


async def test_permit_is_exclusive_until_released_and_can_be_restored_beyond_the_limit(stores: StoreBackend) -> None:
    store, acme = await stores.connect(), allowances_of("acme", concurrency=2)
    assert [await take(store, acme, permit) is None for permit in "abc"] == [True, True, False]

    await store.use_allowances("ocr", AllowanceAction.RELEASE, acme, "a")
    assert await take(store, acme, "c") is None
    await store.use_allowances("ocr", AllowanceAction.HOLD, acme, "a")
    await store.use_allowances("ocr", AllowanceAction.RELEASE, acme, "b")
    assert await take(store, acme, "d") is not None
    assert await take(store, allowances_of("acme", concurrency=3), "d") is None
    assert await take(store, allowances_of("acme", concurrency=3), "e") is not None


async def test_job_that_one_limit_defers_uses_no_other_allowance(stores: StoreBackend) -> None:
    store, rate, concurrency = await stores.connect(), allowances_of("a", "1/h"), allowances_of("a", concurrency=1)
    assert await take(store, concurrency, "a") is None
    turn = await take(store, rate + concurrency, "b")
    assert turn is not None
    assert turn.allowance == concurrency[0].name
    assert await take(store, rate) is None

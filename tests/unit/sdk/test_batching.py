"""`batch`: when batches start, and how their items are isolated from each other."""

import asyncio
from contextvars import ContextVar

import pytest

from meshq import batch


@pytest.mark.virtual_time
async def test_batch_starts_when_it_is_full_or_its_oldest_item_has_waited() -> None:
    now = asyncio.get_running_loop().time
    started_at = now()
    batches = []

    @batch(max_size=3, max_wait=10)
    async def negate(items: list[int]) -> list[int]:
        batches.append((round(now() - started_at), items))
        await asyncio.sleep(5)
        return [-item for item in items]

    async def call_at(seconds: int) -> int:
        await asyncio.sleep(seconds)
        return await negate(seconds)

    arrivals = [0, 1, 2, 3, 4, 5, 6, 14, 30]
    assert await asyncio.gather(*map(call_at, arrivals)) == [-item for item in arrivals]
    assert batches == [(2, [0, 1, 2]), (7, [3, 4, 5]), (16, [6, 14]), (40, [30])]


@pytest.mark.parametrize(
    ("error", "expected_type"),
    [
        (KeyError, KeyError),
        (StopIteration, RuntimeError),
        (asyncio.CancelledError, asyncio.CancelledError),
        (None, ValueError),  # the item's result is missing
    ],
)
async def test_invalid_item_fails_only_its_own_call(error: type[BaseException] | None, expected_type: type) -> None:
    @batch(max_size=3)
    def capitalize(texts: list[str]) -> list[str]:
        if error is not None and "" in texts:
            raise error
        return [text.upper() for text in texts if text]

    first, invalid, last = await asyncio.gather(*map(capitalize, ["a", "", "b"]), return_exceptions=True)
    assert (first, type(invalid), last) == ("A", expected_type, "B")


@pytest.mark.virtual_time
async def test_cancelled_calls_do_not_affect_the_others() -> None:
    batches = []

    @batch(max_size=2)
    async def echo(items: list[int]) -> list[int]:
        batches.append(items)
        await asyncio.sleep(5)
        return items

    calls = [asyncio.create_task(echo(item)) for item in range(5)]
    await asyncio.sleep(1)
    calls[0].cancel()  # running
    calls[2].cancel()  # waiting
    assert [await calls[item] for item in (1, 3, 4)] == [1, 3, 4]
    assert batches == [[0, 1], [3, 4]]


def test_batches_run_outside_the_callers_context_on_any_event_loop() -> None:
    tenant = ContextVar("tenant", default="")

    @batch(max_size=1)
    def read_tenant(items: list[int]) -> list[str]:
        return [tenant.get()]

    tenant.set("acme")
    assert [asyncio.run(read_tenant(item)) for item in range(2)] == ["", ""]


def test_batch_runs_with_an_eager_task_factory() -> None:
    @batch(max_size=1)
    async def negate(items: list[int]) -> list[int]:
        return [-item for item in items]

    with asyncio.Runner() as runner:
        runner.get_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
        assert runner.run(asyncio.wait_for(negate(1), timeout=10)) == -1

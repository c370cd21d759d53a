"""Tests the helpers for callbacks and timers."""

import asyncio

import pytest

from meshq.runtime.tasks import TimerGroup, call_logging_errors, run_periodically, run_with_timeout
from tests.support.harness import Harness


def test_call_logging_errors_logs_exception_instead_of_raising(caplog: pytest.LogCaptureFixture) -> None:
    call_logging_errors(int, "not a number")
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [ValueError]


async def test_closed_timer_group_runs_neither_pending_nor_new_callbacks(harness: Harness) -> None:
    timers, called = TimerGroup(), list[str]()
    timers.call_later(1, called.append, "due")
    timers.call_later(3, called.append, "pending")
    await asyncio.sleep(2)

    timers.close()
    timers.call_later(1, called.append, "new")
    await asyncio.sleep(2)

    assert called == ["due"]


async def test_periodic_work_pauses_before_each_call(harness: Harness) -> None:
    now = asyncio.get_running_loop().time
    started_at = now()
    call_times: list[float] = []

    async def work() -> None:
        call_times.append(now() - started_at)
        await asyncio.sleep(3)

    await run_with_timeout(run_periodically(work, 10), 30)

    assert call_times == pytest.approx([10, 23], abs=0.1)


async def test_periodic_work_logs_once_per_outage_and_raises_other_errors(harness: Harness) -> None:
    outcomes = iter([OSError("first"), OSError("repeated"), None, OSError("second"), ValueError("a bug")])
    logged: list[Exception] = []

    def work() -> None:
        if error := next(outcomes):
            raise error

    with pytest.raises(ValueError, match="a bug"):
        await run_periodically(work, 1, outage_errors=(OSError,), log_outage=logged.append)

    assert list(map(str, logged)) == ["first", "second"]

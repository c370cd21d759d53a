"""Tests the helpers for callbacks and timers."""

import asyncio

import pytest

from meshq.runtime.tasks import TimerGroup, call_logging_errors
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

"""Guarded callbacks and timers."""

import asyncio

import pytest

from meshq.tasks import Timers, guarded
from tests.support.harness import Harness


def test_guarded_logs_exception_instead_of_raising_it(caplog: pytest.LogCaptureFixture) -> None:
    guarded(int, "not a number")
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [ValueError]


async def test_closed_timers_run_neither_pending_nor_new_callbacks(harness: Harness) -> None:
    timers, called = Timers(), list[str]()
    timers.later(1, called.append, "due")
    timers.later(3, called.append, "pending")
    await asyncio.sleep(2)

    timers.close()
    timers.later(1, called.append, "new")
    await asyncio.sleep(2)

    assert called == ["due"]

"""Runs each `async def` test on an event loop of its own.

A test runs in virtual time if it uses the `harness` fixture or is marked `virtual_time`. Every other test runs in real
time, on asyncio's event loop unless it is marked `uvloop` or `both_loops`.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import pytest
import uvloop

from meshq.runtime.clock import ManualClock
from tests.support import virtual_time
from tests.support.harness import Harness

AsyncTest = Callable[..., Coroutine[Any, Any, None]]

BOTH_LOOPS = ("uvloop", pytest.param("asyncio", marks=pytest.mark.long))
"""The sidecar runs on uvloop. In the main suite, the harness covers asyncio's own event loop."""
UVLOOP_TIMEOUT_SECONDS = 240
"""pytest-timeout raises from a signal handler, which does not reliably stop uvloop."""


def make_synchronous(item: pytest.Function, patch: pytest.MonkeyPatch) -> None:
    """If the test is a coroutine function, replace it with a function that runs it to completion."""
    if inspect.iscoroutinefunction(item.obj):
        patch.setattr(item, "obj", _wrap(item, item.obj))
        return
    hypothesis = getattr(item.obj, "hypothesis", None)
    if hypothesis and inspect.iscoroutinefunction(hypothesis.inner_test):
        patch.setattr(hypothesis, "inner_test", _wrap(item, hypothesis.inner_test))


def _wrap(item: pytest.Function, test: AsyncTest) -> Callable[..., None]:
    @wraps(test)
    def run_test(*args: Any, **kwargs: Any) -> None:
        _run(item, partial(test, *args, **kwargs))

    return run_test


def _run(item: pytest.Function, test: AsyncTest) -> None:
    fixtures = item.funcargs
    if isinstance(fixtures.get("harness"), Harness):
        fixtures["harness"].run(test)
    elif item.get_closest_marker("virtual_time"):
        virtual_time.run(fixtures.get("clock", ManualClock()), test())
    elif fixtures["loop_name"] == "uvloop":
        uvloop.run(_run_with_timeout(test))
    else:
        asyncio.run(test())


async def _run_with_timeout(test: AsyncTest) -> None:
    async with asyncio.timeout(UVLOOP_TIMEOUT_SECONDS):
        await test()


@contextmanager
def in_thread(run: Callable[[], Any]) -> Iterator[None]:
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    loop = runner.get_loop()
    task = loop.create_task(run())
    thread = threading.Thread(target=lambda: loop.run_until_complete(asyncio.wait({task})))
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        runner.close()

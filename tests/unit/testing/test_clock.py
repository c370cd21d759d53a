"""The virtual clock of a `TestMesh`: it drives the whole event loop, and closing the mesh restores it without leaks."""

import asyncio
import gc
import math
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshq import Mesh, Service, SyncContext
from meshq.testing import MeshStalledError, TestMesh, run
from meshq.testing.virtual_time import PERIODIC_TASK_NAMES
from tests.support.threads import list_leaked_threads


def waiting_service() -> Service:
    orders = Service("orders")

    @orders.post("/wait")
    async def wait(seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "done"

    @orders.post("/in-a-thread")
    def in_a_thread(body: Any) -> Any:
        return body

    return orders


async def test_timers_set_by_test_follow_virtual_clock() -> None:
    fired: list[str] = []
    async with TestMesh() as mesh:
        loop = asyncio.get_running_loop()
        loop.call_later(5, fired.append, "five")
        loop.call_later(3, fired.append, "three")
        loop.call_later(3, lambda: loop.call_later(1, fired.append, "four"))
        await mesh.settle()
        assert fired == []
        await mesh.advance(4.5)
        assert fired == ["three", "four"]
        await mesh.advance(0.5)
        assert fired == ["three", "four", "five"]


async def test_sleep_below_clock_resolution_still_advances_clock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Floating-point addition leaves such a remainder while the monotonic clock is small, for months after a boot."""
    monkeypatch.setattr(asyncio.SelectorEventLoop, "time", lambda _: 1000.0)
    async with TestMesh():
        now = asyncio.get_running_loop().time
        due = math.nextafter(now(), math.inf)
        await asyncio.sleep(due - now())
        assert now() >= due


async def test_timer_does_not_fire_early_after_many_small_advances() -> None:
    async with TestMesh() as mesh:
        fired = asyncio.create_task(asyncio.sleep(1))
        for _ in range(99):
            await mesh.advance(0.01)
        assert not fired.done()
        await mesh.advance(0.01)
        assert fired.done()


async def test_concurrent_clock_advances_run_sequentially() -> None:
    async with TestMesh() as mesh:
        started_at = mesh.now
        await asyncio.gather(mesh.advance(10), mesh.advance(20), mesh.settle())
        assert mesh.now - started_at == pytest.approx(30, abs=0.02)


async def test_cancelling_advance_stops_virtual_clock_at_that_time() -> None:
    async with TestMesh() as mesh:
        started_at = mesh.now
        advancing = asyncio.create_task(mesh.advance(3600))
        asyncio.get_running_loop().call_later(60, advancing.cancel)
        with pytest.raises(asyncio.CancelledError):
            await advancing
        await mesh.settle()
        assert mesh.now - started_at == pytest.approx(60, abs=0.01)
        await mesh.advance(1)
        assert mesh.now - started_at == pytest.approx(61, abs=0.01)


async def test_clock_does_not_advance_while_thread_is_working() -> None:
    go = threading.Event()
    async with TestMesh() as mesh:
        working = asyncio.get_running_loop().run_in_executor(None, go.wait, 60)
        advancing = asyncio.create_task(mesh.advance(3600))
        opener = threading.Timer(0.05, go.set)
        opener.start()
        await advancing
        assert working.done()
        assert working.result() is True
        opener.join()


@pytest.mark.slow
async def test_clock_advances_while_a_handler_thread_waits_for_a_nested_call() -> None:
    shop = Service("shop")

    @shop.post("/buy")
    def buy(ctx: SyncContext) -> str:
        with pytest.raises(TimeoutError):
            ctx.mesh.call("orders", "POST /wait?seconds=9", timeout=2)
        return "too late"

    async with TestMesh() as mesh:
        await mesh.serve(waiting_service())
        await mesh.serve(shop)
        bought = asyncio.create_task(mesh.client("web").call("shop", "POST /buy"))
        await mesh.advance(20)
        assert await bought == "too late"


async def test_sync_handler_can_call_from_its_own_event_loop() -> None:
    shop, own = Service("shop"), Mesh("http://127.0.0.1:9")

    async def wait(seconds: int) -> str:
        return str(await own.call("orders", f"POST /wait?seconds={seconds}", timeout=5))

    async def wait_side_by_side() -> list[str | BaseException]:
        return [*await asyncio.gather(wait(1), wait(2), wait(9), return_exceptions=True)]

    @shop.post("/buy")
    def buy() -> list[str]:
        results = asyncio.run(wait_side_by_side())
        return ["too late" if isinstance(each, TimeoutError) else str(each) for each in results]

    async with TestMesh() as mesh:
        await mesh.serve(waiting_service())
        await mesh.serve(shop)
        mesh.client("shop", mesh=own)
        bought = asyncio.create_task(mesh.client("web").call("shop", "POST /buy"))
        await mesh.advance(20)
        assert await bought == ["done", "done", "too late"]
        assert [each.caller for each in mesh.sent("orders")] == ["shop"] * 3


async def test_waiting_for_a_timer_without_advancing_the_clock_raises_a_stall_error() -> None:
    async def body() -> None:
        async with TestMesh(stall_timeout=0.05) as mesh:
            await mesh.serve(waiting_service())
            # The job outlasts the drain, whose timeout then expires in a cancelled task.
            await mesh.client("web").send("orders", "POST /wait?seconds=50")
            await asyncio.sleep(50)

    with pytest.raises(MeshStalledError, match=r"clock is at \+\d+\.\d+ s, and the next timer is due in \d+\.\d+ s"):
        await body()
    await asyncio.wait_for(asyncio.sleep(0), 1)  # the test's task is no longer cancelled


async def test_result_advances_the_clock_up_to_its_timeout_or_the_stall_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async with TestMesh() as mesh:
        await mesh.serve(waiting_service())
        job = await mesh.client("web").send("orders", "POST /wait?seconds=1", delay=20)
        started_at = mesh.now
        with monkeypatch.context() as patch:
            patch.setattr("meshq.testing.virtual_time.MAX_AUTO_ADVANCE_SECONDS", 5)
            with pytest.raises(TimeoutError):
                await job.result(timeout=10)
            with pytest.raises(MeshStalledError, match="did not finish within 5 s"):
                await mesh.run_with_stall_detection(job.result())
        assert await job.result() == "done"
        assert mesh.now - started_at == pytest.approx(22, abs=1.1)


async def test_result_advances_the_clock_in_the_handler_of_a_call_but_not_of_a_job() -> None:
    shop = Service("shop")

    @shop.post("/buy")
    async def buy() -> str:
        job = await shop.mesh.send("orders", "POST /wait?seconds=2", returns=str)
        return await job.result()

    async with TestMesh(stall_timeout=0.05) as mesh:
        await mesh.serve(waiting_service())
        await mesh.serve(shop)
        assert await mesh.client("web").call("shop", "POST /buy") == "done"
        await mesh.client("web").send("shop", "POST /buy")
        with pytest.raises(MeshStalledError):
            await mesh.run_with_stall_detection(asyncio.sleep(1))


async def test_waiting_with_no_pending_timer_raises_a_stall_error() -> None:
    with pytest.raises(MeshStalledError, match="no timer is pending"):
        async with TestMesh(stall_timeout=0.05):
            await asyncio.Event().wait()


async def test_exception_in_test_body_propagates() -> None:
    async def body() -> None:
        async with TestMesh(stall_timeout=0.05) as mesh:
            await mesh.serve(waiting_service())
            raise KeyError("the body raises")

    with pytest.raises(KeyError):
        await body()


@pytest.mark.uvloop
async def test_uvloop_is_rejected() -> None:
    with pytest.raises(RuntimeError, match="needs asyncio's built-in event loop, not <uvloop"):
        async with TestMesh():
            pass


async def test_periodic_tasks_listed_by_the_virtual_clock_all_exist_in_the_sidecar() -> None:
    """Otherwise, advancing the clock by ten days would run hundreds of thousands of heartbeats."""
    async with TestMesh() as mesh:
        await mesh.serve(waiting_service())
        await mesh.set_route(
            "orders", limits=[{"concurrency": 1}], schedules=[{"name": "a", "cron": "0 0 1 1 *", "path": "/"}]
        )
        await mesh.client("shop").send("orders", "POST /wait?seconds=60")
        await mesh.advance(1)
        results = {task.get_name() for task in asyncio.all_tasks()}
    assert results >= PERIODIC_TASK_NAMES
    assert "serve orders" in results


# --- Cleanup ---


def _succeed() -> None:
    """A test body that succeeds."""


def _raise() -> None:
    raise KeyError("the body raises")


@pytest.mark.slow
@pytest.mark.parametrize("ending", [_succeed, _raise])
def test_closed_mesh_leaks_no_tasks_timers_threads_or_files(
    ending: Callable[[], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    threads = set(threading.enumerate())
    orders = waiting_service()
    own = orders.mesh.url

    async def body() -> None:
        async with TestMesh() as mesh:
            await mesh.serve(orders)
            web = mesh.client("web")
            assert await web.call("orders", "POST /in-a-thread?body=x") == "x"
            calls = [asyncio.create_task(web.call("orders", f"POST /wait?seconds={n}")) for n in (1, 600)]
            await web.send("orders", "POST /wait?seconds=1", delay=3600)
            mesh.fail("orders")
            await mesh.advance(2)
            assert [each.done() for each in calls] == [True, False]
            for each in calls:
                each.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
            ending()

    async def test() -> None:
        loop: Any = asyncio.get_running_loop()
        before = time.monotonic()
        try:
            await body()
        except KeyError:
            assert ending is _raise
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert [each for each in loop._scheduled if not each.cancelled()] == []
        assert {"time", "call_at", "run_in_executor", "create_connection"}.isdisjoint(vars(loop))
        assert before <= loop.time() <= time.monotonic()
        assert len(loop._selector.get_map()) == 1, "only the loop's own pipe"

    run(test)()
    for thread in list_leaked_threads(threads):
        thread.join(60)
    assert list_leaked_threads(threads) == []
    assert list(tmp_path.iterdir()) == []
    gc.collect()
    assert orders.mesh.url == own


@pytest.mark.slow
def test_mesh_for_testing_listens_on_no_port() -> None:
    """So a TestMesh can run next to a real sidecar, and many can run concurrently."""
    script = (
        "import socket\n"
        "from meshq.testing import SyncTestMesh\n"
        "real = socket.socket.listen\n"
        "def listen(*_): raise SystemExit('a port was opened')\n"
        "socket.socket.listen = listen\n"
        "with SyncTestMesh() as mesh:\n"
        "    assert mesh.client('web').services() is not None\n"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", script], check=True, timeout=60)


@pytest.mark.slow
def test_import_without_testing_extra_names_package_to_install() -> None:
    script = (
        "import sys\n"
        "sys.modules['httptools'] = None\n"
        "import meshq.testing\n"
        "try:\n"
        "    from meshq.testing import TestMesh\n"
        "except ImportError as error:\n"
        "    assert \"pip install '.[testing]'\" in str(error), error\n"
        "    assert 'httptools' in str(error), error\n"
        "else:\n"
        "    raise SystemExit('it was imported')\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)

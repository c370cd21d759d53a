"""The SDK in processes that fork, exit or have their own threads. No test here needs a sidecar."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator

import pytest

from meshq.sdk.transport import loop_thread
from meshq.sdk.transport.loop_thread import LoopThread, cancel_and_wait

EXIT_SCRIPT = """
from meshq.sdk.transport.loop_thread import LoopThread
thread = LoopThread()
async def one(): return 1
def steps():
    try:
        yield thread.run(one)
    finally:
        thread.run(one)  # Python runs this when it has frozen the thread
left = steps()
print(next(left))
"""

FORK_SCRIPT = """
import os, socket, types, warnings
from meshq import Mesh
warnings.simplefilter("ignore", DeprecationWarning)
mesh, (ours, _) = Mesh(), socket.socketpair()
async def use():
    mesh.transport._connection = types.SimpleNamespace(descriptors=[ours.fileno()], is_usable=False)
    if (child := os.fork()) == 0:
        # Before the program can give its number to a file of its own.
        assert os.fstat(ours.fileno()).st_rdev == os.stat(os.devnull).st_rdev
        os._exit(0)
    print(os.waitpid(child, 0)[1])
    mesh._transports.clear()
import asyncio
asyncio.run(use())
"""

SERVICE_SCRIPT = """
import asyncio, multiprocessing, os, signal, sys, threading, time, warnings
from contextlib import asynccontextmanager
from meshq import Service
warnings.simplefilter("ignore", DeprecationWarning)

@asynccontextmanager
async def lifespan(app):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
    child.start()
    child.terminate()  # it took too long
    await asyncio.to_thread(child.join)
    print(child.exitcode == -signal.SIGTERM, asyncio.current_task().cancelling(), flush=True)
    os._exit(0)
    yield

service = Service("orders", lifespan=lifespan)
if sys.argv[1] == "in a thread":
    thread = threading.Thread(target=service.run)
    thread.start()
    thread.join()
else:
    service.run()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "argument", "expected"),
    [
        (EXIT_SCRIPT, "", "1"),
        (FORK_SCRIPT, "", "0"),
        (SERVICE_SCRIPT, "", "True 0"),
        (SERVICE_SCRIPT, "in a thread", "True 0"),
    ],
    ids=["it ends", "it forks", "a child of a service is ended", "a service in a thread"],
)
def test_sdk_works_at_process_exit_after_fork_and_in_non_main_thread(
    program: str, argument: str, expected: str
) -> None:
    command = [sys.executable, "-c", program, argument]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout.strip()) == (0, expected), done.stderr


def test_unclosed_loop_thread_stops_when_garbage_collected() -> None:
    async def waits() -> AsyncGenerator[None]:
        try:
            yield
        finally:
            closed.set()

    async def connect() -> AsyncGenerator[None]:
        connection = waits()
        await anext(connection)
        return connection

    closed = threading.Event()
    thread = LoopThread()
    connection = thread.run(connect)
    ended = thread._thread_exited
    assert ended is not None
    del thread
    assert ended.wait(60)
    assert closed.is_set(), connection


async def test_task_that_blocks_in_cleanup_is_cancelled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_thread, "CANCEL_INTERVAL_SECONDS", 0.01)

    begun = asyncio.Event()

    async def stuck() -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.Event().wait()

    task = asyncio.create_task(stuck())
    await begun.wait()
    await cancel_and_wait(task)
    assert task.cancelled()

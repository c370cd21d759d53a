"""An event loop in a thread of its own, for code that blocks.

Three cases need care. A forked process inherits the objects but not the thread, so it starts another. At exit, Python
freezes the thread before the last finalisers run, so they must not wait for it. And if gevent has replaced threads by
greenlets, a loop in one would seem to run in all of them, so the loop gets a real thread.
"""

import asyncio
import atexit
import os
import sys
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextvars import Context, copy_context
from types import SimpleNamespace
from typing import Any, TypeVar
from weakref import WeakSet, finalize

from meshq.sdk.errors import mesh_closed_error

T = TypeVar("T")

THREAD_TASK_PREFIX = "for thread "
"""Followed by a thread's id, the name of a task that this thread waits for."""
FOREVER_SECONDS = 10.0**6
"""Seconds, in place of no timeout: gevent takes an endless wait for a deadlock if no other greenlet is left."""
CANCEL_TIMEOUT_SECONDS = 5.0
"""Seconds that an interrupted call has to clean up."""


def get_running_loop_or_none() -> AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class LoopThread:
    """An event loop in a daemon thread that starts on first use; or the given `loop`, which is already running."""

    def __init__(self, loop: AbstractEventLoop | None = None) -> None:
        self._reset(loop)
        _loop_threads.add(self)

    def _reset(self, loop: AbstractEventLoop | None) -> None:
        self._lock = threading.Lock()
        """Held to submit work and to take the loop away, so that nothing is submitted to a stopped loop."""
        self._loop = loop
        self._thread_exited: threading.Event | None = None

    @property
    def is_running(self) -> bool:
        return self._thread_exited is not None

    def run(self, coroutine_factory: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run the coroutine and return its result. It gets the caller's context variables, so a call from inside a
        handler inherits from the handler's message.

        Raises:
            RuntimeError: called on the loop itself, which would deadlock.
            MeshError: `unavailable`: the loop was stopped meanwhile, or the process is exiting.
        """
        if self._loop is not None and get_running_loop_or_none() is self._loop:
            raise RuntimeError("this blocks, and was called on its own event loop: use a Mesh there, and await")
        if _process.is_exiting:
            raise mesh_closed_error()
        context, name = copy_context(), f"{THREAD_TASK_PREFIX}{threading.get_ident()}"
        finished = threading.Event()

        async def run_in_context() -> T:
            try:
                return await asyncio.get_running_loop().create_task(coroutine_factory(), name=name, context=context)
            finally:
                finished.set()

        with self._lock:
            future = asyncio.run_coroutine_threadsafe(run_in_context(), self._ensure_loop())
        try:
            return future.result(FOREVER_SECONDS)
        except CancelledError:
            raise mesh_closed_error() from None
        except BaseException:
            if not future.done():  # Ctrl-C: the caller has stopped waiting
                future.cancel()
                finished.wait(CANCEL_TIMEOUT_SECONDS)
            raise

    def stop(self) -> None:
        """Calls that are still waiting get MeshError `unavailable`."""
        with self._lock:
            if self._thread_exited is None:
                return
            loop, thread_exited, self._loop, self._thread_exited = self._loop, self._thread_exited, None, None
        assert loop is not None
        self._finalizer.detach()
        _stop_loop(loop)
        thread_exited.wait(FOREVER_SECONDS)

    def _ensure_loop(self) -> AbstractEventLoop:
        if self._loop is None:
            self._thread_exited = threading.Event()
            # The loop would keep the caller's context, which may hold this object and keep it from being collected.
            self._loop = Context().run(_start_loop_thread, self._thread_exited)
            self._finalizer = finalize(self, _stop_loop, self._loop)  # for apps that never close their SyncMesh
            self._finalizer.atexit = False
        return self._loop

    def reset_after_fork(self) -> None:
        """In a forked process: abandon the parent's loop and its tasks. A finalised task would run its cleanup code."""
        if self._loop is not None:
            retain_inherited(self._loop, asyncio.all_tasks(self._loop))
        if self._thread_exited is not None:
            self._finalizer.detach()
        self._reset(None)


def _start_loop_thread(thread_exited: threading.Event) -> AbstractEventLoop:
    """A new event loop, running in a daemon thread, which closes it and sets `ended`."""

    def run() -> None:
        try:
            loop.run_forever()
            loop.close()
        finally:
            thread_exited.set()

    gevent = sys.modules.get("gevent.monkey")
    if gevent is None or not gevent.is_module_patched("threading"):
        loop = asyncio.new_event_loop()
        threading.Thread(target=run, name="meshq", daemon=True).start()
    else:
        loop = asyncio.SelectorEventLoop(gevent.get_original("selectors", "DefaultSelector")())
        gevent.get_original("_thread", "start_new_thread")(run, ())
    return loop


CANCEL_INTERVAL_SECONDS = 1.0
"""Seconds before a cancelled task that is still running is cancelled again."""


async def cancel_and_wait(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel the tasks until they have ended."""
    all_done = asyncio.gather(*tasks, return_exceptions=True)
    while not all_done.done():
        for task in tasks:
            task.cancel()
        await asyncio.wait((all_done,), timeout=CANCEL_INTERVAL_SECONDS)


def _stop_loop(loop: AbstractEventLoop) -> None:
    """Stop a LoopThread's loop, after ending its tasks and closing its connections."""

    async def stop() -> None:
        await cancel_and_wait(*(asyncio.all_tasks() - {asyncio.current_task()}))
        await loop.shutdown_asyncgens()
        loop.stop()

    asyncio.run_coroutine_threadsafe(stop(), loop)


_process = SimpleNamespace(is_exiting=False)
atexit.register(setattr, _process, "is_exiting", True)
_loop_threads: WeakSet[LoopThread] = WeakSet()


def _reset_after_fork() -> None:
    """Runs right after a fork, while no other thread can race with it."""
    for loop_thread in _loop_threads:
        loop_thread.reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)
_inherited_objects: list[object] = []
"""Never finalised: their destructors would remove descriptors from an epoll that is shared with the parent."""


def retain_inherited(*objects: object) -> None:
    """Keep objects that were inherited from the parent process from being finalised."""
    _inherited_objects.append(objects)

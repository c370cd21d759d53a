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

from meshq.sdk.errors import closed

T = TypeVar("T")

FOR_THREAD = "for thread "
"""Followed by a thread's id, the name of a task that this thread waits for."""
EVER = 10.0**6
"""Seconds, in place of no timeout: gevent takes an endless wait for a deadlock if no other greenlet is left."""
UNWIND = 5.0
"""Seconds that an interrupted call has to clean up."""


def running_loop() -> AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class LoopThread:
    """An event loop in a daemon thread that starts on first use; or the given `loop`, which is already running."""

    def __init__(self, loop: AbstractEventLoop | None = None) -> None:
        self._begin(loop)
        _all.add(self)

    def _begin(self, loop: AbstractEventLoop | None) -> None:
        self._lock = threading.Lock()
        """Held to submit work and to take the loop away, so that nothing is submitted to a stopped loop."""
        self._loop = loop
        self._ended: threading.Event | None = None

    @property
    def running(self) -> bool:
        return self._ended is not None

    def run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run the coroutine and return its result. It gets the caller's context variables, so a call from inside a
        handler inherits from the handler's message.

        Raises:
            RuntimeError: called on the loop itself, which would deadlock.
            MeshError: `unavailable`: the loop was stopped meanwhile, or the process is exiting.
        """
        if self._loop is not None and running_loop() is self._loop:
            raise RuntimeError("this blocks, and was called on its own event loop: use a Mesh there, and await")
        if _process.ends:
            raise closed()
        context, name = copy_context(), f"{FOR_THREAD}{threading.get_ident()}"
        ended = threading.Event()

        async def within() -> T:
            try:
                return await asyncio.get_running_loop().create_task(make(), name=name, context=context)
            finally:
                ended.set()

        with self._lock:
            future = asyncio.run_coroutine_threadsafe(within(), self._started())
        try:
            return future.result(EVER)
        except CancelledError:
            raise closed() from None
        except BaseException:
            if not future.done():  # Ctrl-C: the caller has stopped waiting
                future.cancel()
                ended.wait(UNWIND)
            raise

    def stop(self) -> None:
        """Calls that are still waiting get MeshError `unavailable`."""
        with self._lock:
            if self._ended is None:
                return
            loop, ended, self._loop, self._ended = self._loop, self._ended, None, None
        assert loop is not None
        self._forgotten.detach()
        _end(loop)
        ended.wait(EVER)

    def _started(self) -> AbstractEventLoop:
        if self._loop is None:
            self._ended = threading.Event()
            # The loop would keep the caller's context, which may hold this object and keep it from being collected.
            self._loop = Context().run(_in_a_thread, self._ended)
            self._forgotten = finalize(self, _end, self._loop)  # for apps that never close their SyncMesh
            self._forgotten.atexit = False
        return self._loop

    def begin_anew(self) -> None:
        """In a forked process: abandon the parent's loop and its tasks. A finalised task would run its cleanup code."""
        if self._loop is not None:
            keep_inherited(self._loop, asyncio.all_tasks(self._loop))
        if self._ended is not None:
            self._forgotten.detach()
        self._begin(None)


def _in_a_thread(ended: threading.Event) -> AbstractEventLoop:
    """A new event loop, running in a daemon thread, which closes it and sets `ended`."""

    def run() -> None:
        try:
            loop.run_forever()
            loop.close()
        finally:
            ended.set()

    gevent = sys.modules.get("gevent.monkey")
    if gevent is None or not gevent.is_module_patched("threading"):
        loop = asyncio.new_event_loop()
        threading.Thread(target=run, name="meshq", daemon=True).start()
    else:
        loop = asyncio.SelectorEventLoop(gevent.get_original("selectors", "DefaultSelector")())
        gevent.get_original("_thread", "start_new_thread")(run, ())
    return loop


CANCEL_AGAIN = 1.0
"""Seconds before a cancelled task that is still running is cancelled again."""


async def end_tasks(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel the tasks until they have ended."""
    ended = asyncio.gather(*tasks, return_exceptions=True)
    while not ended.done():
        for task in tasks:
            task.cancel()
        await asyncio.wait((ended,), timeout=CANCEL_AGAIN)


def _end(loop: AbstractEventLoop) -> None:
    """Stop a LoopThread's loop, after ending its tasks and closing its connections."""

    async def stop() -> None:
        await end_tasks(*(asyncio.all_tasks() - {asyncio.current_task()}))
        await loop.shutdown_asyncgens()
        loop.stop()

    asyncio.run_coroutine_threadsafe(stop(), loop)


_process = SimpleNamespace(ends=False)
atexit.register(setattr, _process, "ends", True)
_all: WeakSet[LoopThread] = WeakSet()


def _begin_anew() -> None:
    """Runs right after a fork, while no other thread can race with it."""
    for each in _all:
        each.begin_anew()


os.register_at_fork(after_in_child=_begin_anew)
_kept: list[object] = []
"""Never finalised: their destructors would remove descriptors from an epoll that is shared with the parent."""


def keep_inherited(*things: object) -> None:
    """Keep objects that were inherited from the parent process from being finalised."""
    _kept.append(things)

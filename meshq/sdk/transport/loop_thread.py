"""Runs an event loop in a background thread, so that blocking code can use the asyncio client.

Three cases need care:

- A forked process inherits the objects but not the thread, so it starts a new thread.
- At exit, Python freezes the thread before the last finalisers run, so they must not wait for it.
- If gevent has replaced threads with greenlets, a loop in one greenlet would appear to be running in all of them, so
  the loop gets a native thread. Its blocking work returns to the app's thread (see `_GeventLoop`).
"""

import asyncio
import atexit
import os
import sys
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextvars import Context, copy_context
from typing import Any
from weakref import WeakSet, finalize

from meshq.sdk.errors import mesh_closed_error

THREAD_TASK_PREFIX = "for thread "
"""Name prefix of an asyncio task whose result a blocked thread is waiting for. The thread ID follows the prefix.

`TestMesh` uses the prefix to count the threads that are waiting for the mesh.
"""
UNLIMITED_WAIT_SECONDS = 10.0**6
"""A very long timeout that is used instead of none.

gevent reports a wait without a timeout as a deadlock if no other greenlet is left.
"""
CANCEL_TIMEOUT_SECONDS = 5.0
"""How long a thread that was interrupted by Ctrl-C waits for its cancelled call to clean up."""


def get_running_loop_or_none() -> AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class LoopThread:
    """Runs coroutines on an event loop in another thread, and blocks for their results.

    Args:
        loop: An event loop that is already running. Default: a new loop in a daemon thread, started on first use.
    """

    def __init__(self, loop: AbstractEventLoop | None = None) -> None:
        self._reset(loop)
        _loop_threads.add(self)

    def _reset(self, loop: AbstractEventLoop | None) -> None:
        self._lock = threading.Lock()
        """Held while submitting work and while detaching the loop, so that nothing is submitted to a stopped loop."""
        self._loop = loop
        self._thread_exited: threading.Event | None = None
        """Set by this object's thread when it exits. None if no thread is started, or the loop was passed in."""

    @property
    def is_running(self) -> bool:
        """Whether this object has started its own thread and not stopped it yet."""
        return self._thread_exited is not None

    def run[T](self, coroutine_factory: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the loop, and block until it returns its result.

        The coroutine gets a copy of the caller's context variables, so a call from a handler inherits from the
        handler's message.

        Raises:
            RuntimeError: This was called on the loop itself, which would deadlock.
            MeshError: The loop was stopped during the call, or the process is exiting (`unavailable`).
        """
        if self._loop is not None and get_running_loop_or_none() is self._loop:
            raise RuntimeError("a blocking SyncMesh method was called on its own event loop: await a Mesh instead")
        if _process_state.is_exiting:
            raise mesh_closed_error()
        context = copy_context()
        name = f"{THREAD_TASK_PREFIX}{threading.get_ident()}"
        finished_event = threading.Event()

        async def run_in_context() -> T:
            try:
                return await asyncio.get_running_loop().create_task(coroutine_factory(), name=name, context=context)
            finally:
                finished_event.set()

        with self._lock:
            future = asyncio.run_coroutine_threadsafe(run_in_context(), self._ensure_loop())
        try:
            return future.result(UNLIMITED_WAIT_SECONDS)
        except CancelledError:
            raise mesh_closed_error() from None
        except BaseException:
            if not future.done():  # Ctrl-C: the caller has stopped waiting
                future.cancel()
                finished_event.wait(CANCEL_TIMEOUT_SECONDS)
            raise

    def stop(self) -> None:
        """Stop the loop and its thread. Pending calls fail with `MeshError` (`unavailable`)."""
        with self._lock:
            if self._thread_exited is None:
                return
            loop = self._loop
            thread_exited = self._thread_exited
            self._loop = None
            self._thread_exited = None
        assert loop is not None
        self._finalizer.detach()
        _stop_loop(loop)
        thread_exited.wait(UNLIMITED_WAIT_SECONDS)

    def _ensure_loop(self) -> AbstractEventLoop:
        if self._loop is None:
            self._thread_exited = threading.Event()
            # Use an empty context. The loop would retain the caller's, which may reference this object and prevent its
            # garbage collection.
            self._loop = Context().run(_start_loop_thread, self._thread_exited)
            self._finalizer = finalize(self, _stop_loop, self._loop)  # for apps that never close their SyncMesh
            self._finalizer.atexit = False
        return self._loop

    def reset_after_fork(self) -> None:
        """In a forked child process, abandon the parent's loop and tasks.

        They are retained, because a garbage-collected task would run its cleanup code.
        """
        if self._loop is not None:
            retain_inherited_objects(self._loop, asyncio.all_tasks(self._loop))
        if self._thread_exited is not None:
            self._finalizer.detach()
        self._reset(loop=None)


class _GeventLoop(asyncio.SelectorEventLoop):
    """An event loop that runs blocking functions in greenlets of the thread that has created it.

    Those functions resolve host names and read request bodies. An executor's threads would be greenlets of the loop's own
    thread, which never yields to them. Native threads could not read from the app's sockets, as a forwarded upload does.
    """

    def __init__(self, selector: Any) -> None:
        super().__init__(selector)
        self._gevent = sys.modules["gevent"]
        self._hub = self._gevent.get_hub()

    def run_in_executor[T](self, executor: Any, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future = Future[T]()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args))
                except BaseException as error:  # noqa: BLE001 - raised in the task that awaits the future
                    future.set_exception(error)

        result = asyncio.wrap_future(future, loop=self)
        self._hub.loop.run_callback_threadsafe(self._gevent.spawn, run)
        return result


def _start_loop_thread(thread_exited: threading.Event) -> AbstractEventLoop:
    """Start and return a new event loop in a daemon thread. The thread sets `thread_exited` when it exits."""

    def run() -> None:
        try:
            loop.run_forever()
            loop.close()
        finally:
            thread_exited.set()

    gevent_monkey = sys.modules.get("gevent.monkey")
    if gevent_monkey is None or not gevent_monkey.is_module_patched("threading"):
        loop = asyncio.new_event_loop()
        threading.Thread(target=run, name="meshq", daemon=True).start()
    else:
        loop = _GeventLoop(gevent_monkey.get_original("selectors", "DefaultSelector")())
        gevent_monkey.get_original("_thread", "start_new_thread")(run, ())
    return loop


CANCEL_INTERVAL_SECONDS = 1.0
"""Delay before a cancelled task that is still running is cancelled again."""


async def cancel_and_wait(*tasks: asyncio.Task[Any]) -> None:
    """Cancel the tasks repeatedly until all of them have finished."""
    all_done = asyncio.gather(*tasks, return_exceptions=True)
    while not all_done.done():
        for task in tasks:
            task.cancel()
        await asyncio.wait((all_done,), timeout=CANCEL_INTERVAL_SECONDS)


def _stop_loop(loop: AbstractEventLoop) -> None:
    """Stop a LoopThread's loop, after ending its tasks and closing its connections."""

    async def stop() -> None:
        other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        await cancel_and_wait(*other_tasks)
        await loop.shutdown_asyncgens()
        loop.stop()

    asyncio.run_coroutine_threadsafe(stop(), loop)


class _ProcessState:
    is_exiting = False

    def on_exit(self) -> None:
        self.is_exiting = True


_process_state = _ProcessState()
atexit.register(_process_state.on_exit)
_loop_threads: WeakSet[LoopThread] = WeakSet()


def _reset_after_fork() -> None:
    """Reset every `LoopThread` immediately after a fork, while no other thread can race with the reset."""
    for loop_thread in _loop_threads:
        loop_thread.reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)
_inherited_objects: list[object] = []
"""Objects inherited from the parent process. They must never be finalised: their destructors would remove file
descriptors from an epoll instance that is shared with the parent.
"""


def retain_inherited_objects(*objects: object) -> None:
    """Keep objects that were inherited from the parent process from being finalised."""
    _inherited_objects.append(objects)

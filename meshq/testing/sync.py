"""`TestMesh` for tests that are not async. It starts no thread: the event loop runs only during a call to the mesh."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, Self, TypeVar

from meshq.sdk.sync import SyncMesh, blocks
from meshq.sdk.transport.loop_thread import FOR_THREAD, LoopThread, running_loop
from meshq.testing.mesh import TestMesh

T = TypeVar("T")

_in_mesh = ContextVar("meshq_in_test_mesh", default=False)
"""True in the tasks of the mesh's event loop, and in the threads that they start."""


class SyncTestMesh:
    """Has the methods of TestMesh (`mesh`); the async ones block here.

    Example:
        with SyncTestMesh() as mesh:
            mesh.serve(orders)
            receipt = mesh.client("shop").call("orders", "POST /create", Order(item="tea"), returns=Receipt)
    """

    __test__ = False
    """Otherwise pytest would take it for a class of tests."""

    def __init__(self, *, patience: float = 10.0) -> None:
        self.mesh = TestMesh(patience=patience)
        self._runner = asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)
        self.fail = self.mesh.fail
        self.break_off = self.mesh.break_off
        self.slow = self.mesh.slow
        self.heal = self.mesh.heal
        self.sent, self.published, self.dead = self.mesh.sent, self.mesh.published, self.mesh.dead
        self.assert_sent = self.mesh.assert_sent
        self.assert_published = self.mesh.assert_published
        self.assert_dead = self.mesh.assert_dead
        self._thread = threading.current_thread()
        self._changed = threading.Condition()
        self._is_running = False
        vars(self.mesh)["keep_running"] = self._keep_running
        self._undo: list[Callable[[], None]] = []

    def __enter__(self) -> Self:
        self._runner.__enter__()
        try:
            self._runner.run(self.mesh.__aenter__())
        except BaseException:
            self._runner.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        try:
            self._runner.run(self.mesh.__aexit__(kind, error, trace))
        finally:
            self._runner.close()
            for undo in self._undo:
                undo()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine on the mesh's event loop, from any thread. Raises StandsStill."""
        if running_loop() is self._runner.get_loop():
            work.close()
            raise RuntimeError("this blocks, and was called on the mesh's own event loop: use a Mesh there, and await")
        name = None if threading.current_thread() is self._thread else f"{FOR_THREAD}{threading.get_ident()}"

        async def in_mesh() -> T:
            _in_mesh.set(True)
            return await asyncio.get_running_loop().create_task(work, name=name)

        future = asyncio.run_coroutine_threadsafe(in_mesh(), self._runner.get_loop())
        try:
            self._keep_running(future)
            return future.result()
        finally:
            future.cancel()

    def _keep_running(self, future: Future[Any]) -> None:
        """Block until `future` is done, and run the event loop whenever no other thread does.

        The test's own thread cannot always run it: with `TestClient`, it waits for a thread that calls the mesh.
        """
        if _in_mesh.get():  # the thread of a handler, which must not make progress between the steps of the test
            return
        future.add_done_callback(lambda _: self._notify())
        with self._changed:
            self._changed.wait_for(lambda: future.done() or not self._is_running)
            if future.done():
                return
            self._is_running = True
        try:
            self._runner.run(self.mesh.watch(_until_done(future)))
        finally:
            self._is_running = False
            self._notify()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self.run(make())

    @property
    def now(self) -> float:
        """As TestMesh.now."""
        return self.mesh.now

    def client(self, name: str, *, mesh: SyncMesh | None = None, settings: Mapping[str, str] | None = None) -> SyncMesh:
        """As TestMesh.client."""
        if mesh is None:
            return SyncMesh.over(self.mesh.client(name, settings=settings), _OfTest(self))
        self._undo.append(mesh.borrow(_OfTest(self)))
        self.mesh.client(name, mesh=mesh.mesh, settings=settings)
        return mesh

    serve = blocks(TestMesh.serve)
    settle = blocks(TestMesh.settle)
    advance = blocks(TestMesh.advance)
    away = blocks(TestMesh.away)
    back = blocks(TestMesh.back)
    broker_away = blocks(TestMesh.broker_away)
    broker_back = blocks(TestMesh.broker_back)


async def _until_done(future: Future[Any]) -> None:
    """Wait for the future, and leave its exception to whoever calls its `result`."""
    done, loop = asyncio.Event(), asyncio.get_running_loop()
    future.add_done_callback(lambda _: loop.call_soon_threadsafe(done.set))
    await done.wait()


class _OfTest(LoopThread):
    """Runs calls on the event loop of the test's mesh, and starts no thread. Its connections end with the mesh."""

    def __init__(self, owner: SyncTestMesh) -> None:
        super().__init__()
        self._owner = owner

    def run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._owner.run(make())

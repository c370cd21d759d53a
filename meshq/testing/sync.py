"""`TestMesh` for tests that are not async. There is no thread: the event loop runs during each call of the test."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Self, TypeVar

from meshq.sdk.sync import SyncMesh, blocks
from meshq.sdk.transport.loop_thread import LoopThread
from meshq.testing.mesh import TestMesh

T = TypeVar("T")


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
        """Run the coroutine on the mesh's event loop. Raises StandsStill."""
        if threading.current_thread() is self._thread:
            return self._runner.run(self.mesh.watch(work))
        return LoopThread(self._runner.get_loop()).run(lambda: work)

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


class _OfTest(LoopThread):
    """Runs calls on the event loop of the test's mesh, and starts no thread. Its connections end with the mesh."""

    def __init__(self, owner: SyncTestMesh) -> None:
        super().__init__()
        self._owner = owner

    def run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._owner.run(make())

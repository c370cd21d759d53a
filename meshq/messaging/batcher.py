"""Combines the items of one event loop iteration, because the servers' cost per message limits throughput."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from meshq.core.traffic.limits import split_into_batches
from meshq.tasks import BackgroundTasks, call_logging_errors, resolve_future

KeyT = TypeVar("KeyT")
ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class Batcher(Generic[KeyT, ItemT]):
    """Collects items by destination, and passes them to `send` at the end of the event loop iteration, in order.

    A batch has at most `max_items` items and, unless it has only one, at most `MAX_BATCH_BYTES` bytes.
    """

    def __init__(self, send: Callable[[KeyT, list[ItemT]], None], max_items: int) -> None:
        self._send = send
        self._max_items = max_items
        self._items: dict[KeyT, list[tuple[ItemT, int]]] = {}

    @property
    def is_empty(self) -> bool:
        return not self._items

    def add(self, destination: KeyT, item: ItemT, size_bytes: int = 0) -> None:
        if not self._items:
            asyncio.get_running_loop().call_soon(self._flush)
        self._items.setdefault(destination, []).append((item, size_bytes))

    def _flush(self) -> None:
        items, self._items = self._items, {}
        for destination, entries in items.items():
            for batch in split_into_batches(entries, lambda entry: entry[1], self._max_items):
                call_logging_errors(self._send, destination, [item for item, _ in batch])


class BatchedOperation(Generic[KeyT, ItemT, ResultT]):
    """A `Batcher` whose callers wait for the result of their batch. Each batch runs as one of `tasks`."""

    def __init__(
        self, run: Callable[[KeyT, list[ItemT]], Awaitable[ResultT]], max_items: int, tasks: BackgroundTasks
    ) -> None:
        self._run = run
        self._tasks = tasks
        self._batcher: Batcher[KeyT, tuple[ItemT, asyncio.Future[ResultT]]] = Batcher(self._start, max_items)

    def submit(self, destination: KeyT, item: ItemT, size_bytes: int = 0) -> asyncio.Future[ResultT]:
        """Add an item. It is left out if the returned future is cancelled before its batch starts."""
        result: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()
        self._batcher.add(destination, (item, result), size_bytes)
        return result

    def _start(self, destination: KeyT, batch: list[tuple[ItemT, asyncio.Future[ResultT]]]) -> None:
        self._tasks.start(self._complete(destination, batch), "send a batch")

    async def _complete(self, destination: KeyT, batch: list[tuple[ItemT, asyncio.Future[ResultT]]]) -> None:
        try:
            if items := [item for item, future in batch if not future.done()]:
                result = await self._run(destination, items)
                for _, future in batch:
                    resolve_future(future, result)
        except Exception as error:  # noqa: BLE001 - it is raised in each caller
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)

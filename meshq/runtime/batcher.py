"""Batches the items of one event loop iteration, because the cost per message or round trip limits throughput.

`Batcher` is for items that are sent and forgotten, and `BatchedOperation` for items whose callers await a result.
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec import Struct

from meshq.core.traffic.message_size import MAX_BATCH_BYTES, split_into_batches
from meshq.runtime.tasks import BackgroundTasks, call_logging_errors, resolve_future


class _Batch[KeyT, ItemT]:
    def __init__(self, destination: KeyT) -> None:
        self.destination = destination
        self.items: list[ItemT] = []
        self.size_bytes = 0


class Batcher[KeyT, ItemT]:
    """Collects items by destination, and passes them to `send` at the end of the event loop iteration, in order.

    A batch has at most `max_items` items and, unless it has only one, at most `MAX_BATCH_BYTES` bytes.

    With `should_linger`, sending is deferred for as long as each iteration adds items, and that function returns True
    for the number of unsent items.
    """

    def __init__(
        self,
        send: Callable[[KeyT, list[ItemT]], None],
        max_items: int,
        should_linger: Callable[[int], bool] | None = None,
    ) -> None:
        self._send = send
        self._max_items = max_items
        self._should_linger = should_linger
        self._batches: dict[_Batch[KeyT, ItemT], None] = {}
        """All unsent batches, as an ordered set."""
        self._open_batches: dict[KeyT, _Batch[KeyT, ItemT]] = {}
        """For each destination, the unsent batch that still accepts items."""
        self._is_scheduled = False

    @property
    def is_empty(self) -> bool:
        """Whether every item has been passed to `send`."""
        return not self._batches

    def add(self, destination: KeyT, item: ItemT, size_bytes: int = 0, max_items: int = 0) -> bool:
        """Add an item, and return whether its batch is now full. A nonzero `max_items` overrides the default."""
        batch = self._open_batches.get(destination)
        if batch is None or batch.size_bytes + size_bytes > MAX_BATCH_BYTES:
            batch = _Batch(destination)
            self._open_batches[destination] = batch
            self._batches[batch] = None
            if not self._is_scheduled:
                self._is_scheduled = True
                asyncio.get_running_loop().call_soon(self._end_iteration)
        batch.items.append(item)
        batch.size_bytes += size_bytes
        if len(batch.items) < (max_items or self._max_items):
            return False
        del self._open_batches[destination]
        return True

    def flush(self, destination: KeyT | None = None) -> None:
        """Send all batches now, or only those for `destination`."""
        for batch in list(self._batches):
            is_selected = destination is None or batch.destination == destination
            if is_selected and batch in self._batches:  # `send` may have flushed it
                del self._batches[batch]
                self._open_batches.pop(batch.destination, None)
                call_logging_errors(self._send, batch.destination, batch.items)

    def _end_iteration(self, previous_count: int = 0) -> None:
        if self._should_linger is not None:
            count = sum([len(batch.items) for batch in self._batches])
            if count > previous_count and self._should_linger(count):
                asyncio.get_running_loop().call_soon(self._end_iteration, count)
                return
        self._is_scheduled = False
        self.flush()


class _Submission[ItemT, ResultT](Struct):
    item: ItemT
    size_bytes: int
    result: asyncio.Future[ResultT]


class BatchedOperation[KeyT, ItemT, ResultT]:
    """Batches items whose callers wait for the result.

    While a destination's batches are in flight, its next items collect. Batches therefore grow with the load, without
    a timer that would delay a single item.
    """

    def __init__(
        self,
        run: Callable[[KeyT, list[ItemT]], Awaitable[ResultT]],
        max_items: int,
        tasks: BackgroundTasks,
    ) -> None:
        self._run = run
        self._tasks = tasks
        self._max_items = max_items
        self._unsent: dict[KeyT, list[_Submission[ItemT, ResultT]]] = {}
        """A destination has an entry, possibly empty, for as long as its `_send_all` task runs."""

    def submit(self, destination: KeyT, item: ItemT, size_bytes: int = 0) -> asyncio.Future[ResultT]:
        """Add an item. It is left out if the returned future is cancelled before its batch starts."""
        result: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()
        if destination not in self._unsent:
            self._unsent[destination] = []
            self._tasks.start(self._send_all(destination), "send batches")
        self._unsent[destination].append(_Submission(item, size_bytes, result))
        return result

    async def _send_all(self, destination: KeyT) -> None:
        while entries := self._unsent[destination]:
            await asyncio.sleep(0)  # the tasks that the submitters have woken can then join this batch
            self._unsent[destination] = []
            batches = split_into_batches(entries, lambda entry: entry.size_bytes, self._max_items)
            sends = [self._complete(destination, batch) for batch in batches]
            entries.clear()  # see `_fail`
            if len(sends) == 1:
                await sends[0]  # saves a task
            else:
                await asyncio.gather(*sends)
        del self._unsent[destination]

    async def _complete(self, destination: KeyT, batch: list[_Submission[ItemT, ResultT]]) -> None:
        items = [entry.item for entry in batch if not entry.result.done()]
        if not items:
            return
        try:
            result = await self._run(destination, items)
        except Exception as error:  # noqa: BLE001 - it is raised in each caller
            _fail(batch, error)
        else:
            for entry in batch:
                resolve_future(entry.result, result)


def _fail[ItemT, ResultT](batch: list[_Submission[ItemT, ResultT]], error: Exception) -> None:
    """Raise `error` in each caller, and empty the batch.

    The error's traceback refers to the frames that hold the batch. Its futures would complete a reference cycle, which
    keeps the callers' messages and their memory reservations alive until the next garbage collection.
    """
    for entry in batch:
        if not entry.result.done():
            entry.result.set_exception(error)
    batch.clear()

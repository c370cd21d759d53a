"""Writes the retry records of ordered messages (see `ordering.retries`), also after a Redis outage.

An idle writer sends a record at once. The records that arrive during that round trip are queued for the next one, as
they would be in the store's client. Here, a later record can still replace them, so an event that starts and ends within
one round trip needs neither its lease nor that lease's deletion.
"""

import asyncio
from collections.abc import Iterable

from msgspec import Struct

from meshq.interfaces import NamedValueStore, StoreUnavailableError
from meshq.runtime.flush_loop import FLUSH_RETRY_SECONDS, FlushLoop
from meshq.runtime.tasks import BackgroundTasks

MAX_UNWRITTEN_RETRY_RECORDS = 1000


class RetryRecordWrite(Struct, frozen=True, kw_only=True):
    """The arguments of `NamedValueStore.put_value`. Empty content deletes the record."""

    name: str
    content: bytes
    ttl_seconds: float


class RetryRecordWriter:
    """Keeps each message's latest retry record in memory until the store has it."""

    def __init__(self, store: NamedValueStore) -> None:
        self._store = store
        self._unwritten: dict[str, RetryRecordWrite] = {}
        self._queued: dict[str, bool] = {}
        """The unwritten records that have not been sent yet, each with whether the store may have an earlier one."""
        self._is_sending = False
        self._tasks = BackgroundTasks()
        self._flush_loop = FlushLoop("store retry records", self._unwritten, self._flush, FLUSH_RETRY_SECONDS)

    async def wait_until_written(self) -> None:
        await self._flush_loop.wait_until_empty()

    async def close(self) -> None:
        await self._tasks.close()
        await self._flush_loop.close()

    def enqueue(self, record: RetryRecordWrite, *, may_exist: bool = True) -> None:
        """Write a record in the background. `may_exist` is False if its message has had no record before."""
        self._queued[record.name] = may_exist or record.name in self._unwritten
        self._unwritten[record.name] = record
        if not self._is_sending:
            self._is_sending = True
            self._tasks.start(self._send_queued(), "send retry records")

    def try_withdraw(self, name: str) -> bool:
        """Drop a message's first record unless it has been sent, and return whether the store therefore has none."""
        if self._queued.get(name, True):
            return False
        del self._queued[name]
        self._unwritten.pop(name, None)
        return True

    async def try_write(self, name: str) -> bool:
        """Send a record now, and return whether the store has it. If not, keep trying in the background."""
        self._queued.pop(name, None)
        record = self._unwritten.get(name)
        if record is None:
            return True
        try:
            await self._store.put_value(name, record.content, record.ttl_seconds)
        except StoreUnavailableError:
            if len(self._unwritten) > MAX_UNWRITTEN_RETRY_RECORDS:
                del self._unwritten[next(iter(self._unwritten))]
            self._flush_loop.wake()
            return False
        except asyncio.CancelledError:
            self._flush_loop.wake()
            raise
        if self._unwritten.get(name) is record:
            del self._unwritten[name]
        return True

    async def _send_queued(self) -> None:
        try:
            while self._queued:
                await self._try_write_all(self._queued)
        finally:
            self._is_sending = False

    async def _flush(self) -> bool:
        return await self._try_write_all(self._unwritten)

    async def _try_write_all(self, names: Iterable[str]) -> bool:
        # Eager tasks reach the store's client in this iteration of the event loop, so that no lease is delayed.
        loop = asyncio.get_running_loop()
        writes = [asyncio.Task(self.try_write(name), loop=loop, eager_start=True) for name in list(names)]
        return all(await asyncio.gather(*writes))

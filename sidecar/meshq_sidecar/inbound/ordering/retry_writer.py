"""Writes the retry records of ordered messages (see `ordering.retries`), also after a Redis outage."""

import asyncio

from msgspec import Struct

from meshq.interfaces import Store, StoreUnavailableError
from meshq.runtime.flush_loop import FLUSH_RETRY_SECONDS, FlushLoop

MAX_UNWRITTEN_RETRY_RECORDS = 1000


class RetryRecordWrite(Struct, frozen=True, kw_only=True):
    """The arguments of `Store.put_value`."""

    name: str
    content: bytes
    ttl_seconds: float


class RetryRecordWriter:
    """Keeps each message's latest retry record in memory until the store has it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unwritten: dict[str, RetryRecordWrite] = {}
        self._flush_loop = FlushLoop("store retry records", self._unwritten, self._flush, FLUSH_RETRY_SECONDS)

    async def wait_until_written(self) -> None:
        await self._flush_loop.wait_until_empty()

    async def close(self) -> None:
        await self._flush_loop.close()

    async def write(self, record: RetryRecordWrite) -> bool:
        """Try once, and return whether that has succeeded. If not, keep trying in the background."""
        self._unwritten[record.name] = record
        is_written = await self._try_write(record.name)
        if not is_written:
            if len(self._unwritten) > MAX_UNWRITTEN_RETRY_RECORDS:
                del self._unwritten[next(iter(self._unwritten))]
            self._flush_loop.wake()
        return is_written

    async def _flush(self) -> bool:
        return all(await asyncio.gather(*[self._try_write(name) for name in self._unwritten]))

    async def _try_write(self, name: str) -> bool:
        record = self._unwritten.get(name)
        if record is None:
            return True
        try:
            await self._store.put_value(name, record.content, record.ttl_seconds)
        except StoreUnavailableError:
            return False
        if self._unwritten.get(name) is record:
            del self._unwritten[name]
        return True

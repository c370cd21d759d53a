"""Writes the checkpoints of ordered messages (see `layers.ordering`), also after a Redis outage."""

import asyncio

from msgspec import Struct

from meshq.interfaces import Store, StoreUnavailableError
from meshq.messaging.flush_loop import FLUSH_RETRY_SECONDS, FlushLoop

MAX_UNWRITTEN_CHECKPOINTS = 1000


class CheckpointWrite(Struct, frozen=True, kw_only=True, tag="checkpoint"):
    """The arguments of `Store.put_checkpoint`."""

    name: str
    content: bytes
    ttl_seconds: float

    async def apply(self, store: Store) -> None:
        await store.put_checkpoint(self.name, self.content, self.ttl_seconds)


class CheckpointWriter:
    """Keeps each message's latest checkpoint in `unwritten` until the store has it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.unwritten: dict[str, CheckpointWrite] = {}
        self._flush_loop = FlushLoop("store checkpoints", self.unwritten, self._flush, FLUSH_RETRY_SECONDS)

    async def close(self) -> None:
        await self._flush_loop.close()

    async def write(self, checkpoint: CheckpointWrite) -> None:
        """Try once, and continue in the background if the store is unavailable."""
        self.unwritten[checkpoint.name] = checkpoint
        if not await self._try_write(checkpoint.name):
            if len(self.unwritten) > MAX_UNWRITTEN_CHECKPOINTS:
                del self.unwritten[next(iter(self.unwritten))]
            self._flush_loop.wake()

    async def _flush(self) -> bool:
        return all(await asyncio.gather(*[self._try_write(name) for name in self.unwritten]))

    async def _try_write(self, name: str) -> bool:
        checkpoint = self.unwritten.get(name)
        if checkpoint is None:
            return True
        try:
            await checkpoint.apply(self._store)
        except StoreUnavailableError:
            return False
        if self.unwritten.get(name) is checkpoint:
            del self.unwritten[name]
        return True

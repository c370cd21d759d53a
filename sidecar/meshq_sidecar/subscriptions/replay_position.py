"""Keeps the position of a stream replay, even if Redis loses its data.

A replay copies past events from a stream into a subscription's queue. If Redis forgot after 900,000 events how far the
replay had got, the app would receive them all again. So every instance keeps a copy of the position in memory and, if
it has a cache, on disk. The *leader*, which has the replay's lease and copies the events, writes back what Redis loses.

The position consists of four integers, each under its own key: the next offset to copy, the replay's start time, a
checksum of its configured start, and a fingerprint of the last copied event.
"""

import asyncio
import logging
from typing import Protocol

from meshq.core.subscriptions.replay_spec import ReplaySpec
from meshq.interfaces import NamedValueStore

logger = logging.getLogger(__name__)


class OffsetCache(Protocol):
    """Saves offsets for the next start. Both methods block, run in a thread, and never raise."""

    def load_offsets(self, name: str) -> dict[str, int]: ...
    def save_offsets(self, name: str, offsets: dict[str, int]) -> None: ...


class ReplayPosition:
    """This instance's copy of a stream replay's keys in the store. Only the leader may write to the store."""

    def __init__(self, store: NamedValueStore, spec: ReplaySpec, cache: OffsetCache | None) -> None:
        self._store = store
        self._spec = spec
        self._cache = cache
        self._values: dict[str, int] = {}
        self._values_on_disk: dict[str, int] = {}

    def get(self, key: str) -> int | None:
        return self._values.get(key)

    async def put(self, key: str, value: int) -> None:
        self._values[key] = value
        await self._store.put_offset(key, value)

    async def refresh(self, *, was_leader: bool) -> list[str]:
        """Update this copy from the store, and return the keys that the store has lost.

        Suppose that this copy has the offset 900, and the store has 700. If this instance `was_leader`, nobody else has
        written since, so a failover has undone its writes: the offset counts as lost, and 900 stays. Any other instance
        must accept 700, because the leader may have reset the offset for a recreated stream.
        """
        spec = self._spec
        keys = spec.position_keys
        stored = {}
        for key in keys:
            value = await self._store.get_offset(key)
            if value is not None:
                stored[key] = value
        is_same_replay = stored.get(spec.started_at_key) == self.get(spec.started_at_key)
        # With these defaults, the store is not behind if neither side has an offset.
        is_store_behind = stored.get(spec.offset_key, 0) < self._values.get(spec.offset_key, -1)
        if was_leader and is_same_replay and is_store_behind:
            stored.pop(spec.offset_key, None)
            stored.pop(spec.fingerprint_key, None)
        self._values |= stored
        await self.save_to_disk()
        return [key for key in keys if key in self._values and key not in stored]

    async def restore_lost_keys(self) -> None:
        lost_keys = await self.refresh(was_leader=True)
        for key in lost_keys:
            await self.put(key, self._values[key])
            logger.warning("the store lost %s; restored from this process's copy", key)

    async def load_from_disk(self) -> None:
        if self._cache is not None:
            self._values = await asyncio.to_thread(self._cache.load_offsets, self._spec.queue)

    async def save_to_disk(self) -> None:
        if self._cache is not None and self._values != self._values_on_disk:
            self._values_on_disk = dict(self._values)
            await asyncio.to_thread(self._cache.save_offsets, self._spec.queue, self._values_on_disk)

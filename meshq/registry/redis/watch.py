"""Waits for changes to the registry, by blocking on the change log over a dedicated connection.

A sidecar has a `ScopedWatch`, which skips the changes outside its scope. The control plane has a `WholeMeshWatch`,
which reports every new revision, and wakes up in time for each lease sweep.
"""

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress

from meshq.core.registry.instances import Snapshot
from meshq.core.registry.scope import WHOLE_MESH, Scope
from meshq.registry.redis.change_log import MAX_SCOPED_CHANGES, LogEntry
from meshq.registry.redis.leases import LeaseSweeper
from meshq.registry.redis.scripts import UnreadableReplyError
from meshq.registry.redis.snapshot import SnapshotReader, is_in_scope

SKIP_PAUSE_SECONDS = (0.5, 1.1)
"""The range of the pause after changes that were all out of scope. Without it, each change would wake every sidecar."""
BEHIND_PAUSE_SECONDS = (1.0, 5.0)
"""The range of the pause before a sidecar that has fallen behind rereads its scope. All fall behind together."""
READ_PAUSE_FACTOR = 10
"""After a read, a sidecar pauses for this multiple of its duration, so that a busy Redis gets fewer reads."""
MAX_READ_PAUSE_SECONDS = 1.5
MIN_NOTIFY_INTERVAL_SECONDS = 0.1
"""Minimum interval between two notifications of a `WholeMeshWatch`."""
FULL_READ_INTERVAL_SECONDS = 60.0
"""How long a `WholeMeshWatch` reads incrementally, which does not refresh load values and heartbeat times."""


class ScopedWatch:
    """Redis implementation of `interfaces.RegistryWatch`.

    With `skips_changes`, it ignores changes outside its scope and pauses after them, so it can report a change late.
    """

    def __init__(self, reader: SnapshotReader, sweeper: LeaseSweeper, *, skips_changes: bool) -> None:
        self._skips_changes = skips_changes
        self._reader = reader
        self._change_log = sweeper.change_log
        self._scope = Scope()
        self._paused_until = 0.0

    async def snapshot(self, scope: Scope, *, refresh_load: bool = False) -> Snapshot:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        self._scope = scope  # already, so that a concurrent wait skips no change that this read might miss
        snapshot = await self._reader.read(scope, refresh_load=refresh_load)
        self._paused_until = clock() + min(READ_PAUSE_FACTOR * (clock() - started_at), MAX_READ_PAUSE_SECONDS)
        return snapshot

    async def wait_for_change(self, timeout: float) -> bool:
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        while True:
            await asyncio.sleep(max(0.0, self._paused_until - clock()))
            cursor = self._reader.cursor
            try:
                entries = await self._change_log.read_entries(cursor.change_id, MAX_SCOPED_CHANGES, deadline - clock())
            except UnreadableReplyError:  # an oversized entry
                return True
            if entries and not self._skips_changes:
                return True
            if len(entries) == MAX_SCOPED_CHANGES:
                await asyncio.sleep(random.uniform(*BEHIND_PAUSE_SECONDS))
                return True
            if entries:
                # A gap means that the log was trimmed, or that Redis has lost entries.
                if entries[0].previous_id != cursor.change_id or self._affect_scope(entries):
                    return True
                if self._reader.cursor is cursor:
                    self._reader.cursor = cursor._replace(change_id=entries[-1].id)
                self._paused_until = clock() + random.uniform(*SKIP_PAUSE_SECONDS)
            if clock() >= deadline:  # a silent log may also be one that Redis has lost
                return not entries and await self._change_log.get_latest_cursor() != cursor

    def _affect_scope(self, entries: Sequence[LogEntry]) -> bool:
        """An entry without subjects concerns the whole mesh, like a new epoch."""
        return any(
            not entry.subjects or any(is_in_scope(subject, self._scope) for subject in entry.subjects)
            for entry in entries
        )


class WholeMeshWatch:
    """Implements `Registry.snapshot` and `Registry.wait_for_change`. The read after a reported change is incremental."""

    def __init__(self, reader: SnapshotReader, sweeper: LeaseSweeper) -> None:
        self._reader = reader
        self._sweeper = sweeper
        self._has_reported_change = False
        self._full_read_due_at = 0.0
        self._next_notify_at = 0.0

    async def snapshot(self) -> Snapshot:
        now = asyncio.get_running_loop().time()
        is_full_read = not self._has_reported_change or now >= self._full_read_due_at
        snapshot = await self._reader.read(WHOLE_MESH, refresh_load=is_full_read)
        self._has_reported_change = False
        if is_full_read:
            self._full_read_due_at = now + FULL_READ_INTERVAL_SECONDS
        return snapshot

    async def wait_for_change(self, revision: int, timeout: float) -> int:
        """Wait until the revision differs or the epoch changes (data loss), or for `timeout`. Return the revision."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        state = await self._sweeper.read_changes()
        while state.revision == revision and self._reader.cursor.epoch in ("", state.epoch):
            seconds = deadline - clock()
            if seconds <= 0:
                return revision
            if state.next_sweep_in_ms is not None:
                seconds = min(seconds, state.next_sweep_in_ms / 1000)
            with suppress(UnreadableReplyError):  # an oversized entry also signals a change
                await self._sweeper.change_log.read_entries(state.change_id, max_entries=1, timeout=seconds)
            state = await self._sweeper.read_changes()
        await asyncio.sleep(max(0.0, min(self._next_notify_at, deadline) - clock()))
        self._has_reported_change = True
        self._next_notify_at = clock() + MIN_NOTIFY_INTERVAL_SECONDS
        return state.revision

"""Follows the registry's picture of the mesh. While the registry is away, the last picture is used, marked as stale;
before the registry's first answer, the picture from the disk."""

import asyncio
import logging
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.core.registry.recovery import RETURN_WITHIN, Continued
from meshq.core.registry.snapshot_codec import KeptPicture
from meshq.interfaces import Clock, Registry
from meshq.registry_restore import Restoring
from meshq.tasks import guarded
from meshq_sidecar.membership.throttle import Bucket, fault_of

logger = logging.getLogger(__name__)

AWAY_FIRST, AWAY_MOST = 0.5, 4.0
"""Seconds until an absent registry is asked again: doubled each time, and spread by 50 % either way."""
WAIT_FOR_CHANGE = 5.0
SNAPSHOT_EVERY = 60.0
"""Seconds after which the whole picture is taken again, even without news of a change."""
SNAPSHOTS_A_SECOND, SNAPSHOTS_AT_ONCE = 4.0, 2
"""Limits for a mesh that changes fast. The first two changes after a quiet time are seen at once."""
SAVE_EVERY = 5.0
"""The least number of seconds between two writes of the picture to the disk."""


class OnDisk(Protocol):
    """Keeps the picture for the next start. Both methods do I/O, in a thread, and never raise."""

    def load(self) -> KeptPicture | None: ...
    def save(self, picture: Snapshot, saved_ms: int) -> None: ...


class FollowedPicture:
    """`follow` and `keep` run until cancelled; `keep` does nothing without a disk. `own`: the service whose route
    policy is sent again to a registry that lost it."""

    def __init__(self, registry: Registry, clock: Clock, disk: OnDisk | None, own: str) -> None:
        self.picture: Snapshot = EMPTY
        self.fault = "no connection to the registry yet"
        """Why the picture may be old; "" when it is not."""
        self.from_disk = False
        self.asked = asyncio.Event()
        """Set once the registry has answered, or has failed to and the disk was read."""
        self._registry = registry
        self._clock = clock
        self._disk = disk
        self._own = own
        self._kept: KeptPicture | None = None
        """The picture that was on the disk at the start."""
        self._confirmed = 0.0
        """When the registry last confirmed this picture, by the monotonic clock."""
        self._bucket = Bucket(SNAPSHOTS_A_SECOND, SNAPSHOTS_AT_ONCE)
        self._continued = Continued()
        self._restoring = Restoring(registry)
        self._callbacks: list[Callable[[Snapshot], None]] = []
        self._unsaved: Snapshot | None = None
        self._to_save = asyncio.Event()

    @property
    def pictured(self) -> bool:
        return self.picture is not EMPTY

    @property
    def age(self) -> float:
        """Seconds since the registry confirmed this picture."""
        return self._clock.monotonic() - self._confirmed

    def on_change(self, callback: Callable[[Snapshot], None]) -> None:
        """Call back with every new picture, also with one that only became stale."""
        self._callbacks.append(callback)

    async def follow(self) -> None:
        if self._disk is not None and (kept := await asyncio.to_thread(self._disk.load)) is not None:
            self._kept = kept
            self._continued.remember(kept.picture)
        wait = AWAY_FIRST
        while True:
            try:
                await asyncio.sleep(self._bucket.take(self._clock.monotonic()))
                self._see(await self._registry.snapshot())
                self.asked.set()
                wait = AWAY_FIRST
                await self._restoring.put_back({n: lost for n, lost in self._continued.lost.items() if n == self._own})
                await self._wait_for_change()
            except Exception as error:  # noqa: BLE001 - no error may stop following the registry
                self._say(fault_of(error, self.fault))
                self._do_without()
                self.asked.set()
                await asyncio.sleep(wait * random.uniform(0.5, 1.5))
                wait = min(2 * wait, AWAY_MOST)

    async def keep(self) -> None:
        while self._disk is not None:
            await self._to_save.wait()
            await self.save()
            await asyncio.sleep(SAVE_EVERY)

    async def save(self) -> None:
        """Write the last picture, unless it is on the disk already."""
        picture, self._unsaved = self._unsaved, None
        self._to_save.clear()
        if self._disk is not None and picture is not None:
            await asyncio.to_thread(self._disk.save, picture, self._clock.mesh_ms())

    def _see(self, seen: Snapshot) -> None:
        now = self._clock.monotonic()
        if self._continued.see(seen, now):
            logger.warning(
                "the registry lost data; the sidecar keeps the lost instances for %g s, so that they can register again",
                RETURN_WITHIN,
            )
        self._confirmed = now
        self.from_disk = False
        self._become(self._continued.picture)
        self._say("")
        if not self._continued.returning:
            self._unsaved = self.picture
            self._to_save.set()

    async def _wait_for_change(self) -> None:
        now = self._clock.monotonic
        until = min(now() + SNAPSHOT_EVERY * random.uniform(0.8, 1.2), self._continued.return_until)
        while (left := until - now()) > 0:
            revision = await self._registry.changed(self.picture.revision, min(WAIT_FOR_CHANGE, left))
            if revision != self.picture.revision:
                return
            self._confirmed = now()

    def _do_without(self) -> None:
        if self.pictured:
            if not self.picture.stale:
                self._become(replace(self.picture, stale=True))
        elif self._kept is not None:
            aged = max(0.0, (self._clock.mesh_ms() - self._kept.saved_ms) / 1000)
            logger.warning("using the state of the mesh of %.0f s ago, from the disk", aged)
            self._confirmed = self._clock.monotonic() - aged
            self.from_disk = True
            self._continued.picture = self._kept.picture
            self._become(self._kept.picture)

    def _become(self, picture: Snapshot) -> None:
        self.picture = picture
        for callback in self._callbacks:
            guarded(callback, picture)

    def _say(self, fault: str) -> None:
        if fault and fault != self.fault:
            logger.warning("%s; using the last known state of the mesh", fault)
        elif self.fault and not fault:
            logger.info("the registry answers; it knows %d services", len(self.picture.services))
        self.fault = fault

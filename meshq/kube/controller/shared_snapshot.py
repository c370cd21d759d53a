"""The registry snapshot that all reconcilers share."""

import asyncio
from collections.abc import Callable

from meshq.core.registry.instances import Snapshot
from meshq.core.registry.scope import WHOLE_MESH
from meshq.interfaces import Registry, RegistryUnavailableError

LONG_POLL_TIMEOUT_SECONDS = 10.0
MIN_NOTIFY_INTERVAL_SECONDS = 2.0
"""A large mesh changes many times a second, and each notification makes the reconcilers examine all of it."""


class SharedSnapshot:
    """Reads the whole mesh once, and afterwards only its changes."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self._watch = registry.open_watch()
        self._lock = asyncio.Lock()

    async def read(self) -> Snapshot:
        """Return a snapshot that includes all earlier writes. Raises `RegistryUnavailableError`."""
        async with self._lock:
            return await self._watch.snapshot(WHOLE_MESH)

    async def run(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever the registry has changed, lost its data or recovered, until cancelled."""
        notified_version = None
        while True:
            try:
                snapshot = await self.read()
                version = (snapshot.epoch, snapshot.revision)
                if version != notified_version:
                    notified_version = version
                    on_change()
                await asyncio.sleep(MIN_NOTIFY_INTERVAL_SECONDS)
                # The watch's own wait would miss a change that one reconciler has already read.
                await self.registry.wait_for_change(snapshot.revision, LONG_POLL_TIMEOUT_SECONDS)
            except RegistryUnavailableError:  # a reconciler that needs the registry logs this
                notified_version = None
                await asyncio.sleep(MIN_NOTIFY_INTERVAL_SECONDS)

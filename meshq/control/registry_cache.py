"""The state of the registry for the control API, now or at its next change. While the registry is away, its last state
is used, marked as stale."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from meshq.control.errors import UnavailableError
from meshq.core.errors import Code, problem_error
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.recovery import SnapshotRecovery
from meshq.interfaces import Registry, RegistryUnavailableError
from meshq.registry_restore import RegistryRestorer
from meshq.tasks import BackgroundTasks

POLL_INTERVAL_SECONDS = 5.0
"""The length of one long poll for a change, and the interval of the background reads."""
RETRY_INTERVAL_SECONDS = 1.0
"""The retry interval while the registry is away."""
MAX_BLOCKING_QUERIES = 1000
"""Clients that may wait for a change at a time. Each holds a connection."""


@contextmanager
def translate_registry_errors() -> Iterator[None]:
    """Turns RegistryUnavailableError into Unreachable. The control API does so for every request, so only code that goes on without
    the registry needs a block of its own."""
    try:
        yield
    except RegistryUnavailableError as error:
        raise registry_unavailable_error(error) from error


def registry_unavailable_error(error: RegistryUnavailableError) -> UnavailableError:
    return UnavailableError(f"{error}; is it running, and is its URL right?")


class SingleFlight:
    """Concurrent callers share one request to the registry, and its failure. A caller only shares a request that began
    after its own call."""

    def __init__(self, request: Callable[[], Awaitable[None]]) -> None:
        self._request = request
        self._lock = asyncio.Lock()
        self._last_started = self._last_finished = 0
        """The sequence numbers of the last request that began, and of the last one that ended."""
        self._error = ""
        """Why the last request failed; "" if it did not."""

    async def run(self, is_needed: Callable[[], bool]) -> None:
        """Shares a request, or else makes one if `is_needed()` is still true after the wait. Raises RegistryUnavailableError."""
        started_before = self._last_started
        async with self._lock:
            if self._last_finished > started_before:
                if self._error:
                    raise RegistryUnavailableError(self._error)
            elif is_needed():
                self._last_started += 1
                try:
                    await self._request()
                except RegistryUnavailableError as error:
                    self._last_finished, self._error = self._last_started, str(error) or "the registry does not answer"
                    raise
                self._last_finished, self._error = self._last_started, ""  # not reached if the client left meanwhile


class RegistryCache:
    def __init__(self, registry: Registry | None) -> None:
        self._registry = registry
        self.snapshot: Snapshot = EMPTY_SNAPSHOT
        self._changed = asyncio.Event()
        """Set at each change of the revision, and then replaced by a new event."""
        self._blocking_queries = 0
        self._watch_task: asyncio.Task[None] | None = None
        self._snapshot_request = SingleFlight(self._read_snapshot)
        self._recovery = SnapshotRecovery()
        """The pictures that `start_polling` read, and the data that the registry has lost since."""
        self._tasks = BackgroundTasks()

    def start_polling(self) -> None:
        """Read the registry every few seconds, also without a request. A reader with an operator's rights removes
        instances that vanished, and restores data that the registry lost."""
        if self._registry is not None:
            self._tasks.start(self._poll(self._registry), "look after the registry")

    async def _poll(self, registry: Registry) -> None:
        clock = asyncio.get_running_loop().time
        recovery, restorer = self._recovery, RegistryRestorer(registry)
        while True:
            with suppress(UnavailableError):
                snapshot = await self.fetch()
                if not snapshot.stale:
                    recovery.on_snapshot(snapshot, clock())
                    await restorer.restore(recovery.lost_data)
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def close(self) -> None:
        await self._tasks.close()
        if self._registry is not None:
            await self._registry.close()

    @property
    def registry(self) -> Registry:
        """Raises UnavailableError if there is none."""
        if self._registry is None:
            raise UnavailableError("no registry is configured: set MESHQ_REGISTRY_URL")
        return self._registry

    async def fetch(self) -> Snapshot:
        """The present state, or the registry's last answer, marked as stale. Raises UnavailableError."""
        with self._fall_back_to_stale(), translate_registry_errors():
            await self._refresh(None)
        return self.snapshot

    async def fetch_complete(self) -> Snapshot:
        """The present state, for a caller that deletes the queues of services missing from it. Raises UnavailableError, also
        if the registry may have lost services."""
        snapshot, recovery = await self.fetch(), self._recovery
        if snapshot.stale:
            raise UnavailableError("the registry does not answer, so it is unknown which services are gone: try again")
        is_incomplete = recovery.is_recovering or any(lost.majors for lost in recovery.lost_data.values())
        if is_incomplete or recovery.snapshot.epoch not in ("", snapshot.epoch):
            raise UnavailableError(
                "the registry lost data, and may not know every service again yet: try again in a minute"
            )
        return snapshot

    async def fetch_if_changed(self) -> Snapshot:
        """The present state, except for changes that make no new revision (load, last seen). Cheap while the revision
        is unchanged. Never stale. Raises UnavailableError."""
        with translate_registry_errors():
            revision = (
                await self.registry.wait_for_change(self.snapshot.revision, 0) if self._has_fresh_snapshot() else None
            )
            await self._refresh(revision)
        return self.snapshot

    async def wait_for_change(self, index: int, timeout: float) -> Snapshot:
        """The first state that has another revision than `index`, or the present one after `timeout`. It is marked
        stale if the registry does not answer. One task asks the registry for all waiting clients."""
        with self._fall_back_to_stale():
            await self.fetch_if_changed()
        if self.snapshot.revision != index:
            return self.snapshot
        if self._blocking_queries >= MAX_BLOCKING_QUERIES:
            raise problem_error(
                Code.OVERLOADED,
                f"{self._blocking_queries:,} requests are waiting for a change already: ask again later, or without index",
            )
        self._blocking_queries += 1
        try:
            async with asyncio.timeout(timeout):
                if self._watch_task is None or self._watch_task.done():
                    self._watch_task = self._tasks.start(self._watch(), "follow the registry")
                while self.snapshot.revision == index:
                    await self._changed.wait()
                return self.snapshot
        except TimeoutError:
            return await self.fetch()
        finally:
            self._blocking_queries -= 1

    async def _watch(self) -> None:
        """Runs while a request waits."""
        while self._blocking_queries:
            try:
                await self._refresh(await self.registry.wait_for_change(self.snapshot.revision, POLL_INTERVAL_SECONDS))
            except RegistryUnavailableError:
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    def _has_fresh_snapshot(self) -> bool:
        return self.snapshot is not EMPTY_SNAPSHOT and not self.snapshot.stale

    async def _refresh(self, revision: int | None) -> None:
        """Take a new picture, unless the last one has this revision. Raises RegistryUnavailableError."""
        await self._snapshot_request.run(
            lambda: revision is None or self.snapshot.revision != revision or not self._has_fresh_snapshot()
        )

    async def _read_snapshot(self) -> None:
        snapshot = await self.registry.snapshot()
        changed = snapshot.revision != self.snapshot.revision
        self.snapshot = snapshot
        if changed:
            self._changed.set()
            self._changed = asyncio.Event()

    @contextmanager
    def _fall_back_to_stale(self) -> Iterator[None]:
        """Marks the picture as stale instead of raising Unreachable, unless there is no picture at all."""
        try:
            yield
        except UnavailableError:
            if self.snapshot is EMPTY_SNAPSHOT:
                raise
            self.snapshot = replace(self.snapshot, stale=True)

"""Watches the registry and keeps the latest snapshot.

The snapshot covers only the services that this sidecar has used (docs/internals/registry.md).

While the registry is unavailable, the last snapshot is used and marked stale. If the registry is unavailable at
startup, the snapshot cached on disk is used.

If the registry loses its data, `SnapshotRecovery` keeps the lost entries in the snapshot, and `RegistryRestorer` writes
this service's own data back.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from meshq.core.backoff import iter_backoff
from meshq.core.names import get_namespace
from meshq.core.registry.capture import is_table_name
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.recovery import REREGISTRATION_WINDOW_SECONDS, SnapshotRecovery, excuse_suspects
from meshq.core.registry.scope import Scope
from meshq.core.registry.snapshot_codec import CachedSnapshot
from meshq.interfaces import Clock, Registry
from meshq.registry.restorer import RegistryRestorer
from meshq.runtime.tasks import call_logging_errors, noop
from meshq_sidecar.membership.registry_errors import describe_registry_error
from meshq_sidecar.membership.throttle import TokenBucket

logger = logging.getLogger(__name__)

MIN_BACKOFF_SECONDS = 0.5
"""The first delay while the registry is unavailable. It doubles, and has a jitter of 50 % in each direction."""
MAX_BACKOFF_SECONDS = 4.0
RECONNECTION_SECONDS = 1.5 * MAX_BACKOFF_SECONDS
"""The time after an outage within which every running instance renews its lease."""
LONG_POLL_TIMEOUT_SECONDS = 5.0
RESYNC_INTERVAL_SECONDS = 60.0
"""Interval at which the instances' load values and heartbeat times are read again. They do not count as changes."""
MAX_ABSENT_SERVICES = 100
"""How many names without a service stay in the scope. An app can call arbitrary names."""
SNAPSHOTS_PER_SECOND = 4.0
"""Rate limit on reading registry snapshots."""
SNAPSHOT_BURST = 2
"""Lets two changes in quick succession be read immediately."""
SAVE_INTERVAL_SECONDS = 5.0
"""Minimum interval between writes of the snapshot to disk."""
_OLDEST_TIMESTAMP_MS = 1


class SnapshotStorage(Protocol):
    """Saves the registry snapshot for the next start. Both methods block, run in a thread, and never raise."""

    def load(self) -> CachedSnapshot | None: ...
    def save(self, snapshot: Snapshot, saved_ms: int) -> None: ...


class RegistryWatcher:
    """Keeps the registry snapshot up to date and notifies listeners of changes.

    `watch` and `run_save_loop` run until they are cancelled.

    Args:
        registry: The registry to watch.
        clock: Source of monotonic time and mesh time.
        cache: On-disk cache of the snapshot. If None, `run_save_loop` returns immediately.
        own_service: The service whose route policy is restored if the registry loses it.
        initial_scope: What is read from the start.
    """

    def __init__(
        self, registry: Registry, clock: Clock, cache: SnapshotStorage | None, own_service: str, initial_scope: Scope
    ) -> None:
        self.snapshot: Snapshot = EMPTY_SNAPSHOT
        self.error = "no connection to the registry yet"
        """The registry error because of which the snapshot may be out of date; "" if the snapshot is current."""
        self.is_snapshot_from_disk = False
        self.first_read_attempted = asyncio.Event()
        """Set once the first snapshot has arrived, or the first read has failed and any cached snapshot is in use."""
        self.first_read_succeeded = asyncio.Event()
        self.on_data_loss: Callable[[Snapshot], None] = noop
        """Receives the snapshot that has revealed a data loss, as the registry returned it."""
        self._watch = registry.open_watch()
        self._read_lock = asyncio.Lock()
        self._initial_scope = initial_scope
        self._followed_services: dict[str, None] = {}
        """An ordered set of the services that have been added to the scope."""
        self._namespace_followed_until = -math.inf
        self._resync_at = 0.0
        self._reconnection_ends_at = math.inf
        """Finite while other instances may still be reconnecting after an outage."""
        self._epoch_began_at = -math.inf
        self._clock = clock
        self._cache = cache
        self._own_service = own_service
        self._disk_entry: CachedSnapshot | None = None
        """The snapshot that was read from disk at startup."""
        self._snapshot_confirmed_at = 0.0
        """Monotonic time at which the registry last confirmed that the snapshot is current."""
        self._read_rate_limiter = TokenBucket(SNAPSHOTS_PER_SECOND, SNAPSHOT_BURST)
        self._recovery = SnapshotRecovery()
        self._restorer = RegistryRestorer(registry)
        self._callbacks: list[Callable[[Snapshot], None]] = []
        self._unsaved_snapshot: Snapshot | None = None
        self._save_requested = asyncio.Event()

    @property
    def has_snapshot(self) -> bool:
        return self.snapshot is not EMPTY_SNAPSHOT

    @property
    def snapshot_age_seconds(self) -> float:
        """Seconds since the registry last confirmed that the snapshot is current."""
        return self._clock.monotonic() - self._snapshot_confirmed_at

    @property
    def is_registry_new(self) -> bool:
        """Whether the registry was created or lost data so recently that others may not have written theirs back."""
        return self._clock.monotonic() < self._epoch_began_at + REREGISTRATION_WINDOW_SECONDS

    @property
    def holds_lost_policy(self) -> bool:
        """Whether this process has a route policy for its service that the registry has lost."""
        lost_data = self._recovery.lost_data.get(self._own_service)
        return lost_data is not None and lost_data.policy is not None

    def on_change(self, callback: Callable[[Snapshot], None]) -> None:
        """Register a callback for every new snapshot, including one that has only been marked stale."""
        self._callbacks.append(callback)

    def adopt_looked_up_policy(self, snapshot: Snapshot) -> None:
        """Use the route policy and pauses from another process's snapshot until the registry has its own.

        They get the oldest timestamp, so that a compromised sender cannot override the operator's records. For
        the same reason, an `allow` list applies only where there is none, and only until an operator sets `allow` again.
        """
        service = self._own_service
        known_ms = self.snapshot.get_allow_updated_ms(service)
        adds_list = self.snapshot.get_policy(service).allow is None and snapshot.get_policy(service).allow is not None
        allow_ms = known_ms + 1 if adds_list and snapshot.get_allow_updated_ms(service) > known_ms else 0
        own = snapshot.select_service(service)
        pauses = {
            name: tuple(pause._replace(updated_ms=_OLDEST_TIMESTAMP_MS) for pause in own.pauses[name])
            for name in own.pauses
        }
        policy_updated_ms = dict.fromkeys(own.policy_updated_ms, _OLDEST_TIMESTAMP_MS)
        kept_allow_ms = dict.fromkeys(own.policy_updated_ms, allow_ms)
        self._recovery.seed(
            replace(own, policy_updated_ms=policy_updated_ms, kept_allow_ms=kept_allow_ms, pauses=pauses)
        )
        if self.has_snapshot:
            self._set_snapshot(replace(self._recovery.snapshot, stale=self.snapshot.stale))

    async def follow(self, service: str) -> None:
        """Add a service to the scope, and read it. The snapshot does not cover it yet if the registry is unavailable."""
        if is_table_name(service):
            return
        self._followed_services[service] = None
        await self._read_unless(lambda scope: scope.keeps(service))
        absent = [name for name in self._followed_services if self._is_absent(name)]
        for name in absent[:-MAX_ABSENT_SERVICES]:
            del self._followed_services[name]

    def _is_absent(self, name: str) -> bool:
        is_being_read = not self.snapshot.scope.covers(name) and not (self.error or self.snapshot.stale)
        return name not in self.snapshot.services and not is_being_read

    async def follow_namespace(self, seconds: float) -> None:
        """Like `follow`, for all services of this sidecar's namespace, and only for a time."""
        self._namespace_followed_until = max(self._namespace_followed_until, self._clock.monotonic() + seconds)
        await self._read_unless(lambda scope: scope.is_whole_mesh or scope.namespace is not None)

    async def _read_unless(self, is_sufficient: Callable[[Scope], bool]) -> None:
        await self.first_read_attempted.wait()
        if self.error or is_sufficient(self.snapshot.scope):
            return
        async with self._read_lock:
            if not (self.error or is_sufficient(self.snapshot.scope)):
                with self._handling_errors():
                    await self._read()

    async def watch(self) -> None:
        if self._cache is not None:
            self._disk_entry = await asyncio.to_thread(self._cache.load)
        if self._disk_entry is not None:
            # Cached policies and pauses apply even if the registry responds, because it may have lost them.
            self._recovery.seed(self._disk_entry.snapshot)
            cached = self._disk_entry.snapshot
            self._followed_services |= dict.fromkeys(cached.scope.services.intersection(cached.services))
        delays = iter_backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while True:
            with self._handling_errors():
                await asyncio.sleep(self._read_rate_limiter.reserve(self._clock.monotonic()))
                async with self._read_lock:
                    await self._read()
                delays = iter_backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
                await self._restore_own_service()
                await self._wait_for_change()
            if self.error:
                await asyncio.sleep(next(delays) * random.uniform(0.5, 1.5))

    def _get_wanted_scope(self) -> Scope:
        follows_namespace = self._clock.monotonic() < self._namespace_followed_until
        return self._initial_scope._replace(
            services=self._initial_scope.services.union(self._followed_services),
            namespace=get_namespace(self._own_service) if follows_namespace else None,
        )

    async def _read(self) -> None:
        now = self._clock.monotonic()
        is_resync = now >= self._resync_at
        scope = self._get_wanted_scope()
        snapshot = await self._watch.snapshot(scope, refresh_load=is_resync)
        # In an outage, `follow` does not read. The snapshot that ends it replaces the results of all route lookups, so
        # it must include the services that were added meanwhile.
        while self.error and scope != self._get_wanted_scope():
            scope = self._get_wanted_scope()
            snapshot = await self._watch.snapshot(scope)
        self._on_snapshot(snapshot)
        self.first_read_attempted.set()
        self.first_read_succeeded.set()
        if is_resync:
            self._resync_at = now + RESYNC_INTERVAL_SECONDS * random.uniform(0.8, 1.2)

    @contextmanager
    def _handling_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - no error may stop the watch loop
            self._set_error(describe_registry_error(error, self.error))
            self._fall_back_to_stale_snapshot()
            self.first_read_attempted.set()

    async def _restore_own_service(self) -> None:
        lost_data = self._recovery.lost_data.get(self._own_service)
        await self._restorer.restore({} if lost_data is None else {self._own_service: lost_data})

    async def run_save_loop(self) -> None:
        if self._cache is None:
            return
        while True:
            await self._save_requested.wait()
            await self.save()
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)

    async def save(self) -> None:
        """Write the latest snapshot to disk, unless it is already saved."""
        snapshot = self._unsaved_snapshot
        self._unsaved_snapshot = None
        self._save_requested.clear()
        if self._cache is not None and snapshot is not None:
            await asyncio.to_thread(self._cache.save, snapshot, self._clock.mesh_ms())

    def _on_snapshot(self, snapshot: Snapshot) -> None:
        now = self._clock.monotonic()
        has_lost_data = self._recovery.on_snapshot(snapshot, now)
        if has_lost_data:
            logger.warning(
                "the registry lost data; keeping the lost instances for %g s, so that they can register again",
                REREGISTRATION_WINDOW_SECONDS,
            )
            self.on_data_loss(snapshot)
        self._epoch_began_at = now - snapshot.epoch_age_ms / 1000
        self._snapshot_confirmed_at = now
        self.is_snapshot_from_disk = False
        self._set_snapshot(self._allow_for_reconnection(self._recovery.snapshot, now))
        self._set_error("")
        if not self._recovery.is_recovering:
            self._unsaved_snapshot = self.snapshot
            self._save_requested.set()

    def _allow_for_reconnection(self, snapshot: Snapshot, now: float) -> Snapshot:
        """Keep the first instances that reconnect after an outage from getting all calls and partitions."""
        if self.error and self.has_snapshot:
            self._reconnection_ends_at = now + RECONNECTION_SECONDS
        if now < self._reconnection_ends_at < math.inf:
            excused = excuse_suspects(snapshot, previous=self.snapshot)
            if excused is not snapshot:
                return excused
        self._reconnection_ends_at = math.inf
        return snapshot

    async def _wait_for_change(self) -> None:
        get_time = self._clock.monotonic
        while not self.error:
            read_at = min(self._resync_at, self._reconnection_ends_at, self._recovery.recovery_deadline)
            remaining_seconds = read_at - get_time()
            if remaining_seconds <= 0:
                return
            if await self._watch.wait_for_change(min(LONG_POLL_TIMEOUT_SECONDS, remaining_seconds)):
                return
            self._snapshot_confirmed_at = get_time()

    def _fall_back_to_stale_snapshot(self) -> None:
        if self.has_snapshot:
            if not self.snapshot.stale:
                self._set_snapshot(replace(self.snapshot, stale=True))
        elif self._disk_entry is not None:
            age_seconds = max(0.0, (self._clock.mesh_ms() - self._disk_entry.saved_ms) / 1000)
            logger.warning("using the registry snapshot cached on disk (age: %.0f s)", age_seconds)
            self._snapshot_confirmed_at = self._clock.monotonic() - age_seconds
            self.is_snapshot_from_disk = True
            # `seed` did not take the cached instances. Now that they are in use, the registry's first snapshot must be
            # compared with this one to detect a data loss.
            self._recovery.snapshot = self._disk_entry.snapshot
            self._set_snapshot(self._disk_entry.snapshot)

    def _set_snapshot(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        for callback in self._callbacks:
            call_logging_errors(callback, snapshot)

    def _set_error(self, error: str) -> None:
        if error and error != self.error:
            logger.warning("%s; using the last registry snapshot", error)
        elif self.error and not error:
            logger.info("the registry is available")
        self.error = error

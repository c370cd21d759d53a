"""The lease sweep, which evicts instances that have stopped sending heartbeats. It also ends expired pauses.

Redis key expiry is not used. Instead, the mesh-wide state records when the next lease or pause expires. The first
process to read the state after that time runs a sweep: it collects the changes of every service and decides which
instances to evict, for the mesh as a whole (core/registry/instances.py).

Readers derive the `suspect` state from the lease's expiry time, without a sweep; only `down` is written. Redis users
that are restricted to one service's keys (core/acl/permissions.py) never sweep.

Missing heartbeats may be the fault of Redis or the network, so evictions are postponed in three cases:

- Too many leases have expired (*self-preservation*).
- Redis has just restarted (the *guard* period). The Lua scripts enforce this for each service.
- An expired lease has just been renewed, so others may follow (the *grace* period). `sweep` enforces this mesh-wide.

Both periods last `eviction_grace_ms`. Readers see all three cases as `self_preservation`.
"""

import random
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgpack

from meshq.core.registry.instances import (
    DOWN_RETENTION_MS,
    EVICTION_GRACE_MS,
    LEASE_TTL_MS,
    PAUSE_RETENTION_MS,
    SECOND_MS,
    eviction_limit,
    eviction_time_ms,
    should_self_preserve,
)
from meshq.core.registry.scope import WHOLE_MESH, Scope
from meshq.interfaces import RegistryUnavailableError
from meshq.registry.redis.change_log import ChangeLog, LogCursor, MeshState, format_subjects, get_earliest_ms
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.quota import read_within_quota
from meshq.registry.redis.scripts import FunctionCall, ScriptRunner, build_mark_logged_call

MAX_CONSECUTIVE_SWEEPS = 3
"""Maximum number of lease sweeps that one call to `LeaseSweeper.read_changes` runs."""


class EvictionCandidate(NamedTuple):
    """An instance whose lease has been expired for long enough to allow eviction."""

    service: str
    instance_id: str
    lease_expiry_ms: int
    ttl_ms: int

    def get_eviction_time_ms(self, self_preservation: bool, grace_until_ms: int) -> int:
        last_heartbeat_ms = self.lease_expiry_ms - self.ttl_ms
        return eviction_time_ms(
            last_heartbeat_ms,
            self.lease_expiry_ms,
            self.ttl_ms,
            self_preservation=self_preservation,
            grace_until_ms=grace_until_ms,
        )


class _SweepReply(NamedTuple):
    """The reply of lua/service/sweep.lua for one service. Lua returns its booleans as integers."""

    changed_ids: list[bytes]
    lease_count: int
    expired_count: int
    next_sweep_ms: int
    is_in_guard_period: int
    candidates: list[tuple[bytes, int, int]]
    """The instance ID, lease expiry time and TTL of each `EvictionCandidate`."""
    expired_lease_renewed_ms: int
    now_ms: int
    has_data: int


class LeaseSweeper:
    """Scans all services for expired leases and pauses, and evicts instances, when it is this process's turn."""

    def __init__(self, scripts: ScriptRunner, keys: RegistryKeys, change_log: ChangeLog, ttl_ms: int) -> None:
        self._script_runner = scripts
        self._keys = keys
        self.change_log = change_log
        self.eviction_grace_ms = EVICTION_GRACE_MS * ttl_ms // LEASE_TTL_MS
        """How long evictions are suspended after a Redis restart or failover, or after an expired lease is renewed."""

    async def read_changes(
        self, service: str = "", since: LogCursor | None = None, scope: Scope = WHOLE_MESH, *, list_all: bool = False
    ) -> MeshState:
        """Read the change log like `ChangeLog.read_changes`, first running any lease sweep that is due."""
        state = await self.change_log.read_changes(service, since, scope, list_all=list_all)
        for _ in range(MAX_CONSECUTIVE_SWEEPS):
            must_sweep_now = state.next_sweep_in_ms == 0
            if not must_sweep_now:
                break
            await self.sweep(state.now_ms)
            state = await self.change_log.read_changes(since=since, scope=scope, list_all=list_all)
        return state

    async def sweep(self, now_ms: int) -> None:
        """Scan all services, evict the instances that are due, log the changes, and schedule the next sweep."""
        replies = await self._scan_services()
        lease_count = sum(reply.lease_count for reply in replies.values())
        expired_count = sum(reply.expired_count for reply in replies.values())
        grace_until_ms = self._find_grace_end_ms(replies.values())
        candidates = [
            EvictionCandidate(name, _decode_instance_id(instance_id), lease_expiry_ms, ttl_ms)
            for name, reply in replies.items()
            for instance_id, lease_expiry_ms, ttl_ms in reply.candidates
        ]

        is_self_preserving = should_self_preserve(lease_count, expired_count)
        due_candidates = [
            candidate
            for candidate in candidates
            if now_ms >= candidate.get_eviction_time_ms(is_self_preserving, grace_until_ms)
        ]
        attempted, eviction_ms_by_service = await self._attempt_evictions(due_candidates, lease_count)

        is_in_guard_period = any(reply.is_in_guard_period for reply in replies.values())
        is_in_grace_period = bool(candidates) and now_ms < grace_until_ms
        are_too_many_expired = should_self_preserve(lease_count - len(attempted), expired_count - len(attempted))
        empty_services = [name for name, reply in replies.items() if not reply.has_data]
        due_times_ms = [reply.next_sweep_ms for reply in replies.values()]
        if len(attempted) < len(candidates) or empty_services:
            # Sweep again soon, to handle the remaining candidates and any further empty services.
            due_times_ms.append(now_ms + SECOND_MS)

        changed_ids = _list_changed_ids(replies, attempted)
        await self.change_log.finish_sweep(
            changed_subjects=[subject for name, ids in changed_ids.items() for subject in format_subjects(name, ids)],
            due_ms=get_earliest_ms(due_times_ms),
            self_preservation=is_in_guard_period or is_in_grace_period or are_too_many_expired,
            empty_services=empty_services,
        )
        scan_ms_by_service = {name: reply.now_ms for name, reply in replies.items()}
        await self._mark_logged(changed_ids, until_ms=scan_ms_by_service | eviction_ms_by_service)

    async def _scan_services(self) -> dict[str, _SweepReply]:
        state = await self.change_log.read_changes(since=LogCursor(), list_all=True)
        services = state.subjects  # a full read lists the service names instead of the changed records
        args = (self.eviction_grace_ms, DOWN_RETENTION_MS, PAUSE_RETENTION_MS)
        calls = {
            name: FunctionCall("service/sweep", self._keys.service_and_policy_keys(name), args) for name in services
        }
        replies = await read_within_quota(self._script_runner, calls)
        return {name: _SweepReply._make(msgpack.unpackb(reply, raw=True)) for name, reply in replies.items()}

    def _find_grace_end_ms(self, replies: Iterable[_SweepReply]) -> int:
        """Return the end of the grace period after the latest renewal of an expired lease, or 0."""
        # A time in the future, which any service can write, would block all evictions.
        renewal_times_ms = [
            reply.expired_lease_renewed_ms for reply in replies if reply.expired_lease_renewed_ms <= reply.now_ms
        ]
        latest_ms = max(renewal_times_ms, default=0)
        return latest_ms + self.eviction_grace_ms if latest_ms else 0

    async def _mark_logged(self, changed_ids: Mapping[str, list[str]], until_ms: Mapping[str, int]) -> None:
        """Record that each service's changes up to its `until_ms` are logged, so that no sweep returns them again."""
        calls = [build_mark_logged_call(self._keys, name, until_ms[name], ids) for name, ids in changed_ids.items()]
        with suppress(RegistryUnavailableError):  # on failure, the next sweep retries
            await self._script_runner.run_skipping_corrupt_data(calls)

    async def _attempt_evictions(
        self, due_candidates: list[EvictionCandidate], lease_count: int
    ) -> tuple[list[EvictionCandidate], dict[str, int]]:
        """Try to evict as many candidates as the rate limit allows.

        They are chosen at random, so that evictions are spread across services.

        Returns:
            The candidates whose eviction was attempted, and the time of the attempt by service name. The script
            silently spares an instance if it has renewed its lease since the scan, or Redis has just restarted.
        """
        if not due_candidates:
            return [], {}
        granted_count = await self.change_log.reserve_evictions(len(due_candidates), eviction_limit(lease_count))
        chosen_candidates = random.sample(due_candidates, granted_count)
        ids_by_service: dict[str, list[str]] = {}
        for candidate in chosen_candidates:
            ids_by_service.setdefault(candidate.service, []).append(candidate.instance_id)
        replies = await self._script_runner.run_skipping_corrupt_data(
            [
                FunctionCall("service/evict", self._keys.service_keys(name), (self.eviction_grace_ms, *instance_ids))
                for name, instance_ids in ids_by_service.items()
            ]
        )
        eviction_ms_by_service = {
            name: time_ms for name, time_ms in zip(ids_by_service, replies, strict=True) if time_ms is not None
        }
        attempted = [candidate for candidate in chosen_candidates if candidate.service in eviction_ms_by_service]
        return attempted, eviction_ms_by_service


def _list_changed_ids(
    replies: Mapping[str, _SweepReply], attempted: Iterable[EvictionCandidate]
) -> dict[str, list[str]]:
    """Return the sorted IDs of the changed instances, for each service that has any."""
    changed_ids = {name: set(map(_decode_instance_id, reply.changed_ids)) for name, reply in replies.items()}
    for candidate in attempted:
        changed_ids[candidate.service].add(candidate.instance_id)
    return {name: sorted(ids) for name, ids in changed_ids.items() if ids}


def _decode_instance_id(instance_id: bytes) -> str:
    """Decode an instance ID. Invalid UTF-8 is replaced, so such an ID matches no instance."""
    return instance_id.decode(errors="replace")

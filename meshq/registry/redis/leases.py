"""The lease sweep, which processes expired leases and pauses and evicts instances.

Redis key expiry is not used. Instead, the mesh-wide state records when the next lease or pause expires. The first
process to read the state after that time runs a sweep: it collects the changes of every service and decides which
instances to evict, for the mesh as a whole (core/registry/instances.py).

Readers derive the `suspect` state from the lease's expiry time, without a sweep; only `down` is written. Redis users
that are restricted to one service's keys (core/acl/permissions.py) never sweep.
"""

import random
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
        return eviction_time_ms(
            self.lease_expiry_ms - self.ttl_ms,
            self.lease_expiry_ms,
            self.ttl_ms,
            self_preservation=self_preservation,
            grace_until_ms=grace_until_ms,
        )


class LeaseSweeper:
    """Scans all services for expired leases and pauses, and evicts instances, when it is this process's turn."""

    def __init__(self, scripts: ScriptRunner, keys: RegistryKeys, change_log: ChangeLog, ttl_ms: int) -> None:
        self._script_runner = scripts
        self._keys = keys
        self.change_log = change_log
        self.eviction_grace_ms = EVICTION_GRACE_MS * ttl_ms // LEASE_TTL_MS
        """How long evictions are suspended after a Redis restart or failover, or after an expired lease is renewed."""

    async def read_changes(self, service: str = "", since: LogCursor | None = None) -> MeshState:
        """Read the change log like `ChangeLog.read_changes`, first running any lease sweep that is due."""
        state = await self.change_log.read_changes(service, since)
        for _ in range(MAX_CONSECUTIVE_SWEEPS):
            if state.next_sweep_in_ms != 0:
                break
            await self.sweep(state.now_ms)
            state = await self.change_log.read_changes(since=since)
        return state

    async def sweep(self, now_ms: int) -> None:
        services = (await self.change_log.read_changes(since=LogCursor())).subjects
        args = (self.eviction_grace_ms, DOWN_RETENTION_MS, PAUSE_RETENTION_MS)
        calls = {
            name: FunctionCall("service/sweep", self._keys.service_and_policy_keys(name), args) for name in services
        }
        raw_replies = await read_within_quota(self._script_runner, calls)
        replies_by_service = {name: msgpack.unpackb(reply, raw=True) for name, reply in raw_replies.items()}
        replies = replies_by_service.values()
        changed_ids_by_service = {
            name: set(map(_decode_instance_id, reply[0])) for name, reply in replies_by_service.items()
        }
        lease_count, expired_count = (sum(reply[n] for reply in replies) for n in (1, 2))
        is_self_preserving = should_self_preserve(lease_count, expired_count)
        recovered_at_ms = max((reply[6] for reply in replies if reply[6] <= reply[7]), default=0)
        grace_until_ms = recovered_at_ms + self.eviction_grace_ms if recovered_at_ms else 0
        candidates = [
            EvictionCandidate(name, _decode_instance_id(instance_id), deadline, ttl)
            for name, reply in replies_by_service.items()
            for instance_id, deadline, ttl in zip(*(iter(reply[5]),) * 3, strict=True)
        ]
        due_candidates = [
            candidate
            for candidate in candidates
            if now_ms >= candidate.get_eviction_time_ms(is_self_preserving, grace_until_ms)
        ]
        evicted_instances, eviction_ms_by_service = await self._evict(due_candidates, lease_count)
        for candidate in evicted_instances:
            changed_ids_by_service[candidate.service].add(candidate.instance_id)
        is_in_grace_period = any(reply[4] for reply in replies) or (bool(candidates) and now_ms < grace_until_ms)
        self_preservation = is_in_grace_period or should_self_preserve(
            lease_count - len(evicted_instances), expired_count - len(evicted_instances)
        )
        subjects = [
            subject
            for name, instance_ids in changed_ids_by_service.items()
            if instance_ids
            for subject in format_subjects(name, sorted(instance_ids))
        ]
        empty_services = [name for name, reply in replies_by_service.items() if not reply[8]]
        due_times_ms = [reply[3] for reply in replies]
        if len(evicted_instances) < len(candidates) or empty_services:
            # Sweep again soon, to handle the remaining candidates and any further empty services.
            due_times_ms.append(now_ms + SECOND_MS)
        await self.change_log.finish_sweep(subjects, get_earliest_ms(due_times_ms), self_preservation, empty_services)
        logged_until_ms_by_service = {
            name: reply[7] for name, reply in replies_by_service.items()
        } | eviction_ms_by_service
        with suppress(RegistryUnavailableError):  # on failure, the next sweep retries
            await self._script_runner.run_skipping_corrupt_data(
                [
                    build_mark_logged_call(self._keys, name, logged_until_ms_by_service[name], sorted(instance_ids))
                    for name, instance_ids in changed_ids_by_service.items()
                    if instance_ids
                ]
            )

    async def _evict(
        self, due_candidates: list[EvictionCandidate], lease_count: int
    ) -> tuple[list[EvictionCandidate], dict[str, int]]:
        """Evict as many candidates as the rate limit allows.

        They are chosen at random, so that evictions are spread across services.

        Returns:
            The evicted instances, and a mapping from service name to the time of the eviction.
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
        return [
            candidate for candidate in chosen_candidates if candidate.service in eviction_ms_by_service
        ], eviction_ms_by_service


def _decode_instance_id(instance_id: bytes) -> str:
    """Decode an instance ID. Invalid UTF-8 is replaced, so such an ID matches no instance."""
    return instance_id.decode(errors="replace")

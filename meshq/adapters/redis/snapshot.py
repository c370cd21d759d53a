"""Reads the picture of the mesh from Redis, and waits for it to change.

One function reads the records of each service. A reader that follows the changes reads only the services that the log
names since its last picture. If the log no longer reaches back that far, because it was trimmed or data were lost, the
reader reads everything. Loads and renewals are not changes, so they may be as old as the last whole picture (at most
MAX_FULL_READ_INTERVAL_SECONDS). A reader that did not wait for changes since its last picture gets a whole one.

In a mesh of up to a few thousand instances, each watcher waits in a blocking read of the log, over a connection of its
own. In a larger mesh it polls the revision about once a second: by default Redis accepts 10,000 connections, and it
could not wake all watchers within a second."""

import asyncio
import hashlib
import logging
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import msgpack

from meshq.adapters.redis import records
from meshq.adapters.redis.change_log import LogCursor, MeshState
from meshq.adapters.redis.leases import LeaseSweeper
from meshq.adapters.redis.scripts import FunctionCall, LogDeduplicator, RegistryKeys, ScriptRunner, UnreadableReplyError
from meshq.core.names import Version, parse_major, parse_version
from meshq.core.registry.instances import CurrentVersionRecord, ServiceRecord, Snapshot, should_self_preserve
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.model import SubscriptionDeclaration

log = logging.getLogger(__name__)

MAX_LOGGED_CHARS = 100
"""Most characters of an instance's id in a log line."""


class ServiceSnapshot(NamedTuple):
    """One service. The fields after `policy_ms` date from the last time that the whole service was read."""

    service: ServiceRecord
    policy: Policy | None
    policy_ms: int
    """When the policy was set or removed."""
    lease_count: int
    """The number of instances that are not given up."""
    expired_count: int
    has_unlogged_change: bool
    """A lease has expired or a pause has ended, and the log does not say so yet."""
    has_evictable_instance: bool
    """An instance can be given up."""
    created_at: bytes
    """When the first instance registered. If this changes, the service's data were lost."""
    recovered_at_ms: int
    """When an expired lease was last renewed; 0: never."""
    cache: records.RecordCache

    @property
    def has_data(self) -> bool:
        """Whether the service has any data besides its name, which any user could have listed."""
        return bool(self.service.majors or self.service.instances or self.policy_ms)


class ServiceDecoder:
    def __init__(self) -> None:
        self._logged = LogDeduplicator()

    def decode(
        self, name: str, packed: bytes, previous: ServiceSnapshot | None, instance_ids: Sequence[str] | None
    ) -> ServiceSnapshot:
        """The service as it is now. With `instance_ids`, the answer has just these instances, and the others are taken from
        `previous`."""
        now, fields, leases, evicted, service_fields, raw_policy = msgpack.unpackb(packed, raw=True)
        instance_data, deadlines = records.pairs_to_dict(fields), records.pairs_to_dict(leases)
        cache = records.RecordCache(None if previous is None else previous.cache, instance_ids)
        entries: list[records.InstanceEntry] = []
        for instance_id in (*deadlines, *evicted[::2]):
            try:
                entries.append(records.decode_instance(name, instance_id, instance_data, deadlines, now, cache))
            except Exception as error:  # noqa: BLE001 - a bad record must not hide the others
                self._warn_unreadable(
                    name, instance_id.decode(errors="replace"), instance_data.get(instance_id, b""), error
                )
        service_data = records.pairs_to_dict(service_fields)
        policy_ms, policy = self._decode_policy(name, raw_policy or b"", cache)
        majors, current = self._decode_majors(name, service_data)
        instances = [entry.instance for entry in entries]
        if previous is not None and instance_ids is not None:
            updated_ids = set(instance_ids)
            instances += [instance for instance in previous.service.instances if instance.id not in updated_ids]
        instances.sort(key=lambda instance: instance.id)
        declarations = tuple(self._decode_declarations(name, service_data))
        service = ServiceRecord(name, MappingProxyType(majors), tuple(instances), current, declarations)
        if previous is not None and instance_ids is not None:
            created_at = service_data.get(b"born", b"")
            return previous._replace(
                service=service, policy=policy, policy_ms=policy_ms, created_at=created_at, cache=cache
            )
        return ServiceSnapshot(
            service,
            policy,
            policy_ms,
            len(deadlines),
            sum(entry.is_expired for entry in entries),
            any(entry.has_unlogged_change for entry in entries),
            any(entry.is_evictable for entry in entries),
            service_data.get(b"born", b""),
            _parse_recovered_at(service_data.get(b"returned", b""), now),
            cache,
        )

    def _decode_policy(self, name: str, raw_policy: bytes, cache: records.RecordCache) -> tuple[int, Policy | None]:
        """When the policy was set or removed, and the policy itself. The time is 0 if it cannot be read."""
        raw_time, _, text = raw_policy.partition(b" ")
        policy: Policy | None = None
        reason = ""
        try:
            updated_at_ms = int(raw_time or b"0")
            if text:
                policy, reason = cache.get_or_parse(b":policy", text, partial(records.decode_route_policy, name))
        except Exception as error:  # noqa: BLE001 - as above
            updated_at_ms, policy, reason = 0, records.operators_only_policy(name), repr(error)
        if reason and self._logged.is_new(name, "route policy", hashlib.sha256(raw_policy).digest()):
            log.warning(
                "only operators may call %s, because this release of meshq cannot read who else may (%s). Upgrade meshq here, or name the "
                "callers in a way that this release reads: meshq route set %s --allow SERVICE",
                *(name, reason, name),
            )
        return updated_at_ms, policy

    def _decode_majors(
        self, name: str, fields: dict[bytes, bytes]
    ) -> tuple[dict[int, Version], CurrentVersionRecord | None]:
        majors: dict[int, Version] = {}
        current: CurrentVersionRecord | None = None
        for field, text in fields.items():
            try:
                if field == b"current":
                    current = records.decode_current_version(text)
                elif field.isdigit():
                    majors[parse_major(field.decode())] = parse_version(text.decode())
            except Exception as error:  # noqa: BLE001 - as above
                record_name = "current major" if field == b"current" else f"major {field.decode()}"
                self._warn_unreadable(name, record_name, text, error)
        return dict(sorted(majors.items())), current

    def _decode_declarations(self, name: str, fields: dict[bytes, bytes]) -> Iterator[SubscriptionDeclaration]:
        for field in sorted(field for field in fields if field.startswith(b"on ")):
            try:
                yield SubscriptionDeclaration.parse(field[3:].decode())
            except ValueError as error:
                self._warn_unreadable(name, "subscription", field, error)

    def _warn_unreadable(self, service: str, record_name: str, content: bytes, error: Exception) -> None:
        """Log each unreadable record once, and leave it alone. A later version of meshq or another program may have
        written it."""
        record_name = record_name[:MAX_LOGGED_CHARS]
        if self._logged.is_new(service, record_name, hashlib.sha256(content).digest()):
            log.warning(
                "the registry's record of %s %s cannot be read and is left out: %r", service, record_name, error
            )


def _parse_recovered_at(text: bytes, now_ms: int) -> int:
    """A time in the future would protect every instance from being given up, so it counts as 0."""
    is_valid = text.isdigit() and len(text) < MAX_LOGGED_CHARS
    return recovered_at_ms if is_valid and (recovered_at_ms := int(text)) <= now_ms else 0


MAX_INSTANCE_READS_PER_SECOND = 40_000
"""Instances per second that all followers together may read in whole pictures; each costs Redis some 7 us. So in a mesh
of 100 instances each follower reads a whole picture every 0.25 s, in one of 1,000 every 25 s, in one of 1,500 every
minute."""
MAX_FULL_READ_INTERVAL_SECONDS = 600.0
"""Most seconds between a follower's whole pictures, and so the greatest age of loads and renewals. In a mesh of 5,000
that takes 30 % of Redis's time, in a larger one more. After a change the limit doubles, because all followers hear of
the change together and would all read at once."""
POLLING_THRESHOLD_INSTANCES = 3000
"""Above this number of instances, watchers poll the revision."""
POLL_INTERVAL_RANGE_SECONDS = (0.5, 1.1)
"""The range of seconds between two polls; each pause is drawn at random."""
MAX_INSTANCES_FOR_SWEEP_TIMER = 500
"""Up to this number of instances, each watcher wakes when a sweep is due. In a larger mesh, renewing instances start
the sweep soon enough."""
MIN_NOTIFY_INTERVAL_SECONDS = 0.1
"""Least seconds between two changes that are reported to a watcher."""
COOLDOWN_FACTOR = 10
"""After a picture, a watcher also rests for this multiple of the time that the picture took. So watchers take only a
small share of a busy Redis."""
MAX_COOLDOWN_SECONDS = 0.5
"""The longest such rest, in seconds."""


class SnapshotReader:
    def __init__(
        self, scripts: ScriptRunner, blocking_scripts: ScriptRunner, keys: RegistryKeys, sweeper: LeaseSweeper
    ) -> None:
        """`blocking_scripts` is for blocking reads."""
        self._scripts = scripts
        self._blocking_scripts = blocking_scripts
        self._keys = keys
        self._sweeper = sweeper
        self._decoder = ServiceDecoder()
        self._services: Mapping[str, ServiceSnapshot] = {}
        self._last_state: MeshState | None = None
        """The state of the mesh in the last picture."""
        self._full_read_at = 0.0
        self._is_watching = False
        """The reader has waited for changes since the last picture."""
        self._has_seen_change = False
        """The reader has heard of a change since the last picture."""
        self._not_before = 0.0
        self.instance_count = 0
        """The number of instances in the last picture."""
        self._read_duration = 0.0
        """Seconds that the last picture took."""

    async def wait_for_change(self, revision: int, timeout: float) -> int:
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        self._is_watching = True
        state = await self._sweeper.read_changes()
        while state.revision == revision and (self._last_state is None or self._last_state.epoch == state.epoch):
            remaining = deadline - clock()
            if remaining <= 0:
                return revision
            state = await self._wait_for_next_state(state, remaining)
        await asyncio.sleep(max(0.0, min(self._not_before, deadline) - clock()))
        self._has_seen_change = True
        self._not_before = clock() + max(
            MIN_NOTIFY_INTERVAL_SECONDS, min(COOLDOWN_FACTOR * self._read_duration, MAX_COOLDOWN_SECONDS)
        )
        return state.revision

    async def _wait_for_next_state(self, state: MeshState, remaining: float) -> MeshState:
        """The state of the mesh after the next change, or after at most `remaining` seconds."""
        if self.instance_count > POLLING_THRESHOLD_INSTANCES:
            await self._blocking_scripts.connection.close_idle()
            await asyncio.sleep(min(remaining, random.uniform(*POLL_INTERVAL_RANGE_SECONDS)))
            return await self._sweeper.change_log.poll_revision(state)
        if state.sweep_due_ms is not None and self.instance_count <= MAX_INSTANCES_FOR_SWEEP_TIMER:
            remaining = min(remaining, state.sweep_due_ms / 1000)
        with suppress(UnreadableReplyError):  # an unreadable answer is a change too
            await self._blocking_scripts.read_stream(self._keys.log, state.change_id, 1, remaining)
        return await self._sweeper.read_changes()

    async def read_snapshot(self) -> Snapshot:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        max_age = (
            2 * MAX_FULL_READ_INTERVAL_SECONDS
            if self._has_seen_change
            else min(
                self.instance_count * self.instance_count / MAX_INSTANCE_READS_PER_SECOND,
                MAX_FULL_READ_INTERVAL_SECONDS,
            )
        )
        is_fresh = self._is_watching and started_at - self._full_read_at < max_age
        state, services = await self._read_services(full_read=not is_fresh)
        if state.can_sweep and _is_sweep_needed(state, services, self._sweeper.eviction_guard_ms):
            await self._sweeper.sweep(state.now_ms)
            state, services = await self._read_services(full_read=True)
        if (
            self._last_state is not None
            and self._last_state.epoch == state.epoch
            and _has_lost_data(self._services, services, is_full=state.is_full)
        ):
            await self._sweeper.change_log.new_epoch(state.epoch)
            state, services = await self._read_services(full_read=True)
        if state.is_full:
            self._full_read_at = started_at
        self._is_watching = self._has_seen_change = False
        self._last_state, self._services = state, {name: entry for name, entry in services.items() if entry.has_data}
        self.instance_count = sum(len(entry.service.instances) for entry in services.values())
        self._read_duration = clock() - started_at
        return _build_snapshot(state, services)

    async def _read_services(self, *, full_read: bool) -> tuple[MeshState, Mapping[str, ServiceSnapshot]]:
        # Read the revision first. A change during the read is then seen twice, but never missed.
        previous, last_state = self._services, self._last_state
        since = LogCursor() if last_state is None else LogCursor(last_state.change_id, last_state.epoch, full_read)
        state = await self._sweeper.read_changes(since=since)
        ids_by_service = _group_by_service(state.subjects, {} if state.is_full else previous)
        if state.is_truncated:  # the others may still exist
            ids_by_service |= dict.fromkeys(previous)
        replies = await self._scripts.run_skipping_invalid(
            [self._build_read_call(name, instance_ids) for name, instance_ids in ids_by_service.items()]
        )
        services: dict[str, ServiceSnapshot] = {}
        for (name, instance_ids), reply in zip(ids_by_service.items(), replies, strict=True):
            if reply is not None:
                services[name] = self._decoder.decode(name, reply, previous.get(name), instance_ids)
            elif name in previous:
                services[name] = previous[name]
        return state, services if state.is_full else {**previous, **services}

    def _build_read_call(self, name: str, instance_ids: list[str] | None) -> FunctionCall:
        function = "service/snapshot" if instance_ids is None else "service/read_instances"
        return FunctionCall(function, self._keys.with_policy(name), instance_ids or ())


def _group_by_service(
    subjects: tuple[str, ...], known_services: Mapping[str, ServiceSnapshot]
) -> dict[str, list[str] | None]:
    """Service -> its changed instances (possibly an empty list), or None to read the whole service."""
    ids_by_service: dict[str, list[str] | None] = {}
    for subject in subjects:
        name, separator, instance_id = subject.partition("/")
        if not separator or name not in known_services:
            ids_by_service[name] = None
        elif (instance_ids := ids_by_service.setdefault(name, [])) is not None and instance_id:
            instance_ids.append(instance_id)
    return ids_by_service


def _is_sweep_needed(state: MeshState, services: Mapping[str, ServiceSnapshot], guard_ms: int) -> bool:
    """Whether the picture shows changes that are not in the log yet, or are due now. That happens while a process is
    sweeping, if it died before it finished, or if many instances came back at once."""
    if not state.is_full:
        return False
    self_preservation = should_self_preserve(
        sum(entry.lease_count for entry in services.values()), sum(entry.expired_count for entry in services.values())
    )
    has_evictable = any(entry.has_evictable_instance for entry in services.values())
    is_guarded = any(
        entry.recovered_at_ms + guard_ms > state.now_ms for entry in services.values() if entry.recovered_at_ms
    )
    self_preservation = self_preservation or (is_guarded and has_evictable)
    return (
        self_preservation is not state.self_preservation
        or any(entry.has_unlogged_change for entry in services.values())
        or (has_evictable and not self_preservation)
    )


def _has_lost_data(
    previous: Mapping[str, ServiceSnapshot], current: Mapping[str, ServiceSnapshot], *, is_full: bool
) -> bool:
    """Whether a service's data were lost. A service that has no data any more counts as retired, unless the picture is
    `is_full`."""
    creation_times = (
        (old.created_at, current[name].created_at)
        for name, old in previous.items()
        if old.created_at and name in current
    )
    return any(new != old and (new or is_full) for old, new in creation_times)


def _build_snapshot(state: MeshState, services: Mapping[str, ServiceSnapshot]) -> Snapshot:
    service_records: dict[str, ServiceRecord] = {
        name: entry.service
        for name, entry in sorted(services.items())
        if entry.service.majors or entry.service.instances
    }
    policies = {name: entry.policy for name, entry in sorted(services.items()) if entry.policy is not None}
    return Snapshot(
        state.revision,
        MappingProxyType(service_records),
        policies=MappingProxyType(policies),
        policy_updated_ms=MappingProxyType(
            {name: entry.policy_ms for name, entry in sorted(services.items()) if entry.policy_ms}
        ),
        epoch=state.epoch,
        self_preservation=state.self_preservation,
    )

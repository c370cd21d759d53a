"""Decodes one service's data in Redis into its part of a snapshot.

An unreadable record does not hide the others, and is never deleted, because another release may have written it. Where
its absence would change what happens to messages, a safe stand-in takes its place (docs/internals/stored-formats.md).
"""

import hashlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Literal, NamedTuple

import msgpack

from meshq.core.formats import StoredFormat
from meshq.core.names import Version, parse_major, parse_version
from meshq.core.registry.capture import CaptureTable, is_table_name
from meshq.core.registry.instances import (
    UNDATED_MS,
    CurrentVersionRecord,
    Pause,
    ServicePause,
    ServiceRecord,
)
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import read_policy
from meshq.core.subscriptions.filters import DeclaredFilter
from meshq.core.subscriptions.model import SubscriptionDeclaration
from meshq.redis.connection import pairs_to_dict
from meshq.registry.redis import records
from meshq.registry.redis.scripts import LogDeduplicator

log = logging.getLogger(__name__)

MAX_LOGGED_NAME_CHARS = 100
"""Maximum length of a hash field, such as an instance ID, in a log message."""
INSTANCE_STATUS_BYTES = 100
"""The approximate size of an instance's status and lease."""


class PolicyEntry(NamedTuple):
    """The content of a `/policy` key: a service's route policy or, under a table's name, a capture table."""

    updated_ms: int = 0
    """When it was set or removed; 0 if it never was, and `UNDATED_MS` if a route policy's time is unreadable."""
    policy: Policy | None = None
    capture_table: CaptureTable | None = None
    kept_allow_ms: int | None = None


class ServiceSnapshot(NamedTuple):
    """One service's part of the registry snapshot. Its expiry flags are updated only when all its data is read."""

    service: ServiceRecord
    policy_entry: PolicyEntry
    has_unlogged_expiry: bool
    """Whether a lease or pause has expired, and the expiry is not in the change log yet."""
    has_evictable_instance: bool
    created_at: bytes
    """When the first instance registered. A changed value means that the service's data was lost."""
    cache: records.RecordCache
    pauses: tuple[ServicePause, ...]
    size_bytes: int
    """The approximate size of the data in Redis, for the namespace's quota."""
    was_readable: bool = True
    """False if only the policy and the pauses could be read the last time."""

    @property
    def has_data(self) -> bool:
        """Whether the service has major versions, instances, a route policy or pauses, rather than just a listed name."""
        return bool(self.service.majors or self.service.instances or self.policy_entry.updated_ms or self.pauses)


class _ServiceReply(NamedTuple):
    """The reply of snapshot.lua. In each list, fields and values (or members and scores) alternate."""

    now_ms: int
    instances: list[bytes]
    leases: list[bytes]
    evictions: list[bytes]
    info: list[bytes]
    policy: bytes | Literal[False]
    pauses: list[bytes]
    purges: Sequence[bytes] = ()
    kept_allow: bytes | Literal[False] = False


class ServiceDecoder:
    """Decodes one service's data from Redis, and logs each unreadable record once."""

    def __init__(self) -> None:
        self._log_deduplicator = LogDeduplicator()

    def decode(
        self,
        name: str,
        packed_reply: bytes,
        previous_snapshot: ServiceSnapshot | None,
        instance_ids: Sequence[str] | None,
    ) -> ServiceSnapshot:
        """Decode the reply of snapshot.lua, read_instances.lua or read_table.lua.

        Args:
            name: The service name.
            packed_reply: The script's msgpack reply.
            previous_snapshot: The service's previous snapshot, if any.
            instance_ids: For an incremental read, the instances that were requested; the others are copied from
                `previous_snapshot`. None for a full read.
        """
        reply = _ServiceReply(*msgpack.unpackb(packed_reply, raw=True))
        cache = records.RecordCache(None if previous_snapshot is None else previous_snapshot.cache, instance_ids)
        entries = list(self._decode_instances(name, reply, cache))
        service_data = pairs_to_dict(reply.info)
        if is_table_name(name):
            previous_entry = PolicyEntry() if previous_snapshot is None else previous_snapshot.policy_entry
            policy_entry = self._decode_capture_table(name, reply, previous_entry, cache)
        else:
            policy_entry = self._decode_policy(name, reply, cache)
        purge_watermarks, purge_pauses = self._decode_purges(name, pairs_to_dict(list(reply.purges)))
        pauses = (*self._decode_pauses(name, pairs_to_dict(reply.pauses), reply.now_ms), *purge_pauses)
        instances = [entry.instance for entry in entries]
        if previous_snapshot is not None and instance_ids is not None:
            updated_ids = set(instance_ids)
            instances += [
                instance for instance in previous_snapshot.service.instances if instance.id not in updated_ids
            ]
        instances.sort(key=lambda instance: instance.id)
        service = replace(
            self._decode_info(name, service_data), instances=tuple(instances), purge_watermarks=purge_watermarks
        )
        size_bytes = cache.count_bytes() + INSTANCE_STATUS_BYTES * len(instances) + sum(map(len, reply.info))
        if previous_snapshot is not None and instance_ids is not None:
            created_at = service_data.get(b"created", b"")
            return previous_snapshot._replace(
                service=service,
                policy_entry=policy_entry,
                created_at=created_at,
                cache=cache,
                pauses=pauses,
                size_bytes=size_bytes,
            )
        return ServiceSnapshot(
            service=service,
            policy_entry=policy_entry,
            has_unlogged_expiry=any(entry.has_unlogged_expiry for entry in entries),
            has_evictable_instance=any(entry.is_evictable for entry in entries),
            created_at=service_data.get(b"created", b""),
            cache=cache,
            pauses=pauses,
            size_bytes=size_bytes,
        )

    def list_unknown_pause_fields(self, packed_reply: bytes) -> list[bytes]:
        """Return the fields of the hash `pauses` that name no selector, given the reply of read_policy.lua."""
        fields = _ServiceReply(*msgpack.unpackb(packed_reply, raw=True)).pauses[::2]
        return [field for field in fields if records.parse_pause_selector(field) is None]

    def _decode_instances(
        self, name: str, reply: _ServiceReply, cache: records.RecordCache
    ) -> Iterator[records.InstanceEntry]:
        fields = pairs_to_dict(reply.instances)
        lease_expiries = pairs_to_dict(reply.leases)
        for instance_id in (*lease_expiries, *pairs_to_dict(reply.evictions)):
            try:
                yield records.decode_instance(
                    service=name,
                    instance_id=instance_id,
                    fields=fields,
                    lease_expiries=lease_expiries,
                    now_ms=reply.now_ms,
                    cache=cache,
                )
            except Exception as error:  # noqa: BLE001 - an invalid record must not hide the others
                self._explain(name, StoredFormat.INSTANCE, instance_id, fields.get(instance_id, b""), error)

    def _decode_capture_table(
        self, name: str, reply: _ServiceReply, previous_entry: PolicyEntry, cache: records.RecordCache
    ) -> PolicyEntry:
        raw_table = reply.policy or b""
        raw_time, _, packed = raw_table.partition(b" ")
        try:
            updated_ms = int(raw_time or b"0")
            if updated_ms == previous_entry.updated_ms:
                table = previous_entry.capture_table
            else:
                table = records.decode_capture_table(packed) if packed else None
            endpoints = {
                service.decode(): cache.get_or_parse(service, content, records.decode_endpoints)
                for service, content in pairs_to_dict(reply.instances).items()
            }
            return PolicyEntry(updated_ms, capture_table=None if table is None else table.with_endpoints(endpoints))
        except ValueError as error:
            self._explain(name, StoredFormat.CAPTURE_TABLE, b"table", packed, error)
            return PolicyEntry()

    def _decode_policy(self, name: str, reply: _ServiceReply, cache: records.RecordCache) -> PolicyEntry:
        raw_policy = reply.policy or b""
        raw_time, _, text = raw_policy.partition(b" ")
        try:
            updated_ms = records.parse_int(raw_time or b"0")
        except ValueError:
            updated_ms = UNDATED_MS
            text = raw_policy
        policy = cache.get_or_parse(b":policy", text, partial(read_policy, name)) if text else None
        if policy is not None and policy.unreadable_fields and self._is_new(name, "route policy", raw_policy):
            log.warning("work for %s that depends on its route policy waits: %s", name, policy.describe_unreadable())
        # The first release does not update this key, so it applies only to the write that it names.
        policy_time, _, allow_time = (reply.kept_allow or b"").partition(b" ")
        has_kept_allow = policy_time == raw_time and allow_time.isdigit()
        return PolicyEntry(updated_ms, policy, kept_allow_ms=int(allow_time) if has_kept_allow else None)

    def _decode_pauses(self, name: str, fields: dict[bytes, bytes], now_ms: int) -> Iterator[ServicePause]:
        for field, packed in sorted(fields.items()):
            try:
                yield records.decode_service_pause(field, packed, now_ms)
            except Exception as error:  # noqa: BLE001 - an invalid record must not hide the others
                reason = self._explain(name, StoredFormat.PAUSE, field, packed, error)
                yield _pause_instead(records.parse_pause_selector(field) or "", reason)

    def _decode_purges(self, name: str, fields: dict[bytes, bytes]) -> tuple[dict[str, int], list[ServicePause]]:
        """Return the purge watermarks, and a pause if one is unreadable, because purged messages would otherwise run."""
        watermarks = {}
        pauses = []
        for queue, text in fields.items():
            try:
                watermarks[queue.decode(errors="replace")] = records.parse_int(text)
            except ValueError as error:
                pauses = [_pause_instead("", self._explain(name, StoredFormat.PURGE_WATERMARK, queue, text, error))]
        return watermarks, pauses

    def _decode_info(self, name: str, fields: dict[bytes, bytes]) -> ServiceRecord:
        """Return a service's record with the contents of the hash `info`."""
        majors: dict[int, Version] = {}
        current_version: CurrentVersionRecord | None = None
        declarations = []
        filters: list[DeclaredFilter] = []
        unreadable: dict[str, str] = {}
        for field, text in sorted(fields.items()):
            stored_format = StoredFormat.MAJOR_VERSION
            try:
                if field == b"current":
                    stored_format = StoredFormat.CURRENT_VERSION
                    current_version = records.decode_current_version(text)
                elif field.startswith(b"on "):
                    stored_format = StoredFormat.SUBSCRIPTION
                    declarations.append(SubscriptionDeclaration.parse(field.removeprefix(b"on ").decode()))
                elif field.startswith(b"filter "):
                    stored_format = StoredFormat.SUBSCRIPTION_FILTER
                    filters.append(records.decode_filter(field.removeprefix(b"filter "), text))
                elif field.isdigit():
                    major = parse_major(field.decode())
                    majors[major] = Version(major, 0, 0)  # its queues exist, even if its release is unreadable
                    majors[major] = parse_version(text.removesuffix(records.UNSERVED).decode())
            except Exception as error:  # noqa: BLE001 - an invalid record must not hide the others
                unreadable[stored_format.label] = self._explain(name, stored_format, field, text, error)
        majors = dict(sorted(majors.items()))
        return ServiceRecord(
            name=name,
            majors=MappingProxyType(majors),
            current=current_version,
            subscriptions=tuple(declarations),
            unserved_majors=tuple(
                major for major in majors if fields.get(b"%d" % major, b"").endswith(records.UNSERVED)
            ),
            unreadable=unreadable,
            filters=tuple(filters),
        )

    def _explain(
        self, service: str, stored_format: StoredFormat, field: bytes, content: bytes, error: Exception
    ) -> str:
        """Return why a record is unreadable, and log that once."""
        reason = stored_format.explain(content, error)
        field_name = field.decode(errors="replace")[:MAX_LOGGED_NAME_CHARS]
        if self._is_new(service, f"{stored_format.label} {field_name}", content):
            log.warning("keeping an unreadable registry record: %s (service=%s, field=%r)", reason, service, field_name)
        return reason

    def _is_new(self, service: str, record_name: str, content: bytes) -> bool:
        return self._log_deduplicator.is_new(service, record_name, hashlib.sha256(content).digest())


def _pause_instead(selector: str, reason: str) -> ServicePause:
    return ServicePause(selector, Pause(reason), updated_ms=0)

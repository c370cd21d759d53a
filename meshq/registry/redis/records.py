"""Encodes and decodes the registry's records in Redis. See lua/service/common.lua for the layout."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from meshq.core.names import MAX_MAJOR_VERSION, Version, parse_major, parse_version
from meshq.core.parsing.nested_json import parse_json
from meshq.core.registry.capture import CaptureTable, PortEndpoints
from meshq.core.registry.codec import decode_record, encode_record
from meshq.core.registry.instance_updates import MAX_METADATA_ENTRIES, MAX_REASON_LENGTH
from meshq.core.registry.instances import (
    ConsumerStatus,
    CurrentVersionRecord,
    DeployedVersion,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    ServicePause,
    drop_if_expired,
    visible_state,
)
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import write_policy
from meshq.core.selectors import parse_selector
from meshq.core.subscriptions import records
from meshq.core.subscriptions.filters import DeclaredFilter
from meshq.core.subscriptions.model import SubscriptionDeclaration
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.redis.connection import pairs_to_dict

CURRENT_VERSION_FLAGS = {"asleep": "scaled_to_zero", "chosen": "pinned"}
"""Maps each flag name stored in Redis to the corresponding boolean field of `CurrentVersionRecord`."""
DEPLOYED_PREFIX = "deployed:"
"""Starts a word of the current version record that continues with `<major>:<stop time>`."""
UNSERVED = b" unserved"
"""The suffix of the entry in the hash `info` for a major version that has never been served."""
WHOLE_SERVICE = "all"
"""The field of the hash `pauses` for the pause of the whole service. The other fields are major versions or releases."""
MAX_INSTANCE_RECORD_BYTES = 16 * 1024
"""The limit for an instance's record, its metadata, and its commands, each of which every sidecar decodes."""
MAX_SUBSCRIPTION_BYTES = 256 * 1024
"""The limit for a subscription, whose JSON can take 60 times its size once it is parsed."""
MAX_TABLE_BYTES = 4 * 2**20
"""The limit for a capture table. It equals the quota of a whole namespace."""
NO_METADATA: Mapping[str, str] = MappingProxyType({})
MAX_LUA_INTEGER = 2**53
"""The largest integer that Lua represents exactly."""

_LuaInteger = Annotated[int, Meta(ge=-MAX_LUA_INTEGER, le=MAX_LUA_INTEGER)]
_StringMap = Annotated[dict[str, str], Meta(max_length=MAX_METADATA_ENTRIES)]


class _InstanceRecord(Struct, frozen=True, kw_only=True):
    """The fields of an `Instance` that are fixed at registration.

    No field can be `bytes`: the Lua scripts also read the record, and their MessagePack has no binary type.
    """

    version: str
    majors: tuple[Annotated[int, Meta(ge=0, le=MAX_MAJOR_VERSION)], ...]
    address: str
    endpoints: _StringMap
    ttl: int
    workload: str
    inbox: Annotated[int, Meta(ge=0, lt=MAX_LUA_INTEGER)]
    holds_policy: bool = False
    requires_mesh: bool = False
    pending_majors: tuple[Annotated[int, Meta(ge=0, le=MAX_MAJOR_VERSION)], ...] = ()
    allow_updated_ms: Annotated[int, Meta(ge=0, le=MAX_LUA_INTEGER)] = 0


class _Registration(_InstanceRecord, frozen=True, kw_only=True):
    """An instance's record as it is written, with the fields that only the Lua scripts read."""

    order: str
    """The result of `version_sort_key`."""
    process: str


class _PauseRecord(Struct, frozen=True, kw_only=True):
    """A `Pause` as a map, which the Lua scripts can extend."""

    reason: str | None = None
    """None in the record of a service's pause that has ended."""
    until: _LuaInteger | None = None

    def to_pause(self) -> Pause | None:
        return None if self.reason is None else Pause(self.reason[:MAX_REASON_LENGTH], self.until)


class _ServicePauseRecord(_PauseRecord, frozen=True, kw_only=True):
    updated: _LuaInteger


class _CommandsRecord(Struct, frozen=True, kw_only=True):
    """An instance's own pause, and an operator's commands to it."""

    own: _PauseRecord = _PauseRecord()
    operator: _PauseRecord = _PauseRecord()
    drain: bool = False


class _ActiveCommands(NamedTuple):
    """The parts of a `_CommandsRecord` that are in effect."""

    own_pause: Pause | None = None
    operator: OperatorCommands = OperatorCommands()
    has_expired_pause: bool = False


_NO_COMMANDS = _ActiveCommands()
_DEFAULT_CONSUMER_STATUS = ConsumerStatus()


class InstanceEntry(NamedTuple):
    """A decoded instance, with flags that show whether its lease or pause has expired."""

    instance: Instance
    has_unlogged_expiry: bool
    """Whether a lease or pause has expired, and the expiry is not in the change log yet."""
    is_evictable: bool
    """Whether the instance's eviction is overdue."""


def encode_instance(instance: Instance, process: str = "") -> bytes:
    """Encode an instance's registration record. `process` is the ID of the registering process."""
    registration = _Registration(
        version=str(instance.version),
        majors=instance.majors,
        address=instance.address,
        endpoints=dict(instance.endpoints),
        ttl=instance.ttl_ms,
        workload=instance.workload,
        inbox=instance.inbox,
        holds_policy=instance.holds_policy,
        requires_mesh=instance.requires_mesh,
        pending_majors=instance.pending_majors,
        allow_updated_ms=instance.allow_updated_ms,
        order=version_sort_key(instance.version),
        process=process,
    )
    return encode_record(registration)


def encode_metadata(metadata: Mapping[str, str]) -> bytes:
    return encode_record(dict(sorted(metadata.items()))) if metadata else b""


def encode_consumer_status(status: ConsumerStatus) -> bytes:
    return b"" if status == _DEFAULT_CONSUMER_STATUS else encode_record(status)


def encode_pause(pause: Pause | None) -> bytes:
    return b"" if pause is None else encode_record(_PauseRecord(reason=pause.reason, until=pause.until_ms))


def encode_load(load: InstanceLoad) -> str:
    return f"{load.in_flight} {load.capacity}"


def encode_route_policy(policy: Policy | None) -> bytes:
    return b"" if policy is None else write_policy(policy)


def encode_capture_table(table: CaptureTable | None) -> bytes:
    return b"" if table is None else encode_record(table)


def encode_current_version(current_version: CurrentVersionRecord) -> str:
    """Encode the record as text. The revision comes first, because put_current_version.lua compares it."""
    flags = [flag for flag, name in CURRENT_VERSION_FLAGS.items() if getattr(current_version, name)]
    flags += [f"{DEPLOYED_PREFIX}{major}:{stopped_ms}" for major, stopped_ms in current_version.deployed]
    return " ".join(
        (str(current_version.revision), str(current_version.major), current_version.workload or "-", *flags)
    )


def version_sort_key(version: Version) -> str:
    """Return a string that sorts bytewise in SemVer precedence order and contains no colon.

    A pre-release sorts before its release, because "!" and digits sort before "~". Numeric identifiers sort before
    alphanumeric ones, and by length first. The terminator "!" sorts before every character of an identifier, so a
    version with fewer identifiers comes first. For example, the pre-release `rc.12` becomes `1rc!000212!!`.
    """
    padded_numbers = f"{version.major:010d}{version.minor:010d}{version.patch:010d}"
    if not version.prerelease:
        return padded_numbers + "~"
    identifiers = (f"0{len(text):03d}{text}" if text.isdecimal() else f"1{text}" for text in version.prerelease)
    return padded_numbers + "".join(f"{identifier}!" for identifier in identifiers) + "!"


class _ParsedField(Struct, frozen=True):
    text: bytes
    content: Any


class RecordCache:
    """Caches the parsed hash fields of one service between reads, because they rarely change.

    Each read creates a new cache from the previous one, so entries for deleted fields are dropped.

    Args:
        previous: The cache from the previous read, if any.
        reread_ids: For an incremental read, the instances being reread; all other entries are carried over. None for
            a full read, which carries over only the fields that are read again.
    """

    def __init__(self, previous: RecordCache | None, reread_ids: Sequence[str] | None) -> None:
        self._previous_entries: dict[bytes, _ParsedField] = {} if previous is None else previous._entries
        self._entries: dict[bytes, _ParsedField] = {} if reread_ids is None else self._previous_entries.copy()
        for instance_id in map(str.encode, reread_ids or ()):
            for field in (instance_id, _metadata_field(instance_id), _consumer_field(instance_id)):
                self._entries.pop(field, None)

    def count_bytes(self) -> int:
        return sum(len(field) + len(entry.text) for field, entry in self._entries.items())

    def get_or_parse[T](self, field: bytes, text: bytes, parse: Callable[[bytes], T]) -> T:
        entry = self._previous_entries.get(field)
        if entry is None or entry.text != text:
            entry = _ParsedField(text, parse(text))
        self._entries[field] = entry
        content: T = entry.content
        return content


def decode_instance(
    service: str,
    instance_id: bytes,
    fields: Mapping[bytes, bytes],
    lease_expiries: Mapping[bytes, bytes],
    now_ms: int,
    cache: RecordCache,
) -> InstanceEntry:
    """Decode one instance from a service's data. A malformed record can raise any exception.

    Args:
        service: The service name.
        instance_id: The instance to decode.
        fields: The contents of the hash `inst`.
        lease_expiries: Instance ID to lease expiry time. An instance that is missing here has been evicted.
        now_ms: The current time on the Redis server.
        cache: Cache for the parsed fields.
    """
    record = cache.get_or_parse(instance_id, fields[instance_id], _decode_instance_record)
    generation, reported_state, *numeric_fields = fields[instance_id + b":status"].split()
    _, in_flight, capacity, ttl, expired_at_ms, evict_at_ms = map(parse_int, numeric_fields[:6])
    is_evicted = instance_id not in lease_expiries
    lease_expiry_ms = expired_at_ms if is_evicted else parse_int(float(lease_expiries[instance_id]))
    is_expired = now_ms >= lease_expiry_ms
    commands = _NO_COMMANDS
    if (packed_commands := fields.get(instance_id + b":commands")) is not None:
        commands = _decode_commands(packed_commands, now_ms)
    metadata = NO_METADATA
    if (packed_metadata := fields.get(_metadata_field(instance_id))) is not None:
        metadata = cache.get_or_parse(_metadata_field(instance_id), packed_metadata, _decode_metadata)
    consumer_status = _DEFAULT_CONSUMER_STATUS
    if (packed_status := fields.get(_consumer_field(instance_id))) is not None:
        consumer_status = cache.get_or_parse(_consumer_field(instance_id), packed_status, _decode_consumer_status)
    state = visible_state(
        InstanceState(reported_state.decode()),
        commands.own_pause,
        commands.operator,
        now_ms,
        expired=is_expired,
        evicted=is_evicted,
    )
    instance = Instance(
        service=service,
        id=instance_id.decode(),
        version=_parse_interned_version(record.version),
        majors=record.majors,
        state=state,
        address=record.address,
        metadata=metadata,
        load=_intern(InstanceLoad(in_flight, capacity)),
        last_seen_ms=min(lease_expiry_ms - ttl, now_ms),
        generation=parse_int(generation),
        endpoints=record.endpoints,
        ttl_ms=record.ttl,
        pause=commands.own_pause,
        commands=commands.operator,
        workload=record.workload,
        inbox=record.inbox,
        holds_policy=record.holds_policy,
        requires_mesh=record.requires_mesh,
        pending_majors=record.pending_majors,
        allow_updated_ms=record.allow_updated_ms,
        consumer_status=consumer_status,
    )
    has_unlogged_expiry = commands.has_expired_pause or (is_expired and not is_evicted and evict_at_ms == 0)
    is_evictable = not is_evicted and 0 < evict_at_ms <= now_ms
    return InstanceEntry(instance, has_unlogged_expiry, is_evictable)


def parse_int(text: bytes | float) -> int:
    value = int(text)
    if abs(value) > MAX_LUA_INTEGER:
        raise ValueError("a number exceeds the integer range of Lua")
    return value


def _metadata_field(instance_id: bytes) -> bytes:
    return instance_id + b":meta"


def _consumer_field(instance_id: bytes) -> bytes:
    return instance_id + b":consumer"


def _decode_consumer_status(packed: bytes) -> ConsumerStatus:
    return decode_record(packed, ConsumerStatus, max_bytes=MAX_INSTANCE_RECORD_BYTES)


def _decode_instance_record(packed: bytes) -> _InstanceRecord:
    record = decode_record(packed, _InstanceRecord, max_bytes=MAX_INSTANCE_RECORD_BYTES)
    # `_intern` retains values beyond any quota, so it must not get a long tuple.
    majors = _intern(record.majors) if len(record.majors) == 1 else record.majors
    return replace(
        record,
        version=_intern(record.version),
        majors=majors,
        ttl=_intern(record.ttl),
        workload=_intern(record.workload),
    )


_parse_interned_version = lru_cache(maxsize=1024)(parse_version)


@lru_cache(maxsize=1024, typed=True)
def _intern[T](value: T) -> T:
    """Return an equal object from an earlier call, if there is one. Many instances have the same values."""
    return value


def _decode_metadata(packed: bytes) -> Mapping[str, str]:
    return MappingProxyType(decode_record(packed, _StringMap, max_bytes=MAX_INSTANCE_RECORD_BYTES))


def _decode_commands(packed: bytes, now_ms: int) -> _ActiveCommands:
    record = decode_record(packed, _CommandsRecord, max_bytes=MAX_INSTANCE_RECORD_BYTES)
    own_pause = record.own.to_pause()
    operator_pause = record.operator.to_pause()
    return _ActiveCommands(
        own_pause=drop_if_expired(own_pause, now_ms),
        operator=OperatorCommands(drop_if_expired(operator_pause, now_ms), drain=record.drain),
        has_expired_pause=any(
            pause is not None and not pause.is_active(now_ms) for pause in (own_pause, operator_pause)
        ),
    )


def parse_pause_selector(field: bytes) -> str | None:
    """Return the selector for a field of the hash `pauses`, or None if `resume` could not name that field."""
    with suppress(ValueError):
        scope = field.decode()
        if scope == WHOLE_SERVICE:
            return ""
        if parse_selector(scope).text == scope:
            return scope
    return None


def decode_service_pause(field: bytes, packed: bytes, now_ms: int) -> ServicePause:
    """Decode an entry of the hash `pauses`. A malformed entry can raise any exception."""
    record = decode_record(packed, _ServicePauseRecord, max_bytes=MAX_INSTANCE_RECORD_BYTES)
    selector = parse_pause_selector(field)
    if selector is None:
        raise ValueError("it has an unknown selector")
    return ServicePause(selector, drop_if_expired(record.to_pause(), now_ms), record.updated)


def decode_capture_table(packed: bytes) -> CaptureTable:
    """Decode the result of `encode_capture_table`. Raise `ValueError` if it is malformed."""
    return decode_record(packed, CaptureTable, max_bytes=MAX_TABLE_BYTES)


def decode_endpoints(packed: bytes) -> list[PortEndpoints]:
    """Decode one service's entry in a capture table's endpoints. Raise `ValueError` if it is malformed."""
    return decode_record(packed, list[PortEndpoints], max_bytes=MAX_TABLE_BYTES)


def encode_filter_state(declared: DeclaredFilter | None) -> str:
    if declared is None:
        return ""
    return "removed" if declared.is_removed else "declared"


def decode_filter(key: bytes, state: bytes) -> DeclaredFilter:
    """Decode a filter's key and the result of `encode_filter_state`. Raise ValueError if either is malformed."""
    if state not in (b"declared", b"removed"):
        raise ValueError("the filter's state is unknown")
    return DeclaredFilter.parse(key.decode(), is_removed=state == b"removed")


def encode_subscription(record: SubscriptionRecord) -> str:
    return json.dumps(records.record_as_json(record))


def decode_subscriptions(fields_and_values: Sequence[bytes], now_ms: int) -> Iterator[SubscriptionRecord]:
    """Parse the hash returned by subscriptions.lua.

    An unreadable record is replaced by a placeholder for its field, which is never orphaned, so that its queues stay.
    """
    for field, text in pairs_to_dict(fields_and_values).items():
        try:
            yield _decode_subscription(text, now_ms)
        except ValueError:
            with suppress(ValueError):  # snapshots report a field that is no declaration
                yield records.build_placeholder_record(SubscriptionDeclaration.parse(field.decode()))


def _decode_subscription(text: bytes, now_ms: int) -> SubscriptionRecord:
    reported_at, _, payload = text.partition(b" ")
    if len(payload) > MAX_SUBSCRIPTION_BYTES:
        raise ValueError("the record is too large")
    return records.parse_record(parse_json(payload), max(0, now_ms - int(reported_at)))


def decode_current_version(text: bytes) -> CurrentVersionRecord:
    """Parse the output of `encode_current_version`. Raise `ValueError` if it is malformed."""
    revision, major, workload, *flags = text.decode().split()
    flag_values = {name: flag in flags for flag, name in CURRENT_VERSION_FLAGS.items()}
    deployed = tuple(_decode_deployed_version(flag) for flag in flags if flag.startswith(DEPLOYED_PREFIX))
    workload = "" if workload == "-" else workload
    return CurrentVersionRecord(
        parse_int(revision.encode()), parse_major(major), workload, deployed=deployed, **flag_values
    )


def _decode_deployed_version(word: str) -> DeployedVersion:
    major, stopped_ms = word.removeprefix(DEPLOYED_PREFIX).split(":")
    return DeployedVersion(parse_major(major), parse_int(stopped_ms.encode()))

"""Encodes and decodes the registry's records in Redis. See lua/service/common.lua for the layout."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import msgpack

from meshq.core.names import MAX_MAJOR_VERSION, OPERATOR_NAME, Version, parse_major, parse_version
from meshq.core.registry.instance_updates import MAX_METADATA_ENTRIES, MAX_REASON_LENGTH
from meshq.core.registry.instances import (
    CurrentVersionRecord,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    ServicePause,
    visible_state,
)
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import decode_policy, encode_policy
from meshq.core.selectors import parse_selector
from meshq.core.subscriptions import records
from meshq.core.subscriptions.records import SubscriptionRecord

CURRENT_VERSION_FLAGS = {"asleep": "scaled_to_zero", "chosen": "pinned"}
"""Maps each flag name stored in Redis to the corresponding boolean field of `CurrentVersionRecord`."""
WHOLE_SERVICE = "all"
"""The field of the hash `pauses` for the pause of the whole service. The other fields are major versions or releases."""
MAX_INSTANCE_RECORD_BYTES, MAX_SUBSCRIPTION_BYTES = 16 * 1024, 256 * 1024
"""The limits for one record, which can take 60 times its size once it is parsed."""
NO_METADATA: Mapping[str, str] = MappingProxyType({})
NO_COMMANDS = OperatorCommands()
T = TypeVar("T")


class InstanceRecord(NamedTuple):
    """The instance data that is fixed at registration."""

    version: Version
    majors: tuple[int, ...]
    address: str
    endpoints: Mapping[str, str]
    ttl_ms: int
    workload: str
    inbox: int
    holds_policy: bool
    requires_mesh: bool


class InstanceEntry(NamedTuple):
    """A decoded instance, with flags that show whether its lease or pause has expired."""

    instance: Instance
    is_expired: bool
    """Whether the lease has expired but the instance has not been evicted."""
    has_unlogged_expiry: bool
    """Whether a lease or pause has expired, and the expiry is not in the change log yet."""
    is_evictable: bool
    """Whether the lease expired at least one TTL ago and the instance has not been evicted."""


def encode_instance(instance: Instance, process: str = "") -> bytes:
    """Encode an instance's registration record as msgpack.

    No value can be `bytes`: the Lua scripts also read the record, and their msgpack has no binary type.

    Args:
        instance: The instance to register.
        process: ID of the registering process.
    """
    return _pack(
        {
            "version": str(instance.version),
            "order": version_sort_key(instance.version),
            "majors": instance.majors,
            "address": instance.address,
            "endpoints": dict(instance.endpoints),
            "ttl": instance.ttl_ms,
            "process": process,
            "workload": instance.workload,
            "inbox": instance.inbox,
            "holds_policy": instance.holds_policy,
            "requires_mesh": instance.requires_mesh,
        }
    )


def encode_metadata(metadata: Mapping[str, str]) -> bytes:
    return _pack(dict(sorted(metadata.items()))) if metadata else b""


def encode_pause(pause: Pause | None) -> bytes:
    return b"" if pause is None else _pack({"reason": pause.reason, "until": pause.until_ms})


def encode_load(load: InstanceLoad) -> str:
    return f"{load.in_flight} {load.capacity}"


def encode_route_policy(policy: Policy | None) -> str:
    return "" if policy is None else json.dumps(encode_policy(policy), ensure_ascii=False)


def encode_current_version(current_version: CurrentVersionRecord) -> str:
    """Encode the record as text. The revision comes first, because put_current_version.lua compares it."""
    flags = [flag for flag, name in CURRENT_VERSION_FLAGS.items() if getattr(current_version, name)]
    return " ".join(
        (str(current_version.revision), str(current_version.major), current_version.workload or "-", *flags)
    )


def version_sort_key(version: Version) -> str:
    """Return a string that sorts bytewise in SemVer precedence order and contains no colon.

    A pre-release sorts before its release, because "!" and digits sort before "~". Numeric identifiers sort before
    alphanumeric ones, and by length first. The terminator "!" sorts before every character of an identifier, so a
    version with fewer identifiers comes first.
    """
    padded_numbers = f"{version.major:010d}{version.minor:010d}{version.patch:010d}"
    if not version.prerelease:
        return padded_numbers + "~"
    fields = (f"0{len(f):03d}{f}" if f.isdecimal() else f"1{f}" for f in version.prerelease)
    return padded_numbers + "".join(f"{field}!" for field in fields) + "!"


def _pack(content: object) -> bytes:
    packed: bytes = msgpack.packb(content)
    return packed


MAX_LUA_INTEGER = 2**53
"""The largest integer that Lua represents exactly."""


class RecordCache:
    """Caches the parsed hash fields of one service between reads, because they rarely change.

    Each read creates a new cache from the previous one, so entries for deleted fields are dropped.

    Args:
        previous: The cache from the previous read, if any.
        excluded_ids: For an incremental read, the instances being reread; all other entries are carried over. None for
            a full read, which carries over only the fields that are read again.
    """

    def __init__(self, previous: "RecordCache | None", excluded_ids: Sequence[str] | None) -> None:
        self._previous_entries: dict[bytes, tuple[bytes, Any]] = {} if previous is None else previous._entries
        self._entries: dict[bytes, tuple[bytes, Any]] = {} if excluded_ids is None else self._previous_entries.copy()
        for instance_id in excluded_ids or ():
            for field in (instance_id.encode(), _metadata_field(instance_id.encode())):
                self._entries.pop(field, None)

    def count_bytes(self) -> int:
        return sum(len(field) + len(text) for field, (text, _) in self._entries.items())

    def get_or_parse(self, field: bytes, text: bytes, parse: Callable[[bytes], T]) -> T:
        entry = self._previous_entries.get(field)
        if entry is None or entry[0] != text:
            entry = text, parse(text)
        self._entries[field] = entry
        content: T = entry[1]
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
    record = cache.get_or_parse(instance_id, fields[instance_id], _decode_record)
    generation, reported_state, *numeric_fields = fields[instance_id + b":status"].split()
    _, in_flight, capacity, ttl, expiry_marker = map(parse_int, numeric_fields)
    is_evicted = instance_id not in lease_expiries
    lease_expiry_ms = expiry_marker if is_evicted else parse_int(float(lease_expiries[instance_id]))
    is_expired = now_ms >= lease_expiry_ms
    packed_commands = fields.get(instance_id + b":commands")
    own_pause, commands, has_pause_ended = (
        (None, NO_COMMANDS, False) if packed_commands is None else _decode_commands(packed_commands, now_ms)
    )
    packed_metadata = fields.get(_metadata_field(instance_id))
    instance = Instance(
        service=service,
        id=instance_id.decode(),
        version=record.version,
        majors=record.majors,
        state=visible_state(
            InstanceState(reported_state.decode()), own_pause, commands, now_ms, expired=is_expired, evicted=is_evicted
        ),
        address=record.address,
        metadata=NO_METADATA
        if packed_metadata is None
        else cache.get_or_parse(_metadata_field(instance_id), packed_metadata, _decode_string_map),
        load=_share(InstanceLoad(in_flight, capacity)),
        last_seen_ms=min(lease_expiry_ms - ttl, now_ms),
        generation=parse_int(generation),
        endpoints=record.endpoints,
        ttl_ms=record.ttl_ms,
        pause=own_pause,
        commands=commands,
        workload=record.workload,
        inbox=record.inbox,
        holds_policy=record.holds_policy,
        requires_mesh=record.requires_mesh,
    )
    has_unlogged_expiry = has_pause_ended or (is_expired and not is_evicted and expiry_marker == 0)
    return InstanceEntry(
        instance, is_expired and not is_evicted, has_unlogged_expiry, not is_evicted and now_ms >= lease_expiry_ms + ttl
    )


def parse_int(text: bytes | float) -> int:
    value = int(text)
    if abs(value) > MAX_LUA_INTEGER:
        raise ValueError("a number exceeds the integer range of Lua")
    return value


def _metadata_field(instance_id: bytes) -> bytes:
    return instance_id + b":meta"


def _decode_record(packed: bytes) -> InstanceRecord:
    content = _unpack_map(packed)
    version, majors, address = (content[name] for name in ("version", "majors", "address"))
    endpoints, ttl, workload, inbox = (content[name] for name in ("endpoints", "ttl", "workload", "inbox"))
    is_valid = (
        isinstance(version, str)
        and isinstance(majors, list)
        and all(type(major) is int and 0 <= major <= MAX_MAJOR_VERSION for major in majors)
        and isinstance(address, str)
        and type(ttl) is int
        and isinstance(workload, str)
        and type(inbox) is int
        and 0 <= inbox < MAX_LUA_INTEGER
    )
    if not is_valid:
        raise ValueError("a field of the instance record has an invalid type")
    return InstanceRecord(
        version=_share(parse_version(version)),
        majors=_share(tuple(majors)) if len(majors) == 1 else tuple(majors),  # `_share` retains values beyond any quota
        address=address,
        endpoints=_validate_string_map(endpoints),
        ttl_ms=_share(ttl),
        workload=_share(workload),
        inbox=inbox,
        holds_policy=bool(content.get("holds_policy")),
        requires_mesh=bool(content.get("requires_mesh")),
    )


@lru_cache(maxsize=1024, typed=True)
def _share(value: T) -> T:
    """Return an equal object from an earlier call, if there is one. Many instances have the same values."""
    return value


def _decode_string_map(packed: bytes) -> Mapping[str, str]:
    return _validate_string_map(_unpack_map(packed))


def _validate_string_map(content: object) -> Mapping[str, str]:
    if not isinstance(content, dict) or not all(isinstance(text, str) for pair in content.items() for text in pair):
        raise ValueError("expected a map of strings")
    return MappingProxyType(content)


def _decode_commands(packed: bytes, now_ms: int) -> tuple[Pause | None, OperatorCommands, bool]:
    """Return the instance's own pause, the operator commands, and whether a pause has expired.

    Expired pauses are omitted from the result.
    """
    content = _unpack_map(packed)
    pauses = [_decode_pause(content.get(requester)) for requester in ("own", "operator")]
    own_pause, operator_pause = (pause if pause is not None and pause.is_active(now_ms) else None for pause in pauses)
    return (
        own_pause,
        OperatorCommands(operator_pause, drain=bool(content.get("drain"))),
        [own_pause, operator_pause] != pauses,
    )


def _decode_pause(content: Any) -> Pause | None:
    if content is None:
        return None
    until_ms = content.get("until")
    return Pause(str(content["reason"])[:MAX_REASON_LENGTH], None if until_ms is None else parse_int(until_ms))


def decode_service_pause(field: bytes, packed: bytes, now_ms: int) -> ServicePause:
    """Decode an entry of the hash `pauses`. A malformed entry can raise any exception."""
    content = _unpack_map(packed)
    scope = field.decode()
    return ServicePause(
        "" if scope == WHOLE_SERVICE else parse_selector(scope).text,
        _decode_pause(content) if "reason" in content else None,
        parse_int(content["updated"]),
    ).without_expired(now_ms)


def _unpack_map(packed: bytes) -> dict[Any, Any]:
    if len(packed) > MAX_INSTANCE_RECORD_BYTES:
        raise ValueError(f"the record is larger than {MAX_INSTANCE_RECORD_BYTES} bytes")
    try:
        content = msgpack.unpackb(packed, max_map_len=MAX_METADATA_ENTRIES)
    except (msgpack.UnpackException, RecursionError) as error:
        raise ValueError("invalid msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("expected a msgpack map")  # noqa: TRY004 - all malformed data raises ValueError
    return content


def operators_only_policy(service: str) -> Policy:
    """Return a route policy that allows only operators, for use when the stored `allow` list cannot be parsed."""
    return Policy(service, allow=frozenset({OPERATOR_NAME}))


def decode_route_policy(service: str, text: bytes) -> tuple[Policy, str]:
    """Parse a stored route policy, ignoring parts that only a newer release understands.

    Returns:
        The policy and an error message. The message is "" unless `allow` cannot be parsed, in which case the policy
        allows only operators.
    """
    try:
        stored_policy = json.loads(text)
    except (ValueError, RecursionError) as error:
        return operators_only_policy(service), str(error)
    return decode_policy(service, stored_policy)


def encode_subscription(record: SubscriptionRecord) -> str:
    return json.dumps(records.record_as_json(record))


def decode_subscriptions(fields_and_values: Sequence[bytes], now_ms: int) -> Iterator[SubscriptionRecord]:
    """Parse the hash returned by subscriptions.lua, skipping entries that this release cannot read."""
    for text in fields_and_values[1::2]:
        reported_at, _, payload = text.partition(b" ")
        with suppress(ValueError, RecursionError):
            if len(payload) <= MAX_SUBSCRIPTION_BYTES:
                yield records.parse_record(json.loads(payload), max(0, now_ms - int(reported_at)))


def decode_current_version(text: bytes) -> CurrentVersionRecord:
    """Parse the output of `encode_current_version`. Raise `ValueError` if it is malformed."""
    revision, major, workload, *flags = text.decode().split()
    flag_values = {name: flag in flags for flag, name in CURRENT_VERSION_FLAGS.items()}
    return CurrentVersionRecord(
        parse_int(revision.encode()), parse_major(major), "" if workload == "-" else workload, **flag_values
    )


def pairs_to_dict(fields_and_values: Sequence[bytes]) -> dict[bytes, bytes]:
    return dict(zip(fields_and_values[::2], fields_and_values[1::2], strict=True))

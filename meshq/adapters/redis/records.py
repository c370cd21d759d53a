"""Writes and reads an instance's records in Redis (lua/service/common.lua has the layout)."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import msgpack

from meshq.core.names import MAX_MAJOR, OPERATOR_NAME, Version, parse_major, parse_version
from meshq.core.registry.instances import (
    CurrentVersionRecord,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    visible_state,
)
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import decode_policy, policy_as_json
from meshq.core.subscriptions import records
from meshq.core.subscriptions.records import SubscriptionRecord

CURRENT_VERSION_FLAGS = {"asleep": "scaled_to_zero", "chosen": "pinned"}
"""The flag as stored in Redis -> the boolean field of `CurrentVersionRecord`."""
NO_METADATA: Mapping[str, str] = MappingProxyType({})
T = TypeVar("T")


class InstanceRecord(NamedTuple):
    """The facts that an instance gives when it registers."""

    version: Version
    majors: tuple[int, ...]
    address: str
    endpoints: Mapping[str, str]
    ttl_ms: int
    workload: str


class InstanceEntry(NamedTuple):
    """An instance as readers see it."""

    instance: Instance
    is_expired: bool
    """The lease has expired, but the instance is not given up."""
    has_unlogged_change: bool
    """The lease has expired or a pause has ended, and the log does not say so yet."""
    is_evictable: bool
    """The instance can be given up."""


def encode_instance(instance: Instance, process: str = "") -> bytes:
    """`process` identifies the registering process. No value may be bytes: Redis's scripts read the record too, and
    their msgpack has no binary type."""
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
        }
    )


def encode_metadata(metadata: Mapping[str, str]) -> bytes:
    return _pack(dict(sorted(metadata.items()))) if metadata else b""


def encode_pause(pause: Pause | None) -> bytes:
    return b"" if pause is None else _pack({"reason": pause.reason, "until": pause.until_ms})


def encode_load(load: InstanceLoad) -> str:
    return f"{load.in_flight} {load.capacity}"


def encode_route_policy(policy: Policy | None) -> str:
    return "" if policy is None else json.dumps(policy_as_json(policy), ensure_ascii=False)


def encode_current_version(current: CurrentVersionRecord) -> str:
    """The revision comes first, because put_current_version.lua compares it."""
    flags = [flag for flag, name in CURRENT_VERSION_FLAGS.items() if getattr(current, name)]
    return " ".join((str(current.revision), str(current.major), current.workload or "-", *flags))


def version_sort_key(version: Version) -> str:
    """A string whose byte order is the versions' precedence. It contains no colon.

    A pre-release comes before its release: "!" and digits are below "~". Numeric fields come before others, and compare
    by length first. "!" is below every character of a field, so fewer fields come before more."""
    numbers = f"{version.major:010d}{version.minor:010d}{version.patch:010d}"
    if not version.prerelease:
        return numbers + "~"
    fields = (f"0{len(f):03d}{f}" if f.isdecimal() else f"1{f}" for f in version.prerelease)
    return numbers + "".join(f"{field}!" for field in fields) + "!"


def _pack(content: object) -> bytes:
    packed: bytes = msgpack.packb(content)
    return packed


MAX_LUA_INTEGER = 2**53
"""The largest integer that Lua represents exactly."""


class RecordCache:
    """The parsed fields of one service. They rarely change, so most need no parsing again. Only the fields of the
    current answer are kept."""

    def __init__(self, previous: "RecordCache | None", excluded_ids: Sequence[str] | None) -> None:
        """Carry over the fields of `previous`, except those of the instances in `excluded_ids`. If `excluded_ids` is None, carry over only
        the fields that are read again."""
        self._previous: dict[bytes, tuple[bytes, Any]] = {} if previous is None else previous._entries
        self._entries: dict[bytes, tuple[bytes, Any]] = {} if excluded_ids is None else self._previous.copy()
        for instance_id in excluded_ids or ():
            for field in (instance_id.encode(), _metadata_field(instance_id.encode())):
                self._entries.pop(field, None)

    def get_or_parse(self, field: bytes, text: bytes, parse: Callable[[bytes], T]) -> T:
        entry = self._previous.get(field)
        if entry is None or entry[0] != text:
            entry = text, parse(text)
        self._entries[field] = entry
        content: T = entry[1]
        return content


def decode_instance(
    service: str,
    instance_id: bytes,
    fields: Mapping[bytes, bytes],
    deadlines: Mapping[bytes, bytes],
    now_ms: int,
    cache: RecordCache,
) -> InstanceEntry:
    """`deadlines` has the instances that were not given up. An unreadable record may raise any exception."""
    record = cache.get_or_parse(instance_id, fields[instance_id], _decode_record)
    generation, reported_state, *numbers = fields[instance_id + b":status"].split()
    _, in_flight, capacity, ttl, expiry_marker = map(parse_int, numbers)
    is_evicted = instance_id not in deadlines
    deadline = expiry_marker if is_evicted else parse_int(float(deadlines[instance_id]))
    is_expired = now_ms >= deadline
    packed_commands = fields.get(instance_id + b":wants")
    own_pause, commands, has_pause_ended = (
        (None, OperatorCommands(), False) if packed_commands is None else _decode_commands(packed_commands, now_ms)
    )
    packed_metadata = fields.get(_metadata_field(instance_id))
    instance = Instance(
        service,
        instance_id.decode(),
        record.version,
        record.majors,
        visible_state(
            InstanceState(reported_state.decode()), own_pause, commands, now_ms, expired=is_expired, evicted=is_evicted
        ),
        record.address,
        NO_METADATA
        if packed_metadata is None
        else cache.get_or_parse(_metadata_field(instance_id), packed_metadata, _decode_string_map),
        InstanceLoad(in_flight, capacity),
        min(deadline - ttl, now_ms),
        parse_int(generation),
        record.endpoints,
        record.ttl_ms,
        own_pause,
        commands,
        record.workload,
    )
    has_unlogged_change = has_pause_ended or (is_expired and not is_evicted and expiry_marker == 0)
    return InstanceEntry(
        instance, is_expired and not is_evicted, has_unlogged_change, not is_evicted and now_ms >= deadline + ttl
    )


def parse_int(text: bytes | float) -> int:
    value = int(text)
    if abs(value) > MAX_LUA_INTEGER:
        raise ValueError("a number is too large")
    return value


def _metadata_field(instance_id: bytes) -> bytes:
    return instance_id + b":meta"


def _decode_record(packed: bytes) -> InstanceRecord:
    content = _unpack_map(packed)
    version, majors, address = (content[name] for name in ("version", "majors", "address"))
    endpoints, ttl, workload = content.get("endpoints", {}), content.get("ttl", 0), content.get("workload", "")
    is_valid = (
        isinstance(version, str)
        and isinstance(majors, list)
        and all(type(major) is int and 0 <= major <= MAX_MAJOR for major in majors)
        and isinstance(address, str)
        and type(ttl) is int
        and isinstance(workload, str)
    )
    if not is_valid:
        raise ValueError("a field has the wrong type")
    return InstanceRecord(
        parse_version(version), tuple(majors), address, _validate_string_map(endpoints), ttl, workload
    )


def _decode_string_map(packed: bytes) -> Mapping[str, str]:
    return _validate_string_map(_unpack_map(packed))


def _validate_string_map(content: object) -> Mapping[str, str]:
    if not isinstance(content, dict) or not all(isinstance(text, str) for pair in content.items() for text in pair):
        raise ValueError("not a map of texts")
    return MappingProxyType(content)


def _decode_commands(packed: bytes, now_ms: int) -> tuple[Pause | None, OperatorCommands, bool]:
    """The instance's own pause, the operator's orders, and whether a pause has ended. Ended pauses are left out."""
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
    until = content.get("until")
    return Pause(str(content["reason"]), None if until is None else parse_int(until))


def _unpack_map(packed: bytes) -> dict[Any, Any]:
    try:
        content = msgpack.unpackb(packed)
    except (msgpack.UnpackException, RecursionError) as error:
        raise ValueError("not msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("not a map")  # noqa: TRY004 - all unreadable data raise ValueError
    return content


def operators_only_policy(service: str) -> Policy:
    """Replaces a policy whose `allow` this release cannot read. The real one might exclude anyone but operators."""
    return Policy(service, allow=frozenset({OPERATOR_NAME}))


def decode_route_policy(service: str, text: bytes) -> tuple[Policy, str]:
    """Parse the parts of a policy that this release understands; a later release may have written it. If `allow` is
    unreadable, only operators may call, and the second value says why. Otherwise the second value is ""."""
    try:
        stored = json.loads(text)
    except (ValueError, RecursionError) as error:
        return operators_only_policy(service), str(error)
    return decode_policy(service, stored)


def encode_subscription(record: SubscriptionRecord) -> str:
    return json.dumps(records.record_as_json(record))


def decode_subscriptions(flat: Sequence[bytes], now_ms: int) -> Iterator[SubscriptionRecord]:
    """Parse the answer of subscriptions.lua. Entries that this version cannot read are skipped."""
    for text in flat[1::2]:
        reported_at, _, payload = text.partition(b" ")
        with suppress(ValueError):
            yield records.parse_record(json.loads(payload), max(0, now_ms - int(reported_at)))


def decode_current_version(text: bytes) -> CurrentVersionRecord:
    """Raises ValueError."""
    revision, major, workload, *flags = text.decode().split()
    flag_values = {name: flag in flags for flag, name in CURRENT_VERSION_FLAGS.items()}
    return CurrentVersionRecord(
        parse_int(revision.encode()), parse_major(major), "" if workload == "-" else workload, **flag_values
    )


def pairs_to_dict(flat: Sequence[bytes]) -> dict[bytes, bytes]:
    return dict(zip(flat[::2], flat[1::2], strict=True))

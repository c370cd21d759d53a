r"""The on-disk encoding of a registry snapshot, which lets a sidecar start while the registry is unavailable.

The file consists of:

    meshq-snapshot 1\n   the format version; other versions are rejected
    32 bytes            SHA-256 of the rest
    msgpack             {"saved", "revision", "epoch", "services": [[name, [[major, version]...], [instance...]]...],
                        "policies": {service: route policy as JSON}, "policyMs": {service: when it was set},
                        "current": {service: CurrentVersionRecord},
                        "subscriptions": {service: [SubscriptionDeclaration as text]},
                        "pauses": {service: [ServicePause]}}

An instance is a row in the order of `_INSTANCE_COLUMNS`. The file is a cache: it is read as a whole or not at all.
"""

import hashlib
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import msgpack

from meshq.core.names import InvalidNameError, Version, parse_version
from meshq.core.registry.instances import (
    CurrentVersionRecord,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    ServicePause,
    ServiceRecord,
    Snapshot,
)
from meshq.core.registry.route_policy_codec import decode_policy, encode_policy
from meshq.core.subscriptions.model import SubscriptionDeclaration

_MAGIC = b"meshq-snapshot 1\n"
_DIGEST_BYTES = 32


class CachedSnapshot(NamedTuple):
    """A snapshot read from disk, and the time at which it was saved."""

    snapshot: Snapshot
    saved_ms: int
    """The mesh time at which the snapshot was saved, in Unix milliseconds."""


def encode_snapshot(snapshot: Snapshot, saved_ms: int) -> bytes:
    content = {
        "saved": saved_ms,
        "revision": snapshot.revision,
        "epoch": snapshot.epoch,
        "services": [
            [
                service.name,
                [*service.majors.items()],
                [[getattr(i, name) for name in _INSTANCE_COLUMNS] for i in service.instances],
            ]
            for service in snapshot.services.values()
        ],
        "policies": {name: encode_policy(policy) for name, policy in snapshot.policies.items()},
        "policyMs": snapshot.policy_updated_ms,
        "current": {service.name: service.current for service in snapshot.services.values() if service.current},
        "subscriptions": {name: [*map(str, service.subscriptions)] for name, service in snapshot.services.items()},
        "pauses": snapshot.pauses,
    }
    packed_snapshot: bytes = msgpack.packb(content, default=_to_msgpack, strict_types=True)
    return _MAGIC + hashlib.sha256(packed_snapshot).digest() + packed_snapshot


def decode_snapshot(data: bytes) -> CachedSnapshot:
    """Decode a snapshot and mark it as stale. Raise ValueError if the data is corrupt or in another format version."""
    header_size = len(_MAGIC) + _DIGEST_BYTES
    if not data.startswith(_MAGIC):
        raise ValueError("the snapshot file was written by another version of meshq")
    packed_snapshot = data[header_size:]
    if hashlib.sha256(packed_snapshot).digest() != data[len(_MAGIC) : header_size]:
        raise ValueError("the snapshot file is damaged: checksum mismatch")
    try:
        content = msgpack.unpackb(packed_snapshot)
        services = {name: _decode_service(name, majors, rows, content) for name, majors, rows in content["services"]}
        policies = {name: decode_policy(name, policy)[0] for name, policy in content["policies"].items()}
        snapshot = Snapshot(
            int(content["revision"]),
            MappingProxyType(services),
            stale=True,
            policies=MappingProxyType(policies),
            policy_updated_ms=MappingProxyType(
                {str(name): int(updated_ms) for name, updated_ms in content["policyMs"].items()}
            ),
            epoch=str(content["epoch"]),
            pauses=decode_service_pauses(content["pauses"]),
        )
        return CachedSnapshot(snapshot, int(content["saved"]))
    except (msgpack.UnpackException, LookupError, TypeError, AttributeError, RecursionError, InvalidNameError) as error:
        raise ValueError(f"the snapshot file cannot be read: {error!r}") from error


def _decode_service(name: str, majors: list[Any], rows: list[Any], content: dict[str, Any]) -> ServiceRecord:
    versions = {int(major): parse_version(version) for major, version in majors}
    current_version_row = content["current"].get(name)
    return ServiceRecord(
        name,
        MappingProxyType(versions),
        tuple(_decode_instance(name, row) for row in rows),
        None if current_version_row is None else CurrentVersionRecord(*current_version_row),
        tuple(map(SubscriptionDeclaration.parse, content["subscriptions"][name])),
    )


def _to_msgpack(value: Any) -> Any:
    """Convert a value that msgpack cannot serialise natively."""
    match value:
        case Version():
            return str(value)
        case InstanceState():
            return value.value
        case tuple():
            return list(value)
        case _:
            return dict(value)


def decode_service_pauses(content: Mapping[str, Any]) -> Mapping[str, tuple[ServicePause, ...]]:
    """Rebuild `Snapshot.pauses` from its plain form, in which the tuples are lists."""
    return MappingProxyType(
        {
            name: tuple(
                ServicePause("" if selector is None else str(selector), _decode_pause(pause), int(updated_ms))
                for selector, pause, updated_ms in rows
            )
            for name, rows in content.items()
        }
    )


def _decode_pause(row: list[Any] | None) -> Pause | None:
    return None if row is None else Pause(*row)


def _decode_string_map(raw: dict[str, str]) -> Mapping[str, str]:
    return MappingProxyType(dict(raw))


_INSTANCE_COLUMNS: dict[str, Callable[[Any], Any]] = {
    "id": str,
    "version": parse_version,
    "majors": tuple,
    "state": InstanceState,
    "address": str,
    "metadata": _decode_string_map,
    "load": InstanceLoad._make,
    "last_seen_ms": int,
    "generation": int,
    "endpoints": _decode_string_map,
    "ttl_ms": int,
    "pause": _decode_pause,
    "commands": lambda row: OperatorCommands(_decode_pause(row[0]), row[1]),
    "workload": str,
    "inbox": int,
    "holds_policy": bool,
    "requires_mesh": bool,
}
"""The `Instance` attributes in the order in which they are stored, each with its decoder."""


def _decode_instance(service: str, row: list[Any]) -> Instance:
    return Instance(
        service, **{name: decode(value) for (name, decode), value in zip(_INSTANCE_COLUMNS.items(), row, strict=True)}
    )

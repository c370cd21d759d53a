"""The picture of the mesh as bytes, for a sidecar's disk: with it the sidecar can start while the registry is away.

    meshq-picture 1\n   the version of the format; other versions are refused
    32 bytes            SHA-256 of the rest
    msgpack             {"saved", "revision", "epoch", "services": [[name, [[major, version]...], [instance...]]...],
                        "policies": {service: a route policy, as JSON}, "policyMs": {service: when it was put},
                        "current": {service: a Current}, "subscriptions": {service: [a Declaration, as text]}}

An instance is a row in the order of `_COLUMNS`. The file is a cache: it is read as a whole or not at all."""

import hashlib
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import msgpack

from meshq.core.names import BadName, Version, parse_version
from meshq.core.registry.instances import Commands, Current, Instance, Load, Pause, ServiceRecord, Snapshot, State
from meshq.core.registry.route_policy_codec import decode_policy, policy_as_json
from meshq.core.subscriptions.model import Declaration

_MAGIC = b"meshq-picture 1\n"
_DIGEST = 32


class KeptPicture(NamedTuple):
    picture: Snapshot
    saved_ms: int
    """Mesh time in Unix milliseconds."""


def encode_picture(picture: Snapshot, saved_ms: int) -> bytes:
    content = {
        "saved": saved_ms,
        "revision": picture.revision,
        "epoch": picture.epoch,
        "services": [
            [
                service.name,
                [*service.majors.items()],
                [[getattr(i, name) for name in _COLUMNS] for i in service.instances],
            ]
            for service in picture.services.values()
        ],
        "policies": {name: policy_as_json(policy) for name, policy in picture.policies.items()},
        "policyMs": picture.policy_ms,
        "current": {service.name: service.current for service in picture.services.values() if service.current},
        "subscriptions": {name: [*map(str, service.subscriptions)] for name, service in picture.services.items()},
    }
    packed: bytes = msgpack.packb(content, default=_plain, strict_types=True)
    return _MAGIC + hashlib.sha256(packed).digest() + packed


def decode_picture(data: bytes) -> KeptPicture:
    """The picture is marked as stale. Raises ValueError unless this version's `encode_picture` made the bytes."""
    head = len(_MAGIC) + _DIGEST
    if not data.startswith(_MAGIC):
        raise ValueError("another version of meshq wrote it")
    packed = data[head:]
    if hashlib.sha256(packed).digest() != data[len(_MAGIC) : head]:
        raise ValueError("it is damaged: its checksum is wrong")
    try:
        content = msgpack.unpackb(packed)
        services = {name: _service(name, majors, rows, content) for name, majors, rows in content["services"]}
        policies = {name: decode_policy(name, policy)[0] for name, policy in content["policies"].items()}
        picture = Snapshot(
            int(content["revision"]),
            MappingProxyType(services),
            stale=True,
            policies=MappingProxyType(policies),
            policy_ms=MappingProxyType({str(name): int(at) for name, at in content["policyMs"].items()}),
            epoch=str(content["epoch"]),
        )
        return KeptPicture(picture, int(content["saved"]))
    except (msgpack.UnpackException, LookupError, TypeError, AttributeError, RecursionError, BadName) as error:
        raise ValueError(f"it cannot be read: {error!r}") from error


def _service(name: str, majors: list[Any], rows: list[Any], content: dict[str, Any]) -> ServiceRecord:
    known = {int(major): parse_version(version) for major, version in majors}
    current = content.get("current", {}).get(name)
    return ServiceRecord(
        name,
        MappingProxyType(known),
        tuple(_instance(name, row) for row in rows),
        None if current is None else Current(*current),
        tuple(map(Declaration.parse, content.get("subscriptions", {}).get(name, ()))),
    )


def _plain(value: Any) -> Any:
    """The form in which msgpack writes one of our values."""
    match value:
        case Version():
            return str(value)
        case State():
            return value.value
        case tuple():
            return list(value)
        case _:
            return dict(value)


def _pause(row: list[Any] | None) -> Pause | None:
    return None if row is None else Pause(*row)


def _texts(found: dict[str, str]) -> Mapping[str, str]:
    return MappingProxyType(dict(found))


_COLUMNS: dict[str, Callable[[Any], Any]] = {
    "id": str,
    "version": parse_version,
    "majors": tuple,
    "state": State,
    "address": str,
    "metadata": _texts,
    "load": Load._make,
    "last_seen_ms": int,
    "generation": int,
    "endpoints": _texts,
    "ttl_ms": int,
    "pause": _pause,
    "commands": lambda row: Commands(_pause(row[0]), row[1]),
    "workload": str,
}
"""The attributes of an instance, in the order of its row, and how each is read. Earlier versions wrote no workload."""


def _instance(service: str, row: list[Any]) -> Instance:
    return Instance(service, **{name: read(value) for (name, read), value in zip(_COLUMNS.items(), row, strict=False)})

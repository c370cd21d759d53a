"""The wanted state of a broker, in the format in which RabbitMQ exports and imports it (rabbitmq.com/docs/definitions),
and its differences from the actual state."""

from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Any, Literal, NamedTuple

from meshq.core.acl.permissions import Rights
from meshq.core.protocol.topology import Topology

Definitions = dict[str, list[dict[str, Any]]]
"""Kind -> the objects of that kind."""

OURS = "meshq"
"""The tag of users that meshq made. meshq removes no other users."""

IDENTITY = {
    "vhosts": ("name",),
    "users": ("name",),
    "exchanges": ("vhost", "name"),
    "queues": ("vhost", "name"),
    "bindings": ("vhost", "source", "destination", "destination_type", "routing_key"),
    "permissions": ("vhost", "user"),
    "topic_permissions": ("vhost", "user", "exchange"),
}
"""Kind -> the keys that identify an object, with the kinds in the order of creation."""


def as_object(value: object) -> dict[str, Any]:
    """A JSON object from the management API, which may omit an empty one or encode it as `[]` (rabbitmq-server issue
    2684). That also happens to a response or a list item in which none of the requested columns exists."""
    return value if isinstance(value, dict) else {}


def counts_messages(overview: Mapping[str, Any]) -> bool:
    """Whether the broker counts published and consumed messages, according to its `/api/overview`."""
    return overview.get("rates_mode") in ("basic", "detailed") and not overview.get("disable_stats")


def objects(topology: Topology, vhost: str) -> Definitions:
    exchanges = [
        {
            "name": exchange.name,
            "vhost": vhost,
            "type": exchange.kind,
            "durable": True,
            "auto_delete": False,
            "internal": exchange.internal,
            "arguments": dict(exchange.arguments),
        }
        for exchange in topology.exchanges
    ]
    queues = [
        {
            "name": queue.name,
            "vhost": vhost,
            "durable": queue.durable,
            "auto_delete": False,
            "arguments": dict(queue.arguments),
        }
        for queue in topology.queues
    ]
    bindings: list[dict[str, Any]] = [
        {
            "source": binding.source,
            "vhost": vhost,
            "destination": binding.destination,
            "destination_type": "exchange" if binding.to_exchange else "queue",
            "routing_key": binding.key,
            "arguments": {},
        }
        for binding in topology.bindings
    ]
    return {"vhosts": [{"name": vhost}], "exchanges": exchanges, "queues": queues, "bindings": bindings}


def permissions(all_given: Iterable[Rights], vhost: str) -> Definitions:
    """Each user is named after its service."""
    own, topics = [], []
    for given in all_given:
        who = {"user": given.service, "vhost": vhost}
        own.append({**who, "configure": given.configure, "write": given.write, "read": given.read})
        topics += [{**who, **topic._asdict()} for topic in given.topics]
    return {"permissions": own, "topic_permissions": topics}


def user(name: str, password: str, *tags: str) -> dict[str, Any]:
    """The salt is derived from the password, so that the output is reproducible."""
    salt = sha256(f"meshq salt\0{password}".encode()).digest()[:4]
    hashed = b64encode(salt + sha256(salt + password.encode()).digest()).decode()
    algorithm = "rabbit_password_hashing_sha256"
    return {"name": name, "password_hash": hashed, "hashing_algorithm": algorithm, "tags": [OURS, *tags]}


class Difference(NamedTuple):
    change: Literal["add", "change", "remove"]
    kind: str
    """A key of IDENTITY."""
    item: dict[str, Any]
    """The desired object; the existing one if it should be removed."""


def differences(wanted: Definitions, found: Definitions) -> Iterator[Difference]:
    """`found` is the broker's whole state. The only removals reported are the permissions of our own users in this
    virtual host."""
    (vhost,) = (each["name"] for each in wanted["vhosts"])
    for kind, identity in IDENTITY.items():
        there = {tuple(item.get(name) for name in identity): item for item in found.get(kind, ())}
        for item in wanted[kind]:
            has = there.pop(tuple(item[name] for name in identity), None)
            if has is None:
                yield Difference("add", kind, item)
            elif not _same(item, has):
                yield Difference("change", kind, item)
        if kind == "permissions":  # without them, topic permissions allow nothing
            ours = {each["name"] for each in found.get("users", ()) if OURS in _tags(each)}
            gone = (item for item in there.values() if item["vhost"] == vhost and item["user"] in ours)
            yield from (Difference("remove", kind, item) for item in gone)


def _same(wanted: dict[str, Any], found: dict[str, Any]) -> bool:
    """The broker's object may have more keys."""
    for name, value in wanted.items():
        if name == "tags":
            if set(value) != set(_tags(found)):
                return False
        elif isinstance(value, dict):
            if not _same(value, as_object(found.get(name))):
                return False
        elif found.get(name) != value:
            return False
    return True


def _tags(user: dict[str, Any]) -> list[str]:
    """RabbitMQ 3.8 exports tags as one comma-separated string."""
    tags = user.get("tags") or []
    return tags.split(",") if isinstance(tags, str) else list(tags)

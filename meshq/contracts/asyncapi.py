"""Compares two AsyncAPI documents, version 3. Messages that a service receives are requests to it; messages that it
sends or replies are responses.

Operations are matched by action, channel and the title of the message: `POST /create` for a route, `payments.settled@1`
for an event. The service's own major version in the names of its queues does not count."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from meshq.contracts.reading import BadDocument, ContractReader, Node, listed
from meshq.contracts.schemas import ContractChange, Direction, differences
from meshq.core.names import BadName, parse_version, topic

_WAYS = {"receive": (Direction.REQUEST, Direction.RESPONSE), "send": (Direction.RESPONSE, Direction.REQUEST)}


class _Message(NamedTuple):
    operation: str
    action: str
    channel: str
    title: str
    node: Node
    replies: tuple[Node, ...]

    @property
    def key(self) -> tuple[str, str, str]:
        return self.action, self.channel, self.title


def compare(old: ContractReader, new: ContractReader) -> Iterator[ContractChange]:
    left = list(_messages(new))
    for was in _messages(old):
        now = _match(was, left)
        if now is None:
            yield ContractChange(was.title, "is gone", True)
        else:
            left.remove(now)
            yield from _told(old, was, new, now)
    yield from (ContractChange(each.title, "is new", False) for each in left)


def _match(was: _Message, those: list[_Message]) -> _Message | None:
    """An event may have two subscriptions, so the message of the same operation is preferred."""
    found = [each for each in those if each.key == was.key]
    return next((each for each in found if each.operation == was.operation), found[0] if found else None)


def _told(old: ContractReader, was: _Message, new: ContractReader, now: _Message) -> Iterator[ContractChange]:
    way, back = _WAYS[was.action]
    for part, name in (("payload", "request"), ("headers", "headers")):
        yield from differences(f"{was.title} {name}", way, old, _schema(was.node, part), new, _schema(now.node, part))
    replies = {_title(each): each for each in now.replies}
    for reply in was.replies:
        place = f"{was.title} response"
        given = replies.get(_title(reply))
        if given is None:
            yield ContractChange(place, f"is no longer {_title(reply)}", True)
        else:
            yield from differences(place, back, old, _schema(reply, "payload"), new, _schema(given, "payload"))


def _messages(of: ContractReader) -> Iterator[_Message]:
    own = _own_topic(of)
    operations = of.map_at(of.document, "operations")
    for name, node in operations.items():
        operation = of.followed(node, name)
        action = operation.get("action")
        if not isinstance(action, str) or action not in _WAYS:
            raise BadDocument(f"the operation {name} neither sends nor receives")
        channel = of.followed(operation.get("channel"), f"the channel of {name}")
        address = str(channel.get("address"))
        if own and f".{own}." in f".{address}.":
            address = address.replace(own, own.rpartition(".v")[0])
        reply = of.map_at(operation, "reply", f"the reply of {name}")
        replies = tuple(_of_operation(of, reply))
        for message in _of_operation(of, operation):
            yield _Message(name, action, address, _title(message), message, replies)


def _of_operation(of: ContractReader, node: Node) -> Iterator[Node]:
    """The messages that the operation names, or else all messages of its channel."""
    channel = of.map_at(node, "channel", "a channel")
    those = of.map_at(channel, "messages", "the messages of a channel").values()
    for each in listed(node, "messages") if "messages" in node else those:
        yield of.followed(each, "a message")


def _title(message: Node) -> str:
    return str(message.get("title") or message.get("name") or "the message")


def _schema(message: Node, part: str) -> Any:
    schema = message.get(part, True)
    if isinstance(schema, Mapping) and "schemaFormat" in schema:
        return schema.get("schema", True)
    return schema


def _own_topic(of: ContractReader) -> str:
    """The service's topic, such as `orders.v2`; "" if title and version do not form one."""
    info = of.map_at(of.document, "info")
    try:
        return topic(str(info.get("title", "")), parse_version(str(info.get("version", ""))).major)
    except BadName:
        return ""

"""Publishing events: batches in the form of CloudEvents, and the outcome of each event."""

import base64
import json
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable
from typing import Any, NamedTuple

from meshq.core.http import HttpResponse, get_header
from meshq.sdk.bodies import JSON, encode
from meshq.sdk.errors import MeshError

MAX_BATCH_EVENTS = 500
"""The most events in one request."""
MAX_BATCH_BYTES = 2**20
"""The most bytes in one request: well below a sidecar's limit (MESHQ_MAX_BODY, 4 MiB by default)."""


class Published(NamedTuple):
    """The outcome of publishing one event."""

    id: str
    """The id of the event's message."""
    subscribers: bool | None
    """False if the event has no subscribers; None if it has some, or if that is not known yet."""
    problem: MeshError | None = None
    """Why the event was refused; None if it is stored durably."""

    @classmethod
    def from_response(cls, response: HttpResponse) -> "Published":
        """Reads the sidecar's answer to one accepted event."""
        message_id = get_header(response.headers, b"meshq-message-id") or b""
        return cls(message_id.decode(), False if get_header(response.headers, b"meshq-subscribers") == b"0" else None)


class EventBatch(NamedTuple):
    size: int
    body: bytes
    """`application/cloudevents-batch+json`; the sidecar fills in missing attributes."""


async def iter_batches(
    items: Iterable[Any] | AsyncIterable[Any],
    key: Callable[[Any], str] | None,
    id: Callable[[Any], str] | None,
    max_bytes: int = MAX_BATCH_BYTES,
) -> AsyncGenerator[EventBatch, None]:
    """The items as batches, in order. A batch has at most BATCH events, and at most `max_bytes` bytes unless one event is
    larger. Items are read only when the next batch needs them. Raises TypeError, as bodies.encode."""
    encoded_events: list[bytes] = []
    size = 0
    async for item in _iterate(items):
        encoded_event = _encode_event(item, key, id)
        if encoded_events and (len(encoded_events) == MAX_BATCH_EVENTS or size + len(encoded_event) > max_bytes):
            yield EventBatch(len(encoded_events), b"[%b]" % b",".join(encoded_events))
            encoded_events, size = [], 0
        encoded_events.append(encoded_event)
        size += len(encoded_event)
    if encoded_events:
        yield EventBatch(len(encoded_events), b"[%b]" % b",".join(encoded_events))


async def _iterate(items: Iterable[Any] | AsyncIterable[Any]) -> AsyncGenerator[Any, None]:
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


def _encode_event(item: Any, key: Callable[[Any], str] | None, id: Callable[[Any], str] | None) -> bytes:
    body, content_type = encode(item)
    attributes: dict[str, str] = {"specversion": "1.0"}
    if id is not None:
        attributes["id"] = id(item)
    if key is not None:
        attributes["partitionkey"] = key(item)
    if content_type and content_type != JSON:
        attributes["datacontenttype"] = content_type
    head = json.dumps(attributes, ensure_ascii=False).encode()
    if body is None:
        return head
    if content_type == JSON:
        return b'%b,"data":%b}' % (head[:-1], body)
    return b'%b,"data_base64":"%b"}' % (head[:-1], base64.b64encode(body))


def parse_batch_outcomes(response: HttpResponse) -> list[Published] | None:
    """The outcome of each event of a batch; None if the answer does not list them."""
    try:
        return [_parse_outcome(outcome) for outcome in json.loads(response.body)["events"]]
    except (ValueError, KeyError, TypeError):
        return None


def _parse_outcome(outcome: dict[str, Any]) -> Published:
    message_id = str(outcome["id"])
    if outcome["status"] == "accepted":
        return Published(message_id, False if outcome.get("subscribers") == 0 else None)
    return Published(message_id, None, MeshError(str(outcome["code"]), str(outcome.get("detail", ""))))

"""Publishing events: batches in the form of CloudEvents, and the outcome of each event."""

import base64
import json
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable
from typing import Any, NamedTuple

from meshq.core.http import HttpResponse, header
from meshq.sdk.bodies import JSON, encode
from meshq.sdk.errors import MeshError

BATCH = 500
"""The most events in one request."""
MOST_BYTES = 2**20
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
    def of(cls, response: HttpResponse) -> "Published":
        """Reads the sidecar's answer to one accepted event."""
        ident = header(response.headers, b"meshq-message-id") or b""
        return cls(ident.decode(), False if header(response.headers, b"meshq-subscribers") == b"0" else None)


class Batch(NamedTuple):
    size: int
    body: bytes
    """`application/cloudevents-batch+json`; the sidecar fills in missing attributes."""


async def batches(
    items: Iterable[Any] | AsyncIterable[Any],
    key: Callable[[Any], str] | None,
    id: Callable[[Any], str] | None,
    most: int = MOST_BYTES,
) -> AsyncGenerator[Batch, None]:
    """The items as batches, in order. A batch has at most BATCH events, and at most `most` bytes unless one event is
    larger. Items are read only when the next batch needs them. Raises TypeError, as bodies.encode."""
    members: list[bytes] = []
    size = 0
    async for item in _each(items):
        member = _member(item, key, id)
        if members and (len(members) == BATCH or size + len(member) > most):
            yield Batch(len(members), b"[%b]" % b",".join(members))
            members, size = [], 0
        members.append(member)
        size += len(member)
    if members:
        yield Batch(len(members), b"[%b]" % b",".join(members))


async def _each(items: Iterable[Any] | AsyncIterable[Any]) -> AsyncGenerator[Any, None]:
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


def _member(item: Any, key: Callable[[Any], str] | None, id: Callable[[Any], str] | None) -> bytes:
    body, content_type = encode(item)
    given: dict[str, str] = {"specversion": "1.0"}
    if id is not None:
        given["id"] = id(item)
    if key is not None:
        given["partitionkey"] = key(item)
    if content_type and content_type != JSON:
        given["datacontenttype"] = content_type
    head = json.dumps(given, ensure_ascii=False).encode()
    if body is None:
        return head
    if content_type == JSON:
        return b'%b,"data":%b}' % (head[:-1], body)
    return b'%b,"data_base64":"%b"}' % (head[:-1], base64.b64encode(body))


def fates(response: HttpResponse) -> list[Published] | None:
    """The outcome of each event of a batch; None if the answer does not list them."""
    try:
        return [_fate(each) for each in json.loads(response.body)["events"]]
    except (ValueError, KeyError, TypeError):
        return None


def _fate(said: dict[str, Any]) -> Published:
    ident = str(said["id"])
    if said["status"] == "accepted":
        return Published(ident, False if said.get("subscribers") == 0 else None)
    return Published(ident, None, MeshError(str(said["code"]), str(said.get("detail", ""))))

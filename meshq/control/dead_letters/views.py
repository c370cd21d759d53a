"""Dead letters as they are read from the broker, the options that choose them, and their JSON in `meshq dead`. Keys are
in camelCase. Unknown values are None, never 0 or an empty text."""

import base64
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, NamedTuple

from meshq.core.http import header
from meshq.core.protocol.dead_letters import LOST_TOPIC, Letter, read
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Fault, Request
from meshq.core.protocol.topology import delayed_event_topic
from meshq.core.registry.views import timestamp
from meshq.core.units import parse_duration_ms
from meshq.interfaces import Delivery

MOST_SHOWN = 64 * 1024
"""The most bytes of a body that are shown by default."""

SHORT_ID = 12
SHORTEST_ID = 4
"""A shorter prefix matches no letter, so that a typing error cannot drop one."""
_MADE_BY_US = re.compile(r"[0-9a-f]{32}([0-9a-f]{16})?")
"""The ids of durable calls end with a code (core/durable_ids.py)."""

_NOT_TEXT = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
"""Control characters except tab and line ends: a terminal would obey them."""


def read_delivery(delivery: Delivery) -> Letter:
    try:
        headers = delivery.properties().get("headers")
    except DecodeError:  # the body says the same
        headers = None
    letter = read(
        delivery.body,
        delivery.queue,
        delivery.content_type,
        delivery.message_id,
        delivery.user_id,
        delivery.reply_to,
        headers if isinstance(headers, dict) else {},
    )
    is_native = delivery.content_type != CONTENT_TYPE
    return letter._replace(encoded_properties=delivery.encoded_properties) if is_native else letter


class LetterFilter(NamedTuple):
    """Selects dead letters. Each field narrows the selection."""

    ids: frozenset[str] = frozenset()
    """Whole ids, or prefixes of ids made by meshq, of at least SHORTEST_ID characters."""
    reason: str = ""
    since_ms: int | None = None
    limit: int | None = None
    """The most letters to select, oldest first."""

    @property
    def everything(self) -> bool:
        return not self.ids and not self.reason and self.since_ms is None

    def missing(self, found: Iterable[str]) -> list[str]:
        return sorted(self.ids.difference(*map(_names, found)))

    def ambiguous(self, found: Iterable[str]) -> list[str]:
        """The `ids` that match several letters."""
        meant: dict[str, set[str]] = {}
        for ident in found:
            for name in self.ids.intersection(_names(ident)):
                meant.setdefault(name, set()).add(ident)
        return sorted(name for name, idents in meant.items() if len(idents) > 1)

    def takes(self, letter: Letter) -> bool:
        """A letter without a known time matches no `since_ms`."""
        if self.ids and self.ids.isdisjoint(_names(letter.id)):
            return False
        if self.reason and letter.reason != self.reason:
            return False
        return self.since_ms is None or (letter.at_ms is not None and letter.at_ms >= self.since_ms)


def short_id(ident: str) -> str:
    """Shortens an id made by meshq; other ids stay whole."""
    return ident[:SHORT_ID] if _MADE_BY_US.fullmatch(ident) else ident


def too_short(ids: Iterable[str]) -> str:
    """A hint if any of these ids is too short to match, else ""."""
    return f"; give at least {SHORTEST_ID} characters of an id" if any(len(i) < SHORTEST_ID for i in ids) else ""


def _names(ident: str) -> list[str]:
    return [ident[:size] for size in range(SHORTEST_ID, len(ident) + 1)] if _MADE_BY_US.fullmatch(ident) else [ident]


def of_topic(letter: Letter, topic: str | None) -> bool:
    """None and LOST_TOPIC match every letter."""
    return topic is None or topic == LOST_TOPIC or letter.topic == topic


def parse_since(text: str, now_ms: int) -> int:
    """`2h` (that long ago) or `2026-11-01T10:00:00Z` (UTC if it has no zone) -> Unix milliseconds. Raises
    ValueError."""
    try:
        return now_ms - parse_duration_ms(text)
    except ValueError:
        pass
    try:
        time = datetime.fromisoformat(text.strip().upper())
        return int((time if time.tzinfo is not None else time.replace(tzinfo=UTC)).timestamp() * 1000)
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text[:40]!r} is neither how long ago (30m, 2h, 1d) nor a time such as 2026-11-01T10:00:00Z"
        ) from None


def row(letter: Letter) -> dict[str, Any]:
    """JSON of `dead list`. `path` is the path at the app with its query, or the topic of an event."""
    return {
        "id": letter.id,
        "topic": letter.topic,
        "at": timestamp(letter.at_ms),
        "reason": letter.reason,
        "status": letter.status,
        "attempts": letter.attempts,
        "instance": letter.instance,
        "path": _path(letter),
        "size": len(_payload(letter)),
    }


def full(letter: Letter, whole: bool) -> dict[str, Any]:
    """JSON of `dead show`. At most MOST_SHOWN bytes of the body, unless `whole`; `bodyEncoding` is `text` or
    `base64`."""
    request = letter.request
    said = {} if request is None else _of_request(request)
    return {
        **row(letter),
        "detail": letter.detail,
        "excerpt": _text_or_none(letter.excerpt),
        "queue": letter.queue or None,
        "externalQueue": (letter.native and letter.native.queue) or None,
        "liesIn": letter.lies_in,
        "servedBy": letter.served_by or None,
        "sender": letter.sender or None,
        **said,
        **_body(_payload(letter), whole, letter.cut),
    }


def _of_request(request: Request) -> dict[str, Any]:
    return {
        "method": request.method,
        "event": request.event or None,
        "key": request.key or None,
        "claimedCaller": request.caller or None,
        "selector": request.selector or None,
        "acceptedAt": timestamp(request.accepted_ms),
        "deadline": timestamp(request.deadline_ms),
        "replays": request.replays,
        "idempotencyKey": _text_or_none(header(request.headers, b"idempotency-key") or b""),
        "headers": [[name.decode("latin-1"), value.decode("latin-1")] for name, value in request.headers],
    }


def _path(letter: Letter) -> str | None:
    request = letter.request
    if request is None:
        return delayed_event_topic(letter.queue)
    # Only the sidecar knows the path of a subscription.
    path = request.target if request.target != b"/" or not request.event else request.event.encode()
    return path.decode("latin-1")


def _payload(letter: Letter) -> bytes:
    """The sender's own bytes, if they can be told apart from the mesh's."""
    if len(letter.records) != 1:
        return letter.body
    (record,) = letter.records
    return record.detail.encode() if isinstance(record, Fault) else record.body or b""


def _body(content: bytes, whole: bool, cut: bool) -> dict[str, Any]:
    shown = content if whole else content[:MOST_SHOWN]
    cut = cut or len(shown) < len(content)
    text = _text(shown, cut)
    return {
        "body": base64.b64encode(shown).decode() if text is None else text,
        "bodyEncoding": "base64" if text is None else "text",
        "bodyCut": cut,
    }


def _text(data: bytes, cut: bool) -> str | None:
    """None if the bytes are not text. `cut`: they may end in the middle of a character."""
    for end in range(len(data), len(data) - (4 if cut else 1), -1):
        try:
            text = data[: max(end, 0)].decode()
        except UnicodeDecodeError:
            continue
        return None if _NOT_TEXT.search(text) else text
    return None


def _text_or_none(data: bytes) -> str | None:
    """Decodes for display: invalid bytes are replaced."""
    return data.decode("utf-8", "replace") if data else None

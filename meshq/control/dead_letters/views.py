"""Dead letters as they are read from the broker, the options that choose them, and their JSON in `meshq dead`. Keys are
in camelCase. Unknown values are None, never 0 or an empty text."""

import base64
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, NamedTuple

from meshq.core.http import get_header
from meshq.core.protocol.dead_letters import LOST_TOPIC, DeadLetterEntry, parse_dead_letter
from meshq.core.protocol.message import ErrorReply, Request
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError
from meshq.core.protocol.topology import delayed_event_topic
from meshq.core.registry.views import format_unix_ms
from meshq.core.units import parse_duration_ms
from meshq.interfaces import Delivery

MAX_BODY_PREVIEW_BYTES = 64 * 1024
"""The most bytes of a body that are shown by default."""

SHORT_ID_LENGTH = 12
MIN_ID_PREFIX_LENGTH = 4
"""A shorter prefix matches no letter, so that a typing error cannot drop one."""
_GENERATED_ID = re.compile(r"[0-9a-f]{32}([0-9a-f]{16})?")
"""The ids of durable calls end with a code (core/durable_ids.py)."""

_CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
"""Control characters except tab and line ends: a terminal would obey them."""


def decode_delivery(delivery: Delivery) -> DeadLetterEntry:
    try:
        headers = delivery.properties().get("headers")
    except DecodeError:  # the body says the same
        headers = None
    dead_letter = parse_dead_letter(
        delivery.body,
        delivery.queue,
        delivery.content_type,
        delivery.message_id,
        delivery.user_id,
        delivery.reply_to,
        headers if isinstance(headers, dict) else {},
    )
    is_native = delivery.content_type != CONTENT_TYPE
    return dead_letter._replace(encoded_properties=delivery.encoded_properties) if is_native else dead_letter


class DeadLetterFilter(NamedTuple):
    """Selects dead letters. Each field narrows the selection."""

    ids: frozenset[str] = frozenset()
    """Whole ids, or prefixes of ids made by meshq, of at least MIN_ID_PREFIX_LENGTH characters."""
    reason: str = ""
    since_ms: int | None = None
    limit: int | None = None
    """The most letters to select, oldest first."""

    @property
    def matches_all(self) -> bool:
        return not self.ids and not self.reason and self.since_ms is None

    def find_missing_ids(self, matched_ids: Iterable[str]) -> list[str]:
        return sorted(self.ids.difference(*map(_id_prefixes, matched_ids)))

    def find_ambiguous_ids(self, matched_ids: Iterable[str]) -> list[str]:
        """The `ids` that match several letters."""
        ids_by_prefix: dict[str, set[str]] = {}
        for message_id in matched_ids:
            for prefix in self.ids.intersection(_id_prefixes(message_id)):
                ids_by_prefix.setdefault(prefix, set()).add(message_id)
        return sorted(prefix for prefix, message_ids in ids_by_prefix.items() if len(message_ids) > 1)

    def matches(self, dead_letter: DeadLetterEntry) -> bool:
        """A letter without a known time matches no `since_ms`."""
        if self.ids and self.ids.isdisjoint(_id_prefixes(dead_letter.id)):
            return False
        if self.reason and dead_letter.reason != self.reason:
            return False
        return self.since_ms is None or (dead_letter.at_ms is not None and dead_letter.at_ms >= self.since_ms)


def shorten_id(message_id: str) -> str:
    """Shortens an id made by meshq; other ids stay whole."""
    return message_id[:SHORT_ID_LENGTH] if _GENERATED_ID.fullmatch(message_id) else message_id


def short_id_hint(ids: Iterable[str]) -> str:
    """A hint if any of these ids is too short to match, else ""."""
    return (
        f"; give at least {MIN_ID_PREFIX_LENGTH} characters of an id"
        if any(len(i) < MIN_ID_PREFIX_LENGTH for i in ids)
        else ""
    )


def _id_prefixes(message_id: str) -> list[str]:
    return (
        [message_id[:size] for size in range(MIN_ID_PREFIX_LENGTH, len(message_id) + 1)]
        if _GENERATED_ID.fullmatch(message_id)
        else [message_id]
    )


def matches_topic(dead_letter: DeadLetterEntry, topic: str | None) -> bool:
    """None and LOST_TOPIC match every letter."""
    return topic is None or topic == LOST_TOPIC or dead_letter.topic == topic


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


def summary_row(dead_letter: DeadLetterEntry) -> dict[str, Any]:
    """JSON of `dead list`. `path` is the path at the app with its query, or the topic of an event."""
    return {
        "id": dead_letter.id,
        "topic": dead_letter.topic,
        "at": format_unix_ms(dead_letter.at_ms),
        "reason": dead_letter.reason,
        "status": dead_letter.status,
        "attempts": dead_letter.attempts,
        "instance": dead_letter.instance,
        "path": _get_path(dead_letter),
        "size": len(_get_payload(dead_letter)),
    }


def detail_row(dead_letter: DeadLetterEntry, full_body: bool) -> dict[str, Any]:
    """JSON of `dead show`. At most MAX_BODY_PREVIEW_BYTES bytes of the body, unless `full_body`; `bodyEncoding` is `text` or
    `base64`."""
    request = dead_letter.request
    request_fields = {} if request is None else _request_fields(request)
    return {
        **summary_row(dead_letter),
        "detail": dead_letter.detail,
        "excerpt": _decode_for_display(dead_letter.excerpt),
        "queue": dead_letter.queue or None,
        "externalQueue": (dead_letter.native and dead_letter.native.queue) or None,
        "storedIn": dead_letter.stored_in,
        "servedBy": dead_letter.served_by or None,
        "sender": dead_letter.sender or None,
        **request_fields,
        **_body_fields(_get_payload(dead_letter), full_body, dead_letter.truncated),
    }


def _request_fields(request: Request) -> dict[str, Any]:
    return {
        "method": request.method,
        "event": request.event or None,
        "key": request.key or None,
        "claimedCaller": request.caller or None,
        "selector": request.selector or None,
        "acceptedAt": format_unix_ms(request.accepted_ms),
        "deadline": format_unix_ms(request.deadline_ms),
        "replays": request.replays,
        "idempotencyKey": _decode_for_display(get_header(request.headers, b"idempotency-key") or b""),
        "headers": [[name.decode("latin-1"), value.decode("latin-1")] for name, value in request.headers],
    }


def _get_path(dead_letter: DeadLetterEntry) -> str | None:
    request = dead_letter.request
    if request is None:
        return delayed_event_topic(dead_letter.queue)
    # Only the sidecar knows the path of a subscription.
    path = request.target if request.target != b"/" or not request.event else request.event.encode()
    return path.decode("latin-1")


def _get_payload(dead_letter: DeadLetterEntry) -> bytes:
    """The sender's own bytes, if they can be told apart from the mesh's."""
    if len(dead_letter.records) != 1:
        return dead_letter.body
    (record,) = dead_letter.records
    return record.detail.encode() if isinstance(record, ErrorReply) else record.body or b""


def _body_fields(content: bytes, full_body: bool, is_truncated: bool) -> dict[str, Any]:
    preview = content if full_body else content[:MAX_BODY_PREVIEW_BYTES]
    is_truncated = is_truncated or len(preview) < len(content)
    text = _decode_if_text(preview, is_truncated)
    return {
        "body": base64.b64encode(preview).decode() if text is None else text,
        "bodyEncoding": "base64" if text is None else "text",
        "bodyTruncated": is_truncated,
    }


def _decode_if_text(data: bytes, is_truncated: bool) -> str | None:
    """None if the bytes are not text. `cut`: they may end in the middle of a character."""
    for end in range(len(data), len(data) - (4 if is_truncated else 1), -1):
        try:
            text = data[: max(end, 0)].decode()
        except UnicodeDecodeError:
            continue
        return None if _CONTROL_CHARS.search(text) else text
    return None


def _decode_for_display(data: bytes) -> str | None:
    """Decodes for display: invalid bytes are replaced."""
    return data.decode("utf-8", "replace") if data else None

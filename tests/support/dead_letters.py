"""Sample dead letters."""

from datetime import UTC, datetime
from typing import Any

from meshq.core.protocol import dead_letters
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.message import DeadLetter, Request
from meshq.core.protocol.message_codec import CONTENT_TYPE, encode_request

DEAD_LETTER_QUEUE, WORK_QUEUE = "meshq.orders.v2.dead", "meshq.orders.v2.work"
DEAD_LETTERED_AT = datetime(2026, 11, 22, 10, 0, 0, tzinfo=UTC)
DEAD_LETTERED_AT_MS = 1795341600000

REQUEST = Request(
    "0123456789abcdef0123456789abcdef", "POST", b"/list?x=1", [(b"Content-Type", b"text/plain")], b"five!", "shop",
    attempt=3, accepted_ms=DEAD_LETTERED_AT_MS - 5000,
)  # fmt: skip


def make_dead_letter(
    body: bytes = encode_request(REQUEST), message_id: str = REQUEST.id, queue: str = WORK_QUEUE
) -> DeadLetter:
    return DeadLetter(
        message_id,
        dead_letters.ATTEMPTS_EXHAUSTED,
        "the app answered 500",
        queue,
        DEAD_LETTERED_AT_MS,
        "orders/2.1.0/host-a",
        body,
        500,
        b"oh",
        5,
        "shop",
    )


def make_entry(
    body: bytes,
    queue: str = DEAD_LETTER_QUEUE,
    headers: dict[str, Any] | None = None,
    content_type: str = CONTENT_TYPE,
    message_id: str = "m1",
) -> DeadLetterEntry:
    return dead_letters.parse_dead_letter(body, queue, content_type, message_id, "shop", "shop.results", headers or {})

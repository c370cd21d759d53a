"""Sample dead letters."""

from datetime import UTC, datetime
from typing import Any

from meshq.core.protocol import dead_letters
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.message import DeadLetter, DurableOptions, Request
from meshq.core.protocol.message_codec import CONTENT_TYPE, encode

DEAD_LETTER_QUEUE, WORK_QUEUE = "meshq.orders.v2.dead", "meshq.orders.v2.work"
DEAD_LETTERED_AT = datetime(2026, 11, 22, 10, 0, 0, tzinfo=UTC)
DEAD_LETTERED_AT_MS = 1795341600000

REQUEST = Request(
    id="0123456789abcdef0123456789abcdef",
    method="POST",
    target=b"/list?x=1",
    headers=[(b"Content-Type", b"text/plain")],
    body=b"five!",
    caller="shop",
    attempt=3,
    delivery=DurableOptions(accepted_ms=DEAD_LETTERED_AT_MS - 5000),
)


def make_dead_letter(
    body: bytes = encode(REQUEST), message_id: str = REQUEST.id, queue: str = WORK_QUEUE
) -> DeadLetter:
    return DeadLetter(
        id=message_id,
        reason=dead_letters.ATTEMPTS_EXHAUSTED,
        detail="the app answered 500",
        queue=queue,
        at_ms=DEAD_LETTERED_AT_MS,
        instance="orders/2.1.0/host-a",
        body=body,
        status=500,
        excerpt=b"oh",
        attempts=5,
        sender="shop",
    )


def make_entry(
    body: bytes,
    queue: str = DEAD_LETTER_QUEUE,
    headers: dict[str, Any] | None = None,
    content_type: str = CONTENT_TYPE,
    message_id: str = "m1",
) -> DeadLetterEntry:
    return dead_letters.parse_dead_letter(body, queue, content_type, message_id, "shop", "shop.results", headers or {})

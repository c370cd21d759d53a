"""Sample dead letters."""

from datetime import UTC, datetime
from typing import Any

from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol.dead_letters import Letter
from meshq.core.protocol.message import (
    CONTENT_TYPE,
    DeadLetter,
    Request,
    encode_request,
)

DEAD, WORK = "meshq.orders.v2.dead", "meshq.orders.v2.work"
DIED = datetime(2026, 11, 22, 10, 0, 0, tzinfo=UTC)
DIED_MS = 1795341600000

REQUEST = Request(
    "0123456789abcdef0123456789abcdef", "POST", b"/list?x=1", [(b"Content-Type", b"text/plain")], b"five!", "shop",
    attempt=3, accepted_ms=DIED_MS - 5000,
)  # fmt: skip


def record(body: bytes = encode_request(REQUEST), ident: str = REQUEST.id, queue: str = WORK) -> DeadLetter:
    return DeadLetter(
        ident, dead.ATTEMPTS, "the app answered 500", queue, DIED_MS, "orders/2.1.0/host-a", body, 500, b"oh", 5, "shop"
    )


def found(
    body: bytes, queue: str = DEAD, headers: dict[str, Any] | None = None, kind: str = CONTENT_TYPE, ident: str = "m1"
) -> Letter:
    return dead.read(body, queue, kind, ident, "shop", "shop.results", headers or {})

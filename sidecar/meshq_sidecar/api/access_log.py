"""The access log (MESHQ_ACCESS_LOG): a line for each call or event that the app sends, and for each attempt to deliver
a message to the app."""

import logging

from meshq.core.diagnostics.journal import THEN, Sent, Tried

logger = logging.getLogger("meshq.access")
logger.setLevel(logging.INFO)  # MESHQ_LOG_LEVEL must not silence a log that was switched on


def write(entry: Sent | Tried, *_: object) -> None:
    seconds = round(entry.until - entry.at, 6)
    fields = {"id": entry.id, "topic": entry.topic or None, "code": entry.code, "seconds": seconds}
    if isinstance(entry, Sent):
        path = entry.path.partition(b"?")[0].decode("latin-1")
        what = f"{entry.method} {path}".strip() or "event"
        fields |= {"direction": "out", "method": entry.method or None, "path": path or None}
    else:
        what = f"attempt {entry.attempt}"
        waited = round(entry.at - entry.fetched, 6)
        fields |= {"direction": "in", "attempt": entry.attempt, "waited": waited, "then": THEN[entry.then]}
    text = f"{fields['direction']} {entry.topic or '-'} {what} {entry.code or '-'} {seconds * 1000:.1f}ms {entry.id}"
    logger.info("%s", text, extra={"fields": fields})

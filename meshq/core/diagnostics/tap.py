"""Messages as they pass, for `meshq tap`: which of them an operator wants to see, and how each is shown.

A sidecar records nothing until a tap is open, and then at most MOST messages between two polls. The instance that
handled a message reports it. The sender reports messages that the mesh refused or that timed out.

Every pod can reach the admin port, so a poll needs a token (docs/architecture.md, "Watching messages")."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from meshq.core.diagnostics.journal import THEN, Sent, Tried, When, shown_request
from meshq.core.diagnostics.redaction import LARGEST, shown_body, shown_fields, shown_text
from meshq.core.http import Failed, Headers, HttpResponse
from meshq.core.names import BadName, Version, check_event, check_service
from meshq.core.protocol.message import Request
from meshq.core.selectors import Selector, parse_selector
from meshq.core.units import parse_duration_ms

MOST = 50
SECONDS = 10.0
"""A tap ends this long after its last poll."""

_GOOD = ("no-subscriber",)
"""Codes that count as success, besides the statuses below 400."""


class TapFilter(NamedTuple):
    """A message must meet every condition that is given."""

    name: str = ""
    """A service or an event."""
    selector: Selector | None = None
    status: str = ""
    """`404`, `5xx`, `timeout`"""
    slow: float = 0.0
    """The shortest duration, in seconds."""
    failed: bool = False
    payload: bool = False
    """Whether to show header fields and bodies too."""

    def admits(self, entry: Sent | Tried, event: str, version: Version | None) -> bool:
        """`event` is the topic of a handled event. `version` is the handling instance's; None if the sender reports the
        message."""
        code = str(entry.code)
        if self.failed and (code < "4" or code in _GOOD):
            return False
        if self.status and not (code == self.status or (self.status.endswith("xx") and code[:1] == self.status[0])):
            return False
        if entry.until - entry.at < self.slow:
            return False
        return not self.name or self._is_of(entry.topic, version) or (event != "" and self._is_of(event, None))

    def _is_of(self, topic: str, version: Version | None) -> bool:
        name, _, major = topic.rpartition(".v")
        if name != self.name or self.selector is None:
            return name == self.name
        if self.selector.major is not None or version is None:
            return str(self.selector.major) == major
        return self.selector.admits(version)


def read_wanted(query: Mapping[str, str]) -> TapFilter:
    """Read the filter from the query of a URL. Raises ValueError."""
    name, at, selector = query.get("of", "").partition("@")
    if name:
        (check_event if "." in name else check_service)(name)
    for flag in ("failed", "payload"):
        if query.get(flag, "false") not in ("true", "false"):
            raise ValueError(f"{flag}: give true or false")
    status = query.get("status", "")
    if status and not (status.isascii() and len(status) <= 40):
        raise ValueError("status: give one such as 404, 5xx or timeout")
    chosen = parse_selector(selector) if at else None
    if chosen is not None and "." in name and chosen.major is None:
        raise BadName(f"an event has only major versions: {name}@1")
    return TapFilter(
        name,
        chosen,
        status,
        parse_duration_ms(query["slow"]) / 1000 if "slow" in query else 0.0,
        query.get("failed") == "true",
        query.get("payload") == "true",
    )


class Payload(NamedTuple):
    """A request or its answer."""

    headers: Headers
    body: bytes | None
    """None: there is no body, or it is too large to show."""
    size: int


class Seen(NamedTuple):
    entry: Sent | Tried
    request: str
    caller: str
    event: str
    query: bytes
    parts: tuple[Payload, ...]
    """Empty unless the filter asks for payloads."""


class Tap:
    """One open tap at one instance. `version` is the version of that instance."""

    def __init__(self, wanted: TapFilter, version: Version, now: float) -> None:
        self.wanted = wanted
        self.asked_at = now
        self._version = version
        self._seen: list[Seen] = []
        self._left_out = 0

    def see(self, entry: Sent | Tried, request: Request | None, outcome: HttpResponse | Failed | None) -> None:
        """`request` is None if the sender reports the message."""
        if request is None and str(entry.code).isdigit():
            return  # the instance that answered reports it
        if entry.code is None and isinstance(entry, Tried) and THEN[entry.then] in ("again", "put-back"):
            return  # another instance handles it
        event, version = ("", None) if request is None else (request.event, self._version)
        if not self.wanted.admits(entry, event, version):
            return
        if len(self._seen) == MOST:
            self._left_out += 1
        else:
            self._seen.append(self._noted(entry, request, outcome))

    def _noted(self, entry: Sent | Tried, request: Request | None, outcome: HttpResponse | Failed | None) -> Seen:
        if request is None:
            assert isinstance(entry, Sent)
            asked = shown_request(entry.method, entry.path)
            return Seen(entry, asked, "", "" if asked else entry.topic, b"", ())
        parts: tuple[Payload, ...] = ()
        if self.wanted.payload:
            parts = (_part(request.headers, request.body),)
            if isinstance(outcome, HttpResponse):
                parts += (_part(outcome.headers, outcome.body),)
        caller, query = request.proved_caller or request.caller, request.target.partition(b"?")[2]
        return Seen(entry, shown_request(request.method, request.target), caller, request.event, query, parts)

    def take(self, now: float) -> tuple[list[Seen], int]:
        """The messages since the last poll, and the number of those left out."""
        seen, self._seen, left_out, self._left_out = self._seen, [], self._left_out, 0
        self.asked_at = now
        return seen, left_out


def _part(headers: Headers, body: bytes | None) -> Payload:
    size = len(body or b"")
    return Payload(headers, body if size <= LARGEST else None, size)


def shown(seen: Seen, when: When) -> dict[str, Any]:
    """The message as JSON."""
    entry, at = seen.entry, when(seen.entry.at)
    found: dict[str, Any] = {
        "id": entry.id,
        "at": at,
        "from": seen.caller or None,
        "to": entry.topic or None,
        "event": seen.event or None,
        "request": seen.request or None,
        "code": entry.code,
        "seconds": round(entry.until - entry.at, 6),
        "attempt": None,
        "then": None,
        "waitedSeconds": None,
        "payload": None,
    }
    if isinstance(entry, Tried):
        first = entry.attempt == 1 and not entry.replays and entry.sent_ms is not None
        waited = (at - (entry.sent_ms or 0)) / 1000 if first else entry.at - entry.fetched
        found |= {"attempt": entry.attempt, "then": THEN[entry.then], "waitedSeconds": max(0.0, round(waited, 6))}
    if seen.parts:
        request, *answers = map(_shown_part, seen.parts)
        query = shown_text(seen.query.decode("latin-1")) or None
        found["payload"] = {"query": query, "request": request, "answer": answers[0] if answers else None}
    return found


def _shown_part(part: Payload) -> dict[str, Any]:
    return {"headers": shown_fields(part.headers), "body": shown_body(part.headers, part.body), "size": part.size}


# --- who may ask --------------------------------------------------------------------------------------------------------------


def permit(service: str, token: str, until_ms: int) -> str:
    """The permit that makes sidecars of `service` accept `token` until `until_ms`."""
    return f"{service}:{until_ms}:{_digest(token)}"


def is_permitted(permits: Iterable[str], service: str, token: str, now_ms: int) -> bool:
    for each in permits:
        name, _, more = each.partition(":")
        until_ms, _, digest = more.partition(":")
        if name == service and digest == _digest(token) and until_ms.isdigit() and now_ms < int(until_ms):
            return True
    return False


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()

"""One instance's record of its latest messages: when it sent them, how each attempt at its app went, and their outcome.
`meshq trace` merges the entries of all instances for one message.

Every call makes two entries, so an entry is a plain tuple of existing values, and becomes a `Sent` or `Tried` only when
it is read. Failures are kept separately: they are looked up most, and thousands of successes must not push them out."""

import re
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from meshq.core.delivery.decisions import Again, Bury, Done, Drop, GiveBack, PutBack
from meshq.core.errors import Problem
from meshq.core.http import Failed, HttpResponse
from meshq.core.protocol.message import Request

MOST_BYTES = 16 * 2**20
LARGEST = 800
"""Bytes of one entry with a path of LONGEST_PATH and an id of 64 characters."""
LONGEST_PATH = 200
MOST = MOST_BYTES // LARGEST // 5
"""Entries of each of the five kinds."""
SHORTEST_ID = 12
"""The shortest prefix that finds an id. With fewer characters the messages of others could be found by guessing."""
_RANDOM = re.compile(r"[0-9a-f]{32}")
"""The beginning of every id that meshq makes."""
LOOKED_AT = 500

THEN = {
    HttpResponse: "answered",
    Done: "done",
    Again: "again",
    Bury: "dead",
    PutBack: "put-back",
    GiveBack: "put-back",
    Problem: "refused",
    Drop: "expired",
}
"""The name of each decision that follows or replaces an attempt."""


class Sent(NamedTuple):
    """A call or an event of this app. Times are seconds of the monotonic clock."""

    id: str
    at: float
    until: float
    """When the sender got an answer or a receipt."""
    topic: str
    code: str
    """A status, a mesh error code or `hung-up`, as in the metrics."""
    method: str
    path: bytes
    delay: int | None
    """Seconds before the delivery; None: a waited call."""


class Tried(NamedTuple):
    """An attempt at this app, or a decision made without an attempt."""

    id: str
    sent_ms: int | None
    """When the message was first sent, in mesh time."""
    fetched: float
    """When this instance got the message from its queue."""
    at: float
    until: float
    topic: str
    attempt: int
    replays: int
    code: int | str | None
    """The app's status, or the kind of failure (http.Failure); None: the app was not called."""
    then: type
    """A key of THEN."""
    delay: int
    """Seconds until the next attempt."""


class Fact(NamedTuple):
    """Something else that happened to a message."""

    id: str
    at: float
    what: str
    topic: str
    detail: str


def sent_ms(request: Request) -> int | None:
    """When the request was first sent, in mesh time; None if it does not say."""
    if request.accepted_ms is not None:
        return request.accepted_ms
    if request.deadline_ms is None or request.left_ms is None:
        return None
    return request.deadline_ms - request.left_ms


def is_meant(ident: str, asked: str) -> bool:
    """Whether `asked` is the id `ident`, or a prefix of it. Prefixes match only ids that meshq made, because other
    publishers' ids could be guessed. A callback's id begins with the id of its call, so a prefix finds both."""
    if ident == asked:
        return True
    return len(asked) >= SHORTEST_ID and ident.startswith(asked) and _RANDOM.match(ident) is not None


Listener = Callable[[Sent | Tried, Request | None, HttpResponse | Failed | None], None]
"""Gets each entry and, for an attempt, also the request and its outcome."""


When = Callable[[float], int]
"""Converts monotonic time to mesh time."""


def in_mesh_time(now: float, now_ms: int) -> When:
    return lambda at: int(now_ms - (now - at) * 1000)


class Journal:
    def __init__(self) -> None:
        self._answered: deque[tuple[Any, ...]] = deque(maxlen=MOST)
        """Waited calls that succeeded."""
        self._sent: deque[tuple[Any, ...]] = deque(maxlen=MOST)
        """Durable messages, and waited calls that failed."""
        self._handled: deque[tuple[Any, ...]] = deque(maxlen=MOST)
        self._failed: deque[tuple[Any, ...]] = deque(maxlen=MOST)
        self._facts: deque[Fact] = deque(maxlen=MOST)
        self.listeners: list[Listener] = []
        """The access log, if one is written, and open taps."""

    def sent(
        self, ident: str, at: float, until: float, topic: str, code: str, method: str, path: bytes, delay: int | None
    ) -> None:
        """The arguments are the fields of Sent. Failure codes sort from "4" on, because letters come after digits."""
        entries = self._answered if code < "4" and delay is None else self._sent
        entry = ident, at, until, topic, code, method, path[:LONGEST_PATH], delay
        entries.append(entry)
        if self.listeners:
            self._tell(Sent(*entry), None, None)

    def tried(
        self,
        request: Request,
        topic: str,
        fetched: float,
        at: float,
        until: float,
        outcome: HttpResponse | Failed | None,
        decision: object,
    ) -> None:
        kind = type(decision)
        if isinstance(outcome, HttpResponse):
            code: int | str | None = outcome.status
            entries = self._handled if outcome.status < 400 else self._failed
        else:
            code = None if outcome is None else outcome.failure.value
            entries = self._failed
        delay = decision.delay if isinstance(decision, Again) else 0
        ident, attempt, replays = request.id, request.attempt, request.replays
        entry = ident, sent_ms(request), fetched, at, until, topic, attempt, replays, code, kind, delay
        entries.append(entry)
        if self.listeners:
            self._tell(Tried(*entry), request, outcome)

    def _tell(self, entry: Sent | Tried, request: Request | None, outcome: HttpResponse | Failed | None) -> None:
        for listener in tuple(self.listeners):  # a listener may remove itself
            listener(entry, request, outcome)

    def fact(self, ident: str, at: float, what: str, topic: str, detail: str) -> None:
        self._facts.append(Fact(ident, at, what, topic, detail))

    def steps(self, ident: str, now: float, now_ms: int) -> Iterator[dict[str, Any]]:
        """The entries of a message, as JSON with times in Unix milliseconds. `ident`: see `is_meant`. `now` is
        monotonic time, `now_ms` mesh time."""
        return chain.from_iterable(self.look(ident, in_mesh_time(now, now_ms)))

    def look(self, ident: str, when: When) -> Iterator[list[dict[str, Any]]]:
        """Like `steps`, but yields a list per LOOKED_AT entries, so that the event loop can run in between."""
        kinds: tuple[tuple[deque[Any], Callable[[Any, When], dict[str, Any]]], ...] = (
            (self._answered, _sent),
            (self._sent, _sent),
            (self._handled, _tried),
            (self._failed, _tried),
            (self._facts, _fact),
        )
        for entries, told in kinds:
            left = iter(tuple(entries))  # a copy, because entries are added between yields
            while some := list(islice(left, LOOKED_AT)):
                yield [told(entry, when) for entry in some if is_meant(entry[0], ident)]


def shown_request(method: str, target: bytes) -> str:
    """`GET /orders/7`, without the query."""
    return f"{method} {target.partition(b'?')[0].decode('latin-1')}".strip()


def _sent(entry: tuple[Any, ...], when: When) -> dict[str, Any]:
    sent = Sent(*entry)
    return {
        "id": sent.id,
        "step": "sent",
        "at": when(sent.at),
        "seconds": round(sent.until - sent.at, 6),
        "topic": sent.topic,
        "code": sent.code,
        "request": shown_request(sent.method, sent.path),
        "durable": sent.delay is not None,
        "dueAt": when(sent.until + (sent.delay or 0)),
    }


def _tried(entry: tuple[Any, ...], when: When) -> dict[str, Any]:
    tried = Tried(*entry)
    return {
        "id": tried.id,
        "step": "tried",
        "at": when(tried.at),
        "seconds": round(tried.until - tried.at, 6),
        "topic": tried.topic,
        "attempt": tried.attempt,
        "replays": tried.replays,
        "code": tried.code,
        "then": THEN[tried.then],
        "again": when(tried.until + tried.delay) if tried.then is Again else None,
        "sentAt": tried.sent_ms,
        "fetchedAt": when(tried.fetched),
    }


def _fact(fact: Fact, when: When) -> dict[str, Any]:
    return {"id": fact.id, "step": fact.what, "at": when(fact.at), "topic": fact.topic, "detail": fact.detail}

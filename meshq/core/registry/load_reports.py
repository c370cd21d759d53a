"""The report that a sidecar sends with each renewal of its registration, for scaling services and for operators; and
the topics that this service calls, for retiring versions (ports.Registry.called).

    msgpack map
      w   map   topic of its service -> [busy, busy squares, handled, failed, returned, last failure, errors]
      c   map   topic that its app calls -> [sent, expired, open, oldest open]
      s   map   topic -> messages in its spool
      r   map   topic of its service -> messages that wait in the broker for another attempt
      n   uint  slots
      a   array topics that need a ready instance before this one begins
      l   map   log that a replay subscription copies -> its length when fully copied; -1 while the copy is behind
      e   array queues of clients without meshq from which the app gets messages
      u   array why the app is not ready, and for how many seconds its instance has been in that state

A reader ignores unknown keys and further elements of an array. A missing key means an empty value. Counters begin at 0
with the process."""

import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from math import isfinite
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import msgpack

MAX_TOPICS = 200
"""Each map keeps only this many of the busiest topics, so that a renewal stays small."""
MAX_TEXT = 200
"""Characters."""

T = TypeVar("T")


class Work(NamedTuple):
    """The app's work on the messages of one topic, its subscriptions included."""

    busy: float = 0.0
    """Seconds of work on all messages. A counter, like the other numbers here."""
    busy_squares: float = 0.0
    """The sum of the squares of the seconds for each message."""
    handled: int = 0
    """Messages that the app accepted."""
    failed: int = 0
    """Failed messages: retried, dead or unanswered."""
    returned: int = 0
    """Waited calls that went back to their queue before the app had them. The broker counts each as one done and one
    new message."""
    last_failure: str = ""
    """The outcome of the latest of `failed` and `errors`: a status, or why there was no answer (http.Failure)."""
    errors: int = 0
    """Waited calls that got a status of 500 or more. They are not retried, so they do not hold back scaling."""


class Calls(NamedTuple):
    """The waited calls to one topic, without those with an ordering key, which go to other queues."""

    sent: int = 0
    """A counter, like `expired`."""
    expired: int = 0
    """Calls without an answer in time."""
    open: int = 0
    """Calls that wait now."""
    oldest_open: float = 0.0
    """For how many seconds the oldest of these has waited."""


class Unready(NamedTuple):
    why: str
    """What the last probe found, or which services the instance waits for."""
    seconds: float
    """For how long the instance has been starting or unhealthy."""

    @property
    def line(self) -> str:
        """`why` on one line: an app's health message may contain anything."""
        return " ".join(self.why.split())


@dataclass(frozen=True, slots=True)
class Report:
    """The report of one sidecar, by topic."""

    work: Mapping[str, Work] = field(default_factory=lambda: MappingProxyType({}))
    calls: Mapping[str, Calls] = field(default_factory=lambda: MappingProxyType({}))
    spooled: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Durable calls on the sidecar's disk, without delayed ones."""
    slots: int = 0
    """How many messages the app works on at once."""
    retrying: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Messages that wait in the broker for another attempt."""
    awaits: tuple[str, ...] = ()
    """Topics that need a ready instance before this app begins (MESHQ_WAIT_FOR)."""
    existing: tuple[str, ...] = ()
    """Queues of clients without meshq from which the app gets messages."""
    copied: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """For a replay subscription: its log -> the log's length when it was fully copied; -1 while the copy is behind."""
    unready: Unready | None = None
    """None: the app is ready, or there is no app."""


class Reported(NamedTuple):
    service: str
    instance: str
    """The instance id, or ":" and the queue of a replay subscription, whose report needs no instance."""
    at_ms: int
    """When the report came, Unix milliseconds of the registry's clock."""
    report: Report


def bounded(report: Report) -> Report:
    """The report with the MAX_TOPICS busiest topics of each kind."""
    unready = report.unready
    if unready is not None:  # a health message that UTF-8 cannot encode must not fail the renewal
        unready = unready._replace(why=unready.why[:MAX_TEXT].encode(errors="replace").decode())
    return replace(
        report,
        work=_busiest(report.work, lambda of: of.handled),
        calls=_busiest(report.calls, lambda of: of.sent),
        spooled=_busiest(report.spooled, lambda of: of),
        retrying=_busiest(report.retrying, lambda of: of),
        awaits=report.awaits[:MAX_TOPICS],
        existing=report.existing[:MAX_TOPICS],
        unready=unready,
    )


def _busiest(found: Mapping[str, T], size: Callable[[T], int]) -> Mapping[str, T]:
    if len(found) <= MAX_TOPICS:
        return MappingProxyType(dict(found))
    return MappingProxyType(dict(heapq.nlargest(MAX_TOPICS, found.items(), key=lambda each: size(each[1]))))


def encode_report(report: Report) -> bytes:
    content: dict[str, Any] = {"w": report.work, "c": report.calls, "s": report.spooled, "r": report.retrying}
    content["n"] = report.slots
    if report.awaits:
        content["a"] = report.awaits
    if report.existing:
        content["e"] = report.existing
    if report.copied:
        content["l"] = report.copied
    if report.unready is not None:
        content["u"] = report.unready
    packed: bytes = msgpack.packb(content, default=dict)
    return packed


def decode_report(packed: bytes) -> Report:
    """Raises ValueError. Topics beyond MAX_TOPICS are left out."""
    try:
        content = msgpack.unpackb(packed)
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise ValueError("it is not msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("it is not a map")  # noqa: TRY004 - one error for all unreadable input
    return Report(
        _by_topic(
            content, "w", lambda row: Work(*_row(row, 4, _seconds, _seconds, _count, _count, _count, _text, _count))
        ),
        _by_topic(content, "c", lambda row: Calls(*_row(row, 4, _count, _count, _count, _seconds))),
        _by_topic(content, "s", _count),
        _count(content.get("n", 0)),
        _by_topic(content, "r", _count),
        _names(content, "a"),
        _names(content, "e"),
        _by_topic(content, "l", lambda number: -1 if number == -1 else _count(number)),
        Unready(*_row(content["u"], 2, _text, _seconds)) if "u" in content else None,
    )


def _by_topic(content: dict[Any, Any], key: str, read: Callable[[Any], T]) -> Mapping[str, T]:
    found = content.get(key, {})
    if not isinstance(found, dict) or not all(isinstance(topic, str) for topic in found):
        raise ValueError(f"{key} is not a map by topic")
    return MappingProxyType({topic: read(found[topic]) for topic in list(found)[:MAX_TOPICS]})


def _names(content: dict[Any, Any], key: str) -> tuple[str, ...]:
    found = content.get(key, [])
    if not isinstance(found, list) or not all(isinstance(topic, str) for topic in found):
        raise ValueError(f"{key} is not a list of names")
    return tuple(found[:MAX_TOPICS])


def _row(row: Any, least: int, *readers: Callable[[Any], Any]) -> Iterator[Any]:
    """Read the elements of a row. Earlier versions wrote only the first `least`."""
    if not isinstance(row, list) or len(row) < least:
        raise ValueError(f"it is not an array of {least}")
    return (read(value) for read, value in zip(readers, row, strict=False))


def _count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r} is not a count")
    return value


def _seconds(value: Any) -> float:
    if type(value) not in (int, float) or not isfinite(value) or value < 0:
        raise ValueError(f"{value!r} is no number of seconds")
    return float(value)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is no text")  # noqa: TRY004 - one error for all unreadable input
    return value[:MAX_TEXT]

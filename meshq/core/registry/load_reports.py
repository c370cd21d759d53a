"""The report that a sidecar sends with each renewal of its registration, for scaling services and for operators; and
the topics that this service calls, for retiring versions (ports.Registry.record_calls).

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
MAX_TEXT_LENGTH = 200
"""Characters."""

T = TypeVar("T")


class InboundStats(NamedTuple):
    """The app's work on the messages of one topic, its subscriptions included."""

    busy: float = 0.0
    """Seconds of work on all messages. A counter, like the other numbers here."""
    busy_squares: float = 0.0
    """The sum of the squares of the seconds for each message."""
    handled: int = 0
    """Messages that the app accepted."""
    failed: int = 0
    """Failed messages: retried, dead or unanswered."""
    requeued: int = 0
    """Waited calls that went back to their queue before the app had them. The broker counts each as one done and one
    new message."""
    last_failure: str = ""
    """The outcome of the latest of `failed` and `errors`: a status, or why there was no answer (http.Failure)."""
    errors: int = 0
    """Waited calls that got a status of 500 or more. They are not retried, so they do not hold back scaling."""


class OutboundStats(NamedTuple):
    """The waited calls to one topic, without those with an ordering key, which go to other queues."""

    sent: int = 0
    """A counter, like `expired`."""
    expired: int = 0
    """Calls without an answer in time."""
    pending: int = 0
    """Calls that wait now."""
    oldest_pending_seconds: float = 0.0
    """For how many seconds the oldest of these has waited."""


class NotReadyStatus(NamedTuple):
    reason: str
    """What the last probe found, or which services the instance waits for."""
    seconds: float
    """For how long the instance has been starting or unhealthy."""

    @property
    def reason_line(self) -> str:
        """`reason` on one line: an app's health message may contain anything."""
        return " ".join(self.reason.split())


@dataclass(frozen=True, slots=True)
class LoadReport:
    """The report of one sidecar, by topic."""

    inbound: Mapping[str, InboundStats] = field(default_factory=lambda: MappingProxyType({}))
    outbound: Mapping[str, OutboundStats] = field(default_factory=lambda: MappingProxyType({}))
    spooled: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Durable calls on the sidecar's disk, without delayed ones."""
    slots: int = 0
    """How many messages the app works on at once."""
    retrying: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Messages that wait in the broker for another attempt."""
    awaited_topics: tuple[str, ...] = ()
    """Topics that need a ready instance before this app begins (MESHQ_WAIT_FOR)."""
    external_queues: tuple[str, ...] = ()
    """Queues of clients without meshq from which the app gets messages."""
    replay_progress: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """For a replay subscription: its log -> the log's length when it was fully copied; -1 while the copy is behind."""
    unready: NotReadyStatus | None = None
    """None: the app is ready, or there is no app."""


class InstanceReport(NamedTuple):
    service: str
    instance: str
    """The instance id, or ":" and the queue of a replay subscription, whose report needs no instance."""
    at_ms: int
    """When the report came, Unix milliseconds of the registry's clock."""
    report: LoadReport


def truncate_report(report: LoadReport) -> LoadReport:
    """The report with the MAX_TOPICS busiest topics of each kind."""
    unready = report.unready
    if unready is not None:  # a health message that UTF-8 cannot encode must not fail the renewal
        unready = unready._replace(reason=unready.reason[:MAX_TEXT_LENGTH].encode(errors="replace").decode())
    return replace(
        report,
        inbound=_keep_busiest(report.inbound, lambda stats: stats.handled),
        outbound=_keep_busiest(report.outbound, lambda stats: stats.sent),
        spooled=_keep_busiest(report.spooled, lambda stats: stats),
        retrying=_keep_busiest(report.retrying, lambda stats: stats),
        awaited_topics=report.awaited_topics[:MAX_TOPICS],
        external_queues=report.external_queues[:MAX_TOPICS],
        unready=unready,
    )


def _keep_busiest(by_topic: Mapping[str, T], size: Callable[[T], int]) -> Mapping[str, T]:
    if len(by_topic) <= MAX_TOPICS:
        return MappingProxyType(dict(by_topic))
    return MappingProxyType(dict(heapq.nlargest(MAX_TOPICS, by_topic.items(), key=lambda item: size(item[1]))))


def encode_report(report: LoadReport) -> bytes:
    content: dict[str, Any] = {"w": report.inbound, "c": report.outbound, "s": report.spooled, "r": report.retrying}
    content["n"] = report.slots
    if report.awaited_topics:
        content["a"] = report.awaited_topics
    if report.external_queues:
        content["e"] = report.external_queues
    if report.replay_progress:
        content["l"] = report.replay_progress
    if report.unready is not None:
        content["u"] = report.unready
    packed: bytes = msgpack.packb(content, default=dict)
    return packed


def decode_report(packed: bytes) -> LoadReport:
    """Raises ValueError. Topics beyond MAX_TOPICS are left out."""
    try:
        content = msgpack.unpackb(packed)
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise ValueError("it is not msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("it is not a map")  # noqa: TRY004 - one error for all unreadable input
    return LoadReport(
        _decode_topic_map(
            content,
            "w",
            lambda row: InboundStats(
                *_decode_row(
                    row,
                    4,
                    _decode_seconds,
                    _decode_seconds,
                    _decode_count,
                    _decode_count,
                    _decode_count,
                    _decode_text,
                    _decode_count,
                )
            ),
        ),
        _decode_topic_map(
            content,
            "c",
            lambda row: OutboundStats(
                *_decode_row(row, 4, _decode_count, _decode_count, _decode_count, _decode_seconds)
            ),
        ),
        _decode_topic_map(content, "s", _decode_count),
        _decode_count(content.get("n", 0)),
        _decode_topic_map(content, "r", _decode_count),
        _decode_names(content, "a"),
        _decode_names(content, "e"),
        _decode_topic_map(content, "l", lambda number: -1 if number == -1 else _decode_count(number)),
        NotReadyStatus(*_decode_row(content["u"], 2, _decode_text, _decode_seconds)) if "u" in content else None,
    )


def _decode_topic_map(content: dict[Any, Any], key: str, decode: Callable[[Any], T]) -> Mapping[str, T]:
    raw = content.get(key, {})
    if not isinstance(raw, dict) or not all(isinstance(topic, str) for topic in raw):
        raise ValueError(f"{key} is not a map by topic")
    return MappingProxyType({topic: decode(raw[topic]) for topic in list(raw)[:MAX_TOPICS]})


def _decode_names(content: dict[Any, Any], key: str) -> tuple[str, ...]:
    names = content.get(key, [])
    if not isinstance(names, list) or not all(isinstance(topic, str) for topic in names):
        raise ValueError(f"{key} is not a list of names")
    return tuple(names[:MAX_TOPICS])


def _decode_row(row: Any, min_length: int, *decoders: Callable[[Any], Any]) -> Iterator[Any]:
    """Read the elements of a row. Earlier versions wrote only the first `min_length`."""
    if not isinstance(row, list) or len(row) < min_length:
        raise ValueError(f"it is not an array of {min_length}")
    return (decode(value) for decode, value in zip(decoders, row, strict=False))


def _decode_count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r} is not a count")
    return value


def _decode_seconds(value: Any) -> float:
    if type(value) not in (int, float) or not isfinite(value) or value < 0:
        raise ValueError(f"{value!r} is no number of seconds")
    return float(value)


def _decode_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is no text")  # noqa: TRY004 - one error for all unreadable input
    return value[:MAX_TEXT_LENGTH]

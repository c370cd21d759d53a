"""The load report that a sidecar sends with each heartbeat, for autoscaling and for operators.

The encoding is a msgpack map:

    w   map   topic that it serves -> InboundStats as an array
    c   map   topic that its app calls -> OutboundStats as an array
    s   map   topic -> messages in its spool
    r   map   topic that it serves -> messages waiting in the broker for a retry
    n   uint  the app's concurrency limit
    o   uint  the app's limit of open requests, including streams
    a   array topics that need a ready instance before this one starts
    l   map   event log that a replay subscription copies -> its length when fully copied; -1 while the copy lags
    e   array external queues from which the app receives messages
    u   array why the app is not ready, and for how many seconds its instance has been in that state
    d   array the admission status: its reason and its limit; absent if nothing limits the instance
    j   array the instances that it has ejected as outliers, each as `<service>/<instance id>`
    p   str   why its pod cannot capture calls: a key of `capture.REASONS`
    t   bool  clients reach its app without the mesh
    g   bin   request counts and latency histograms of the last minute (see request_stats.py)
    b   bin   the same for the captured calls that did not use the mesh

A reader ignores unknown keys and extra array elements. A missing key means an empty value. Counters start at 0 when the
process starts.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from math import isfinite
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import msgpack

from meshq.core.traffic.admission import AdmissionReason, AdmissionStatus

MAX_REPORT_BYTES = 2**20
"""The limit for one report, which can take 60 times its size once it is parsed."""
MAX_TOPICS = 200
"""The maximum number of topics in each section of a load report, so that heartbeats stay small."""
MAX_TEXT_LENGTH = 200

T = TypeVar("T")


class InboundStats(NamedTuple):
    """Cumulative statistics of the messages that the app handled for one topic, including its subscriptions."""

    busy_seconds: float = 0.0
    """The total processing time of all messages, in seconds."""
    busy_squares: float = 0.0
    """The sum of the squared processing times, for computing their variance."""
    handled: int = 0
    """The number of messages that the app accepted."""
    failed: int = 0
    """Messages that failed: retried, dead-lettered or left without a response."""
    requeued: int = 0
    """Calls and jobs that were taken from a queue, and then sent to a queue again without an attempt.

    The broker counts each as one consumed and one newly published message.
    """
    last_failure: str = ""
    """The most recent failure (see `meshq.core.protocol.cause.describe_failure`)."""
    handled_at_last_failure: int = 0
    """The value of `handled` after the most recent failure. If the two are equal, the most recent message failed."""
    stream_seconds: float = 0.0
    """The total time for which streamed responses have been open, in seconds. It is not part of `busy_seconds`."""
    open_streams: int = 0
    """The number of streamed responses that are open now, and of jobs that wait for their children."""
    unacked_streams: int = 0
    """The number of those whose call is not acknowledged yet, so that the broker still counts it as in flight."""
    fast_path_calls: int = 0
    """The number of calls that arrived on the fast path, and that no queue's counters include."""
    throttled: int = 0
    """How often a limit has deferred a job."""
    uncounted_in_flight: int = 0
    """The number of calls that await the app's response now, and that the broker does not count as in flight."""
    fast_path_rate: float = 0.0
    """The number of fast-path calls per second since the previous report."""


class OutboundStats(NamedTuple):
    """Statistics of the request-reply calls to one topic. Calls with an ordering key are not included."""

    sent: int = 0
    """The cumulative number of calls sent."""
    expired: int = 0
    """The cumulative number of calls that timed out."""
    pending_calls: int = 0
    """The number of calls currently waiting for a reply."""
    oldest_pending_seconds: float = 0.0
    """The age of the oldest pending call."""
    waiting_calls: int = 0
    """How many pending calls wait at the caller and not in the queue, because only some instances may take them."""


class NotReadyStatus(NamedTuple):
    """Why an instance is not ready, and for how long."""

    reason: str
    """The result of the last health probe, or the services that the instance is waiting for."""
    seconds: float
    """How long the instance has been starting or unhealthy."""

    @property
    def reason_line(self) -> str:
        """The reason as a single line. An app's health check message may contain line breaks."""
        return " ".join(self.reason.split())


@dataclass(frozen=True, slots=True)
class LoadReport:
    """One sidecar's load report. The maps are keyed by topic, except for `replay_progress`."""

    inbound_stats: Mapping[str, InboundStats] = field(default_factory=lambda: MappingProxyType({}))
    outbound_stats: Mapping[str, OutboundStats] = field(default_factory=lambda: MappingProxyType({}))
    spooled_counts: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """The number of durable calls in the sidecar's spool, by topic, excluding delayed calls."""
    slots: int = 0
    """The number of messages that the app can handle concurrently."""
    retrying_counts: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Messages waiting in the broker for a retry."""
    awaited_topics: tuple[str, ...] = ()
    """Topics that need a ready instance before this app starts (MESHQ_WAIT_FOR)."""
    external_queues: tuple[str, ...] = ()
    """Queues of external AMQP clients from which the app receives messages."""
    replay_progress: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Maps each event log that a `replay` subscription reads to the log's length when the reader last caught up.

    The value is -1 while the reader is behind.
    """
    not_ready_status: NotReadyStatus | None = None
    """Why the app is not ready, and for how long. None if it is ready, or if the sidecar has no app."""
    request_stats: bytes = b""
    """The result of `request_stats.encode_window`. It stays encoded here, because the autoscaler does not need it."""
    max_open: int = 0
    """The limit of open requests, including streams (MESHQ_APP_MAX_OPEN); 0 if it is unknown."""
    admission: AdmissionStatus | None = None
    """None if nothing limits the instance, or if the reason is from a newer version of meshq."""
    ejected: tuple[str, ...] = ()
    """The instances that this caller has ejected as outliers, each as `<service identifier>/<instance id>`."""
    capture_problem: str = ""
    has_direct_traffic: bool = False
    capture_stats: bytes = b""
    """Like `request_stats`, for the captured calls that did not use the mesh.

    The `topic` of a series is the destination, and its `peer` the reason. `is_outbound` marks the calls that failed in
    the sidecar instead of passing through.
    """


class InstanceReport(NamedTuple):
    """A load report as stored in the registry, with its sender and arrival time."""

    service: str
    instance: str
    """The id of the reporting instance, or `:<queue name>` for the progress report of a `replay` subscription."""
    at_ms: int
    """When the report arrived, in Unix milliseconds by the registry's clock."""
    report: LoadReport


def truncate_report(report: LoadReport) -> LoadReport:
    """Return the report limited to the `MAX_TOPICS` busiest topics of each kind."""
    not_ready_status = report.not_ready_status
    if not_ready_status is not None:  # a health message that UTF-8 cannot encode must not fail the heartbeat
        not_ready_status = not_ready_status._replace(
            reason=not_ready_status.reason[:MAX_TEXT_LENGTH].encode(errors="replace").decode()
        )
    return replace(
        report,
        inbound_stats=_keep_busiest_topics(report.inbound_stats, lambda stats: stats.handled),
        outbound_stats=_keep_busiest_topics(report.outbound_stats, lambda stats: stats.sent),
        spooled_counts=_keep_busiest_topics(report.spooled_counts, lambda stats: stats),
        retrying_counts=_keep_busiest_topics(report.retrying_counts, lambda stats: stats),
        awaited_topics=report.awaited_topics[:MAX_TOPICS],
        external_queues=report.external_queues[:MAX_TOPICS],
        not_ready_status=not_ready_status,
        ejected=report.ejected[:MAX_TOPICS],
    )


def _keep_busiest_topics(by_topic: Mapping[str, T], get_message_count: Callable[[T], int]) -> Mapping[str, T]:
    if len(by_topic) <= MAX_TOPICS:
        return MappingProxyType(dict(by_topic))
    return MappingProxyType(
        dict(heapq.nlargest(MAX_TOPICS, by_topic.items(), key=lambda item: get_message_count(item[1])))
    )


def encode_report(report: LoadReport) -> bytes:
    content: dict[str, Any] = {
        "w": report.inbound_stats,
        "c": report.outbound_stats,
        "s": report.spooled_counts,
        "r": report.retrying_counts,
    }
    content["n"] = report.slots
    if report.max_open:
        content["o"] = report.max_open
    if report.awaited_topics:
        content["a"] = report.awaited_topics
    if report.external_queues:
        content["e"] = report.external_queues
    if report.replay_progress:
        content["l"] = report.replay_progress
    if report.not_ready_status is not None:
        content["u"] = report.not_ready_status
    if report.admission is not None:
        content["d"] = report.admission
    if report.ejected:
        content["j"] = report.ejected
    if report.capture_problem:
        content["p"] = report.capture_problem
    if report.has_direct_traffic:
        content["t"] = True
    if report.request_stats:
        content["g"] = report.request_stats
    if report.capture_stats:
        content["b"] = report.capture_stats
    packed_report: bytes = msgpack.packb(content, default=dict)
    return packed_report


def decode_report(packed_report: bytes) -> LoadReport:
    """Decode a load report, ignoring topics beyond `MAX_TOPICS`. Raise ValueError if it is malformed."""
    if len(packed_report) > MAX_REPORT_BYTES:
        raise ValueError(f"the load report is larger than {MAX_REPORT_BYTES} bytes")
    try:
        content = msgpack.unpackb(packed_report)
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise ValueError("the load report is not msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("the load report is not a map")  # noqa: TRY004 - one error for all unreadable input
    return LoadReport(
        inbound_stats=_decode_topic_map(
            content,
            "w",
            lambda row: InboundStats(
                *_decode_row(
                    row,
                    _decode_seconds,
                    _decode_seconds,
                    _decode_count,
                    _decode_count,
                    _decode_count,
                    _decode_text,
                    _decode_count,
                    _decode_seconds,
                    *[_decode_count] * 5,
                    _decode_seconds,
                )
            ),
        ),
        outbound_stats=_decode_topic_map(
            content,
            "c",
            lambda row: OutboundStats(*_decode_row(row, *[_decode_count] * 3, _decode_seconds, _decode_count)),
        ),
        spooled_counts=_decode_topic_map(content, "s", _decode_count),
        slots=_decode_count(content.get("n", 0)),
        retrying_counts=_decode_topic_map(content, "r", _decode_count),
        awaited_topics=_decode_names(content, "a"),
        external_queues=_decode_names(content, "e"),
        replay_progress=_decode_topic_map(content, "l", lambda number: -1 if number == -1 else _decode_count(number)),
        not_ready_status=NotReadyStatus(*_decode_row(content["u"], _decode_text, _decode_seconds))
        if "u" in content
        else None,
        request_stats=content["g"] if isinstance(content.get("g"), bytes) else b"",
        max_open=_decode_count(content.get("o", 0)),
        admission=_decode_admission(content["d"]) if "d" in content else None,
        ejected=_decode_names(content, "j"),
        capture_problem=_decode_text(content.get("p", "")),
        has_direct_traffic=content.get("t") is True,
        capture_stats=content["b"] if isinstance(content.get("b"), bytes) else b"",
    )


def _decode_admission(row: Any) -> AdmissionStatus | None:
    reason, limit = _decode_row(row, _decode_text, _decode_count)
    try:
        return AdmissionStatus(AdmissionReason(reason), limit)
    except ValueError:
        return None


def _decode_topic_map(content: dict[Any, Any], key: str, decode: Callable[[Any], T]) -> Mapping[str, T]:
    raw_map = content.get(key, {})
    if not isinstance(raw_map, dict) or not all(isinstance(topic, str) for topic in raw_map):
        raise ValueError(f"load report field {key} is not a map keyed by topic")
    return MappingProxyType({topic: decode(raw_map[topic]) for topic in list(raw_map)[:MAX_TOPICS]})


def _decode_names(content: dict[Any, Any], key: str) -> tuple[str, ...]:
    names = content.get(key, [])
    if not isinstance(names, list) or not all(isinstance(topic, str) for topic in names):
        raise ValueError(f"load report field {key} is not a list of names")
    return tuple(names[:MAX_TOPICS])


def _decode_row(row: Any, *decoders: Callable[[Any], Any]) -> Iterator[Any]:
    """Decode the elements of a statistics array."""
    if not isinstance(row, list) or len(row) < len(decoders):
        raise ValueError(f"a load report entry is not an array of at least {len(decoders)} elements")
    return (decode(value) for decode, value in zip(decoders, row, strict=False))


def _decode_count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r} is not a non-negative integer")
    return value


def _decode_seconds(value: Any) -> float:
    if type(value) not in (int, float) or not isfinite(value) or value < 0:
        raise ValueError(f"{value!r} is not a number of seconds")
    return float(value)


def _decode_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a string")  # noqa: TRY004 - one error for all unreadable input
    return value[:MAX_TEXT_LENGTH]

"""Request counts and latency histograms over a sliding window, for request rates, success rates and percentiles.

The receiving sidecar counts each attempt, and each message that it rejects. The calling sidecar counts only the calls
that got no reply, and the jobs that were not accepted.

A load report carries the window. Its records are encoded as arrays, so a new field goes at the end of its class.
"""

from collections import deque
from collections.abc import Mapping
from itertools import islice
from math import ceil, log2
from typing import Annotated

from msgspec import Meta, Struct, field, structs

from meshq.core.errors import Code
from meshq.core.protocol.message import is_valid_message_id
from meshq.core.registry.codec import Count, Quantity, decode_record, encode_record

STATS_WINDOW_SECONDS = 60.0
SLICE_SECONDS = 10.0
"""The window advances in steps of this length, so it covers the last 50 to 60 s."""
_SLICES_PER_WINDOW = round(STATS_WINDOW_SECONDS / SLICE_SECONDS)
MAX_SERIES = 64
"""The number of series from which new ones are merged under their `overflow_key`, which keeps heartbeats small."""
MIN_LATENCY_SECONDS = 0.0001
BUCKETS_PER_DOUBLING = 4
"""Gives buckets that are 19 % wide, so a percentile taken from the middle of its bucket is within 9 % of the truth."""
MAX_BUCKET = 160
"""The last bucket, which ends at about 3.5 years."""
_MAX_DECODED_SERIES = 1000
_MAX_ENCODED_BYTES = 256 * 1024
"""Several times the size of a full window. Decoding a larger one would stall the control API on every read."""
_MAX_TEXT_LENGTH = 200
_MAX_DETAIL_LENGTH = 300

CLIENT_CLOSED = "client-closed"
"""Stands for the error code of a call whose client disconnected before the response."""
_ERROR_CODES = frozenset({CLIENT_CLOSED, *Code})
UNKNOWN_TOPIC = "unknown"
"""Stands for the topic of a call to any service that has no version. Callers can use arbitrary names."""

Histogram = dict[Annotated[int, Meta(ge=0, le=MAX_BUCKET)], Count]
"""Maps a bucket number to its count. Bucket n ends at `MIN_LATENCY_SECONDS * 2 ** (n / BUCKETS_PER_DOUBLING)`."""


def find_bucket(seconds: float) -> int:
    bucket = ceil(log2(seconds / MIN_LATENCY_SECONDS) * BUCKETS_PER_DOUBLING) if seconds > MIN_LATENCY_SECONDS else 0
    return min(bucket, MAX_BUCKET)


def add_sample(histogram: Histogram, seconds: float) -> None:
    """Count one duration in its bucket."""
    bucket = find_bucket(seconds)
    histogram[bucket] = histogram.get(bucket, 0) + 1


def estimate_percentile(histogram: Histogram, percent: float) -> float | None:
    """Return the nearest-rank percentile in seconds, as the geometric middle of its bucket; None without samples."""
    remaining_count = sum(histogram.values()) * percent / 100
    for bucket in sorted(histogram):
        remaining_count -= histogram[bucket]
        if remaining_count <= 0:
            return float(MIN_LATENCY_SECONDS * 2 ** ((bucket - 0.5) / BUCKETS_PER_DOUBLING))
    return None


class InboundKey(Struct, frozen=True, kw_only=True, array_like=True, tag="inbound"):
    """Identifies the requests that this instance received from one caller for one topic, such as `orders.v2`."""

    topic: str
    caller: str
    """The calling or publishing service; "" if it is unknown."""
    event: str
    """The event topic; "" for calls."""

    def overflow_key(self) -> InboundKey:
        return InboundKey(topic=self.topic, caller="", event="")


class NoReplyKey(Struct, frozen=True, kw_only=True, array_like=True, tag="no-reply"):
    """Identifies this instance's calls to one topic that got no reply, and its jobs that were not accepted."""

    topic: str
    callee_version: str
    """The version of the instance that received the calls; "" if it is unknown."""

    def overflow_key(self) -> NoReplyKey:
        return NoReplyKey(topic=self.topic, callee_version="")


class CaptureKey(Struct, frozen=True, kw_only=True, order=True, array_like=True, tag="capture"):
    """Identifies the intercepted calls to one Kubernetes Service port that did not use the mesh, for one reason."""

    destination: str
    reason: str
    is_passthrough: bool
    """Whether the calls went on to the Service. Otherwise they failed in the caller's sidecar."""

    def overflow_key(self) -> CaptureKey:
        return structs.replace(self, reason="other")


SeriesKey = InboundKey | NoReplyKey | CaptureKey


class ErrorCount(Struct, frozen=True, array_like=True):
    """The requests that ended with one of meshq's own error codes."""

    count: Count
    detail: str
    """The explanation that the latest of them received."""


class RequestStats(Struct, kw_only=True, array_like=True):
    """The counts and latency histograms of one series."""

    requests: Count = 0
    failures: Count = 0
    timeouts: Count = 0
    """The failures in which a request-reply call timed out at the caller."""
    last_failure: str = ""
    """The most recent failed attempt: the app's HTTP status, or a label such as `timeout`."""
    latency: Histogram = field(default_factory=dict)
    """The time from sending a request to the app's response."""
    queue_wait: Histogram = field(default_factory=dict)
    """The time until the app got the request."""
    processing: Histogram = field(default_factory=dict)
    queued_calls: Count = 0
    """The request-reply calls that arrived through their topic's queue."""
    inbox_calls: Count = 0
    """The request-reply calls that arrived through the instance's own queue."""
    peer_calls: Count = 0
    """The request-reply calls that arrived on a peer connection."""
    status_classes: dict[Annotated[int, Meta(ge=2, le=5)], Count] = field(default_factory=dict)
    """The number of the app's responses by the first digit of their status."""
    child_wait: Histogram = field(default_factory=dict)
    """The time that `processing` excludes, for each attempt that has waited for child jobs."""
    errors: dict[str, ErrorCount] = field(default_factory=dict)
    """The failures that are not an attempt's outcome, by error code: rejected, timed-out and abandoned requests."""
    failed_call_id: str = ""
    """The ID of the most recent request-reply call whose attempt failed."""

    def count_error(self, code: str, detail: str = "", count: int = 1) -> None:
        """Count requests that have failed with an error code, or with `CLIENT_CLOSED`."""
        self.requests += count
        self.failures += count
        self._add_error(code, ErrorCount(count, detail[:_MAX_DETAIL_LENGTH]))

    def _add_error(self, code: str, error: ErrorCount) -> None:
        previous_count = self.errors[code].count if code in self.errors else 0
        self.errors[code] = ErrorCount(previous_count + error.count, error.detail)

    def without_errors(self) -> RequestStats:
        """Return the statistics of the attempts alone."""
        count = sum(error.count for error in self.errors.values())
        return structs.replace(self, requests=self.requests - count, failures=self.failures - count, errors={})

    def count_status(self, status: int) -> None:
        """Count a response. 101 (a WebSocket) counts as 2xx, and a status above 599 as 5xx (RFC 9110, section 15)."""
        status_class = min(max(status // 100, 2), 5)
        self.status_classes[status_class] = self.status_classes.get(status_class, 0) + 1

    @property
    def calls(self) -> int:
        return self.queued_calls + self.inbox_calls + self.peer_calls

    def merge(self, other: RequestStats) -> None:
        """Add the counts of `other`, whose last failure is taken to be the more recent one."""
        self.requests += other.requests
        self.failures += other.failures
        self.timeouts += other.timeouts
        self.queued_calls += other.queued_calls
        self.inbox_calls += other.inbox_calls
        self.peer_calls += other.peer_calls
        self.last_failure = other.last_failure or self.last_failure
        self.failed_call_id = other.failed_call_id or self.failed_call_id
        for code, error in other.errors.items():
            self._add_error(code, error)
        for histogram, other_histogram in (
            (self.latency, other.latency),
            (self.queue_wait, other.queue_wait),
            (self.processing, other.processing),
            (self.child_wait, other.child_wait),
            (self.status_classes, other.status_classes),
        ):
            for bucket, count in other_histogram.items():
                histogram[bucket] = histogram.get(bucket, 0) + count


class StatsWindow(Struct, frozen=True, kw_only=True, array_like=True):
    """One sidecar's request statistics for the last `seconds`."""

    seconds: Quantity
    series: Mapping[SeriesKey, RequestStats]


class StatsRecorder:
    """Collects request statistics in a sliding window.

    Args:
        now: The monotonic time at which recording starts, in seconds.
    """

    def __init__(self, now: float) -> None:
        self._started_at = now
        self._slice_ends_at = now
        self._slices: deque[dict[SeriesKey, RequestStats]] = deque(maxlen=_SLICES_PER_WINDOW)

    def get_series(self, key: SeriesKey, now: float) -> RequestStats:
        """Return the statistics to update for a request that ended at `now`."""
        if now >= self._slice_ends_at:
            self._advance(now)
        current_slice = self._slices[-1]
        stats = current_slice.get(key)
        if stats is None:
            stats = _find_or_add(current_slice, key)
        return stats

    def get_window(self, now: float) -> StatsWindow:
        self._advance(now)
        series: dict[SeriesKey, RequestStats] = {}
        for series_slice in self._slices:
            for key, stats in series_slice.items():
                _find_or_add(series, key).merge(stats)
        return StatsWindow(
            seconds=now - max(self._started_at, self._slice_ends_at - STATS_WINDOW_SECONDS), series=series
        )

    def _advance(self, now: float) -> None:
        """Append empty slices until the last one covers `now`. The deque drops the slices that leave the window."""
        slice_count = int((now - self._slice_ends_at) // SLICE_SECONDS) + 1
        self._slices.extend({} for _ in range(min(slice_count, _SLICES_PER_WINDOW)))
        self._slice_ends_at += slice_count * SLICE_SECONDS


def _find_or_add(series: dict[SeriesKey, RequestStats], key: SeriesKey) -> RequestStats:
    if key not in series and len(series) >= MAX_SERIES:
        return series.setdefault(key.overflow_key(), RequestStats())
    return series.setdefault(key, RequestStats())


def encode_window(window: StatsWindow) -> bytes:
    return encode_record(window)


def decode_window(packed_window: bytes) -> StatsWindow:
    """Decode a window, which any service may have forged.

    Raises:
        ValueError: The window is malformed or too large.
    """
    window = decode_record(packed_window, StatsWindow, max_bytes=_MAX_ENCODED_BYTES)
    series = {}
    for key, stats in islice(window.series.items(), _MAX_DECODED_SERIES):
        if (
            not stats.timeouts <= stats.failures <= stats.requests
            or sum(stats.status_classes.values()) > stats.requests
            or sum(error.count for error in stats.errors.values()) > stats.failures
        ):
            raise ValueError("a series of the request statistics has inconsistent counts")
        stats.last_failure = stats.last_failure[:_MAX_TEXT_LENGTH]
        stats.errors = {
            code: ErrorCount(error.count, error.detail[:_MAX_DETAIL_LENGTH])
            for code, error in stats.errors.items()
            if code in _ERROR_CODES and error.count
        }
        if not is_valid_message_id(stats.failed_call_id):  # it becomes part of a suggested command
            stats.failed_call_id = ""
        series[_truncate_key(key)] = stats
    return StatsWindow(seconds=window.seconds, series=series)


def _truncate_key(key: SeriesKey) -> SeriesKey:
    fields = structs.asdict(key)
    for name, value in fields.items():
        if isinstance(value, str):
            fields[name] = value[:_MAX_TEXT_LENGTH]
    return type(key)(**fields)

"""Request counts and latency histograms over a sliding window, for request rates, success rates and percentiles.

The receiving sidecar counts each attempt. The calling sidecar counts only the request-reply calls that got no reply.

A load report carries the window. Its records are encoded as arrays, so a new field goes at the end of its class.
"""

from collections import deque
from collections.abc import Mapping
from itertools import islice
from math import ceil, log2
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct, field

from meshq.core.registry.codec import Count, Quantity, decode_record, encode_record

WINDOW_SECONDS = 60.0
SLICE_SECONDS = 10.0
"""The window advances in steps of this length, so it covers the last 50 to 60 s."""
MAX_SERIES = 64
"""The maximum number of series in a window, which keeps heartbeats small. Further callers are counted as unknown."""
MIN_LATENCY_SECONDS = 0.0001
BUCKETS_PER_DOUBLING = 4
"""Gives buckets that are 19 % wide, so a percentile taken from the middle of its bucket is within 9 % of the truth."""
MAX_BUCKET = 160
"""The last bucket, which ends at about 3.5 years."""
_MAX_DECODED_SERIES = 1000
_MAX_ENCODED_BYTES = 256 * 1024
"""Several times the size of a full window. Decoding a larger one would stall the control API on every read."""
_MAX_TEXT_LENGTH = 200

Histogram = dict[Annotated[int, Meta(ge=0, le=MAX_BUCKET)], Count]
"""Maps a bucket number to its count. Bucket n ends at `MIN_LATENCY_SECONDS * 2 ** (n / BUCKETS_PER_DOUBLING)`."""


def add_sample(histogram: Histogram, seconds: float) -> None:
    """Count one duration in its bucket."""
    bucket = ceil(log2(seconds / MIN_LATENCY_SECONDS) * BUCKETS_PER_DOUBLING) if seconds > MIN_LATENCY_SECONDS else 0
    bucket = min(bucket, MAX_BUCKET)
    histogram[bucket] = histogram.get(bucket, 0) + 1


def estimate_percentile(histogram: Histogram, percent: float) -> float | None:
    """Return the nearest-rank percentile in seconds, as the geometric middle of its bucket; None without samples."""
    remaining_count = sum(histogram.values()) * percent / 100
    for bucket in sorted(histogram):
        remaining_count -= histogram[bucket]
        if remaining_count <= 0:
            return float(MIN_LATENCY_SECONDS * 2 ** ((bucket - 0.5) / BUCKETS_PER_DOUBLING))
    return None


class SeriesKey(NamedTuple):
    """Identifies the requests from one caller to one topic. It is a tuple, for `StatsRecorder.get_series`."""

    topic: str
    peer: str
    """The calling or publishing service or, if `is_outbound`, the version that held the calls; "" if it is unknown."""
    event: str = ""
    """The event topic; "" for calls."""
    is_outbound: bool = False
    """Whether the calling sidecar counted these requests, because they got no reply."""


class RequestStats(Struct, kw_only=True, array_like=True):
    """The counts and latency histograms of one series."""

    requests: Count = 0
    failures: Count = 0
    timeouts: Count = 0
    """The failures in which a request-reply call timed out at the caller."""
    last_failure: str = ""
    """The most recent failure: the app's HTTP status, or an error code such as `timeout`."""
    latency: Histogram = field(default_factory=dict)
    """The sum of queue wait and processing time."""
    queue_wait: Histogram = field(default_factory=dict)
    processing: Histogram = field(default_factory=dict)

    def merge(self, other: "RequestStats") -> None:
        """Add the counts of `other`, whose last failure is taken to be the more recent one."""
        self.requests += other.requests
        self.failures += other.failures
        self.timeouts += other.timeouts
        self.last_failure = other.last_failure or self.last_failure
        for histogram, other_histogram in (
            (self.latency, other.latency),
            (self.queue_wait, other.queue_wait),
            (self.processing, other.processing),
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
        self._slices: deque[dict[SeriesKey, RequestStats]] = deque(maxlen=round(WINDOW_SECONDS / SLICE_SECONDS))

    def get_series(self, key: tuple[str, str, str, bool], now: float) -> RequestStats:
        """Return the statistics to update for a request that ended at `now`.

        `key` has the fields of `SeriesKey`. It is a plain tuple, which is cheaper to build for every message.
        """
        if now >= self._slice_ends_at:
            self._advance(now)
        current_slice = self._slices[-1]
        stats = current_slice.get(key)  # type: ignore[call-overload]
        if stats is None:
            stats = _find_or_add(current_slice, SeriesKey(*key))
        return stats  # type: ignore[no-any-return]

    def get_window(self, now: float) -> StatsWindow:
        self._advance(now)
        series: dict[SeriesKey, RequestStats] = {}
        for series_slice in self._slices:
            for key, stats in series_slice.items():
                _find_or_add(series, key).merge(stats)
        return StatsWindow(seconds=now - max(self._started_at, self._slice_ends_at - WINDOW_SECONDS), series=series)

    def _advance(self, now: float) -> None:
        """Append empty slices until the last one covers `now`. The deque drops the slices that leave the window."""
        slice_count = int((now - self._slice_ends_at) // SLICE_SECONDS) + 1
        self._slices.extend({} for _ in range(min(slice_count, self._slices.maxlen or 0)))
        self._slice_ends_at += slice_count * SLICE_SECONDS


def _find_or_add(series: dict[SeriesKey, RequestStats], key: SeriesKey) -> RequestStats:
    """Return the statistics of `key`. Beyond `MAX_SERIES`, new callers and events share one series per topic."""
    if key not in series and len(series) >= MAX_SERIES:
        key = key._replace(peer="", event="")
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
        if not stats.timeouts <= stats.failures <= stats.requests:
            raise ValueError("a series of the request statistics has inconsistent counts")
        stats.last_failure = stats.last_failure[:_MAX_TEXT_LENGTH]
        series[_truncate_key(key)] = stats
    return StatsWindow(seconds=window.seconds, series=series)


def _truncate_key(key: SeriesKey) -> SeriesKey:
    return SeriesKey(
        key.topic[:_MAX_TEXT_LENGTH], key.peer[:_MAX_TEXT_LENGTH], key.event[:_MAX_TEXT_LENGTH], key.is_outbound
    )

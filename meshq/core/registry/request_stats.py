"""Request counts and latency histograms over a sliding window, from which the golden metrics are computed.

The receiving sidecar counts each attempt. The calling sidecar counts only the request-reply calls that got no reply.

A load report carries the window as msgpack: `[window seconds, rows]`. Each row is a `SeriesKey` followed by the fields
of `RequestStats`. A reader ignores extra elements of a row.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import ceil, isfinite, log2
from typing import Any, NamedTuple

import msgpack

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

Histogram = dict[int, int]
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
    """Identifies the requests from one caller to one topic."""

    topic: str
    peer: str
    """The calling or publishing service or, if `is_outbound`, the version that held the calls; "" if it is unknown."""
    event: str = ""
    """The event topic; "" for calls."""
    is_outbound: bool = False
    """Whether the calling sidecar counted these requests, because they got no reply."""


@dataclass(slots=True)
class RequestStats:
    """The counts and latency histograms of one series."""

    requests: int = 0
    failures: int = 0
    timeouts: int = 0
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


class StatsWindow(NamedTuple):
    """One sidecar's request statistics for the last `seconds`."""

    seconds: float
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
        return StatsWindow(now - max(self._started_at, self._slice_ends_at - WINDOW_SECONDS), series)

    def _advance(self, now: float) -> None:
        slice_count = int((now - self._slice_ends_at) // SLICE_SECONDS) + 1
        self._slices.extend({} for _ in range(min(slice_count, self._slices.maxlen or 0)))
        self._slice_ends_at += slice_count * SLICE_SECONDS


def _find_or_add(series: dict[SeriesKey, RequestStats], key: SeriesKey) -> RequestStats:
    """Return the statistics of `key`. Beyond `MAX_SERIES`, new callers and events share one series per topic."""
    if key not in series and len(series) >= MAX_SERIES:
        key = key._replace(peer="", event="")
    return series.setdefault(key, RequestStats())


def encode_window(window: StatsWindow) -> bytes:
    rows = [
        (*key, stats.requests, stats.failures, stats.timeouts, stats.last_failure, stats.latency, stats.queue_wait, stats.processing)
        for key, stats in window.series.items()
    ]  # fmt: skip
    packed_window: bytes = msgpack.packb((window.seconds, rows))
    return packed_window


_ROW_TYPES = (str, str, str, bool, int, int, int, str, dict, dict, dict)
_MAX_DECODED_ROWS = 1000
_MAX_ENCODED_BYTES = 256 * 1024
"""Several times the size of a full window. Decoding a larger one would stall the control API on every read."""
_MAX_TEXT_LENGTH = 200


def decode_window(packed_window: bytes) -> StatsWindow:
    """Decode a window, which any service may have forged.

    Raises:
        ValueError: The window is malformed or too large.
    """
    if len(packed_window) > _MAX_ENCODED_BYTES:
        raise ValueError(f"the request statistics have {len(packed_window)} bytes; the limit is {_MAX_ENCODED_BYTES}")
    try:
        seconds, rows = msgpack.unpackb(packed_window, strict_map_key=False)
        if isfinite(seconds) and seconds >= 0:
            return StatsWindow(seconds, dict(map(_decode_row, rows[:_MAX_DECODED_ROWS])))
    except (TypeError, KeyError, msgpack.UnpackException, RecursionError) as error:
        raise ValueError("the request statistics are malformed") from error
    raise ValueError(f"{seconds!r} is not the length of a window")


def _decode_row(row: Any) -> tuple[SeriesKey, RequestStats]:
    values = row[: len(_ROW_TYPES)]
    if tuple(map(type, values)) != _ROW_TYPES:
        raise ValueError("a row of the request statistics has fields of the wrong type")
    values = [value[:_MAX_TEXT_LENGTH] if isinstance(value, str) else value for value in values]
    stats = RequestStats(*values[4:])
    if not 0 <= stats.timeouts <= stats.failures <= stats.requests or not all(
        map(_is_valid_histogram, (stats.latency, stats.queue_wait, stats.processing))
    ):
        raise ValueError("a row of the request statistics has invalid counts")
    return SeriesKey(*values[:4]), stats


def _is_valid_histogram(histogram: Histogram) -> bool:
    numbers: Iterable[int] = (*histogram, *histogram.values())
    return not histogram or (set(map(type, numbers)) == {int} and min(numbers) >= 0 and max(histogram) <= MAX_BUCKET)

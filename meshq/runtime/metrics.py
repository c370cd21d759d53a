"""Prometheus metrics for the `/metrics` endpoints of the sidecar and of the control plane.

Latency buckets start below a millisecond, because a call between pods on one node can be that fast. Labels hold only
registered services, topics, statuses and error codes, never a path or caller-controlled text. A series whose value is
unknown is omitted. No label is named `namespace`, which Prometheus sets to the scraped pod's: a `service` is written
`orders.shop` instead.

Counts are stored in plain lists and dicts, and converted to metrics on each scrape. prometheus-client's own counters
and histograms take a lock for every update, which costs more than parsing the message, and each adds a `_created`
series.

prometheus-client is imported on the first scrape. It loads an HTTP server and client, which cost 2 MB of memory.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import TYPE_CHECKING

from meshq.core.names import format_service

if TYPE_CHECKING:
    from prometheus_client.core import Metric
    from prometheus_client.registry import Collector

LATENCY_BUCKETS_SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
CHILD_WAIT_BUCKETS_SECONDS = (0.1, 0.5, 1, 2.5, 5, 10, 30, 60, 150, 300, 600, 1800, 3600, 10_800, 36_000)
METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

EVENT_COUNTERS = {
    "late_reply": ("late_replies", "Replies that arrived after their call had completed or been abandoned"),
    "forged_reply": (
        "forged_replies",
        "Replies and results dropped because they match no call, or come from a service that was not called",
    ),
    "reply_dropped": (
        "dropped_replies",
        "Replies dropped because the broker was unavailable for too long, or publishing to the caller is not permitted",
    ),
    "undecodable": ("undecodable_replies", "Replies that could not be decoded"),
    "unreadable_data": (
        "unreadable_data",
        "Times that a job or an event had to wait for stored data that this release cannot read",
    ),
    "unsupported_wire_version": (
        "unsupported_wire_version",
        "Messages from a newer version of meshq, deferred for instances that can decode them",
    ),
    "unroutable": ("unroutable", "Calls that were not routed to any queue"),
    "call_shed": ("shed_calls", "Calls and jobs rejected because this sidecar or gateway was out of CPU"),
    "call_cancelled": (
        "cancelled_calls",
        "Request-reply calls whose caller left before the response, queued or running",
    ),
    "stream_retransmitted": ("stream_retransmissions", "Times that a stream resent frames that were not acknowledged"),
    "call_claimed": ("call_claims", "Queued calls for which this instance has asked the caller for a grant"),
    "outbound_resent": ("outbound_resent", "Calls resent because the broker or an instance may have lost them"),
    "fast_path_sent": ("fast_path_sent", "Calls sent directly to an instance's own queue"),
    "fast_path_fallback": (
        "fast_path_fallbacks",
        (
            "Fast-path calls that returned to their caller to wait, by reason: "
            "not-ready, no-store, selector, retry, lost or unroutable"
        ),
    ),
    "forged_call": ("forged_calls", "Calls dropped because they reached this instance's own queue as replies"),
    "expired": ("expired", "Messages not started because their deadline had passed"),
    "redelivered": ("redelivered", "Messages redelivered after a consumer was lost or had returned them"),
    "requeued": (
        "requeued",
        "Messages returned to their queue or caller, by reason: not-ready, no-store, selector or retry",
    ),
    "copy_dropped": ("copies_dropped", "Copies of jobs and events that were already running or settled"),
    "deduplicated": ("deduplicated", "Messages not handled because their idempotency key was already used"),
    "key_reprocessed": (
        "idempotency_reprocessed",
        "Calls with an SDK-generated idempotency key that were reprocessed because no stored response was available",
    ),
    "store_unavailable": (
        "store_unavailable",
        "Times that a message, or the response to an idempotency key, had to wait for Redis",
    ),
    "dead_lettered": ("dead_lettered", "Messages moved to the dead-letter queue"),
    "retried": ("retries", "Retries scheduled for jobs and events"),
    "deferred": ("deferrals", "Attempts at jobs and events that the app deferred"),
    "throttled": ("throttled", "Times that a job was deferred because of a limit in the route policy"),
    "cancelled": ("cancelled", "Jobs dropped or aborted because they were cancelled"),
    "circuit_opened": (
        "circuit_openings",
        "Times that the circuit breaker paused jobs and events after consecutive app failures",
    ),
    "fallback": ("fallbacks", "Calls sent to a fallback version because the requested version had no ready instance"),
    "panic": ("panic_mode_calls", "Calls queued for a service whose instances are all unhealthy"),
    "live_upload_buffered": (
        "live_uploads_buffered",
        "Slow request bodies that the gateway buffered because of limits.liveUploads",
    ),
    "mirrored": ("mirrored", "Mirrored calls sent under a route policy"),
    "mirror_dropped": ("mirror_dropped", "Mirrored calls that could not be sent"),
    "mirror_failed": ("mirror_failed", "Mirrored calls that were received but could not be handled"),
    "event_unrouted": ("events_unrouted", "Events that had no subscriber"),
    "instance_ejected": ("outlier_ejections", "Times that this caller ejected an instance as an outlier"),
    "message_forwarded": (
        "release_forwarded",
        "Jobs and events that were passed on to another release, because of a split or their selector",
    ),
    "event_forwarded": ("events_forwarded", "Events forwarded to another major version, or to the queue of a filter"),
    "purged": ("purged", "Messages other than jobs that were dropped on delivery because of an earlier purge"),
    "event_filtered": ("events_filtered", "Events dropped because no filter of their subscription wants them"),
    "result_unroutable": (
        "results_unroutable",
        "Callbacks dropped because the caller's results queue no longer exists",
    ),
    "result_not_stored": (
        "results_not_stored",
        "Failed jobs whose last response had no room, and is only in their dead letter",
    ),
    "broker_lost": ("broker_reconnects", "Times that the publishing connection to the broker was lost"),
}
"""The counter name (without `meshq_` and `_total`) and the help text for each event."""
EVENTS_WITH_REASON = frozenset({"requeued", "dead_lettered", "mirror_failed", "fast_path_fallback"})


MAX_LABEL_SETS = 2000
"""Cardinality limit: the maximum number of label sets per metric. Publishers choose event names and apps choose status
codes, so the number is otherwise unbounded.
"""
OVERFLOW_LABEL_VALUE = "other"
"""The value of every label once MAX_LABEL_SETS is reached."""


class _Histogram:
    """Counts durations by bucket. `bounds` are the buckets' upper bounds in seconds; a last bucket has none."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self.total_seconds = 0.0

    def observe(self, seconds: float) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self.total_seconds += seconds

    def get_cumulative_buckets(self) -> list[tuple[str, float]]:
        from prometheus_client.utils import floatToGoString

        labels = [*map(floatToGoString, self._bounds), "+Inf"]
        return [(label, float(count)) for label, count in zip(labels, accumulate(self._counts), strict=True)]


class _RequestMetrics:
    """A request counter and its latency histogram.

    They are exported as `meshq_<name>_requests_total`, with all labels, and `meshq_<name>_request_duration_seconds`,
    with only the first label.
    """

    def __init__(self, name: str, labels: tuple[str, ...], counter_help: str, histogram_help: str) -> None:
        self._name = f"meshq_{name}"
        self._labels = labels
        self._counter_help = counter_help
        self._histogram_help = histogram_help
        self._counts: dict[tuple[str, ...], int] = {}
        self._histograms: dict[str, _Histogram] = {}
        """The latency histogram for each value of the first label."""

    def observe(self, labels: tuple[str, ...], seconds: float) -> None:
        if len(self._counts) >= MAX_LABEL_SETS and labels not in self._counts:
            labels = (OVERFLOW_LABEL_VALUE,) * len(labels)
        self._counts[labels] = self._counts.get(labels, 0) + 1
        histogram = self._histograms.get(labels[0])
        if histogram is None:
            histogram = _Histogram(LATENCY_BUCKETS_SECONDS)
            self._histograms[labels[0]] = histogram
        histogram.observe(seconds)

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

        counter = CounterMetricFamily(f"{self._name}_requests", self._counter_help, labels=self._labels)
        for labels, count in self._counts.items():
            counter.add_metric(labels, count)
        histogram = HistogramMetricFamily(
            f"{self._name}_request_duration_seconds", self._histogram_help, labels=self._labels[:1]
        )
        for label_value, latencies in self._histograms.items():
            histogram.add_metric([label_value], latencies.get_cumulative_buckets(), latencies.total_seconds)
        yield counter
        yield histogram


def _build_gauge(name: str, help: str, value: float, **labels: str) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    gauge = GaugeMetricFamily(f"meshq_{name}", help, labels=list(labels))
    gauge.add_metric(list(labels.values()), value)
    return gauge


def _build_info(**labels: str) -> Metric:
    return _build_gauge("build_info", "The running version; always 1", value=1, **labels)


def _render(collector: Collector) -> bytes:
    from prometheus_client import generate_latest

    return generate_latest(collector)


@dataclass
class ComponentMetrics:
    """One scrape of a control plane component.

    Attributes:
        gauges: The help text and value of each gauge, by name without `meshq_`.
        full_backlogs: The size in bytes of each full backlog, by service and subscription.
    """

    component: str
    version: str
    gauges: Mapping[str, tuple[str, float]] = field(default_factory=dict)
    full_backlogs: Mapping[tuple[str, str], int] = field(default_factory=dict)

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily

        yield _build_info(component=self.component, version=self.version)
        for name, (help, value) in self.gauges.items():
            yield _build_gauge(name, help, value)
        if self.full_backlogs:
            gauge = GaugeMetricFamily(
                "meshq_full_backlog_bytes",
                "The size of a service's queued events, or without a subscription its jobs; absent below the limit",
                labels=["service", "subscription"],
            )
            for (service, subscription), size_bytes in self.full_backlogs.items():
                gauge.add_metric([format_service(service), subscription], size_bytes)
            yield gauge

    def render(self) -> bytes:
        return _render(self)


class PrometheusMetrics:
    """The sidecar's `Metrics` implementation, which is also a Prometheus collector."""

    def __init__(self) -> None:
        self._outbound_requests = _RequestMetrics(
            "outbound",
            ("service", "route", "code"),
            "Completed outbound calls from this app",
            "Duration of outbound calls, from the app's request to the response or the start of its stream",
        )
        self._inbound_requests = _RequestMetrics(
            "inbound",
            ("topic", "code"),
            "Inbound messages handled by this app",
            "The app's processing time per message, excluding a job's wait for its children",
        )
        self._child_waits: dict[str, _Histogram] = {}
        """By topic."""
        self._passthrough_counts: dict[tuple[str, str], int] = {}
        self._event_counts = dict.fromkeys(EVENT_COUNTERS.keys() - EVENTS_WITH_REASON, 0)
        """Event counts, keyed by `<event>` or `<event>:<reason>`."""
        self._collectors: list[Callable[[], Metric]] = []
        """Functions that each produce one metric per scrape."""

    def count(self, event: str) -> None:
        self._event_counts[event] = self._event_counts.get(event, 0) + 1

    def record_call(self, service: str, route: str, code: str, seconds: float) -> None:
        self._outbound_requests.observe((format_service(service), route, code), seconds)

    def record_passthrough(self, destination: str, reason: str) -> None:
        labels = (destination, reason)
        if len(self._passthrough_counts) >= MAX_LABEL_SETS and labels not in self._passthrough_counts:
            labels = (OVERFLOW_LABEL_VALUE, OVERFLOW_LABEL_VALUE)
        self._passthrough_counts[labels] = self._passthrough_counts.get(labels, 0) + 1

    def record_handled(self, topic: str, code: str, seconds: float) -> None:
        self._inbound_requests.observe((topic, code), seconds)

    def record_child_wait(self, topic: str, seconds: float) -> None:
        self._child_waits.setdefault(topic, _Histogram(CHILD_WAIT_BUCKETS_SECONDS)).observe(seconds)

    def register_gauge(self, name: str, help: str, value: Callable[[], float]) -> None:
        self._collectors.append(lambda: _build_gauge(name, help, float(value())))

    def register_counters(self, name: str, help: str, label: str, value: Callable[[], Mapping[str, int]]) -> None:
        def compute() -> Metric:
            from prometheus_client.core import CounterMetricFamily

            counter = CounterMetricFamily(f"meshq_{name}", help, labels=[label])
            for label_value, count in value().items():
                counter.add_metric([label_value], count)
            return counter

        self._collectors.append(compute)

    def register_build_info(self, **labels: str) -> None:
        self._collectors.append(lambda: _build_info(**labels))

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

        yield from self._outbound_requests.collect()
        yield from self._inbound_requests.collect()
        child_waits = HistogramMetricFamily(
            name="meshq_child_wait_seconds",
            documentation="The time for which an attempt's handler has waited for children or other jobs, if it has",
            labels=["topic"],
        )
        for topic, histogram in self._child_waits.items():
            child_waits.add_metric([topic], histogram.get_cumulative_buckets(), histogram.total_seconds)
        yield child_waits
        passthrough = CounterMetricFamily(
            name="meshq_passthrough",
            documentation="Captured requests and connections that went to their original destination without the mesh",
            labels=["destination", "reason"],
        )
        for labels, count in self._passthrough_counts.items():
            passthrough.add_metric(labels, count)
        yield passthrough
        families = {
            event: CounterMetricFamily(f"meshq_{name}", help, labels=["reason"] if event in EVENTS_WITH_REASON else [])
            for event, (name, help) in EVENT_COUNTERS.items()
        }
        for event_key, count in self._event_counts.items():
            event, _, reason = event_key.partition(":")
            families[event].add_metric([reason] if reason else [], count)
        yield from families.values()
        yield from (compute() for compute in self._collectors)

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text exposition format 0.0.4."""
        return _render(self)


EVALUATION_BUCKETS_SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)

GaugeRowSource = Callable[[], Iterable[tuple[tuple[str, ...], Mapping[str, float]]]]
"""A function that yields one row per topic: its label values, and its gauge values by gauge name."""


@dataclass(eq=False)
class SignalMetrics:
    """The metrics of `meshq signals`.

    Attributes:
        gauges: The help text of each gauge, by its name without the `meshq_scale_` prefix.
        labels: The label names of those gauges.
        rows: Provides the gauge values on each scrape.
        is_leader: Returns whether this replica is the leader, or None if no replica scales workloads and there is
            therefore no leader.
        version: The meshq version, for `meshq_build_info`.
    """

    gauges: Mapping[str, str]
    labels: tuple[str, ...]
    rows: GaugeRowSource
    is_leader: Callable[[], bool | None]
    version: str

    def __post_init__(self) -> None:
        self._evaluations = _Histogram(EVALUATION_BUCKETS_SECONDS)

    def record_evaluation(self, seconds: float) -> None:
        self._evaluations.observe(seconds)

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily

        families = {
            name: GaugeMetricFamily(f"meshq_scale_{name}", help, labels=self.labels)
            for name, help in self.gauges.items()
        }
        for labels, values in self.rows():
            for name, value in values.items():
                families[name].add_metric(labels, value)
        yield from families.values()
        is_leader = self.is_leader()
        if is_leader is not None:
            help = "1 if this replica is the leader, otherwise 0"
            yield GaugeMetricFamily("meshq_signals_leader", help, value=float(is_leader))
        durations = HistogramMetricFamily("meshq_signals_evaluation_duration_seconds", "Time to evaluate all topics")
        durations.add_metric([], self._evaluations.get_cumulative_buckets(), self._evaluations.total_seconds)
        yield durations
        yield _build_info(component="signals", version=self.version)

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text exposition format 0.0.4."""
        return _render(self)

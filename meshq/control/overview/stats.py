"""Computes the golden metrics (success rate, request rate and latency percentiles) from the sidecars' load reports.

The metrics cover about the last minute (see core/registry/request_stats.py). An unknown value is None, never 0.

Each report has a window: one series of counts for each topic (major version of a service) and peer. A request is
counted by the instance that handled it. Only a call that got no reply is counted by its caller, in an outbound series.
Captured calls are those that a sidecar intercepted on their way to a Kubernetes Service.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from meshq.control import SERVICE
from meshq.core import names
from meshq.core.registry.instances import Instance, Snapshot
from meshq.core.registry.load_reports import InstanceReport, LoadReport, NotReadyStatus
from meshq.core.registry.request_stats import Histogram, RequestStats, StatsWindow, decode_window, estimate_percentile
from meshq.core.registry.views import (
    MAX_REPORT_AGE_MS,
    NOT_READY_STATES,
    count_ejections,
    get_admission_limit,
    versions_as_json,
)
from meshq.core.units import round_finite

MIN_WINDOW_SECONDS = 1.0
"""Rates are averaged over at least this time, so that the first request of a new instance does not cause a spike."""
PERCENTILES = (50, 95, 99)
_RELEASE_FIELDS: tuple[str, ...] = ("instances", "ready", "subsets", "share")


@dataclass(slots=True)
class Traffic:
    """Request statistics summed over instances. Each instance's counts are divided by the length of its own window."""

    stats: RequestStats = field(default_factory=RequestStats)
    rate: float | None = None
    """Requests per second. None if no instance has reported."""
    failed_rate: float = 0.0
    timeout_rate: float = 0.0
    last_failures: set[str] = field(default_factory=set)
    """The latest failure of each series that had one."""

    def add(self, stats: RequestStats, window_seconds: float) -> None:
        self.stats.merge(stats)
        self.rate = (self.rate or 0.0) + stats.requests / window_seconds
        self.failed_rate += stats.failures / window_seconds
        self.timeout_rate += stats.timeouts / window_seconds
        if stats.last_failure:
            self.last_failures.add(stats.last_failure)

    def as_json(self) -> dict[str, Any]:
        stats = self.stats
        success_rate = None
        if stats.requests:
            # Rounded down, so that 1.0 means that no request failed.
            success_rate = (stats.requests - stats.failures) * 10_000 // stats.requests / 10_000
        return {
            "requests": stats.requests,
            "successRate": success_rate,
            "requestsPerSecond": round_finite(self.rate, digits=2),
            "latencySeconds": _percentiles_as_json(stats.latency),
            "queueWaitSeconds": _percentiles_as_json(stats.queue_wait),
            "processingSeconds": _percentiles_as_json(stats.processing),
        }


def _percentiles_as_json(histogram: Histogram) -> dict[str, float | None]:
    return {f"p{percent}": round_finite(estimate_percentile(histogram, percent), digits=5) for percent in PERCENTILES}


class VersionKey(NamedTuple):
    """Identifies the instances of one exact version that serve a topic."""

    topic: str
    version: str
    """Empty for calls without a reply that cannot be attributed to one version."""


class CaptureKey(NamedTuple):
    """Identifies the captured calls to one Service port that did not use the mesh, for one reason."""

    destination: str
    reason: str
    is_passthrough: bool
    """False for calls that failed in the caller's sidecar."""


class GoldenMetrics:
    """The statistics of a whole mesh at one moment.

    Args:
        snapshot: The registry snapshot.
        reports: The latest load report of each instance.
        now_ms: The current mesh time, in Unix milliseconds.
        own_window: The control API's own calls that got no reply, which appear in no load report.

    Attributes:
        by_version: All requests to each version, including the calls that got no reply.
        attempts_by_version: The requests that reached an instance of each version.
        calls: The calls from each service to each topic, keyed by (caller, topic). Events are not included.
        pending_calls: The number of request-reply calls that are waiting for a reply, keyed like `calls`.
        not_ready: Why instances are not ready, keyed by (service, version).
        admission_reasons: The number of instances that each reason limits, keyed like `not_ready`.
        ejected: The number of instances that a caller has ejected as outliers, keyed like `not_ready`.
        capture_problems: For each service with a pod that cannot capture calls, the reason.
        capture_totals: The captured calls that did not use the mesh.
        capture_by_caller: The same for each calling service.
        last_failures: The latest failure of each instance, however long ago.
        last_attempt_failed: The versions with an instance whose most recent attempt failed.
    """

    def __init__(
        self, snapshot: Snapshot, reports: Sequence[InstanceReport], now_ms: int, own_window: StatsWindow
    ) -> None:
        self.by_version: defaultdict[VersionKey, Traffic] = defaultdict(Traffic)
        self.attempts_by_version: defaultdict[VersionKey, Traffic] = defaultdict(Traffic)
        self.calls: defaultdict[tuple[str, str], Traffic] = defaultdict(Traffic)
        self.pending_calls: defaultdict[tuple[str, str], int] = defaultdict(int)
        self.not_ready: defaultdict[tuple[str, str], set[NotReadyStatus]] = defaultdict(set)
        self.admission_reasons: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self.capture_problems: dict[str, str] = {}
        self.capture_totals: defaultdict[CaptureKey, Traffic] = defaultdict(Traffic)
        self.capture_by_caller: defaultdict[CaptureKey, dict[str, Traffic]] = defaultdict(dict)
        self.last_attempt_failed: set[VersionKey] = set()
        self.last_failures: defaultdict[VersionKey, set[str]] = defaultdict(set)
        self._by_caller: defaultdict[VersionKey, defaultdict[tuple[str, str], Traffic]] = defaultdict(
            lambda: defaultdict(Traffic)
        )
        """The requests to each version, by (caller, event)."""
        self._versions_by_topic: dict[str, set[str]] = {
            names.topic_name(service.name, major): set()
            for service in snapshot.services.values()
            for major in service.majors
        }
        instances = {
            (instance.service, instance.id): instance
            for service in snapshot.services.values()
            for instance in service.instances
        }
        ejections = count_ejections(reports, now_ms)
        self.ejected = Counter(
            (service, str(instance.version))
            for (service, instance_id), instance in instances.items()
            if ejections[f"{service}/{instance_id}"]
        )
        self._release_fields = self._build_release_fields(snapshot)
        for instance in instances.values():
            for key in _get_version_keys(instance):
                self._versions_by_topic.setdefault(key.topic, set()).add(key.version)
                self.by_version.setdefault(key, Traffic())
        for report in reports:
            reporter = instances.get((report.service, report.instance))
            if reporter is not None and now_ms - report.at_ms <= MAX_REPORT_AGE_MS:
                self._add_status(reporter, report.report)
                self._add_traffic(reporter, report.report)
        self._add_window(SERVICE, version="", window=own_window)

    def _build_release_fields(self, snapshot: Snapshot) -> dict[tuple[str, str], dict[str, Any]]:
        """Return the JSON fields that describe the instances of each running version, by (service, version)."""
        fields_by_release = {}
        for name, service in snapshot.services.items():
            for row in versions_as_json(service, snapshot.get_policy(name).split):
                if row["instances"]:
                    fields = {key: row[key] for key in _RELEASE_FIELDS if key in row}
                    fields["ejected"] = self.ejected[name, row["version"]]
                    fields_by_release[name, row["version"]] = fields
        return fields_by_release

    def _add_status(self, instance: Instance, report: LoadReport) -> None:
        if report.capture_problem:
            self.capture_problems[instance.service] = report.capture_problem
        if report.not_ready_status is not None and instance.state in NOT_READY_STATES:
            self.not_ready[instance.service, str(instance.version)].add(report.not_ready_status)
        if admission := get_admission_limit(instance.state, report):
            self.admission_reasons[instance.service, str(instance.version)][admission.reason.value] += 1
        for topic, inbound_stats in report.inbound_stats.items():
            if inbound_stats.last_failure:
                key = VersionKey(topic, str(instance.version))
                self.last_failures[key].add(inbound_stats.last_failure)
                if inbound_stats.handled_at_last_failure == inbound_stats.handled:
                    self.last_attempt_failed.add(key)

    def _add_traffic(self, instance: Instance, report: LoadReport) -> None:
        for topic, outbound_stats in report.outbound_stats.items():
            self.pending_calls[instance.service, topic] += outbound_stats.pending_calls
        if report.capture_stats:
            with suppress(ValueError):
                self._add_capture_window(instance.service, decode_window(report.capture_stats))
        try:
            window = decode_window(report.request_stats)
        except ValueError:  # also for an instance that reports no statistics; its rates remain unknown
            return
        for key in _get_version_keys(instance):  # the rates are now known, even if they are 0
            self.by_version[key].add(RequestStats(), MIN_WINDOW_SECONDS)
            self.attempts_by_version[key].add(RequestStats(), MIN_WINDOW_SECONDS)
        self._add_window(instance.service, str(instance.version), window)

    def _add_capture_window(self, caller: str, window: StatsWindow) -> None:
        """Add the captured calls that did not use the mesh.

        This window reuses the series key: `topic` is the Service port, `peer` is the reason, and `is_outbound` means
        that the calls failed instead of passing through.
        """
        seconds = max(window.seconds, MIN_WINDOW_SECONDS)
        for series, stats in window.series.items():
            key = CaptureKey(series.topic, series.peer or "other", is_passthrough=not series.is_outbound)
            self.capture_totals[key].add(stats, seconds)
            self.capture_by_caller[key].setdefault(caller, Traffic()).add(stats, seconds)

    def _add_window(self, service: str, version: str, window: StatsWindow) -> None:
        seconds = max(window.seconds, MIN_WINDOW_SECONDS)
        for series, stats in window.series.items():
            versions = self._versions_by_topic.get(series.topic)
            if versions is None:
                continue
            if series.is_outbound:
                # `peer` is the version that received the calls, if the caller knows it. Otherwise they can be
                # attributed only if a single version is running.
                only_version = next(iter(versions)) if len(versions) == 1 else ""
                key = VersionKey(series.topic, series.peer if series.peer in versions else only_version)
                caller = service
            elif series.topic.rpartition(".v")[0] == service:
                key = VersionKey(series.topic, version)
                caller = series.peer
                self.attempts_by_version[key].add(stats, seconds)
            else:  # an instance cannot report the work of another service
                continue
            self.by_version[key].add(stats, seconds)
            self._by_caller[key][caller, series.event].add(stats, seconds)
            if caller and not series.event:
                self.calls[caller, series.topic].add(stats, seconds)

    def build_rows(self) -> list[dict[str, Any]]:
        """Return the JSON rows of `GET /v1/stats`: one per service version, each with a row per caller."""
        return [self._build_row(key) for key in sorted(self.by_version)]

    def _build_row(self, key: VersionKey) -> dict[str, Any]:
        service = key.topic.rpartition(".v")[0]
        namespace = names.get_namespace(key.topic)
        callers = [
            {"caller": names.format_sender(caller, namespace) or None, "event": event or None, **traffic.as_json()}
            for (caller, event), traffic in sorted(self._by_caller.get(key, {}).items())
        ]
        return {
            **names.service_as_fields(service),
            "topic": key.topic,
            "version": key.version or None,
            **self._release_fields.get((service, key.version), {}),
            **self.by_version[key].as_json(),
            "callers": callers,
        }


def _get_version_keys(instance: Instance) -> Iterator[VersionKey]:
    return (VersionKey(names.topic_name(instance.service, major), str(instance.version)) for major in instance.majors)

"""Aggregates the sidecars' load reports (core/registry/load_reports.py) for the overview.

The results are the call rate from each service to each topic, the throughput of each version, and the reasons why
instances are not ready. Rates cover roughly the last 30 s. An unknown rate is None, never 0.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshq.core import names
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.load_reports import InboundStats, InstanceReport, OutboundStats
from meshq.core.registry.views import NOT_READY_STATES

HALF_WINDOW_MS = 15_000
MAX_ERRORS_PER_VERSION = 3
"""The maximum number of not-ready reasons, and of failures, that are shown for one version.

A few are enough, because the instances of a version usually report the same errors.
"""


class _ReportWindow(NamedTuple):
    """A sliding window over one instance's load reports. Rates are computed between `first` and `last`.

    When `middle` is `HALF_WINDOW_MS` old, the window slides: `middle` becomes the new `first`.
    """

    first: InstanceReport
    middle: InstanceReport
    last: InstanceReport

    @property
    def duration_seconds(self) -> float:
        return (self.last.at_ms - self.first.at_ms) / 1000

    def compute_rates(self, earlier_stats: object, later_stats: object, *counters: str) -> list[float | None]:
        """Return the per-second rate of each named counter, from its values in `earlier_stats` and `later_stats`.

        All rates are None if the window has only one report, or if a counter decreased because the process restarted.
        """
        deltas = [getattr(later_stats, counter) - getattr(earlier_stats, counter) for counter in counters]
        is_valid = self.duration_seconds > 0 and min(deltas) >= 0
        return [delta / self.duration_seconds if is_valid else None for delta in deltas]


class CallRates(NamedTuple):
    """Statistics of the request-reply calls from one service to one topic."""

    rate: float | None = None
    """Calls per second."""
    timeout_rate: float | None = None
    """Calls per second that timed out."""
    in_flight: int = 0
    """The number of calls that are waiting for a reply."""


class Throughput(NamedTuple):
    """Throughput statistics for one topic, summed over the instances of one service version."""

    rate: float | None = None
    """Messages per second."""
    failed_rate: float | None = None
    """Messages per second that were retried or dead-lettered, got no response, or got a status of 500 or above."""
    busy_seconds_per_second: float | None = None
    """The processing time in seconds per elapsed second, summed over all instances (the mean concurrency)."""
    failures: frozenset[str] = frozenset()
    """The latest failure (`InboundStats.last_failure`) of each instance that had failures in the window."""

    @property
    def mean_seconds(self) -> float | None:
        """The mean service time per message, or None if it is unknown."""
        return (
            self.busy_seconds_per_second / self.rate if self.busy_seconds_per_second is not None and self.rate else None
        )


class RateTracker:
    """Computes rates from successive load reports of all instances."""

    def __init__(self) -> None:
        self._windows: dict[tuple[str, str], _ReportWindow] = {}

    def on_reports(self, reports: Iterable[InstanceReport]) -> None:
        previous_windows, self._windows = self._windows, {}
        for report in reports:
            window = previous_windows.get((report.service, report.instance))
            self._windows[report.service, report.instance] = (
                _ReportWindow(report, report, report) if window is None else _advance_window(window, report)
            )

    def get_call_rates(self) -> Mapping[tuple[str, str], CallRates]:
        """Return the call statistics, keyed by calling service and topic."""
        rates: dict[tuple[str, str], CallRates] = {}
        for window in self._windows.values():
            for topic, latest_stats in window.last.report.outbound_stats.items():
                earlier_stats = window.first.report.outbound_stats.get(topic, OutboundStats())
                sent_rate, timeout_rate = window.compute_rates(earlier_stats, latest_stats, "sent", "expired")
                total_rates = rates.get((window.last.service, topic), CallRates())
                rates[window.last.service, topic] = CallRates(
                    _add_optional(total_rates.rate, sent_rate),
                    _add_optional(total_rates.timeout_rate, timeout_rate),
                    total_rates.in_flight + latest_stats.pending_calls,
                )
        return rates

    def get_throughputs(self, snapshot: Snapshot) -> Mapping[tuple[str, str], Throughput]:
        """Return the throughput statistics, keyed by topic and instance version."""
        throughputs: dict[tuple[str, str], Throughput] = {}
        for instance in (member for service in snapshot.services.values() for member in service.instances):
            window = self._windows.get((instance.service, instance.id))
            if window is None:
                continue
            # An instance reports a topic only after its first message of that topic.
            empty_stats_by_topic = {
                names.topic_name(instance.service, major): InboundStats() for major in instance.majors
            }
            version = str(instance.version)
            for topic, latest_stats in {**empty_stats_by_topic, **window.last.report.inbound_stats}.items():
                earlier_stats = window.first.report.inbound_stats.get(topic, InboundStats())
                handled_rate, failed_rate, error_rate, busy_seconds_per_second = window.compute_rates(
                    earlier_stats, latest_stats, "handled", "failed", "errors", "busy_seconds"
                )
                failed_rate = _add_optional(failed_rate, error_rate)
                total_throughput = throughputs.get((topic, version), Throughput())
                failures = {latest_stats.last_failure} if failed_rate and latest_stats.last_failure else set()
                throughputs[topic, version] = Throughput(
                    _add_optional(total_throughput.rate, handled_rate),
                    _add_optional(total_throughput.failed_rate, failed_rate),
                    _add_optional(total_throughput.busy_seconds_per_second, busy_seconds_per_second),
                    total_throughput.failures | failures,
                )
        return throughputs

    def get_not_ready_reasons(self, service: ServiceRecord) -> Mapping[str, list[str]]:
        """Return the reasons why the service's instances are not ready, keyed by version."""
        reasons_by_version: defaultdict[str, set[str]] = defaultdict(set)
        for instance in service.instances:
            window = self._windows.get((instance.service, instance.id)) if instance.state in NOT_READY_STATES else None
            if window is not None and window.last.report.not_ready_status is not None:
                reasons_by_version[str(instance.version)].add(window.last.report.not_ready_status.reason_line)
        return {version: sorted(reasons)[:MAX_ERRORS_PER_VERSION] for version, reasons in reasons_by_version.items()}


def _advance_window(window: _ReportWindow, latest_report: InstanceReport) -> _ReportWindow:
    if latest_report.at_ms == window.last.at_ms:
        return window
    if latest_report.at_ms - window.middle.at_ms >= HALF_WINDOW_MS:
        return _ReportWindow(window.middle, latest_report, latest_report)
    return window._replace(last=latest_report)


def _add_optional(a: float | None, b: float | None) -> float | None:
    return b if a is None else a if b is None else a + b

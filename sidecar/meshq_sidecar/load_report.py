"""Builds the load report that is sent with each heartbeat, for the autoscaler and the golden metrics."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.registry.load_reports import InboundStats, LoadReport, NotReadyStatus, truncate_report
from meshq.core.registry.request_stats import StatsRecorder, encode_window
from meshq.interfaces import Clock
from meshq_sidecar.api.status import SidecarStatus
from meshq_sidecar.capture.direct_traffic import DirectTraffic
from meshq_sidecar.capture.listener import Capture
from meshq_sidecar.inbound.load_counters import InboundCounters


@dataclass
class LoadReporter:
    """Collects the load report from the sidecar's components."""

    status: SidecarStatus
    inbound_counters: InboundCounters
    stats_recorder: StatsRecorder
    clock: Clock
    get_capture: Callable[[], Capture]

    def __post_init__(self) -> None:
        settings = self.status.settings
        self._direct_traffic = DirectTraffic(settings.admin_port) if settings.app_port and settings.namespace else None

    def build_report(self) -> LoadReport:
        status = self.status
        load = self.status.get_load()
        slots = min(load.capacity, status.settings.app_max_open)
        if long_job_limit := status.receiver.admission.long_job_limit:
            slots = min(slots, long_job_limit)
        spooled_counts = {} if status.spool_forwarder is None else status.spool_forwarder.spool_counts.counts_by_topic
        admission = status.receiver.admission.status
        report = LoadReport(
            inbound_stats=self._collect_inbound_stats(),
            outbound_stats=status.request_reply_client.stats.get_by_topic(),
            spooled_counts=spooled_counts,
            slots=slots,
            retrying_counts=self.inbound_counters.count_pending_retries(self.clock.monotonic()),
            awaited_topics=status.membership.awaited_topics,
            external_queues=tuple(status.subscription_manager.external_queues),
            not_ready_status=self._get_unready_reason(),
            request_stats=encode_window(self.stats_recorder.get_window(self.clock.monotonic())),
            max_open=status.settings.app_max_open if slots else 0,
            admission=admission if admission.reason and status.is_serving() else None,
            ejected=status.request_reply_client.balancer.list_ejected(),
            capture_problem=self.get_capture().problem,
            capture_stats=self.get_capture().stats.encode(),
            # Reading the socket tables takes milliseconds, and matters only while the mesh has no work for the app.
            has_direct_traffic=not load.in_flight and self._has_direct_traffic(),
        )
        return truncate_report(report)

    def _collect_inbound_stats(self) -> dict[str, InboundStats]:
        """Return the statistics of each topic that has any."""
        receiver = self.status.receiver
        now = self.clock.monotonic()
        stats_by_topic = dict.fromkeys(self.status.topics, InboundStats())
        stats_by_topic |= self.inbound_counters.get_stats_by_topic(now)
        parked_counts = Counter(slot.message.source.topic for slot in receiver.admission.parked)
        for topic, stats in stats_by_topic.items():
            # The autoscaler takes the broker's unacknowledged messages as the work in flight. Report the corrections:
            # the broker misses direct and acknowledged calls (positive), and counts delayed acknowledgements
            # (negative).
            difference = receiver.calls.count_uncounted(topic)
            # It also counts parked jobs, which only wait for their child jobs.
            overcounted = max(0, -difference) + parked_counts[topic]
            stats_by_topic[topic] = replace(
                stats,
                unacked_streams=min(stats.open_streams, overcounted),
                uncounted_in_flight=max(0, difference),
                fast_path_rate=self.inbound_counters.measure_fast_path_rate(topic, now),
            )
        return {topic: stats for topic, stats in stats_by_topic.items() if stats != InboundStats()}

    def _has_direct_traffic(self) -> bool:
        return self._direct_traffic is not None and self._direct_traffic.is_present(self.status.app.list_ports())

    def _get_unready_reason(self) -> NotReadyStatus | None:
        checks = self.status.run_readiness_checks()
        reason = "; ".join(checks[name] for name in ("app", "waitFor") if checks.get(name))
        state_changed_at = self.status.membership.registration.state_changed_at
        return NotReadyStatus(reason=reason, seconds=self.clock.monotonic() - state_changed_at) if reason else None

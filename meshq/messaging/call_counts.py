"""Counts request-reply calls per topic, for the load reports that drive autoscaling."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from meshq.core.registry.load_reports import OutboundStats
from meshq.messaging.pending_calls import PendingCall
from meshq.messaging.topic_usage import MAX_TRACKED_TOPICS


@dataclass(slots=True)
class _TopicCounts:
    sent: int = 0
    expired: int = 0


class CallCounts:
    """Per-topic counters of request-reply calls within the mesh that have no ordering key.

    They are sent to the registry in load reports (see `meshq.core.registry.load_reports`).
    """

    def __init__(self) -> None:
        self._topics: dict[str, _TopicCounts] = {}

    def record_sent(self, pending: PendingCall) -> None:
        if pending.call.key or pending.native_properties is not None:
            return
        topic = pending.route.topic
        count = self._topics.get(topic)
        if count is None:
            if len(self._topics) >= MAX_TRACKED_TOPICS:
                return
            count = self._topics[topic] = _TopicCounts()
        count.sent += 1

    def record_timeout(self, pending: PendingCall) -> None:
        if not pending.call.key and (count := self._topics.get(pending.route.topic)) is not None:
            count.expired += 1

    def forget(self, pending: PendingCall) -> None:
        """Drop the counters of the call's topic, after the broker has reported that the topic has no queue."""
        if not pending.call.key:
            self._topics.pop(pending.route.topic, None)

    def get_stats_by_topic(self, pending_calls: Iterable[PendingCall], now: float) -> dict[str, OutboundStats]:
        """Return the counters and the pending-call statistics of each topic.

        Args:
            pending_calls: The currently pending calls, oldest first.
            now: Monotonic time, in seconds.
        """
        pending_counts = Counter[str]()
        oldest: dict[str, float] = {}
        for pending in pending_calls:
            if not pending.call.key:
                topic = pending.route.topic
                pending_counts[topic] += 1
                oldest.setdefault(topic, pending.started_at)
        return {
            topic: OutboundStats(
                count.sent, count.expired, pending_counts[topic], max(0.0, now - oldest.get(topic, now))
            )
            for topic, count in self._topics.items()
        }

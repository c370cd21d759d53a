"""Counts request-reply calls per topic, for the load reports that drive autoscaling."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from meshq.core.registry.load_reports import OutboundStats
from meshq.messaging.calls.pending import PendingCall
from meshq.messaging.topic_usage import MAX_TRACKED_TOPICS


@dataclass(slots=True)
class _TopicCounts:
    sent_count: int = 0
    expired_count: int = 0


class CallCounts:
    """Per-topic counters of request-reply calls within the mesh that have no ordering key.

    They are sent to the registry in load reports (see `meshq.core.registry.load_reports`).
    """

    def __init__(self) -> None:
        self._counts_by_topic: dict[str, _TopicCounts] = {}

    def record_sent(self, pending_call: PendingCall) -> None:
        if pending_call.call.key or pending_call.external is not None:
            return
        topic = pending_call.route.topic
        topic_counts = self._counts_by_topic.get(topic)
        if topic_counts is None:
            if len(self._counts_by_topic) >= MAX_TRACKED_TOPICS:
                return
            topic_counts = self._counts_by_topic[topic] = _TopicCounts()
        topic_counts.sent_count += 1

    def record_timeout(self, pending_call: PendingCall) -> None:
        if (
            not pending_call.call.key
            and (topic_counts := self._counts_by_topic.get(pending_call.route.topic)) is not None
        ):
            topic_counts.expired_count += 1

    def forget(self, pending_call: PendingCall) -> None:
        """Drop the counters of the call's topic, after the broker has reported that the topic has no queue."""
        if not pending_call.call.key:
            self._counts_by_topic.pop(pending_call.route.topic, None)

    def get_stats_by_topic(self, pending_calls: Iterable[PendingCall], now: float) -> dict[str, OutboundStats]:
        """Return the counters and the pending-call statistics of each topic.

        Args:
            pending_calls: The currently pending calls, oldest first.
            now: Monotonic time, in seconds.
        """
        pending_counts = Counter[str]()
        waiting_counts = Counter[str]()
        oldest_start_by_topic: dict[str, float] = {}
        for pending_call in pending_calls:
            if not pending_call.call.key:
                topic = pending_call.route.topic
                pending_counts[topic] += 1
                waiting_counts[topic] += pending_call.is_waiting_for_room
                oldest_start_by_topic.setdefault(topic, pending_call.started_at)
        return {
            topic: OutboundStats(
                sent=topic_counts.sent_count,
                expired=topic_counts.expired_count,
                pending_calls=pending_counts[topic],
                oldest_pending_seconds=max(0.0, now - oldest_start_by_topic.get(topic, now)),
                waiting_calls=waiting_counts[topic],
            )
            for topic, topic_counts in self._counts_by_topic.items()
        }

"""The rows of `meshq queues`: the purpose of each queue, by its name, and its figures beside those of its dead letters.
Unknown figures are None, never 0."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from meshq.core import names
from meshq.core.protocol import topology
from meshq.core.protocol.topology import QueueName, parse_queue_name
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.load_reports import InboundStats, InstanceReport
from meshq.core.subscriptions.routing import get_queue_consumers, primary_major
from meshq.core.units import round_finite
from meshq.interfaces import QueueStats

HIDDEN_QUEUE_KINDS = frozenset({"delay", "reply"})
"""Kinds of queues that say nothing about a service's work; `--all` shows them."""
MAX_FAILURES_PER_TOPIC = 3


def expected_queues(snapshot: Snapshot) -> list[str]:
    """The queues that the registry's state implies, for a broker that does not list its queues."""
    topic_queues = [
        queue_name(names.topic_name(service.name, major))
        for service in snapshot.services.values()
        for major in service.majors
        for queue_name in (topology.call_queue, topology.work_queue, topology.dead_letter_queue)
    ]
    return [*topic_queues, topology.LOST_QUEUE, *topology.DELAY_QUEUES]


class PendingRetries(NamedTuple):
    """Messages of one topic that wait in the broker for another attempt."""

    messages: int = 0
    failures: frozenset[str] = frozenset()
    """The last failure of each instance (reports.Work)."""


def count_pending_retries(reports: Iterable[InstanceReport]) -> Mapping[str, PendingRetries]:
    """Keyed by topic. Only the reports of the topic's own service count."""
    retries: dict[str, PendingRetries] = {}
    for reported in reports:
        for topic, count in reported.report.retrying.items():
            if topic.startswith(f"{reported.service}.v"):
                total, last_failure = (
                    retries.get(topic, PendingRetries()),
                    reported.report.inbound.get(topic, InboundStats()).last_failure,
                )
                retries[topic] = PendingRetries(
                    total.messages + count, total.failures | ({last_failure} if last_failure else set())
                )
    return retries


def build_rows(
    all_stats: Iterable[QueueStats],
    include_all: bool,
    pending_retries: Mapping[str, PendingRetries] = MappingProxyType({}),
    snapshot: Snapshot = EMPTY_SNAPSHOT,
) -> list[dict[str, Any]]:
    """The JSON of `meshq queues`, sorted by topic and queue. Delayed messages get one row for each topic to which they
    return, with `failures` if known, and one row for the rest. A subscription's queue is listed under the topic that
    consumes most of its events."""
    named_stats = [(name, stats) for stats in all_stats if (name := _classify_queue(stats.queue, snapshot)) is not None]
    named_stats += _split_delayed_by_topic(
        named_stats, {topic: retries.messages for topic, retries in pending_retries.items()}
    )
    dead_letter_counts = {name.topic: _count_messages(stats) for name, stats in named_stats if name.kind == "dead"}
    visible = [(name, stats) for name, stats in named_stats if include_all or not _is_hidden(name, stats)]
    visible.sort(key=lambda row: (row[0].topic is None, row[0].topic or "", row[1].queue))
    result = [
        _queue_row(name, stats, None if name.topic is None else dead_letter_counts.get(name.topic))
        for name, stats in visible
    ]
    for row in result:
        if row["kind"] == "delay" and (failures := pending_retries.get(row["topic"], PendingRetries()).failures):
            row["failures"] = sorted(failures)[:MAX_FAILURES_PER_TOPIC]
    return result


def _classify_queue(queue: str, snapshot: Snapshot) -> QueueName | None:
    parsed = topology.parse_subscription_queue(queue)
    if parsed is not None and (weights := get_queue_consumers(queue, snapshot)):
        return QueueName(names.topic_name(parsed.service, primary_major(weights)), "event")
    return parse_queue_name(queue)


def _split_delayed_by_topic(
    named_stats: Iterable[tuple[QueueName, QueueStats]], pending_retries: Mapping[str, int]
) -> list[tuple[QueueName, QueueStats]]:
    waiting = sum(stats.ready or 0 for name, stats in named_stats if name.kind == "delay")
    by_topic: list[tuple[str | None, int]] = [*pending_retries.items(), (None, waiting - sum(pending_retries.values()))]
    return [
        (QueueName(topic, "delay"), QueueStats(topology.DELAY_EXCHANGE, ready=count))
        for topic, count in by_topic
        if count > 0
    ]


def _count_messages(stats: QueueStats) -> int | None:
    """Dead letters are in flight while an operator reads them."""
    return None if stats.ready is None else stats.ready + (stats.in_flight or 0)


def _is_hidden(name: QueueName, stats: QueueStats) -> bool:
    if stats.queue == topology.DELAY_EXCHANGE:
        return False
    if (parsed := topology.parse_subscription_queue(stats.queue)) is not None:
        return parsed.major is not None and _count_messages(stats) == 0
    return name.kind in HIDDEN_QUEUE_KINDS or (name.kind == "lost" and not _count_messages(stats))


def _queue_row(name: QueueName, stats: QueueStats, dead_letter_count: int | None) -> dict[str, Any]:
    return {
        "topic": name.topic,
        "queue": stats.queue,
        "kind": name.kind,
        "ready": stats.ready,
        "inFlight": stats.in_flight,
        "consumers": stats.consumers,
        "oldestAgeSeconds": round_finite(stats.oldest_age_seconds),
        "inRate": round_finite(stats.in_rate),
        "outRate": round_finite(stats.out_rate),
        "dead": dead_letter_count,
    }

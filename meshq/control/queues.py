"""The rows of `meshq queues`: the purpose of each queue, by its name, and its figures beside those of its dead letters.
Unknown figures are None, never 0."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from meshq.core import names
from meshq.core.protocol import topology
from meshq.core.protocol.topology import QueueName, read_name
from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.core.registry.load_reports import Reported, Work
from meshq.core.subscriptions.routing import consumers_of, primary
from meshq.core.units import rounded
from meshq.interfaces import QueueStats

HIDDEN = frozenset({"delay", "reply"})
"""Kinds of queues that say nothing about a service's work; `--all` shows them."""
MOST_FAILURES = 3


def expected(picture: Snapshot) -> list[str]:
    """The queues that the registry's state implies, for a broker that does not list its queues."""
    of_topics = [
        queue(names.topic(service.name, major))
        for service in picture.services.values()
        for major in service.majors
        for queue in (topology.call_queue, topology.work_queue, topology.dead_queue)
    ]
    return [*of_topics, topology.LOST, *topology.DELAY_QUEUES]


class Retrying(NamedTuple):
    """Messages of one topic that wait in the broker for another attempt."""

    messages: int = 0
    failures: frozenset[str] = frozenset()
    """The last failure of each instance (reports.Work)."""


def retrying(reports: Iterable[Reported]) -> Mapping[str, Retrying]:
    """Keyed by topic. Only the reports of the topic's own service count."""
    found: dict[str, Retrying] = {}
    for each in reports:
        for topic, count in each.report.retrying.items():
            if topic.startswith(f"{each.service}.v"):
                known, last = found.get(topic, Retrying()), each.report.work.get(topic, Work()).last_failure
                found[topic] = Retrying(known.messages + count, known.failures | ({last} if last else set()))
    return found


def rows(
    stats: Iterable[QueueStats],
    everything: bool,
    retrying: Mapping[str, Retrying] = MappingProxyType({}),
    picture: Snapshot = EMPTY,
) -> list[dict[str, Any]]:
    """The JSON of `meshq queues`, sorted by topic and queue. Delayed messages get one row for each topic to which they
    return, with `failures` if known, and one row for the rest. A subscription's queue is listed under the topic that
    consumes most of its events."""
    known = [(name, figures) for figures in stats if (name := _name(figures.queue, picture)) is not None]
    known += _delayed(known, {topic: each.messages for topic, each in retrying.items()})
    dead = {name.topic: _there(figures) for name, figures in known if name.kind == "dead"}
    shown = [(name, figures) for name, figures in known if everything or not _is_quiet(name, figures)]
    shown.sort(key=lambda row: (row[0].topic is None, row[0].topic or "", row[1].queue))
    found = [_row(name, figures, None if name.topic is None else dead.get(name.topic)) for name, figures in shown]
    for row in found:
        if row["kind"] == "delay" and (failures := retrying.get(row["topic"], Retrying()).failures):
            row["failures"] = sorted(failures)[:MOST_FAILURES]
    return found


def _name(queue: str, picture: Snapshot) -> QueueName | None:
    parsed = topology.parse_subscription_queue(queue)
    if parsed is not None and (weights := consumers_of(queue, picture)):
        return QueueName(names.topic(parsed.service, primary(weights)), "event")
    return read_name(queue)


def _delayed(
    known: Iterable[tuple[QueueName, QueueStats]], retrying: Mapping[str, int]
) -> list[tuple[QueueName, QueueStats]]:
    waiting = sum(figures.ready or 0 for name, figures in known if name.kind == "delay")
    by_topic: list[tuple[str | None, int]] = [*retrying.items(), (None, waiting - sum(retrying.values()))]
    return [
        (QueueName(topic, "delay"), QueueStats(topology.DELAY, ready=count)) for topic, count in by_topic if count > 0
    ]


def _there(figures: QueueStats) -> int | None:
    """Dead letters are in flight while an operator reads them."""
    return None if figures.ready is None else figures.ready + (figures.in_flight or 0)


def _is_quiet(name: QueueName, figures: QueueStats) -> bool:
    if figures.queue == topology.DELAY:
        return False
    if (parsed := topology.parse_subscription_queue(figures.queue)) is not None:
        return parsed.major is not None and _there(figures) == 0
    return name.kind in HIDDEN or (name.kind == "lost" and not _there(figures))


def _row(name: QueueName, figures: QueueStats, dead: int | None) -> dict[str, Any]:
    return {
        "topic": name.topic,
        "queue": figures.queue,
        "kind": name.kind,
        "ready": figures.ready,
        "inFlight": figures.in_flight,
        "consumers": figures.consumers,
        "oldestAgeSeconds": rounded(figures.oldest_age_seconds),
        "inRate": rounded(figures.in_rate),
        "outRate": rounded(figures.out_rate),
        "dead": dead,
    }

"""Builds one sample per topic from the broker's counts, the registry's state and the sidecars' reports. No I/O."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshq.core.registry.instances import EMPTY, LIVE, Snapshot, State
from meshq.core.registry.load_reports import Calls, Report, Reported, Work
from meshq.core.scaling.counters import Left, Spread, Sum
from meshq.core.scaling.model import Sample
from meshq.interfaces import QueueStats
from meshq.scaling.backlog import MeshFigures, SharedCounts, besides, messages
from meshq.scaling.subscriptions import SubscriptionBacklogs
from meshq.scaling.workloads import Topic


class Observation(NamedTuple):
    """The results of one look. None: the server did not answer."""

    at: float
    """Seconds on the samples' clock."""
    queues: Sequence[QueueStats] | None
    picture: Snapshot | None
    reports: Sequence[Reported] | None


@dataclass(slots=True)
class _Sums:
    """The totals for one topic over all instances that report on it."""

    busy: Sum = field(default_factory=Sum)
    squares: Sum = field(default_factory=Sum)
    handled: Sum = field(default_factory=Sum)
    failed: Sum = field(default_factory=Sum)
    expired: Sum = field(default_factory=Sum)
    returned: Sum = field(default_factory=Sum)
    left: Left = field(default_factory=Left)
    spread: Spread = field(default_factory=Spread)
    existing: frozenset[str] = frozenset()
    """The non-meshq queues that the topic's instances last reported consuming."""
    counted: list[str] = field(default_factory=list)
    """The subset of `existing` that the last sample with known counts includes."""
    other_queues: bool = False
    """Whether `counted` changed since that sample."""


class Sampling:
    """Keeps running totals over counters that appear and disappear."""

    def __init__(self) -> None:
        self._sums: dict[str, _Sums] = defaultdict(_Sums)
        self.subscriptions = SubscriptionBacklogs()
        self._snapshot = EMPTY
        self._renewed: dict[tuple[str, str], tuple[int, float]] = {}
        """Service and instance -> the registry's timestamp of its last report, and when this machine first saw it."""

    def samples(
        self, wanted: Sequence[Topic], seen: Observation, leads: Mapping[str, float | None]
    ) -> dict[str, Sample]:
        reports = self._by_instance(seen)
        self._snapshot = seen.picture or self._snapshot
        events = [] if seen.queues is None else self.subscriptions.attribute(seen.queues, self._snapshot, seen.at)
        mesh = MeshFigures(seen.queues, reports, events)
        existing = self._existing(wanted, mesh)
        found = {
            topic.name: self._sample(topic, seen, mesh, leads.get(topic.name), existing.get(topic.name, ()))
            for topic in wanted
        }
        for gone in self._sums.keys() - found.keys():
            del self._sums[gone]
        return found

    def _existing(self, wanted: Sequence[Topic], mesh: MeshFigures) -> Mapping[str, Sequence[str]]:
        """Topic -> the non-meshq queues that count as its work. A queue that several major versions consume counts for
        only one: the version that has the service's other work, or else the newest.
        """
        takers: dict[tuple[str, str], str] = {}
        for topic in sorted(wanted, key=lambda each: (each.first, bool(each.instances), each.major)):
            sums = self._sums[topic.name]
            if own := _own(topic, mesh.reports or {}):
                sums.existing = frozenset(name for report in own.values() for name in report.existing)
            takers |= {(topic.service, name): topic.name for name in sums.existing}
        found: dict[str, list[str]] = defaultdict(list)
        for (_, queue), taker in sorted(takers.items()):
            found[taker].append(queue)
        return found

    def _by_instance(self, seen: Observation) -> dict[tuple[str, str], Report] | None:
        if seen.reports is None:
            return None
        before = self._renewed
        self._renewed = {}
        for each in seen.reports:
            key = (each.service, each.instance)
            known = before.get(key)
            self._renewed[key] = known if known is not None and known[0] == each.at_ms else (each.at_ms, seen.at)
        return {(each.service, each.instance): each.report for each in seen.reports}

    def _sample(
        self, topic: Topic, seen: Observation, mesh: MeshFigures, lead: float | None, existing: Sequence[str]
    ) -> Sample:
        sums = self._sums[topic.name]
        own = None if mesh.reports is None else _own(topic, mesh.reports)
        callers = {ident: calls for name in topic.takes for ident, calls in mesh.calls[name].items()}
        if own is not None:
            self._add(topic, sums, own, callers, mesh)
        all_told = self._all_told(sums, existing, mesh)
        known = messages(topic, mesh, sums.counted)
        handled = None if own is None else sums.handled.total
        done = self._done(sums, known, seen.at, handled) if mesh.knows_queues and all_told else None
        there = (known.waiting or 0) + (known.in_flight or 0)
        single, shared = sums.spread.read(there, known.done, known.single) if mesh.knows_queues else (0, 1.0)
        only_calls = known.calls > 0 and known.calls == known.waiting
        calls = callers.values() if only_calls else ()
        other_queues = sums.other_queues
        if done is not None and None not in (known.waiting, known.in_flight):
            sums.other_queues = False
        return Sample(
            at=seen.at,
            counted_at=seen.at if mesh.knows_queues else None,
            waiting=known.waiting,
            in_flight=known.in_flight,
            done=done,
            reported_at=self._reported_at(topic, own, seen.at),
            replicas=None if seen.picture is None else len(topic.instances),
            ready=None if seen.picture is None else sum(each.state in LIVE for each in topic.instances),
            slots=_slots(topic, own),
            busy=None if own is None else sums.busy.total,
            busy_squares=None if own is None else sums.squares.total,
            handled=handled,
            failed=None if own is None else sums.failed.total,
            spooled=sum(mesh.spooled[name] for name in topic.takes),
            lead=lead,
            besides=besides(topic, mesh, existing),
            single=single,
            shared=shared,
            age_is_bound=known.calls > 0,
            oldest_call=max((each.oldest_open for each in calls), default=None),
            other_queues=other_queues,
            starting={each.state for each in topic.instances} == {State.STARTING},
        )

    def _all_told(self, sums: _Sums, existing: Sequence[str], mesh: MeshFigures) -> bool:
        """Whether the broker has figures for all `existing` queues. A queue without figures (its node may be down) is
        left out, so that other work can still add replicas. `done` is then unknown, so no replica is removed.
        """
        there = [mesh.others[name] for name in existing if name in mesh.others]
        told = [queue.queue for queue in there if None not in (queue.ready, queue.in_flight)]
        if mesh.knows_queues and told != sums.counted:
            # Restart the count: the past deliveries of these queues are not this service's work.
            sums.counted, sums.left, sums.other_queues = told, Left(), True
        return len(told) == len(there)

    def _add(
        self, topic: Topic, sums: _Sums, own: Mapping[str, Report], callers: Mapping[str, Calls], mesh: MeshFigures
    ) -> None:
        work = {
            f"{ident} {name}": report.work.get(name, Work()) for ident, report in own.items() for name in topic.takes
        }
        sums.busy.add({ident: each.busy for ident, each in work.items()})
        sums.squares.add({ident: each.busy_squares for ident, each in work.items()})
        sums.handled.add({ident: float(each.handled) for ident, each in work.items()})
        sums.failed.add({ident: float(each.failed) for ident, each in work.items()})
        sums.expired.add({ident: float(each.expired) for ident, each in callers.items()})
        sums.returned.add({ident: n for name in topic.takes for ident, n in mesh.returned[name].items()})

    def _done(self, sums: _Sums, known: SharedCounts, at: float, handled: float | None) -> float | None:
        """Acknowledged messages, minus requeued waited calls, plus expired ones (which are never acknowledged). None
        until the expired calls are known, because they would otherwise show up as a burst.
        """
        left = sums.left.read(at, known.done, handled)
        return None if left is None or not sums.expired.begun else left + sums.expired.total - sums.returned.total

    def _reported_at(self, topic: Topic, own: Mapping[str, Report] | None, at: float) -> float | None:
        """The time of the oldest report among ready instances. Suspect instances are silent, so they are ignored."""
        if own is None:
            return None
        ready = [each.id for each in topic.instances if each.state is State.READY]
        if not ready:
            return at
        if any(ident not in own for ident in ready):
            return None
        return min(self._renewed[topic.service, ident][1] for ident in ready)


def _own(topic: Topic, reports: Mapping[tuple[str, str], Report]) -> dict[str, Report]:
    found = ((each.id, reports.get((topic.service, each.id))) for each in topic.instances)
    return {ident: report for ident, report in found if report is not None}


def _slots(topic: Topic, own: Mapping[str, Report] | None) -> float | None:
    told = [report.slots for report in (own or {}).values() if report.slots]
    if not told:
        told = [each.load.capacity for each in topic.instances if each.load.capacity]
    return sum(told) / len(told) if told else None

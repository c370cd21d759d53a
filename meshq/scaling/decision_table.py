"""The latest sample and decision of every topic, and the history that the next decision depends on."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from meshq.core.scaling import recommender as decide
from meshq.core.scaling.explain import NOTHING_YET, agreed
from meshq.core.scaling.history import START, Leads, ScalingHistory
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.scaling.signals import Decided, Signal
from meshq.scaling.workloads import Topic

REMEMBERED = 30
"""Past decisions kept per topic. Only those that changed something count."""


@dataclass(slots=True)
class _Row:
    topic: Topic
    policy: ScalingPolicy
    sample: Sample
    at_ms: int
    history: ScalingHistory
    decision: Decision = NOTHING_YET
    past: deque[Decided] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    leads: Leads = field(default_factory=Leads)
    activated: bool = False
    """Whether a message has scaled the topic from zero since the last sample."""


class SignalTable:
    """`policy` gives the scaling policy of a topic. Times are seconds of the samples' clock, `at_ms` is mesh time."""

    def __init__(self, policy: Callable[[Topic], ScalingPolicy], initially_zero: Collection[str] = ()) -> None:
        self._policy = policy
        self._initially_zero = initially_zero
        self._rows: dict[str, _Row] = {}
        self._takers: dict[str, list[_Row]] = {}
        """Topic -> the rows whose replicas take its messages."""

    def lead(self, topic: str) -> float | None:
        """The measured start-up time in seconds; None if no start was measured."""
        row = self._rows.get(topic)
        return None if row is None else row.leads.lead

    def take(self, topics: Iterable[Topic], samples: dict[str, Sample], at_ms: int) -> None:
        """Add a sample to each of these topics, and drop the others."""
        rows = {}
        for topic in topics:
            sample, policy = samples[topic.name], self._policy(topic)
            row = self._rows.get(topic.name)
            if row is None:
                history = ScalingHistory(desired=0) if topic.name in self._initially_zero else START
                row = _Row(topic, policy, sample, at_ms, history)
            row.topic, row.policy, row.sample, row.at_ms, row.activated = topic, policy, sample, at_ms, False
            row.history, row.decision = decide.advance(row.history, sample, policy)
            row.leads.note(sample.at, row.decision.desired, sample.ready)
            rows[topic.name] = row
        self._rows, self._takers = rows, {}
        for row in rows.values():
            for name in row.topic.takes:
                self._takers.setdefault(name, []).append(row)

    def wake(self, topic: str, at: float, at_ms: int) -> str | None:
        """Handles a message for `topic`. Returns the topic that is woken for it; None if none was asleep."""
        inactive = [row for row in self._takers.get(topic, ()) if not row.history.desired]
        for row in inactive:
            row.history, row.decision = decide.woken(row.history, at, row.policy)
            row.at_ms, row.activated = at_ms, True
            row.leads.note(at, row.decision.desired, None)
        return inactive[0].topic.name if inactive else None

    def remember(self) -> None:
        """Adds the current decisions to the history. Call it after adopting another replica's decisions."""
        for row in self._rows.values():
            now = Decided(row.at_ms, row.sample, row.decision)
            if not row.past or _numbers(row.past[-1]) != _numbers(now):
                row.past.append(now)

    def wanted(self, topic: str) -> int | None:
        """The lowest number of replicas that any client is told; None if that is unknown."""
        decisions = [row.decision for row in self._takers.get(topic, ())]
        known = [each.desired for each in decisions if each.desired is not None and not each.stale]
        return min(known) if known and len(known) == len(decisions) else None

    def answers(self) -> dict[str, int]:
        """The decisions that are known and fresh, by topic."""
        return {
            name: row.decision.desired
            for name, row in self._rows.items()
            if row.decision.desired is not None and not row.decision.stale
        }

    def adopt(self, answers: Mapping[str, int]) -> set[str]:
        """Take over another replica's decisions. Returns the topics that change. A topic that was woken since the last
        sample keeps its decision, because the other replica may not know of the message yet."""
        changed = set()
        for name, number in answers.items():
            row = self._rows.get(name)
            if row is not None and not row.activated and (row.decision.desired != number or row.decision.stale):
                row.history = replace(row.history, desired=number)
                row.decision = agreed(row.decision, number)
                changed.add(name)
        return changed

    def signal(self, topic: str) -> Signal | None:
        row = self._rows.get(topic)
        return None if row is None else _signal(row)

    def signals(self, service: str | None = None) -> list[Signal]:
        """One signal for each major version of `service`, or of all services. Sorted by service and major version."""
        rows = [row for name, row in self._rows.items() if name != row.topic.service]
        rows.sort(key=lambda row: (row.topic.service, row.topic.major))
        return [_signal(row) for row in rows if service in (None, row.topic.service)]


def _signal(row: _Row) -> Signal:
    of = row.topic
    return Signal(of.service, of.major, of.name, of.version, row.policy, row.sample, row.decision, row.at_ms, row.past)


def _numbers(decided: Decided) -> tuple[int | None, int | None]:
    return decided.sample.replicas, decided.decision.desired

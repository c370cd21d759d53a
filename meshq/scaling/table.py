"""The decisions for every topic, by its own policy and by each other policy that a client asked for."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from meshq.core.scaling import decide
from meshq.core.scaling.memory import START, Leads, ScalingHistory
from meshq.core.scaling.values import Decision, Sample, ScalingPolicy
from meshq.core.scaling.words import NOTHING_YET, agreed
from meshq.scaling.figures import NO_WISHES, Decided, Signal, Wishes
from meshq.scaling.workloads import Topic

KEPT = 24
"""Samples kept per topic, to answer clients with new wishes."""
REMEMBERED = 30
"""Past decisions kept per topic. Only those that changed something count."""
FORGOTTEN = 600.0
"""Seconds after which unused wishes are dropped."""
MAX_WISHES = 20
"""Per topic. More can only be a mistake; the least recently used are evicted."""


@dataclass(slots=True)
class _Followed:
    """The decisions for one topic by one policy."""

    memory: ScalingHistory = START
    decision: Decision = NOTHING_YET
    asked_at: float = 0.0


@dataclass(slots=True)
class _Row:
    topic: Topic
    policy: ScalingPolicy
    at_ms: int
    samples: deque[Sample] = field(default_factory=lambda: deque(maxlen=KEPT))
    followed: dict[Wishes, _Followed] = field(default_factory=lambda: {NO_WISHES: _Followed()})
    past: deque[Decided] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    leads: Leads = field(default_factory=Leads)
    woken_at: float | None = None
    """When the topic was woken; None if it has not been since the last sample."""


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
            row = self._rows.get(topic.name) or _Row(topic, policy, at_ms)
            if not row.samples and topic.name in self._initially_zero:
                row.followed[NO_WISHES].memory = ScalingHistory(desired=0)
            row.topic, row.policy, row.at_ms, row.woken_at = topic, policy, at_ms, None
            row.samples.append(sample)
            _advance(row, sample)
            rows[topic.name] = row
        self._rows, self._takers = rows, {}
        for row in rows.values():
            for name in row.topic.takes:
                self._takers.setdefault(name, []).append(row)

    def wake(self, topic: str, at: float, at_ms: int) -> str | None:
        """Handles a message for `topic`. Returns the topic that is woken for it; None if none was asleep."""
        woken = [row.topic.name for row in self._takers.get(topic, ()) if self._wake(row, at, at_ms)]
        return woken[0] if woken else None

    def _wake(self, row: _Row, at: float, at_ms: int) -> bool:
        woke = False
        for wishes, followed in row.followed.items():
            if not followed.memory.desired:
                policy = wishes.applied(row.policy)
                followed.memory, followed.decision = decide.woken(followed.memory, at, policy)
                woke = True
        if woke:
            row.at_ms, row.woken_at = at_ms, at
            row.leads.note(at, row.followed[NO_WISHES].decision.desired, None)
        return woke

    def remember(self) -> None:
        """Adds the current decisions to the history. Call it after adopting another replica's decisions."""
        for row in self._rows.values():
            now = Decided(row.at_ms, row.samples[-1], row.followed[NO_WISHES].decision)
            if not row.past or _numbers(row.past[-1]) != _numbers(now):
                row.past.append(now)

    def wanted(self, topic: str) -> int | None:
        """The lowest number of replicas that any client is told; None if that is unknown."""
        rows = self._takers.get(topic, ())
        decisions = [followed.decision for row in rows for followed in row.followed.values()]
        known = [each.desired for each in decisions if each.desired is not None and not each.stale]
        return min(known) if known and len(known) == len(decisions) else None

    def answers(self) -> dict[tuple[str, Wishes], int]:
        """The decisions that are known and fresh, by topic and wishes."""
        return {
            (name, wishes): followed.decision.desired
            for name, row in self._rows.items()
            for wishes, followed in row.followed.items()
            if followed.decision.desired is not None and not followed.decision.stale
        }

    def adopt(self, answers: Mapping[tuple[str, Wishes], int]) -> set[str]:
        """Take over another replica's decisions. Returns the topics that change. A topic that was woken since the last
        sample keeps its decision, because the other replica may not know of the message yet."""
        changed = set()
        for (name, wishes), number in answers.items():
            row = self._rows.get(name)
            if row is None or row.woken_at is not None:
                continue
            followed = _asked(row, wishes)
            if followed.decision.desired != number or followed.decision.stale:
                followed.memory = replace(followed.memory, desired=number)
                followed.decision = agreed(followed.decision, number)
                changed.add(name)
        return changed

    def signal(self, topic: str, wishes: Wishes = NO_WISHES) -> Signal | None:
        row = self._rows.get(topic)
        return None if row is None else _signal(row, wishes)

    def signals(self, service: str | None = None) -> list[Signal]:
        """One signal for each major version of `service`, or of all services. Sorted by service and major version."""
        rows = [row for name, row in self._rows.items() if name != row.topic.service]
        rows.sort(key=lambda row: (row.topic.service, row.topic.major))
        return [_signal(row, NO_WISHES) for row in rows if service in (None, row.topic.service)]


def _signal(row: _Row, wishes: Wishes) -> Signal:
    of, policy, decision = row.topic, wishes.applied(row.policy), _asked(row, wishes).decision
    return Signal(of.service, of.major, of.name, of.version, policy, row.samples[-1], decision, row.at_ms, row.past)


def _numbers(decided: Decided) -> tuple[int | None, int | None]:
    return decided.sample.replicas, decided.decision.desired


def _advance(row: _Row, sample: Sample) -> None:
    for wishes, followed in list(row.followed.items()):
        if wishes != NO_WISHES and sample.at - followed.asked_at > FORGOTTEN:
            del row.followed[wishes]
            continue
        policy = wishes.applied(row.policy)
        followed.memory, followed.decision = decide.advance(followed.memory, sample, policy)
    row.leads.note(sample.at, row.followed[NO_WISHES].decision.desired, sample.ready)


def _asked(row: _Row, wishes: Wishes) -> _Followed:
    followed = row.followed.get(wishes) or _begun(row, wishes)
    followed.asked_at = row.samples[-1].at
    return followed


def _begun(row: _Row, wishes: Wishes) -> _Followed:
    others = [each for each in row.followed if each != NO_WISHES]
    if len(others) >= MAX_WISHES:
        del row.followed[min(others, key=lambda each: row.followed[each].asked_at)]
    followed = row.followed[wishes] = _Followed()
    policy = wishes.applied(row.policy)
    for sample in row.samples:
        followed.memory, followed.decision = decide.advance(followed.memory, sample, policy)
    if row.woken_at is not None and not followed.memory.desired:
        followed.memory, followed.decision = decide.woken(followed.memory, row.woken_at, policy)
    return followed

"""The latest sample and scaling decision of every topic, and the history that the next decision depends on.

The table has a row for each workload: the instances of one major version, named by its topic (`orders.v2`), or the
aggregate of a service's versions (`orders`). In each evaluation, the sampler calls `update`, then `adopt` if it follows
another autoscaler replica, and then `record_decisions`. Between evaluations, `activate` scales a workload from zero,
and `update_overflows` keeps its depth current. Readers get a row as a `ScalingSignal`.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from meshq.core.registry.overflows import Overflow
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.scaling.algorithm import recommender
from meshq.scaling.algorithm.explain import INITIAL_DECISION, build_adopted_decision, explain_reservation
from meshq.scaling.algorithm.history import EMPTY_HISTORY, ScalingHistory
from meshq.scaling.algorithm.startup_time import StartupTimeTracker
from meshq.scaling.sampling.workloads import Workload
from meshq.scaling.signals import DecisionRecord, ScalingSignal

MAX_PAST_DECISIONS = 30
"""The number of past scaling decisions kept per topic. A decision is kept only if a replica count changed."""


@dataclass(slots=True)
class _Row:
    """The latest decision for one workload, with its inputs and history."""

    workload: Workload
    policy: ScalingPolicy
    sample: Sample
    at_ms: int
    """Mesh time of `decision`."""
    history: ScalingHistory
    decision: Decision = INITIAL_DECISION
    own_decision: Decision = INITIAL_DECISION
    """The result of the latest sample, even if `decision` has been adopted from another replica."""
    past_decisions: deque[DecisionRecord] = field(default_factory=lambda: deque(maxlen=MAX_PAST_DECISIONS))
    startup_times: StartupTimeTracker = field(default_factory=StartupTimeTracker)
    was_activated: bool = False
    """Whether a message has scaled the topic from zero since the last sample."""
    overflow: int = 0
    """The number of calls that wait at their callers. It can be newer than `sample`."""


class DecisionTable:
    """Holds the latest sample, scaling decision and scaling history of each topic.

    `now` and sample times are monotonic seconds. `at_ms` is mesh time in Unix milliseconds.

    Args:
        get_policy: Returns the scaling policy of a workload.
        initially_zero: Topics whose decisions start from zero replicas, even if instances are running.
        get_reserved_replicas: Returns a topic's temporary minimum, which overrides the bounds of its policy.
    """

    def __init__(
        self,
        get_policy: Callable[[Workload], ScalingPolicy],
        initially_zero: Collection[str] = (),
        get_reserved_replicas: Callable[[str], int] = lambda topic: 0,
    ) -> None:
        self._get_reserved_replicas = get_reserved_replicas
        self._get_policy = get_policy
        self._initially_zero_topics = initially_zero
        self._rows: dict[str, _Row] = {}
        self._rows_by_served_topic: dict[str, list[_Row]] = {}
        """For each topic, the rows of the workloads that consume its messages."""

    def get_startup_seconds(self, topic: str) -> float | None:
        """Return the measured startup time of the topic's replicas, or None if none has been measured."""
        row = self._rows.get(topic)
        return None if row is None else row.startup_times.startup_seconds

    def update(self, workloads: Iterable[Workload], samples: dict[str, Sample], at_ms: int) -> None:
        """Add a sample and make a decision for each workload, and drop the rows of all other topics."""
        rows = {}
        for workload in workloads:
            sample = samples[workload.name]
            policy = self._get_policy(workload)
            row = self._rows.get(workload.name)
            if row is None:
                history = EMPTY_HISTORY
                if workload.name in self._initially_zero_topics:
                    history = ScalingHistory(desired_replicas=0)
                elif sample.replicas is None and not workload.is_paused:  # it is from an inherited snapshot
                    history = ScalingHistory(desired_replicas=len(workload.instances))
                row = _Row(workload, policy, sample, at_ms, history)
            row.workload = workload
            row.policy = policy
            row.sample = sample
            row.overflow = sample.overflow
            row.at_ms = at_ms
            row.was_activated = False
            decide = recommender.hold if workload.is_paused else recommender.recommend
            reserved = self._get_reserved_replicas(workload.name)
            if reserved > policy.min:
                raised_policy = replace(policy, min=reserved, max=max(reserved, policy.max))
                row.history, decision = decide(row.history, sample, raised_policy)
                row.decision = explain_reservation(decision, reserved)
            else:
                row.history, row.decision = decide(row.history, sample, policy)
            row.own_decision = row.decision
            row.startup_times.record(sample.at, row.decision.desired, sample.ready)
            rows[workload.name] = row
        self._rows = rows
        self._rows_by_served_topic = {}
        for row in rows.values():
            for name in row.workload.served_topics:
                self._rows_by_served_topic.setdefault(name, []).append(row)

    def update_overflows(self, overflows: Iterable[Overflow]) -> None:
        """Update the depth of every signal. Decisions are unaffected, because their rates need a complete sample."""
        counts = Counter[str]()
        for overflow in overflows:
            counts[overflow.topic] += overflow.waiting_calls
        for row in self._rows.values():
            row.overflow = sum(counts[topic] for topic in row.workload.served_topics)

    def activate(self, topic: str, now: float, at_ms: int) -> str | None:
        """Scale from zero the workloads that consume `topic`, unless they are paused.

        Returns:
            The name of the first activated workload, or None if none was scaled to zero.
        """
        inactive_rows = [
            row
            for row in self._rows_by_served_topic.get(topic, ())
            if not (row.history.desired_replicas or row.workload.is_paused)
        ]
        for row in inactive_rows:
            row.history, row.decision = recommender.activate(row.history, now, row.policy)
            row.at_ms = at_ms
            row.was_activated = True
            row.startup_times.record(now, row.decision.desired, ready_replicas=None)
        return inactive_rows[0].workload.name if inactive_rows else None

    def record_decisions(self) -> None:
        """Add each topic's latest decision to its past decisions if the current or desired replica count changed.

        Call this after `adopt`, so that the adopted decisions are the ones recorded.
        """
        for row in self._rows.values():
            record = DecisionRecord(row.at_ms, row.sample, row.decision)
            if not row.past_decisions or _replica_counts(row.past_decisions[-1]) != _replica_counts(record):
                row.past_decisions.append(record)

    def get_desired_replicas(self, topic: str) -> int | None:
        """Return the lowest desired replica count among the workloads that consume `topic`.

        Returns None if any of their decisions is stale or unknown.
        """
        decisions = [row.decision for row in self._rows_by_served_topic.get(topic, ())]
        fresh_counts = [
            decision.desired for decision in decisions if decision.desired is not None and not decision.stale
        ]
        return min(fresh_counts) if fresh_counts and len(fresh_counts) == len(decisions) else None

    def get_fresh_decisions(self) -> dict[str, int]:
        """Return the desired replica count by topic, omitting stale and unknown decisions."""
        return {
            name: row.decision.desired
            for name, row in self._rows.items()
            if row.decision.desired is not None and not row.decision.stale
        }

    def get_demands(self) -> dict[str, float]:
        """Return `Decision.demand` by topic, omitting stale and unknown ones."""
        decisions = ((name, row.decision) for name, row in self._rows.items())
        return {name: each.demand for name, each in decisions if each.demand is not None and not each.stale}

    def adopt(self, desired_by_topic: Mapping[str, int]) -> set[str]:
        """Replace the local decisions with those of another autoscaler replica, and return the topics that changed.

        A topic that was scaled from zero since the last sample keeps its decision, because the other replica may not
        have seen the activating message yet. A topic is stale as soon as neither replica has a fresh decision for it.
        """
        changed_topics = set()
        for name, row in self._rows.items():
            if row.was_activated:
                continue
            desired_replicas = desired_by_topic.get(name)
            if desired_replicas is None:
                if row.own_decision.stale and not row.decision.stale:
                    row.decision = replace(row.own_decision, desired=row.decision.desired)
                    changed_topics.add(name)
            elif row.decision.desired != desired_replicas or row.decision.stale:
                row.history = replace(row.history, desired_replicas=desired_replicas)
                row.decision = build_adopted_decision(row.decision, desired_replicas)
                changed_topics.add(name)
        return changed_topics

    def get_signal(self, topic: str) -> ScalingSignal | None:
        row = self._rows.get(topic)
        return None if row is None else _to_signal(row)

    def list_signals(self, service: str | None = None) -> list[ScalingSignal]:
        """Return one signal per major version of `service` (default: all services), sorted by service and version."""
        # A row that is named after its service is the aggregate of several versions.
        rows = [row for name, row in self._rows.items() if name != row.workload.service]
        rows.sort(key=lambda row: (row.workload.service, row.workload.major))
        return [_to_signal(row) for row in rows if service in (None, row.workload.service)]


def _to_signal(row: _Row) -> ScalingSignal:
    workload = row.workload
    sample = row.sample
    if sample.waiting is not None and row.overflow != sample.overflow:
        sample = replace(sample, waiting=max(0, sample.waiting - sample.overflow) + row.overflow, overflow=row.overflow)
    return ScalingSignal(
        service=workload.service,
        major=workload.major,
        topic=workload.name,
        version=workload.version,
        policy=row.policy,
        sample=sample,
        decision=row.decision,
        at_ms=row.at_ms,
        past_decisions=row.past_decisions,
    )


def _replica_counts(record: DecisionRecord) -> tuple[int | None, int | None]:
    return record.sample.replicas, record.decision.desired

"""The decisions by topic."""

from dataclasses import replace
from typing import Any

import pytest

from meshq.core.names import parse_version
from meshq.core.scaling.model import EVERY, Sample, ScalingPolicy
from meshq.scaling.decision_table import SignalTable
from meshq.scaling.workloads import Topic
from tests.support.scaling_group import BEGIN, NO_COUNTS, NO_REGISTRY, NOTHING

ORDERS = Topic("orders", 2, "orders.v2", str(parse_version("2.1.0")), (), ("orders.v2",))
POLICY = ScalingPolicy(max=8)


class Looks:
    def __init__(self, *topics: Topic) -> None:
        self.policies = dict.fromkeys((topic.name for topic in topics), POLICY)
        self.table = SignalTable(lambda topic: self.policies[topic.name])
        self.at = BEGIN
        self._topics = topics
        self._told: dict[str, Any] = {}

    def look(self, **told: Any) -> None:
        """The same of each topic; figures stay as they were told last."""
        self.at += EVERY
        self._told |= told
        sample = replace(NOTHING, at=self.at, counted_at=self.at, reported_at=self.at)
        self.take(replace(sample, **self._told))

    def take(self, sample: Sample) -> None:
        self.table.take(self._topics, {each.name: sample for each in self._topics}, self.at_ms)

    @property
    def at_ms(self) -> int:
        return round(self.at * 1000)

    def desired(self) -> int | None:
        signal = self.table.signal("orders.v2")
        assert signal is not None
        return signal.decision.desired


def test_a_signal_says_what_it_is_of() -> None:
    looks = Looks(ORDERS)
    assert looks.table.signal("orders.v2") is None
    looks.look(waiting=5)
    signal = looks.table.signal("orders.v2")
    assert signal is not None
    assert (signal.service, signal.major, signal.topic, signal.version) == ("orders", 2, "orders.v2", "2.1.0")
    assert (signal.policy, signal.sample.waiting, signal.at_ms) == (POLICY, 5, looks.at_ms)
    assert looks.table.signal("orders.v3") is None


def test_in_the_order_of_services_and_majors() -> None:
    topics = [Topic(name, major, f"{name}.v{major}", "1.0.0", ()) for name, major in (("b", 10), ("b", 2), ("a", 1))]
    looks = Looks(*topics)
    looks.look()
    assert [each.topic for each in looks.table.signals()] == ["a.v1", "b.v2", "b.v10"]
    assert [each.topic for each in looks.table.signals("b")] == ["b.v2", "b.v10"]
    assert looks.table.signals("c") == []


def test_a_topic_that_is_gone_is_forgotten() -> None:
    looks = Looks(ORDERS)
    looks.look()
    looks.table.take([], {}, looks.at_ms)
    assert looks.table.signals() == []
    assert looks.table.signal("orders.v2") is None


def test_a_policy_that_changes_holds_from_the_next_look_on() -> None:
    looks = Looks(ORDERS)
    looks.look(replicas=6, ready=6)
    assert looks.desired() == 6
    looks.policies["orders.v2"] = ScalingPolicy(max=3)
    looks.look()
    assert looks.desired() == 3


# --- wakes ----------------------------------------------------------------------------------------------------------------------


def test_a_wake_is_for_what_has_no_replica() -> None:
    looks = Looks(ORDERS)
    looks.look(replicas=0, ready=0)
    assert not looks.table.wake("orders.v3", looks.at, looks.at_ms), "nobody knows it"
    assert looks.table.wake("orders.v2", looks.at + 1.0, looks.at_ms + 1000)
    signal = looks.table.signal("orders.v2")
    assert signal is not None
    assert (signal.decision.desired, signal.at_ms) == (1, looks.at_ms + 1000)
    assert not looks.table.wake("orders.v2", looks.at + 2.0, looks.at_ms + 2000), "one is ordered"
    looks.look()
    assert looks.desired() == 1


# --- what is not known ------------------------------------------------------------------------------------------------------------


def test_figures_that_are_missing_leave_what_is_there() -> None:
    looks = Looks(ORDERS)
    looks.look(replicas=4, ready=4)
    for _ in range(200):
        looks.look(**NO_COUNTS, **NO_REGISTRY)
        assert looks.desired() == 4


# --- leads ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wakes", [False, True])
def test_how_long_starts_take_is_measured(wakes: bool) -> None:
    looks = Looks(ORDERS)
    looks.look(replicas=0, ready=0)
    assert looks.table.lead("orders.v2") is None
    if wakes:
        looks.table.wake("orders.v2", looks.at, looks.at_ms)
    else:
        looks.take(replace(NOTHING, at=looks.at, counted_at=looks.at, replicas=0, ready=0, waiting=1))
    looks.look(replicas=1)
    looks.look()
    looks.look(ready=1)
    assert looks.table.lead("orders.v2") == 3 * EVERY
    assert looks.table.lead("orders.v3") is None

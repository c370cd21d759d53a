"""The replicas that a version needs before traffic moves to it."""

from collections.abc import Mapping
from typing import Any

import pytest

from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceState, ServiceRecord, Snapshot
from meshq.core.scaling.model import ScalingPolicy
from meshq.core.traffic.prescaling import list_requirements
from tests.support.policies import parse_policy

DEFAULT_SCALING = ScalingPolicy()
V1, V2 = {"current": 1}, {"current": 2}


def pods(version: str, count: int, state: InstanceState = InstanceState.READY, **fields: Any) -> list[Instance]:
    parsed = parse_version(version)
    majors = fields.pop("majors", (parsed.major,))
    return [Instance("orders", f"{version}-{number}", parsed, majors, state, **fields) for number in range(count)]


def weights(*values: int) -> dict[str, Any]:
    return {"weights": dict(enumerate(values, start=1))}


def split(new_weight: int, new: str = "1.1.0") -> dict[str, Any]:
    sides = {"1.0.0": 100 - new_weight, new: new_weight}
    return {"split": [{"match": {"version": version}, "weight": weight} for version, weight in sides.items()]}


def get_needs(
    instances: list[Instance],
    old: dict[str, Any],
    new: dict[str, Any],
    demands: Mapping[int, float],
    scaling: ScalingPolicy | None = DEFAULT_SCALING,
) -> dict[object, int]:
    majors = {major: instance.version for instance in instances for major in instance.majors}
    service = ServiceRecord("orders", majors, tuple(instances))
    snapshot = Snapshot(1, {"orders": service}, policies={"orders": parse_policy("orders", old)})
    requirements = list_requirements(snapshot, parse_policy("orders", new), demands.get, lambda _: scaling)
    return {each.subset or each.major: each.needed for each in requirements}


@pytest.mark.parametrize(
    ("old", "new", "demands", "needs"),
    [
        pytest.param(V1, V2, {1: 5.5}, {2: 6}, id="all traffic"),
        pytest.param(V1, V2, {1: 5.5, 2: 2}, {2: 8}, id="calls that name the version stay"),
        pytest.param(V1, V2, {}, {2: 6}, id="unknown demand counts the ready replicas"),
        pytest.param(V1, V2, {1: 50}, {2: 6}, id="no more than today's capacity"),
        pytest.param(V1, V2, {1: 2}, {2: 6}, id="replicas that are kept for bursts"),
        pytest.param(V1, weights(90, 10), {1: 5.5}, {2: 1}, id="canary"),
        pytest.param(weights(90, 10), weights(50, 50), {1: 5.5, 2: 0.5}, {2: 4}, id="next step"),
        pytest.param(V1, weights(0, 1, 2), {1: 6}, {2: 2, 3: 4}, id="version that has yet to register"),
        pytest.param(V1, {}, {1: 6}, {2: 6}, id="unpinning"),
        pytest.param(V1 | weights(1, 1), V2 | weights(2, 2), {}, {}, id="same shares"),
    ],
)
def test_version_needs_its_own_demand_and_its_part_of_the_moved_one(
    old: dict[str, Any], new: dict[str, Any], demands: dict[int, float], needs: dict[object, int]
) -> None:
    for new_replicas in (1, 5):
        assert get_needs(pods("1.0.0", 6) + pods("2.0.0", new_replicas), old, new, demands) == needs


def test_replicas_at_the_minimum_count_only_as_far_as_they_are_used() -> None:
    assert get_needs(pods("1.0.0", 6) + pods("2.0.0", 1), weights(99, 1), V1, {1: 5.5, 2: 0.1}) == {1: 6}
    assert get_needs(pods("1.0.0", 3) + pods("2.0.0", 3), V1, V2, {1: 0, 2: 0}, ScalingPolicy(min=3)) == {2: 1}


@pytest.mark.parametrize(("scaling", "needs"), [(ScalingPolicy(max=4), {2: 4}), (None, {})])
def test_scaling_policy_limits_the_need(scaling: ScalingPolicy | None, needs: dict[object, int]) -> None:
    assert get_needs(pods("1.0.0", 6) + pods("2.0.0", 1), V1, V2, {}, scaling) == needs


@pytest.mark.parametrize(
    "instances",
    [
        pytest.param(pods("1.0.0", 6, InstanceState.UNHEALTHY) + pods("2.0.0", 1), id="broken version"),
        pytest.param(pods("1.0.0", 6, workload="a") + pods("2.0.0", 1, workload="a"), id="rolling update"),
        pytest.param(pods("2.0.0", 2, majors=(1, 2)), id="same instances"),
    ],
)
def test_nothing_is_needed_if_waiting_cannot_help(instances: list[Instance]) -> None:
    assert get_needs(instances, V1, V2, {1: 6, 2: 6}) == {}


def test_replicas_whose_heartbeats_have_missed_a_redis_failover_still_count_as_serving() -> None:
    assert get_needs(pods("1.0.0", 6, InstanceState.SUSPECT) + pods("2.0.0", 1), V1, V2, {}) == {2: 6}


def test_side_of_a_split_needs_its_share_if_only_the_weights_change() -> None:
    instances = pods("1.0.0", 6) + pods("1.1.0", 1) + pods("2.0.0", 3)

    assert get_needs(instances, split(10), split(50), {1: 5, 2: 3}) == {"1.1.0": 4}
    assert get_needs(instances, split(10), split(50, "1.2.0"), {1: 6}) == {}
    assert get_needs(instances, {}, split(0), {1: 6}) == {}

"""Routing an address to a topic, given a registry snapshot."""

import pytest

from meshq.core.errors import Code, Problem
from meshq.core.names import parse_version
from meshq.core.registry.instances import (
    EMPTY_SNAPSHOT,
    Instance,
    InstanceState,
    ServiceRecord,
    Snapshot,
)
from meshq.core.selectors import parse_address
from meshq.core.traffic.routing import Route, explain_unroutable, resolve_route


def make_instance(version: str, state: InstanceState = InstanceState.READY, *majors: int) -> Instance:
    parsed = parse_version(version)
    return Instance("orders", f"i-{version}-{state.value}", parsed, majors or (parsed.major,), state)


def make_snapshot(majors: dict[int, str], *instances: Instance) -> Snapshot:
    service = ServiceRecord("orders", {major: parse_version(text) for major, text in majors.items()}, instances)
    return Snapshot(1, {"orders": service, "billing": ServiceRecord("billing", {1: parse_version("1.0.0")})})


TWO_MAJORS = make_snapshot(
    {1: "1.0.0", 2: "2.0.0"}, make_instance("1.4.0"), make_instance("2.1.0"), make_instance("2.3.0")
)


@pytest.mark.parametrize(
    ("address", "snapshot", "topic", "selector"),
    [
        ("orders@2", EMPTY_SNAPSHOT, "orders.v2", ""),
        ("nobody@7", TWO_MAJORS, "nobody.v7", ""),
        ("orders@9", TWO_MAJORS, "orders.v9", ""),
        ("orders", TWO_MAJORS, "orders.v2", ""),
        ("orders@latest", TWO_MAJORS, "orders.v2", ""),
        ("orders@^2", TWO_MAJORS, "orders.v2", "^2"),
        ("orders@^2.1", TWO_MAJORS, "orders.v2", "^2.1"),
        ("orders@>=1", TWO_MAJORS, "orders.v2", ">=1"),
        ("orders@<2", TWO_MAJORS, "orders.v1", "<2"),
        ("orders@1.4.0", TWO_MAJORS, "orders.v1", "1.4.0"),
    ],
)
def test_address_resolves_to_topic_and_selector(address: str, snapshot: Snapshot, topic: str, selector: str) -> None:
    resolved = resolve_route(parse_address(address), snapshot)
    assert isinstance(resolved, Route)
    assert resolved == Route(topic, selector, topic_to_activate=resolved.topic_to_activate)


@pytest.mark.parametrize("state", [InstanceState.READY, InstanceState.SUSPECT])
def test_unversioned_call_goes_to_highest_live_major_version(state: InstanceState) -> None:
    one = make_snapshot(
        {1: "1.0.0", 2: "2.0.0"}, make_instance("1.4.0", state), make_instance("2.0.0", InstanceState.STARTING)
    )
    assert resolve_route(parse_address("orders"), one) == Route("orders.v1", "")


def test_paused_version_is_preferred_over_down_version() -> None:
    coming = make_snapshot(
        {1: "1.0.0", 2: "2.0.0"},
        make_instance("1.4.0", InstanceState.PAUSED),
        make_instance("2.0.0", InstanceState.DOWN),
    )
    assert resolve_route(parse_address("orders"), coming) == Route("orders.v1", "")
    gone = make_snapshot({1: "1.0.0", 2: "2.0.0"})
    assert resolve_route(parse_address("orders"), gone) == Route("orders.v2", "", topic_to_activate="orders.v2")


@pytest.mark.parametrize(
    ("selector", "topic"),
    [(">=1.5,<9", "orders.v2"), (">2.4", "orders.v2"), ("<2", "orders.v1"), ("2.7.0", "orders.v2"), ("2.8.0", "")],
)
def test_selector_needs_one_instance_that_is_ready_or_may_become_ready(selector: str, topic: str) -> None:
    instances = [make_instance(version) for version in ("1.9.0", "2.0.0", "2.5.0")]
    instances += [make_instance("2.7.0", InstanceState.PAUSED), make_instance("2.8.0", InstanceState.DRAINING)]
    route = resolve_route(parse_address(f"orders@{selector}"), make_snapshot({1: "1.0.0", 2: "2.0.0"}, *instances))
    assert (route.topic if isinstance(route, Route) else "") == topic


def test_selector_for_a_scaled_to_zero_service_is_matched_against_its_last_ready_version() -> None:
    scaled_to_zero = make_snapshot({2: "2.3.0"}, make_instance("2.9.0", InstanceState.DOWN))
    assert resolve_route(parse_address("orders@^2.3"), scaled_to_zero) == Route(
        "orders.v2", "^2.3", topic_to_activate="orders.v2"
    )
    problem = resolve_route(parse_address("orders@^2.4"), scaled_to_zero)
    assert isinstance(problem, Problem)
    assert problem.code is Code.NO_SUCH_VERSION


def test_selector_matches_an_instance_by_its_own_version_not_the_extra_majors_it_serves() -> None:
    both = make_snapshot({1: "1.0.0", 2: "2.0.0"}, make_instance("2.0.0", InstanceState.READY, 1, 2))
    assert resolve_route(parse_address("orders@2.0.0"), both) == Route("orders.v2", "2.0.0")
    assert resolve_route(parse_address("orders@<2"), both) == Problem(
        Code.NO_SUCH_VERSION, "no live version of orders satisfies '<2'; it has v1, v2 (ready now: 2.0.0)"
    )


@pytest.mark.parametrize("address", ["nobody", "nobody@^1", "nobody@latest", "nobody@1.0.0"])
def test_call_to_unregistered_service_fails_with_unknown_service_error(address: str) -> None:
    problem = resolve_route(parse_address(address), TWO_MAJORS)
    assert isinstance(problem, Problem)
    assert problem.code is Code.UNKNOWN_SERVICE
    assert "`meshq services`" in problem.detail


def test_call_to_client_only_service_fails_with_unknown_service_error() -> None:
    snapshot = Snapshot(3, {"orders": ServiceRecord("orders", {}, (make_instance("1.0.0"),))})
    problem = resolve_route(parse_address("orders"), snapshot)
    assert isinstance(problem, Problem)
    assert problem.code is Code.UNKNOWN_SERVICE


def test_unversioned_call_fails_as_unavailable_before_first_registry_snapshot() -> None:
    problem = resolve_route(parse_address("orders"), EMPTY_SNAPSHOT)
    assert isinstance(problem, Problem)
    assert problem.code is Code.UNAVAILABLE
    assert "orders@1" in problem.detail


@pytest.mark.parametrize(
    ("address", "snapshot", "code"),
    [
        ("orders@9", TWO_MAJORS, Code.NO_SUCH_VERSION),
        ("nobody@1", TWO_MAJORS, Code.UNKNOWN_SERVICE),
        ("nobody@1", EMPTY_SNAPSHOT, Code.UNAVAILABLE),
        ("nobody@1", Snapshot(5, {}), Code.UNKNOWN_SERVICE),
    ],
)
def test_error_code_of_unroutable_call_depends_on_what_the_registry_snapshot_lists(
    address: str, snapshot: Snapshot, code: Code
) -> None:
    assert explain_unroutable(parse_address(address), snapshot).code is code

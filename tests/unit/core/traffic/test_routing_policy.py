"""Routing under a route policy: the selected topic, and the headers and options of the route."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import Headers
from meshq.core.names import parse_version
from meshq.core.protocol.call import Call
from meshq.core.registry.instances import Instance, InstanceState, ServiceRecord, Snapshot, is_in_panic_mode
from meshq.core.registry.route_policy import Policy
from meshq.core.selectors import parse_address
from meshq.core.traffic.routing import Route, RouteTable, resolve_route
from tests.support.policies import parse_policy

READY, PAUSED, UNHEALTHY, DOWN = InstanceState.READY, InstanceState.PAUSED, InstanceState.UNHEALTHY, InstanceState.DOWN


def make_snapshot(states: dict[int, list[InstanceState]], policy: Policy | None = None) -> Snapshot:
    """Return a snapshot in which each major version of `orders` has instances in the given states."""
    instances = tuple(
        Instance("orders", f"i{major}-{number}", parse_version(f"{major}.0.0"), (major,), state)
        for major, of_major in states.items()
        for number, state in enumerate(of_major)
    )
    majors = {major: parse_version(f"{major}.0.0") for major in states}
    policies = {} if policy is None else {"orders": policy}
    return Snapshot(1, {"orders": ServiceRecord("orders", majors, instances)}, policies=policies)


def make_policy(**keys: Any) -> Policy:
    return parse_policy("orders", keys, now_ms=1_800_000_000_500)


def make_call(address: str = "orders", headers: Headers | None = None, key: str = "") -> Call:
    return Call(address=parse_address(address), method="GET", target=b"/", headers=headers or [], body=None, key=key)


class RoutingDriver:
    """The calls of `checkout`, with a seeded source of random bytes."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.routes = RouteTable("checkout")
        self.snapshot = snapshot
        self._source = Random(11)

    def find(self, made: Call | None = None) -> Route | Problem:
        return self.routes.find(made or make_call(), self.snapshot, self._source.randbytes(16))

    def topic(self, made: Call | None = None) -> str:
        found = self.find(made)
        assert isinstance(found, Route), found
        return found.topic

    def count_topics(self, count: int, made: Call | None = None) -> Counter[str]:
        return Counter(self.topic(made) for _ in range(count))


BOTH_READY = {1: [READY], 2: [READY]}


# --- weights ------------------------------------------------------------------------------------------------------------------


def test_weights_split_unversioned_calls() -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 90, 2: 10})))
    found = driver.count_topics(10_000)
    assert abs(found["orders.v1"] / 10_000 - 0.9) < 0.015
    assert found["orders.v1"] + found["orders.v2"] == 10_000


@pytest.mark.parametrize(
    ("address", "topic"),
    [("orders@2", "orders.v2"), ("orders@^2", "orders.v2"), ("orders@latest", "orders.v2"), ("orders@7", "orders.v7")],
)
def test_selector_overrides_weights(address: str, topic: str) -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 100})))
    assert driver.count_topics(50, make_call(address)) == {topic: 50}
    assert driver.count_topics(50) == {"orders.v1": 50}


def test_policy_change_applies_to_next_call() -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 90, 2: 10})))
    assert len(driver.count_topics(200)) == 2
    driver.snapshot = make_snapshot(BOTH_READY, make_policy(weights={1: 0, 2: 100}))
    assert driver.count_topics(200) == {"orders.v2": 200}
    driver.snapshot = make_snapshot(BOTH_READY)
    assert driver.count_topics(200) == {"orders.v2": 200}
    driver.snapshot = make_snapshot(BOTH_READY, make_policy(weights={1: 1}))
    assert driver.count_topics(200) == {"orders.v1": 200}


def test_weight_of_unregistered_version_is_ignored() -> None:
    assert RoutingDriver(make_snapshot({1: [READY]}, make_policy(weights={1: 50, 2: 50}))).count_topics(100) == {
        "orders.v1": 100
    }
    problem = RoutingDriver(make_snapshot({1: [READY]}, make_policy(weights={2: 1, 3: 1}))).find()
    assert isinstance(problem, Problem)
    assert problem.code is Code.NO_SUCH_VERSION
    assert "sends its calls to v2, v3, which never existed; it has v1" in problem.detail


def test_message_sent_by_an_operator_goes_to_the_version_with_the_highest_weight() -> None:
    address = parse_address("orders")
    for weights, topic in [({1: 90, 2: 10}, "orders.v1"), ({1: 10, 2: 90}, "orders.v2"), ({1: 5, 2: 5}, "orders.v2")]:
        found = resolve_route(address, make_snapshot(BOTH_READY, make_policy(weights=weights, allow=[])))
        assert isinstance(found, Route)
        assert found.topic == topic


# --- sticky routing ---------------------------------------------------------------------------------------------------


def topics_by_user(driver: RoutingDriver, key: str = "") -> dict[int, str]:
    return {n: driver.topic(make_call(headers=[(b"x-USER", b"u%d" % n)], key=key and f"{key}{n}")) for n in range(500)}


def test_same_sticky_header_value_goes_to_same_version() -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 70, 2: 30}, sticky="header:X-User")))
    first = topics_by_user(driver)
    assert 0.2 < Counter(first.values())["orders.v2"] / 500 < 0.4
    assert topics_by_user(driver) == first
    assert topics_by_user(driver, "k") == first, "the header overrides the key"
    driver.snapshot = make_snapshot(BOTH_READY, make_policy(weights={1: 60, 2: 40}, sticky="header:X-User"))
    later = topics_by_user(driver)
    assert {later[n] for n in first if first[n] == "orders.v2"} == {"orders.v2"}, (
        "no key moves to the version that shrank"
    )
    assert 0.05 < sum(first[n] != later[n] for n in first) / 500 < 0.15


@pytest.mark.parametrize("key", ["sticky", "affinity"])
@pytest.mark.parametrize(
    "cookies", [["a=1;Sid=%; b=2"], ["a=1", "Sid=%"], ['Sid="%"'], ["sid=1; xSid=2; Sid; Sid=%; Sid=3"]], ids=str
)
def test_cookie_selects_the_same_version_however_it_is_sent(key: str, cookies: list[str]) -> None:
    def list_topics(templates: list[str]) -> list[str]:
        requests = ([(b"Cookie", text.replace("%", f"u{n}==").encode()) for text in templates] for n in range(30))
        return [driver.topic(make_call(headers=headers)) for headers in requests]

    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 50, 2: 50}, **{key: "cookie:Sid"})))
    expected = list_topics(["Sid=%"])
    assert (list_topics(cookies), len(set(expected))) == (expected, 2)


@pytest.mark.parametrize("cookie", [b"", b"other=1", b"sid=", b'sid=""', b"\xff;=;;"])
def test_call_without_sticky_cookie_is_routed_by_weight(cookie: bytes) -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 50, 2: 50}, sticky="cookie:sid")))
    assert len(driver.count_topics(100, make_call(headers=[(b"Cookie", cookie)]))) == 2


@pytest.mark.parametrize("headers", [[], [(b"X-User", b"")]])
def test_call_without_sticky_header_is_routed_by_weight(headers: Headers) -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 50, 2: 50}, sticky="header:X-User")))
    assert len(driver.count_topics(100, make_call(headers=headers))) == 2


@pytest.mark.parametrize("sticky", ["header:X-User", None])
def test_same_ordering_key_goes_to_same_version(sticky: str | None) -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 50, 2: 50}, sticky=sticky)))
    by_key = {n: driver.count_topics(20, make_call(key=f"customer-{n}")) for n in range(50)}
    assert all(len(found) == 1 for found in by_key.values())
    assert len({topic for found in by_key.values() for topic in found}) == 2


# --- no ready instance ------------------------------------------------------------------------------------------------


def test_same_idempotency_key_goes_to_same_version() -> None:
    driver = RoutingDriver(make_snapshot({1: [READY], 2: [READY]}, make_policy(weights={"1": 50, "2": 50})))
    for number in range(20):
        assert len(driver.count_topics(20, make_call(headers=[(b"Idempotency-Key", b"k%d" % number)]))) == 1


@pytest.mark.parametrize(
    ("address", "topic", "event"),
    [
        ("orders", "orders.v3", "fallback"),
        ("orders@latest", "orders.v3", ""),
        ("orders@2", "orders.v2", ""),
        ("orders@^2", "orders.v2", ""),
    ],
)
def test_fallback_applies_only_to_unversioned_calls(address: str, topic: str, event: str) -> None:
    states = {1: [InstanceState.SUSPECT], 2: [PAUSED], 3: [READY], 4: []}
    found = RoutingDriver(make_snapshot(states, make_policy(weights={2: 1}, fallback=[4, 1, 3]))).find(
        make_call(address)
    )
    assert isinstance(found, Route)
    assert (found.topic, found.metric_event) == (topic, event)


def test_version_with_only_suspect_instances_gets_calls_only_if_no_other_is_ready() -> None:
    fallback = make_policy(weights={2: 1}, fallback=[1])
    for states, topic in [
        ({1: [READY], 2: [InstanceState.SUSPECT]}, "orders.v1"),
        ({1: [InstanceState.SUSPECT], 2: [InstanceState.SUSPECT]}, "orders.v2"),
        ({1: [InstanceState.SUSPECT], 2: [PAUSED]}, "orders.v1"),
    ]:
        assert RoutingDriver(make_snapshot(states, fallback)).topic() == topic
    ahead = {1: [READY], 2: [InstanceState.SUSPECT]}
    for address in ("orders", "orders@latest", "orders@>=1"):
        assert RoutingDriver(make_snapshot(ahead)).topic(make_call(address)) == "orders.v1"


def test_latest_selector_prefers_an_older_version_only_if_it_has_a_ready_instance() -> None:
    states = {1: [READY], 2: [PAUSED]}
    assert (
        RoutingDriver(make_snapshot(states, make_policy(fallback=[1]))).topic(make_call("orders@latest")) == "orders.v1"
    )
    only = {1: [PAUSED], 2: [InstanceState.STARTING]}
    assert (
        RoutingDriver(make_snapshot(only, make_policy(fallback=[1]))).topic(make_call("orders@latest")) == "orders.v2"
    )


def test_fallback_receives_only_the_calls_meant_for_the_unready_version() -> None:
    states = {1: [READY], 2: [PAUSED], 3: [READY]}
    found = RoutingDriver(make_snapshot(states, make_policy(weights={2: 50, 3: 50}, fallback=[1]))).count_topics(400)
    assert set(found) == {"orders.v1", "orders.v3"}


def test_call_is_queued_for_its_original_version_if_no_fallback_version_is_ready() -> None:
    assert (
        RoutingDriver(make_snapshot({1: [DOWN], 2: [PAUSED]}, make_policy(weights={2: 1}, fallback=[1]))).topic()
        == "orders.v2"
    )


def test_fallback_is_not_used_if_when_absent_is_set_to_wait() -> None:
    states = {1: [READY], 2: [PAUSED]}
    found = RoutingDriver(make_snapshot(states, make_policy(weights={2: 1}, fallback=[1], whenAbsent="wait"))).find()
    assert found == Route("orders.v2", "")


@pytest.mark.parametrize("address", ["orders", "orders@2", "orders@^2", "orders@2.0.0"])
def test_call_without_a_live_instance_is_rejected_if_when_absent_is_set_to_fail(address: str) -> None:
    states = {2: [PAUSED, InstanceState.STARTING, PAUSED]}
    problem = RoutingDriver(make_snapshot(states, make_policy(whenAbsent="fail"))).find(make_call(address))
    assert isinstance(problem, Problem)
    assert problem.code is Code.NO_INSTANCE
    assert problem.detail == (
        f"no instance of {address if '@' in address else 'orders@2'} is ready (2 paused, 1 starting), "
        "and its route policy sets whenAbsent: fail"
    )
    for state in (READY, InstanceState.SUSPECT):
        assert (
            RoutingDriver(make_snapshot({2: [PAUSED, state]}, make_policy(whenAbsent="fail"))).topic(make_call(address))
            == "orders.v2"
        )


def test_call_to_a_scaled_to_zero_service_is_rejected_if_when_absent_is_set_to_fail() -> None:
    problem = RoutingDriver(make_snapshot({2: []}, make_policy(whenAbsent="fail"))).find()
    assert isinstance(problem, Problem)
    assert "(there is none)" in problem.detail


def test_call_to_unknown_major_version_is_still_sent_to_broker() -> None:
    assert (
        RoutingDriver(make_snapshot(BOTH_READY, make_policy(whenAbsent="fail"))).topic(make_call("orders@7"))
        == "orders.v7"
    )


# --- panic --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("states", "panic"),
    [
        ({1: [UNHEALTHY], 2: [UNHEALTHY, UNHEALTHY]}, True),
        ({2: [UNHEALTHY, DOWN, InstanceState.DRAINING]}, True),
        ({1: [READY], 2: [UNHEALTHY]}, False),
        ({1: [InstanceState.STARTING], 2: [UNHEALTHY]}, False),
        ({2: [UNHEALTHY, PAUSED]}, False),
        ({2: [DOWN]}, False),
        ({2: []}, False),
    ],
)
@pytest.mark.parametrize("address", ["orders", "orders@2"])
def test_calls_in_panic_mode_are_queued_unless_when_absent_is_set_to_fail(
    states: dict[int, list[InstanceState]], panic: bool, address: str
) -> None:
    snapshot = make_snapshot(states, make_policy(weights={2: 1}))
    assert is_in_panic_mode(snapshot.services["orders"]) is panic
    found = RoutingDriver(snapshot).find(make_call(address))
    assert isinstance(found, Route)
    assert (found.topic, found.metric_event) == ("orders.v2", "panic" if panic else "")
    problem = RoutingDriver(make_snapshot(states, make_policy(weights={2: 1}, whenAbsent="fail"))).find(
        make_call(address)
    )
    assert isinstance(problem, Problem)
    assert problem.code is Code.NO_INSTANCE


def test_client_only_instance_does_not_affect_panic_mode() -> None:
    calling = Instance("orders", "c", parse_version("1.0.0"), (), READY)
    assert is_in_panic_mode(ServiceRecord("orders", {}, (calling,))) is False
    probed = Instance("orders", "p", parse_version("1.0.0"), (1,), UNHEALTHY)
    assert is_in_panic_mode(ServiceRecord("orders", {}, (calling, probed))) is True


def test_route_is_marked_as_panic_mode_even_without_a_route_policy() -> None:
    assert RoutingDriver(make_snapshot({1: [UNHEALTHY]})).find() == Route("orders.v1", "", "panic")


# --- the rest of the policy -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("address", ["orders", "orders@2", "orders@^2", "orders@latest", "orders@9"])
def test_caller_outside_allow_list_is_denied_for_any_address(address: str) -> None:
    problem = RoutingDriver(make_snapshot(BOTH_READY, make_policy(allow=["gateway"]))).find(make_call(address))
    assert isinstance(problem, Problem)
    assert problem.code is Code.DENIED
    assert "does not allow checkout" in problem.detail
    assert isinstance(
        RoutingDriver(make_snapshot(BOTH_READY, make_policy(allow=["gateway", "checkout"]))).find(make_call(address)),
        Route,
    )
    assert isinstance(RoutingDriver(make_snapshot(BOTH_READY, make_policy(allow=[]))).find(make_call(address)), Problem)


def test_deprecated_version_route_has_deprecation_headers() -> None:
    made = make_policy(
        weights={2: 1},
        fallback=[1],
        deprecated={1: {"sunset": "2027-01-31", "link": "https://example.com/migrate"}, 3: None},
    )
    expected_headers = (
        (b"Deprecation", b"@1800000000"),
        (b"Sunset", b"Sun, 31 Jan 2027 00:00:00 GMT"),
        (b"Link", b'<https://example.com/migrate>; rel="deprecation"'),
    )
    states = {1: [READY], 2: [READY], 3: [READY]}
    assert [
        RoutingDriver(make_snapshot(states, made)).find(make_call(a)).deprecation_headers
        for a in ("orders@1", "orders", "orders@3")
    ] == [  # type: ignore[union-attr]
        expected_headers,
        (),
        ((b"Deprecation", b"@1800000000"),),
    ]
    fallen = RoutingDriver(make_snapshot(states | {2: [PAUSED]}, made)).find()
    assert isinstance(fallen, Route)
    assert (fallen.topic, fallen.deprecation_headers) == ("orders.v1", expected_headers)


def test_policy_timeout_applies_with_or_without_a_version_selector() -> None:
    for address in ("orders", "orders@1", "orders@^1"):
        found = RoutingDriver(make_snapshot(BOTH_READY, make_policy(timeout="250ms"))).find(make_call(address))
        assert isinstance(found, Route)
        assert found.timeout_ms == 250


def mirrored_calls(driver: RoutingDriver, count: int, made: Call | None = None) -> list[tuple[str, str]]:
    """Return (call topic, mirror topic) for each mirrored call."""
    source, found = Random(5), []
    for _ in range(count):
        random = source.randbytes(16)
        resolved = driver.routes.find(made or make_call(), driver.snapshot, random)
        assert isinstance(resolved, Route)
        if resolved.mirror is not None and resolved.mirror.should_mirror(random):
            found.append((resolved.topic, resolved.mirror.topic))
    return found


def test_mirror_percentage_applies_to_calls_of_every_version() -> None:
    three = {1: [READY], 2: [READY], 3: [READY]}
    driver = RoutingDriver(make_snapshot(three, make_policy(weights={1: 50, 2: 50}, mirror={"to": 3, "percent": 20})))
    found = Counter(mirrored_calls(driver, 10_000))
    assert set(found) == {("orders.v1", "orders.v3"), ("orders.v2", "orders.v3")}
    assert all(abs(count / 10_000 - 0.1) < 0.015 for count in found.values())
    assert not mirrored_calls(driver, 200, make_call("orders@3")), "the call already goes to the mirror"
    assert len(mirrored_calls(driver, 200, make_call("orders@1"))) > 10


@pytest.mark.parametrize(("percent", "count"), [(0, 0), (100, 300)])
def test_mirror_at_0_and_100_percent_copies_none_or_all(percent: int, count: int) -> None:
    driver = RoutingDriver(make_snapshot(BOTH_READY, make_policy(weights={1: 1}, mirror={"to": 2, "percent": percent})))
    assert len(mirrored_calls(driver, 300)) == count


@pytest.mark.parametrize("state", [PAUSED, UNHEALTHY, DOWN])
def test_version_without_ready_instance_gets_no_mirror_traffic(state: InstanceState) -> None:
    found = RoutingDriver(
        make_snapshot({1: [READY], 3: [state]}, make_policy(weights={"1": 1}, mirror={"to": "3", "percent": 100}))
    ).find()
    assert isinstance(found, Route)
    assert found.mirror is None


def test_unregistered_version_gets_no_mirror_traffic() -> None:
    assert not mirrored_calls(
        RoutingDriver(make_snapshot(BOTH_READY, make_policy(mirror={"to": 7, "percent": 100}))), 50
    )


def test_route_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.core.traffic.routing.MAX_CACHED_ROUTES", 2)
    driver = RoutingDriver(make_snapshot(BOTH_READY))
    for address in ("orders@1", "orders@2", "orders@3", "orders@4"):
        assert driver.topic(make_call(address)) == f"orders.v{address[-1]}"
    assert len(driver.routes._cache) == 2

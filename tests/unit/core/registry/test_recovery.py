"""A registry that lost data takes nobody out of the picture before they had time to return, and no rule with it."""

from dataclasses import replace

import pytest

from meshq.core.names import Version
from meshq.core.registry.instances import Current, Instance, ServiceRecord, Snapshot, State
from meshq.core.registry.recovery import RETURN_WITHIN, Continued, Lost
from meshq.core.registry.route_policy import Policy

VERSION = Version(1, 0, 0)
OLD, NEW = Policy("orders", allow=frozenset({"checkout", "leaky"})), Policy("orders", allow=frozenset({"checkout"}))


def service(name: str, *idents: str, majors: tuple[int, ...] = (1,)) -> ServiceRecord:
    there = tuple(Instance(name, each, VERSION, majors, State.READY) for each in idents)
    return ServiceRecord(name, dict.fromkeys(majors, VERSION), there)


def picture(
    revision: int, epoch: str, *services: ServiceRecord, put: tuple[int, Policy | None] | None = None
) -> Snapshot:
    """`put`: when the policy of orders was put, or (None) taken away."""
    policies: dict[str, Policy] = {}
    policy_ms: dict[str, int] = {}
    if put is not None:
        policy_ms["orders"], policy = put
        policies = {} if policy is None else {"orders": policy}
    named = {each.name: each for each in services}
    return Snapshot(revision, named, policies=policies, policy_ms=policy_ms, epoch=epoch)


def before() -> Continued:
    found = Continued()
    assert not found.see(picture(9, "first", service("orders", "a", "b", "c"), service("asleep")), 100.0)
    return found


def replicas(continued: Continued) -> dict[str, int]:
    return {name: len(service.instances) for name, service in continued.picture.services.items()}


def test_what_the_registry_says_is_so() -> None:
    continued = before()
    assert not continued.see(picture(10, "first", service("orders", "a")), 105.0)
    assert (replicas(continued), continued.picture.stale, continued.lost) == ({"orders": 1}, False, {})


@pytest.mark.parametrize("epoch", ["first", "first-2", "second"])
def test_nobody_is_gone_while_they_register_again(epoch: str) -> None:
    continued = before()
    for revision, back in enumerate([(), ("b",), ("b", "c")]):
        assert continued.see(picture(revision, epoch, service("orders", *back)), 105.0 + revision) is (revision == 0)
        assert replicas(continued) == {"asleep": 0, "orders": 3}
        assert continued.picture.stale
    continued.see(picture(3, epoch, service("orders", "b")), 105.0 + RETURN_WITHIN)
    assert (replicas(continued), continued.picture.stale) == ({"asleep": 0, "orders": 1}, False)


def test_a_version_at_zero_is_known_until_the_registry_names_it() -> None:
    continued = Continued()
    continued.see(picture(9, "first", service("orders", "a", majors=(1, 2)), service("asleep")), 100.0)
    for at in (105.0, 200.0):
        continued.see(picture(1, "second", service("orders", "a", majors=(2,))), at)
        assert {name: set(each.majors) for name, each in continued.picture.services.items()} == {
            "orders": {1, 2},
            "asleep": {1},
        }
        lost = {"orders": Lost({1: VERSION}), "asleep": Lost({1: VERSION})}
        assert continued.lost == ({} if continued.returning else lost)
    continued.see(picture(2, "second", service("orders", "a", majors=(1, 2)), service("asleep")), 205.0)
    assert continued.lost == {}
    continued.see(picture(3, "second", service("orders", "a", majors=(2,))), 210.0)
    assert replicas(continued) == {"orders": 1}, "retired since"


@pytest.mark.parametrize("left", [None, (3, OLD)], ids=["missing", "older"])
@pytest.mark.parametrize("newest", [NEW, None], ids=["put", "taken away"])
def test_the_newest_policy_holds_whatever_the_registry_has(
    left: tuple[int, Policy] | None, newest: Policy | None
) -> None:
    continued = Continued()
    continued.see(picture(9, "first", service("orders", "a"), put=(5, newest)), 100.0)
    for revision in (10, 11):  # as after a loss that something lifted above all earlier revisions
        assert not continued.see(picture(revision, "first", service("orders", "a"), put=left), 100.0 + revision)
        assert continued.picture.policies.get("orders") == newest
        lost = newest != (left and left[1])
        assert continued.lost == ({"orders": Lost({}, newest, 5)} if lost else {})
    continued.see(picture(12, "first", service("orders", "a"), put=(6, OLD)), 130.0)
    assert (continued.picture.policies, continued.lost) == ({"orders": OLD}, {})


@pytest.mark.parametrize(("epoch", "holds"), [("first", True), ("first-2", True), ("second", False)])
def test_a_policy_from_before_this_process_holds_unless_the_registry_was_begun_anew(epoch: str, holds: bool) -> None:
    continued = Continued()
    continued.remember(picture(9, "first", service("gone"), put=(5, NEW)))
    assert not continued.see(picture(10, epoch, service("orders", "a"), put=(3, OLD)), 100.0)
    assert continued.picture.policies == {"orders": NEW if holds else OLD}
    assert replicas(continued) == {"orders": 1}


def test_the_latest_record_of_the_current_major_holds_and_goes_back() -> None:
    older, latest = Current(5, 1), Current(6, 2)
    continued = Continued()
    orders = service("orders", "a", majors=(1, 2))
    continued.see(picture(9, "first", replace(orders, current=latest)), 100.0)
    for at in (105.0, 200.0):
        continued.see(picture(1, "second", replace(orders, current=older)), at)
        assert continued.picture.services["orders"].current == latest
    assert continued.lost == {"orders": Lost({}, current=latest)}
    continued.see(picture(2, "second", service("orders", "a")), 205.0)
    assert continued.picture.services["orders"].current is None, "its major was retired"

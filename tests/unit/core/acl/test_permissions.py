"""Rights as expressions; tests/contract/broker/test_permissions.py holds them against brokers."""

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial

import pytest

from meshq.core.acl.definitions import permissions
from meshq.core.acl.permissions import mesh_rules, rights, service_rules
from meshq.core.names import BadName
from meshq.core.protocol import topology
from meshq.core.protocol.topology import Topology
from meshq.core.subscriptions.model import Existing, Mode
from tests.support.subscriptions import subscription_topology

ALL_OF_IT = (
    topology.service("orders.v1", ordered=True)
    + topology.results("orders")
    + topology.replies("orders", "orders-7d9f-k3m2qa", "0f1e2d3c")
    + subscription_topology("orders", "paid", "payments.settled.v1")
    + subscription_topology("orders", "one", "payments.*.v1", Mode.EXCLUSIVE)
    + subscription_topology("orders", "all", "#.v1")
    + subscription_topology("orders", "row", "payments.settled.v1", Mode.ORDERED)
    + topology.broadcast_subscription("orders.v1", "cast", "payments.#.v1", "orders-1")
    + subscription_topology("orders", "again", "payments.settled.v1", Mode.REPLAY)
    + topology.subscription(
        topology.version_queue(topology.subscription_queue("orders", "paid", "payments.settled.v1"), 2)
    )
)


def holds(expression: str, text: str) -> bool:
    return re.search(expression, text) is not None


def lacking(wanted: Topology, **limits: list[str]) -> list[str]:
    """What a service with its rights could not declare of it."""
    given = rights("orders", **limits)  # type: ignore[arg-type]
    readable = {each.exchange: each.read for each in given.topics}
    missing = [queue.name for queue in wanted.queues if not holds(given.configure, queue.name)]
    missing += [
        f"{binding.destination} to {binding.source}"
        for binding in wanted.bindings
        if not (
            holds(given.write, binding.destination)
            and holds(given.read, binding.source)
            and holds(readable[binding.source], binding.key)
        )
    ]
    return missing


def test_a_service_may_declare_all_that_it_needs() -> None:
    assert lacking(ALL_OF_IT) == []
    assert lacking(topology.log("orders.placed.v1"), logs=["orders.placed"]) == []
    assert lacking(topology.log("orders.placed.v1")) != []


@pytest.mark.parametrize(
    ("allowed", "pattern", "may"),
    [
        ("payments.settled", "payments.settled", True),
        ("payments.settled", "payments.*", False),
        ("payments.settled", "payments.settled.twice", False),
        ("payments.*", "payments.settled", True),
        ("payments.*", "payments.*", True),
        ("payments.*", "payments.#", False),
        ("payments.*", "payments.a.b", False),
        ("payments.#", "payments", True),
        ("payments.#", "payments.*.x", True),
        ("payments.**", "payments.#", True),
        ("payments.#", "#", False),
        ("#.settled", "settled", True),
        ("#.settled", "a.b.settled", True),
        ("#.settled", "a.b.settled.c", False),
        ("a.#.b", "a.b", True),
        ("a.#.b", "a.#.b", True),
        ("a.#.b", "a.c.d", False),
        ("#", "anything.at.all", True),
        ("#", "#", True),
    ],
)
def test_a_subscription_may_be_as_wide_as_it_was_allowed(allowed: str, pattern: str, may: bool) -> None:
    wanted = subscription_topology("orders", "x", f"{pattern}.v1")
    assert (lacking(wanted, may_subscribe=[allowed]) == []) is may


def test_nothing_allowed_is_nothing() -> None:
    given = {t.exchange: t for t in rights("orders", may_call=[], may_publish=[], may_subscribe=[]).topics}
    assert not holds(given[topology.CALLS].write, "billing.v1.call")
    assert holds(given[topology.CALLS].write, "orders.v1.call")
    assert not holds(given[topology.EVENTS].write, "a.v1.0")
    assert not holds(given[topology.EVENTS].read, "a.v1.*")


@pytest.mark.parametrize(
    "bad",
    [
        {"may_call": ["Billing"]},
        {"called_by": ["a|b"]},
        {"may_publish": ["a..b"]},
        {"may_subscribe": ["a.b|c"]},
        {"logs": ["("]},
        {"may_subscribe": [""]},
    ],
)
def test_a_name_that_is_none_is_refused(bad: dict[str, list[str]]) -> None:
    with pytest.raises(BadName):
        rights("orders", **bad)  # type: ignore[arg-type]
    with pytest.raises(BadName):
        rights("log")


def test_who_sends_to_a_queue_of_others_may_write_to_the_exchange_before_it_and_to_no_more() -> None:
    found, usual = rights("orders", sends=[Existing("images")]), rights("orders")
    assert re.search(found.write, "amq.default")
    assert not re.search(usual.write, "amq.default")
    assert not re.search(found.write, "images")
    assert found.topics == usual.topics


def test_the_definitions_are_these_rights() -> None:
    both = [rights("orders"), rights("billing")]
    found = permissions(both, "default")
    assert [each["user"] for each in found["permissions"]] == ["orders", "billing"]
    assert {each["exchange"] for each in found["topic_permissions"]} == {each.exchange for each in both[0].topics}


def test_logs_extend_the_events_that_a_service_may_bind_but_not_those_that_it_may_publish() -> None:
    limits: dict[str, list[str]] = {"may_subscribe": [], "may_publish": [], "logs": ["orders.placed"]}
    assert lacking(topology.log("orders.placed.v1"), **limits) == []
    assert lacking(topology.log("orders.paid.v1"), **limits) != []
    given = rights("orders", may_publish=[], logs=["orders.placed"])
    events = {each.exchange: each for each in given.topics}[topology.EVENTS]
    assert not holds(events.write, "orders.placed.v1.0")


def test_external_queues_streams_and_exchanges_are_allowed_by_their_exact_names_and_keys() -> None:
    given = rights(
        "orders",
        takes=[Existing(queue="in.voices"), Existing(stream="audit"), Existing(exchange="shop", key="order.*")],
        sends=[Existing(exchange="bills", key="bill.*"), Existing(exchange="mail", key="#")],
    )
    names = ["in.voices", "in-voices", "audit", "audit2", "my-audit", "shop", "bills", "mail", "amq.default"]
    assert [name for name in names if holds(given.read, name)] == ["in.voices", "audit", "shop"]
    assert [name for name in names if holds(given.write, name)] == ["bills", "mail"]
    assert [name for name in names if holds(given.configure, name)] == []

    keys = ["", "order.*", "order.x", "bill.paid", "bill.paid.eu"]
    allowed = {
        each.exchange: ([key for key in keys if holds(each.write, key)], [key for key in keys if holds(each.read, key)])
        for each in given.topics
        if each.exchange in names
    }
    assert allowed == {
        "in.voices": ([], []),
        "audit": ([], []),
        "shop": ([], ["order.*"]),
        "bills": (["bill.paid"], []),
        "mail": (keys, []),
    }


BITS, STARS = "0." * topology.DELAY_LEVELS, "*." * topology.DELAY_LEVELS


@pytest.mark.parametrize(
    ("exchange", "operation", "key"),
    [
        (topology.CALLS, "write", "billing.v1.work"),
        (topology.CALLS, "read", "orders.v1.key.3"),
        (topology.EVENTS, "write", "orders.placed.v1.0"),
        (topology.EVENTS, "read", "payments.settled.v1.*"),
        (topology.REPLIES, "write", "shop.shop-1.0f1e"),
        (topology.REPLIES, "read", "orders.orders-1.0f1e"),
        (topology.DEAD, "write", "meshq.orders.v1.dead"),
        (topology.DEAD, "read", "meshq.orders.v1.dead"),
        (topology.DELAY, "write", f"{BITS}meshq.billing.v1.work"),
        (topology.DELAY, "write", f"{BITS}event.orders.placed.v1.0"),
        (topology.RETURN, "read", f"{STARS}event.payments.settled.v1.*"),
    ],
)
def test_routing_key_is_allowed_only_without_a_prefix_a_suffix_or_another_separator(
    exchange: str, operation: str, key: str
) -> None:
    given = rights(
        "orders",
        may_call=["billing"],
        called_by=["shop"],
        may_publish=["orders.placed"],
        may_subscribe=["payments.settled"],
    )
    expression = getattr({each.exchange: each for each in given.topics}[exchange], operation)
    hyphenated = [f"{key[:index]}-{key[index + 1 :]}" for index, character in enumerate(key) if character == "."]
    variants = [key, f"x{key}", f"x.{key}", f"{key}.x", *hyphenated]
    assert [variant for variant in variants if holds(expression, variant)] == [key]


def redis_access(rules: Sequence[str], key: str) -> str:
    """Return the access to `key` that Redis ACL rules give outside of selectors: "write", "read" or ""."""
    for prefix, access in (("~", "write"), ("%R~", "read")):
        if any(rule.startswith(prefix) and fnmatchcase(key, rule.removeprefix(prefix)) for rule in rules):
            return access
    return ""


@pytest.mark.parametrize(
    ("key", "of_others"),
    [
        ("mq:{MESH:SERVICE}:inst", "read"),
        *((f"meshq:MESH:{kind}:{{SERVICE}}:id", "") for kind in ("once", "req", "result", "spent")),
        *(
            (f"meshq:MESH:{kind}:meshq.SERVICE.on.paid.0123abcd}}", "")
            for kind in ("lead:{replay", "offset:{replay", "offset:{began:replay", "offset:{attempts")
        ),
    ],
)
def test_redis_key_is_writable_only_by_its_service_and_the_operator_of_its_mesh(key: str, of_others: str) -> None:
    key = key.replace("MESH", "shop-eu").replace("SERVICE", "orders-eu")
    for rules, access in (
        (service_rules("shop-eu", "orders-eu"), "write"),
        (service_rules("shop-eu", "orders"), of_others),
        (service_rules("shop", "orders-eu"), ""),
        (mesh_rules("shop-eu"), "write"),
        (mesh_rules("shop"), ""),
    ):
        assert redis_access(rules, key) == access, rules


def test_redis_rules_start_from_nothing_and_add_cluster_commands_only_for_a_cluster() -> None:
    for rules in (partial(service_rules, "shop", "orders"), partial(mesh_rules, "shop")):
        assert rules()[:3] == ("resetkeys", "resetchannels", "-@all")
        assert set(rules(cluster=True)) - set(rules()) == {"+cluster|slots", "+asking"}

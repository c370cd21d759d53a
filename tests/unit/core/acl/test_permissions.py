"""The generated permission expressions. tests/contract/broker/test_permissions.py checks them on real brokers."""

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial

import pytest

from meshq.core.acl.definitions import permission_definitions
from meshq.core.acl.permissions import build_permissions, mesh_acl_rules, service_acl_rules
from meshq.core.names import InvalidNameError
from meshq.core.protocol import declarations, topology
from meshq.core.protocol.declarations import (
    Topology,
    broadcast_topology,
    log_topology,
    reply_queue_topology,
    results_topology,
    service_topology,
)
from meshq.core.subscriptions.model import ExternalSource, SubscriptionMode
from tests.support.subscriptions import subscription_topology

FULL_TOPOLOGY = (
    service_topology("orders.v1", ordered=True)
    + results_topology("orders")
    + reply_queue_topology(
        "orders", "orders-7d9f-k3m2qa", "0f1e2d3c", [f"orders.v{major}.key.{2**52}" for major in (0, 1)]
    )
    + subscription_topology("orders", "paid", "payments.settled.v1")
    + subscription_topology("orders", "one", "payments.*.v1", SubscriptionMode.EXCLUSIVE)
    + subscription_topology("orders", "all", "#.v1")
    + subscription_topology("orders", "row", "payments.settled.v1", SubscriptionMode.ORDERED)
    + broadcast_topology("orders.v1", "cast", "payments.#.v1", "orders-1")
    + subscription_topology("orders", "again", "payments.settled.v1", SubscriptionMode.REPLAY)
    + declarations.subscription_topology(
        topology.version_queue(topology.subscription_queue("orders", "paid", "payments.settled.v1"), 2)
    )
)


def regex_matches(expression: str, text: str) -> bool:
    return re.search(expression, text) is not None


def find_forbidden(required: Topology, **limits: list[str]) -> list[str]:
    """Return the parts of the topology that a service's permissions do not let it declare."""
    granted = build_permissions("orders", **limits)  # type: ignore[arg-type]
    readable = {each.exchange: each.read for each in granted.topics}
    missing = [queue.name for queue in required.queues if not regex_matches(granted.configure, queue.name)]
    missing += [
        f"{binding.destination} to {binding.source}"
        for binding in required.bindings
        if not (
            regex_matches(granted.write, binding.destination)
            and regex_matches(granted.read, binding.source)
            and regex_matches(readable[binding.source], binding.key)
        )
    ]
    return missing


def test_service_permissions_cover_its_whole_topology() -> None:
    assert find_forbidden(FULL_TOPOLOGY) == []
    assert find_forbidden(log_topology("orders.placed.v1"), logged_events=["orders.placed"]) == []
    assert find_forbidden(log_topology("orders.placed.v1")) != []


@pytest.mark.parametrize(
    ("allowed", "pattern", "is_allowed"),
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
        ("#.#.settled", "a.settled", True),
        ("#.**", "a.settled", True),
    ],
)
def test_subscription_cannot_be_wider_than_allowed_pattern(allowed: str, pattern: str, is_allowed: bool) -> None:
    required = subscription_topology("orders", "x", f"{pattern}.v1")
    assert (find_forbidden(required, may_subscribe=[allowed]) == []) is is_allowed


def test_empty_allow_lists_permit_only_calls_to_self() -> None:
    granted = {t.exchange: t for t in build_permissions("orders", may_call=[], may_publish=[], may_subscribe=[]).topics}
    assert not regex_matches(granted[topology.CALLS_EXCHANGE].write, "billing.v1.call")
    assert regex_matches(granted[topology.CALLS_EXCHANGE].write, "orders.v1.call")
    assert not regex_matches(granted[topology.EVENTS_EXCHANGE].write, "a.v1.0")
    assert not regex_matches(granted[topology.EVENTS_EXCHANGE].read, "a.v1.*")


@pytest.mark.parametrize(
    "bad",
    [
        {"may_call": ["Billing"]},
        {"called_by": ["a|b"]},
        {"may_publish": ["a..b"]},
        {"may_subscribe": ["a.b|c"]},
        {"logged_events": ["("]},
        {"may_subscribe": [""]},
    ],
)
def test_invalid_name_in_permissions_is_rejected(bad: dict[str, list[str]]) -> None:
    with pytest.raises(InvalidNameError):
        build_permissions("orders", **bad)  # type: ignore[arg-type]
    with pytest.raises(InvalidNameError):
        build_permissions("log")


def test_sending_to_an_external_queue_needs_write_permission_only_on_default_exchange() -> None:
    found, usual = (
        build_permissions("orders", external_destinations=[ExternalSource("images")]),
        build_permissions("orders"),
    )
    assert re.search(found.write, "amq.default")
    assert not re.search(usual.write, "amq.default")
    assert not re.search(found.write, "images")
    assert found.topics == usual.topics


def test_permission_definitions_list_every_user_and_topic_exchange() -> None:
    both = [build_permissions("orders"), build_permissions("billing")]
    found = permission_definitions(both, "default")
    assert [each["user"] for each in found["permissions"]] == ["orders", "billing"]
    assert {each["exchange"] for each in found["topic_permissions"]} == {each.exchange for each in both[0].topics}


def test_event_log_owner_may_bind_to_the_event_but_not_publish_it() -> None:
    limits: dict[str, list[str]] = {"may_subscribe": [], "may_publish": [], "logged_events": ["orders.placed"]}
    assert find_forbidden(log_topology("orders.placed.v1"), **limits) == []
    assert find_forbidden(log_topology("orders.paid.v1"), **limits) != []
    granted = build_permissions("orders", may_publish=[], logged_events=["orders.placed"])
    events = {each.exchange: each for each in granted.topics}[topology.EVENTS_EXCHANGE]
    assert not regex_matches(events.write, "orders.placed.v1.0")


def test_permissions_for_external_resources_cover_only_the_listed_names_and_keys() -> None:
    granted = build_permissions(
        "orders",
        external_sources=[
            ExternalSource(queue="in.voices"),
            ExternalSource(stream="audit"),
            ExternalSource(exchange="shop", key="order.*"),
        ],
        external_destinations=[
            ExternalSource(exchange="bills", key="bill.*"),
            ExternalSource(exchange="mail", key="#"),
        ],
    )
    names = ["in.voices", "in-voices", "audit", "audit2", "my-audit", "shop", "bills", "mail", "amq.default"]
    assert [name for name in names if regex_matches(granted.read, name)] == ["in.voices", "audit", "shop"]
    assert [name for name in names if regex_matches(granted.write, name)] == ["bills", "mail"]
    assert [name for name in names if regex_matches(granted.configure, name)] == []

    keys = ["", "order.*", "order.x", "bill.paid", "bill.paid.eu"]
    allowed = {
        each.exchange: (
            [key for key in keys if regex_matches(each.write, key)],
            [key for key in keys if regex_matches(each.read, key)],
        )
        for each in granted.topics
        if each.exchange in names
    }
    assert allowed == {
        "shop": ([], ["order.*"]),
        "bills": (["bill.paid"], []),
        "mail": (keys, []),
    }


BITS, STARS = "0." * topology.DELAY_LEVELS, "*." * topology.DELAY_LEVELS


@pytest.mark.parametrize(
    ("exchange", "operation", "key"),
    [
        (topology.CALLS_EXCHANGE, "write", "billing.v1.work"),
        (topology.CALLS_EXCHANGE, "read", "orders.v1.key.3"),
        (topology.EVENTS_EXCHANGE, "write", "orders.placed.v1.0"),
        (topology.EVENTS_EXCHANGE, "read", "payments.settled.v1.*"),
        (topology.REPLIES_EXCHANGE, "write", "shop.shop-1.0f1e"),
        (topology.REPLIES_EXCHANGE, "read", "orders.orders-1.0f1e"),
        (topology.DEAD_LETTER_EXCHANGE, "write", "meshq.orders.v1.dead"),
        (topology.DEAD_LETTER_EXCHANGE, "read", "meshq.orders.v1.dead"),
        (topology.DELAY_EXCHANGE, "write", f"{BITS}meshq.billing.v1.work"),
        (topology.DELAY_EXCHANGE, "write", f"{BITS}event.orders.placed.v1.0"),
        (topology.RETURN_EXCHANGE, "read", f"{STARS}event.payments.settled.v1.*"),
    ],
)
def test_topic_permissions_match_exact_routing_key_but_not_similar_keys(
    exchange: str, operation: str, key: str
) -> None:
    granted = build_permissions(
        "orders",
        may_call=["billing"],
        called_by=["shop"],
        may_publish=["orders.placed"],
        may_subscribe=["payments.settled"],
    )
    expression = getattr({each.exchange: each for each in granted.topics}[exchange], operation)
    hyphenated = [f"{key[:index]}-{key[index + 1 :]}" for index, character in enumerate(key) if character == "."]
    variants = [key, f"x{key}", f"x.{key}", f"{key}.x", *hyphenated]
    assert [variant for variant in variants if regex_matches(expression, variant)] == [key]


@pytest.mark.parametrize("other", ["billing", "orders-archive", "orders_shop", "old-orders"])
def test_service_has_no_access_to_the_queues_and_routing_keys_of_another(other: str) -> None:
    granted = build_permissions("orders", may_call=[], called_by=[])
    expressions = [granted.configure, granted.write, granted.read]
    expressions += [each.write for each in granted.topics if each.exchange != topology.EVENTS_EXCHANGE]
    expressions += [each.read for each in granted.topics if each.exchange != topology.EVENTS_EXCHANGE]

    for template in (
        "meshq.{}.v1.work",
        "meshq.{}.v1.dead",
        "{}.v1.call",
        "{}.v1.work",
        "{}.results",
        BITS + "meshq.{}.v1.work",
        STARS + "meshq.{}.v1.work",
    ):
        assert any(regex_matches(expression, template.format("orders")) for expression in expressions)
        assert [expression for expression in expressions if regex_matches(expression, template.format(other))] == []


def redis_access(rules: Sequence[str], key: str) -> str:
    """Return the access to `key` that Redis ACL rules give outside of selectors: "write", "read" or ""."""
    for prefix, access in (("~", "write"), ("%R~", "read")):
        if any(rule.startswith(prefix) and fnmatchcase(key, rule.removeprefix(prefix)) for rule in rules):
            return access
    return ""


def list_selector_commands(rules: Sequence[str], key: str) -> set[str]:
    """Return the commands of the Redis ACL selectors that give any access to `key`."""
    selectors = [rule.strip("()").split() for rule in rules if rule.startswith("(")]
    return {rule for selector in selectors if redis_access(selector, key) for rule in selector if rule.startswith("+")}


@pytest.mark.parametrize(
    ("key", "other_service_access"),
    [
        ("mq:{MESH:SERVICE}:inst", "read"),
        *((f"meshq:MESH:{kind}:{{SERVICE}}:id", "") for kind in ("dedup", "callees", "rate", "signing", "checkpoint")),
        *((f"meshq:MESH:{kind}:{{quota}}:SERVICE:id", "") for kind in ("response", "usage")),
        *(
            (f"meshq:MESH:{kind}:{{{history}}}:id", "")
            for kind in ("job", "jobs")
            for history in ("SERVICE/billing", "billing/SERVICE")
        ),
        *(
            (f"meshq:MESH:{kind}:meshq.SERVICE.on.paid.0123abcd}}", "")
            for kind in ("leader:{replay", "offset:{replay", "offset:{started:replay", "offset:{attempts")
        ),
        *((f"meshq:MESH:{kind}:{{sweep:meshq.SERVICE.blobs}}", "") for kind in ("leader", "offset")),
    ],
)
def test_redis_key_is_writable_only_by_its_service_and_the_operator_of_its_mesh(
    key: str, other_service_access: str
) -> None:
    key = key.replace("MESH", "shop-eu").replace("SERVICE", "orders-eu")
    for rules, access in (
        (service_acl_rules("shop-eu", "orders-eu"), "write"),
        (service_acl_rules("shop-eu", "orders"), other_service_access),
        (service_acl_rules("shop", "orders-eu"), ""),
        (mesh_acl_rules("shop-eu"), "write"),
        (mesh_acl_rules("shop"), ""),
    ):
        assert redis_access(rules, key) == access, rules


@pytest.mark.parametrize(
    ("key", "commands"),
    [
        ("meshq:shop:response:{quota}:orders:id", {"+del"}),
        ("meshq:shop:cancelled:{orders}:parents", {"+fcall", "+sadd"}),
        ("meshq:shop:dedup:{orders}:id", set()),
        ("meshq:shop:job:{orders/checkout}:id", set()),
    ],
)
def test_redis_acl_selectors_only_evict_responses_and_add_cancellations_of_another_service(
    key: str, commands: set[str]
) -> None:
    assert list_selector_commands(service_acl_rules("shop", "billing"), key) == commands


def test_redis_acl_denies_by_default_and_allows_cluster_commands_only_in_cluster_mode() -> None:
    for rules in (partial(service_acl_rules, "shop", "orders"), partial(mesh_acl_rules, "shop")):
        assert rules()[:3] == ("resetkeys", "resetchannels", "-@all")
        assert set(rules(cluster=True)) - set(rules()) == {"+cluster|slots", "+asking"}

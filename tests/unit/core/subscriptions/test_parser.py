"""Subscriptions as values: how they are written, what they need on the broker, which events they admit."""

from datetime import UTC, datetime
from typing import Any

import pytest

from meshq.core.names import BadName, EventAddress, parse_event
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import EVENTS, RETURN, Binding, dead, subscription_queue
from meshq.core.subscriptions.model import Existing, Mode, Pattern, Subscription, admission, declarations
from meshq.core.subscriptions.parser import (
    name_of,
    parse,
    parse_list,
    parse_pattern,
    parse_short,
    parse_start,
)
from meshq.core.validation import BadMap

SETTLED = Subscription("settled", Pattern("payments.settled"), "/on/settled")


def faults(given: Any, name: str | None = None) -> list[tuple[str, str]]:
    with pytest.raises(BadMap) as bad:
        parse(given, name)
    return bad.value.faults


INVOICES = Subscription("invoices", Existing("invoices"), "/invoices/{type}")


# --- events ---------------------------------------------------------------------------------------------------------------


def test_an_event_address_without_a_major_means_the_first() -> None:
    assert parse_event("payments.settled") == EventAddress("payments.settled", 1)
    assert parse_event("payments.settled@12").topic == "payments.settled.v12"
    assert str(parse_event("a")) == "a@1"


@pytest.mark.parametrize("text", ["", "@1", "A", "a..b", "a@", "a@x", "a@01", "a@1@2", "a*", "x" * 121, "a b", "-a"])
def test_what_is_no_event_address(text: str) -> None:
    with pytest.raises(BadName):
        parse_event(text)


# --- reading --------------------------------------------------------------------------------------------------------------


def test_all_that_a_subscription_can_say() -> None:
    given = {
        "event": "payments.settled@2",
        "path": "/on/settled?x=1",
        "mode": "replay",
        "filter": {"ce-type": "paid", "X-Shop": "berlin", "x-count": 5, "x-last": True},
        "from": "2026-11-01T01:00:00+01:00",
    }
    narrowed = (("ce-type", "paid"), ("x-shop", "berlin"), ("x-count", "5"), ("x-last", "true"))
    wanted = Subscription(
        "audit", Pattern("payments.settled", 2), "/on/settled?x=1", Mode.REPLAY, narrowed, "2026-11-01T00:00:00Z"
    )
    assert parse(given, "audit") == wanted
    assert parse(wanted.as_json()) == wanted


def test_what_is_left_out_has_its_default() -> None:
    assert parse({"event": "payments.settled", "path": "/on/settled"}, "settled") == SETTLED
    assert (
        parse({"event": "payments.settled", "path": "/on/settled", "mode": None, "filter": None}, "settled") == SETTLED
    )
    assert parse({"event": "a.b", "path": "/x", "mode": "replay"}).start == "first"


def test_a_name_is_made_of_the_events_where_there_is_none() -> None:
    assert parse({"event": "payments.settled", "path": "/x"}).name == "payments-settled-v1"
    assert parse({"events": "payments.*@2", "path": "/x"}).name == "payments-any-v2"
    assert parse({"events": "payments.**", "path": "/x"}).name == parse({"events": "payments.#", "path": "/x"}).name
    long = [name_of(Pattern(f"{'x' * 100}.{last}")) for last in "ab"]
    assert len(set(long)) == 2
    assert all(len(name) <= 63 for name in long)


@pytest.mark.parametrize(
    ("given", "found"),
    [
        ([], [("", "give a map such as {event: payments.settled@1, path: /on/settled}")]),
        ({}, [("event", "is required"), ("path", "is required")]),
        ({"event": "a", "events": "b", "path": "/x"}, [("events", "give event or events, not both")]),
        ({"event": "a", "path": "/x", "pth": 1}, [("pth", "no such key; did you mean path?")]),
        (
            {"event": "a", "path": "/x", "from": "first"},
            [("from", "needs mode: replay")],
        ),
        (
            {"events": "a.*", "path": "/x", "mode": "replay"},
            [("events", "replay reads the log of one event: give its name without wildcards")],
        ),
        ({"event": "a.*", "path": "/x"}, [("event", "'a.*' is a pattern: give it as events")]),
        ({"event": 5, "path": "/x"}, [("event", "give an event such as payments.settled@1")]),
        ({"events": 5, "path": "/x"}, [("events", "give a pattern such as payments.*")]),
    ],
)
def test_what_is_wrong_is_said_with_its_key(given: Any, found: list[tuple[str, str]]) -> None:
    assert faults(given) == found


@pytest.mark.parametrize(
    ("key", "value", "says"),
    [
        ("path", "on/settled", "is not a path such as /on/settled"),
        ("path", "/a b", "is not a path"),
        ("path", "/a#b", "is not a path"),
        ("path", "/" + "x" * 2000, "is not a path"),
        ("mode", "any", "'any' is not a mode; choose from shared, broadcast, ordered, exclusive, replay"),
        ("mode", ["shared"], "is not a mode"),
        ("filter", ["a"], "give at most 20 header names"),
        ("filter", {f"x-{n}": "" for n in range(21)}, "give at most 20 header names"),
        ("filter", {"a b": "c"}, "'a b' is not the name of a header"),
        ("filter", {"Meshq-Caller": "x"}, "meshq-caller is not a header of the event"),
        ("filter", {"A": "x", "a": "y"}, "a is named twice"),
        ("filter", {"a": ["x"]}, "a: give the value as text"),
        ("filter", {"a": "x\ny"}, "a: give the value as text"),
        ("name", "A", "'A' is not a name"),
        ("name", "a.b", "'a.b' is not a name"),
        ("name", "x" * 64, "is not a name"),
        ("event", "A", "is not an event name"),
        ("method", "PUT", "an event always comes as a POST"),
    ],
)
def test_each_key_has_its_rule(key: str, value: Any, says: str) -> None:
    ((where, message),) = faults({"name": "n", "event": "a", "path": "/x"} | {key: value})
    assert where == key
    assert says in message


def test_the_address_has_the_last_word_on_the_name() -> None:
    assert parse({"name": "a", "event": "x", "path": "/x"}, "a").name == "a"
    assert faults({"name": "b", "event": "x", "path": "/x"}, "a") == [
        ("name", "the name is 'b' here and 'a' in the address")
    ]


@pytest.mark.parametrize(
    ("value", "start"),
    [
        ("first", "first"),
        ("next", "next"),
        (0, 0),
        (2**40, 2**40),
        ("2026-11-01T00:00:00Z", "2026-11-01T00:00:00Z"),
        ("2026-11-01t02:30:00.25+02:30", "2026-11-01T00:00:00.250000Z"),
        (datetime(2026, 11, 1, tzinfo=UTC), "2026-11-01T00:00:00Z"),
    ],
)
def test_where_a_replay_begins(value: Any, start: int | str) -> None:
    assert parse_start(value) == start


@pytest.mark.parametrize(
    "value", ["last", "5", -1, True, 1.5, 2**63, "2026-11-01", "2026-13-01T00:00:00Z", datetime(2026, 1, 1)]
)
def test_what_is_no_place_in_a_log(value: Any) -> None:
    with pytest.raises(ValueError, match="2026-11-01T00:00:00Z"):
        parse_start(value)


# --- the short form -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("settled:payments.settled@1=/on/settled", SETTLED),
        ("settled:payments.settled=/on/settled:shared", SETTLED),
        (" s : a.b@3 = /x : ordered ", Subscription("s", Pattern("a.b", 3), "/x", Mode.ORDERED)),
        ("s:a=/x:8/y", Subscription("s", Pattern("a"), "/x:8/y")),
        ("s:a=/x?y=z", Subscription("s", Pattern("a"), "/x?y=z")),
        ("s:a.**=/x", Subscription("s", Pattern("a.**"), "/x")),
    ],
)
def test_the_short_form(text: str, found: Subscription) -> None:
    assert parse_short(text) == found


@pytest.mark.parametrize(
    "text", ["", "a", "a=b", "a:b", ":b=/x", "a:=/x", "a:b=", "a:b=x", "a:b=/x:any", "a:b.*=/x:replay"]
)
def test_what_is_not_of_the_short_form(text: str) -> None:
    with pytest.raises(BadMap):
        parse_short(text)


def test_a_list_tells_every_fault() -> None:
    assert parse_list("") == ()
    assert parse_list("s:a=/x, t:b=/y") == (
        Subscription("s", Pattern("a"), "/x"),
        Subscription("t", Pattern("b"), "/y"),
    )
    assert parse_list([SETTLED.as_json(), "s:a=/x", {"event": "b", "path": "/y"}])[0] == SETTLED
    with pytest.raises(
        ValueError, match=r"'a': is not of the form.*entry 2: event: is required; 2 subscriptions are called 's'"
    ):
        parse_list(["a", {"path": "/x"}, "s:a=/x", "s:b=/y"])
    with pytest.raises(ValueError, match="give a list"):
        parse_list(5)


# --- on the broker --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "binding", "wild"),
    [
        ("payments.settled", "payments.settled.v1", False),
        ("payments.*", "payments.*.v1", True),
        ("payments.*.done@2", "payments.*.done.v2", True),
        ("payments.**", "payments.#.v1", True),
        ("payments.#@3", "payments.#.v3", True),
        ("*", "*.v1", True),
    ],
)
def test_a_pattern_as_the_broker_takes_it(text: str, binding: str, wild: bool) -> None:
    pattern = parse_pattern(text)
    assert (pattern.binding, pattern.wild) == (binding, wild)


@pytest.mark.parametrize("text", ["", "a.*b", "a.***", "a..b", "A.*", "*@", "*@v1", ".".join("a" * 61)])
def test_what_is_no_pattern(text: str) -> None:
    with pytest.raises(BadName):
        parse_pattern(text)


QUEUE = subscription_queue("shop", "settled", "payments.*.v1")


def declared(mode: Mode) -> tuple[list[str], list[str], set[str]]:
    """Its durable queues, the queues that it declares, its keys on the exchange of events."""
    subscription = Subscription("settled", Pattern("payments.*"), "/x", mode)
    topology = declarations(subscription, "shop", 2, "shop-a")
    assert {b.source for b in topology.bindings} <= {EVENTS, RETURN}
    assert not set(topology.queues) & set(dead("shop.v2").queues), "the dead letters are not its own"
    keys = {b.key for b in topology.bindings if b.source == EVENTS}
    return subscription.declared_by(2).queues("shop"), [queue.name for queue in topology.queues], keys


@pytest.mark.parametrize("mode", [Mode.SHARED, Mode.EXCLUSIVE])
def test_one_queue_for_all_instances(mode: Mode) -> None:
    assert declared(mode) == ([QUEUE], [QUEUE], {"payments.*.v1.*"})


def test_ordered_has_a_queue_for_each_partition() -> None:
    durable, queues, keys = declared(Mode.ORDERED)
    assert durable == queues == [f"{QUEUE}.k{p}" for p in range(8)]
    assert keys == {f"payments.*.v1.{p}" for p in range(8)}


def test_broadcast_has_a_queue_for_each_instance() -> None:
    durable, queues, keys = declared(Mode.BROADCAST)
    assert (durable, queues) == ([], ["meshq.shop.v2.on.settled.shop-a"])
    assert keys == {"payments.*.v1.*"}


def test_the_queue_of_a_replay_is_filled_by_hand() -> None:
    assert declared(Mode.REPLAY) == ([QUEUE], [QUEUE], set())


# --- filters --------------------------------------------------------------------------------------------------------------


def admitted(filter: dict[str, str], *headers: tuple[bytes, bytes]) -> bool:
    subscription = parse({"event": "a", "path": "/x", "filter": filter})
    admits = admission(subscription)
    assert admits is not None
    return admits(Request("m1", "POST", b"/", list(headers), None, "payments"))


def test_without_a_filter_everything_is_wanted() -> None:
    assert admission(SETTLED) is None
    assert admission(parse({"event": "a", "path": "/x", "filter": {}})) is None


def test_all_of_a_filter_must_hold() -> None:
    both = {"CE-Type": "paid", "x-shop": "berlin"}
    assert admitted(both, (b"X-Shop", b"berlin"), (b"ce-type", b"paid"), (b"Other", b"1"))
    assert not admitted(both, (b"x-shop", b"berlin"))
    assert not admitted(both, (b"x-shop", b"Berlin"), (b"ce-type", b"paid"))
    assert admitted({"x-shop": "berlin"}, (b"x-shop", b"paris"), (b"x-shop", b"berlin")), "one of several will do"
    assert not admitted(both, (b"x-shop", b"berlin"), (b"x-shop", b"berlin"))


def test_an_attribute_is_compared_by_what_it_says() -> None:
    assert admitted({"ce-subject": "Straße 7"}, (b"ce-subject", b"Stra%C3%9Fe%207"))
    assert admitted({"ce-subject": "Straße 7"}, (b"ce-subject", "Straße 7".encode()))
    assert not admitted({"x-subject": "a b"}, (b"x-subject", b"a%20b")), "only attributes of CloudEvents are encoded"


# --- queues and exchanges of others ---------------------------------------------------------------------------------------


def test_a_queue_or_an_exchange_can_stand_in_place_of_an_event() -> None:
    assert parse({"from": {"queue": "invoices"}, "path": "/invoices/{type}"}) == INVOICES
    given = {"name": "orders", "from": {"exchange": "shop"}, "path": "/{key:2}", "mode": "ordered"}
    orders = Subscription("orders", Existing(exchange="shop", key="#"), "/{key:2}", Mode.ORDERED)
    assert parse(given) == orders
    audit = parse({"from": {"stream": "audit", "offset": 7}, "path": "/x"})
    assert audit == Subscription("audit", Existing(stream="audit"), "/x", Mode.REPLAY, start=7)
    put = parse({"from": {"queue": "stock"}, "path": "/stock/{type}", "method": "PUT"})
    assert put == Subscription("stock", Existing("stock"), "/stock/{type}", method="PUT")
    one_way = parse({"from": {"queue": "a"}, "path": "/{header:kind}", "answers": False})
    assert one_way == Subscription("a", Existing("a"), "/{header:kind}", answers=False)
    tasks = parse({"from": {"queue": "b"}, "path": "/{header:task}", "celery": True})
    assert tasks == Subscription("b", Existing("b"), "/{header:task}", celery=True)
    buried = parse({"from": {"queue": "c"}, "path": "/c", "deadLetters": {"exchange": "dead"}})
    assert buried == Subscription("c", Existing("c"), "/c", dead_letters=Existing(exchange="dead"))
    every = [INVOICES, orders, audit, put, one_way, tasks, buried]
    assert [parse(each.as_json()) for each in every] == every


def test_its_name_follows_from_theirs() -> None:
    others = [{"queue": "In.Voices"}, {"queue": "in-voices-"}, {"exchange": "shop", "key": "a.*"}, {"queue": "ü" * 100}]
    names = [parse({"from": each, "path": "/x"}).name for each in others]
    assert [name[:-9] for name in names] == ["in-voices", "in-voices", "shop-a", "from"]
    assert len(set(names)) == 4


@pytest.mark.parametrize(
    ("given", "where", "says"),
    [
        ({"from": {}}, "from", "give one of a queue, an exchange and a stream"),
        ({"from": {"queue": "a", "exchange": "b"}}, "from", "give one of a queue, an exchange and a stream"),
        ({"from": {"queue": "a", "key": "b"}}, "from", "give one of a queue, an exchange and a stream"),
        ({"from": {"queue": 7}}, "from", "names have 1 to 255 bytes"),
        ({"from": {"queue": "x" * 256}}, "from", "names have 1 to 255 bytes"),
        ({"from": {"stream": "a", "offset": "x"}}, "from", "'x' is not a place in a log"),
        ({"from": {"stream": "a"}, "mode": "shared"}, "mode", "a stream is replayed"),
        ({"from": {"queue": "meshq.orders.v1.work"}}, "from", "belongs to the mesh"),
        ({"event": "payments.settled"}, "from", "leave the event out"),
        ({"mode": "broadcast"}, "mode", "are shared or ordered"),
        ({"filter": {"a": "b"}}, "filter", "would be lost"),
        ({"method": "post"}, "method", "choose from POST, PUT"),
        ({"path": "/{kind}"}, "path", "{kind} is not a part of a message: choose from {key}"),
        ({"path": "/{key:0}"}, "path", "is not a part of a message"),
        ({"path": "/{header:a,b}"}, "path", "is not a part of a message"),
        ({"path": "/{key"}, "path", "a brace has no partner"),
        ({"unwrap": {"body": "message"}}, "unwrap", "no such key; choose from"),
        ({"from": {"stream": "a"}, "celery": True}, "from", "cannot be read from a stream"),
        ({"answers": "no"}, "answers", "give true or false"),
        ({"deadLetters": "dead"}, "deadLetters", "give {exchange: dead}"),
        ({"deadLetters": {"queue": "meshq.lost"}}, "deadLetters", "belongs to the mesh"),
        ({"deadLetters": {"queue": "invoices"}}, "deadLetters", "again and again"),
        ({"from": {"exchange": "shop"}, "deadLetters": {"exchange": "shop"}}, "deadLetters", "again and again"),
        ({"from": {"stream": "audit"}, "deadLetters": {"queue": "audit"}}, "deadLetters", "again and again"),
        ({"deadLetters": {"queue": "dead"}, "celery": True}, "deadLetters", "not supported for Celery tasks"),
    ],
)
def test_what_is_wrong_with_a_queue_of_others(given: Any, where: str, says: str) -> None:
    ((found, message),) = faults({"from": {"queue": "invoices"}, "path": "/x"} | given)
    assert found == where
    assert says in message


def test_two_subscriptions_cannot_take_from_one_queue() -> None:
    with pytest.raises(ValueError, match="2 subscriptions take messages of the queue 'invoices'"):
        parse_list([{"name": name, "from": {"queue": "invoices"}, "path": "/x"} for name in "ab"])


def test_nothing_of_others_is_declared_and_retries_have_a_queue_of_their_own() -> None:
    own = subscription_queue("orders", "invoices", "queue invoices")
    wanted = declarations(INVOICES, "orders", 1)
    assert [queue.name for queue in wanted.queues] == INVOICES.declared_by(1).queues("orders") == [own]
    assert {binding.source for binding in wanted.bindings} == {RETURN}
    bound = declarations(parse({"from": {"exchange": "shop"}, "path": "/x"}, "invoices"), "orders", 1)
    assert Binding("shop", bound.queues[0].name, "#") in bound.bindings
    assert bound.exchanges == ()

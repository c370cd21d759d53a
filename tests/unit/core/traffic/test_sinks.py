"""Events and calls to clients without meshq: how they are set up, and what such a client gets."""

from typing import Any

import pytest

from meshq.core.errors import Refused
from meshq.core.interop.amqp_mapping import KeyTemplate
from meshq.core.names import EventAddress
from meshq.core.protocol.cloudevents import EncodedEvent
from meshq.core.protocol.message import NativeMessage, Request
from meshq.core.subscriptions.model import Existing
from meshq.core.traffic.sinks import (
    PlainMessage,
    Sink,
    Worker,
    as_dead_letter,
    as_plain,
    as_question,
    parse_sinks,
    parse_workers,
)
from tests.support.amqp_fields import sized, with_headers

PLACED = Sink(EventAddress("orders.placed"), "shop", KeyTemplate("order.{type}"))
TO = {"exchange": "shop", "key": "order.{type}"}
NOW_MS = 1_700_000_000_123


def event(*more: tuple[bytes, bytes]) -> EncodedEvent:
    own = [(b"ce-id", b"A-1"), (b"ce-type", b"placed"), (b"ce-subject", b"Stra%C3%9Fe%207")]
    return EncodedEvent([(b"Host", b"localhost"), (b"Content-Type", b"text/plain"), *more, *own], b"7", "")


def sent(*more: tuple[bytes, bytes], sink: Sink = PLACED) -> PlainMessage:
    return as_plain(event(*more), sink, "orders", NOW_MS)


# --- the setting ------------------------------------------------------------------------------------------------------------


def test_a_list_in_yaml_or_the_same_as_json() -> None:
    assert parse_sinks([{"event": "orders.placed", "to": TO}]) == (PLACED,)
    shortest = parse_sinks('[{"event": "orders.placed@2", "to": {"exchange": "shop"}, "cloudEvents": true}]')
    assert shortest == (Sink(EventAddress("orders.placed", 2), "shop", KeyTemplate("{type}"), True),)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ("shop", "it is not JSON"),
        ("5", "give a list such as"),
        ([5], "entry 1: give a map such as"),
        ([{}], "entry 1: event: is required; to: is required"),
        ([{"event": "A", "to": TO}], "is not an event name"),
        ([{"event": 5, "to": TO}], "give an event such as orders.placed"),
        ([{"event": "a", "to": {"stream": "b"}}], "to: give {queue: orders}, or an exchange and a key"),
        ([{"event": "a", "to": {"exchange": ""}}], "have 1 to 255 bytes"),
        ([{"event": "a", "to": {"exchange": "meshq.events"}}], "meshq.events belongs to the mesh"),
        ([{"event": "a", "to": TO | {"key": "{key}"}}], "{key} is not a part of a message: choose from {type}"),
        ([{"event": "a", "to": TO | {"key": "{type"}}], "a brace has no partner"),
        ([{"event": "a", "to": TO, "cloudEvents": 1}], "cloudEvents: give true or false"),
        ([{"event": "a", "to": TO, "wrap": {"body": "{body}"}}], "wrap: no such key; choose from"),
        ([{"event": "a", "to": TO}] * 2, "a@1 goes to 2 places: name one"),
    ],
)
def test_what_is_wrong_is_said(given: Any, says: str) -> None:
    with pytest.raises(ValueError) as bad:  # noqa: PT011 - the text is looked at below
        parse_sinks(given)
    assert says in str(bad.value)


def test_a_worker_has_a_queue_or_an_exchange() -> None:
    given = [{"service": "thumbnails", "to": {"queue": "images"}}, {"service": "mail", "to": {"exchange": "shop"}}]
    images, mail = Worker("thumbnails", "", KeyTemplate("images")), Worker("mail", "shop", KeyTemplate("{type}"))
    assert parse_workers(given) == (images, mail)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"service": "Mail", "to": {"queue": "mail"}}, "service: 'Mail' is not a service name"),
        ({"service": "mail", "to": {"queue": ""}}, "to: a queue has a name of 1 to 255 bytes"),
        ({"service": "mail", "to": {"queue": "meshq.mail.v1.work"}}, "belongs to the mesh"),
        ({"to": {"stream": "mail"}}, "to: give {queue: orders}, or an exchange and a key"),
        ({"service": "mail"}, "to: is required"),
    ],
)
def test_what_is_wrong_with_a_worker_is_said(given: Any, says: str) -> None:
    with pytest.raises(ValueError) as bad:  # noqa: PT011 - the text is looked at below
        parse_workers([given])
    assert says in str(bad.value)


# --- the message ------------------------------------------------------------------------------------------------------------


def test_its_properties_are_filled_and_its_headers_are_those_of_the_app() -> None:
    of_the_request = (
        (b"User-Agent", b"curl"),
        (b"Authorization", b"Bearer x"),
        (b"X-Api-Key", b"k"),
        (b"Amqp-Header-Cookie", b"c"),
    )
    assert sent((b"X-Tenant", b"berlin"), *of_the_request) == (
        "order.placed",
        {
            "content_type": "text/plain",
            "message_id": "A-1",
            "type": "placed",
            "app_id": "orders",
            "timestamp": NOW_MS // 1000,
            "delivery_mode": 2,
            "headers": {"X-Tenant": "berlin"},
        },
        b"7",
    )


def test_an_app_may_choose_each_property() -> None:
    key, told, _ = sent((b"Amqp-Type", b"due"), (b"Amqp-Message-Id", b"m-7"), (b"Amqp-Correlation-Id", b"c%01"))
    assert (key, told["type"], told["message_id"], told["correlation_id"]) == ("order.due", "due", "m-7", b"c\x01")


def test_the_attributes_go_along_where_one_wishes_so() -> None:
    _, told, _ = sent(sink=PLACED._replace(cloudevents=True))
    assert told["headers"] == {
        "cloudEvents:id": "A-1",
        "cloudEvents:type": "placed",
        "cloudEvents:subject": "Straße 7",
    }


def test_an_event_without_what_the_key_needs_is_refused() -> None:
    by_tenant = PLACED._replace(key=KeyTemplate("{header:X-Tenant}.{type}"))
    assert sent((b"x-tenant", b"berlin"), sink=by_tenant).key == "berlin.placed"
    with pytest.raises(Refused, match="goes to the exchange shop: the message has no header X-Tenant"):
        sent(sink=by_tenant)
    with pytest.raises(Refused, match="more than 255 bytes"):
        sent((b"x-tenant", b"x" * 250), sink=by_tenant)


def test_its_fields_are_bounded() -> None:
    with pytest.raises(Refused, match="at most 65536 bytes"):
        sent((b"X-Large", bytes(70_000)))
    text = b"\xe9" * 30_000  # in Latin-1, which would be three times as long with the usual replacements
    _, told, _ = sent((b"X-Latin", text), (b"ce-latin", text), sink=PLACED._replace(cloudevents=True))
    assert [len(told["headers"][name].encode()) for name in ("X-Latin", "cloudEvents:latin")] == [30_000, 30_000]


MAIL = Worker("mail", "shop", KeyTemplate("mail.{type}"))


def test_the_path_of_a_call_says_what_the_worker_has_to_do() -> None:
    key, told = as_question([(b"ce-id", b"7"), (b"Accept", b"*/*")], b"/send?to=all", MAIL, "orders", NOW_MS)
    assert (key, told["type"], told["app_id"], told["headers"]) == (
        "mail.send?to=all",
        "send?to=all",
        "orders",
        {"ce-id": "7"},
    )
    with pytest.raises(Refused, match="the message has no type"):
        as_question([], b"/", MAIL, "orders", NOW_MS)
    with pytest.raises(Refused, match="at most 255 bytes"):
        as_question([], b"/" + bytes(256), MAIL, "orders", NOW_MS)


@pytest.mark.parametrize(
    ("key", "properties"),
    [(b"k" * 256, bytes(2)), (b"k", with_headers({b"x": sized(b"S", bytes(131_000))})), (b"k", b"\x80\x00")],
    ids=["long key", "more than a frame", "malformed"],
)
def test_message_that_would_break_the_connection_is_no_external_dead_letter(key: bytes, properties: bytes) -> None:
    forged = Request("m1", "POST", b"/", [(b"Amqp-Routing-Key", key)], b"7", "", native=NativeMessage("", properties))
    assert as_dead_letter(forged, Existing(exchange="dead"), "rejected", "", 422, 1) is None

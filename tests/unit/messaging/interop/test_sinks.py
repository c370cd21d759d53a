"""Events and calls to external AMQP clients: their configuration, and the resulting native messages."""

from typing import Any

import pytest

from meshq.core.errors import ProblemError
from meshq.core.names import EventAddress
from meshq.core.protocol.cloudevents import EncodedEvent
from meshq.core.protocol.message import NativeMessage, Request
from meshq.core.subscriptions.model import ExternalSource
from meshq.core.traffic.sinks import (
    EventSink,
    ExternalWorker,
    parse_sinks,
    parse_workers,
)
from meshq.messaging.interop.dead_letters import to_native_dead_letter
from meshq.messaging.interop.publications import NativeEvent, to_native_event, to_native_request
from tests.support.amqp_fields import encode_header_properties, length_prefixed

PLACED = EventSink(EventAddress("orders.placed"), "shop", "order.{type}")
TO = {"exchange": "shop", "key": "order.{type}"}
NOW_MS = 1_700_000_000_123


def make_event(*more: tuple[bytes, bytes]) -> EncodedEvent:
    own = [(b"ce-id", b"A-1"), (b"ce-type", b"placed"), (b"ce-subject", b"Stra%C3%9Fe%207")]
    return EncodedEvent([(b"Host", b"localhost"), (b"Content-Type", b"text/plain"), *more, *own], b"7", "")


def convert_event(*more: tuple[bytes, bytes], sink: EventSink = PLACED) -> NativeEvent:
    return to_native_event(make_event(*more), sink, "orders", NOW_MS)


# --- the setting ------------------------------------------------------------------------------------------------------------


def test_sinks_are_parsed_from_list_or_json() -> None:
    assert parse_sinks([{"event": "orders.placed", "to": TO}]) == (PLACED,)
    shortest = parse_sinks('[{"event": "orders.placed@2", "to": {"exchange": "shop"}, "cloudEvents": true}]')
    assert shortest == (EventSink(EventAddress("orders.placed", 2), "shop", "{type}", True),)


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        ("shop", "the value is not JSON"),
        ("5", "expected a list such as"),
        ([5], "entry 1: expected a map such as"),
        ([{}], "entry 1: event: is required; to: is required"),
        ([{"event": "A", "to": TO}], "is not an event name"),
        ([{"event": 5, "to": TO}], "expected an event such as orders.placed"),
        ([{"event": "a", "to": {"stream": "b"}}], "to: expected {queue: orders}, or an exchange and a key"),
        ([{"event": "a", "to": {"exchange": ""}}], "have 1 to 255 bytes"),
        ([{"event": "a", "to": {"exchange": "meshq.events"}}], "meshq.events belongs to the mesh"),
        ([{"event": "a", "to": TO | {"key": "{key}"}}], "{key} is not a known placeholder: choose from {type}"),
        ([{"event": "a", "to": TO | {"key": "{type"}}], "unmatched brace"),
        ([{"event": "a", "to": TO, "cloudEvents": 1}], "cloudEvents: must be true or false"),
        ([{"event": "a", "to": TO, "wrap": {"body": "{body}"}}], "wrap: no such key; choose from"),
        ([{"event": "a", "to": TO}] * 2, "a@1 has 2 destinations: keep only one"),
    ],
)
def test_invalid_sink_is_rejected_with_reason(raw: Any, message: str) -> None:
    with pytest.raises(ValueError) as bad:  # noqa: PT011 - the message is checked below
        parse_sinks(raw)
    assert message in str(bad.value)


def test_external_worker_setting_accepts_a_queue_or_an_exchange() -> None:
    raw = [{"service": "thumbnails", "to": {"queue": "images"}}, {"service": "mail", "to": {"exchange": "shop"}}]
    images, mail = (
        ExternalWorker("thumbnails", "", "images"),
        ExternalWorker("mail", "shop", "{type}"),
    )
    assert parse_workers(raw) == (images, mail)


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        ({"service": "Mail", "to": {"queue": "mail"}}, "service: 'Mail' is not a service name"),
        ({"service": "mail", "to": {"queue": ""}}, "to: a queue name must have 1 to 255 bytes"),
        ({"service": "mail", "to": {"queue": "meshq.mail.v1.work"}}, "belongs to the mesh"),
        ({"to": {"stream": "mail"}}, "to: expected {queue: orders}, or an exchange and a key"),
        ({"service": "mail"}, "to: is required"),
    ],
)
def test_invalid_external_worker_setting_is_rejected_with_reason(raw: Any, message: str) -> None:
    with pytest.raises(ValueError) as bad:  # noqa: PT011 - the message is checked below
        parse_workers([raw])
    assert message in str(bad.value)


# --- the message ------------------------------------------------------------------------------------------------------------


def test_native_event_has_default_properties_and_omits_credentials() -> None:
    of_the_request = (
        (b"User-Agent", b"curl"),
        (b"Authorization", b"Bearer x"),
        (b"X-Api-Key", b"k"),
        (b"Amqp-Header-Cookie", b"c"),
    )
    assert convert_event((b"X-Tenant", b"berlin"), *of_the_request) == (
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


def test_amqp_prefixed_http_headers_override_default_message_properties() -> None:
    key, properties, _ = convert_event(
        (b"Amqp-Type", b"due"), (b"Amqp-Message-Id", b"m-7"), (b"Amqp-Correlation-Id", b"c%01")
    )
    assert (key, properties["type"], properties["message_id"], properties["correlation_id"]) == (
        "order.due",
        "due",
        "m-7",
        b"c\x01",
    )


def test_cloudevents_option_adds_attributes_to_headers() -> None:
    _, properties, _ = convert_event(sink=PLACED._replace(cloudevents=True))
    assert properties["headers"] == {
        "cloudEvents:id": "A-1",
        "cloudEvents:type": "placed",
        "cloudEvents:subject": "Straße 7",
    }


def test_event_is_rejected_if_routing_key_template_cannot_be_rendered() -> None:
    by_tenant = PLACED._replace(key="{header:X-Tenant}.{type}")
    assert convert_event((b"x-tenant", b"berlin"), sink=by_tenant).routing_key == "berlin.placed"
    with pytest.raises(ProblemError, match="to the exchange shop: the message has no header X-Tenant"):
        convert_event(sink=by_tenant)
    with pytest.raises(ProblemError, match="more than 255 bytes"):
        convert_event((b"x-tenant", b"x" * 250), sink=by_tenant)


def test_native_event_headers_are_size_limited() -> None:
    with pytest.raises(ProblemError, match="at most 65536 bytes"):
        convert_event((b"X-Large", bytes(70_000)))
    text = b"\xe9" * 30_000  # Latin-1; replacing each byte with U+FFFD would triple the size
    _, properties, _ = convert_event((b"X-Latin", text), (b"ce-latin", text), sink=PLACED._replace(cloudevents=True))
    assert [len(properties["headers"][name].encode()) for name in ("X-Latin", "cloudEvents:latin")] == [30_000, 30_000]


MAIL = ExternalWorker("mail", "shop", "mail.{type}")


def test_call_path_becomes_the_amqp_message_type_for_an_external_worker() -> None:
    key, properties = to_native_request(
        [(b"ce-id", b"7"), (b"Accept", b"*/*")], b"/send?to=all", MAIL, "orders", NOW_MS
    )
    assert (key, properties["type"], properties["app_id"], properties["headers"]) == (
        "mail.send?to=all",
        "send?to=all",
        "orders",
        {"ce-id": "7"},
    )
    with pytest.raises(ProblemError, match="the message has no type"):
        to_native_request([], b"/", MAIL, "orders", NOW_MS)
    with pytest.raises(ProblemError, match="limited to 255 bytes"):
        to_native_request([], b"/" + bytes(256), MAIL, "orders", NOW_MS)


@pytest.mark.parametrize(
    ("key", "properties"),
    [
        (b"k" * 256, bytes(2)),
        (b"k", encode_header_properties({b"x": length_prefixed(b"S", bytes(131_000))})),
        (b"k", b"\x80\x00"),
    ],
    ids=["long key", "more than a frame", "malformed"],
)
def test_message_invalid_for_amqp_is_not_sent_to_the_external_dead_letter_exchange(
    key: bytes, properties: bytes
) -> None:
    forged = Request(
        id="m1",
        method="POST",
        target=b"/",
        headers=[(b"Amqp-Routing-Key", key)],
        body=b"7",
        native=NativeMessage(queue="", properties=properties),
    )
    assert to_native_dead_letter(forged, ExternalSource(exchange="dead"), "rejected", "", 422, 1) is None

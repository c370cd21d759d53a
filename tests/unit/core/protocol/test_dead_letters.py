"""Parsing dead letters: their contents, reason and topic."""

from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.message import Response
from meshq.core.protocol.message_codec import CONTENT_TYPE, encode
from meshq.core.protocol.topology import (
    delayed_event_topic,
    parse_delay_destination,
    parse_partition,
    parse_results_service,
)
from tests.support.dead_letters import (
    DEAD_LETTER_QUEUE,
    DEAD_LETTERED_AT,
    DEAD_LETTERED_AT_MS,
    REQUEST,
    WORK_QUEUE,
    make_dead_letter,
    make_entry,
)


def x_death_entry(queue: str, reason: str, key: str = "orders.v2.work") -> dict[str, Any]:
    return {
        "queue": queue,
        "reason": reason,
        "time": DEAD_LETTERED_AT,
        "routing-keys": [key],
        "count": 1,
        "exchange": "meshq.calls",
    }


def test_sidecar_dead_letter_record_is_parsed() -> None:
    entry = make_entry(encode(make_dead_letter()))
    assert entry.records == (REQUEST,)
    assert entry.request == REQUEST
    assert entry == DeadLetterEntry(
        REQUEST.id, "orders.v2", "attempts", "the app answered 500", DEAD_LETTERED_AT_MS, WORK_QUEUE, DEAD_LETTER_QUEUE, encode(REQUEST),
        (REQUEST,), 500, b"oh", 5, "orders/2.1.0/host-a", "shop", "shop.results",
    )  # fmt: skip
    assert entry.instance == "host-a"


def test_dead_letter_topic_comes_from_its_dead_letter_queue() -> None:
    """The record may name another topic: a spooled message that the broker rejects is stored with its sender."""
    assert make_entry(encode(make_dead_letter(queue="meshq.billing.v1.work"))).topic == "orders.v2"


@pytest.mark.parametrize(
    ("key", "queue"),
    [
        (topology.work_routing_key("billing.v1"), "meshq.billing.v1.work"),
        (topology.partition_routing_key("billing.v1", 3), "meshq.billing.v1.key.3"),
        (topology.results_routing_key("billing"), "meshq.billing.results"),
        (topology.event_routing_key("payments.settled.v1", 3), "event.payments.settled.v1.3"),
        (topology.delay_routing_key(5, "meshq.billing.v1.work"), "meshq.billing.v1.work"),
        (topology.delay_routing_key(5, "event.payments.settled.v1.3"), "event.payments.settled.v1.3"),
    ],
)
def test_dead_letter_for_a_failed_publish_names_the_intended_destination(key: str, queue: str) -> None:
    entry = make_entry(encode(replace(make_dead_letter(queue=key), reason=dead_letters.UNSENDABLE)))
    assert (entry.topic, entry.queue) == ("orders.v2", queue)


def test_undecodable_dead_letter_keeps_body_and_gets_unique_id() -> None:
    first = make_entry(encode(make_dead_letter(b"\xff\xfe", dead_letters.UNKNOWN_ID)))
    second = make_entry(encode(make_dead_letter(b"\xff\xff", dead_letters.UNKNOWN_ID)))
    assert (first.body, first.records, first.request) == (b"\xff\xfe", (), None)
    assert first.id.startswith("unknown-")
    assert first.id != second.id


def test_broker_delivery_limit_is_read_from_x_death() -> None:
    """The body is the original message, and the first x-death entry is the most recent."""
    deaths = [x_death_entry(WORK_QUEUE, "delivery_limit"), x_death_entry("meshq.delay.0", "expired")]
    entry = make_entry(encode(REQUEST), headers={"x-death": deaths}, message_id=REQUEST.id)
    assert (entry.id, entry.topic, entry.reason, entry.queue) == (
        REQUEST.id,
        "orders.v2",
        dead_letters.DELIVERY_LIMIT,
        WORK_QUEUE,
    )
    assert (entry.at_ms, entry.attempts, entry.sender, entry.reply_to) == (
        DEAD_LETTERED_AT_MS,
        3,
        "shop",
        "shop.results",
    )
    assert "every sidecar that received the message was lost" in entry.detail


def test_unrecognised_x_death_reason_is_reported_unchanged() -> None:
    entry = make_entry(encode(REQUEST), headers={"x-death": [x_death_entry(WORK_QUEUE, "maxlen")]})
    assert (entry.reason, entry.detail) == ("maxlen", "dead-lettered by the broker: maxlen")


@pytest.mark.parametrize(("user", "sender"), [("orders", "checkout"), ("shop", "shop")])
def test_original_sender_field_is_trusted_only_if_the_receiving_service_republished_it(user: str, sender: str) -> None:
    body = encode(replace(REQUEST, verified_caller="checkout"))
    deaths = {"x-death": [x_death_entry(WORK_QUEUE, "delivery_limit")]}
    assert (
        dead_letters.parse_dead_letter(body, DEAD_LETTER_QUEUE, CONTENT_TYPE, "m1", user, "", deaths).sender == sender
    )


def test_retry_for_deleted_queue_has_reason_queue_gone() -> None:
    key = topology.delay_routing_key(5, WORK_QUEUE)
    deaths = [x_death_entry("meshq.delay.0", "expired", key), x_death_entry("meshq.delay.2", "expired", key)]
    entry = make_entry(encode(REQUEST), topology.LOST_QUEUE, {"x-death": deaths})
    assert (entry.topic, entry.reason, entry.queue, entry.at_ms) == (
        "orders.v2",
        dead_letters.QUEUE_GONE,
        WORK_QUEUE,
        DEAD_LETTERED_AT_MS,
    )
    assert entry.attempts == 2, "the third was to come"
    assert entry.detail == f"the queue {WORK_QUEUE} no longer existed when the next attempt was due"


def test_delayed_event_without_subscriber_has_reason_queue_gone() -> None:
    event = topology.event_routing_key("payments.settled.v1", 3)
    deaths = [
        x_death_entry(
            "meshq.delay.1", "expired", topology.delay_routing_key(2, topology.delayed_event_destination(event))
        )
    ]
    entry = make_entry(encode(REQUEST), topology.LOST_QUEUE, {"x-death": deaths})
    assert (entry.topic, entry.reason, entry.queue) == ("payments.settled.v1", "queue-gone", f"event.{event}")
    assert "payments.settled@1 had no subscription" in entry.detail


def test_unroutable_message_without_x_death_has_no_topic_or_queue() -> None:
    entry = make_entry(encode(REQUEST), topology.LOST_QUEUE)
    assert (entry.topic, entry.reason, entry.queue, entry.at_ms) == (None, dead_letters.QUEUE_GONE, "", None)


@pytest.mark.parametrize(
    ("body", "kind", "detail"),
    [
        (b"anything", "text/plain", "not a meshq message: its content type is text/plain"),
        (b"anything", "", "not a meshq message: its content type is missing"),
        (b"", CONTENT_TYPE, "truncated record: 0 bytes at offset 0, expected at least 9"),
        (encode(REQUEST), CONTENT_TYPE, "the reason is unknown"),
    ],
)
def test_unexpected_message_in_dead_letter_queue_has_reason_undecodable(body: bytes, kind: str, detail: str) -> None:
    entry = make_entry(body, content_type=kind)
    assert (entry.id, entry.topic, entry.reason, entry.detail) == ("m1", "orders.v2", dead_letters.UNDECODABLE, detail)


def test_dead_lettered_reply_is_parsed() -> None:
    reply = Response(id="r1", status=200, headers=[], body=b"done", served_by="orders/2.1.0/host-a")
    deaths = [x_death_entry("meshq.shop.results", "delivery_limit")]
    entry = make_entry(encode(reply), "meshq.shop.v1.dead", {"x-death": deaths})
    assert (entry.records, entry.request, entry.topic) == ((reply,), None, "shop.v1")


@pytest.mark.parametrize("ident", ["", "no id!", dead_letters.UNKNOWN_ID])
def test_invalid_message_id_falls_back_to_record_id_or_body_hash(ident: str) -> None:
    assert make_entry(encode(REQUEST), message_id=ident).id == REQUEST.id
    assert make_entry(b"?", message_id=ident).id == f"unknown-{'8a8de823d5ed'}"


@pytest.mark.parametrize(
    "headers",
    [
        {"x-death": "no list"},
        {"x-death": []},
        {"x-death": ["no table"]},
        {"x-death": [{}]},
        {"x-death": [{"queue": 5, "reason": None, "time": "now", "routing-keys": "one"}]},
        {"x-death": [{"time": -1, "routing-keys": [None, 7, "a.b"]}]},
        {"x-death": [{"time": 1795341600}]},
        {"x-death": [{"time": DEAD_LETTERED_AT.replace(tzinfo=None)}]},
    ],
)
@pytest.mark.parametrize("queue", [DEAD_LETTER_QUEUE, topology.LOST_QUEUE, "whatever"])
def test_malformed_x_death_header_is_tolerated(headers: dict[str, Any], queue: str) -> None:
    entry = make_entry(encode(REQUEST), queue, headers)
    assert entry.at_ms in (None, DEAD_LETTERED_AT_MS)


# --- names of queues ----------------------------------------------------------------------------------------------------------


def test_destination_is_parsed_from_delay_routing_key() -> None:
    assert parse_delay_destination(topology.delay_routing_key(77, WORK_QUEUE)) == WORK_QUEUE
    assert parse_delay_destination(topology.delay_routing_key(0, "event.a.v1.0")) == "event.a.v1.0"
    assert parse_delay_destination("orders.v2.work") is None
    assert parse_delay_destination(topology.delay_routing_key(1, "")) is None
    assert delayed_event_topic("event.payments.settled.v1.7") == "payments.settled.v1"
    assert delayed_event_topic(WORK_QUEUE) is None


def test_partition_and_service_are_parsed_from_queue_names() -> None:
    assert parse_partition(topology.key_queue("orders.v2", 5)) == 5
    assert parse_partition(WORK_QUEUE) is None
    assert parse_results_service(topology.results_queue("shop")) == "shop"
    assert parse_results_service(WORK_QUEUE) is None
    assert parse_results_service("meshq.shop.reply.a.b") is None

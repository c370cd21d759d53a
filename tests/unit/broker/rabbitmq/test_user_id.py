"""Tests whether a delivery's `user_id` is trusted, given its exchange, routing key and `x-death` header."""

from typing import Any

import pika.frame
import pytest
from pika.spec import BasicProperties

from meshq.broker.rabbitmq.delivery import is_user_id_trusted
from meshq.core.protocol.topology import delay_routing_key

WORK, DEAD = "meshq.ledger.v1.work", "meshq.ledger.v1.dead"


def header(headers: dict[str, Any] | None = None) -> bytes:
    """The payload of a content header frame."""
    return pika.frame.Header(1, 1, BasicProperties(message_id="m", headers=headers)).marshal()[7:-1]


def get_key(exchange: str) -> str:
    """Return a routing key for `ledger`."""
    return {"meshq.calls": "ledger.v1.work", "meshq.dead": DEAD}.get(exchange, delay_routing_key(1, WORK))


def death(queue: str, exchange: str) -> dict[str, Any]:
    return {"queue": queue, "exchange": exchange, "routing-keys": [get_key(exchange)], "reason": "expired", "count": 1}


@pytest.mark.parametrize(
    ("queue", "exchange", "headers"),
    [
        (WORK, "meshq.calls", None),
        (WORK, "meshq.calls", {"x-delivery-count": 3}),
        (WORK, "meshq.delay", None),
        (WORK, "", None),
        (WORK, "meshq.return", {"x-death": [death("meshq.delay.0", "meshq.delay.2"), death("meshq.delay.3", "meshq.delay")]}),
        (DEAD, "meshq.dead", {"x-death": [death(WORK, "meshq.calls")]}),
        (DEAD, "meshq.dead", {"x-death": [death(WORK, "meshq.return"), death("meshq.delay.0", "meshq.delay")]}),
        ("meshq.lost", "meshq.return", {"x-death": [death("meshq.delay.5", "meshq.delay")]}),
    ],
)  # fmt: skip
def test_user_id_is_trusted_if_message_was_routed_only_through_trusted_exchanges_and_queues(
    queue: str, exchange: str, headers: dict[str, Any] | None
) -> None:
    assert is_user_id_trusted(queue, exchange.encode(), get_key(exchange).encode(), header(headers))


@pytest.mark.parametrize(
    ("queue", "exchange", "headers"),
    [
        (WORK, "meshq.orders.trick", None),
        (WORK, "amq.topic", None),
        (DEAD, "meshq.dead", {"x-death": [death(WORK, "meshq.calls") | {"routing-keys": ["blog.v1.work"]}]}),
        (WORK, "meshq.calls", {"x-death": [death("meshq.orders.trick", "meshq.calls")]}),
        (WORK, "meshq.calls", {"x-death": [death("meshq.ledger-eu.trick", "meshq.calls")]}),
        (WORK, "meshq.return", {"x-death": [death("meshq.delay.0", "meshq.orders.trick")]}),
        (WORK, "meshq.return", {"x-death": [death("meshq.delay.0", "meshq.delay"), death("meshq.orders.trick", "")]}),
        (DEAD, "meshq.dead", {"x-death": [death("meshq.orders.v1.work", "meshq.calls")]}),
        ("meshq.lost", "meshq.return", {"x-death": [death("meshq.orders.trick", "meshq.calls")]}),
        (WORK, "meshq.calls", {"x-death": "made up"}),
        (WORK, "meshq.calls", {"x-death": [1]}),
        (WORK, "meshq.calls", {"x-death": [{"queue": 1}]}),
    ],
)  # fmt: skip
def test_user_id_is_untrusted_if_message_was_routed_through_a_foreign_exchange_or_queue(
    queue: str, exchange: str, headers: dict[str, Any] | None
) -> None:
    assert not is_user_id_trusted(queue, exchange.encode(), get_key(exchange).encode(), header(headers))


@pytest.mark.parametrize("user_id", ["tax-death", "x-death-notices"])
def test_user_id_that_contains_the_name_of_the_x_death_header_is_trusted(user_id: str) -> None:
    properties = BasicProperties(user_id=user_id, headers={"x-delivery-count": 1})
    assert is_user_id_trusted(
        WORK, b"meshq.calls", b"ledger.v1.work", pika.frame.Header(1, 1, properties).marshal()[7:-1]
    )


@pytest.mark.parametrize(
    ("queue", "exchange", "key", "other_key"),
    [
        (WORK, "meshq.calls", "ledger.v1.work", "ledger-eu.v1.work"),
        ("meshq.ledger.reply.a.b", "meshq.calls", "ledger.v1.key.99", "blog.v1.key.99"),
        ("meshq.ledger.results", "meshq.replies", "ledger.results", "blog.results"),
        ("meshq.ledger.results", "meshq.dead", "meshq.ledger.v1.unreported", "meshq.blog.v1.unreported"),
        ("meshq.log.paid.v1", "meshq.events", "paid.v1.0", "posted.v1.0"),
        (WORK, "meshq.return", delay_routing_key(1, WORK), delay_routing_key(1, "event.posted.v1.0")),
        (
            "meshq.ledger.on.paid.0123abcd",
            "meshq.return",
            delay_routing_key(1, "event.paid.v1.0"),
            delay_routing_key(1, WORK),
        ),
    ],
)
def test_user_id_is_trusted_only_if_the_main_routing_key_leads_to_the_queue(
    queue: str, exchange: str, key: str, other_key: str
) -> None:
    assert is_user_id_trusted(queue, exchange.encode(), key.encode(), header())
    assert not is_user_id_trusted(queue, exchange.encode(), other_key.encode(), header())

"""Tests whether a delivery's `user_id` is trusted, given its exchange and `x-death` header."""

from typing import Any

import pika.frame
import pytest
from pika.spec import BasicProperties

from meshq.broker.rabbitmq.delivery import is_user_id_trusted

WORK, DEAD = "meshq.ledger.v1.work", "meshq.ledger.v1.dead"


def header(headers: dict[str, Any] | None = None) -> bytes:
    """The payload of a content header frame."""
    return pika.frame.Header(1, 1, BasicProperties(message_id="m", headers=headers)).marshal()[7:-1]


def death(queue: str, exchange: str) -> dict[str, Any]:
    return {"queue": queue, "exchange": exchange, "reason": "expired", "count": 1}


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
    assert is_user_id_trusted(queue, exchange.encode(), header(headers))


@pytest.mark.parametrize(
    ("queue", "exchange", "headers"),
    [
        (WORK, "meshq.orders.trick", None),
        (WORK, "amq.topic", None),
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
    assert not is_user_id_trusted(queue, exchange.encode(), header(headers))


@pytest.mark.parametrize("user_id", ["tax-death", "x-death-notices"])
def test_user_id_that_contains_the_name_of_the_x_death_header_is_trusted(user_id: str) -> None:
    properties = BasicProperties(user_id=user_id, headers={"x-delivery-count": 1})
    assert is_user_id_trusted(WORK, b"meshq.calls", pika.frame.Header(1, 1, properties).marshal()[7:-1])

"""Tests the detection of broker capabilities from its server properties."""

import pytest

from meshq.broker.rabbitmq.broker import detect_priority_support
from meshq.interfaces import PrioritySupport


@pytest.mark.parametrize(
    ("version", "priorities"),
    [
        ("3.10.8", PrioritySupport.IGNORED),
        ("3.13.7", PrioritySupport.IGNORED),
        ("4.0.0", PrioritySupport.TWO_LEVELS),
        ("4.0.5+0.gabcdef", PrioritySupport.TWO_LEVELS),
        ("4.2.1", PrioritySupport.TWO_LEVELS),
        ("4.3.0", PrioritySupport.STRICT),
        ("4.3.0-rc.1", PrioritySupport.STRICT),
        ("4.3-alpha", PrioritySupport.STRICT),
        ("4.10.0", PrioritySupport.STRICT),
        ("5.0", PrioritySupport.STRICT),
        ("", PrioritySupport.IGNORED),
        ("four", PrioritySupport.IGNORED),
        ("4", PrioritySupport.IGNORED),
        ("4.x", PrioritySupport.IGNORED),
    ],
)
def test_priority_support_depends_on_rabbitmq_version(version: str, priorities: PrioritySupport) -> None:
    assert detect_priority_support({"product": "RabbitMQ", "version": version}) is priorities


def test_brokers_other_than_rabbitmq_are_assumed_to_ignore_priorities() -> None:
    assert detect_priority_support({"product": "LavinMQ", "version": "5.1"}) is PrioritySupport.IGNORED


def test_priority_detection_tolerates_malformed_server_properties() -> None:
    assert detect_priority_support({"product": b"RabbitMQ", "version": "4.0.5"}) is PrioritySupport.TWO_LEVELS
    assert detect_priority_support({}) is PrioritySupport.IGNORED
    assert detect_priority_support({"product": 7, "version": None}) is PrioritySupport.IGNORED

"""Decorators that choose the brokers of a harness test. Without one, a test runs only on the embedded broker."""

import pytest

_EXTENDED = pytest.param("rabbitmq", marks=[pytest.mark.rabbitmq, pytest.mark.long])
_ALWAYS = pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)

all_brokers = pytest.mark.parametrize("harness", ["embedded", _EXTENDED], indirect=True)
"""The embedded broker in the main suite, and RabbitMQ in `make test-all`."""
all_brokers_in_gate = pytest.mark.parametrize("harness", ["embedded", _ALWAYS], indirect=True)
"""RabbitMQ in the main suite too, for behaviour that depends on the broker's semantics."""
rabbitmq_only = pytest.mark.parametrize("harness", [_ALWAYS], indirect=True)
"""For features that the embedded broker lacks."""
rabbitmq_only_extended = pytest.mark.parametrize("harness", [_EXTENDED], indirect=True)
"""Like `rabbitmq_only`, for slow tests that run only in `make test-all`."""

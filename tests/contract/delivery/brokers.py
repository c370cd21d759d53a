"""Decorators that choose the brokers of a harness test. Without one, a test runs only on the embedded broker."""

import pytest

from tests.support.servers.find import IS_LONG_RUN

_EXTENDED = pytest.param("rabbitmq", marks=[pytest.mark.rabbitmq, pytest.mark.long])
# `make test` has one node. `make test-all` selects the tests marked `long`, and runs them on three.
_ALWAYS = _EXTENDED if IS_LONG_RUN else pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)
_CONTAINER = pytest.param("rabbitmq4", marks=pytest.mark.docker)

all_brokers = pytest.mark.parametrize("harness", ["embedded", _EXTENDED, _CONTAINER], indirect=True)
"""The embedded broker in `make test`, and RabbitMQ in `make test-all`."""
all_brokers_in_gate = pytest.mark.parametrize("harness", ["embedded", _ALWAYS, _CONTAINER], indirect=True)
"""RabbitMQ in `make test` too, for behaviour that depends on the broker's semantics."""
rabbitmq_only = pytest.mark.parametrize("harness", [_ALWAYS, _CONTAINER], indirect=True)
"""For features that the embedded broker lacks."""
rabbitmq_only_extended = pytest.mark.parametrize("harness", [_EXTENDED, _CONTAINER], indirect=True)
"""Like `rabbitmq_only`, for slow tests that run only in `make test-all`."""

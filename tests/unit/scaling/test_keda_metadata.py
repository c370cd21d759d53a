"""Parsing and validation of a KEDA trigger's metadata."""

import pytest

from meshq.core.errors import Code, ProblemError
from meshq.scaling.keda import Trigger, parse_trigger


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ({"service": "orders"}, Trigger("orders", None)),
        ({"service": "orders", "version": ""}, Trigger("orders", None)),
        ({"service": " orders ", "version": "2"}, Trigger("orders", 2)),
        ({"service": "orders", "version": "^2"}, Trigger("orders", 2)),
        ({"service": "orders", "version": "2.1.0"}, Trigger("orders", 2)),
        ({"service": "orders", "version": "~0.3"}, Trigger("orders", 0)),
        ({"serviceFromEnv": "orders", "versionFromEnv": "2"}, Trigger("orders", 2)),
        (
            {"service": "orders", "scalerAddress": "meshq-signals:3591", "enableTLS": "true", "caCert": "x"},
            Trigger("orders", None),
        ),
    ],
)
def test_trigger_metadata_is_parsed_into_service_and_major_version(metadata: dict[str, str], expected: Trigger) -> None:
    assert parse_trigger(metadata) == expected


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({}, "service: is required"),
        ({"service": ""}, "service: is required"),
        ({"service": "orders.shop"}, "the namespace is that of the ScaledObject"),
        ({"service": "orders_shop"}, "is not a service name"),
        ({"service": "Orders"}, "service: 'Orders' is not a service name"),
        ({"service": "orders", "version": ">=2,<4"}, "version: '>=2,<4' does not select a single major version"),
        ({"service": "orders", "version": "latest"}, "version: 'latest' does not select a single major version"),
        ({"service": "orders", "version": "two"}, "version: 'two' is not a version selector"),
        ({"service": "orders", "version": "9999999999"}, "version: '9999999999' is not a "),
        ({"Service": "orders"}, "Service: is not a key of this trigger; did you mean service?"),
    ],
)
def test_invalid_trigger_metadata_is_rejected(metadata: dict[str, str], message: str) -> None:
    with pytest.raises(ProblemError) as raised:
        parse_trigger(metadata)
    assert raised.value.problem.code is Code.BAD_REQUEST
    assert message in raised.value.problem.detail


def test_all_metadata_errors_are_reported_together() -> None:
    with pytest.raises(ProblemError) as raised:
        parse_trigger({"version": "x", "max": "many", "lead": "soon"})
    detail = raised.value.problem.detail
    assert all(f"{key}: " in detail for key in ("service", "version", "max", "lead"))


@pytest.mark.parametrize(
    "key", ["wait", "quantile", "min", "max", "lead", "idle", "stabilization", "maxFromEnv", "Idle"]
)
def test_trigger_with_a_scaling_policy_key_is_rejected_with_a_route_policy_hint(key: str) -> None:
    with pytest.raises(ProblemError, match=rf"{key}: .* scale\.\w+ in the service's route policy .*meshq route set"):
        parse_trigger({"service": "orders", key: "1"})

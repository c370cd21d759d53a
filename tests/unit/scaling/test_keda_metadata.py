"""What a KEDA trigger's metadata means, and which faults are told."""

import pytest

from meshq.core.errors import Code, Refused
from meshq.scaling.keda import Trigger, read


@pytest.mark.parametrize(
    ("metadata", "asked"),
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
def test_what_is_asked(metadata: dict[str, str], asked: Trigger) -> None:
    assert read(metadata) == asked


@pytest.mark.parametrize(
    ("metadata", "said"),
    [
        ({}, "service: is required"),
        ({"service": ""}, "service: is required"),
        ({"service": "Orders"}, "service: 'Orders' is not a service name"),
        ({"service": "orders", "version": ">=2,<4"}, "version: '>=2,<4' does not name one major version"),
        ({"service": "orders", "version": "latest"}, "version: 'latest' does not name one major version"),
        ({"service": "orders", "version": "two"}, "version: 'two' is not a version selector"),
        ({"service": "orders", "version": "9999999999"}, "version: '9999999999' is not a "),
        ({"Service": "orders"}, "Service: is not a key of this trigger; did you mean service?"),
    ],
)
def test_what_is_wrong_with_it(metadata: dict[str, str], said: str) -> None:
    with pytest.raises(Refused) as refused:
        read(metadata)
    assert refused.value.problem.code is Code.BAD_REQUEST
    assert said in refused.value.problem.detail


def test_all_faults_are_told_at_once() -> None:
    with pytest.raises(Refused) as refused:
        read({"version": "x", "max": "many", "lead": "soon"})
    detail = refused.value.problem.detail
    assert all(f"{key}: " in detail for key in ("service", "version", "max", "lead"))


@pytest.mark.parametrize(
    "key", ["wait", "quantile", "min", "max", "lead", "idle", "stabilization", "maxFromEnv", "Idle"]
)
def test_scaling_policy_key_is_rejected_with_its_place_in_the_route_policy(key: str) -> None:
    with pytest.raises(Refused, match=rf"{key}: .* scale\.\w+ in the service's route policy .*meshq route set"):
        read({"service": "orders", key: "1"})

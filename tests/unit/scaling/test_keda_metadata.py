"""What a KEDA trigger's metadata means, and which faults are told."""

import pytest

from meshq.core.errors import Code, Refused
from meshq.scaling.figures import NO_WISHES, Wishes
from meshq.scaling.keda import Trigger, read


@pytest.mark.parametrize(
    ("metadata", "asked"),
    [
        ({"service": "orders"}, Trigger("orders", None, NO_WISHES)),
        ({"service": "orders", "version": ""}, Trigger("orders", None, NO_WISHES)),
        ({"service": " orders ", "version": "2"}, Trigger("orders", 2, NO_WISHES)),
        ({"service": "orders", "version": "^2"}, Trigger("orders", 2, NO_WISHES)),
        ({"service": "orders", "version": "2.1.0"}, Trigger("orders", 2, NO_WISHES)),
        ({"service": "orders", "version": "~0.3"}, Trigger("orders", 0, NO_WISHES)),
        ({"serviceFromEnv": "orders", "versionFromEnv": "2"}, Trigger("orders", 2, NO_WISHES)),
        (
            {
                "service": "orders", "wait": "2s", "quantile": "0.99", "min": "1", "max": "30", "lead": "500ms",
                "idle": "5m", "stabilization": "0s",
            },
            Trigger("orders", None, Wishes(2.0, 0.99, 1, 30, 0.5, 300.0, 0.0)),
        ),
        ({"service": "orders", "min": "30"}, Trigger("orders", None, Wishes(min=30))),
        (
            {"service": "orders", "scalerAddress": "meshq-signals:3591", "enableTLS": "true", "caCert": "x"},
            Trigger("orders", None, NO_WISHES),
        ),
    ],
)  # fmt: skip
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
        ({"service": "orders", "wait": "10"}, "wait: '10' is not a duration"),
        ({"service": "orders", "wait": "0s"}, "wait: no number of replicas can meet 0s"),
        ({"service": "orders", "quantile": "95"}, "quantile: '95' is not a share of the messages"),
        ({"service": "orders", "min": "-1"}, "min: '-1' is not a number of replicas"),
        ({"service": "orders", "max": "0"}, "max: with 0 no replica could ever run"),
        ({"service": "orders", "min": "5", "max": "4"}, "min: 5 is above max, which is 4"),
        ({"service": "orders", "quantil": "0.9"}, "quantil: is not a key of this trigger; did you mean quantile?"),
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

"""An instance's state and whether it consumes, for every combination of readiness inputs."""

from itertools import product

import pytest

from meshq.core.names import parse_version
from meshq.core.registry.instances import (
    Instance,
    InstanceState,
    OperatorCommands,
    Pause,
    ReadinessInputs,
    ServiceRecord,
    evaluate_readiness,
    is_in_panic_mode,
    visible_state,
)

ALL_INPUTS = [ReadinessInputs(*values) for values in product((False, True), repeat=len(ReadinessInputs._fields))]


def test_instance_consumes_messages_only_if_app_is_healthy_and_nothing_suspends_it() -> None:
    consuming = {inputs for inputs in ALL_INPUTS if evaluate_readiness(inputs).should_consume}
    assert consuming == {ReadinessInputs(serves=True, healthy=True, ever_healthy=True)}


@pytest.mark.parametrize(
    "inputs", ALL_INPUTS, ids=lambda inputs: "+".join(n for n, v in inputs._asdict().items() if v) or "none"
)
def test_instance_state_follows_readiness_inputs(inputs: ReadinessInputs) -> None:
    reported, state, consumes = evaluate_readiness(inputs)
    if inputs.draining:
        assert reported is InstanceState.DRAINING
    elif inputs.waiting or (inputs.serves and (inputs.policy_unknown or not inputs.ever_healthy)):
        assert reported is InstanceState.STARTING
    elif inputs.serves and not inputs.healthy:
        assert reported is InstanceState.UNHEALTHY
    else:
        assert reported is InstanceState.READY
    # The instance's own view equals the state that the registry derives from its report.
    own = Pause() if inputs.paused else None
    orders = OperatorCommands(Pause() if inputs.paused_by_operator else None)
    assert state is visible_state(reported, own, orders, 0, expired=False, evicted=False)
    assert not consumes or state is InstanceState.READY


def make_service(*states: InstanceState, majors: tuple[int, ...] = (1,)) -> ServiceRecord:
    version = parse_version("1.0.0")
    return ServiceRecord(
        "orders", {}, tuple(Instance("orders", str(n), version, majors, state) for n, state in enumerate(states))
    )


@pytest.mark.parametrize(
    ("states", "panic"),
    [
        ((), False),
        ((InstanceState.DOWN,), False),
        ((InstanceState.UNHEALTHY,), True),
        ((InstanceState.UNHEALTHY, InstanceState.UNHEALTHY, InstanceState.DOWN), True),
        ((InstanceState.UNHEALTHY, InstanceState.DRAINING, InstanceState.DOWN), True),
        ((InstanceState.DRAINING,), False),
        *(
            ((InstanceState.UNHEALTHY, other), False)
            for other in InstanceState
            if other not in (InstanceState.UNHEALTHY, InstanceState.DRAINING, InstanceState.DOWN)
        ),
    ],
)
def test_service_is_in_panic_mode_when_all_instances_are_unhealthy(
    states: tuple[InstanceState, ...], panic: bool
) -> None:
    assert is_in_panic_mode(make_service(*states)) is panic


def test_client_only_service_is_never_in_panic_mode() -> None:
    assert not is_in_panic_mode(make_service(InstanceState.UNHEALTHY, majors=()))

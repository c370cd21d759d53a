"""An instance's state as shown in the snapshot (`visible_state`)."""

import pytest

from meshq.core.registry.instances import InstanceState, OperatorCommands, Pause, visible_state

NOW = 1_700_000_000_000
ACTIVE_PAUSE = Pause("wait", NOW + 1)
EXPIRED_PAUSE = Pause("was", NOW)
INDEFINITE_PAUSE = Pause("until lifted")
REPORTED_STATES = (
    InstanceState.STARTING,
    InstanceState.READY,
    InstanceState.UNHEALTHY,
    InstanceState.PAUSED,
    InstanceState.DRAINING,
)


def get_state(
    reported: InstanceState, pause: Pause | None = None, ordered: Pause | None = None, *, expired: bool = False
) -> InstanceState:
    return visible_state(reported, pause, OperatorCommands(ordered), NOW, expired=expired, evicted=False)


@pytest.mark.parametrize("reported", REPORTED_STATES)
def test_instance_with_valid_lease_shows_reported_state(reported: InstanceState) -> None:
    assert get_state(reported) is reported
    assert get_state(reported, EXPIRED_PAUSE, EXPIRED_PAUSE) is reported


@pytest.mark.parametrize(
    "pauses",
    [
        (ACTIVE_PAUSE, None),
        (INDEFINITE_PAUSE, None),
        (None, ACTIVE_PAUSE),
        (EXPIRED_PAUSE, INDEFINITE_PAUSE),
        (ACTIVE_PAUSE, EXPIRED_PAUSE),
    ],
)
def test_active_pause_overrides_every_state_except_draining(pauses: tuple[Pause | None, Pause | None]) -> None:
    for reported in REPORTED_STATES:
        for expired in (False, True):
            expected = InstanceState.DRAINING if reported is InstanceState.DRAINING else InstanceState.PAUSED
            assert get_state(reported, *pauses, expired=expired) is expected


@pytest.mark.parametrize("reported", REPORTED_STATES)
def test_only_ready_instance_becomes_suspect_when_lease_expires(reported: InstanceState) -> None:
    assert get_state(reported, expired=True) is (InstanceState.SUSPECT if reported is InstanceState.READY else reported)
    assert get_state(reported, EXPIRED_PAUSE, EXPIRED_PAUSE, expired=True) is get_state(reported, expired=True)


@pytest.mark.parametrize("reported", REPORTED_STATES)
@pytest.mark.parametrize("pause", [None, ACTIVE_PAUSE, INDEFINITE_PAUSE])
def test_evicted_instance_is_always_down(reported: InstanceState, pause: Pause | None) -> None:
    orders = OperatorCommands(pause, drain=True)
    assert visible_state(reported, pause, orders, NOW, expired=True, evicted=True) is InstanceState.DOWN


def test_drain_command_does_not_change_visible_state() -> None:
    assert (
        visible_state(InstanceState.READY, None, OperatorCommands(drain=True), NOW, expired=False, evicted=False)
        is InstanceState.READY
    )


def test_pause_expires_at_exact_millisecond() -> None:
    assert [ACTIVE_PAUSE.is_active(NOW + n) for n in (0, 1)] == [True, False]
    assert INDEFINITE_PAUSE.is_active(2**60)

"""Tests the system clock's synchronisation with the registry, and the manual clock."""

from types import SimpleNamespace

import pytest

from meshq.runtime.clock import MAX_SAMPLE_LAG_MS, OFFSET_SAMPLE_COUNT, ManualClock, SystemClock

NOW_MS = 2_000_000_000_000


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """Replaces the system's clocks."""
    manual = ManualClock()
    clocks = SimpleNamespace(monotonic=manual.monotonic, time=lambda: manual.mesh_ms() / 1000)
    monkeypatch.setattr("meshq.runtime.clock.time", clocks)
    return manual


def test_mesh_time_starts_at_wall_clock_time_and_ignores_later_wall_clock_changes(system: ManualClock) -> None:
    clock, began = SystemClock(), system.mesh_ms()
    assert (clock.mesh_ms(), clock.is_synchronized) == (began, False)
    system.synchronize(NOW_MS)
    system.advance(2)
    assert clock.mesh_ms() == began + 2000


def test_mesh_time_advances_from_the_last_time_received_from_the_registry(system: ManualClock) -> None:
    clock = SystemClock()
    clock.synchronize(NOW_MS)
    system.advance(2)
    assert (clock.mesh_ms(), clock.is_synchronized) == (NOW_MS + 2000, True)


@pytest.mark.usefixtures("system")
def test_clock_offset_comes_from_recent_registry_response_with_lowest_latency() -> None:
    clock = SystemClock()
    for late in (2000, 0, *[3000] * (OFFSET_SAMPLE_COUNT - 1)):
        clock.synchronize(NOW_MS - late)
    assert clock.mesh_ms() == NOW_MS
    clock.synchronize(NOW_MS - 3000)
    assert clock.mesh_ms() == NOW_MS - 3000, "an offset from long ago is out of use"


@pytest.mark.usefixtures("system")
@pytest.mark.parametrize("step", [-MAX_SAMPLE_LAG_MS - 1, 3_600_000, -3_600_000])
def test_mesh_time_immediately_follows_jump_in_registry_clock(step: int) -> None:
    clock = SystemClock()
    clock.synchronize(NOW_MS)
    clock.synchronize(NOW_MS + step)
    assert clock.mesh_ms() == NOW_MS + step


def test_monotonic_clock_never_decreases() -> None:
    clock = SystemClock()
    times = [clock.monotonic() for _ in range(1000)]
    assert times == sorted(times)


def test_manual_clock_moves_only_on_advance_or_synchronize() -> None:
    clock = ManualClock(monotonic=10.0, mesh_ms=1_000_000)
    assert (clock.monotonic(), clock.mesh_ms()) == (10.0, 1_000_000)
    clock.advance(1.5)
    assert (clock.monotonic(), clock.mesh_ms()) == (11.5, 1_001_500)
    assert not clock.is_synchronized
    clock.synchronize(5_000_000)
    clock.advance(0.25)
    assert (clock.monotonic(), clock.mesh_ms()) == (11.75, 5_000_250)
    assert clock.is_synchronized
    with pytest.raises(ValueError, match="cannot move a monotonic clock back"):
        clock.advance(-1)

"""The sidecar remembers a bounded number of the idempotency keys that it has sent to the app."""

from meshq.runtime.clock import ManualClock
from meshq_sidecar.inbound.app_io.recent_keys import RecentKeys


def test_key_is_remembered_for_half_an_hour() -> None:
    clock = ManualClock()
    recent = RecentKeys(clock)
    recent.add(b"k")

    clock.advance(30 * 60 - 1)
    assert b"k" in recent
    clock.advance(1)
    assert b"k" not in recent


def test_only_the_last_10000_keys_are_remembered() -> None:
    recent = RecentKeys(ManualClock())
    for number in range(10_001):
        recent.add(b"%d" % number)
    assert [key in recent for key in (b"0", b"1", b"10000")] == [False, True, True]

"""An instance has two pauses: its own, and an operator's, which its app cannot end. Each ends at its time by the
monotonic clock, with or without the registry."""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from meshq.core.registry import views
from meshq.core.registry.instances import Pause
from meshq.interfaces import Clock


class HeldPause(NamedTuple):
    reason: str
    ends: float | None
    """By the monotonic clock; None if it lasts until it is lifted."""


class Pausing:
    """One of the two pauses. `changed` is called when the pause begins, ends or changes."""

    def __init__(self, clock: Clock, changed: Callable[[], None]) -> None:
        self.held: HeldPause | None = None
        self._clock = clock
        self._changed = changed
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, reason: str, for_ms: int | None) -> None:
        """Begin a pause, in place of an earlier one."""
        self._hold(HeldPause(reason, None if for_ms is None else self._clock.monotonic() + for_ms / 1000))

    def lift(self) -> None:
        self._hold(None)

    def obey(self, order: Pause | None) -> None:
        now_ms = self._clock.mesh_ms()
        if order is None or not order.holds(now_ms):
            self.lift()
        else:
            self.begin(order.reason, None if order.until_ms is None else order.until_ms - now_ms)

    def as_json(self) -> dict[str, Any] | None:
        """The reason, and the end in mesh time; None without a pause."""
        if self.held is None:
            return None
        reason, ends = self.held
        if ends is None:
            return views.pause(Pause(reason))
        left_ms = round((ends - self._clock.monotonic()) * 1000)
        return views.pause(Pause(reason, self._clock.mesh_ms() + max(0, left_ms)))

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _hold(self, held: HeldPause | None) -> None:
        self.stop_timer()
        if held is not None and held.ends is not None:
            left = max(0.0, held.ends - self._clock.monotonic())
            self._timer = asyncio.get_running_loop().call_later(left, self.lift)
        if held != self.held:
            self.held = held
            self._changed()

"""The state of a paused instance, which consumes no messages until the pause ends or expires.

An instance has two independent pauses: its own, and an operator's, which the app cannot end. Each expires by the
monotonic clock, even if the registry is unavailable.
"""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from meshq.core.registry import views
from meshq.core.registry.instances import Pause
from meshq.interfaces import Clock


class ActivePause(NamedTuple):
    """A pause that is in effect."""

    reason: str
    ends_at: float | None
    """Monotonic time at which the pause expires; None if it lasts until it is ended explicitly."""


class PauseState:
    """Tracks a pause in message consumption, requested either by the app or by an operator, and expires it.

    `on_change` is called when the pause begins, ends or changes.
    """

    def __init__(self, clock: Clock, on_change: Callable[[], None]) -> None:
        self.active_pause: ActivePause | None = None
        self._clock = clock
        self._on_change = on_change
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, reason: str, duration_ms: int | None) -> None:
        """Start a pause, replacing any current one. If `duration_ms` is None, it does not expire."""
        ends_at = None if duration_ms is None else self._clock.monotonic() + duration_ms / 1000
        self._set_pause(ActivePause(reason, ends_at))

    def resume(self) -> None:
        self._set_pause(None)

    def apply_command(self, command: Pause | None) -> None:
        now_ms = self._clock.mesh_ms()
        if command is None or not command.is_active(now_ms):
            self.resume()
        else:
            self.begin(command.reason, None if command.until_ms is None else command.until_ms - now_ms)

    def as_json(self) -> dict[str, Any] | None:
        """Return the pause's reason and its expiry in mesh time, or None if there is no pause."""
        if self.active_pause is None:
            return None
        reason, ends_at = self.active_pause
        if ends_at is None:
            return views.pause_as_json(Pause(reason))
        remaining_ms = round((ends_at - self._clock.monotonic()) * 1000)
        return views.pause_as_json(Pause(reason, self._clock.mesh_ms() + max(0, remaining_ms)))

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _set_pause(self, pause: ActivePause | None) -> None:
        self.stop_timer()
        if pause is not None and pause.ends_at is not None:
            remaining_seconds = max(0.0, pause.ends_at - self._clock.monotonic())
            self._timer = asyncio.get_running_loop().call_later(remaining_seconds, self.resume)
        if pause != self.active_pause:
            self.active_pause = pause
            self._on_change()

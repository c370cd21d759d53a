"""The app's health. The sidecar probes the app, with thresholds, and marks it unwell at once when it refuses a
connection. An app that answers its probe with 429 is well, but gets less work."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from meshq.tasks import wait_for_event


class HealthCheckResult(NamedTuple):
    error: str = ""
    """Why the app is not well; "" when it is."""
    overloaded: bool = False


Probe = Callable[[], Awaitable[HealthCheckResult]]

UNHEALTHY_PROBE_INTERVAL_SECONDS = 0.25
"""Seconds between probes while the app is not well, so that its recovery is seen soon."""
THROTTLED_PROBE_INTERVAL_SECONDS = 1.0
"""Seconds between probes while the app gets less work than it could: each good probe gives it a little more."""
HEALTHY_PROBE_INTERVAL_SECONDS = 5.0
"""Seconds between probes otherwise."""
FAILURE_THRESHOLD = 3
"""Failed probes in a row that make a well app unwell. One good probe makes it well again."""


class AppHealthMonitor:
    """`on_change(well, reason)` is called when the state changes, first after the first good probe. `ease(less)` is
    called with every probe of a well app and says whether to give the app less work; it returns whether the app still
    gets less than it could."""

    def __init__(
        self, probe: Probe, on_change: Callable[[bool, str], None], adjust_capacity: Callable[[bool], bool]
    ) -> None:
        self.is_healthy = False
        self.was_ever_healthy = False
        self.reason = "the app was not probed yet"
        self._probe = probe
        self._on_change = on_change
        self._adjust_capacity = adjust_capacity
        self._throttled = False
        self._failures = 0
        self._probe_requested = asyncio.Event()

    async def run(self) -> None:
        while True:
            self._on_probe_result(await self._probe())
            self._probe_requested.clear()
            await wait_for_event(self._probe_requested, self._probe_interval)

    def request_probe(self) -> None:
        self._probe_requested.set()

    def on_connection_refused(self) -> None:
        """The app refused a connection. That is proof enough without more probes."""
        self._failures = FAILURE_THRESHOLD
        self._set_health(False, "the app refuses connections")
        self._probe_requested.set()

    @property
    def _probe_interval(self) -> float:
        if not self.is_healthy or self._failures:
            return UNHEALTHY_PROBE_INTERVAL_SECONDS
        return THROTTLED_PROBE_INTERVAL_SECONDS if self._throttled else HEALTHY_PROBE_INTERVAL_SECONDS

    def _on_probe_result(self, result: HealthCheckResult) -> None:
        if not result.error:
            self._failures = 0
            self._throttled = self._adjust_capacity(result.overloaded)
            self._set_health(True, "")
            return
        self._failures += 1
        if not self.is_healthy:
            self.reason = result.error
        elif self._failures >= FAILURE_THRESHOLD:
            self._set_health(False, result.error)

    def _set_health(self, healthy: bool, reason: str) -> None:
        self.reason = reason
        if healthy != self.is_healthy:
            self.is_healthy = healthy
            self.was_ever_healthy = self.was_ever_healthy or healthy
            self._on_change(healthy, reason)

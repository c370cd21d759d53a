"""The app's health. The sidecar probes the app, with thresholds, and marks it unwell at once when it refuses a
connection. An app that answers its probe with 429 is well, but gets less work."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from meshq.tasks import happens


class Probed(NamedTuple):
    fault: str = ""
    """Why the app is not well; "" when it is."""
    wants_less: bool = False


Probe = Callable[[], Awaitable[Probed]]

FAST = 0.25
"""Seconds between probes while the app is not well, so that its recovery is seen soon."""
EASED = 1.0
"""Seconds between probes while the app gets less work than it could: each good probe gives it a little more."""
SLOW = 5.0
"""Seconds between probes otherwise."""
FAILURES = 3
"""Failed probes in a row that make a well app unwell. One good probe makes it well again."""


class AppHealth:
    """`on_change(well, reason)` is called when the state changes, first after the first good probe. `ease(less)` is
    called with every probe of a well app and says whether to give the app less work; it returns whether the app still
    gets less than it could."""

    def __init__(self, probe: Probe, on_change: Callable[[bool, str], None], ease: Callable[[bool], bool]) -> None:
        self.well = False
        self.ever_well = False
        self.reason = "the app was not probed yet"
        self._probe = probe
        self._on_change = on_change
        self._ease = ease
        self._eased = False
        self._failures = 0
        self._wake = asyncio.Event()

    async def run(self) -> None:
        while True:
            self._judge(await self._probe())
            self._wake.clear()
            await happens(self._wake, self._pace)

    def look(self) -> None:
        self._wake.set()

    def refused(self) -> None:
        """The app refused a connection. That is proof enough without more probes."""
        self._failures = FAILURES
        self._become(False, "the app refuses connections")
        self._wake.set()

    @property
    def _pace(self) -> float:
        if not self.well or self._failures:
            return FAST
        return EASED if self._eased else SLOW

    def _judge(self, found: Probed) -> None:
        if not found.fault:
            self._failures = 0
            self._eased = self._ease(found.wants_less)
            self._become(True, "")
            return
        self._failures += 1
        if not self.well:
            self.reason = found.fault
        elif self._failures >= FAILURES:
            self._become(False, found.fault)

    def _become(self, well: bool, reason: str) -> None:
        self.reason = reason
        if well != self.well:
            self.well = well
            self.ever_well = self.ever_well or well
            self._on_change(well, reason)

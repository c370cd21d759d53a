"""How many messages this instance takes: how many the app gets at once, and how many the sidecar fetches ahead.

The sidecar fetches only a moment's work ahead, and leaves the rest to other instances. Besides, the broker takes back
messages that are not settled within 30 minutes.

The app gets fewer messages at once if it says so (`PATCH /v1/self`), and for a while after its health probe answered
429."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from meshq.interfaces import Clock
from meshq_sidecar.inbound.app_client import LocalApp
from meshq_sidecar.inbound.job import CONSUMER_TIMEOUT, Intake

STEPS = 16
"""The number of good probes until the app is back at its full capacity."""


class Easing:
    """`most` is MESHQ_APP_CONCURRENCY. `apply` is called with each new number of messages that the app may get at
    once."""

    def __init__(self, most: int, apply: Callable[[int], None]) -> None:
        self._most = most
        self._apply = apply
        self._wanted = most
        self.now = most
        """The capacity that the app wants and the probes allow."""

    def limit(self, capacity: int | None) -> None:
        """The app wants at most `capacity` messages at once. None stands for MESHQ_APP_CONCURRENCY. Raises
        ValueError."""
        if capacity is not None and capacity > self._most:
            raise ValueError(
                f"capacity: {capacity} is more than MESHQ_APP_CONCURRENCY, {self._most}: raise that setting"
            )
        self._wanted = self._most if capacity is None else capacity
        self._set(self._wanted)

    def ease(self, less: bool) -> bool:
        """Call after each good probe. Halves the capacity if the app wants `less`, otherwise raises it by one step.
        Returns whether the app gets fewer than it wants."""
        level = max(1, self.now // 2) if less else self.now + max(1, self._wanted // STEPS)
        self._set(min(level, self._wanted))
        return self.now < self._wanted

    def _set(self, level: int) -> None:
        if level != self.now:
            self.now = level
            self._apply(level)


MOST_PREFETCH = 500
AHEAD = 8
"""The most durable messages that are fetched per place at the app. A quorum queue delivers more only after its members
have stored the acknowledgements, and a quick app is idle meanwhile."""
CALLS_AHEAD = 4
"""The same for waited calls. More of them would wait here while other instances are idle."""
AHEAD_SECONDS = 1.0
"""The most seconds of work that are fetched ahead."""
LONG = 10.0
"""If the app takes this many seconds for a message, nothing is fetched ahead."""
LOOK_EVERY = 1.0
GLANCES = 16
"""How often, before the first look, the sidecar checks whether the app is quick."""
SLOWLY = 0.8
"""The estimated duration of a message falls by at most this factor per second, so one quick message changes little."""


class Fetching(Protocol):
    """Consumes queues: IncomingCalls and DurableQueues."""

    def set_prefetch(self, prefetch: int) -> None: ...
    def follow_intake(self) -> None:
        """Take nothing while the intake is full, and go on when it has room."""

    def give_back(self, before: float) -> None:
        """Return messages that came before this time of the monotonic clock and have not started."""


def prefetch_of(capacity: int, seconds: float | None, ahead: int = AHEAD) -> int:
    """`seconds` is the app's time per message; None if unknown."""
    quick = 0.0 if seconds is None else min(ahead - 1.0, AHEAD_SECONDS / max(seconds, 0.001))
    return min(MOST_PREFETCH, capacity + int(capacity * quick))


def longest_wait(app_timeout: float) -> float:
    """Seconds that a message may wait unstarted. If it starts then, it is still settled before the broker takes it
    back. An ordered queue is returned only when none of its messages runs, so it needs the same time once more."""
    return (CONSUMER_TIMEOUT - app_timeout) / 2


class Capacity:
    """`most` is MESHQ_APP_CONCURRENCY. `calls` and `work` must start with the prefetch for that number."""

    def __init__(self, app: LocalApp, calls: Fetching, work: Fetching, most: int, clock: Clock, intake: Intake) -> None:
        self._gate = app.gate
        self._fetching = [_Fetched(calls, most, calls=True), _Fetched(work, most, calls=False)]
        self._most = most
        self._counts = app.counts
        self._clock = clock
        self._longest_wait = longest_wait(app.timeout)
        self._seconds: float | None = None
        """The app's time per message; None if unknown."""
        self._busy, self._handled = app.counts.total
        self._moved = clock.monotonic()
        """When the app last finished a message, or had none."""
        self._intake = intake
        intake.changed = self._on_intake
        self.now = most
        self._serves = most

    def serve(self, connections: int | None) -> None:
        """Record how many connections the app serves at once; None if unlimited. The prefetch does not follow, because
        this number changes too often."""
        self._serves = self._most if connections is None else connections
        self._let_in()

    def set(self, capacity: int) -> None:
        """Set how many messages the app gets at once. With 0 no queue is consumed, and messages that have not started
        are returned. Messages at the app go on."""
        self.now = min(max(capacity, 0), self._most)
        # Limit the app before the prefetch, so that no waiting message begins in between.
        self._let_in()
        self._fetch()

    async def watch(self) -> None:
        """Measure the app until cancelled. Sleeps while the app has no message."""
        while True:
            if not self._gate.in_flight:
                self._gate.used.clear()
                await self._gate.used.wait()
                self._moved = self._clock.monotonic()
            await (self._until_known() if self._seconds is None else asyncio.sleep(LOOK_EVERY))
            self.look()

    async def _until_known(self) -> None:
        """Waits for the first look, which comes early for a quick app: until then nothing is fetched ahead, and the
        app is mostly idle."""
        for _ in range(GLANCES):
            await asyncio.sleep(LOOK_EVERY / GLANCES)
            if self._counts.total[1] - self._handled >= 2 * self._most:
                return

    def look(self) -> None:
        """Measure the app, and return messages that have waited here too long."""
        now = self._clock.monotonic()
        busy, handled = self._counts.total
        ended = handled - self._handled
        if ended:
            seconds = (busy - self._busy) / ended
            self._seconds = seconds if self._seconds is None else max(seconds, SLOWLY * self._seconds)
        elif self._gate.in_flight:
            # A lower bound. The estimate falls only when the app finishes a message.
            self._seconds = max(self._seconds or 0.0, now - self._moved)
        if ended or not self._gate.in_flight:
            self._moved = now
        self._intake.look()
        self._busy, self._handled = busy, handled
        self._fetch()
        for each in self._fetching:
            each.by.give_back(now - self._longest_wait)

    def _let_in(self) -> None:
        self._gate.set_limit(min(self.now, 1 if self._intake.over else self._serves))

    def _on_intake(self) -> None:
        self._let_in()
        if not self._intake.full:
            self._fetch()
        for each in self._fetching:
            each.by.follow_intake()

    def _fetch(self) -> None:
        for each in self._fetching:
            most = min(MOST_PREFETCH, each.ahead * self._most)
            wanted = each.wanted(self.now, self._seconds, self._intake.fits)
            if worth_it(each.prefetch, wanted, most, self._seconds or 0.0):
                each.prefetch = wanted
                each.by.set_prefetch(wanted)


class _Fetched:
    """The prefetch of one consumer. For waited calls a new prefetch has a price (see IncomingCalls.follow_intake),
    so it changes only with the capacity and for a slow app."""

    def __init__(self, by: Fetching, most: int, *, calls: bool) -> None:
        self.by = by
        self._calls = calls
        self.ahead = CALLS_AHEAD if calls else AHEAD
        self.prefetch = self.wanted(most, None, MOST_PREFETCH)

    def wanted(self, capacity: int, seconds: float | None, fits: int) -> int:
        if self._calls:
            return prefetch_of(capacity, seconds if seconds is not None and seconds >= LONG else 0.0, self.ahead)
        return min(prefetch_of(capacity, seconds, self.ahead), fits)


def worth_it(prefetch: int, wanted: int, most: int, seconds: float) -> bool:
    """Whether to subscribe again for another prefetch. That costs the broker two requests per queue, and with a lower
    prefetch fetched messages are delivered again. So small differences are ignored, unless messages would wait long."""
    if prefetch == wanted:
        return False
    if 0 in (prefetch, wanted) or wanted == most or (wanted < prefetch and seconds >= LONG):
        return True
    return wanted >= 2 * prefetch or 2 * wanted <= prefetch

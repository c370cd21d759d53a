"""How many messages this instance takes: how many the app gets at once, and how many the sidecar fetches ahead.

The sidecar fetches only a moment's work ahead, and leaves the rest to other instances. Besides, the broker takes back
messages that are not settled within 30 minutes.

The app gets fewer messages at once if it says so (`PATCH /v1/self`), and for a while after its health probe answered
429."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from meshq.interfaces import Clock
from meshq_sidecar.inbound.app_client import AppClient
from meshq_sidecar.inbound.job import CONSUMER_TIMEOUT_SECONDS, IntakeBudget

RECOVERY_STEPS = 16
"""The number of good probes until the app is back at its full capacity."""


class CapacityThrottle:
    """`most` is MESHQ_APP_CONCURRENCY. `on_change` is called with each new number of messages that the app may get at
    once."""

    def __init__(self, max_concurrency: int, on_change: Callable[[int], None]) -> None:
        self._max_concurrency = max_concurrency
        self._on_change = on_change
        self._requested = max_concurrency
        self.current = max_concurrency
        """The capacity that the app wants and the probes allow."""

    def set_limit(self, capacity: int | None) -> None:
        """The app wants at most `capacity` messages at once. None stands for MESHQ_APP_CONCURRENCY. Raises
        ValueError."""
        if capacity is not None and capacity > self._max_concurrency:
            raise ValueError(
                f"capacity: {capacity} is more than MESHQ_APP_CONCURRENCY, {self._max_concurrency}: raise that setting"
            )
        self._requested = self._max_concurrency if capacity is None else capacity
        self._set_current(self._requested)

    def adjust(self, overloaded: bool) -> bool:
        """Call after each good probe. Halves the capacity if the app wants `overloaded`, otherwise raises it by one step.
        Returns whether the app gets fewer than it wants."""
        capacity = max(1, self.current // 2) if overloaded else self.current + max(1, self._requested // RECOVERY_STEPS)
        self._set_current(min(capacity, self._requested))
        return self.current < self._requested

    def _set_current(self, capacity: int) -> None:
        if capacity != self.current:
            self.current = capacity
            self._on_change(capacity)


MAX_PREFETCH = 500
DURABLE_PREFETCH_FACTOR = 8
"""The most durable messages that are fetched per place at the app. A quorum queue delivers more only after its members
have stored the acknowledgements, and a quick app is idle meanwhile."""
CALL_PREFETCH_FACTOR = 4
"""The same for waited calls. More of them would wait here while other instances are idle."""
MAX_PREFETCH_SECONDS = 1.0
"""The most seconds of work that are fetched ahead."""
SLOW_MESSAGE_SECONDS = 10.0
"""If the app takes this many seconds for a message, nothing is fetched ahead."""
SAMPLE_INTERVAL_SECONDS = 1.0
WARMUP_CHECKS = 16
"""How often, before the first look, the sidecar checks whether the app is quick."""
SERVICE_TIME_DECAY = 0.8
"""The estimated duration of a message falls by at most this factor per second, so one quick message changes little."""


class PrefetchingConsumer(Protocol):
    """Consumes queues: RequestReplyPipeline and DurableConsumers."""

    def set_prefetch(self, prefetch: int) -> None: ...
    def apply_backpressure(self) -> None:
        """Take nothing while the intake is full, and go on when it has room."""

    def requeue_older_than(self, cutoff: float) -> None:
        """Return messages that came before this time of the monotonic clock and have not started."""


def compute_prefetch(
    capacity: int, service_seconds: float | None, prefetch_factor: int = DURABLE_PREFETCH_FACTOR
) -> int:
    """`service_seconds` is the app's time per message; None if unknown."""
    extra_per_slot = (
        0.0
        if service_seconds is None
        else min(prefetch_factor - 1.0, MAX_PREFETCH_SECONDS / max(service_seconds, 0.001))
    )
    return min(MAX_PREFETCH, capacity + int(capacity * extra_per_slot))


def max_unstarted_seconds(app_timeout: float) -> float:
    """Seconds that a message may wait unstarted. If it starts then, it is still settled before the broker takes it
    back. An ordered queue is returned only when none of its messages runs, so it needs the same time once more."""
    return (CONSUMER_TIMEOUT_SECONDS - app_timeout) / 2


class CapacityController:
    """`most` is MESHQ_APP_CONCURRENCY. `calls` and `durable_consumer` must start with the prefetch for that number."""

    def __init__(
        self,
        app: AppClient,
        call_consumer: PrefetchingConsumer,
        durable_consumer: PrefetchingConsumer,
        max_concurrency: int,
        clock: Clock,
        intake: IntakeBudget,
    ) -> None:
        self._limiter = app.limiter
        self._prefetch_states = [
            _PrefetchState(call_consumer, max_concurrency, is_request_reply=True),
            _PrefetchState(durable_consumer, max_concurrency, is_request_reply=False),
        ]
        self._max_concurrency = max_concurrency
        self._counters = app.counters
        self._clock = clock
        self._max_unstarted_seconds = max_unstarted_seconds(app.timeout)
        self._service_seconds: float | None = None
        """The app's time per message; None if unknown."""
        self._busy_seconds, self._handled = app.counters.totals
        self._last_progress_at = clock.monotonic()
        """When the app last finished a message, or had none."""
        self._intake = intake
        intake.on_change = self._on_intake_change
        self.current = max_concurrency
        self._connection_limit = max_concurrency

    def set_connection_limit(self, connections: int | None) -> None:
        """Record how many connections the app serves at once; None if unlimited. The prefetch does not follow, because
        this number changes too often."""
        self._connection_limit = self._max_concurrency if connections is None else connections
        self._apply_limit()

    def set_capacity(self, capacity: int) -> None:
        """Set how many messages the app gets at once. With 0 no queue is consumed, and messages that have not started
        are returned. Messages at the app go on."""
        self.current = min(max(capacity, 0), self._max_concurrency)
        # Limit the app before the prefetch, so that no waiting message begins in between.
        self._apply_limit()
        self._update_prefetch()

    async def run(self) -> None:
        """Measure the app until cancelled. Sleeps while the app has no message."""
        while True:
            if not self._limiter.in_flight:
                self._limiter.became_busy.clear()
                await self._limiter.became_busy.wait()
                self._last_progress_at = self._clock.monotonic()
            await (
                self._wait_for_first_sample()
                if self._service_seconds is None
                else asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
            )
            self.sample()

    async def _wait_for_first_sample(self) -> None:
        """Waits for the first look, which comes early for a quick app: until then nothing is fetched ahead, and the
        app is mostly idle."""
        for _ in range(WARMUP_CHECKS):
            await asyncio.sleep(SAMPLE_INTERVAL_SECONDS / WARMUP_CHECKS)
            if self._counters.totals[1] - self._handled >= 2 * self._max_concurrency:
                return

    def sample(self) -> None:
        """Measure the app, and return messages that have waited here too long."""
        now = self._clock.monotonic()
        busy_seconds, handled = self._counters.totals
        completed = handled - self._handled
        if completed:
            service_seconds = (busy_seconds - self._busy_seconds) / completed
            self._service_seconds = (
                service_seconds
                if self._service_seconds is None
                else max(service_seconds, SERVICE_TIME_DECAY * self._service_seconds)
            )
        elif self._limiter.in_flight:
            # A lower bound. The estimate falls only when the app finishes a message.
            self._service_seconds = max(self._service_seconds or 0.0, now - self._last_progress_at)
        if completed or not self._limiter.in_flight:
            self._last_progress_at = now
        self._intake.tick()
        self._busy_seconds, self._handled = busy_seconds, handled
        self._update_prefetch()
        for state in self._prefetch_states:
            state.consumer.requeue_older_than(now - self._max_unstarted_seconds)

    def _apply_limit(self) -> None:
        self._limiter.set_limit(min(self.current, 1 if self._intake.is_over_budget else self._connection_limit))

    def _on_intake_change(self) -> None:
        self._apply_limit()
        if not self._intake.is_full:
            self._update_prefetch()
        for state in self._prefetch_states:
            state.consumer.apply_backpressure()

    def _update_prefetch(self) -> None:
        for state in self._prefetch_states:
            max_prefetch = min(MAX_PREFETCH, state.prefetch_factor * self._max_concurrency)
            desired = state.desired_prefetch(self.current, self._service_seconds, self._intake.max_prefetch)
            if should_resubscribe(state.prefetch, desired, max_prefetch, self._service_seconds or 0.0):
                state.prefetch = desired
                state.consumer.set_prefetch(desired)


class _PrefetchState:
    """The prefetch of one consumer. For waited calls a new prefetch has a price (see RequestReplyPipeline.apply_backpressure),
    so it changes only with the capacity and for a slow app."""

    def __init__(self, consumer: PrefetchingConsumer, max_concurrency: int, *, is_request_reply: bool) -> None:
        self.consumer = consumer
        self._is_request_reply = is_request_reply
        self.prefetch_factor = CALL_PREFETCH_FACTOR if is_request_reply else DURABLE_PREFETCH_FACTOR
        self.prefetch = self.desired_prefetch(max_concurrency, None, MAX_PREFETCH)

    def desired_prefetch(self, capacity: int, service_seconds: float | None, max_messages: int) -> int:
        if self._is_request_reply:
            return compute_prefetch(
                capacity,
                service_seconds if service_seconds is not None and service_seconds >= SLOW_MESSAGE_SECONDS else 0.0,
                self.prefetch_factor,
            )
        return min(compute_prefetch(capacity, service_seconds, self.prefetch_factor), max_messages)


def should_resubscribe(prefetch: int, desired: int, max_prefetch: int, service_seconds: float) -> bool:
    """Whether to subscribe again for another prefetch. That costs the broker two requests per queue, and with a lower
    prefetch fetched messages are delivered again. So small differences are ignored, unless messages would wait long."""
    if prefetch == desired:
        return False
    if (
        0 in (prefetch, desired)
        or desired == max_prefetch
        or (desired < prefetch and service_seconds >= SLOW_MESSAGE_SECONDS)
    ):
        return True
    return desired >= 2 * prefetch or 2 * desired <= prefetch

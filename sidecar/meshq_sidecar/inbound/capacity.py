"""Controls the app's concurrency limit and the consumers' prefetch.

The sidecar prefetches only about a second of work and leaves the rest to other instances. A small prefetch also avoids
the broker's consumer timeout, which requeues messages that are not settled in time.

The concurrency limit is lowered when the app requests it (`PATCH /v1/self`), and temporarily after a health check
returns 429.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from meshq.core.delivery.timeouts import CONSUMER_TIMEOUT_MARGIN_SECONDS
from meshq.core.traffic.limits import CALL_PREFETCH_FACTOR
from meshq.interfaces import Clock
from meshq_sidecar.inbound.app_client import AppClient
from meshq_sidecar.inbound.intake_budget import IntakeBudget

CAPACITY_RECOVERY_STEPS = 16
"""Number of successful health checks over which a throttled app's concurrency limit is fully restored."""


class CapacityThrottle:
    """Derives the app's concurrency limit from the limit that it requested and from 429 health check responses.

    Args:
        max_concurrency: Upper bound of the capacity (MESHQ_APP_CONCURRENCY).
        on_change: Called with the new capacity whenever it changes.
    """

    def __init__(self, max_concurrency: int, on_change: Callable[[int], None]) -> None:
        self._max_concurrency = max_concurrency
        self._on_change = on_change
        self._requested_capacity = max_concurrency
        self.current_capacity = max_concurrency
        """The effective concurrency limit: the one that the app requested, reduced while the app reports overload."""

    def set_limit(self, capacity: int | None) -> None:
        """Set the concurrency limit that the app requested.

        Args:
            capacity: Maximum number of concurrent messages, or None to use MESHQ_APP_CONCURRENCY.

        Raises:
            ValueError: `capacity` exceeds MESHQ_APP_CONCURRENCY.
        """
        if capacity is not None and capacity > self._max_concurrency:
            raise ValueError(
                f"capacity: {capacity} is more than MESHQ_APP_CONCURRENCY, {self._max_concurrency}: raise that setting"
            )
        self._requested_capacity = self._max_concurrency if capacity is None else capacity
        self._set_current_capacity(self._requested_capacity)

    def adjust(self, overloaded: bool) -> bool:
        """Adjust the capacity after a successful health check: halve it if `overloaded`, else raise it one step.

        Returns:
            Whether the capacity is still below the requested limit.
        """
        capacity = (
            max(1, self.current_capacity // 2)
            if overloaded
            else self.current_capacity + max(1, self._requested_capacity // CAPACITY_RECOVERY_STEPS)
        )
        self._set_current_capacity(min(capacity, self._requested_capacity))
        return self.current_capacity < self._requested_capacity

    def _set_current_capacity(self, capacity: int) -> None:
        if capacity != self.current_capacity:
            self.current_capacity = capacity
            self._on_change(capacity)


MAX_PREFETCH = 500
DURABLE_PREFETCH_FACTOR = 32
"""Maximum prefetch of durable messages per concurrency slot.

A quorum queue delivers more messages only after its members have stored the acknowledgements. Without a large prefetch,
a fast app would be idle during that time.
"""
MAX_PREFETCH_SECONDS = 1.0
"""Maximum amount of work to prefetch, in seconds of the app's processing time."""
SLOW_MESSAGE_SECONDS = 10.0
"""Processing time per message at or above which the prefetch is reduced to about the app's concurrency limit."""
SAMPLE_INTERVAL_SECONDS = 1.0
FIRST_SAMPLE_CHECK_COUNT = 16
"""Number of checks, during the first sample interval, of whether the app has handled enough messages to sample."""
SERVICE_TIME_DECAY = 0.8
"""Fraction of the service time estimate retained per sample, so that one fast message has little effect."""


class PrefetchingConsumer(Protocol):
    """A queue consumer with an adjustable prefetch: `RequestReplyPipeline` or `DurableConsumers`."""

    def set_prefetch(self, prefetch: int) -> None: ...
    def apply_backpressure(self) -> None:
        """Stop accepting messages while the intake memory budget is exhausted, and resume when it has capacity."""

    def requeue_older_than(self, cutoff: float) -> None:
        """Requeue unstarted messages that were received before `cutoff` (monotonic seconds)."""


def compute_prefetch(
    capacity: int, service_time_seconds: float | None, prefetch_factor: int = DURABLE_PREFETCH_FACTOR
) -> int:
    """Return a prefetch that fills the app's slots, plus up to `MAX_PREFETCH_SECONDS` of extra work.

    Args:
        capacity: The app's concurrency limit.
        service_time_seconds: The app's processing time per message. If None (unknown), no extra work is prefetched.
        prefetch_factor: Maximum number of messages per slot.
    """
    extra_messages_per_slot = (
        0.0
        if service_time_seconds is None
        else min(prefetch_factor - 1.0, MAX_PREFETCH_SECONDS / max(service_time_seconds, 0.001))
    )
    return min(MAX_PREFETCH, capacity + int(capacity * extra_messages_per_slot))


MAX_UNSTARTED_SECONDS = CONSUMER_TIMEOUT_MARGIN_SECONDS / 2
"""How long a fetched message may wait to start and still be settled within the broker's consumer timeout."""


class LongJobTracker(Protocol):
    """The part of `LongJobs` that the `CapacityController` uses."""

    on_change: Callable[[], None]

    @property
    def is_any_running(self) -> bool: ...
    @property
    def occupies_all_slots(self) -> bool: ...
    def update(self, service_time_seconds: float) -> None: ...


class CapacityController:
    """Measures the app's service time, and sets its concurrency limit and the consumers' prefetch.

    Both consumers must start with the prefetch that corresponds to `max_concurrency` (MESHQ_APP_CONCURRENCY).
    """

    def __init__(
        self,
        app_client: AppClient,
        call_consumer: PrefetchingConsumer,
        durable_consumer: PrefetchingConsumer,
        max_concurrency: int,
        clock: Clock,
        intake_budget: IntakeBudget,
        long_jobs: LongJobTracker,
    ) -> None:
        self._limiter = app_client.limiter
        self._prefetch_states = [
            _PrefetchState(call_consumer, max_concurrency, is_request_reply=True),
            _PrefetchState(durable_consumer, max_concurrency, is_request_reply=False),
        ]
        self._max_concurrency = max_concurrency
        self._counters = app_client.inbound_counters
        self._clock = clock
        self._long_jobs = long_jobs
        long_jobs.on_change = self._update_prefetch
        self._service_time_seconds: float | None = None
        """Estimated processing time per message; None until the first sample."""
        self._busy_seconds, self._handled_count = app_client.inbound_counters.totals
        self._last_progress_at = clock.monotonic()
        """Monotonic time at which the app last completed a message or was idle."""
        self._intake_budget = intake_budget
        intake_budget.on_change = self._on_intake_change
        self.current_capacity = max_concurrency
        self._connection_limit = max_concurrency

    def set_connection_limit(self, max_connections: int | None) -> None:
        """Limit concurrency to the number of connections that the app accepts, or lift that limit with None.

        The prefetch is not adjusted, because this number changes too often.
        """
        self._connection_limit = self._max_concurrency if max_connections is None else max_connections
        self._apply_concurrency_limit()

    def set_capacity(self, capacity: int) -> None:
        """Set the app's concurrency limit.

        A capacity of 0 stops consuming and requeues unstarted messages. In-flight messages always continue.
        """
        self.current_capacity = min(max(capacity, 0), self._max_concurrency)
        # Apply the limit before the prefetch, so that no queued message starts in between.
        self._apply_concurrency_limit()
        self._update_prefetch()

    async def run(self) -> None:
        """Sample the app's service time until cancelled. Sampling pauses while the app is idle."""
        while True:
            if not self._limiter.in_flight:
                self._limiter.became_busy_event.clear()
                await self._limiter.became_busy_event.wait()
                self._last_progress_at = self._clock.monotonic()
            await (
                self._wait_for_first_sample()
                if self._service_time_seconds is None
                else asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
            )
            self.sample()

    async def _wait_for_first_sample(self) -> None:
        """Wait for one sample interval, or only until the app has handled twice its maximum concurrency in messages.

        No extra messages are prefetched before the first sample, which leaves a fast app mostly idle.
        """
        for _ in range(FIRST_SAMPLE_CHECK_COUNT):
            await asyncio.sleep(SAMPLE_INTERVAL_SECONDS / FIRST_SAMPLE_CHECK_COUNT)
            if self._counters.totals[1] - self._handled_count >= 2 * self._max_concurrency:
                return

    def sample(self) -> None:
        """Update the service time estimate and the prefetch, and requeue messages that have waited too long."""
        now = self._clock.monotonic()
        busy_seconds, handled_count = self._counters.totals
        completed_count = handled_count - self._handled_count
        if completed_count:
            service_time_seconds = (busy_seconds - self._busy_seconds) / completed_count
            self._service_time_seconds = (
                service_time_seconds
                if self._service_time_seconds is None
                else max(service_time_seconds, SERVICE_TIME_DECAY * self._service_time_seconds)
            )
        elif self._service_time_seconds is None and self._long_jobs.is_any_running:
            # The lower bound below would raise the prefetch, only for those messages to be requeued a second later.
            self._service_time_seconds = 2 * MAX_PREFETCH_SECONDS
        elif self._limiter.in_flight:
            # A lower bound. The estimate falls only when the app finishes a message.
            self._service_time_seconds = max(self._service_time_seconds or 0.0, now - self._last_progress_at)
        if completed_count or not self._limiter.in_flight:
            self._last_progress_at = now
        self._intake_budget.tick()
        self._busy_seconds, self._handled_count = busy_seconds, handled_count
        self._long_jobs.update(self._service_time_seconds or 0.0)
        self._update_prefetch()
        for prefetch_state in self._prefetch_states:
            prefetch_state.consumer.requeue_older_than(now - MAX_UNSTARTED_SECONDS)

    def _apply_concurrency_limit(self) -> None:
        self._limiter.set_limit(
            min(self.current_capacity, 1 if self._intake_budget.is_over_budget else self._connection_limit)
        )

    def _on_intake_change(self) -> None:
        self._apply_concurrency_limit()
        if not self._intake_budget.is_full:
            self._update_prefetch()
        for prefetch_state in self._prefetch_states:
            prefetch_state.consumer.apply_backpressure()

    def _update_prefetch(self) -> None:
        for prefetch_state in self._prefetch_states:
            max_prefetch = min(MAX_PREFETCH, prefetch_state.prefetch_factor * self._max_concurrency)
            is_blocked = prefetch_state.is_request_reply and self._long_jobs.occupies_all_slots
            desired_prefetch = prefetch_state.desired_prefetch(
                0 if is_blocked else self.current_capacity, self._service_time_seconds, self._intake_budget.max_prefetch
            )
            if should_resubscribe(
                prefetch_state.prefetch, desired_prefetch, max_prefetch, self._service_time_seconds or 0.0
            ):
                prefetch_state.prefetch = desired_prefetch
                prefetch_state.consumer.set_prefetch(desired_prefetch)


class _PrefetchState:
    """The current prefetch of one consumer, and the rule that computes its desired prefetch.

    Changing the prefetch requires resubscribing, which can fail request-reply calls (see
    `RequestReplyPipeline.apply_backpressure`). The prefetch of request-reply calls therefore changes only with the
    capacity, or when the app is slow.
    """

    def __init__(self, consumer: PrefetchingConsumer, max_concurrency: int, *, is_request_reply: bool) -> None:
        self.consumer = consumer
        self.is_request_reply = is_request_reply
        self.prefetch_factor = CALL_PREFETCH_FACTOR if is_request_reply else DURABLE_PREFETCH_FACTOR
        self.prefetch = self.desired_prefetch(max_concurrency, None, MAX_PREFETCH)

    def desired_prefetch(self, capacity: int, service_time_seconds: float | None, max_messages: int) -> int:
        if self.is_request_reply:
            return compute_prefetch(
                capacity,
                service_time_seconds
                if service_time_seconds is not None and service_time_seconds >= SLOW_MESSAGE_SECONDS
                else 0.0,
                self.prefetch_factor,
            )
        return min(compute_prefetch(capacity, service_time_seconds, self.prefetch_factor), max_messages)


def should_resubscribe(prefetch: int, desired_prefetch: int, max_prefetch: int, service_time_seconds: float) -> bool:
    """Return whether the desired prefetch differs enough from the current one to justify resubscribing.

    Resubscribing costs two broker requests per queue, and lowering the prefetch causes fetched messages to be
    redelivered. Changes by less than a factor of two are therefore ignored, unless they start or stop consuming, reach
    the maximum, or keep messages from waiting behind a slow app.
    """
    if prefetch == desired_prefetch:
        return False
    if (
        0 in (prefetch, desired_prefetch)
        or desired_prefetch == max_prefetch
        or (desired_prefetch < prefetch and service_time_seconds >= SLOW_MESSAGE_SECONDS)
    ):
        return True
    return desired_prefetch >= 2 * prefetch or 2 * desired_prefetch <= prefetch

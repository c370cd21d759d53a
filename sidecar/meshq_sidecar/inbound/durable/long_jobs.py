"""Keeps messages from waiting in this sidecar behind long jobs, while another instance could start them.

A long timeout does not make every message slow, and a fast app needs its prefetch. So a job limits the prefetch only
after it has run for `SLOW_JOB_SECONDS`.
"""

from collections.abc import Callable

from meshq.core.delivery.circuit_breaker import CircuitState
from meshq.core.traffic.adaptive_concurrency import AdaptiveConcurrencyLimit
from meshq.interfaces import Clock
from meshq.tasks import noop
from meshq_sidecar.inbound.concurrency_limiter import ConcurrencyLimiter
from meshq_sidecar.inbound.durable.consumers import DurableConsumers, DurableJob

SLOW_JOB_SECONDS = 2.0


class LongJobs:
    """Tracks the running jobs that have a long timeout, and limits the prefetch to the slots that they leave free."""

    def __init__(
        self,
        consumers: DurableConsumers,
        adaptive_limit: AdaptiveConcurrencyLimit,
        limiter: ConcurrencyLimiter,
        clock: Clock,
    ) -> None:
        self._consumers = consumers
        self._adaptive_limit = adaptive_limit
        self._limiter = limiter
        self._clock = clock
        self._running_jobs: set[DurableJob] = set()
        self._slow_jobs: frozenset[DurableJob] = frozenset()
        """The jobs that had run for `SLOW_JOB_SECONDS` when the prefetch was last set."""
        self.concurrency_limit: int | None = None
        """The number of durable messages that may run concurrently; None while long jobs do not limit the prefetch."""
        self.on_change: Callable[[], None] = noop
        """Called when `occupies_all_slots` may have changed between two calls of `update`."""

    @property
    def is_any_running(self) -> bool:
        return bool(self._running_jobs)

    @property
    def occupies_all_slots(self) -> bool:
        """Whether the slow jobs leave no slot for a request-reply call."""
        return len(self._slow_jobs) >= max(1, self._limiter.limit)

    def on_start(self, job: DurableJob) -> None:
        self._running_jobs.add(job)

    def on_finish(self, job: DurableJob) -> None:
        self._running_jobs.discard(job)
        # Resubscribing is expensive, so it waits for the next sample unless there is no consumer, or no next sample.
        if job in self._slow_jobs and (len(self._slow_jobs) >= (self.concurrency_limit or 0) or not self._running_jobs):
            self.update(SLOW_JOB_SECONDS)
            self.on_change()

    def update(self, service_time_seconds: float) -> None:
        """Adjust the prefetch to the current slow jobs, given the app's estimated processing time per message."""
        cutoff = self._clock.monotonic() - SLOW_JOB_SECONDS
        slow_jobs = frozenset(job for job in self._running_jobs if job.started_at <= cutoff)
        limit = None
        # The limit also holds between two slow jobs, so that the same messages are not fetched and requeued each time.
        if slow_jobs or (self.concurrency_limit is not None and service_time_seconds >= SLOW_JOB_SECONDS):
            is_trial = self._consumers.circuit_breaker.state is CircuitState.HALF_OPEN
            limit = 1 if is_trial else max(1, min(self._adaptive_limit.limit, self._limiter.limit))
        if (slow_jobs, limit) != (self._slow_jobs, self.concurrency_limit):
            self._slow_jobs, self.concurrency_limit = slow_jobs, limit
            self._consumers.limit_prefetch(None if limit is None else max(0, limit - len(slow_jobs)))

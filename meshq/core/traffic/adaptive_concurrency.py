"""An adaptive limit on the requests that an app handles concurrently, derived from the app's own speed.

If an app receives more requests than it can work on, the rest queue up inside it, where no other instance can take
them, and where they time out. The limit is the larger of two estimates:

- *Throughput.* If a request that started as the n-th in flight took some time, the app finishes at least n requests in
  that time (Little's law). The limit is the number that it finishes, at that rate, in half the timeout. With a timeout
  of 60 s, an app that needs 2 s per request gets 30 / 2 = 15.
- *Parallelism.* By throughput alone, an app that needs 40 s would never get more than one request. So this estimate
  grows by one whenever a request takes no longer under concurrency than alone, as in TCP slow start (RFC 5681, section
  3.1). It falls by one whenever a request is late because it has queued.

A request can also be slow by itself, as a long poll is. It has not queued if a later request has *overtaken* it, or if
it has taken far longer than all requests ahead of it together.

Jobs and events can wait, so their parallelism starts low. Calls cannot, so theirs starts at the maximum. A serial app
would serve almost nothing while that falls step by step, so a call's timeout there restarts both estimates from one.
"""

from math import inf

from msgspec import Struct

INITIAL_LIMIT = 3
"""The limit for jobs and events until the first request completes, assuming that each takes a third of the timeout."""
UNCONTENDED_LATENCY_FACTOR = 1.5
"""A request that takes at most this multiple of the baseline latency is assumed not to have queued in the app."""
MAX_QUEUEING_FACTOR = 2
"""Queueing explains a latency of up to this multiple of the baseline latency for each request in flight."""
OVERTAKING_MARGIN = 0.1
"""Requests whose starts differ by less than this fraction of their latency may have reached the app in either order."""
ADDITIVE_INCREASE_STEP = 1 / 32
"""How much an uncontended request raises the parallelism when slow start does not apply."""
SMOOTHING_SAMPLES = 8
"""The approximate number of responses in the moving averages."""


class RunningRequest(Struct, eq=False):
    """A request between `AdaptiveConcurrencyLimit.start` and its outcome or `discard`."""

    started_at: float
    """In monotonic seconds."""
    concurrency: int
    """The number of requests on which the app was working at that time, including this one."""
    is_call: bool


class AdaptiveConcurrencyLimit:
    """Limits concurrent requests to what the app works on in parallel, or can finish in half their timeout.

    Args:
        max_concurrency: The upper bound of the limit (MESHQ_APP_CONCURRENCY).
    """

    def __init__(self, max_concurrency: int) -> None:
        self._max_concurrency = max_concurrency
        self._job_parallelism = float(min(INITIAL_LIMIT, max_concurrency))
        self._call_parallelism = float(max_concurrency)
        self._overload_threshold = inf
        """The lowest concurrency at which a request has queued for too long. Slow start stops below it."""
        self._baseline_seconds: float | None = None
        """The latency of a request that runs alone. It rises at once and falls slowly, like Finagle's Peak EWMA."""
        self._cost: float | None = None
        """The moving average of the app's time per request, as a fraction of the timeout."""
        self._call_timeout = inf
        """After how many seconds the latest call that had queued gave up. Many clients send no deadline."""
        self._silent_since = -inf
        """Since when the app has had requests without responding to any."""
        self._last_contended_at = -inf
        self._latest_answered_start = -inf
        self._has_kept_order = True
        """Whether no answered request has ever been overtaken."""
        self._has_one_worker = False
        """Whether, since the app was last idle, a request has queued for longer than it would have with two workers."""
        self._running: dict[RunningRequest, None] = {}
        self._idle_calls: set[RunningRequest] = set()
        """The running calls that are too old to be queueing. They wait for something else, and so do not count."""
        self._job_count = 0
        self.job_limit = int(self._job_parallelism)
        """The limit for jobs and events."""
        self.total_limit = max_concurrency
        """The limit for all requests together, not counting `idle_call_count`."""

    @property
    def has_capacity(self) -> bool:
        """Whether another job or event may start."""
        return self._job_count < self.job_limit

    @property
    def idle_call_count(self) -> int:
        return len(self._idle_calls)

    @property
    def learned_limit(self) -> int | None:
        """The limit for jobs and events, or None if it has not been measured or equals `max_concurrency`."""
        return self.job_limit if self._cost is not None and self.job_limit < self._max_concurrency else None

    @property
    def is_saturated(self) -> bool:
        """Whether `job_limit` is reached, and is not merely in slow start: the latest request has queued in the app."""
        return not self.has_capacity and self._last_contended_at >= self._silent_since

    def assume_full_parallelism(self) -> None:
        """Skip slow start, and forget any overload."""
        self._job_parallelism = float(self._max_concurrency)
        self._call_parallelism = float(self._max_concurrency)
        self._overload_threshold = inf
        self._update_limits()

    def assume_initial_parallelism(self) -> None:
        """Allow as many jobs and events as a new instance would, unless the limit for all requests is lower."""
        self._job_parallelism = min(max(self._job_parallelism, INITIAL_LIMIT), self._call_parallelism)
        self._update_limits()

    def start(self, now: float, *, is_call: bool) -> RunningRequest:
        if not is_call:
            was_fast = self._cost is not None and self._is_fast(self._cost)
            if was_fast and not self._job_count:  # the next jobs may be slower, so measure again
                self._cost = None
                self._update_limits()
            self._job_count += 1
        if not self._running:
            self._silent_since = now
            self._has_one_worker = False
        request = RunningRequest(now, len(self._running) - len(self._idle_calls) + 1, is_call)
        self._running[request] = None
        return request

    def find_idle_calls(self, now: float) -> None:
        """Update `idle_call_count`. Call this regularly."""
        self._idle_calls = {
            request
            for request in self._running
            if request.is_call and not self._can_queueing_explain(request, now - request.started_at)
        }

    def discard(self, request: RunningRequest) -> None:
        """End a request without using its latency to adjust the limit."""
        del self._running[request]
        if request.is_call:
            self._idle_calls.discard(request)
        else:
            self._job_count -= 1

    def record_response(self, request: RunningRequest, now: float, timeout: float) -> None:
        """End a request that the app has served at `now`. It is late if that has taken more than `timeout` seconds."""
        self.discard(request)
        seconds = now - request.started_at
        seconds_per_request = seconds / request.concurrency
        is_in_order = not self._is_overtaken(request, now)
        # This must precede the update of the baseline, after which any slow request looks like one of a serial app.
        may_have_queued = self._can_queueing_explain(request, seconds)
        self._silent_since = now
        self._latest_answered_start = max(self._latest_answered_start, request.started_at)

        if self._baseline_seconds is None or request.concurrency == 1:
            if not self._is_uncontended(seconds):  # the work itself has become slower
                self._overload_threshold = inf
            self._baseline_seconds = max(seconds, _update_average(self._baseline_seconds, seconds))
        elif is_in_order:  # not even a serial app would need this long for shorter requests
            self._baseline_seconds = max(self._baseline_seconds, seconds_per_request)

        self._has_kept_order &= is_in_order
        if is_in_order and not self._is_uncontended(seconds):
            self._last_contended_at = now
            work_ahead_seconds = (request.concurrency - 1) * self._baseline_seconds
            self._has_one_worker |= may_have_queued and seconds - self._baseline_seconds > work_ahead_seconds / 2
            # Nothing has failed, so rule out a slow dependency: the latency must be about that of a serial app.
            is_serial = UNCONTENDED_LATENCY_FACTOR * seconds_per_request >= self._baseline_seconds
            if may_have_queued and is_serial and seconds > timeout:
                self._lower_parallelism(request, seconds / timeout)
        timeout_fraction = seconds / (min(timeout, self._call_timeout) if request.is_call else timeout)
        self._raise_parallelism(request, seconds, timeout_fraction)
        if is_in_order or not request.is_call:
            self._update_cost(request, timeout_fraction)
        self._update_limits()

    def record_timeout(self, request: RunningRequest, now: float, timeout: float, *, may_be_poll: bool = False) -> None:
        """End a request that has timed out or lost its client.

        Args:
            request: The result of `start`.
            now: The monotonic time at which the app has ended the request, in seconds.
            timeout: The seconds for which its client has waited.
            may_be_poll: Whether it counts only if recent responses have shown contention too.
        """
        self.discard(request)
        seconds = now - request.started_at
        # A request that has spent most of its timeout in the queue says little about the app.
        had_time = seconds > max(self._baseline_seconds or 0.0, timeout / 2)
        if self._is_overtaken(request, now) or (not had_time and now - self._silent_since < timeout):
            return
        if request.is_call:  # a job's timeout is rare and costly, so it needs less evidence
            if had_time and request.concurrency == 1:  # concurrency is not the cause
                self._overload_threshold = inf
            is_poll = may_be_poll and request.started_at > self._last_contended_at + timeout
            if is_poll or not self._can_queueing_explain(request, seconds):
                return
            self._call_timeout = timeout
        timeout_fraction = max(1.0, seconds / timeout)
        if request.concurrency > 1:
            self._lower_parallelism(request, timeout_fraction)
        self._update_cost(request, timeout_fraction)
        if request.is_call and request.concurrency > 1 and self._has_one_worker and self._has_kept_order:
            self._restart_from_one()
        self._update_limits()

    def _is_overtaken(self, request: RunningRequest, now: float) -> bool:
        return self._latest_answered_start > request.started_at + OVERTAKING_MARGIN * (now - request.started_at)

    def _is_fast(self, timeout_fraction: float) -> bool:
        """Return whether `max_concurrency` such requests would finish in half the timeout, even one by one."""
        return 2 * timeout_fraction * self._max_concurrency <= 1

    def _can_queueing_explain(self, request: RunningRequest, seconds: float) -> bool:
        baseline_seconds = self._baseline_seconds
        return baseline_seconds is None or seconds <= MAX_QUEUEING_FACTOR * request.concurrency * baseline_seconds

    def _is_uncontended(self, seconds: float) -> bool:
        return seconds <= UNCONTENDED_LATENCY_FACTOR * (self._baseline_seconds or 0.0)

    def _raise_parallelism(self, request: RunningRequest, seconds: float, timeout_fraction: float) -> None:
        is_slow = not self._is_fast(timeout_fraction)
        lowest = self._job_parallelism if is_slow else self._call_parallelism
        if lowest == self._max_concurrency:
            return
        is_uncontended = self._is_uncontended(seconds)
        # One request too many adds only 1/n to the latency, so disproving an overload takes a stricter test.
        has_not_slowed = seconds <= (self._baseline_seconds or 0.0) * (1 + 0.5 / request.concurrency)
        # One fast request among slow ones disproves nothing, so this uses the average.
        would_threshold_fit = self._cost is not None and 2 * self._cost * self._overload_threshold <= 1
        if would_threshold_fit or (has_not_slowed and request.concurrency >= self._overload_threshold):
            self._overload_threshold = inf
        cutoff = request.started_at - OVERTAKING_MARGIN * seconds
        overtaken_count = sum([other.started_at < cutoff for other in self._running if other not in self._idle_calls])
        # Those have certainly run beside this request. One more tests for a higher parallelism.
        minimum = overtaken_count + 2 if overtaken_count else 1

        def step_up(parallelism: float) -> float:
            if is_uncontended:
                is_in_use = 2 * request.concurrency > parallelism
                is_slow_start = is_in_use and int(parallelism) + 1 < self._overload_threshold
                parallelism += 1 if is_slow_start else ADDITIVE_INCREASE_STEP
            return min(max(parallelism, minimum), self._max_concurrency)

        self._call_parallelism = step_up(self._call_parallelism)
        if is_slow:  # fast requests do not show how the app handles slow ones
            self._job_parallelism = min(step_up(self._job_parallelism), self._call_parallelism)

    def _lower_parallelism(self, request: RunningRequest, timeout_fraction: float) -> None:
        minimum = max(1, int(_get_throughput_limit(timeout_fraction / request.concurrency)))
        self._overload_threshold = min(self._overload_threshold, request.concurrency)
        self._job_parallelism = _step_down(self._job_parallelism, minimum)
        self._call_parallelism = _step_down(self._call_parallelism, minimum)

    def _restart_from_one(self) -> None:
        self._cost = 1.0
        self._overload_threshold = 2
        self._job_parallelism = 1.0
        self._call_parallelism = 1.0

    def _update_cost(self, request: RunningRequest, timeout_fraction: float) -> None:
        if not (request.is_call and self._job_count):  # fast calls must not raise the limit for slow jobs
            self._cost = _update_average(self._cost, min(1.0, timeout_fraction / request.concurrency))

    def _update_limits(self) -> None:
        if self._cost is not None and self._is_fast(self._cost):
            self.job_limit = self._max_concurrency
            self.total_limit = self._max_concurrency
            return
        throughput_limit = 0.0 if self._cost is None else _get_throughput_limit(self._cost)
        self.job_limit = int(max(self._job_parallelism, throughput_limit))
        self.total_limit = int(max(self._call_parallelism, throughput_limit))


def _get_throughput_limit(cost: float) -> float:
    """Return how many requests fit into half the timeout, if each takes the fraction `cost` of it."""
    return 1 / (2 * cost)


def _step_down(parallelism: float, minimum: int) -> float:
    """Subtract one, so that a late request is not replaced, and a single one has little effect."""
    return min(parallelism, max(minimum, int(parallelism) - 1))


def _update_average(average: float | None, sample: float) -> float:
    return sample if average is None else average + (sample - average) / SMOOTHING_SAMPLES

"""Decides what happens to a delivery before and after an attempt at the app. docs/architecture.md has the whole path of
a call.

`decide_before_call` and `decide_after_call` are for waited calls, `decide_before_work` and `decide_after_work` for durable messages. The receiver
carries out the decision in an order that loses nothing: it publishes the reply or the copy before it acknowledges the
original.

If the outcome of a waited call is unknown, the call is repeated only if that is safe (promise 3 of docs/behaviour.md).
If a consumer died, the only trace is the broker's `redelivered` flag. So a call that must not be repeated is refused if
it has this flag. For the same reason such a call is never requeued, which would set the flag; a fresh copy is published
instead.

The circuit breaker stops durable messages to an app that fails several times in a row. While it is open, messages stay
in their queue. After a while it lets one message at a time through (half-open): a success closes it, a failure opens it
again for twice as long. Only `is_breaker_failure` counts as a failure: no answer, or an answer that says that the app cannot work
now. A 500 does not count, because apps answer that to a bad message.

The app handles at most one message of a key at a time, in the order of arrival; other keys proceed in parallel. A
failed message that waits for its next attempt still blocks its key."""

from collections import OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from meshq.core.errors import Code, Problem
from meshq.core.http import IDEMPOTENT_METHODS, FailureKind, HttpResponse, RequestFailure, get_header
from meshq.core.names import Version
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import MAX_EXCERPT_BYTES, Request, is_valid_retry_state
from meshq.core.protocol.topology import MAX_DELAY_SECONDS
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.selectors import Selector
from meshq.core.traffic.routing import MAX_SELECTOR_MISSES

MAX_CRASHES_PER_CALL = 2
"""How many instances a waited call may break. The first instance may be at fault itself; after the second the call is
to blame."""


class RepublishReason(Enum):
    NOT_READY = "not-ready"  # the app did not take the call, so no attempt is used up
    SELECTOR = "selector"  # this instance is outside the selector
    RETRY = "repeat"  # the outcome is unknown and repeating is safe: another attempt


class Republish(NamedTuple):
    """Return the call to its queue, for any instance. `request` has its attempts and misses updated."""

    request: Request
    reason: RepublishReason


class DropRequest(NamedTuple):
    """No caller waits for the answer any more."""


class StartAttempt(NamedTuple):
    """The app gets the message."""


START_ATTEMPT = StartAttempt()


class Completion(NamedTuple):
    """The message was handled."""

    response: HttpResponse | Problem


class RetryAfterDelay(NamedTuple):
    """Back to the queue after `delay` whole seconds in the broker."""

    request: Request
    delay: int


class Requeue(NamedTuple):
    """The app did not take the message, or could not finish. The message stays in its queue and uses up no attempt."""


class SendToDeadLetters(NamedTuple):
    """To the dead letters, for a reason of meshq.core.protocol.dead_letters. `response` is the app's last one."""

    reason: str
    detail: str
    response: HttpResponse | None = None

    @property
    def status(self) -> int | None:
        return None if self.response is None else self.response.status

    @property
    def excerpt(self) -> bytes:
        return b"" if self.response is None else self.response.body[:MAX_EXCERPT_BYTES]


def is_safe_to_retry(request: Request) -> bool:
    """A mirrored copy is not worth a second attempt."""
    if request.mirrored:
        return False
    return request.method in IDEMPOTENT_METHODS or get_header(request.headers, b"idempotency-key") is not None


def is_expired(remaining_ms: int | None) -> bool:
    """Messages are not started after their deadline. `remaining_ms` is from `get_remaining_ms`."""
    return remaining_ms is not None and remaining_ms <= 0


def get_remaining_ms(request: Request, mesh_ms: int, synchronised: bool, local_wait_ms: int) -> int | None:
    """Milliseconds until the deadline; None: no deadline. This is the time left at sending minus the wait here (the
    broker's `expiration` bounds the time in the queue), or less by mesh time if both ends are synchronised. Without
    `remaining_ms` only mesh time counts."""
    remaining_ms, deadline_ms = request.remaining_ms, request.deadline_ms
    if remaining_ms is None:
        return None if deadline_ms is None else deadline_ms - mesh_ms
    if deadline_ms is None or not synchronised:
        return remaining_ms - local_wait_ms
    return min(remaining_ms - local_wait_ms, deadline_ms - mesh_ms)


def decide_before_call(
    request: Request, instance_lost: bool, selector: Selector | None, version: Version, remaining_ms: int | None
) -> StartAttempt | DropRequest | Republish | Problem:
    """Whether a waited call may start, or what its caller is told. `lost`: an instance that may have started it was
    lost."""
    if is_expired(remaining_ms):
        return DropRequest()
    if instance_lost and not is_safe_to_retry(request):
        return Problem(
            Code.BAD_GATEWAY,
            f"the instance that had this {request.method} was lost before it answered, so its outcome is unknown; "
            "the mesh does not repeat it, because the app might handle it twice (an Idempotency-Key makes that safe)",
            retryable=False,
        )
    if request.crash_count >= MAX_CRASHES_PER_CALL:
        detail = f"{request.crash_count} instances broke off or were lost while they had this {request.method}: no other instance gets it"
        return Problem(Code.BAD_GATEWAY, detail, retryable=False)
    if selector is not None and not selector.matches(version):
        if request.selector_misses >= MAX_SELECTOR_MISSES:
            return Problem(Code.NO_SUCH_VERSION, f"no instance that satisfies {selector.text!r} took the call")
        return Republish(request._replace(selector_misses=request.selector_misses + 1), RepublishReason.SELECTOR)
    return START_ATTEMPT


def decide_after_call(
    request: Request, outcome: HttpResponse | RequestFailure, max_attempts: int
) -> HttpResponse | Problem | Republish:
    """The caller's answer after an attempt, or Republish to try another instance. `attempts` and MAX_CRASHES_PER_CALL both limit
    the attempts at a call that is safe to repeat."""
    if isinstance(outcome, HttpResponse):
        return outcome
    failure, detail, _, possible_starts = outcome
    if failure is FailureKind.CONNECTION_REFUSED:
        return Republish(request, RepublishReason.NOT_READY)
    if failure is FailureKind.TOO_LARGE:
        return Problem(Code.BAD_GATEWAY, detail, retryable=False)
    is_safe = is_safe_to_retry(request)
    crash_count = request.crash_count + possible_starts
    if is_safe and crash_count < MAX_CRASHES_PER_CALL and request.attempt < max_attempts:
        return Republish(request._replace(attempt=request.attempt + 1, crash_count=crash_count), RepublishReason.RETRY)
    if failure is FailureKind.TIMEOUT:
        return Problem(Code.DEADLINE, detail, retryable=is_safe)
    return Problem(Code.BAD_GATEWAY, detail, retryable=is_safe and crash_count < MAX_CRASHES_PER_CALL)


def decide_before_work(
    request: Request, selector: Selector | None, version: Version, remaining_ms: int | None
) -> StartAttempt | RetryAfterDelay | SendToDeadLetters:
    if is_expired(remaining_ms):
        return SendToDeadLetters(
            dead_letters.DEADLINE_EXCEEDED,
            f"its deadline passed {-(remaining_ms or 0) / 1000:g} s before it could be started",
        )
    if selector is not None and not selector.matches(version):
        if request.selector_misses >= MAX_SELECTOR_MISSES:
            return SendToDeadLetters(
                dead_letters.NO_SUCH_VERSION, f"no instance that satisfies {selector.text!r} took it"
            )
        return RetryAfterDelay(request._replace(selector_misses=request.selector_misses + 1), 0)
    return START_ATTEMPT


def decide_after_work(
    request: Request,
    outcome: HttpResponse | RequestFailure,
    retry: RetryPolicy,
    jitter: float,
    now_ms: int,
    shared_failure: bool = False,
) -> Completion | RetryAfterDelay | Requeue | SendToDeadLetters:
    """Decide on a durable message. `jitter` is random, from 0 to 1; `now_ms` is for a Retry-After with a date.
    `shared_failure`: the app broke off other messages too, so this one may not be to blame, and its first such failure uses up
    no attempt."""
    if request.mirrored:
        retry = retry._replace(attempts=1)
    if isinstance(outcome, HttpResponse):
        return _decide_after_response(request, outcome, retry, jitter, now_ms)
    if outcome.kind in (FailureKind.CONNECTION_REFUSED, FailureKind.CANCELLED):  # the latter: this sidecar stops
        return Requeue()
    if outcome.status is not None:  # the answer is too large to carry, but its status is known
        decision = _decide_after_response(request, HttpResponse(outcome.status, []), retry, jitter, now_ms)
        too_large = Problem(Code.BAD_GATEWAY, outcome.detail, retryable=False)
        return Completion(too_large) if isinstance(decision, Completion) else decision
    if shared_failure and not request.crash_count and retry.attempts > 1:
        return RetryAfterDelay(request._replace(crash_count=1), _backoff_seconds(request, retry, jitter))
    if request.attempt >= retry.attempts:
        return SendToDeadLetters(
            dead_letters.ATTEMPTS_EXHAUSTED, f"{outcome.detail} (the last of {request.attempt} attempts)"
        )
    return RetryAfterDelay(request._replace(attempt=request.attempt + 1), _backoff_seconds(request, retry, jitter))


def _decide_after_response(
    request: Request, response: HttpResponse, retry: RetryPolicy, jitter: float, now_ms: int
) -> Completion | RetryAfterDelay | SendToDeadLetters:
    if response.status < 400:
        return Completion(response)
    retry_header = get_header(response.headers, b"meshq-retry")
    is_retry_requested = retry_header or get_header(response.headers, b"meshq-retry-state")
    if retry_header == b"no" or not (
        is_retry_requested or response.status >= 500 or response.status in (408, 425, 429)
    ):
        return SendToDeadLetters(
            dead_letters.REJECTED, f"the app answered {response.status}: the message is wrong", response
        )
    if request.attempt >= retry.attempts:
        detail = f"the app answered {response.status} to the last of {request.attempt} attempts"
        return SendToDeadLetters(dead_letters.ATTEMPTS_EXHAUSTED, detail, response)
    retry_after = get_header(response.headers, b"retry-after")
    wait_seconds = None if retry_after is None else _parse_retry_after(retry_after.decode("latin-1"), now_ms)
    delay = (
        _backoff_seconds(request, retry, jitter)
        if wait_seconds is None
        else min(int(wait_seconds + 0.5), MAX_DELAY_SECONDS)
    )
    return RetryAfterDelay(
        request._replace(attempt=request.attempt + 1, retry_state=get_retry_state(response) or request.retry_state),
        delay,
    )


def get_retry_state(response: HttpResponse) -> str:
    """Return the app's `Meshq-Retry-State` for the next attempt, or "" if it is missing or invalid."""
    state = (get_header(response.headers, b"meshq-retry-state") or b"").decode("latin-1")
    return state if is_valid_retry_state(state) else ""


MAX_RETRY_AFTER_SECONDS = 24 * 3600
"""Seconds; apps cannot ask for more."""


def _backoff_seconds(request: Request, retry: RetryPolicy, jitter: float) -> int:
    """Seconds before the next attempt."""
    delay = retry.delays[min(request.attempt, len(retry.delays)) - 1] if retry.delays else 0.0
    # Up to 20 % of jitter, so that messages that failed together are not retried together.
    return int(min(delay * (1 + jitter / 5) + 0.5, MAX_DELAY_SECONDS))


def _parse_retry_after(text: str, now_ms: int) -> float | None:
    """Seconds (RFC 9110 section 10.2.3: a number or a date); None if invalid."""
    if text.isascii() and text.isdigit():
        return float(min(int(text[:9]), MAX_RETRY_AFTER_SECONDS))
    from email.utils import parsedate_to_datetime  # costs a megabyte, and is rarely needed

    try:
        retry_at = parsedate_to_datetime(text)
    except (ValueError, OverflowError):  # the latter for a year out of range
        return None
    if retry_at.tzinfo is None:
        retry_at = retry_at.replace(tzinfo=UTC)
    seconds = (retry_at - datetime.fromtimestamp(now_ms / 1000, UTC)).total_seconds()
    return min(max(seconds, 0.0), MAX_RETRY_AFTER_SECONDS)


BREAKER_FAILURE_THRESHOLD = 10
"""Failures in a row that open the breaker."""
INITIAL_OPEN_SECONDS, MAX_OPEN_SECONDS = 1.0, 30.0


class CircuitState(Enum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


def is_breaker_failure(outcome: HttpResponse | RequestFailure) -> bool:
    if isinstance(outcome, HttpResponse):
        return outcome.status in (429, 502, 503, 504)
    return outcome.kind not in (FailureKind.TOO_LARGE, FailureKind.CANCELLED)


class CircuitBreaker:
    def __init__(self) -> None:
        self.state = CircuitState.CLOSED
        self._failures = 0
        self._open_seconds = INITIAL_OPEN_SECONDS

    def record_success(self) -> bool:
        """Returns whether this closed the breaker."""
        if not self._failures:
            return False
        self._failures, self._open_seconds = 0, INITIAL_OPEN_SECONDS
        closed, self.state = self.state is not CircuitState.CLOSED, CircuitState.CLOSED
        return closed

    def record_failure(self) -> float | None:
        """If this failure opens the breaker, returns for how many seconds."""
        self._failures += 1
        if self.state is CircuitState.OPEN or (
            self.state is CircuitState.CLOSED and self._failures < BREAKER_FAILURE_THRESHOLD
        ):
            return None
        self.state = CircuitState.OPEN
        seconds, self._open_seconds = self._open_seconds, min(2 * self._open_seconds, MAX_OPEN_SECONDS)
        return seconds

    def enter_half_open(self) -> None:
        """Go half-open, unless an earlier message has closed the breaker meanwhile."""
        if self.state is CircuitState.OPEN:
            self.state = CircuitState.HALF_OPEN


T = TypeVar("T")


class KeyQueues(Generic[T]):
    """A queue for each key. One item per key has its turn; the others wait in order."""

    def __init__(self) -> None:
        self._queues: dict[str, deque[T]] = {}

    def enqueue(self, key: str, item: T) -> bool:
        """Returns whether the item has its turn now."""
        queue = self._queues.get(key)
        if queue is None:
            self._queues[key] = deque()
            return True
        queue.append(item)
        return False

    def release(self, key: str) -> T | None:
        """End the present turn. Returns the next item of the key, which has its turn now."""
        queue = self._queues[key]
        if queue:
            return queue.popleft()
        del self._queues[key]
        return None

    def clear(self) -> None:
        """Drop all items. They may refer back to this object, and the cycle would keep them in memory."""
        self._queues.clear()

    def __len__(self) -> int:
        """How many keys have a turn."""
        return len(self._queues)


BLOCK_THRESHOLD = 2.0
"""The total blame at which a request is kept out. A request that was alone at the app when it broke off gets 1."""
MIN_BLAME_PER_CRASH = 0.25
"""The least blame for a request that was one of many at the app."""
INITIAL_BLOCK_SECONDS, MAX_BLOCK_SECONDS = 5.0, 60.0
SUSPECT_TTL_SECONDS = 2 * MAX_BLOCK_SECONDS
"""Seconds after which a request is forgotten."""
MAX_SUSPECTS = 1000


@dataclass(slots=True)
class _Suspect:
    crash_count: int = 0
    blame: float = 0.0
    responses_at_crash: int = -1
    """`PoisonRequestDetector._response_count` when this request last broke the app."""
    block_seconds: float = INITIAL_BLOCK_SECONDS
    blocked_until: float = 0.0
    last_crash_at: float = 0.0


class PoisonRequestDetector:
    """Tracks requests that make the app break off every time, although it answers others.

    A URL that crashes its app, requested once a second, would take one instance after the other away from all callers.
    So a request that made the app break off twice is kept out, and tried again after a while. If the app answers
    nothing at all, the fault is the app's, and every request goes through."""

    def __init__(self) -> None:
        self._suspects: OrderedDict[Hashable, _Suspect] = OrderedDict()
        self._response_count = 0
        self._responses_at_last_crash = -1
        """The number of answers at the last break."""

    def has_recent_crash(self, now: float) -> bool:
        """Whether the app broke off recently."""
        while self._suspects and next(iter(self._suspects.values())).last_crash_at < now - SUSPECT_TTL_SECONDS:
            self._suspects.popitem(last=False)
        return bool(self._suspects)

    def record_response(self, request: Request) -> None:
        self._response_count += 1
        if self._suspects:
            for fingerprint in _fingerprints(request):
                self._suspects.pop(fingerprint, None)

    def get_crash_count(self, request: Request) -> int:
        """How often the app broke off with this request since it last answered it."""
        return max(
            (suspect.crash_count for suspect in map(self._suspects.get, _fingerprints(request)) if suspect), default=0
        )

    @property
    def is_app_suspect(self) -> bool:
        """The app has answered nothing since the last break, so it may be at fault itself."""
        return self._response_count == self._responses_at_last_crash

    def record_crash(self, request: Request, in_flight: int, now: float) -> float | None:
        """The app broke off with `in_flight` requests in flight. Returns the seconds for which this one is kept out, or
        None."""
        self._responses_at_last_crash = self._response_count
        for fingerprint in _fingerprints(request):
            suspect = self._suspects.setdefault(fingerprint, _Suspect())
            suspect.crash_count += 1
            suspect.last_crash_at = now
            self._suspects.move_to_end(fingerprint)
            if suspect.responses_at_crash != self._response_count:
                suspect.responses_at_crash = self._response_count
                suspect.blame += max(1 / in_flight, MIN_BLAME_PER_CRASH)
            if suspect.blame >= BLOCK_THRESHOLD:
                suspect.block_seconds, suspect.blocked_until = (
                    min(2 * suspect.block_seconds, MAX_BLOCK_SECONDS),
                    now + suspect.block_seconds,
                )
        while len(self._suspects) > MAX_SUSPECTS:
            self._suspects.popitem(last=False)
        return max(
            (
                suspect.blocked_until - now
                for suspect in map(self._suspects.get, _fingerprints(request))
                if suspect and suspect.blocked_until
            ),
            default=None,
        )

    def get_block_reason(self, request: Request, now: float) -> str:
        """Why the app does not get the request, or "". Once the ban has expired, only a request that broke no other
        instance is tried."""
        for suspect in map(self._suspects.get, _fingerprints(request)):
            if (
                suspect is not None
                and suspect.blame >= BLOCK_THRESHOLD
                and (now < suspect.blocked_until or request.crash_count)
            ):
                return (
                    f"the app broke off each of the {suspect.crash_count} times that it got this {request.method}, and answers others: "
                    f"the sidecar tries again in {max(1, round(suspect.blocked_until - now))} s"
                )
        return ""


def _fingerprints(request: Request) -> tuple[Hashable, ...]:
    """The path, and the exact request: the query or the body may be to blame."""
    path = request.target.partition(b"?")[0]
    return (request.method, path), (request.method, request.target, hash(request.body))

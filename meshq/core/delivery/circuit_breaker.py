"""The circuit breaker that pauses durable messages while an app is failing.

After several consecutive failures the circuit opens, and durable messages stay in their queue. After a pause it becomes
half-open and admits one message at a time. A success closes it, and a failure reopens it for twice as long.
`is_breaker_failure` defines a failure: no response, or a status that means the app is unavailable. A 500 does not
count, because apps also return it for an invalid message.
"""

from enum import Enum

from meshq.core.http import FailureKind, HttpResponse, RequestFailure

BREAKER_FAILURE_THRESHOLD = 10
"""The number of consecutive failures that opens the circuit."""
INITIAL_OPEN_SECONDS = 1.0
MAX_OPEN_SECONDS = 30.0


class CircuitState(Enum):
    """The state of a `CircuitBreaker`."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


def is_breaker_failure(outcome: HttpResponse | RequestFailure) -> bool:
    """Return whether an attempt's outcome counts towards opening the circuit."""
    if isinstance(outcome, HttpResponse):
        return outcome.status in (429, 502, 503, 504)
    return outcome.kind not in (FailureKind.TOO_LARGE, FailureKind.CANCELLED)


class CircuitBreaker:
    """Pauses the delivery of durable messages after consecutive app failures.

    The breaker has no timer. Its owner calls `enter_half_open` when the pause has ended.
    """

    def __init__(self) -> None:
        self.state = CircuitState.CLOSED
        self._consecutive_failures = 0
        self._open_seconds = INITIAL_OPEN_SECONDS

    def record_success(self) -> bool:
        """Reset the failure count, and return whether this closed the circuit."""
        if not self._consecutive_failures:
            return False
        self._consecutive_failures = 0
        self._open_seconds = INITIAL_OPEN_SECONDS
        did_close = self.state is not CircuitState.CLOSED
        self.state = CircuitState.CLOSED
        return did_close

    def record_failure(self) -> float | None:
        """Count a failure. If it opens the circuit, return how many seconds to stay open; otherwise return None."""
        self._consecutive_failures += 1
        if self.state is CircuitState.OPEN:
            return None
        if self.state is CircuitState.CLOSED and self._consecutive_failures < BREAKER_FAILURE_THRESHOLD:
            return None
        self.state = CircuitState.OPEN
        seconds = self._open_seconds
        self._open_seconds = min(2 * self._open_seconds, MAX_OPEN_SECONDS)
        return seconds

    def enter_half_open(self) -> None:
        """Make the circuit half-open, unless an in-flight message has closed it in the meantime."""
        if self.state is CircuitState.OPEN:
            self.state = CircuitState.HALF_OPEN

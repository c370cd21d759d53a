"""The time that an app has for a message, and how it must relate to the broker's consumer timeout.

RabbitMQ redelivers a message that stays unacknowledged for longer than its consumer timeout, even if the app is still
processing it. See docs/internals/broker-topology.md, "Consumer timeout".
"""

from enum import Enum, auto
from math import ceil

from meshq.core.parsing.units import parse_duration_seconds

DEFAULT_APP_TIMEOUT_SECONDS = 10 * 60.0
"""The default of MESHQ_APP_TIMEOUT. It limits silence, because each progress report restarts it."""
LONG_JOB_SECONDS = 60.0
"""A durable message is a *long job* if a longer timeout is configured for it, or once it has run for longer.

Without a configured timeout, admission plans for this duration. The default timeout only detects a hang.
"""
MAX_OVERDUE_SECONDS = 10 * 60.0
"""How long a durable message may stay at the app after its timeout, until it is dead-lettered."""
DEFAULT_IDLE_TIMEOUT_SECONDS = 300.0
"""The default of MESHQ_STREAM_IDLE_TIMEOUT."""
MAX_APP_TIMEOUT_SECONDS = 24 * 3600.0
DEFAULT_CONSUMER_TIMEOUT_SECONDS = 30 * 60.0
"""RabbitMQ's default `consumer_timeout`, which broker-config/rabbitmq.conf also sets."""
QUEUE_CONSUMER_TIMEOUT_SECONDS = 25 * 3600.0
"""The consumer timeout of meshq's queues for durable messages, on a broker that supports one per queue."""
CONSUMER_TIMEOUT_MARGIN_SECONDS = 10 * 60.0
"""The part of the consumer timeout that is reserved for a message's wait in the sidecar, and for its settlement."""
MAX_CALL_TIMEOUT_SECONDS = DEFAULT_CONSUMER_TIMEOUT_SECONDS - CONSUMER_TIMEOUT_MARGIN_SECONDS
"""The most time that an app has for a call from an external AMQP client, which stays unacknowledged meanwhile."""
MAX_PAUSE_SECONDS = 60.0
"""The time after which the timeout of a waiting handler runs again, unless it has followed a job since."""
TIMER_TOLERANCE_SECONDS = 0.002
"""How early a timer may fire."""


class ConsumerTimeoutScope(Enum):
    """The narrowest scope in which a client can set the broker's consumer timeout."""

    BROKER = auto()  # only the operator can
    QUEUE = auto()  # for the queues that the client declares
    CONSUMER = auto()  # for any queue

    @classmethod
    def of_rabbitmq(cls, version: tuple[int, ...]) -> ConsumerTimeoutScope:
        if version >= (4, 3):
            return cls.CONSUMER
        return cls.QUEUE if version >= (3, 12) else cls.BROKER


def parse_app_timeout(value: object) -> float:
    """Parse a duration such as `2h`, or a number of seconds. Raise ValueError if it is invalid or out of range."""
    seconds = parse_duration_seconds(value)
    if not 0.001 <= seconds <= MAX_APP_TIMEOUT_SECONDS:
        raise ValueError("expected a duration above 0, up to 24h")
    return seconds


class AttemptTimeout:
    """The timeout of one attempt, which does not run while its handler waits for jobs. Times are monotonic seconds.

    Args:
        started_at: The start of the attempt.
        seconds: The time for which the app may work.
        max_seconds: The longest duration of the attempt, including its pauses and restarts.
    """

    def __init__(self, started_at: float, seconds: float, max_seconds: float) -> None:
        self._seconds = seconds
        self._expires_at = started_at + seconds
        self._latest_expiry = started_at + max_seconds
        self._max_seconds = max_seconds
        self._paused_at: float | None = None
        self._waited_seconds = 0.0

    def set_seconds(self, seconds: float) -> None:
        """Change the time for which the app may work, as if it had applied from the start."""
        self._expires_at += seconds - self._seconds
        self._seconds = seconds

    def restart(self, now: float) -> None:
        self._expires_at = now + self._seconds - self._get_pause_seconds(now)

    def pause(self, now: float) -> None:
        """Stop the timeout for the next `MAX_PAUSE_SECONDS`, or until `resume`."""
        self.resume(now)
        self._paused_at = now

    def resume(self, now: float) -> None:
        pause_seconds = self._get_pause_seconds(now)
        self._expires_at += pause_seconds
        self._waited_seconds += pause_seconds
        self._paused_at = None

    def is_used_up_by_waiting(self, now: float) -> bool:
        """Return whether the attempt has mostly waited, and could reach its longest duration in one more pause."""
        return self._waited_seconds > self._max_seconds / 2 and now + MAX_PAUSE_SECONDS >= self._latest_expiry

    def get_remaining_seconds(self, now: float) -> float:
        """Return the time that would remain if the job resumed now, in whole seconds; 0 once it has timed out."""
        expires_at = min(self._expires_at + self._get_pause_seconds(now), self._latest_expiry)
        # Rounding up keeps a job that has paused just before its timeout from being checked in a tight loop.
        return max(0, ceil(expires_at - now - TIMER_TOLERANCE_SECONDS))

    def _get_pause_seconds(self, now: float) -> float:
        return 0.0 if self._paused_at is None else min(now - self._paused_at, MAX_PAUSE_SECONDS)

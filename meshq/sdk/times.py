"""Times as apps give them: a number of seconds or a timedelta, a Unix time or a datetime."""

from datetime import datetime, timedelta

Seconds = float | timedelta
"""A duration."""
Timestamp = float | datetime
"""A point in time: Unix seconds, or a timezone-aware datetime."""

MIN_UNIX_TIME = 10**9
"""A Unix time in 2001. A smaller number was surely meant as seconds from now, and is refused."""


def to_seconds(duration: Seconds) -> float:
    """Raises ValueError.

    >>> to_seconds(timedelta(minutes=2)), to_seconds(0.5)
    (120.0, 0.5)
    """
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 <= seconds < 10**9:
        raise ValueError(f"{duration} is not a number of seconds")
    return seconds


def to_unix_time(timestamp: Timestamp) -> float:
    """Raises ValueError.

    >>> from datetime import UTC
    >>> to_unix_time(datetime(1970, 1, 2, tzinfo=UTC))
    86400.0
    """
    if not isinstance(timestamp, datetime):
        if isinstance(timestamp, int | float) and timestamp >= MIN_UNIX_TIME:
            return timestamp
        raise ValueError(
            f"{timestamp!r} is no moment of today: write datetime.now(UTC) + timedelta(seconds=30), for instance"
        )
    if timestamp.tzinfo is None:
        raise ValueError(f"{timestamp!r} has no time zone: write datetime.now(UTC), for instance")
    return timestamp.timestamp()

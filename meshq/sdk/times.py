"""Times as apps give them: a number of seconds or a timedelta, a Unix time or a datetime."""

from datetime import datetime, timedelta

Seconds = float | timedelta
"""A duration."""
Moment = float | datetime
"""A point in time: Unix seconds, or a timezone-aware datetime."""

LONG_AGO = 10**9
"""A Unix time in 2001. A smaller number was surely meant as seconds from now, and is refused."""


def seconds(given: Seconds) -> float:
    """Raises ValueError.

    >>> seconds(timedelta(minutes=2)), seconds(0.5)
    (120.0, 0.5)
    """
    found = given.total_seconds() if isinstance(given, timedelta) else given
    if not 0 <= found < 10**9:
        raise ValueError(f"{given} is not a number of seconds")
    return found


def unix_time(given: Moment) -> float:
    """Raises ValueError.

    >>> from datetime import UTC
    >>> unix_time(datetime(1970, 1, 2, tzinfo=UTC))
    86400.0
    """
    if not isinstance(given, datetime):
        if isinstance(given, int | float) and given >= LONG_AGO:
            return given
        raise ValueError(
            f"{given!r} is no moment of today: write datetime.now(UTC) + timedelta(seconds=30), for instance"
        )
    if given.tzinfo is None:
        raise ValueError(f"{given!r} has no time zone: write datetime.now(UTC), for instance")
    return given.timestamp()

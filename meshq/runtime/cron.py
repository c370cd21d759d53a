"""Evaluates cron expressions with cronsim, which follows Debian's cron, also when daylight saving time changes."""

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError


def load_time_zone(name: str) -> ZoneInfo:
    """Return an IANA time zone. Raise ValueError if it is unknown."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(f"{name!r} is not a time zone such as Europe/Paris") from None


def iter_due_times(cron: str, time_zone: str, after_ms: int) -> Iterator[int]:
    """Yield, without end, the matching times that are later than `after_ms`, in Unix milliseconds.

    Raises:
        ValueError: The expression is invalid or matches no date, or the time zone is unknown.
    """
    start = datetime.fromtimestamp(after_ms // 1000, load_time_zone(time_zone))
    try:
        times = CronSim(cron, start)
    except CronSimError as error:
        raise ValueError(f"{cron!r} is not a valid cron expression: {str(error).lower()}") from None
    for time in times:
        due_ms = round(time.timestamp() * 1000)
        if due_ms > after_ms:  # in a repeated hour, cronsim returns the first occurrence even if that has passed
            yield due_ms
    raise ValueError(f"{cron!r} is not a valid cron expression: it matches no date")

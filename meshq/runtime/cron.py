"""Evaluates cron expressions with cronsim, which follows Debian's cron, also when daylight saving time changes."""

import heapq
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import takewhile, tee
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from meshq.core.jobs.schedules import CRON_MACROS

MAX_YEARS_AHEAD = 50


def load_time_zone(name: str) -> ZoneInfo:
    """Return an IANA time zone. Raise ValueError if it is unknown."""
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(f"{name!r} is not a time zone such as Europe/Paris") from None


def iter_due_times(cron: str, time_zone: str, after_ms: int) -> Iterator[int]:
    """Yield the matching times that are later than `after_ms`, in Unix milliseconds.

    Raises:
        ValueError: The expression is invalid or matches no further date, or the time zone is unknown.
    """
    cron = CRON_MACROS.get(cron, cron)
    start = datetime.fromtimestamp(after_ms // 1000, load_time_zone(time_zone))
    has_wildcard_time = any(field.startswith("*") for field in cron.split()[:2])
    try:
        timestamps = (
            _iter_occurrences(cron, start) if has_wildcard_time else map(datetime.timestamp, CronSim(cron, start))
        )
    except CronSimError as error:
        raise ValueError(f"{cron!r} is not a valid cron expression: {str(error).lower()}") from None
    previous_ms = after_ms
    for timestamp in timestamps:
        due_ms = round(timestamp * 1000)
        if due_ms > previous_ms:  # in a repeated hour, the first occurrence may have passed
            previous_ms = due_ms
            yield due_ms
    raise ValueError(f"{cron!r} is not a valid cron expression: it matches no date")


def _iter_occurrences(cron: str, start: datetime) -> Iterator[float]:
    """Yield the Unix times at which the local clock matches, in order and with duplicates.

    cronsim gets no time zone here, because it can loop forever where clocks change within an hour (Pacific/Chatham).
    """
    zone = start.tzinfo

    def localize(local_times: Iterator[datetime], fold: int) -> Iterator[float]:
        for local_time in local_times:
            timestamp = local_time.replace(tzinfo=zone, fold=fold).timestamp()
            is_skipped = datetime.fromtimestamp(timestamp, zone).replace(tzinfo=None) != local_time
            if not is_skipped:
                yield timestamp

    # If clocks are about to go back, earlier local times will occur again.
    setback = timedelta(seconds=start.replace(fold=1).timestamp() - start.timestamp())
    matches = CronSim(cron, start.replace(tzinfo=None) - setback)
    first, second = tee(takewhile(lambda match: match.year <= start.year + MAX_YEARS_AHEAD, matches))
    return iter(heapq.merge(localize(first, fold=0), localize(second, fold=1)))

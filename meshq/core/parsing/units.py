"""Parses and formats durations (`250ms`, `2s`, `1m`), sizes (`4MiB`) and RFC 3339 timestamps."""

import math
import re
from datetime import UTC, datetime

_DURATION = re.compile(r"(\d{1,13})(?:\.(\d{1,3}))?(ms|s|m|h|d)", re.ASCII)
_SIZE = re.compile(r"(\d{1,12})\s?(B|KiB|MiB|GiB|kB|MB|GB)?", re.ASCII)
_UNIT_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_UNIT_BYTES = {"B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "kB": 10**3, "MB": 10**6, "GB": 10**9}


def parse_duration_ms(text: str) -> int:
    """Convert a duration such as `1.5s` to milliseconds. Raise ValueError if it is invalid or over a year."""
    match = _DURATION.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:40]!r} is not a duration such as 250ms, 2s, 1m or 1h")
    whole, fraction, unit = match.groups(default="")
    milliseconds: int = int(whole + fraction) * _UNIT_MS[unit] // 10 ** len(fraction)
    if milliseconds > 366 * _UNIT_MS["d"]:
        raise ValueError(f"{text[:40]!r} is longer than a year")
    return milliseconds


def format_duration_ms(milliseconds: int) -> str:
    """Format a duration in the largest unit that yields a whole number: 120000 as `2m`, 1500 as `1500ms`."""
    if not milliseconds:
        return "0s"
    unit = next(unit for unit, size in reversed(_UNIT_MS.items()) if milliseconds % size == 0)
    return f"{milliseconds // _UNIT_MS[unit]}{unit}"


def parse_size(text: str) -> int:
    """Convert a size such as `4MiB` to bytes. A bare number means bytes. Raise ValueError if it is invalid."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text[:40]!r} is not a size such as 65536, 512KiB or 4MiB")
    return int(match[1]) * _UNIT_BYTES[match[2] or "B"]


# RFC 3339 section 5.6, without its leap seconds.
_TIMESTAMP = re.compile(
    r"\d{4}-\d\d-\d\d[Tt](?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,9})?(?:[Zz]|[+-](?:[01]\d|2[0-3]):[0-5]\d)",
    re.ASCII,
)


def parse_timestamp(text: str) -> datetime:
    """Parse an RFC 3339 time into UTC, truncated to microseconds. Raise ValueError if it is invalid."""
    if _TIMESTAMP.fullmatch(text) is not None:
        try:
            return datetime.fromisoformat(text.upper()).astimezone(UTC)
        except ValueError, OverflowError:  # the 30th of February, the year 0
            pass
    raise ValueError(f"{text[:40]!r} is not a time such as 2026-11-01T00:00:00Z (RFC 3339)")


def format_timestamp(time: datetime) -> str:
    """Format a time as RFC 3339 in UTC. Raise ValueError if it has no time zone."""
    if time.tzinfo is None:
        raise ValueError(f"{time} names no time zone: write it as 2026-11-01T00:00:00Z")
    return time.astimezone(UTC).isoformat().replace("+00:00", "Z")


def pluralize(number: int | None, noun: str) -> str:
    """Format a count with its noun, as in `1 event` or `1,200 events`. None means an unknown number."""
    if number is None:
        return f"an unknown number of {noun}s"
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def round_finite(value: float | None, digits: int = 3) -> float | None:
    """Round a number for JSON output. Infinity and NaN, which JSON cannot represent, become None."""
    return None if value is None or not math.isfinite(value) else round(value, digits)

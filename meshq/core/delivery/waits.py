"""The `Meshq-Wait` header, with which a job's handler ends its attempt until one of some named values exists."""

import re
from typing import NamedTuple

from meshq.core.parsing.units import parse_duration_ms

MAX_AWAITED_NAMES = 8
_NAME_REGEX = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:|+-]{0,199}")


class Wait(NamedTuple):
    """What a job waits for. The times are in mesh time, and 0 until the store has fixed the timeouts."""

    timeouts_ms: dict[str, int]
    since_ms: int = 0
    until_ms: int = 0


def check_value_name(name: str) -> str:
    """Return the name of a value or a wait. Raise `ValueError` if it is invalid."""
    if not _NAME_REGEX.fullmatch(name):
        raise ValueError(
            f"{name[:64]!r} is not a valid name: use up to 200 ASCII letters, digits and _ . : | + -, "
            "starting with a letter or a digit"
        )
    return name


def parse_wait(header: str) -> Wait:
    """Parse a header such as `approval=7d, reminder=1d`. Raises `ValueError`."""
    items = [item.partition("=") for item in header.split(",")]
    if len(items) > MAX_AWAITED_NAMES:
        raise ValueError(f"a job can wait for at most {MAX_AWAITED_NAMES} names at a time")
    if not all(separator for _, separator, _ in items):
        raise ValueError("give each name a timeout, as in approval=7d")
    return Wait({check_value_name(name.strip()): parse_duration_ms(timeout) for name, _, timeout in items})

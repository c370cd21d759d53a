"""The findings of `meshq check`: one sentence each, with a hint."""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import Enum
from typing import NamedTuple

BROKER_CONNECTIONS, BROKER_CHANNELS = 2, 7
"""Per sidecar whose app serves one major version. docs/deploying.md, "What a mesh takes of the broker", lists what adds
to these."""


class Health(Enum):
    GOOD = "√"
    WARNING = "‼"
    BAD = "×"


SOON = timedelta(days=30)
"""A certificate gets a warning this long before it expires."""


class Finding(NamedTuple):
    health: Health
    what: str
    hint: str = ""
    """What to do about it."""


def good(what: str) -> Finding:
    return Finding(Health.GOOD, what)


def unless(fault: object, well: str, otherwise: Finding) -> Finding:
    return otherwise if fault else good(well)


def lasting(certificates: str, authority: str, end: datetime, now: datetime, hint: str) -> Finding:
    """`authority` names the certificate that expires at `end`: a CA's, or the `certificates` themselves."""
    ends = Finding(Health.BAD if end < now else Health.WARNING, f"{authority} ends on {end:%Y-%m-%d}", hint)
    return unless(end < now + SOON, f"{certificates} good until {end:%Y-%m-%d}", ends)


def is_late(begin: datetime, end: datetime, now: datetime) -> bool:
    """Whether the certificate's renewal is overdue. Automatic renewal happens when a third of its life is left."""
    return end - now < min(SOON, (end - begin) / 4)


def numbers_of(version: str) -> tuple[int, ...]:
    """The first two numbers of the version."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def some(names: Iterable[str], most: int = 3) -> str:
    every = list(names)
    return ", ".join(every[:most]) + (f" and {len(every) - most} more" if len(every) > most else "")

"""The findings of `meshq check`: one sentence each, with a hint."""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import Enum
from typing import NamedTuple

BROKER_CONNECTIONS, BROKER_CHANNELS = 2, 7
"""Per sidecar whose app serves one major version. docs/deploying.md, "What a mesh takes of the broker", lists what adds
to these."""


class CheckStatus(Enum):
    GOOD = "√"
    WARNING = "‼"
    BAD = "×"


EXPIRY_WARNING_PERIOD = timedelta(days=30)
"""A certificate gets a warning this long before it expires."""


class Finding(NamedTuple):
    status: CheckStatus
    message: str
    hint: str = ""
    """What to do about it."""


def good_finding(message: str) -> Finding:
    return Finding(CheckStatus.GOOD, message)


def check_that(problem: object, ok_message: str, failure: Finding) -> Finding:
    return failure if problem else good_finding(ok_message)


def check_expiry(certificates: str, authority: str, not_after: datetime, now: datetime, hint: str) -> Finding:
    """`authority` names the certificate that expires at `not_after`: a CA's, or the `certificates` themselves."""
    expiring = Finding(
        CheckStatus.BAD if not_after < now else CheckStatus.WARNING, f"{authority} ends on {not_after:%Y-%m-%d}", hint
    )
    return check_that(
        not_after < now + EXPIRY_WARNING_PERIOD, f"{certificates} good until {not_after:%Y-%m-%d}", expiring
    )


def is_renewal_overdue(not_before: datetime, not_after: datetime, now: datetime) -> bool:
    """Whether the certificate's renewal is overdue. Automatic renewal happens when a third of its life is left."""
    return not_after - now < min(EXPIRY_WARNING_PERIOD, (not_after - not_before) / 4)


def parse_major_minor(version: str) -> tuple[int, ...]:
    """The first two numbers of the version."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def abbreviate_list(names: Iterable[str], max_items: int = 3) -> str:
    items = list(names)
    return ", ".join(items[:max_items]) + (f" and {len(items) - max_items} more" if len(items) > max_items else "")

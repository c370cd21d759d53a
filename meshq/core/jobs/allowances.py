"""Rate and concurrency limits for jobs, which all instances of a service share (docs/jobs/limits.md).

A limit such as "10/s per tenant" has one *allowance* for each value of its label, here for each tenant. The store keeps
the state of each allowance in use in a bucket. A rate is enforced with the generic cell rate algorithm (GCRA, ITU-T
I.371). A concurrency is enforced with *permits*: each running job holds one, which expires unless it is renewed.

A job that cannot start waits in the held queue, and makes the allowance *contended*, so that new jobs line up behind it.
The dispatcher reserves the allowances for the next job, and *wakes* it (docs/internals/jobs.md).

With a concurrency of 1, a parent that kept its permit while it waits for its child would deadlock. If it released the
permit, any number of parents could start. So it *lends* the permit to jobs of a greater *depth*, which is 0 for a
top-level job, 1 for its child, and so on. If the awaited job is no deeper and needs the permit, it is lent to all jobs.

store/lua/use_allowances.lua implements these rules.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from meshq.core.jobs.labels import split_labels
from meshq.core.protocol.fields import VISIBLE_ASCII, matching
from meshq.core.protocol.message import Request

RATE_PATTERN = r"([1-9][0-9]{0,5})/([smh])"
MAX_LIMITS = 16
MAX_CONCURRENCY = 1000
"""The largest concurrency limit. Each operation on a bucket reads all of its permits."""
PERMIT_LEASE_MS = 30_000
"""How long a permit lasts without a renewal.

An instance that is cut off aborts its job before then. It must not mistake the loss of a machine with both Redis's primary
and its broker node for that, and recovering from such a loss can take 20 s.
"""
RESERVATION_MS = 10_000
RECHECK_MS = 5000
"""How long a refusal by a concurrency stands if no permit is freed, because permits can also expire."""
BELOW_ALL_DEPTHS = -1
"""The depth with which a permit is lent to every job. The other lent permits of its allowances are then free too."""
SLOT_DESCRIPTION = "a free slot"
"""What a held job waits for if no allowance blocks it."""

_MS_BY_UNIT = {"s": 1000, "m": 60_000, "h": 3_600_000}


class JobLimit(Struct, frozen=True, array_like=True):
    """One entry of a route policy's `limits`.

    It covers the jobs under the prefix `path`, separately for each value of the label named `label`. A field with its
    default value is unset. Without a rate or a concurrency, it has no allowances, and only makes those values take turns.
    """

    path: Annotated[str, VISIBLE_ASCII] = ""
    label: Annotated[str, VISIBLE_ASCII] = ""
    rate: Annotated[str, matching(f"|{RATE_PATTERN}")] = ""
    concurrency: Annotated[int, Meta(ge=0, le=MAX_CONCURRENCY)] = 0


class Allowance(NamedTuple):
    """A rate or a concurrency for one value of a label."""

    name: str
    """Identifies the bucket. Changing a rate starts a new bucket; changing a concurrency keeps the bucket."""
    interval_ms: float
    """The time between two starts; 0 for a concurrency."""
    concurrency: int
    """The number of permits; 0 for a rate."""
    description: str

    @property
    def is_rate(self) -> bool:
        return not self.concurrency


def find_allowances(limits: Iterable[JobLimit], target: bytes, labels: str) -> list[Allowance]:
    """Return the allowances that a job with this request target and these `DurableOptions.labels` needs."""
    path = target.partition(b"?")[0] + b"/"
    values = split_labels(labels)
    allowances = [
        allowance
        for limit in limits
        if path.startswith(limit.path.rstrip("/").encode() + b"/")
        for allowance in _build_allowances(limit, values.get(limit.label, ""))
    ]
    # Of two concurrencies with the same scope, the lower one sorts last, and so replaces the other.
    return list({item.name: item for item in sorted(allowances, reverse=True)}.values())


@lru_cache(maxsize=1024)
def _build_allowances(limit: JobLimit, value: str) -> list[Allowance]:
    from hashlib import blake2s  # imported late: it loads OpenSSL

    scope = ""
    if value:
        scope = f" for {limit.label}={value}"
    elif limit.label:
        scope = f" for jobs without {limit.label}"
    if limit.path:
        scope += f" on {limit.path}"

    def build(kind: str, *, interval_ms: float = 0, concurrency: int = 0) -> Allowance:
        identity = repr((limit.path.rstrip("/"), limit.label, value, interval_ms))
        name = blake2s(identity.encode(), digest_size=10).hexdigest()
        return Allowance(name, interval_ms, concurrency, description=kind + scope)

    allowances = []
    if limit.concurrency:
        allowances.append(build(f"concurrency {limit.concurrency}", concurrency=limit.concurrency))
    if rate := re.fullmatch(RATE_PATTERN, limit.rate):
        count, unit = rate.groups()
        allowances.append(build(f"rate {limit.rate}", interval_ms=_MS_BY_UNIT[unit] / int(count)))
    return allowances


type Label = tuple[str, str]
"""A name and a value."""


def list_label_names(limits: Iterable[JobLimit]) -> list[str]:
    return list(dict.fromkeys(limit.label for limit in limits if limit.label))


def select_labels(names: Iterable[str], labels: str) -> tuple[Label, ...]:
    """Return a job's labels with these names. A missing one is empty, so the jobs that lack it count as one tenant."""
    values = split_labels(labels)
    return tuple([(name, values.get(name, "")) for name in names])


def get_depth(job: Request) -> int:
    lineage = job.durable_options.lineage
    return job.durable_options.depth if lineage is None else lineage.depth


class AllowanceAction(StrEnum):
    """What `LimitStore.use_allowances` does. The first five apply to all of a job's allowances, or are refused."""

    TAKE = "take"  # start a new job, unless others are waiting
    TAKE_WOKEN = "take-woken"  # start a woken job, which ends a reservation
    TAKE_ORDERED = "take-ordered"  # start a job that polls, because it cannot leave its queue
    RESERVE = "reserve"
    RESUME = "resume"  # take back lent permits
    UNRESERVE = "unreserve"
    CONTEND = "contend"  # make new jobs line up for `RECHECK_MS`, even if the allowance is free
    RENEW = "renew"  # also restores lost permits, even beyond the limit
    LEND = "lend"
    RELEASE = "release"


class Refusal(NamedTuple):
    """The name of the allowance that blocks a job longest, and the time after which to ask again."""

    allowance: str
    wait_ms: int
    unreadable_reason: str = ""
    """Why the allowance's bucket cannot be read. That is also reported to a renewal, which still succeeds."""

"""Rate and concurrency limits for jobs, which all instances of a service share (docs/how-to/limit-jobs.md).

A limit has an *allowance* for each value of its label. The store keeps a `Bucket` for each allowance in use. A job that
cannot start gets a *turn*: the next free time in the allowance's schedule. It waits for that time in the broker's delay
queues, so a backlog causes no traffic. A turn is only advice: the bucket decides again when the job returns.

A rate is enforced with the generic cell rate algorithm (GCRA, ITU-T I.371), and a concurrency with permits that expire.
lua/store/use_allowances.lua implements the same rules.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from math import ceil
from typing import NamedTuple

from meshq.core.labels import split_labels
from meshq.core.protocol.message import Turn

RATE_PATTERN = r"([1-9][0-9]{0,5})/([smh])"
MAX_LIMITS = 16
MAX_CONCURRENCY = 1000
"""The largest concurrency limit. Each operation on a bucket reads all of its permits."""
PERMIT_LEASE_MS = 10_000
"""How long the permit of a dead instance lasts."""
EARLY_MS = 1000
"""How early a job can return for its turn, because the delay queues count whole seconds."""
TOLERANCE_MS = 500
"""GCRA's burst tolerance for jobs that have waited, so that one late start does not cost the next job its turn."""
ASSUMED_DURATION_MS = 200
"""The time for which a permit is assumed to be held, until one has been released."""
MAX_SPACING_MS = 5000
"""The longest time between two turns for a permit, and so the longest time for which a free permit stays unused."""
UNUSED_TURNS_MS, UNUSED_IDLE_TURNS_MS = 30_000, 2000
"""A schedule is discarded if no job has returned for so long, because its jobs were cancelled or purged.

While the allowance is in use, the jobs may instead be waiting behind a burst of new ones.
"""

_MS_BY_UNIT = {"s": 1000, "m": 60_000, "h": 3_600_000}


class JobLimit(NamedTuple):
    """One entry of a route policy's `limits`."""

    path: str = ""
    label: str = ""
    rate: str = ""
    """Text that matches `RATE_PATTERN`, or ""."""
    concurrency: int = 0


class Allowance(NamedTuple):
    """A rate or a concurrency for one value of a label."""

    name: str
    """Identifies the bucket. A changed rate gets a new one, and a changed concurrency keeps its permits."""
    interval_ms: float
    """The time between two starts; 0 for a concurrency."""
    concurrency: int
    description: str


def find_allowances(limits: Iterable[JobLimit], target: bytes, labels: str) -> list[Allowance]:
    """Return the allowances that a job with this request target and these `Request.labels` needs."""
    path = target.partition(b"?")[0] + b"/"
    values = split_labels(labels)
    allowances = [
        allowance
        for limit in limits
        if path.startswith(limit.path.rstrip("/").encode() + b"/")
        for allowance in _build_allowances(limit, values.get(limit.label, ""))
    ]
    # Of two concurrencies with the same scope, the lower one applies.
    return list({item.name: item for item in sorted(allowances, reverse=True)}.values())


@lru_cache(maxsize=1024)
def _build_allowances(limit: JobLimit, value: str) -> list[Allowance]:
    from hashlib import blake2s  # imported late: it loads OpenSSL

    def build(kind: str, interval_ms: float, concurrency: int) -> Allowance:
        name = blake2s(repr((limit.path.rstrip("/"), limit.label, value, interval_ms)).encode(), digest_size=10)
        label = f" for {limit.label}={value}" if value else f" for jobs without {limit.label}" if limit.label else ""
        path = f" on {limit.path}" if limit.path else ""
        return Allowance(name.hexdigest(), interval_ms, concurrency, kind + label + path)

    allowances = [build(f"concurrency {limit.concurrency}", 0, limit.concurrency)] if limit.concurrency else []
    if rate := re.fullmatch(RATE_PATTERN, limit.rate):
        allowances.append(build(f"rate {limit.rate}", _MS_BY_UNIT[rate[2]] / int(rate[1]), 0))
    return allowances


class AllowanceAction(StrEnum):
    """What `Store.use_allowances` does."""

    TAKE = "take"  # start a job if all allowances permit it, and otherwise give it a turn
    HOLD = "hold"  # renew the job's permits, or restore them even beyond the limit
    RELEASE = "release"


@dataclass(slots=True)
class Bucket:
    """The state of an allowance. Times are in Unix milliseconds."""

    next_start_ms: float = 0
    """GCRA's theoretical arrival time."""
    free_turn_ms: float = 0
    """The end of the schedule. A later turn belongs to a schedule that was discarded."""
    returned_ms: float = 0
    """When a job last returned for its turn, or the schedule began."""
    spacing_ms: float = 0
    """The longest time between two turns of the schedule."""
    duration_ms: float = 0
    """The moving average of the time for which a permit is held."""
    permits: dict[str, tuple[int, int]] = field(default_factory=dict)
    """When each permit was taken, and when it expires."""

    @property
    def idle_at_ms(self) -> float:
        """When the bucket can be deleted."""
        return max(self.next_start_ms, self.free_turn_ms, *(expiry for _, expiry in self.permits.values()))


def use_allowances(
    action: AllowanceAction, buckets: Sequence[tuple[Allowance, Bucket]], permit: str, turn: Turn | None, now_ms: int
) -> Turn | None:
    """Apply `Store.use_allowances` to the buckets, in place."""
    for _, bucket in buckets:
        bucket.permits = {name: times for name, times in bucket.permits.items() if times[1] > now_ms}
    if action is AllowanceAction.TAKE and (next_turn := _schedule(buckets, turn, now_ms)) is not None:
        return next_turn
    for allowance, bucket in buckets:
        taken_ms = bucket.permits.pop(permit, (0, 0))[0]
        if not allowance.concurrency:
            if action is AllowanceAction.TAKE:
                bucket.next_start_ms = max(bucket.next_start_ms, now_ms) + allowance.interval_ms
        elif action is not AllowanceAction.RELEASE:
            bucket.permits[permit] = taken_ms or now_ms, now_ms + PERMIT_LEASE_MS
        elif taken_ms:
            duration_ms = max(1, now_ms - taken_ms)
            bucket.duration_ms = (3 * (bucket.duration_ms or duration_ms) + duration_ms) / 4
    return None


def _schedule(buckets: Sequence[tuple[Allowance, Bucket]], turn: Turn | None, now_ms: int) -> Turn | None:
    """Return None if the job may start, and otherwise its turn in the schedule that makes it wait the longest."""
    latest: tuple[float, float, Allowance, Bucket] | None = None
    for allowance, bucket in buckets:
        spacing_ms = allowance.interval_ms or _get_permit_spacing_ms(allowance, bucket, now_ms)
        own_turn_ms = turn.at_ms if turn is not None and turn.allowance == allowance.name else 0
        if 0 < own_turn_ms <= now_ms + EARLY_MS:
            bucket.returned_ms = now_ms
        is_idle = not bucket.permits and bucket.next_start_ms + EARLY_MS < now_ms
        patience_ms = (UNUSED_IDLE_TURNS_MS if is_idle else UNUSED_TURNS_MS) + 2 * bucket.spacing_ms
        is_unused = now_ms - bucket.returned_ms > patience_ms
        # The last case: the jobs have become much faster, so the schedule would leave permits idle.
        if bucket.free_turn_ms <= now_ms or is_unused or 4 * spacing_ms < bucket.spacing_ms:
            bucket.free_turn_ms = now_ms
            bucket.returned_ms = now_ms
            bucket.spacing_ms = 0
        if now_ms + EARLY_MS < own_turn_ms <= bucket.free_turn_ms:
            return turn
        if allowance.concurrency:
            is_free = len(bucket.permits) < allowance.concurrency
            earliest_ms = now_ms + spacing_ms
        else:
            tolerance_ms = 0 if turn is None else max(TOLERANCE_MS, spacing_ms / 2 if own_turn_ms else 0)
            is_free = bucket.next_start_ms - tolerance_ms <= now_ms
            earliest_ms = bucket.next_start_ms
        turn_ms = max(bucket.free_turn_ms, earliest_ms)
        if not is_free and (latest is None or turn_ms > latest[0]):
            latest = turn_ms, spacing_ms, allowance, bucket
    if latest is None:
        return None
    turn_ms, spacing_ms, allowance, bucket = latest
    bucket.free_turn_ms = turn_ms + spacing_ms
    bucket.spacing_ms = max(bucket.spacing_ms, spacing_ms)
    return Turn(allowance=allowance.name, at_ms=ceil(turn_ms))


def _get_permit_spacing_ms(allowance: Allowance, bucket: Bucket, now_ms: int) -> float:
    """Nobody knows when a permit will be free, so jobs return twice as often as permits have been released."""
    youngest_age_ms = now_ms - max((taken_ms for taken_ms, _ in bucket.permits.values()), default=now_ms)
    duration_ms = max(bucket.duration_ms or ASSUMED_DURATION_MS, youngest_age_ms)
    return min(duration_ms / allowance.concurrency / 2, MAX_SPACING_MS)

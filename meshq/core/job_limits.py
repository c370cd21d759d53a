"""Rate and concurrency limits for jobs, which all instances of a service share (docs/how-to/limit-jobs.md).

A limit such as "10/s per tenant" has one *allowance* for each value of its label, here for each tenant. The store keeps
the state of each allowance in use in a `Bucket`. A rate is enforced with the generic cell rate algorithm (GCRA, ITU-T
I.371). A concurrency is enforced with *permits*: each running job holds one, which expires unless it is renewed.

A job that cannot start gets a *turn*: a time at which to try again. Turns are handed out one after another, a *spacing*
apart, and together form the allowance's *schedule*. The job waits in the broker's delay queues, so a backlog causes no
traffic, and *returns* when the broker delivers it again. A turn reserves nothing: the bucket then decides again.

For example, three jobs arrive at time 0 under a rate of 1/m. The first starts, the others get turns at 60 s and 120 s,
and the schedule then ends at 180 s.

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
IDLE_SCHEDULE_TIMEOUT_MS = 2000
"""An idle allowance's schedule is discarded if no job has returned for this long: they were cancelled or purged."""
BUSY_SCHEDULE_TIMEOUT_MS = 30_000
"""The timeout for a busy allowance's schedule. It is longer, because its jobs may be queued behind new ones."""

_MS_BY_UNIT = {"s": 1000, "m": 60_000, "h": 3_600_000}


class JobLimit(NamedTuple):
    """One entry of a route policy's `limits`.

    It covers the jobs under the prefix `path`, separately for each value of the label named `label`. A field with its
    default value is unset.
    """

    path: str = ""
    label: str = ""
    rate: str = ""
    """Text that matches `RATE_PATTERN`, or ""."""
    concurrency: int = 0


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


class AllowanceAction(StrEnum):
    """What `Store.use_allowances` does."""

    TAKE = "take"  # start a job if all allowances permit it, and otherwise give it a turn
    HOLD = "hold"  # renew the job's permits, or restore them even beyond the limit
    RELEASE = "release"


class _Permit(NamedTuple):
    taken_ms: int
    expires_ms: int


@dataclass(slots=True)
class Bucket:
    """The state of an allowance. Times are in Unix milliseconds."""

    next_start_ms: float = 0
    """GCRA's theoretical arrival time."""
    schedule_end_ms: float = 0
    """The earliest turn that is not booked. A job's turn after this time belongs to a schedule that was discarded."""
    last_return_ms: float = 0
    """When a job last returned for its turn, or the schedule began."""
    widest_spacing_ms: float = 0
    average_duration_ms: float = 0
    """The moving average of the time for which a permit is held."""
    permits: dict[str, _Permit] = field(default_factory=dict)

    @property
    def idle_at_ms(self) -> float:
        """When the bucket can be deleted."""
        expiries_ms = [permit.expires_ms for permit in self.permits.values()]
        return max(self.next_start_ms, self.schedule_end_ms, *expiries_ms)

    def take_or_renew_permit(self, permit: str, now_ms: int) -> None:
        held = self.permits.pop(permit, None)
        taken_ms = now_ms if held is None else held.taken_ms
        self.permits[permit] = _Permit(taken_ms, expires_ms=now_ms + PERMIT_LEASE_MS)

    def release_permit(self, permit: str, now_ms: int) -> None:
        held = self.permits.pop(permit, None)
        if held is not None:
            duration_ms = max(1, now_ms - held.taken_ms)
            average_ms = self.average_duration_ms or duration_ms
            self.average_duration_ms = (3 * average_ms + duration_ms) / 4

    def discard_schedule(self, now_ms: int) -> None:
        self.schedule_end_ms = now_ms
        self.last_return_ms = now_ms
        self.widest_spacing_ms = 0


class _FreeTurn(NamedTuple):
    """The next turn in the schedule of an allowance that keeps a job from starting."""

    at_ms: float
    spacing_ms: float
    allowance: Allowance
    bucket: Bucket


def use_allowances(
    action: AllowanceAction, buckets: Sequence[tuple[Allowance, Bucket]], permit: str, turn: Turn | None, now_ms: int
) -> Turn | None:
    """Take all of a job's allowances or none, or renew or release its permits.

    Args:
        action: Which of these to do.
        buckets: The job's allowances with their state, which is changed in place.
        permit: A token that identifies this attempt at the job.
        turn: The turn for which the job has waited, if any.
        now_ms: The current time.

    Returns:
        The job's turn if `TAKE` is refused, otherwise None.
    """
    for _, bucket in buckets:
        bucket.permits = {name: held for name, held in bucket.permits.items() if held.expires_ms > now_ms}
    if action is AllowanceAction.TAKE:
        next_turn = _book_turn_if_blocked(buckets, turn, now_ms)
        if next_turn is not None:
            return next_turn
    for allowance, bucket in buckets:
        if not allowance.is_rate:
            if action is AllowanceAction.RELEASE:
                bucket.release_permit(permit, now_ms)
            else:
                bucket.take_or_renew_permit(permit, now_ms)
        elif action is AllowanceAction.TAKE:
            bucket.next_start_ms = max(bucket.next_start_ms, now_ms) + allowance.interval_ms
    return None


def _book_turn_if_blocked(buckets: Sequence[tuple[Allowance, Bucket]], turn: Turn | None, now_ms: int) -> Turn | None:
    """Return None if the job may start. Otherwise book and return its turn in the schedule with the longest wait."""
    free_turns = []
    for allowance, bucket in buckets:
        spacing_ms = allowance.interval_ms if allowance.is_rate else _get_permit_spacing_ms(allowance, bucket, now_ms)
        # 0 if the job has no turn in this allowance's schedule.
        own_turn_ms = turn.at_ms if turn is not None and turn.allowance == allowance.name else 0
        has_returned_for_turn = 0 < own_turn_ms <= now_ms + EARLY_MS
        if has_returned_for_turn:
            bucket.last_return_ms = now_ms
        if _is_schedule_obsolete(bucket, spacing_ms, now_ms):
            bucket.discard_schedule(now_ms)
        has_returned_too_early = now_ms + EARLY_MS < own_turn_ms <= bucket.schedule_end_ms
        if has_returned_too_early:
            return turn

        if allowance.is_rate:
            tolerance_ms: float = 0 if turn is None else TOLERANCE_MS
            if own_turn_ms:
                tolerance_ms = max(tolerance_ms, spacing_ms / 2)
            may_start = bucket.next_start_ms - tolerance_ms <= now_ms
            earliest_ms = bucket.next_start_ms
        else:
            may_start = len(bucket.permits) < allowance.concurrency
            earliest_ms = now_ms + spacing_ms
        if not may_start:
            free_turns.append(_FreeTurn(max(bucket.schedule_end_ms, earliest_ms), spacing_ms, allowance, bucket))

    if not free_turns:
        return None
    latest = max(free_turns, key=lambda free_turn: free_turn.at_ms)
    latest.bucket.schedule_end_ms = latest.at_ms + latest.spacing_ms
    latest.bucket.widest_spacing_ms = max(latest.bucket.widest_spacing_ms, latest.spacing_ms)
    return Turn(allowance=latest.allowance.name, at_ms=ceil(latest.at_ms))


def _is_schedule_obsolete(bucket: Bucket, spacing_ms: float, now_ms: int) -> bool:
    has_ended = bucket.schedule_end_ms <= now_ms
    is_idle = not bucket.permits and bucket.next_start_ms + EARLY_MS < now_ms
    timeout_ms = IDLE_SCHEDULE_TIMEOUT_MS if is_idle else BUSY_SCHEDULE_TIMEOUT_MS
    is_unused = now_ms - bucket.last_return_ms > timeout_ms + 2 * bucket.widest_spacing_ms
    # If the jobs have become much faster, the booked turns would leave permits idle.
    is_too_sparse = 4 * spacing_ms < bucket.widest_spacing_ms
    return has_ended or is_unused or is_too_sparse


def _get_permit_spacing_ms(allowance: Allowance, bucket: Bucket, now_ms: int) -> float:
    """Return the time between two turns of a concurrency limit.

    The next release of a permit cannot be predicted, so this is half the estimated time between two releases.
    """
    youngest_age_ms = now_ms - max((permit.taken_ms for permit in bucket.permits.values()), default=now_ms)
    duration_ms = max(bucket.average_duration_ms or ASSUMED_DURATION_MS, youngest_age_ms)
    return min(duration_ms / allowance.concurrency / 2, MAX_SPACING_MS)

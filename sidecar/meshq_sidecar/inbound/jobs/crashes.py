"""Keeps a job that kills or outlasts every instance from running for ever.

A job that exhausts its pod's memory never reports a failure, so the broker would hand it to one instance after another.
Its record therefore counts the instances that have died or been drained while running it. After repeated crashes, the
job is a *poison candidate*. An instance runs only one of those at a time, so a further crash costs it an attempt.
"""

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    CRASHES_BEFORE_ISOLATION,
    DurableDecision,
    RetryAfterDelay,
    SendToDeadLetters,
    is_poison_candidate,
)
from meshq.core.jobs.record import (
    JobRecord,
)
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import Request

MAX_INTERRUPTIONS = 20
"""It ends a job that causes its own pod's eviction, or that can never finish between two rollouts."""
_INTERRUPTED_DETAIL = (
    f"its instance was stopped during {MAX_INTERRUPTIONS} attempts: check whether the job causes its pod's eviction, or "
    "give the pod a longer grace period"
)


def decide_after_lost_attempts(request: Request, record: JobRecord, max_attempts: int) -> DurableDecision | None:
    """Return what to do with a job whose record shows crashes or drains, or None if it may start."""
    if record.interruptions >= MAX_INTERRUPTIONS:
        return SendToDeadLetters(dead_letters.INTERRUPTED, _INTERRUPTED_DETAIL)
    return _decide_after_crash(request, record.crashes, max_attempts) if record.crashes else None


def _decide_after_crash(request: Request, lost_holders: int, max_attempts: int) -> DurableDecision | None:
    """Dead-letter a job whose holder died in its last attempt, or retry it as a poison candidate.

    Return None if the job may start.
    """
    if request.counted_attempts > max_attempts:
        detail = f"the instance died during the last of {request.attempt_number - 1} attempts: check its memory and disk limits"
        return SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail)
    if is_poison_candidate(request) or lost_holders < CRASHES_BEFORE_ISOLATION:
        return None
    return RetryAfterDelay(replace(request, crash_count=lost_holders), delay_seconds=0)

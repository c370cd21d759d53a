"""Defects that the simulation finds, and that are not fixed yet.

Each entry excuses only the findings that its cause can explain, and has a scenario that must keep showing it. A fix
therefore fails `test_known_defect_still_occurs` until the entry is deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation import analysis, invariants
from tests.simulation.analysis import REDIS_DOWN, REDIS_LOSS
from tests.simulation.history import History, Replica
from tests.simulation.invariants import Check, Finding
from tests.simulation.scenario import Scenario

Explanation = Callable[[History, Finding], bool]


class KnownDefect(NamedTuple):
    name: str
    checks: tuple[Check, ...]
    scenario: Scenario
    explains: Explanation


KNOWN_DEFECTS: list[KnownDefect] = []


def known_defect(*checks: Check, seed: int, options: str) -> Callable[[Explanation], Explanation]:
    def register(explains: Explanation) -> Explanation:
        KNOWN_DEFECTS.append(KnownDefect(explains.__name__, checks, Scenario.parse(seed, options), explains))
        return explains

    return register


def _list_seconds(since: float, until: float) -> list[float]:
    return [since + step / 2 for step in range(1 + int(2 * (until - since)))]


# --- limits, child jobs and job records -------------------------------------------------------------------------------


@known_defect(invariants.job_reaches_final_state, seed=0, options="jobs,redis-failover")
def failover_leaves_finished_job_pending(history: History, finding: Finding) -> bool:
    """A failover that loses a job's outcome, but not its acceptance, leaves the records of a job that still waits."""
    return history.had({"redis-failover"}, finding.message.last_seen_at - invariants.ROUNDING_SECONDS, finding.at)


@known_defect(invariants.listed_state_is_true, seed=1, options="jobs,redis-outage,restart")
def unwritten_state_ends_with_its_pod(history: History, finding: Finding) -> bool:
    """During a Redis outage, a job's state waits in one sidecar's memory, and nothing replaces it if that exits.

    A waiting job is then missing from the list, and a finished job stays unfinished.
    """
    job = finding.message

    def has_exited_without_redis(writer: Replica, since: float) -> bool:
        if not since - invariants.ROUNDING_SECONDS <= writer.gone_at <= finding.at:
            return False
        outages = [each for each in history.find_periods(REDIS_DOWN) if each.replica in (None, writer)]
        return all(  # a write is retried once a second
            any(each.started_at - 1 <= at <= each.ended_at + 1 for each in outages)
            for at in _list_seconds(since, writer.gone_at)
        )

    if "listed as missing" in finding.detail:
        return any(has_exited_without_redis(each.sender, each.ended_at) for each in job.submissions)
    holders = [each.replica for each in job.attempts if each.ended_at > job.last_seen_at - 1]
    if not holders:  # any instance may have dead-lettered it
        holders = history.list_ready("work", job.last_seen_at)
    return any(has_exited_without_redis(holder, job.last_seen_at) for holder in holders)


@known_defect(
    invariants.job_reaches_final_state,
    seed=11276,
    options="affinity,broker-alarm,callback,calls,cancel,deadline,events,fan-out,impatient,jobs,operator-cancel,"
    "queued-calls,redis-flush,retry,selector,slow,slow-confirms,slow-redis",
)
def late_confirm_records_finished_job_as_pending(history: History, finding: Finding) -> bool:
    """A job is recorded when its confirm arrives, by which time it can have run, and Redis have lost its outcome."""
    job = finding.message
    confirmed_at = job.submissions[-1].ended_at
    has_run_before = bool(job.attempts) and job.attempts[-1].ended_at < confirmed_at
    return has_run_before and history.had(REDIS_LOSS, job.attempts[-1].ended_at, confirmed_at)


@known_defect(
    invariants.listed_state_is_true,
    seed=11319,
    options="allow,broker-alarm,callback,calls,canary,cancel,deadline,defer,delay,failing-dependency,follow-up,gc,jobs,"
    "large,major-rollout,nack,overload,redis-cut,redis-failover,retry,shared-rate",
)
def cancellation_overtakes_blocked_dead_letter(history: History, finding: Finding) -> bool:
    """An expired job is dead-lettered without a claim, so it can still be cancelled until the broker confirms that."""
    cancelled_at = finding.message.cancel_confirmed_at
    has_expired = any(each.reason == "deadline" and each.at <= cancelled_at for each in finding.message.dead_letters)
    is_listed_as_cancelled = "listed as cancelled" in finding.detail
    return is_listed_as_cancelled and has_expired and history.had({"broker-alarm"}, cancelled_at, cancelled_at)


# --- the choice of an instance ----------------------------------------------------------------------------------------


@known_defect(invariants.broken_instance_is_ejected, seed=1, options="calls,impatient,hanging-instance")
def hanging_instance_is_not_ejected(history: History, finding: Finding) -> bool:
    """A call whose client disconnects has no outcome for outlier detection."""
    return history.scenario.has("impatient") and finding.attempts[0].fault == "hanging-instance"


@known_defect(invariants.broken_instance_is_ejected, seed=28, options="calls,jobs,queued-calls,failing-instance,drain")
def broken_instance_attracts_calls_of_busy_peers(history: History, finding: Finding) -> bool:
    """Busy peers have no outcomes, or only timeouts, so the instance that takes their calls is not an outlier."""

    def are_peers_full(at: float) -> bool:
        return all(analysis.is_full(history, peer, at) for peer in analysis.list_healthy(history, "work", at))

    is_overloaded = history.had({"overload"}, finding.attempts[0].started_at, finding.at)
    return (
        is_overloaded or sum(are_peers_full(each.started_at) for each in finding.attempts) >= len(finding.attempts) / 2
    )

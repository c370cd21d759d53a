"""Defects that the simulation finds, and that are not fixed yet.

Each entry excuses only the findings that its cause can explain, and has a scenario that must keep showing it. A fix
therefore fails `test_known_defect_still_occurs` until the entry is deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation import invariants
from tests.simulation.history import NEVER, History, Message
from tests.simulation.invariants import Check, Finding, Wait
from tests.simulation.scenario import SLOTS, Scenario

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


def _is_limited(history: History, message: Message) -> bool:
    return message.kind == "job" and history.scenario.has("tenant-concurrency", "tenant-rate", "shared-rate")


def _may_be_in_delay_queue(history: History, wait: Wait) -> bool:
    message = wait.message
    return wait.due_at > wait.started_at or _is_limited(history, message) or bool(message.version)


# --- overload ---------------------------------------------------------------------------------------------------------


@known_defect(
    invariants.overloaded_service_stays_useful, invariants.broken_instance_is_ejected, seed=0, options="overload"
)
def overload_times_out_every_call(history: History, finding: Finding) -> bool:
    """Calls start in order, and so just before their timeouts. Healthy instances then look no better than a broken one."""
    return history.had({"overload"}, finding.at - 30, finding.at)


# --- limits, child jobs and job records -------------------------------------------------------------------------------


@known_defect(
    invariants.app_concurrency_holds, invariants.tenant_concurrency_holds, seed=0, options="jobs,follow-up,slow"
)
def child_job_lifts_limits(history: History, finding: Finding) -> bool:
    """A parent gives up its slot and its permit when it sends a child, and takes them back even beyond the limit."""
    return any(each.message.children and each.is_working(finding.at) for each in history.list_open(finding.at))


@known_defect(
    invariants.free_capacity_is_used, invariants.backlog_adds_replicas, seed=0, options="jobs,tenant-concurrency,slow"
)
def limited_job_oversleeps(history: History, finding: Finding) -> bool:
    """A limited job sleeps until a time that was estimated once, even if its limits are free earlier."""
    return _is_limited(history, finding.message)


@known_defect(invariants.backlog_is_counted, seed=0, options="jobs,tenant-concurrency,slow,watch")
def delayed_jobs_are_not_counted(history: History, finding: Finding) -> bool:
    """The delay queues are shared, so `meshq queues` does not show most of their messages under a service."""
    inspection = next(each for each in history.inspections if each.at == finding.at)
    waits = invariants.list_counted_waits(history, finding.at)
    return sum(not _may_be_in_delay_queue(history, wait) for wait in waits) <= inspection.queued_count


@known_defect(invariants.purge_removes_waiting_jobs, seed=0, options="jobs,tenant-concurrency,slow,purge")
def purge_misses_jobs_outside_their_queue(history: History, finding: Finding) -> bool:
    """A purge acts on queues instead of job records, so it misses delayed jobs and those that a sidecar has fetched."""
    waits = [
        wait for wait in invariants.list_waiting(history, finding.at, finding.at) if wait.message is finding.message
    ]
    is_paused = history.had({"confirmed-pause"}, finding.at, finding.at - invariants.PROPAGATION_SECONDS)
    may_be_fetched = not is_paused or bool(finding.message.ordering_key)
    return may_be_fetched or any(_may_be_in_delay_queue(history, wait) for wait in waits)


@known_defect(invariants.job_reaches_final_state, seed=0, options="jobs,redis-flush")
def lost_job_record_is_invented(history: History, finding: Finding) -> bool:
    """The caller's sidecar reports a job whose record or result Redis has lost as pending for ever."""
    return history.had(invariants.REDIS_LOSS, finding.message.sent_at)


@known_defect(
    invariants.dead_letter_has_cause,
    invariants.job_reaches_final_state,
    invariants.callback_arrives,
    seed=4,
    options="jobs,defer,delay,major-rollout",
)
def retirement_ignores_delayed_jobs(_: History, finding: Finding) -> bool:
    """`meshq retire` deletes the queue to which they would return."""
    return "queue-gone" in finding.message.dead_letter_reasons


# --- the choice of an instance ----------------------------------------------------------------------------------------


@known_defect(invariants.dead_letter_has_cause, seed=1, options="jobs,failing-instance")
def failing_instance_takes_every_retry(_: History, finding: Finding) -> bool:
    """Status 500 never opens the circuit, and an instance that fails at once is always free."""
    return any(attempt.fault == "failing-instance" for attempt in finding.message.attempts)


@known_defect(invariants.broken_instance_is_ejected, seed=1, options="calls,impatient,hanging-instance")
def hanging_instance_is_not_ejected(history: History, finding: Finding) -> bool:
    """A call whose client disconnects has no outcome for outlier detection."""
    return history.scenario.has("impatient") and history.had({"hanging-instance"}, finding.at, finding.at)


@known_defect(invariants.broken_instance_is_ejected, seed=28, options="calls,jobs,queued-calls,failing-instance,drain")
def failing_instance_attracts_queued_calls(history: History, finding: Finding) -> bool:
    """It claims every call while its peers are busy, so they have no outcomes with which it could be compared."""
    peers = invariants.list_healthy(history, "work", finding.at)
    fault = next(history.find_periods({"failing-instance"}), None)
    seconds = range(round(fault.started_at), round(finding.at)) if fault else ()
    return any(sum(each.replica is peer for each in history.list_open(at)) >= SLOTS for at in seconds for peer in peers)


@known_defect(invariants.free_capacity_is_used, seed=1, options="jobs,slow,kill")
def interrupted_jobs_run_one_at_a_time(history: History, finding: Finding) -> bool:
    """They are all suspected of having caused a crash, and fill the prefetch while they wait for each other."""
    suspects = [each.message for each in history.attempts if not each.status and each.ended_at <= finding.at]
    is_running = any(each.message in suspects for each in history.list_open(finding.at))
    return finding.message.is_durable and is_running and history.had({"kill", "app-crash"}, until=finding.at)


@known_defect(invariants.free_capacity_is_used, seed=2, options="jobs,events,ordered,slow")
def ordered_work_uses_one_instance(history: History, finding: Finding) -> bool:
    """The first instance takes all partitions."""
    return bool(finding.message.ordering_key) and sum(each.service == "work" for each in history.replicas) > 1


@known_defect(invariants.retry_policy_holds, seed=3, options="jobs,ordered,retry,pause")
def ordered_retry_loses_its_backoff(history: History, finding: Finding) -> bool:
    """An ordered message that returns to its queue loses its due time, and sometimes its attempt count."""
    has_stopped = any(finding.message.sent_at <= each.gone_at < NEVER for each in history.replicas)
    return bool(finding.message.ordering_key) and (
        has_stopped or history.had(history.scenario.options, finding.message.sent_at, finding.at)
    )


@known_defect(invariants.dead_letter_has_cause, seed=0, options="jobs,selector,restart")
def selector_fails_during_restart(_: History, finding: Finding) -> bool:
    """A job is dead-lettered within seconds if no instance matches its selector, even if one is about to."""
    return "no-such-version" in finding.message.dead_letter_reasons

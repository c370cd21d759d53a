"""Defects that the chaos test finds, and that are not fixed yet.

Each entry explains only the violations that its cause can explain, and none explains a loss. A run prints how many each
has explained. Delete an entry together with its defect.
"""

from collections.abc import Callable

from tests.fault.chaos.checks import DETECTION_SECONDS, REDIS_RECONNECT_SECONDS, Finding, find_app_faults
from tests.fault.chaos.history import APP_FAULTS, BROKER_INTERRUPTIONS, REDIS_OUTAGES, History
from tests.fault.chaos.workload import APP_TIMEOUT_SECONDS, CANARY_POD


def job_starts_without_its_record(history: History, finding: Finding) -> bool:
    """While Redis is unreachable, a job that the broker delivers again starts as if it had no record."""
    if finding.problem != "job repeated":
        return False
    repeated_at = finding.attempts[-1].started_at
    broker_faults = history.find_faults(BROKER_INTERRUPTIONS, finding.request.sent_at, repeated_at)
    redis_outages = history.find_faults(REDIS_OUTAGES, repeated_at - REDIS_RECONNECT_SECONDS, repeated_at)
    return bool(broker_faults and redis_outages)


def keyed_call_does_not_wait_for_redis(history: History, finding: Finding) -> bool:
    """A call with an idempotency key fails after 3 s without Redis, whatever its deadline."""
    call = finding.request
    if finding.problem != "call failed" or call.error != "unavailable" or not call.sender.has_idempotency_key:
        return False
    return bool(history.find_faults(REDIS_OUTAGES, call.sent_at, call.ended_at))


def timeout_abandons_a_running_attempt(history: History, finding: Finding) -> bool:
    """At its timeout, an attempt loses its lease and its permit and is retried, although the app is still working."""
    if finding.problem not in ("job repeated", "event repeated", "limit exceeded"):
        return False
    sender = finding.request.sender
    *earlier, latest = finding.attempts
    timeout = APP_TIMEOUT_SECONDS[sender.service] - 0.5  # the sidecar's timer starts before the app records the start
    timely = [attempt for attempt in earlier if min(attempt.ended_at, latest.started_at) < attempt.started_at + timeout]
    if finding.problem == "limit exceeded":
        return len(timely) < sender.concurrency
    return not timely


def second_broken_instance_is_not_ejected(history: History, finding: Finding) -> bool:
    """A caller ejects at most half of the instances. With two of three broken, one of them still gets calls."""
    if not _is_call_to_broken_app(history, finding):
        return False
    call = finding.request
    faults = history.find_faults(APP_FAULTS, call.sent_at, call.ended_at)
    return sum(fault.affects(call.sender.service) and CANARY_POD not in fault.pods for fault in faults) > 1


def broker_failover_without_redis_suspends_ejection(history: History, finding: Finding) -> bool:
    """Without Redis, a caller ignores silent instances. A broker failover thus leaves it only the ejected one."""
    if not _is_call_to_broken_app(history, finding):
        return False
    call = finding.request
    broker_faults = history.find_faults(BROKER_INTERRUPTIONS, call.sent_at, call.ended_at)
    is_failing_over = any(call.sent_at <= fault.since + DETECTION_SECONDS for fault in broker_faults)
    return is_failing_over and bool(history.find_faults(REDIS_OUTAGES, call.sent_at, call.ended_at))


def _is_call_to_broken_app(history: History, finding: Finding) -> bool:
    if finding.problem != "call failed" or not finding.attempts:
        return False
    return bool(find_app_faults(history, finding.attempts[-1]))


KNOWN_DEFECTS: tuple[Callable[[History, Finding], bool], ...] = (
    job_starts_without_its_record,
    keyed_call_does_not_wait_for_redis,
    timeout_abandons_a_running_attempt,
    second_broken_instance_is_not_ejected,
    broker_failover_without_redis_suspends_ejection,
)

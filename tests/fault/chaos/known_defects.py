"""Defects that the chaos test finds, and that are not fixed yet.

Each entry explains only the violations that its cause can explain, and none explains a loss. A run prints how many each
has explained. Delete an entry together with its defect.
"""

from collections.abc import Callable

from tests.fault.chaos.checks import DETECTION_SECONDS, Finding, find_app_faults
from tests.fault.chaos.history import BROKER_INTERRUPTIONS, REDIS_OUTAGES, History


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


KNOWN_DEFECTS: tuple[Callable[[History, Finding], bool], ...] = (broker_failover_without_redis_suspends_ejection,)

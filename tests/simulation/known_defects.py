"""Defects that the simulation finds, and that are not fixed yet.

Each entry excuses only the findings that its cause can explain, and has a scenario that must keep showing it. A fix
therefore fails `test_known_defect_still_occurs` until the entry is deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation import invariants
from tests.simulation.analysis import (
    LEASE_SECONDS,
    REDIS_DOWN,
)
from tests.simulation.history import History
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


@known_defect(
    invariants.error_has_cause,
    invariants.captured_call_works,
    invariants.response_reaches_its_client,
    seed=158,
    options="capture,node-drain",
)
def reply_is_lost_in_a_node_drain(history: History, finding: Finding) -> bool:
    """A draining sidecar exits as soon as it has sent its reply, although the caller is changing its broker node."""
    call = finding.message
    for attempt in () if call.is_durable else call.attempts:
        cuts = history.find_periods({"broker-cut"}, attempt.ended_at, attempt.ended_at, pods=call.pods)
        if attempt.status and attempt.replica.gone_at <= finding.at and any(cut.is_planned for cut in cuts):
            return True
    return False


@known_defect(
    invariants.free_capacity_is_used,
    invariants.error_has_cause,
    seed=910181,
    options="affinity,calls,capture,impatient,node-drain",
)
def session_waits_for_a_drained_pod(history: History, finding: Finding) -> bool:
    """A pod that exits while it lacks Redis cannot deregister, and keeps its sessions until its lease expires."""
    call = finding.message
    if not call.session or (finding.submission and finding.submission.error not in invariants.TIMEOUTS):
        return False
    exited = [pod for pod in history.list_pods(call.service) if call.sent_at - LEASE_SECONDS < pod.gone_at < finding.at]
    return any(history.had(REDIS_DOWN, pod.stopping_at, pod.gone_at, pods=[pod]) for pod in exited)


@known_defect(invariants.overloaded_service_stays_useful, seed=920088, options="grpc,overload,queued-calls")
def overload_wastes_work_without_the_fast_path(history: History, finding: Finding) -> bool:
    """With `fastPath: false`, an overloaded instance keeps starting calls that are too old to finish in time."""
    wasted_count = sum(not attempt.status for attempt in finding.attempts)
    return history.scenario.has("queued-calls") and 0 < wasted_count < 0.4 * len(finding.attempts)

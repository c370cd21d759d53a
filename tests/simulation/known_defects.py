"""Defects that the simulation finds, and that are not fixed yet.

Each entry excuses only the findings that its cause can explain, and has a scenario that must keep showing it. A fix
therefore fails `test_known_defect_still_occurs` until the entry is deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation import analysis, invariants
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


def _list_seconds(since: float, until: float) -> list[float]:
    return [since + step / 2 for step in range(1 + int(2 * (until - since)))]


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

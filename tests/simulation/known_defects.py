"""Defects that the simulation finds, and that are not fixed yet.

Each entry excuses only the findings that its cause can explain, and has a scenario that must keep showing it. A fix
therefore fails `test_known_defect_still_occurs` until the entry is deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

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

"""Defects that the chaos test finds, and that are not fixed yet.

Each entry explains only the violations that its cause can explain, and none explains a loss. A run prints how many each
has explained. Delete an entry together with its defect.
"""

from collections.abc import Callable

from tests.fault.chaos.checks import Finding
from tests.fault.chaos.history import History

KNOWN_DEFECTS: tuple[Callable[[History, Finding], bool], ...] = ()

"""Matches the IDs and refs that a command names with dead letters, so that each mention of a ref selects only one."""

from collections import Counter

from meshq.control.dead_letters.views import DeadLetterFilter
from meshq.core.protocol.dead_letters import DeadLetterEntry


class Mentions:
    """The names in a selection, and which of them have been found."""

    def __init__(self, selection: DeadLetterFilter) -> None:
        self._selection = selection
        self._unmatched = Counter([*selection.ids, *selection.repeated_ids])
        self._matched: set[str] = set()

    @property
    def are_exhausted(self) -> bool:
        """Whether no further dead letter can match. An ID, unlike a ref, selects all that have it."""
        return self._selection.has_only_refs and not self._unmatched

    def take(self, dead_letter: DeadLetterEntry) -> bool:
        """Use up the mentions of a matching dead letter. Return False if an identical one has taken the last."""
        ids = self._selection.find_ids(dead_letter)
        if ids == {dead_letter.ref} and dead_letter.ref not in self._unmatched:
            return False
        self._matched |= ids
        for name in ids:
            decrement(self._unmatched, name)
        return True

    def list_missing(self) -> list[str]:
        return sorted(self._unmatched.keys() - self._matched)


def decrement(counts: Counter[str], name: str) -> None:
    """Lower a count, and remove it at 0. `-=` would visit every name."""
    counts[name] -= 1
    if counts[name] <= 0:
        del counts[name]

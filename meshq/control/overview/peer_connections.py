"""Summarizes how the calls to a service with `peerToPeer` arrive, and why sidecars cannot connect to it."""

from collections import defaultdict
from typing import Any

from meshq.core.registry.peer_problems import PeerProblem
from meshq.core.registry.request_stats import RequestStats


class PeerSummary:
    """The load reports' data about one service. Each problem is a `PeerProblem`, or `other`."""

    def __init__(self) -> None:
        self.stats = RequestStats()
        self._instances_by_problem: defaultdict[str, set[str]] = defaultdict(set)
        """The IDs of the service's instances that accept no connections."""
        self._callers_by_problem: defaultdict[str, set[str]] = defaultdict(set)
        """The names of the services that have failed to connect."""

    def add_instance_problem(self, instance_id: str, problem: str) -> None:
        self._instances_by_problem[_normalize(problem)].add(instance_id)

    def add_caller_problem(self, caller: str, problem: str) -> None:
        self._callers_by_problem[_normalize(problem)].add(caller)

    def as_json(self) -> dict[str, Any]:
        return {
            "calls": self.stats.calls,
            "peerCalls": self.stats.peer_calls,
            "queuedCalls": self.stats.queued_calls,
            "instanceProblems": {problem: sorted(ids) for problem, ids in self._instances_by_problem.items()},
            "callerProblems": {problem: sorted(callers) for problem, callers in self._callers_by_problem.items()},
        }


def _normalize(problem: str) -> str:
    """Merge all unknown problems, so that forged reports cannot fill the overview with them."""
    return problem if problem in list(PeerProblem) else "other"

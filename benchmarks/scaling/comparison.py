"""Compares meshq's runs with the baseline rule's, and evaluates the acceptance criteria."""

from collections.abc import Callable, Sequence
from statistics import median
from typing import Any, NamedTuple

MIN_TRACES_MET_PERCENT = 80.0
"""Minimum percentage of traces on which meshq has no more late messages than the baseline."""
TOLERANCE_FACTOR = 1.2
MISSED_SLACK = 0.5
"""Allowed excess of late messages, in percentage points."""
REVERSALS_SLACK = 4.0
"""Allowed excess of scaling reversals per hour."""
MAX_POD_SECONDS_RATIO = 1.15


class RunComparison(NamedTuple):
    """The results of meshq and of the baseline on one trace, in the report's JSON form."""

    trace: str
    meshq: dict[str, Any]
    baseline: dict[str, Any]

    @property
    def pod_seconds_ratio(self) -> float:
        """The ratio of meshq's pod-seconds to the baseline's."""
        baseline_seconds: float = self.baseline["podSeconds"]
        meshq_seconds: float = self.meshq["podSeconds"]
        return meshq_seconds / baseline_seconds if baseline_seconds else (1.0 if not meshq_seconds else float("inf"))


def _has_more_misses(pair: RunComparison) -> bool:
    return bool(pair.meshq["missed"] > pair.baseline["missed"])


def _has_far_more_misses(pair: RunComparison) -> bool:
    return bool(pair.meshq["missed"] > TOLERANCE_FACTOR * pair.baseline["missed"] + MISSED_SLACK)


def _uses_more_pods(pair: RunComparison) -> bool:
    return pair.pod_seconds_ratio > MAX_POD_SECONDS_RATIO


def _has_killed_work(pair: RunComparison) -> bool:
    return bool(pair.meshq["killed"])


def _has_more_reversals(pair: RunComparison) -> bool:
    return bool(pair.meshq["reversals"] > TOLERANCE_FACTOR * pair.baseline["reversals"] + REVERSALS_SLACK)


_LOSS_CRITERIA: dict[str, Callable[[RunComparison], bool]] = {
    "misses": _has_more_misses,
    "misses far": _has_far_more_misses,
    "pods": _uses_more_pods,
    "kills": _has_killed_work,
    "reversals": _has_more_reversals,
}


def list_losses(pair: RunComparison) -> list[str]:
    """Return the labels of the criteria on which meshq loses. `misses far` supersedes `misses`."""
    labels = [label for label, loses in _LOSS_CRITERIA.items() if loses(pair)]
    return [label for label in labels if label != "misses" or "misses far" not in labels]


def evaluate_criteria(pairs: Sequence[RunComparison]) -> list[dict[str, Any]]:
    """Return the goal, the observed result and the verdict of each criterion. Empty if there are no traces."""
    return (
        [
            _check_share(pairs),
            _check_misses(pairs),
            _check_pod_seconds(pairs),
            _check_killed(pairs),
            _check_reversals(pairs),
        ]
        if pairs
        else []
    )


def _check_share(pairs: Sequence[RunComparison]) -> dict[str, Any]:
    met_count = sum(not _has_more_misses(pair) for pair in pairs)
    share = 100 * met_count / len(pairs)
    return _build_criterion(
        f"no more late messages than the baseline on {MIN_TRACES_MET_PERCENT:g} % of the traces",
        f"{met_count} of {len(pairs)}, {share:.1f} %",
        share >= MIN_TRACES_MET_PERCENT,
    )


def _check_misses(pairs: Sequence[RunComparison]) -> dict[str, Any]:
    worst = max(pairs, key=lambda pair: pair.meshq["missed"] - TOLERANCE_FACTOR * pair.baseline["missed"])
    return _check_every_trace(
        pairs,
        _has_far_more_misses,
        f"late messages at most {TOLERANCE_FACTOR:g} times the baseline's plus {MISSED_SLACK:g} points",
        f"worst {worst.trace}: {worst.meshq['missed']:.2f} % against {worst.baseline['missed']:.2f} %",
    )


def _check_pod_seconds(pairs: Sequence[RunComparison]) -> dict[str, Any]:
    worst = max(pairs, key=lambda pair: pair.pod_seconds_ratio)
    return _check_every_trace(
        pairs,
        _uses_more_pods,
        f"pod-seconds at most {MAX_POD_SECONDS_RATIO:g} times the baseline's",
        f"median {median(pair.pod_seconds_ratio for pair in pairs):.2f} times, worst {worst.trace}: {worst.pod_seconds_ratio:.2f} times",
    )


def _check_killed(pairs: Sequence[RunComparison]) -> dict[str, Any]:
    meshq_killed, baseline_killed = (
        sum(side["killed"] for side in sides) for sides in zip(*((p.meshq, p.baseline) for p in pairs), strict=True)
    )
    return _check_every_trace(
        pairs,
        _has_killed_work,
        "no work in flight killed",
        f"{meshq_killed} messages (baseline: {baseline_killed})",
    )


def _check_reversals(pairs: Sequence[RunComparison]) -> dict[str, Any]:
    worst = max(pairs, key=lambda pair: pair.meshq["reversals"] - TOLERANCE_FACTOR * pair.baseline["reversals"])
    return _check_every_trace(
        pairs,
        _has_more_reversals,
        f"reversals at most {TOLERANCE_FACTOR:g} times the baseline's plus {REVERSALS_SLACK:g} per hour",
        f"worst {worst.trace}: {worst.meshq['reversals']:.1f} per hour against {worst.baseline['reversals']:.1f}",
    )


def _check_every_trace(
    pairs: Sequence[RunComparison], loses: Callable[[RunComparison], bool], target: str, observed: str
) -> dict[str, Any]:
    violations = sum(map(loses, pairs))
    return _build_criterion(target, f"{observed}; exceeded on {violations} of {len(pairs)}", not violations)


def _build_criterion(target: str, observed: str, met: bool) -> dict[str, Any]:
    return {"target": target, "found": observed, "met": met}

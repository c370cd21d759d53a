"""The verdict of a chaos run. To check a saved history again: `python -m tests.fault.chaos.report HISTORY`."""

import pickle
import sys
from collections import Counter, defaultdict
from pathlib import Path

from tests.fault.chaos.checks import Finding, check_history
from tests.fault.chaos.history import History

MAX_EXAMPLES = 5


def report_violations(history: History) -> dict[str, int]:
    """Print a summary, and return the number of violations, by problem."""
    for fault in sorted(history.faults, key=lambda fault: fault.since):
        print(f"chaos: fault: {fault.since:.1f} to {fault.until:.1f}: {fault.kind} ({fault.level})", *fault.pods)
    for kind in ("job", "event"):
        print(f"chaos: {sum(request.accepted_count for request in history.list_requests(kind))} {kind}s accepted")
    statuses = Counter(request.cancellation.status for request in history.requests if request.cancellation)
    print(f"chaos: cancellations by status: {dict(statuses)}")
    statuses = Counter(status for request in history.requests if request.signal for status in request.signal.statuses)
    wait_count = sum(attempt.has_waited for attempt in history.attempts)
    print(f"chaos: {wait_count} waits; signals by status: {dict(statuses)}")
    outcomes = defaultdict[str, Counter[str]](Counter)
    for call in history.list_requests("call"):
        outcomes[call.sender.name][call.error or "succeeded"] += 1
    for name, counts in sorted(outcomes.items()):
        print(f"chaos: {name}: {dict(counts)}")

    excuses = defaultdict[str, Counter[str]](Counter)
    violations = defaultdict[str, list[Finding]](list)
    for finding in check_history(history):
        if finding.excuse:
            excuses[finding.problem][finding.excuse] += 1
        else:
            violations[finding.problem].append(finding)

    for problem, counts in excuses.items():
        print(f"chaos: excused: {problem}: {dict(counts)}")
    for problem, findings in violations.items():
        print(f"chaos: VIOLATION: {problem}: {len(findings)}")
        for finding in findings[:MAX_EXAMPLES]:
            print(f"  {format_finding(finding)}")
    return {problem: len(findings) for problem, findings in violations.items()}


def format_finding(finding: Finding) -> str:
    parts = [finding.detail]
    if request := finding.request:
        parts.append(f"{request.sender.name} {request.id}, sent {request.sent_at:.1f} to {request.ended_at:.1f}")
        parts += [request.error, request.detail]
    for attempt in finding.attempts:
        outcome = "waited" if attempt.has_waited else "succeeded" if attempt.has_succeeded else "failed"
        parts.append(f"{outcome} at {attempt.pod}, {attempt.started_at:.1f} to {attempt.ended_at:.1f}")
    return "; ".join(part for part in parts if part)


if __name__ == "__main__":
    sys.exit(bool(report_violations(pickle.loads(Path(sys.argv[1]).read_bytes()))))

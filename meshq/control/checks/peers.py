"""The findings of `meshq check` about services with `peerToPeer`. None is a failure, because the calls still work."""

from collections.abc import Iterator, Mapping
from typing import Any

from meshq.control.overview.state import Overview
from meshq.core.diagnostics.findings import CheckStatus, Finding, abbreviate_list, ok_finding
from meshq.core.parsing.units import pluralize
from meshq.core.registry.peer_problems import PeerProblem

_HINTS: Mapping[str, str] = {
    PeerProblem.UNSUPPORTED: "the sidecar's TLS library lacks pre-shared keys: use meshq's image",
    PeerProblem.PORT_UNAVAILABLE: (
        "the sidecar cannot listen on its peer port: set MESHQ_PEER_PORT (the annotation meshq.io/peer-port) to a free port"
    ),
    PeerProblem.NOT_INVITED: (
        "an instance did not respond to the request for a connection: it may be overloaded or at its connection limit, "
        "or run an older sidecar. The caller's log names it"
    ),
    PeerProblem.UNREACHABLE: (
        "the peer port is unreachable: allow TCP port 3604 (MESHQ_PEER_PORT) between the pods in your NetworkPolicies "
        "and firewalls (docs/mesh/peer-connections.md)"
    ),
    PeerProblem.CONNECTION_LIMIT: (
        "the caller is at its connection limit: enable peerToPeer for fewer services, or run fewer, larger instances"
    ),
}
_UNKNOWN_PROBLEM_HINT = "the sidecar's log has the cause"


def check_peer_connections(overview: Overview) -> Iterator[Finding]:
    """Yield each service's problems or, if it has none, how many of its calls use peer connections."""
    for name, service in sorted(overview["services"].items()):
        if summary := service.get("peerConnections"):
            warnings = list(_check_problems(name, summary))
            yield from warnings or [ok_finding(_describe_usage(name, summary))]


def _check_problems(service: str, summary: Mapping[str, Any]) -> Iterator[Finding]:
    for problem, instances in sorted(summary["instanceProblems"].items()):
        subject = f"{pluralize(len(instances), 'instance')} of {service}"
        message = f"{subject} cannot accept peer connections: {abbreviate_list(instances)}"
        yield Finding(CheckStatus.WARNING, message, _HINTS.get(problem, _UNKNOWN_PROBLEM_HINT))
    for problem, callers in sorted(summary["callerProblems"].items()):
        if problem == PeerProblem.NOT_INVITED and summary["instanceProblems"]:
            continue  # only a consequence
        message = f"{abbreviate_list(callers)} cannot open peer connections to {service}"
        yield Finding(CheckStatus.WARNING, message, _HINTS.get(problem, _UNKNOWN_PROBLEM_HINT))


def _describe_usage(service: str, summary: Mapping[str, Any]) -> str:
    calls = summary["calls"]
    if summary["peerCalls"]:
        share = summary["peerCalls"] / calls
        return f"{share:.0%} of the calls to {service} used peer connections in the last minute"
    if not calls:
        reason = "it has handled no request-reply calls in the last minute"
    elif summary["queuedCalls"] > calls / 2:
        reason = "its calls wait in the queue, because no instance has capacity; add replicas"
    else:
        reason = "no caller is busy enough, which takes 10 calls to one instance in 10 s"
    return f"{service} uses no peer connections: {reason}"

"""The table of `Meshq-*` headers that an app can send to its sidecar, and the requests to which each applies."""

from collections.abc import Iterable
from enum import Flag, auto

from meshq.core.errors import Code, problem_error


class HeaderUse(Flag):
    """Where a `Meshq-*` header is accepted."""

    CALL = auto()
    CAPTURED_CALL = auto()
    """It may come from the internet, through an ingress proxy. Its other `Meshq-*` headers are dropped."""
    JOB = auto()
    EVENT = auto()
    FORWARDED = auto()
    """meshq sends the header to apps, which may copy it to any request. Where it does not apply, it is ignored."""


_MESSAGES = HeaderUse.CALL | HeaderUse.JOB | HeaderUse.EVENT

REQUEST_HEADERS: dict[str, HeaderUse] = {
    "Meshq-Api": _MESSAGES,
    "Meshq-Async": _MESSAGES,
    "Meshq-Attempt-Id": HeaderUse.JOB | HeaderUse.FORWARDED,
    "Meshq-Callback": HeaderUse.JOB,
    "Meshq-Deadline": _MESSAGES | HeaderUse.CAPTURED_CALL | HeaderUse.FORWARDED,
    "Meshq-Delay": HeaderUse.JOB | HeaderUse.EVENT,
    "Meshq-Host": _MESSAGES,
    "Meshq-Idempotency-Generated": HeaderUse.CALL | HeaderUse.JOB,
    "Meshq-Idempotency-Origin": HeaderUse.CALL | HeaderUse.JOB,
    "Meshq-Key": HeaderUse.JOB | HeaderUse.EVENT | HeaderUse.FORWARDED,
    "Meshq-Label": HeaderUse.JOB,
    "Meshq-Parent": HeaderUse.JOB,
    "Meshq-Priority": _MESSAGES,
    "Meshq-Result": HeaderUse.JOB,
    "Meshq-Timeout": _MESSAGES | HeaderUse.CAPTURED_CALL,
    "Meshq-Token": _MESSAGES,
    "Meshq-Unique-Key": HeaderUse.JOB,
    "Meshq-Version": HeaderUse.CALL | HeaderUse.JOB,
    # On the requests that an app receives
    "Meshq-App-Token": HeaderUse.FORWARDED,
    "Meshq-Attempt": HeaderUse.FORWARDED,
    "Meshq-Caller": HeaderUse.FORWARDED,
    "Meshq-Caller-Claimed": HeaderUse.FORWARDED,
    "Meshq-Durable": HeaderUse.FORWARDED,
    "Meshq-Event": HeaderUse.FORWARDED,
    "Meshq-Fresh-Replay": HeaderUse.FORWARDED,
    "Meshq-Job-Labels": HeaderUse.FORWARDED,
    "Meshq-Job-State": HeaderUse.FORWARDED,
    "Meshq-Message-Id": HeaderUse.FORWARDED,
    "Meshq-Mirror": HeaderUse.FORWARDED,
    "Meshq-Request-Code": HeaderUse.FORWARDED,
    "Meshq-Request-Error": HeaderUse.FORWARDED,
    "Meshq-Request-Id": HeaderUse.FORWARDED,
    "Meshq-Request-Reason": HeaderUse.FORWARDED,
    "Meshq-Request-Status": HeaderUse.FORWARDED,
    "Meshq-Retry-State": HeaderUse.FORWARDED,
    "Meshq-Scheduled-At": HeaderUse.FORWARDED,
    "Meshq-Topic": HeaderUse.FORWARDED,
    # On the responses that an app receives
    "Meshq-Error": HeaderUse.FORWARDED,
    "Meshq-Index": HeaderUse.FORWARDED,
    "Meshq-Served-By": HeaderUse.FORWARDED,
    "Meshq-Stale": HeaderUse.FORWARDED,
    "Meshq-Subscribers": HeaderUse.FORWARDED,
}

_USES = {name.lower().encode(): uses for name, uses in REQUEST_HEADERS.items()}
_KIND_NAMES = {HeaderUse.CALL: "request-reply calls", HeaderUse.JOB: "jobs", HeaderUse.EVENT: "events"}


def list_headers(uses: HeaderUse) -> frozenset[bytes]:
    """Return the lower-case names of the headers that have any of these uses."""
    return frozenset(name for name, header_uses in _USES.items() if header_uses & uses)


_ACCEPTED = {kind: list_headers(kind | HeaderUse.FORWARDED) for kind in _KIND_NAMES}


def check_request_headers(lowercase_names: Iterable[bytes], kind: HeaderUse) -> None:
    """Check the names of the `Meshq-*` headers of a call, a job or an event.

    A job or an event must not be accepted without an option that its sender has asked for, because nobody sees it run.
    A request-reply call ignores unknown headers, as it would through any proxy.

    Raises:
        ProblemError: A header is unknown, or does not apply to this `kind` of request (`bad-header`).
    """
    accepted = _ACCEPTED[kind]
    for name in lowercase_names:
        if name in accepted or (kind is HeaderUse.CALL and name not in _USES):
            continue
        title = name[:100].decode("ascii", "replace").title()
        raise problem_error(Code.BAD_HEADER, f"{title} {_explain(title, kind)}")


def _explain(name: str, kind: HeaderUse) -> str:
    uses = REQUEST_HEADERS.get(name)
    if uses is None:
        from difflib import get_close_matches  # imported late: few sidecars ever need it

        options = [option.removeprefix("Meshq-") for option, each in REQUEST_HEADERS.items() if kind in each]
        matches = get_close_matches(name.removeprefix("Meshq-"), options, n=1)
        advice = f"did you mean Meshq-{matches[0]}?" if matches else "omit it, or upgrade the sidecar"
        return f"is not a header that meshq defines: {advice}"
    kinds = " and ".join(text for other, text in _KIND_NAMES.items() if other in uses)
    advice = "add Meshq-Async: 1 to send a job" if kind is HeaderUse.CALL else "omit the header"
    return f"applies only to {kinds}: {advice}"

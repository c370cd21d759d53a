"""The errors of meshq itself: one table for responses, retries and documentation.

A code is for machines and never changes its meaning. The detail tells people what to do. An app's own errors pass
through the mesh unchanged and are not in the table."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from meshq.core.http import HttpResponse, problem_response


class CodeInfo(NamedTuple):
    status: int
    title: str
    retryable: bool
    """Whether repeating the same request unchanged may succeed. `deadline` and `bad-gateway` depend on the request."""


class Code(StrEnum):
    """The kind of error, for machines."""

    BAD_ADDRESS = "bad-address"
    BAD_HEADER = "bad-header"
    BAD_REQUEST = "bad-request"
    DENIED = "denied"
    UNKNOWN_SERVICE = "unknown-service"
    NO_SUCH_VERSION = "no-such-version"
    ANSWER_NOT_KEPT = "answer-not-kept"
    KEY_REUSED = "key-reused"
    TOO_LARGE = "too-large"
    MISDIRECTED = "misdirected"
    OVERLOADED = "overloaded"
    BAD_GATEWAY = "bad-gateway"
    NO_INSTANCE = "no-instance"
    UNAVAILABLE = "unavailable"
    DEADLINE = "deadline"
    DISK_FULL = "disk-full"


CODE_INFO: dict[Code, CodeInfo] = {
    Code.BAD_ADDRESS: CodeInfo(400, "The address is malformed", False),
    Code.BAD_HEADER: CodeInfo(400, "A header is malformed", False),
    Code.BAD_REQUEST: CodeInfo(400, "The request is malformed", False),
    Code.DENIED: CodeInfo(403, "Policy forbids this caller", False),
    Code.UNKNOWN_SERVICE: CodeInfo(404, "No such service", False),
    Code.NO_SUCH_VERSION: CodeInfo(404, "No version satisfies the selector", False),
    Code.ANSWER_NOT_KEPT: CodeInfo(409, "The answer was not kept", False),
    Code.KEY_REUSED: CodeInfo(422, "The idempotency key was used with another body", False),
    Code.TOO_LARGE: CodeInfo(413, "The body is too large", False),
    Code.MISDIRECTED: CodeInfo(421, "The host is outside the mesh", False),
    Code.OVERLOADED: CodeInfo(429, "Too much is pending", True),
    Code.BAD_GATEWAY: CodeInfo(502, "The other app gave no usable answer", False),
    Code.NO_INSTANCE: CodeInfo(503, "No instance is ready", True),
    Code.UNAVAILABLE: CodeInfo(503, "The mesh cannot take this now", True),
    Code.DEADLINE: CodeInfo(504, "No answer in time", False),
    Code.DISK_FULL: CodeInfo(507, "The spool cannot write", True),
}

RETRY_AFTER_CODES = frozenset({Code.OVERLOADED, Code.NO_INSTANCE, Code.UNAVAILABLE})


@dataclass(frozen=True, slots=True)
class Problem:
    """One refusal or failure."""

    code: Code
    detail: str
    retryable: bool | None = None
    """None: the code's default in TABLE."""
    retry_after: int = 1
    """Seconds; sent only with the codes in RETRY_AFTER_CODES."""

    def as_response(self) -> HttpResponse:
        """The `application/problem+json` answer (RFC 9457)."""
        info = CODE_INFO[self.code]
        retryable = info.retryable if self.retryable is None else self.retryable
        response = problem_response(info.status, info.title, self.detail, self.code.value, retryable=retryable)
        if self.code in RETRY_AFTER_CODES:
            response.headers.append((b"Retry-After", b"%d" % self.retry_after))
        return response


class ProblemError(Exception):
    """The caller gets `problem` as the answer."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


def problem_error(code: Code, detail: str) -> ProblemError:
    return ProblemError(Problem(code, detail))


@contextmanager
def as_problem_error(code: Code, prefix: str = "") -> Iterator[None]:
    """Turns a ValueError into Refused. The detail is the error's text, after `prefix` and a colon."""
    try:
        yield
    except ValueError as error:
        raise problem_error(code, f"{prefix}: {error}" if prefix else str(error)) from error

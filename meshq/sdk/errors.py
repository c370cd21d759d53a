"""The SDK's exceptions: `Problem` for error responses, and `CallError` for failed outbound calls.

A handler raises `Problem` to respond with an error. An uncaught `CallError` is not passed on as the response. It counts
as a handler failure, because the handler did not complete its own request, whatever the other service returned.
"""

import json
from collections.abc import Mapping
from math import ceil
from typing import Any, ClassVar

from meshq.core.errors import CODE_INFO, Code
from meshq.core.http.messages import PROBLEM_TYPE_PREFIX, HttpResponse, get_error_code, get_header
from meshq.core.parsing.nested_json import parse_json
from meshq.sdk.times import Seconds, to_seconds

APP_ERROR_CODE = "app-error"
"""The error code for an app's error response that has no code of its own."""
INVALID_CODE = "invalid"
"""The error code for a body or parameter that fails validation."""
REJECTED_CODE = "rejected"
"""The error code that `Context.reject` uses."""
CANCELLED_CODE = "cancelled"
"""The error code with which `Context.progress` stops a handler."""
HANDLER_FAILED_CODE = "handler-failed"
"""The error code for a handler that raised an exception other than `Problem`."""

UNPROCESSABLE_STATUS = 422
_INFO_BY_CODE = {code.value: info for code, info in CODE_INFO.items()}
RETRYABLE_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504, 507})
_PROBLEM_CONTENT_TYPE_HEADER = (b"Content-Type", b"application/problem+json")
_CHILD_FAILURE_PREFIX = "a child job has failed: "


class Problem(Exception):
    """An error response (RFC 9457). Raise it in a handler.

    A job or event is then retried if the problem is `retryable`, and dead-lettered immediately otherwise.

    Args:
        code: A machine-readable error code: your own, or a member of `Code`.
        detail: A human-readable description.
        status: The HTTP status. Default: the status of the `Code`; for your own code, 422 if `retryable` is False,
            otherwise 500.
        retryable: Whether another attempt may succeed. Default: derived from the `Code`, or else from the status.
        retry_after: The delay before another attempt: seconds, a timedelta, or text such as `"5m"`.
        fields: Additional JSON-serialisable members of the response body.

    Raises:
        TypeError: `code` is not a string. Unlike `HTTPException`, `Problem` does not take the status first.
        ValueError: `status` is not between 400 and 999, or `retry_after` is not a valid duration.

    Examples:
        >>> problem = Problem("sold-out", "no tea is left", status=409)
        >>> problem.status, problem.retryable
        (409, False)
        >>> str(Problem("deadline", "no response within 2 s"))
        'deadline (504): no response within 2 s'
        >>> Problem("overloaded").retryable
        True
    """

    def __init__(
        self,
        code: str,
        detail: str = "",
        *,
        status: int | None = None,
        retryable: bool | None = None,
        retry_after: Seconds | None = None,
        fields: Mapping[str, Any] | None = None,
    ) -> None:
        if not isinstance(code, str):
            raise TypeError(
                f"the error code must be a string, not {code!r}: use Problem('not-found', 'no such order', status=404)"
            )
        info = _INFO_BY_CODE.get(code)
        self.code = str(code)
        self.detail = detail
        if status is None and info is not None:
            status = info.status
        elif status is None:
            status = UNPROCESSABLE_STATUS if retryable is False else 500
        self.status = status
        if retryable is None:
            retryable = info.retryable if info else self.status in RETRYABLE_STATUSES
        self.retryable = retryable
        if not 400 <= self.status <= 999:
            raise ValueError(f"{self.status} is not an error status: use 400 to 999")
        self.retry_after = None if retry_after is None else to_seconds(retry_after)
        self.fields = dict(fields or {})
        self.retry_state = ""
        """The `Meshq-Retry-State` header value, which the sidecar passes on to the next delivery attempt."""
        super().__init__(f"{code} ({self.status}): {detail}" if detail else f"{code} ({self.status})")

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle_problem, (type(self), self.args), vars(self)

    def as_response(self) -> HttpResponse:
        """Return the problem as an `application/problem+json` response (RFC 9457).

        The response has no `Meshq-Error` header, which is reserved for errors of the mesh itself.
        """
        info = _INFO_BY_CODE.get(self.code)
        title = info.title if info else self.code.replace("-", " ").capitalize()
        body = {
            **self.fields,
            "type": f"{PROBLEM_TYPE_PREFIX}{self.code}",
            "title": title,
            "status": self.status,
            "detail": self.detail,
            "code": self.code,
            "retryable": self.retryable,
        }
        headers = [_PROBLEM_CONTENT_TYPE_HEADER]
        if self.retry_after is not None:
            headers.append((b"Retry-After", b"%d" % ceil(self.retry_after)))
        is_status_retryable = self.status in RETRYABLE_STATUSES
        if self.retry_state:  # this header also requests a retry
            headers.append((b"Meshq-Retry-State", self.retry_state.encode()))
        elif self.retryable is not is_status_retryable:  # otherwise the sidecar decides by the status
            headers.append((b"Meshq-Retry", b"yes" if self.retryable else b"no"))
        return HttpResponse(self.status, headers, json.dumps(body, default=str, skipkeys=True).encode())


class WaitProblem(Problem):
    """The response with which a job waits for one of some values.

    Args:
        timeouts_ms: The timeout of each value's name.
    """

    def __init__(self, timeouts_ms: Mapping[str, int]) -> None:
        super().__init__("waiting", f"the job is waiting for {', '.join(timeouts_ms)}", status=429)
        self._header = ", ".join(f"{name}={timeout_ms}ms" for name, timeout_ms in timeouts_ms.items()).encode()

    def as_response(self) -> HttpResponse:
        """Return the response, with its `Meshq-Wait` header."""
        response = super().as_response()
        return response._replace(headers=[*response.headers, (b"Meshq-Wait", self._header)])


class JobSuspended(BaseException):
    """Ends a handler whose job waits.

    Like `asyncio.CancelledError`, it is no `Exception`, so that error handling, retry loops and spans let it pass.
    """

    def __init__(self) -> None:
        super().__init__("the job is waiting, so its attempt has ended: start no step or call until it resumes")


class CallError(Problem):
    """An outbound call or event publication failed.

    Catch `AppError`, `MeshError`, or the built-in `TimeoutError` if no response arrived in time. To turn the failure
    into your handler's own error response, use `raise Problem(...) from error`.
    """

    by_mesh: ClassVar[bool] = False
    """Whether the error comes from the mesh, as opposed to the called app."""
    child_failure: str = ""
    """Set if this is the final outcome of a child job. A parent that does not catch it fails with this text, without a retry."""


class AppError(CallError):
    """The called app returned an error. `status`, `code`, `detail` and `fields` come from its response."""


class MeshError(CallError):
    """The mesh rejected the call or could not deliver it.

    `code` is a member of `Code`. With `Code.BAD_GATEWAY`, the call may have been handled.
    """

    by_mesh = True


class CallTimeout(MeshError, TimeoutError):
    """No response arrived before the timeout or deadline."""


def flatten_exceptions(error: BaseException) -> list[BaseException]:
    """Return the leaf exceptions of an exception group, or `[error]` if `error` is not a group."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for exception in error.exceptions for leaf in flatten_exceptions(exception)]
    return [error]


def get_intended_problem(error: BaseException) -> Problem | None:
    """Return the `Problem` that a handler raised deliberately as its response, or None for any other exception.

    A `CallError` from one of the handler's own calls is not deliberate. An exception group must contain only deliberate
    problems.
    """
    leaves = flatten_exceptions(error)
    problems = [leaf for leaf in leaves if isinstance(leaf, Problem) and not isinstance(leaf, CallError)]
    return problems[0] if len(problems) == len(leaves) else None


def build_handler_failure(error: BaseException) -> Problem:
    """Return the 500 error for a handler that raised an unexpected exception.

    The error hides the exception's details from the caller. If the exception is a `CallError`, its `Retry-After` delay
    is passed on. The failure of a child job keeps its explanation, and is not retryable, because a retry would get the
    same outcome.
    """
    causes = flatten_exceptions(error)
    for cause in causes:
        if isinstance(cause, CallError) and cause.child_failure:
            return Problem(HANDLER_FAILED_CODE, cause.child_failure, retryable=False)
    cause = causes[0]
    retry_after = cause.retry_after if isinstance(cause, CallError) else None
    return Problem(HANDLER_FAILED_CODE, "the handler failed; see the application's log", retry_after=retry_after)


def explain_child_failure(response: HttpResponse) -> str:
    """Return what a parent may tell its own caller about a child's result.

    That is only a text that an app has written for callers. Any other body may be a debug page.
    """
    detail = get_error_code(response) or _parse_problem_body(response).get("detail")
    if not (detail and isinstance(detail, str)):
        detail = f"status {response.status}"
    return detail if detail.startswith(_CHILD_FAILURE_PREFIX) else _CHILD_FAILURE_PREFIX + detail


def format_validation_errors(errors: list[dict[str, Any]]) -> str:
    """Format the first of pydantic's validation errors, and append the number of remaining errors."""
    first, *others = errors
    location = ".".join(map(str, first["loc"])) or "the body"
    text = f"{location}: {first['msg']}"
    return f"{text}, and {len(others)} more" if others else text


def mesh_error(code: Code, detail: str, **options: Any) -> MeshError:
    """Return a `MeshError`, or a `CallTimeout` for `Code.DEADLINE`. `options` are passed to `Problem`."""
    error_class = CallTimeout if code is Code.DEADLINE else MeshError
    return error_class(code, detail, **options)


_STANDARD_PROBLEM_FIELDS = frozenset({"type", "title", "status", "detail", "code", "retryable", "instance"})


def parse_call_error(response: HttpResponse) -> CallError | None:
    """Return the error that a response represents, or None if its status is below 400."""
    if response.status < 400:
        return None
    mesh_code = get_error_code(response)
    body = _parse_problem_body(response)
    match body.get("detail"):
        case [{"loc": list(), "msg": str()}, *_] as errors:  # FastAPI's validation error
            body = {"code": INVALID_CODE, **body, "detail": format_validation_errors(errors), "errors": errors}
    code = mesh_code or str(body.get("code") or APP_ERROR_CODE)
    retryable = body.get("retryable")
    error_class: type[CallError] = AppError
    if mesh_code:
        error_class = CallTimeout if code == Code.DEADLINE else MeshError
    return error_class(
        code,
        str(body.get("detail") or response.body[:200].decode("utf-8", "replace").strip()),
        status=response.status,
        retryable=retryable if isinstance(retryable, bool) else None,
        retry_after=_parse_retry_after(get_header(response.headers, b"retry-after")),
        fields={name: value for name, value in body.items() if name not in _STANDARD_PROBLEM_FIELDS},
    )


def no_sidecar_error(url: str, elapsed_seconds: float, cause: object) -> MeshError:
    """Return the error for a sidecar that was not reachable within `elapsed_seconds`."""
    detail = (
        f"no sidecar is reachable at {url} after {elapsed_seconds:g} s ({cause}): "
        "start it, or set MESHQ_URL to its address"
    )
    return MeshError(Code.UNAVAILABLE, detail)


def mesh_closed_error() -> MeshError:
    """Return the error for calls that are still pending when their `Mesh` is closed."""
    return MeshError(Code.UNAVAILABLE, "this Mesh was closed while the call was pending", retryable=False)


def _unpickle_problem(error_class: type[Problem], args: tuple[Any, ...]) -> Problem:
    """Recreate a Problem without calling `__init__`, because an app's subclass may take other parameters."""
    problem = error_class.__new__(error_class)
    problem.args = args
    return problem


def _parse_problem_body(response: HttpResponse) -> dict[str, Any]:
    if b"json" not in (get_header(response.headers, b"content-type") or b""):
        return {}
    try:
        body = parse_json(response.body)
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}


def _parse_retry_after(value: bytes | None) -> float | None:
    """Return the `Retry-After` value in seconds. The date form, which meshq never sends, is ignored."""
    return float(value) if value is not None and value.isdigit() and len(value) < 10 else None

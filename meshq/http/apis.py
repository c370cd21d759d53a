"""The FastAPI setup that meshq's own HTTP APIs share: every error is problem+json (RFC 9457).

Endpoints and dependencies must be `async def`. FastAPI runs plain functions in threads, and meshq's objects are not
thread-safe.
"""

import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

from fastapi import FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.routing import iter_route_contexts
from fastapi.security.base import SecurityBase
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Receive, Scope, Send

from meshq import __version__
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http.messages import HttpResponse, method_not_allowed_response, not_found_response, problem_response
from meshq.core.http.streams import BodyStream
from meshq.runtime.streams import iterate_stream

MAX_REPORTED_ERRORS = 20
_FRAMING_HEADERS = frozenset({b"connection", b"keep-alive", b"transfer-encoding", b"content-length"})


def create_app(title: str, **options: Any) -> FastAPI:
    """Create an application whose errors are problem+json, and whose GET routes also serve HEAD.

    An endpoint reports an error by raising `ProblemError`. Invalid parameters and bodies get status 400.

    Args:
        title: The name of the API in its OpenAPI document.
        **options: Further arguments of `FastAPI`.
    """
    defaults: dict[str, Any] = {
        "version": __version__,
        "openapi_url": None,
        "docs": None,  # these pages load their scripts from a CDN
        "redirect_slashes": False,
        "telemetry": {"tracing": False, "metrics": False, "logs": False, "auto_configure": False},
    }
    app = FastAPI(title=title, **defaults | options)
    app.add_middleware(_HeadAsGetMiddleware)
    app.exception_handler(ProblemError)(_handle_problem_error)
    app.exception_handler(HTTPException)(handle_http_error)
    app.exception_handler(RequestValidationError)(_handle_validation_error)
    app.exception_handler(Exception)(_handle_internal_error)
    return app


async def allow_anonymous() -> None:
    """Mark a router as requiring no credentials. Use this function as a router dependency."""


def get_auth_dependency(route: Any) -> Any:
    """Return the route's authorisation dependency, which is a security scheme or `allow_anonymous`, or else None."""
    for entry in getattr(route, "dependencies", ()):
        if entry.dependency is allow_anonymous or isinstance(entry.dependency, SecurityBase):
            return entry.dependency
    return None


async def deny_by_default(request: Request) -> None:
    """Reject requests to endpoints that have no authorisation dependency. Use as an application dependency."""
    if get_auth_dependency(request.scope["route"]) is None:
        raise problem_error(Code.DENIED, "access is denied because this endpoint has no authorisation rule")


def to_response(response: HttpResponse, *, is_head: bool = False) -> Response:
    """Convert to a Starlette response, preserving the order, case and duplicates of end-to-end headers.

    Args:
        response: The response.
        is_head: Whether this is a relayed response to HEAD, whose Content-Length must be preserved.
    """
    status = response.status
    if response.stream is None:
        starlette_response = Response(b"" if status in (204, 304) else response.body, status)
    else:
        starlette_response = _StreamResponse(status, response.stream)
    keeps_length = status == 304 or (is_head and not response.body and status != 204)
    end_to_end_headers = [
        (name, value.strip(b" \t"))
        for name, value in response.headers
        if name.lower() not in _FRAMING_HEADERS or (keeps_length and name.lower() == b"content-length")
    ]
    framing_headers = [] if keeps_length else starlette_response.raw_headers
    starlette_response.raw_headers = end_to_end_headers + framing_headers
    return starlette_response


async def wait_for_disconnect(receive: Receive) -> None:
    """Return when the client has disconnected, or the response is complete."""
    while (await receive())["type"] != "http.disconnect":
        pass


class _StreamResponse(Response):
    """Sends a `BodyStream`, and cancels it if the client disconnects.

    A truncated stream raises `StreamAbortedError`, so the server closes the connection without ending the response.
    """

    def __init__(self, status: int, stream: BodyStream) -> None:
        self.status_code = status
        self.background = None
        self.raw_headers = [] if stream.length is None else [(b"content-length", b"%d" % stream.length)]
        self._stream = stream

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        disconnect = asyncio.get_running_loop().create_task(wait_for_disconnect(receive))
        disconnect.add_done_callback(lambda _: self._stream.cancel())
        try:
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            async for chunk in iterate_stream(self._stream):
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
            await send({"type": "http.response.body"})
        finally:
            disconnect.cancel()


class _HeadAsGetMiddleware:
    """Routes HEAD like GET (RFC 9110 section 9.3.2), which FastAPI does not. The server omits the body."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") == "HEAD":
            scope = {**scope, "method": "GET"}
        await self._app(scope, receive, send)


async def _handle_problem_error(_: Request, error: ProblemError) -> Response:
    return to_response(error.problem.as_response())


async def handle_http_error(request: Request, error: HTTPException) -> Response:
    """Convert Starlette's own errors, such as 404 and 405, to problem+json."""
    routes = list(iter_route_contexts(request.app.routes))
    if error.status_code == 404:
        paths = dict.fromkeys(route.path_format for route in routes if getattr(route, "include_in_schema", False))
        return to_response(not_found_response(f"no such path; this API has {', '.join(map(str, paths))}"))
    if error.status_code == 405:
        # Starlette reports only the methods of the first route with this path.
        path = request.scope["path"]
        methods = {method for route in routes if route.path_regex.match(path) for method in route.methods or ["GET"]}
        if "GET" in methods:
            methods.add("HEAD")
        allowed_methods = ", ".join(sorted(methods))
        return to_response(
            method_not_allowed_response(allowed_methods.encode(), f"this path supports {allowed_methods}")
        )
    return to_response(problem_response(error.status_code, HTTPStatus(error.status_code).phrase, error.detail))


async def _handle_validation_error(_: Request, error: RequestValidationError) -> Response:
    return to_response(Problem(Code.BAD_REQUEST, describe_errors(error.errors())).as_response())


def describe_errors(errors: Sequence[Any]) -> str:
    """Format FastAPI's validation errors as one line, such as `limit: Input should be greater than 0`."""
    descriptions = []
    for error in errors[:MAX_REPORTED_ERRORS]:
        source, *location = error["loc"]
        field_path = ".".join(str(part)[:40] for part in location) or source
        descriptions.append(f"{field_path}: {error['msg'].removeprefix('Value error, ')}")
    return "; ".join(descriptions).encode(errors="replace").decode()  # a JSON escape can produce a lone surrogate


async def _handle_internal_error(_: Request, __: Exception) -> Response:
    """Respond with status 500. Starlette then re-raises the exception, and the server logs it."""
    return to_response(
        problem_response(500, "Internal error", "this is a bug in meshq; the server log has the details", "internal")
    )

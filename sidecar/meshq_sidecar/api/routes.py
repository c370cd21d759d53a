"""Request routing for the app-facing API (port 3600) and the admin API (port 3601).

The admin API serves `/livez`, `/readyz`, `/drained`, `/metrics`, `/trace/<id>` and `/tap`.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass

from meshq.core.errors import Code, problem_error
from meshq.core.http import (
    READ_METHODS,
    HttpResponse,
    SplitHeaders,
    method_not_allowed_response,
    not_found_response,
    text_response,
)
from meshq.interfaces import HttpExchange, HttpHandler
from meshq.link.frames import PATH as LINK
from meshq.messaging.events import PATH_PREFIX as PUBLISH_PREFIX
from meshq_sidecar.api.debug import TAP_PATH, TRACE_PATH
from meshq_sidecar.api.requests import PATH as REQUESTS
from meshq_sidecar.api.services import PATH as SERVICES
from meshq_sidecar.api.subscriptions import PATH as SUBSCRIPTIONS

SELF_PATH = b"/v1/self"

RouteHandler = Callable[[HttpExchange, SplitHeaders, bytes], None]
"""Handler of one route. It receives the exchange, the parsed headers, and the target including the query."""

_STATEFUL_PATHS = (SELF_PATH, SUBSCRIPTIONS, REQUESTS)
"""Paths whose requests can change the sidecar's state, and therefore need CSRF protection.

The paths for calling services and publishing events do not need it.
"""


@dataclass(kw_only=True)
class ApiRouter:
    """Dispatches requests under `/v1/` to their handlers.

    It applies CSRF protection to state-changing requests, and checks the method for `/v1/self`, `/v1/services` and
    `/v1/link`.
    """

    has_token: bool
    """Whether MESHQ_API_TOKEN is set. If so, the token is checked before a request reaches this router."""
    requests: RouteHandler
    publish: RouteHandler
    subscriptions: RouteHandler
    services: RouteHandler
    self_: RouteHandler
    pause: RouteHandler
    resume: RouteHandler
    drain: RouteHandler
    drain_wait: RouteHandler
    link: RouteHandler

    def __post_init__(self) -> None:
        self._routes = {
            SERVICES: (READ_METHODS, self.services),
            SELF_PATH: ((*READ_METHODS, b"PATCH"), self.self_),
            SELF_PATH + b"/pause": ((b"POST",), self.pause),
            SELF_PATH + b"/resume": ((b"POST",), self.resume),
            SELF_PATH + b"/drain": ((b"POST",), self.drain),
            SELF_PATH + b"/drain/wait": (READ_METHODS, self.drain_wait),
            LINK: ((b"GET",), self.link),
        }

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Dispatch a request to its handler.

        Raises:
            ProblemError: The CSRF check or the handler rejected the request.
        """
        path = target.partition(b"?")[0]
        if exchange.request.method not in READ_METHODS and path.startswith(_STATEFUL_PATHS):
            check_csrf_header(parsed_headers, self.has_token)
        if path.startswith(PUBLISH_PREFIX):
            self.publish(exchange, parsed_headers, target)
        elif path.startswith(REQUESTS):
            self.requests(exchange, parsed_headers, target)
        elif path == SUBSCRIPTIONS or path.startswith(SUBSCRIPTIONS + b"/"):
            self.subscriptions(exchange, parsed_headers, target)
        elif route := self._routes.get(SERVICES if path.startswith(SERVICES + b"/") else path):
            methods, handler = route
            if exchange.request.method in methods:
                handler(exchange, parsed_headers, target)
            else:
                allowed = b", ".join(methods)
                exchange.respond(method_not_allowed_response(allowed, f"this path allows only {allowed.decode()}"))
        else:
            exchange.respond(
                not_found_response(
                    "the API is under /v1/: services, self, link, publish/<event>, subscriptions, requests/<id>; "
                    "calls go to /v1/call/<service>[@<selector>]/<path>"
                )
            )


def check_csrf_header(parsed_headers: SplitHeaders, has_token: bool) -> None:
    """Require `Meshq-Api: 1`, which a web page or a plain URL fetch cannot send, unless an API token is set.

    Raises:
        ProblemError: The header is missing.
    """
    if not has_token and parsed_headers.control.get(b"meshq-api") != b"1":
        raise problem_error(
            Code.DENIED,
            "this request changes the sidecar's state: send the header Meshq-Api: 1 (CSRF protection)",
        )


ReadinessChecks = Callable[[], dict[str, str]]
"""Function that returns each readiness check's name and error, where "" means that the check passed."""


@dataclass
class AdminApi:
    """Handles requests to the admin port.

    Attributes:
        checks: Runs the checks of `/readyz`.
        metrics: Renders the body of `/metrics`.
        drained_hook: Handles `/drained`, which responds once the sidecar has drained. The app container's preStop hook
            waits for it with an HTTP GET, because the app's image may have no suitable command.
        trace: Handles `/trace/<id>`.
        tap: Handles `/tap`.
    """

    checks: ReadinessChecks
    metrics: Callable[[], bytes]
    metrics_content_type: str
    drained_hook: HttpHandler
    trace: HttpHandler
    tap: HttpHandler

    def handle(self, exchange: HttpExchange) -> None:
        request = exchange.request
        path = request.target.partition(b"?")[0]
        if path not in (b"/livez", b"/readyz", b"/drained", b"/metrics", TAP_PATH) and not path.startswith(TRACE_PATH):
            exchange.respond(
                text_response(b"available paths: /livez, /readyz, /drained, /metrics, /tap and /trace/<id>\n", 404)
            )
        elif request.method not in READ_METHODS:
            response = text_response(b"the admin port is read-only: use GET or HEAD\n", 405)
            response.headers.append((b"Allow", b"GET, HEAD"))
            exchange.respond(response)
        elif path == b"/livez":
            exchange.respond(text_response(b"ok\n"))
        elif path == b"/readyz":
            exchange.respond(self._readyz())
        elif path == b"/drained":
            self.drained_hook(exchange)
        elif path.startswith(TRACE_PATH):
            self.trace(exchange)
        elif path == TAP_PATH:
            self.tap(exchange)
        else:
            exchange.respond(HttpResponse(200, [(b"Content-Type", self.metrics_content_type.encode())], self.metrics()))

    def _readyz(self) -> HttpResponse:
        checks = self.checks()
        ready = not any(checks.values())
        body = {"ready": ready, "checks": {name: error or "ok" for name, error in checks.items()}}
        return HttpResponse(
            200 if ready else 503, [(b"Content-Type", b"application/json")], json.dumps(body, indent=1).encode() + b"\n"
        )

"""The paths of the sidecar's API on port 3600, and the check whether a request may change the sidecar. Also the paths
of port 3601: `/livez`, `/readyz`, `/drained`, `/metrics`, `/trace/<id>` and `/tap`."""

import json
from collections.abc import Callable
from dataclasses import dataclass

from meshq.core.errors import Code, refuse
from meshq.core.http import READS, Carried, HttpResponse, method_not_allowed, no_such_path, plain_text
from meshq.interfaces import Exchange, HttpHandler
from meshq.link.frames import PATH as LINK
from meshq.messaging.events import PATH_PREFIX as PUBLISH_PREFIX
from meshq_sidecar.api.debug import TAP, TRACE
from meshq_sidecar.api.requests import PATH as REQUESTS
from meshq_sidecar.api.services import PATH as SERVICES
from meshq_sidecar.api.subscriptions import PATH as SUBSCRIPTIONS

SELF = b"/v1/self"

Handler = Callable[[Exchange, Carried, bytes], None]
"""Answers a request. The arguments are the exchange, its split header fields, and its target with the query."""

_OWN_STATE = (SELF, SUBSCRIPTIONS, REQUESTS)
"""Paths with the sidecar's own state. Calls and events do not change it."""


@dataclass(kw_only=True)
class OwnApi:
    """Checks the right to change the sidecar, and the methods of `/v1/self`, `/v1/services` and `/v1/link`. Then calls
    the handler of the path."""

    has_token: bool
    """Whether MESHQ_API_TOKEN is set. Then every request that arrives here has shown it."""
    requests: Handler
    publish: Handler
    subscriptions: Handler
    services: Handler
    self_: Handler
    pause: Handler
    resume: Handler
    drain: Handler
    drain_wait: Handler
    link: Handler

    def __post_init__(self) -> None:
        self._paths = {
            SERVICES: (READS, self.services),
            SELF: ((*READS, b"PATCH"), self.self_),
            SELF + b"/pause": ((b"POST",), self.pause),
            SELF + b"/resume": ((b"POST",), self.resume),
            SELF + b"/drain": ((b"POST",), self.drain),
            SELF + b"/drain/wait": (READS, self.drain_wait),
            LINK: ((b"GET",), self.link),
        }

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        """Raises Refused."""
        path = target.partition(b"?")[0]
        if exchange.request.method not in READS and path.startswith(_OWN_STATE):
            check_may_change(carried, self.has_token)
        if path.startswith(PUBLISH_PREFIX):
            self.publish(exchange, carried, target)
        elif path.startswith(REQUESTS):
            self.requests(exchange, carried, target)
        elif path == SUBSCRIPTIONS or path.startswith(SUBSCRIPTIONS + b"/"):
            self.subscriptions(exchange, carried, target)
        elif found := self._paths.get(SERVICES if path.startswith(SERVICES + b"/") else path):
            methods, handler = found
            if exchange.request.method in methods:
                handler(exchange, carried, target)
            else:
                allowed = b", ".join(methods)
                exchange.respond(method_not_allowed(allowed, f"this path takes only {allowed.decode()}"))
        else:
            exchange.respond(
                no_such_path(
                    "the API is under /v1/: services, self, link, publish/<event>, subscriptions, requests/<id>; "
                    "calls go to /v1/call/<service>[@<selector>]/<path>"
                )
            )


def check_may_change(carried: Carried, has_token: bool) -> None:
    """A change needs a header that neither a web page nor a fetched URL can send. Raises Refused."""
    if not has_token and carried.control.get(b"meshq-api") != b"1":
        raise refuse(
            Code.DENIED,
            "this request changes the sidecar: send the header Meshq-Api: 1, which proves that it does not come from a web page",
        )


Checks = Callable[[], dict[str, str]]
"""Name of a check -> what is wrong, or ""."""


@dataclass
class Admin:
    """The admin port. `when_drained(exchange)` answers once the sidecar is drained: the preStop hook of the app's
    container waits for that with an HTTP probe, because the app's image may have no program for it.
    `trace` answers `/trace/<id>`, and `tap` answers `/tap`."""

    checks: Checks
    metrics: Callable[[], bytes]
    metrics_type: str
    when_drained: HttpHandler
    trace: HttpHandler
    tap: HttpHandler

    def handle(self, exchange: Exchange) -> None:
        request = exchange.request
        path = request.target.partition(b"?")[0]
        if path not in (b"/livez", b"/readyz", b"/drained", b"/metrics", TAP) and not path.startswith(TRACE):
            exchange.respond(plain_text(b"here are /livez, /readyz, /drained, /metrics, /tap and /trace/<id>\n", 404))
        elif request.method not in READS:
            response = plain_text(b"read-only\n", 405)
            response.headers.append((b"Allow", b"GET, HEAD"))
            exchange.respond(response)
        elif path == b"/livez":
            exchange.respond(plain_text(b"ok\n"))
        elif path == b"/readyz":
            exchange.respond(self._readyz())
        elif path == b"/drained":
            self.when_drained(exchange)
        elif path.startswith(TRACE):
            self.trace(exchange)
        elif path == TAP:
            self.tap(exchange)
        else:
            exchange.respond(HttpResponse(200, [(b"Content-Type", self.metrics_type.encode())], self.metrics()))

    def _readyz(self) -> HttpResponse:
        checks = self.checks()
        ready = not any(checks.values())
        body = {"ready": ready, "checks": {name: fault or "ok" for name, fault in checks.items()}}
        return HttpResponse(
            200 if ready else 503, [(b"Content-Type", b"application/json")], json.dumps(body, indent=1).encode() + b"\n"
        )

"""Which requests a control API allows.

On loopback every program of this machine may do everything, and web pages may do nothing: a request must name localhost
in its Host, and a change needs the header `Meshq-Api: 1` or is a PUT of JSON or YAML. Where an operators' token
(MESHQ_API_TOKEN) is set, a change needs the token instead.

From other machines anybody may read services, instances, routes, queues and the state of the mesh, unless there is a
readers' token (MESHQ_API_READ_TOKEN): then reading needs that token or the operators', on loopback too. Calls, events,
dead letters (which hold bodies of messages), taps, traces and every change need the operators' token; without one they
are refused to everybody. Registrations always need the token of their service.
"""

import hmac
from dataclasses import dataclass

from meshq.control.tokens import RegistrationTokens
from meshq.core.errors import Code, problem_error
from meshq.core.hosts import HostKind, classify_host, is_cross_site, is_foreign_origin, is_ip_address
from meshq.core.http import HttpRequest, get_header
from meshq.core.names import bare_host


@dataclass(frozen=True, slots=True)
class ApiAccessRules:
    domain: str
    beyond_loopback: bool = False
    """Whether other machines can reach the API."""
    hosts: frozenset[str] = frozenset()
    """Further names of this machine, besides localhost."""
    operator_token: str = ""
    read_token: str = ""
    """The token for reading; with "" everybody may read."""

    def check_reader(self, request: HttpRequest) -> None:
        """Raise Refused unless the request may read the state of the mesh."""
        if self.read_token and not _has_token(request, self.read_token, self.operator_token):
            raise problem_error(Code.DENIED, "send a token in Meshq-Token: MESHQ_API_READ_TOKEN, or the operators'")

    def check_operator(self, request: HttpRequest) -> None:
        """Raise Refused unless the request may send and read messages."""
        _check_same_site(request)
        if self.operator_token:
            if not _has_token(request, self.operator_token):
                raise problem_error(Code.DENIED, "send the operators' token (MESHQ_API_TOKEN) in Meshq-Token")
        elif self.beyond_loopback:
            raise problem_error(
                Code.DENIED,
                "this control API listens on more than loopback and has no MESHQ_API_TOKEN, so it refuses every "
                "change: set a token, and send it in Meshq-Token",
            )

    def check_change(self, request: HttpRequest) -> None:
        """Raise Refused unless the request may change the mesh."""
        self.check_operator(request)
        if not self.operator_token and not _is_csrf_safe(request):
            raise problem_error(Code.DENIED, "a request that changes something needs the header Meshq-Api: 1")

    def check_registration(self, request: HttpRequest, tokens: RegistrationTokens, service: str) -> None:
        """Raise Refused unless the request may register or deregister an instance of `service`."""
        _check_same_site(request)
        if not tokens.secrets:
            raise problem_error(
                Code.DENIED, "this control API accepts no registrations, because MESHQ_CONTROL_SECRET is not set"
            )
        token = get_header(request.headers, b"meshq-token")
        if token is None:
            scheme, _, credentials = (get_header(request.headers, b"authorization") or b"").partition(b" ")
            token = credentials.strip() if scheme.lower() == b"bearer" else b""
        if not tokens.is_valid(service, token):
            raise problem_error(
                Code.DENIED,
                f"registering an instance of {service} needs its token in Meshq-Token or Authorization: Bearer; "
                f"`meshq control token {service}` makes it",
            )

    def is_operator(self, request: HttpRequest) -> bool:
        """True for every request if no operators' token is set."""
        return not self.operator_token or _has_token(request, self.operator_token)

    def check_host(self, request: HttpRequest) -> None:
        """As on a sidecar's port: the Host must name this machine, and pages of other origins are refused."""
        host = (get_header(request.headers, b"host") or b"localhost").decode("latin-1")
        if not request.target.startswith(b"/") or not self._is_allowed_host(host):
            names = ", ".join(["localhost", *sorted(self.hosts)])
            raise problem_error(
                Code.MISDIRECTED,
                f"the control API is not called {host[:100]!r}: use {names}, or add the name with --allow-host",
            )
        origin = get_header(request.headers, b"origin")
        if origin is not None and self._is_foreign_origin(origin.decode("latin-1"), host):
            raise problem_error(Code.DENIED, f"pages of {origin[:100].decode('latin-1')!r} may not use the control API")

    def _is_allowed_host(self, host: str) -> bool:
        name = bare_host(host)
        if name is not None and (name in self.hosts or (self.beyond_loopback and is_ip_address(name))):
            return True  # DNS rebinding puts the attacker's name in Host, never an address
        return classify_host(host, self.domain) is HostKind.LOCAL

    def _is_foreign_origin(self, origin: str, request_host: str) -> bool:
        """`request_host` is the Host, already known to name this machine, so a page from that origin is the dashboard."""
        scheme, _, host = origin.partition("://")
        is_same_origin = scheme in ("http", "https") and (host == request_host.lower() or bare_host(host) in self.hosts)
        return not is_same_origin and is_foreign_origin(origin, self.domain)


def _check_same_site(request: HttpRequest) -> None:
    if is_cross_site(request.headers):
        raise problem_error(Code.DENIED, "a page of another website may only read from the control API")


def _has_token(request: HttpRequest, *tokens: str) -> bool:
    presented = get_header(request.headers, b"meshq-token") or b""
    return any(hmac.compare_digest(presented, token.encode()) for token in tokens if token)


def _is_csrf_safe(request: HttpRequest) -> bool:
    """Whether the request is one that no web page can forge. A PUT of JSON or YAML needs a CORS preflight, which is
    refused."""
    content_type = (get_header(request.headers, b"content-type") or b"").partition(b";")[0].strip().lower()
    is_put = request.method == b"PUT" and content_type.endswith((b"json", b"yaml"))
    return is_put or get_header(request.headers, b"meshq-api") == b"1"

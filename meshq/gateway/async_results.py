"""Status URLs for `mode: async`: signed, unguessable URLs from which clients fetch the app's response.

A `mode: async` request is sent as a job, and the client gets 202 with a status URL (`build_accepted_response`). The
URL is not stored anywhere. It contains the message ID, keyed hashes of the client's identities, and a signature,
so any replica can serve it. `handle_status_request` checks the signature, the client's address, its credentials and its
external identity, in that order. It then returns the job's progress or result. A wrong signature or another user's
identity gets 404, as if the job were unknown.

A status URL works on every host of the gateway, which turns an app's response into a page that third parties can link
to. Responses are therefore served in a CSP sandbox, without the site's origin, and cannot set cookies.
"""

import json
import logging
import re
from base64 import b64encode
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from hashlib import blake2b, sha256
from hmac import compare_digest
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.accept import HTML, prefers_to_json
from meshq.core.http.ip import get_client_id
from meshq.core.http.messages import (
    READ_METHODS,
    Headers,
    HttpRequest,
    HttpResponse,
    get_error_code,
    get_header,
    method_not_allowed_response,
    not_found_response,
)
from meshq.core.http.streams import BodyStream
from meshq.gateway.access import AccessGuard
from meshq.gateway.auth.external_auth import Approval, get_external_identity
from meshq.gateway.config.routes import Cors
from meshq.gateway.cors import CorsPolicy, strip_cors_headers
from meshq.gateway.forwarded_headers import ForwardingInfo
from meshq.gateway.rules import CompiledConfig, CompiledRule, HeaderChange
from meshq.gateway.sanitize import redact_error, redact_status, redact_status_events, strip_internal_headers
from meshq.interfaces import HttpExchange, StoreUnavailableError
from meshq.messaging.jobs.signing_keys import SigningKeys
from meshq.runtime.tasks import BackgroundTasks, noop, wait_until_done

logger = logging.getLogger(__name__)

SIGNATURE_BYTES = 16
_SIGNATURE_CHARS = 2 * SIGNATURE_BYTES  # in hexadecimal
IDENTITY_HASH_BYTES = 8
_STORE_UNAVAILABLE = Problem(Code.UNAVAILABLE, "the result store is unavailable: retry later")
UNKNOWN_REQUEST_MESSAGE = "the job is unknown or its result has expired"
MAX_EVENT_STREAMS_PER_CLIENT = 50
"""Keeps one client address from taking all the status streams that the gateway's sidecar allows."""

_OUTPUT_SUFFIX = "/output"
"""Turns a status URL into that of the job's output."""
_NO_IDENTITY = "0"
"""Stands in for the hash of an identity that the original request did not have. No check then applies."""
_IP_RESTRICTED_SUFFIX = "n"
"""Follows the backend ID if the rule has `access.networks`. It is unambiguous, because the ID is hexadecimal."""

ResultFetcher = Callable[[str, HttpRequest], Awaitable[HttpResponse]]
"""Returns a job's response, pending status or status events, given its message ID and the client's request.

Raises StoreUnavailableError.
"""

_ALLOW_ANY_ORIGIN_POLICY = CorsPolicy(
    Cors.model_validate(
        {"allowOrigins": ["*"], "allowMethods": ["GET", "HEAD"], "allowHeaders": ["*"], "exposeHeaders": ["*"]}
    )
)
_PRIVACY_HEADERS = [(b"Cache-Control", b"no-store"), (b"Referrer-Policy", b"no-referrer")]
_SANDBOX_CSP = b"sandbox allow-downloads allow-forms allow-popups allow-popups-to-escape-sandbox allow-scripts"
_IMMEDIATE_REFRESH_HTML = '<meta http-equiv="refresh" content="0; url={url}">'
"""Redirects the browser to the status URL, so that reloading fetches the result instead of repeating a POST."""
_NOSCRIPT_REFRESH_HTML = '<noscript><meta http-equiv="refresh" content="5; url={url}"></noscript>'
_STATE_TEXTS = {
    "scheduled": "Waiting to start",
    "queued": "Waiting to start",
    "running": "In progress",
    "waiting": "Waiting to continue",
    "retrying": "Waiting for another attempt",
}
_PROGRESS_PAGE = Path(__file__).with_name("progress.html").read_text("utf-8")
_INLINE_CSP_HASHES = " ".join(
    f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
    for text in re.findall(r"<(?:style|script)>(.*?)</", _PROGRESS_PAGE, re.DOTALL)
)
_PROGRESS_PAGE_HEADERS = [
    (b"Content-Type", b"text/html; charset=utf-8"),
    # img-src allows the site's favicon.
    (b"Content-Security-Policy", f"default-src {_INLINE_CSP_HASHES}; connect-src 'self'; img-src 'self'".encode()),
]


class Principal(NamedTuple):
    """The identities that the gateway authenticated for a request. Each is empty if it does not apply."""

    client: str
    """The identity from an API key or a JWT, with its source (`AccessGuard.get_principal`)."""
    external: str
    """The identity from a client certificate or an authorization server (`get_external_identity`)."""


ANONYMOUS = Principal(client="", external="")


class _StatusToken(msgspec.Struct, frozen=True, kw_only=True):
    """The signed part of a status URL: `<message ID>[.<client hash>.<external hash>]-<backend ID>[n]`.

    It is text instead of MessagePack, so that the URL stays short and shows the message ID.
    """

    message_id: str
    client_hash: str
    """The keyed hash of `Principal.client`, or `_NO_IDENTITY`."""
    external_hash: str
    """The keyed hash of `Principal.external`, or `_NO_IDENTITY`."""
    backend_id: str
    restricts_addresses: bool
    """Whether the request's rule had `access.networks`."""

    def format(self) -> str:
        is_anonymous = self.client_hash == self.external_hash == _NO_IDENTITY
        hashes = "" if is_anonymous else f".{self.client_hash}.{self.external_hash}"
        suffix = _IP_RESTRICTED_SUFFIX if self.restricts_addresses else ""
        return f"{self.message_id}{hashes}-{self.backend_id}{suffix}"

    @classmethod
    def parse(cls, text: str) -> _StatusToken:
        """Parse any text without failing. Only the signature shows whether it is a valid token."""
        job, _, backend = text.partition("-")
        message_id, _, hashes = job.partition(".")
        client_hash, _, external_hash = hashes.partition(".")
        return cls(
            message_id=message_id,
            client_hash=client_hash or _NO_IDENTITY,
            external_hash=external_hash or _NO_IDENTITY,
            backend_id=backend.removesuffix(_IP_RESTRICTED_SUFFIX),
            restricts_addresses=backend.endswith(_IP_RESTRICTED_SUFFIX),
        )


def _hash_identity(key: bytes, identity: str) -> str:
    return _sign(key, identity, IDENTITY_HASH_BYTES) if identity else _NO_IDENTITY


def _sign(key: bytes, text: str, size: int = SIGNATURE_BYTES) -> str:
    """Return a keyed hash of `text`, in hex.

    Message IDs are visible to apps and in logs, so a status URL also contains this signature, which only the client
    receives.
    """
    return blake2b(b"status " + text.encode(), digest_size=size, key=key).hexdigest()


class AsyncResults:
    """Issues status URLs for `mode: async` requests and serves their results.

    Args:
        fetch_result: Looks up the outcome of a job.
        fetch_output: Opens the stream of a job's output. It also raises ProblemError.
        signing_keys: The keys that sign and verify the URLs.
    """

    def __init__(self, fetch_result: ResultFetcher, fetch_output: ResultFetcher, signing_keys: SigningKeys) -> None:
        self._fetch_result = fetch_result
        self._fetch_output = fetch_output
        self._signing_keys = signing_keys
        self._tasks = BackgroundTasks()
        self._stream_counts = Counter[str]()
        """The number of open status streams by client address."""

    async def close(self) -> None:
        await self._tasks.close()

    def build_accepted_response(
        self,
        mesh_response: HttpResponse,
        status_path: bytes,
        principal: Principal,
        backend_id: str,
        request_headers: Headers,
        *,
        restricts_addresses: bool = False,
    ) -> HttpResponse:
        """Build the 202 response that gives the client its status URL.

        Args:
            mesh_response: The mesh's response to the job, which carries the message ID.
            status_path: Path prefix of status URLs.
            principal: The only client that may fetch the result. If anonymous, the URL alone grants access.
            backend_id: The `Backend.id`, with which the status URL finds its rule's rate limit and response policy.
            request_headers: The client's request headers. Browsers get a progress page, other clients get JSON.
            restricts_addresses: Whether the rule has `access.networks`. The URL then fails once the rule is gone.
        """
        message_id = (get_header(mesh_response.headers, b"meshq-message-id") or b"").decode()
        key = self._signing_keys.own_key
        token = _StatusToken(
            message_id=message_id,
            client_hash=_hash_identity(key, principal.client),
            external_hash=_hash_identity(key, principal.external),
            backend_id=backend_id,
            restricts_addresses=restricts_addresses,
        ).format()
        url = f"{status_path.decode()}{token}{_sign(key, token)}"
        headers = [
            (b"Location", url.encode()),
            (b"Retry-After", b"1"),
            (b"Meshq-Message-Id", message_id.encode()),
            *_PRIVACY_HEADERS,
        ]
        if prefers_to_json(request_headers, HTML):
            return _render_progress_page(url, headers, _IMMEDIATE_REFRESH_HTML, {"state": "queued"})
        body = {"id": message_id, "status": "accepted", "url": url}
        return HttpResponse(202, [(b"Content-Type", b"application/json"), *headers], json.dumps(body).encode() + b"\n")

    async def handle_status_request(
        self,
        exchange: HttpExchange,
        config: CompiledConfig,
        path: bytes,
        forwarding: ForwardingInfo,
        is_rule_on_host: Callable[[CompiledRule], bool],
        authorize: Callable[[AccessGuard], Awaitable[Approval | HttpResponse]],
        reserve: Callable[[], AbstractContextManager[object]],
    ) -> None:
        """Respond to a request for a status URL.

        Args:
            exchange: The request to respond to.
            config: The current configuration.
            path: The normalised request path, which starts with `config.status_path`.
            forwarding: The client's address, and its headers with the forwarding headers set.
            is_rule_on_host: Returns whether a rule is attached to the request's port and host.
            authorize: Queries a guard's authorization server about this request.
            reserve: Returns the request's capacity reservation, which is kept until the response is sent. It raises
                ProblemError at a limit.
        """
        request = exchange.request
        path_suffix = path.removeprefix(config.status_path).removesuffix(_OUTPUT_SUFFIX.encode())
        token_text = path_suffix[:-_SIGNATURE_CHARS].decode("latin-1")
        signature = path_suffix[-_SIGNATURE_CHARS:]
        token = _StatusToken.parse(token_text)
        rule, backend = config.async_backends.get(token.backend_id, (None, None))
        header_changes = []
        # A route must not set headers, such as cookies, on a host that belongs to others.
        if rule and backend and is_rule_on_host(rule):
            header_changes = [backend.response_header_change, rule.response_header_change]
        respond = partial(_respond, exchange, header_changes, None if rule is None else rule.cors)
        address = forwarding.client_address
        address_id = get_client_id(address)
        try:
            reservation = reserve()
        except ProblemError as error:
            respond(error.problem.as_response())
            return

        async def check_access() -> Headers | HttpResponse:
            """Return the authorization server's cookies if the client owns the job, or else a rejection."""
            key = await self._verify_request(request, token_text, signature)
            if isinstance(key, HttpResponse):
                return key
            if rejection := _check_address(token, rule, address):
                return rejection
            approval = None
            if token.client_hash != _NO_IDENTITY:
                guard = self._authenticate(key, token.client_hash, request.headers, config, rule, address_id)
                if isinstance(guard, HttpResponse):
                    return guard
                if guard.authorizer is not None:
                    decision = await authorize(guard)
                    if isinstance(decision, HttpResponse):
                        return decision
                    approval = decision
            external_hash = _hash_identity(key, get_external_identity(forwarding.headers, approval))
            if token.external_hash != _NO_IDENTITY and not compare_digest(token.external_hash, external_hash):
                return not_found_response(UNKNOWN_REQUEST_MESSAGE)
            return [] if approval is None else approval.cookies

        with reservation:
            cookies_or_rejection = await check_access()
            if isinstance(cookies_or_rejection, HttpResponse):
                respond(cookies_or_rejection)
            else:
                exchange.on_disconnect(noop)  # a cancellation could drop a result whose stream is already open
                response = await self._build_result(request, token.message_id, path.decode("latin-1"), address_id)
                respond(response, cookies=cookies_or_rejection)
                if response.stream is not None:
                    await wait_until_done(response.stream)

    async def _verify_request(self, request: HttpRequest, token_text: str, signature: bytes) -> bytes | HttpResponse:
        """Return the key that signed the URL, or the response to any request that is not a GET or HEAD of a valid one."""
        if _is_preflight(request):
            return HttpResponse(204, headers=[])
        if request.method not in READ_METHODS:
            return method_not_allowed_response(b"GET, HEAD", "use GET to fetch the result of a request")
        try:
            signing_key = await self._signing_keys.find(
                lambda key: compare_digest(signature, _sign(key, token_text).encode())
            )
        except StoreUnavailableError:
            return _STORE_UNAVAILABLE.as_response()
        return not_found_response(UNKNOWN_REQUEST_MESSAGE) if signing_key is None else signing_key

    def _authenticate(
        self,
        key: bytes,
        client_hash: str,
        headers: Headers,
        config: CompiledConfig,
        rule: CompiledRule | None,
        address_id: str,
    ) -> AccessGuard | HttpResponse:
        """Return the guard with which the request authenticates as the principal in the URL, or a rejection."""
        rule_guard = None if rule is None else rule.access_guard
        limit_response = None if rule_guard is None else rule_guard.check_failed_attempts(address_id)
        if limit_response is not None:
            return limit_response
        rejection = not_found_response(UNKNOWN_REQUEST_MESSAGE)
        # Try every guard, so that the URL survives changes to its rule as long as some rule has the same key file or
        # token issuer. While the rule has a guard, only a rejection from that guard's realm is returned.
        for guard in config.auth_guards:
            outcome = guard.get_principal(headers)
            if isinstance(outcome, HttpResponse):
                if rule_guard is None or rule_guard.auth_realm == guard.auth_realm:
                    rejection = outcome
            elif compare_digest(client_hash, _hash_identity(key, outcome)):
                return guard
        if rule_guard is not None:
            rule_guard.record_failed_attempt(address_id)
        return rejection

    async def _build_result(self, request: HttpRequest, message_id: str, url: str, address_id: str) -> HttpResponse:
        fetch = self._fetch_output if url.endswith(_OUTPUT_SUFFIX) else self._fetch_result
        try:
            response = await fetch(message_id, request)
        except ProblemError as error:
            response = error.problem.as_response()
            error_code = ""
        except StoreUnavailableError as store_error:
            logger.warning("failed to read the result of message %s: %s; responding with 503", message_id, store_error)
            response = _STORE_UNAVAILABLE.as_response()
            error_code = ""
        else:
            error_code = get_error_code(response)
        job_status = get_header(response.headers, b"meshq-request-status")
        if response.stream is not None and job_status is None:  # a stored result always has a status
            response = self._relay_events(response, response.stream, address_id)
        response.headers.append((b"Meshq-Message-Id", message_id.encode()))
        if error_code:
            response = redact_error(response, Code(error_code), is_final=True)
        if job_status != b"pending":
            response = response._replace(
                headers=[pair for pair in response.headers if pair[0].lower() != b"set-cookie"]
            )
        elif prefers_to_json(request.headers, HTML):
            response = _render_progress_page(url, response.headers, _NOSCRIPT_REFRESH_HTML, json.loads(response.body))
        else:
            response = response._replace(body=redact_status(response.body) + b"\n")
        return response._replace(headers=strip_internal_headers(response.headers) + _PRIVACY_HEADERS)

    def _relay_events(self, response: HttpResponse, source: BodyStream, address_id: str) -> HttpResponse:
        """Return a response with the redacted events of `source`, or an error if the client has too many streams."""
        if self._stream_counts[address_id] >= MAX_EVENT_STREAMS_PER_CLIENT:
            source.cancel()
            return Problem(Code.OVERLOADED, "too many status streams from this client: poll instead").as_response()

        def release(_: BodyStream) -> None:
            self._stream_counts -= Counter([address_id])  # also removes a count of 0

        self._stream_counts[address_id] += 1
        events = BodyStream()
        events.add_done_callback(release)
        self._tasks.start(redact_status_events(source, events), "relay the status of an async request")
        return response._replace(
            headers=[pair for pair in response.headers if pair not in _PRIVACY_HEADERS], stream=events
        )


def _check_address(token: _StatusToken, rule: CompiledRule | None, address: str) -> HttpResponse | None:
    """Return a rejection unless the `access.networks` of the token's rule is known to allow the address."""
    if rule is not None and rule.access_guard is not None:
        return rule.access_guard.check_address(address)
    if rule is None and token.restricts_addresses:
        detail = "this URL is restricted by the access.networks of a rule that has changed or is invalid"
        return Problem(Code.DENIED, detail).as_response()
    return None


def _is_preflight(request: HttpRequest) -> bool:
    return request.method == b"OPTIONS" and bool(get_header(request.headers, b"access-control-request-method"))


def _respond(
    exchange: HttpExchange,
    header_changes: Sequence[HeaderChange],
    cors: CorsPolicy | None,
    response: HttpResponse,
    cookies: Iterable[tuple[bytes, bytes]] = (),
) -> None:
    """Send the response with the rule's response policy. Unless that configures CORS, any origin is allowed."""
    request = exchange.request
    headers = [*strip_cors_headers(response.headers), *cookies]
    for change in header_changes:
        headers = change.apply(headers)
    if get_header(response.headers, b"meshq-request-status") != b"pending":
        headers = _add_sandbox(headers)  # last, so that no filter can remove it
    if cors is not None or get_header(headers, b"access-control-allow-origin") is None:
        cors = cors or _ALLOW_ANY_ORIGIN_POLICY
        if _is_preflight(request):
            cors_headers = cors.build_preflight_response(request.headers).headers
        else:
            cors_headers = cors.build_headers(get_header(request.headers, b"origin"))
        headers = strip_cors_headers(headers) + cors_headers
    exchange.respond(response._replace(headers=headers))


def _add_sandbox(headers: Headers) -> Headers:
    """Add a CSP sandbox, so that an HTML response cannot attack the site that serves it."""
    headers = [pair for pair in headers if pair[0].lower() != b"x-content-type-options"]
    content_types = [value.lower() for name, value in headers if name.lower() == b"content-type"]
    if content_types != [b"application/pdf"]:  # PDF viewers in browsers do not run in a sandbox
        headers.append((b"Content-Security-Policy", _SANDBOX_CSP))
    return [*headers, (b"X-Content-Type-Options", b"nosniff")]


def _render_progress_page(url: str, headers: Headers, refresh_html: str, status: dict[str, Any]) -> HttpResponse:
    """Render the HTML progress page for a pending request with this status URL and status JSON."""
    other_headers = [pair for pair in headers if pair[0].lower() != b"content-type"]
    progress = status.get("progress") or {}
    percent = progress.get("percent")
    values = {
        "refresh": refresh_html.replace("{url}", escape(url)),
        "url": escape(url),
        "state": _STATE_TEXTS.get(status.get("state", ""), "Not finished yet"),
        "value": "" if percent is None else f'value="{percent:g}"',
        "percent": "" if percent is None else f"{int(percent)}%",
        "message": escape(progress.get("message", "")),
    }
    page = re.sub(r"\{(\w+)\}", lambda match: values[match[1]], _PROGRESS_PAGE)  # one pass: the message may have braces
    return HttpResponse(202, [*_PROGRESS_PAGE_HEADERS, *other_headers], page.encode())

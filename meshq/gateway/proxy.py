"""Handles an external request: finds its rule, applies the filters, and calls the service as an app would.

External input never becomes a `Meshq-*` header, because those headers control the mesh. Responses reveal neither which
instance handled the request nor the details of a mesh error.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from math import ceil

from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import (
    Headers,
    HttpResponse,
    SplitHeaders,
    get_error_code,
    get_header,
    problem_response,
    split_headers,
    to_origin_form,
)
from meshq.core.ip import get_client_id
from meshq.core.names import bare_host
from meshq.core.protocol.call import DurableOptions, parse_call
from meshq.core.streams import HIGH_WATER_BYTES, BodyStream
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.gateway.async_results import AsyncResults
from meshq.gateway.cors import strip_cors_headers
from meshq.gateway.forwarded_headers import Peer, set_forwarded_headers
from meshq.gateway.matching import MatchedRule, RequestAttributes, fold_path, normalize_path, normalize_path_leniently
from meshq.gateway.rules import (
    Backend,
    CompiledConfig,
    CompiledRule,
    build_redirect_url,
    get_forwarded_prefix,
    rewrite_path,
)
from meshq.gateway.sanitize import redact_error, strip_internal_headers
from meshq.interfaces import HttpExchange, HttpHandler
from meshq.messaging.caller import Caller
from meshq.messaging.request_reply import MAX_SHARE_PER_SERVICE

REQUEST_OVERHEAD_BYTES = 8 * 1024
"""Memory that a pending request uses besides its headers and body: its connection and its call state."""


class GatewayProxy:
    """Routes external requests to mesh services.

    Args:
        rules: The initial configuration.
        caller: Sends calls into the mesh.
        async_results: Issues and serves the status URLs of `mode: async`.
        max_pending_bytes: Memory budget for requests that are waiting for a response or streaming one.
    """

    def __init__(
        self, rules: CompiledConfig, caller: Caller, async_results: AsyncResults, max_pending_bytes: int
    ) -> None:
        self.rules = rules
        """The current configuration. It may be replaced at any time."""
        self.max_body_bytes = 0
        """The request body limit of rules that do not set their own."""
        self._caller = caller
        self.async_results = async_results
        self._memory_budget = MemoryBudget(max_pending_bytes)
        self._request_slots = MemoryBudget(0)  # counts requests instead of bytes
        self._slots_by_service: dict[str, MemoryBudget] = {}
        """Limits pending requests per service, so that one service or client cannot use the gateway's whole limit."""
        self.get_handler: Callable[[int, Peer], HttpHandler] = lru_cache(maxsize=1024)(
            lambda port, peer: partial(self._handle, port, peer)
        )
        """Returns the request handler for a port and peer. Cached, so a load balancer's connections share one."""

    def set_max_pending(self, max_pending_requests: int) -> None:
        """Set the maximum number of requests that may be waiting for a response or streaming one."""
        self._request_slots.max_bytes = max_pending_requests
        for slots in self._slots_by_service.values():
            slots.max_bytes = ceil(max_pending_requests * MAX_SHARE_PER_SERVICE)

    def _handle(self, port: int, peer: Peer, exchange: HttpExchange) -> None:
        try:
            self._route_request(port, peer, exchange)
        except ProblemError as error:
            self._count_rejection(error.problem.code.value)
            exchange.respond(error.problem.as_response())

    def _count_rejection(self, code: str) -> None:
        """Record a metric for a request that was rejected before it reached a service."""
        self._caller.sender.metrics.record_call("unknown", "gateway", code, 0.0)

    def _route_request(self, port: int, peer: Peer, exchange: HttpExchange) -> None:
        request, config = exchange.request, self.rules
        if request.method == b"CONNECT":
            raise problem_error(
                Code.MISDIRECTED, "CONNECT is not supported: this is an ingress gateway, not a forward proxy"
            )
        path, separator, query = to_origin_form(request.target).partition(b"?")
        normalized_path = normalize_path(path)
        if normalized_path is None:
            raise problem_error(Code.BAD_REQUEST, "the path contains a . or .. segment: send the resolved path")
        if normalized_path.startswith(config.status_path):
            client = get_client_id(
                set_forwarded_headers(request.headers, peer, b"", config.is_trusted_proxy).client_address
            )
            reservation = self._reserve(_measure_headers(request.headers), client, "")
            self.async_results.handle_status_request(exchange, config, normalized_path, client, reservation)
            return
        parsed_headers = split_headers(request.headers)
        host = parsed_headers.inspected_headers.get(b"host") or b"localhost"
        hostname = bare_host(host.decode("latin-1")) or ""
        if (
            peer.sni_hostname
            and config.route_table.is_misdirected(port, peer.sni_hostname, hostname)
            and not config.is_trusted_proxy(peer.address)
        ):
            self._count_rejection(Code.MISDIRECTED.value)
            detail = f"this connection was opened for {peer.sni_hostname}: open a new connection for this host"
            exchange.respond(problem_response(421, "Misdirected request", detail, Code.MISDIRECTED, retryable=True))
            return
        attributes = RequestAttributes(request.method, normalized_path, query, parsed_headers.headers)
        if request.method == b"OPTIONS" and (method := attributes.header_map.get(b"access-control-request-method")):
            preflight_match = config.route_table.find(
                port, hostname, RequestAttributes(method, normalized_path, query, parsed_headers.headers)
            )
            if preflight_match is not None and preflight_match.rule.cors is not None:
                exchange.respond(preflight_match.rule.cors.build_preflight_response(parsed_headers.headers))
                return
        matched_rule = config.route_table.find(port, hostname, attributes)
        if matched_rule is None:
            raise problem_error(Code.UNKNOWN_SERVICE, "no route matches this host, path and method")
        if config.lenient_route_table is not None:
            lenient_path = normalize_path_leniently(path)
            if lenient_path is None or _is_access_bypass(
                matched_rule,
                config.lenient_route_table.find(
                    port, hostname, RequestAttributes(request.method, lenient_path, query, parsed_headers.headers)
                ),
            ):
                raise problem_error(
                    Code.BAD_REQUEST, "the path is a non-canonical form of a restricted path: use the exact path"
                )
        rule, prefix = matched_rule
        headers, client, proto = set_forwarded_headers(parsed_headers.headers, peer, host, config.is_trusted_proxy)
        if rule.redirect is not None:
            redirect_url = build_redirect_url(
                rule.redirect, host, proto, rewrite_path(rule.redirect.path, path, prefix), separator + query
            )
            _respond(
                exchange, rule, HttpResponse(rule.redirect.status_code, [(b"Location", redirect_url)]), request.headers
            )
            return
        if rule.access_guard is not None:
            headers_or_rejection = rule.access_guard.admit(headers, client)
            if isinstance(headers_or_rejection, HttpResponse):
                self._count_rejection(str(headers_or_rejection.status))
                _respond(exchange, rule, headers_or_rejection, request.headers)
                return
            headers = headers_or_rejection
        backend = rule.choose_backend(random.random)
        if backend is None:
            no_backend_response = problem_response(
                500, "No service", "the matching route has no valid backend service", "internal"
            )
            _respond(exchange, rule, no_backend_response, request.headers)
            return
        parsed_headers = SplitHeaders(headers, {}, parsed_headers.inspected_headers)
        self._forward(exchange, rule, backend, parsed_headers, path, prefix, separator + query, get_client_id(client))

    def _forward(
        self,
        exchange: HttpExchange,
        rule: CompiledRule,
        backend: Backend,
        parsed_headers: SplitHeaders,
        path: bytes,
        prefix: bytes,
        query: bytes,
        client_id: str,
    ) -> None:
        request = exchange.request
        max_body_bytes = self.max_body_bytes if rule.max_body_bytes is None else rule.max_body_bytes
        upload = request.stream
        size = len(request.body or b"") if upload is None else _admit_upload(upload, rule, max_body_bytes)
        if upload is None and size > max_body_bytes:
            raise ProblemError(_too_large_problem(max_body_bytes))
        principal = (
            rule.access_guard.get_principal(request.headers)
            if rule.is_durable and rule.access_guard is not None
            else ""
        )
        if isinstance(principal, HttpResponse):  # the token expired after the request was admitted
            _respond(exchange, rule, principal, request.headers)
            return
        reservation = self._reserve(size + _measure_headers(parsed_headers.headers), client_id, backend.address.service)
        upstream_path, stripped_prefix = path, b""
        if rule.rewrite is not None:
            upstream_path = rewrite_path(rule.rewrite.path, path, prefix)
            stripped_prefix = get_forwarded_prefix(rule.rewrite.path, prefix)
            parsed_headers = _with_host(parsed_headers, rule.rewrite.hostname.encode())
        headers = backend.request_header_change.apply(rule.request_header_change.apply(parsed_headers.headers))
        if headers is not parsed_headers.headers:
            parsed_headers = split_headers(headers)
        call = parse_call(
            request,
            backend.address,
            upstream_path + query,
            stripped_prefix,
            parsed_headers,
            rule.name,
            transparent=True,
            accepts_stream=not rule.is_durable,
        )
        clock, timeout_ms = self._caller.sender.clock, rule.timeout_ms
        if rule.is_durable:
            deadline_ms = None if timeout_ms is None else clock.mesh_ms() + timeout_ms
            call = call._replace(durable=DurableOptions(), deadline_ms=deadline_ms)
        elif timeout_ms is not None:
            call = call._replace(timeout_ms=timeout_ms)
        for mirror in rule.mirrors:
            if random.random() < mirror.ratio:
                self._caller.mirror(call._replace(address=mirror.backend_ref.name))
        retained_headers = request.headers if rule.is_durable or rule.cors is not None else []
        pending_request = _PendingRequest(
            self, exchange, rule, backend, reservation, principal, retained_headers, upload
        )
        exchange.release_request()
        exchange.on_disconnect(self._caller.call(call, pending_request.on_response))

    def _reserve(self, size: int, client_id: str, service: str) -> "_RequestReservation":
        """Reserve a slot and memory for a pending request, or raise ProblemError if a limit is reached.

        `service` is empty for a request to a status URL.
        """
        size += REQUEST_OVERHEAD_BYTES
        slots, service_slots = self._request_slots, self._slots_by_service.get(service)
        if service_slots is None:
            service_slots = self._slots_by_service[service] = MemoryBudget(
                ceil(slots.max_bytes * MAX_SHARE_PER_SERVICE)
            )
        has_slot = slots.has_capacity(1, client_id) and service_slots.has_capacity(1, client_id)
        if has_slot and self._memory_budget.has_capacity(size, client_id):
            return _RequestReservation(slots, service_slots, self._memory_budget, size, client_id)
        if not (slots.has_capacity(1) and service_slots.has_capacity(1) and self._memory_budget.has_capacity(size)):
            raise problem_error(Code.UNAVAILABLE, "too many pending requests: retry later")
        code = Code.UNAVAILABLE if has_slot else Code.OVERLOADED
        raise problem_error(code, "too many pending requests from this client: retry later")


class _RequestReservation:
    """Holds a pending request's share of the request and memory limits, and releases it when garbage-collected."""

    __slots__ = ("_client_id", "_gateway_slots", "_memory_budget", "_service_slots", "_size_bytes")

    def __init__(
        self, slots: MemoryBudget, service_slots: MemoryBudget, memory: MemoryBudget, size: int, client: str
    ) -> None:
        self._gateway_slots, self._service_slots, self._memory_budget = slots, service_slots, memory
        self._size_bytes = size
        self._client_id = client
        slots.reserve(1, client)
        service_slots.reserve(1, client)
        memory.reserve(size, client)

    def hold_for(self, stream: BodyStream) -> None:
        """Release the memory of the request's headers and body, and keep the rest until `stream` has ended."""
        self._memory_budget.release(self._size_bytes - REQUEST_OVERHEAD_BYTES, self._client_id)
        self._size_bytes = REQUEST_OVERHEAD_BYTES
        stream.add_done_callback(lambda _: self)

    def __del__(self) -> None:
        self._gateway_slots.release(1, self._client_id)
        self._service_slots.release(1, self._client_id)
        self._memory_budget.release(self._size_bytes, self._client_id)


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A forwarded request that is waiting for its response. Kept small, because there may be thousands."""

    proxy: GatewayProxy
    exchange: HttpExchange
    rule: CompiledRule
    backend: Backend
    reservation: _RequestReservation
    principal: str
    """The principal that may fetch the result of a `mode: async` request."""
    headers: Headers
    """The request headers, retained only if the response depends on them (CORS, `mode: async`)."""
    upload: BodyStream | None

    def on_response(self, response: HttpResponse) -> None:
        proxy, rule = self.proxy, self.rule
        error_code = get_error_code(response)
        if error_code and self.upload is not None and self.upload.is_too_large:
            response = _too_large_problem(self.upload.max_bytes).as_response()
        elif error_code:
            response = redact_error(response, Code(error_code))
        elif rule.is_durable:
            limiter_id = "" if rule.access_guard is None else rule.access_guard.limiter_id
            response = proxy.async_results.build_accepted_response(
                response, proxy.rules.status_path, self.principal, limiter_id, self.headers
            )
        status, headers, body, stream = response
        if stream is not None:
            self.reservation.hold_for(stream)
        headers = self.backend.response_header_change.apply(strip_internal_headers(headers))
        _respond(self.exchange, rule, HttpResponse(status, headers, body, stream), self.headers)


def _admit_upload(upload: BodyStream, rule: CompiledRule, max_body_bytes: int) -> int:
    """Apply the rule's body limit to a streamed request, and return the bytes that it may buffer while it is queued.

    Raises:
        ProblemError: The body is too large, or the rule cannot serve WebSockets.
    """
    if upload.is_tunnel:
        if rule.is_durable:
            raise problem_error(Code.BAD_REQUEST, "this route has `mode: async`, so it cannot serve WebSockets")
        return 0
    if (upload.length or upload.written_bytes) > max_body_bytes:
        raise ProblemError(_too_large_problem(max_body_bytes))
    upload.max_bytes = max_body_bytes
    return upload.written_bytes + HIGH_WATER_BYTES


def _too_large_problem(max_body_bytes: int | None) -> Problem:
    return Problem(Code.TOO_LARGE, f"the body exceeds the limit of {max_body_bytes} bytes (the gateway's maxBody)")


def _is_access_bypass(matched_rule: MatchedRule[CompiledRule], lenient_match: MatchedRule[CompiledRule] | None) -> bool:
    """Return whether an app that normalises paths could serve this request from a path with other access rules.

    For example, `/Admin` matches a public catch-all rule, but a case-insensitive app serves it as `/admin`.
    """
    if lenient_match is None or lenient_match.rule.access_restriction in (None, matched_rule.rule.access_restriction):
        return False
    # If two rules have paths that differ only in case or a trailing slash, each applies as written.
    return not matched_rule.prefix or lenient_match.prefix != fold_path(matched_rule.prefix)


def _respond(exchange: HttpExchange, rule: CompiledRule, response: HttpResponse, request_headers: Headers) -> None:
    """Apply the rule's response header filter and CORS policy, and send the response."""
    headers = rule.response_header_change.apply(response.headers)
    if rule.cors is not None:
        headers = strip_cors_headers(headers) + rule.cors.build_headers(get_header(request_headers, b"origin"))
    exchange.respond(response if headers is response.headers else response._replace(headers=headers))


def _measure_headers(headers: Headers) -> int:
    size = 0
    for name, value in headers:  # faster than sum()
        size += len(name) + len(value)
    return size


def _with_host(parsed_headers: SplitHeaders, host: bytes) -> SplitHeaders:
    if not host:
        return parsed_headers
    other_headers = [pair for pair in parsed_headers.headers if pair[0].lower() != b"host"]
    return split_headers([(b"Host", host), *other_headers])

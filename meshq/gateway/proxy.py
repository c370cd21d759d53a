"""Handles an external request: finds its rule, applies the filters, and calls the service as an app would.

Each request has a task, `_serve`, which takes it through these steps:

1. `_route_request` finds the rule, and checks the client's address, credentials, rate limits and body size. Redirects,
CORS preflights and status URLs (see async_results.py) end here.
2. `_authorize` queries the rule's external authorization server, if it has one.
3. `_forward` chooses a backend, applies the request filters, and sends the call.
4. `_PendingRequest.respond` awaits the response, applies the response filters, and responds.

Every wait is inside the `with` block of a `_RequestReservation`, the request's share of the limits on pending requests
and memory.

External input never becomes a `Meshq-*` header, because those headers control the mesh. Responses reveal neither which
instance handled the request nor the details of a mesh error.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import lru_cache, partial
from math import ceil
from typing import Self

import msgspec
from msgspec.structs import replace

from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http.ip import get_client_id
from meshq.core.http.messages import (
    Headers,
    HttpRequest,
    HttpResponse,
    SplitHeaders,
    get_error_code,
    get_header,
    internal_error_response,
    problem_response,
    split_headers,
    to_origin_form,
)
from meshq.core.http.paths import fold_path, normalize_path, normalize_path_leniently
from meshq.core.http.streams import HIGH_WATER_BYTES, BodyStream
from meshq.core.names import bare_host
from meshq.core.protocol.call import Call, JobOptions, parse_call
from meshq.core.protocol.message import ExternalClient
from meshq.core.selectors import Address
from meshq.core.traffic.memory_budget import MemoryShare, count_large_body_bytes
from meshq.gateway.access import AccessGuard
from meshq.gateway.async_results import ANONYMOUS, AsyncResults, Principal
from meshq.gateway.auth.external_auth import (
    UNAVAILABLE_PROBLEM,
    Approval,
    ExternalAuthorizer,
    get_external_identity,
)
from meshq.gateway.backend_client import BackendClient
from meshq.gateway.config.fields import ServicePort
from meshq.gateway.forwarded_headers import ForwardingInfo, RemoteEnd, set_forwarded_headers
from meshq.gateway.key_owner import find_key_owner
from meshq.gateway.live_uploads import LiveUploads
from meshq.gateway.matching import MatchedRule, RequestAttributes
from meshq.gateway.rules import (
    Backend,
    CompiledConfig,
    CompiledRule,
    build_redirect_url,
    get_forwarded_prefix,
    get_named_path,
    rewrite_path,
)
from meshq.gateway.sanitize import redact_error, strip_internal_headers
from meshq.gateway.slots import Slots
from meshq.interfaces import HttpExchange, HttpHandler, RejectionFilter, StreamFilter
from meshq.messaging.calls.table import MAX_SHARE_PER_SERVICE
from meshq.runtime.load_shedder import should_shed
from meshq.runtime.tasks import BackgroundTasks, resolve_future, wait_until_done

logger = logging.getLogger(__name__)

REQUEST_OVERHEAD_BYTES = 8 * 1024
"""Memory that a pending request uses besides its headers and body: its connection and its call state."""


_OVERLOADED_RESPONSE = Problem(Code.UNAVAILABLE, "the gateway is overloaded: retry later").as_response()
_NO_BACKEND = ""
"""The service name under which requests that wait for no backend are counted, such as those to status URLs."""
_ADDRESS_NOT_CHOSEN = Address(service="")
"""The placeholder address of a call that is only inspected, before its backend is chosen."""


class _RoutedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request that matches a rule and has passed the gateway's own access checks."""

    exchange: HttpExchange
    rule: CompiledRule
    path: bytes
    matched_prefix: bytes
    query: bytes
    """The query string including its `?`, or empty."""
    client_id: str
    size: int
    """The bytes that the request's headers and body may occupy while it waits."""


class GatewayProxy:
    """Routes external requests to their backends.

    Args:
        config: The initial configuration.
        backend_client: Sends the calls.
        async_results: Issues and serves the status URLs of `mode: async`.
    """

    def __init__(self, config: CompiledConfig, backend_client: BackendClient, async_results: AsyncResults) -> None:
        self.config = config
        """The current configuration. It may be replaced at any time."""
        self.default_max_body_bytes = 0
        """The request body limit of rules that do not set their own."""
        self._backend_client = backend_client
        self.async_results = async_results
        self.live_uploads = LiveUploads(backend_client.sender)
        self._memory = MemoryShare(backend_client.sender.memory)
        """The share of the requests that are waiting for a response or streaming one, without their large bodies."""
        self._gateway_slots = Slots(limit=0)  # see `set_max_pending`
        self._slots_by_service: dict[str, Slots] = {}
        """Limits pending requests per service, so that one service or client cannot use the gateway's whole limit."""
        self.get_handlers = lru_cache(maxsize=1024)(self._create_handlers)
        """Returns the handlers for a port and remote end. Cached, so a load balancer's connections share them."""
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._tasks.close()

    def set_max_pending(self, max_pending_requests: int) -> None:
        """Set the maximum number of requests that may be waiting for a response or streaming one."""
        self._gateway_slots.limit = max_pending_requests
        self._slots_by_service = {name: slots for name, slots in self._slots_by_service.items() if slots.used}
        for slots in self._slots_by_service.values():
            slots.limit = ceil(max_pending_requests * MAX_SHARE_PER_SERVICE)

    def _create_handlers(self, port: int, remote: RemoteEnd) -> tuple[HttpHandler, RejectionFilter, StreamFilter]:
        return (
            partial(self._handle, port, remote),
            partial(self._filter_rejection, port),
            partial(self._should_stream, port, remote),
        )

    def _handle(self, port: int, remote: RemoteEnd, exchange: HttpExchange) -> None:
        # A rejection must be cheap, so it comes before the task, the forwarding headers and the access checks.
        if should_shed(exchange.lateness):
            self._shed(exchange, self._find_rule(port, exchange.request))
            return
        task = self._tasks.start(self._serve(port, remote, exchange), "serve a request")
        exchange.on_disconnect(task.cancel)

    async def _serve(self, port: int, remote: RemoteEnd, exchange: HttpExchange) -> None:
        try:
            with ExitStack() as reservations:
                # Routing returns before the response is awaited, which frees its copies of the headers and body.
                pending_request = await self._route_request(port, remote, exchange, reservations)
                if pending_request is not None:
                    await pending_request.respond()
        except ProblemError as error:
            self._count_rejection(error.problem.code.value)
            exchange.respond(self._filter_rejection(port, exchange.request, error.problem.as_response()))
        except Exception:
            logger.exception("failed to serve a request on port %d", port)
            exchange.respond(self._filter_rejection(port, exchange.request, internal_error_response()))

    def _filter_rejection(self, port: int, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        """Apply the response header filter and the CORS policy of the request's rule, if any, to an error response."""
        rule = self._find_rule(port, request)
        return response if rule is None else rule.apply_response_policy(response, request.headers)

    def _find_rule(self, port: int, request: HttpRequest) -> CompiledRule | None:
        path, _, query = to_origin_form(request.target).partition(b"?")
        hostname = bare_host((get_header(request.headers, b"host") or b"localhost").decode("latin-1")) or ""
        attributes = RequestAttributes(request.method, normalize_path(path) or path, query, request.headers)
        match = self.config.rule_table.find(port, hostname, attributes)
        return None if match is None else match.rule

    def _should_stream(self, port: int, remote: RemoteEnd, request: HttpRequest) -> bool:
        """Return whether to stream a slowly arriving body instead of buffering it, and if so reserve its upload slots.

        The HTTP server calls this before the request is routed. The backend is not chosen yet, so each of the rule's
        backends must accept the upload.
        """
        headers, _, inspected_headers = split_headers(request.headers)
        host = inspected_headers.get(b"host") or b"localhost"
        headers, client_address, _ = set_forwarded_headers(headers, remote, host, self.config.is_trusted_proxy)
        rule = self._find_rule(port, request._replace(headers=headers))
        if rule is None or rule.is_async or rule.mirrors or request.stream is None:
            return False
        call = parse_call(
            request,
            _ADDRESS_NOT_CHOSEN,
            request.target,
            prefix=b"",
            presplit_headers=SplitHeaders(headers, control_headers={}, inspected_headers={}),
            transparent=True,
        )
        services: set[str] = set()
        for backend in filter(None, rule.backends):
            destination = self._backend_client.resolve(backend.address)
            if destination is None or not self._backend_client.should_stream(destination, call):
                return False
            services.add(destination.service if isinstance(destination, Address) else str(destination))
        return self.live_uploads.admit(request.stream, services, get_client_id(client_address))

    def _count_rejection(self, code: str) -> None:
        """Record a metric for a request that was rejected before it reached a service."""
        self._backend_client.sender.metrics.record_call("unknown", "gateway", code, seconds=0.0)

    async def _route_request(
        self, port: int, remote: RemoteEnd, exchange: HttpExchange, reservations: ExitStack
    ) -> _PendingRequest | None:
        """Find the request's rule, check its access, and forward it. Return None if it has ended without that.

        Raises:
            ProblemError: The request is rejected.
        """
        request = exchange.request
        config = self.config
        if request.method == b"CONNECT":
            raise problem_error(
                Code.MISDIRECTED, "CONNECT is not supported: this is an ingress gateway, not a forward proxy"
            )
        path, separator, query = to_origin_form(request.target).partition(b"?")
        normalized_path = normalize_path(path)
        if normalized_path is None:
            raise problem_error(Code.BAD_REQUEST, "the path contains a . or .. segment: send the resolved path")
        parsed_headers = split_headers(request.headers)
        host = parsed_headers.inspected_headers.get(b"host") or b"localhost"
        forwarding = set_forwarded_headers(parsed_headers.headers, remote, host, config.is_trusted_proxy)
        hostname = bare_host(host.decode("latin-1")) or ""

        if normalized_path.startswith(config.status_path):
            await self._serve_status_url(exchange, port, hostname, normalized_path, forwarding)
            return None
        is_misdirected = remote.sni_hostname != "" and config.rule_table.is_misdirected(
            port, remote.sni_hostname, hostname
        )
        if is_misdirected and not config.is_trusted_proxy(remote.address):
            self._reject_misdirected(exchange, port, remote)
            return None

        attributes = RequestAttributes(request.method, normalized_path, query, parsed_headers.headers)
        if request.method == b"OPTIONS":
            response = self._build_preflight_response(port, hostname, attributes)
            if response is not None:
                exchange.respond(response)
                return None
        rule, prefix = self._match_rule(port, hostname, attributes, raw_path=path)
        if rule.redirect is not None:
            new_path = rewrite_path(rule.redirect.path, path, prefix)
            redirect_url = build_redirect_url(rule.redirect, host, forwarding.proto, new_path, separator + query)
            response = HttpResponse(rule.redirect.status_code, [(b"Location", redirect_url)])
            exchange.respond(rule.apply_response_policy(response, request.headers))
            return None

        headers = forwarding.headers
        if rule.access_guard is not None:
            headers_or_rejection = rule.access_guard.admit(headers, forwarding.client_address)
            if isinstance(headers_or_rejection, HttpResponse):
                if await self._should_retry_access(exchange, rule.access_guard, forwarding, headers_or_rejection):
                    return await self._route_request(port, remote, exchange, reservations)
                self._reject(exchange, rule, headers_or_rejection)
                return None
            headers = headers_or_rejection

        max_body_bytes = self.default_max_body_bytes if rule.max_body_bytes is None else rule.max_body_bytes
        size = _admit_body(request, rule, max_body_bytes) + _measure_headers(headers)
        client_id = get_client_id(forwarding.client_address)
        routed = _RoutedRequest(
            exchange=exchange,
            rule=rule,
            path=path,
            matched_prefix=prefix,
            query=separator + query,
            client_id=client_id,
            size=size,
        )
        authorizer = None if rule.access_guard is None else rule.access_guard.authorizer
        if authorizer is None:
            parsed_headers = SplitHeaders(
                headers, control_headers={}, inspected_headers=parsed_headers.inspected_headers
            )
            return self._forward(routed, reservations, parsed_headers, approval=None)
        return await self._authorize_and_forward(routed, reservations, forwarding._replace(headers=headers), authorizer)

    async def _serve_status_url(
        self, exchange: HttpExchange, port: int, hostname: str, path: bytes, forwarding: ForwardingInfo
    ) -> None:
        client_id = get_client_id(forwarding.client_address)
        await self.async_results.handle_status_request(
            exchange=exchange,
            config=self.config,
            path=path,
            forwarding=forwarding,
            is_rule_on_host=partial(self.config.rule_table.has_rule, port, hostname),
            authorize=partial(self._authorize_status_request, exchange, forwarding),
            reserve=partial(self._reserve, _measure_headers(exchange.request.headers), client_id, _NO_BACKEND),
        )

    async def _should_retry_access(
        self, exchange: HttpExchange, guard: AccessGuard, forwarding: ForwardingInfo, rejection: HttpResponse
    ) -> bool:
        """Download the token issuer's keys if that may change a rejection, and return whether to check access again.

        Some issuers, such as Keycloak, sign with a new key as soon as they publish it.

        Raises:
            ProblemError: Too many requests are waiting.
        """
        # The guard returns 503 only if the token's key is unknown and the cached keys are missing or may be outdated.
        is_signing_key_unknown = rejection.status == 503
        if not is_signing_key_unknown or guard.key_set is None or not guard.key_set.may_have_new_key:
            return False
        # Other requests share the download, so this client's disconnection must not cancel it.
        disconnected = asyncio.Event()
        exchange.on_disconnect(disconnected.set)
        size = len(exchange.request.body or b"") + _measure_headers(forwarding.headers)
        with self._reserve(size, get_client_id(forwarding.client_address), _NO_BACKEND):
            await guard.key_set.refresh()
        return not disconnected.is_set()

    def _build_preflight_response(self, port: int, hostname: str, request: RequestAttributes) -> HttpResponse | None:
        """Return the response to a CORS preflight, or None unless the announced request's rule has a CORS policy."""
        method = request.header_map.get(b"access-control-request-method")
        if not method:
            return None
        announced_request = RequestAttributes(method, request.path, request.query, request.headers)
        match = self.config.rule_table.find(port, hostname, announced_request)
        if match is None or match.rule.cors is None:
            return None
        response = match.rule.cors.build_preflight_response(request.headers)
        return response._replace(headers=match.rule.response_header_change.apply(response.headers))

    def _match_rule(
        self, port: int, hostname: str, request: RequestAttributes, raw_path: bytes
    ) -> MatchedRule[CompiledRule]:
        """Return the request's rule. Raise ProblemError if there is none, or if the path may bypass another rule."""
        match = self.config.rule_table.find(port, hostname, request)
        if match is None:
            raise problem_error(Code.UNKNOWN_SERVICE, "no route matches this host, path and method")
        # Match again as an app that normalises paths aggressively would. See `_is_access_bypass`.
        lenient_table = self.config.lenient_rule_table
        if lenient_table is None:
            return match
        lenient_path = normalize_path_leniently(raw_path)
        if lenient_path is not None:
            lenient_request = RequestAttributes(request.method, lenient_path, request.query, request.headers)
            if not _is_access_bypass(match, lenient_table.find(port, hostname, lenient_request)):
                return match
        raise problem_error(
            Code.BAD_REQUEST, "the path is a non-canonical form of a restricted path: use the exact path"
        )

    def _reject_misdirected(self, exchange: HttpExchange, port: int, remote: RemoteEnd) -> None:
        self._count_rejection(Code.MISDIRECTED.value)
        detail = f"this connection was opened for {remote.sni_hostname}: open a new connection for this host"
        response = problem_response(421, "Misdirected request", detail, Code.MISDIRECTED, retryable=True)
        exchange.respond(self._filter_rejection(port, exchange.request, response))

    def _shed(self, exchange: HttpExchange, rule: CompiledRule | None) -> None:
        backend = None if rule is None else rule.choose_backend(random.random)
        route_label = "gateway" if rule is None else rule.name
        self._backend_client.record_shed(None if backend is None else backend.address, route_label)
        response = _OVERLOADED_RESPONSE._replace(headers=_OVERLOADED_RESPONSE.headers.copy())
        exchange.respond(response if rule is None else rule.apply_response_policy(response, exchange.request.headers))

    def _reject(self, exchange: HttpExchange, rule: CompiledRule, response: HttpResponse) -> None:
        self._count_rejection(str(response.status))
        exchange.respond(rule.apply_response_policy(response, exchange.request.headers))

    def _call(self, exchange: HttpExchange, destination: Address | ServicePort, call: Call) -> Awaitable[HttpResponse]:
        """Send a call for a client. If the client disconnects, both the call and the current task are cancelled."""
        response: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        cancel_call = self._backend_client.call(destination, call, partial(resolve_future, response))
        task = asyncio.current_task()
        assert task is not None

        def on_disconnect() -> None:
            if not response.done():
                cancel_call()
            elif not response.cancelled() and (stream := response.result().stream) is not None:
                stream.cancel()  # the response has just arrived, and the task will not get it
            task.cancel()

        exchange.on_disconnect(on_disconnect)
        return response

    async def _authorize_status_request(
        self, exchange: HttpExchange, forwarding: ForwardingInfo, guard: AccessGuard
    ) -> Approval | HttpResponse:
        assert guard.authorizer is not None
        forwarding = forwarding._replace(headers=guard.set_identity_headers(forwarding.headers))
        return await self._authorize(exchange, forwarding, guard.authorizer)

    async def _authorize(
        self, exchange: HttpExchange, forwarding: ForwardingInfo, authorizer: ExternalAuthorizer
    ) -> Approval | HttpResponse:
        """Query the authorization server. Return its approval or a rejection."""
        request = exchange.request
        destination = self._backend_client.resolve(authorizer.backend)
        # The server might check one of two credentials, and the app read the other.
        if sum(name.lower() == b"authorization" for name, _ in forwarding.headers) > 1:
            return Problem(Code.BAD_HEADER, "the request has more than one Authorization header").as_response()
        if destination is None:
            return UNAVAILABLE_PROBLEM.as_response()
        call = authorizer.build_call(
            request.method, to_origin_form(request.target), forwarding.headers, forwarding.proto
        )
        return authorizer.decide(await self._call(exchange, destination, call), forwarding.headers)

    async def _authorize_and_forward(
        self,
        routed: _RoutedRequest,
        reservations: ExitStack,
        forwarding: ForwardingInfo,
        authorizer: ExternalAuthorizer,
    ) -> _PendingRequest | None:
        with self._reserve(routed.size, routed.client_id, str(authorizer.backend)):
            decision = await self._authorize(routed.exchange, forwarding, authorizer)
        if isinstance(decision, HttpResponse):
            self._reject(routed.exchange, routed.rule, decision)
            return None
        try:
            return self._forward(routed, reservations, split_headers(decision.request_headers), decision)
        except ProblemError as error:
            response = error.problem.as_response()
            self._reject(routed.exchange, routed.rule, response._replace(headers=response.headers + decision.cookies))
            return None

    def _forward(
        self, routed: _RoutedRequest, reservations: ExitStack, parsed_headers: SplitHeaders, approval: Approval | None
    ) -> _PendingRequest | None:
        """Choose a backend, apply the rule's filters, and send the call. Raises ProblemError."""
        exchange = routed.exchange
        rule = routed.rule
        request = exchange.request
        backend = rule.choose_backend(random.random)
        destination = None if backend is None else self._backend_client.resolve(backend.address)
        if backend is None or destination is None:
            detail = "the matching route is invalid or has no valid backend service"
            self._reject(exchange, rule, problem_response(500, "No service", detail, "internal"))
            return None
        address = Address(str(destination)) if isinstance(destination, ServicePort) else destination
        reservation = reservations.enter_context(self._reserve(routed.size, routed.client_id, address.service))

        admitted_headers = parsed_headers.headers
        upstream_path = routed.path
        stripped_prefix = b""
        named_path = routed.matched_prefix
        if rule.rewrite is not None:
            upstream_path = rewrite_path(rule.rewrite.path, routed.path, routed.matched_prefix)
            stripped_prefix = get_forwarded_prefix(rule.rewrite.path, routed.matched_prefix)
            named_path = get_named_path(rule.rewrite.path, routed.matched_prefix)
            parsed_headers = _with_host(parsed_headers, rule.rewrite.hostname.encode())
        headers = backend.request_header_change.apply(rule.request_header_change.apply(parsed_headers.headers))
        if headers is not parsed_headers.headers:
            parsed_headers = split_headers(headers)

        # Idempotency keys and status URLs belong to the client that created them.
        principal = ANONYMOUS
        has_idempotency_key = b"idempotency-key" in parsed_headers.inspected_headers
        if has_idempotency_key or rule.is_async:
            principal_or_rejection = _identify_principal(routed, admitted_headers, approval)
            if isinstance(principal_or_rejection, HttpResponse):
                self._reject(exchange, rule, principal_or_rejection)
                return None
            principal = principal_or_rejection
        is_anonymous = False
        if has_idempotency_key:
            owner = find_key_owner(rule.access_guard, approval, principal, admitted_headers, parsed_headers.headers)
            parsed_headers.headers.extend(owner.headers)
            is_anonymous = owner.is_anonymous

        call = parse_call(
            request=request,
            address=address,
            target=upstream_path + routed.query,
            prefix=stripped_prefix,
            presplit_headers=parsed_headers,
            route=rule.name,
            transparent=True,
            accepts_stream=not rule.is_async,
            client=routed.client_id,
            external=ExternalClient(named_path=named_path, is_anonymous=is_anonymous),
        )
        if rule.is_async:
            call = self._as_job(call, rule.timeout_ms)
        elif rule.timeout_ms is not None:
            call = replace(call, timeout_ms=rule.timeout_ms)
        for mirror in rule.mirrors:
            if random.random() < mirror.ratio:
                self._backend_client.mirror(mirror.backend_ref.name, call)

        retained_headers = request.headers if rule.is_async or rule.cors is not None else []
        cookies = None if approval is None else approval.cookies
        exchange.release_request()
        return _PendingRequest(
            proxy=self,
            exchange=exchange,
            rule=rule,
            backend=backend,
            reservation=reservation,
            response=self._call(exchange, destination, call),
            principal=principal,
            request_headers=retained_headers,
            upload=request.stream,
            auth_cookies=cookies,
        )

    def _as_job(self, call: Call, timeout_ms: int | None) -> Call:
        clock = self._backend_client.sender.clock
        deadline_ms = None if timeout_ms is None else clock.mesh_ms() + timeout_ms
        return replace(call, job=JobOptions(), deadline_ms=deadline_ms)

    def _reserve(self, size: int, client_id: str, service: str) -> _RequestReservation:
        """Return a reservation of a slot and `size` bytes for a request to `service`. It must be entered at once.

        Raises:
            ProblemError: A limit is reached, either in total or for this client.
        """
        size += REQUEST_OVERHEAD_BYTES
        gateway_slots = self._gateway_slots
        service_slots = self._slots_by_service.get(service)
        if service_slots is None:
            service_slots = Slots(ceil(gateway_slots.limit * MAX_SHARE_PER_SERVICE))
            self._slots_by_service[service] = service_slots
        has_slot = gateway_slots.has_free_slot(client_id) and service_slots.has_free_slot(client_id)
        if has_slot and self._memory.has_capacity(size, client_id):
            return _RequestReservation(gateway_slots, service_slots, self._memory, size, client_id)
        # The request is rejected. Check again without the client's share, to find out which limit was reached.
        has_slot_for_others = gateway_slots.has_free_slot() and service_slots.has_free_slot()
        if not has_slot_for_others or not self._memory.has_capacity(size):
            raise problem_error(Code.UNAVAILABLE, "too many pending requests: retry later")
        code = Code.UNAVAILABLE if has_slot else Code.OVERLOADED
        raise problem_error(code, "too many pending requests from this client: retry later")


class _RequestReservation:
    """Holds a pending request's share of the request and memory limits for one `with` block."""

    __slots__ = ("_client_id", "_gateway_slots", "_memory", "_service_slots", "_size_bytes")

    def __init__(self, gateway_slots: Slots, service_slots: Slots, memory: MemoryShare, size: int, client: str) -> None:
        self._gateway_slots = gateway_slots
        self._service_slots = service_slots
        self._memory = memory
        self._size_bytes = size
        self._client_id = client

    def __enter__(self) -> Self:
        self._gateway_slots.take(self._client_id)
        self._service_slots.take(self._client_id)
        self._memory.reserve(self._size_bytes, self._client_id)
        return self

    def release_request_memory(self) -> None:
        """Release the memory of the request's headers and body."""
        self._memory.release(self._size_bytes - REQUEST_OVERHEAD_BYTES, self._client_id)
        self._size_bytes = REQUEST_OVERHEAD_BYTES

    def __exit__(self, *_: object) -> None:
        self._gateway_slots.release(self._client_id)
        self._service_slots.release(self._client_id)
        self._memory.release(self._size_bytes, self._client_id)


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A forwarded request that is waiting for its response. Kept small, because there may be thousands."""

    proxy: GatewayProxy
    exchange: HttpExchange
    rule: CompiledRule
    backend: Backend
    reservation: _RequestReservation
    response: Awaitable[HttpResponse]
    principal: Principal
    """The principal that may fetch the result of a `mode: async` request."""
    request_headers: Headers
    """The request headers, retained only if the response depends on them (CORS, `mode: async`)."""
    upload: BodyStream | None
    auth_cookies: Headers | None
    """The `Set-Cookie` headers of the authorization server."""

    async def respond(self) -> None:
        """Send the response once it arrives, and return when its stream, if any, has ended."""
        response = self._filter_response(await self.response)
        self.exchange.respond(response)
        if response.stream is not None:
            self.reservation.release_request_memory()
            await wait_until_done(response.stream)

    def _filter_response(self, response: HttpResponse) -> HttpResponse:
        proxy = self.proxy
        rule = self.rule
        error_code = get_error_code(response)
        if error_code and self.upload is not None and self.upload.is_too_large:
            response = _too_large_problem(self.upload.max_bytes).as_response()
        elif error_code:
            response = redact_error(response, Code(error_code))
        elif rule.is_async:
            response = proxy.async_results.build_accepted_response(
                response,
                proxy.config.status_path,
                self.principal,
                self.backend.id,
                self.request_headers,
                restricts_addresses=rule.access_guard is not None and rule.access_guard.restricts_addresses,
            )
        headers = self.backend.response_header_change.apply(strip_internal_headers(response.headers))
        if self.auth_cookies:
            headers = self.auth_cookies + headers
        response = HttpResponse(response.status, headers, response.body, response.stream)
        return rule.apply_response_policy(response, self.request_headers)


def _identify_principal(
    routed: _RoutedRequest, admitted_headers: Headers, approval: Approval | None
) -> Principal | HttpResponse:
    """Return the client's identities, or a rejection if its token has expired since the request was admitted."""
    guard = routed.rule.access_guard
    client = "" if guard is None else guard.get_principal(routed.exchange.request.headers)
    if isinstance(client, HttpResponse):
        return client
    return Principal(client, get_external_identity(admitted_headers, approval))


def _admit_body(request: HttpRequest, rule: CompiledRule, max_body_bytes: int) -> int:
    """Apply the rule's body limit, and return the bytes that the body may occupy while the request is queued.

    Raises:
        ProblemError: The body is too large, or the rule cannot serve WebSockets.
    """
    upload = request.stream
    if upload is None:
        size = len(request.body or b"")
        if size > max_body_bytes:
            raise ProblemError(_too_large_problem(max_body_bytes))
        return size - count_large_body_bytes(request.body)
    if upload.is_tunnel:
        if rule.is_async:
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

"""Handles a request from outside: finds its rule, applies the filters, and calls a service just as an app would.

Nothing from outside becomes a `Meshq-*` header, which would instruct the mesh. In the other direction, clients learn
neither which instance answered nor why the mesh has no answer.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from math import ceil

from meshq.core.errors import Code, Refused, refuse
from meshq.core.http import (
    Carried,
    Headers,
    HttpResponse,
    carry,
    error_code,
    header,
    origin_form,
    problem,
)
from meshq.core.ip import client_of
from meshq.core.names import bare_host
from meshq.core.protocol.call import Durable, read_call
from meshq.core.traffic.limits import Memory
from meshq.gateway.async_results import Later
from meshq.gateway.cors import without_cors
from meshq.gateway.forwarded_headers import Peer, introduce
from meshq.gateway.matching import Asked, Matched, fold_path, lenient_path, normal_path
from meshq.gateway.rules import Backend, PreparedRule, Rules, location, new_path, taken_off
from meshq.gateway.sanitize import outside, without_reason
from meshq.interfaces import Exchange, HttpHandler
from meshq.messaging.caller import Caller
from meshq.messaging.request_reply import SHARE_PER_SERVICE

OVERHEAD = 8 * 1024
"""Bytes that a waiting request costs besides its headers and body: its connection and the mesh's state for it."""


class Edge:
    """`memory`: bytes for requests that wait for their answers."""

    def __init__(self, rules: Rules, caller: Caller, later: Later, memory: int) -> None:
        self.rules = rules
        """May be replaced at any time."""
        self._caller = caller
        self.later = later
        self._waiting = Memory(memory)
        self._places = Memory(0)  # requests, and not bytes
        self._of_service: dict[str, Memory] = {}
        """The places of each service. A service gets only part of all places, and a client only its share of that part.
        """
        self.handler: Callable[[int, Peer], HttpHandler] = lru_cache(maxsize=1024)(
            lambda port, peer: partial(self._handle, port, peer)
        )
        """Returns the handler for a connection to a listener's port. A load balancer's connections all share one."""

    def allow(self, waiting: int) -> None:
        """Sets the limit on requests that wait for their answers."""
        self._places.most = waiting
        for places in self._of_service.values():
            places.most = ceil(waiting * SHARE_PER_SERVICE)

    def _handle(self, port: int, peer: Peer, exchange: Exchange) -> None:
        try:
            self._take(port, peer, exchange)
        except Refused as refused:
            self._count(refused.problem.code.value)
            exchange.respond(refused.problem.as_response())

    def _count(self, code: str) -> None:
        """Counts a request that reached no service."""
        self._caller.sender.metrics.call_answered("unknown", "gateway", code, 0.0)

    def _take(self, port: int, peer: Peer, exchange: Exchange) -> None:
        request, rules = exchange.request, self.rules
        if request.method == b"CONNECT":
            raise refuse(Code.MISDIRECTED, "CONNECT is not supported: this is a gateway to some services, and no proxy")
        path, mark, query = origin_form(request.target).partition(b"?")
        normal = normal_path(path)
        if normal is None:
            raise refuse(Code.BAD_REQUEST, "the path has a segment . or ..: ask for the path that you mean")
        if normal.startswith(rules.status_path):
            client = client_of(introduce(request.headers, peer, b"", rules.trusts).client)
            held = self._hold(_size_of(request.headers), client, "")
            self.later.tell(exchange, rules, normal, client, held)
            return
        carried = carry(request.headers)
        host = carried.noted.get(b"host") or b"localhost"
        name = bare_host(host.decode("latin-1")) or ""
        if peer.named and rules.table.is_misdirected(port, peer.named, name) and not rules.trusts(peer.address):
            self._count(Code.MISDIRECTED.value)
            detail = f"this connection was made for {peer.named}: open another one for this host"
            exchange.respond(problem(421, "Misdirected request", detail, Code.MISDIRECTED, retryable=True))
            return
        asked = Asked(request.method, normal, query, carried.headers)
        if request.method == b"OPTIONS" and (method := asked.fields.get(b"access-control-request-method")):
            meant = rules.table.find(port, name, Asked(method, normal, query, carried.headers))
            if meant is not None and meant.rule.cors is not None:
                exchange.respond(meant.rule.cors.preflight(carried.headers))
                return
        found = rules.table.find(port, name, asked)
        if found is None:
            raise refuse(Code.UNKNOWN_SERVICE, "no route of this gateway takes this host, path and method")
        if rules.lenient_table is not None:
            lenient = lenient_path(path)
            if lenient is None or _is_bypass(
                found, rules.lenient_table.find(port, name, Asked(request.method, lenient, query, carried.headers))
            ):
                raise refuse(Code.BAD_REQUEST, "the path is another spelling of a restricted path: use the exact one")
        rule, prefix = found
        headers, client, proto = introduce(carried.headers, peer, host, rules.trusts)
        if rule.redirect is not None:
            to = location(rule.redirect, host, proto, new_path(rule.redirect.path, path, prefix), mark + query)
            _respond(exchange, rule, HttpResponse(rule.redirect.status_code, [(b"Location", to)]), request.headers)
            return
        if rule.guard is not None:
            admitted = rule.guard.admit(headers, client)
            if isinstance(admitted, HttpResponse):
                self._count(str(admitted.status))
                _respond(exchange, rule, admitted, request.headers)
                return
            headers = admitted
        backend = rule.choose(random.random)
        if backend is None:
            nowhere = problem(500, "No service", "the route of this request leads to no service", "internal")
            _respond(exchange, rule, nowhere, request.headers)
            return
        carried = Carried(headers, {}, carried.noted)
        self._call(exchange, rule, backend, carried, path, prefix, mark + query, client_of(client))

    def _call(
        self,
        exchange: Exchange,
        rule: PreparedRule,
        backend: Backend,
        carried: Carried,
        path: bytes,
        prefix: bytes,
        query: bytes,
        client: str,
    ) -> None:
        request = exchange.request
        size = len(request.body or b"")
        if rule.max_body is not None and size > rule.max_body:
            raise refuse(Code.TOO_LARGE, f"the body is over the limit of {rule.max_body} bytes")
        owner = rule.guard.owner(request.headers) if rule.durable and rule.guard is not None else ""
        if isinstance(owner, HttpResponse):  # the token has expired since it was admitted
            _respond(exchange, rule, owner, request.headers)
            return
        held = self._hold(size + _size_of(carried.headers), client, backend.address.service)
        changed, mounted = path, b""
        if rule.rewrite is not None:
            changed = new_path(rule.rewrite.path, path, prefix)
            mounted = taken_off(rule.rewrite.path, prefix)
            carried = _with_host(carried, rule.rewrite.hostname.encode())
        headers = backend.request.apply(rule.request.apply(carried.headers))
        if headers is not carried.headers:
            carried = carry(headers)
        call = read_call(request, backend.address, changed + query, mounted, carried, rule.name, plain=True)
        clock, timeout_ms = self._caller.sender.clock, rule.timeout_ms
        if rule.durable:
            deadline_ms = None if timeout_ms is None else clock.mesh_ms() + timeout_ms
            call = call._replace(durable=Durable(), deadline_ms=deadline_ms)
        elif timeout_ms is not None:
            call = call._replace(timeout_ms=timeout_ms)
        for mirror in rule.mirrors:
            if random.random() < mirror.share:
                self._caller.copy(call._replace(address=mirror.backend_ref.name))
        needed = request.headers if rule.durable or rule.cors is not None else []
        forwarded = _Forwarded(self, exchange, rule, backend, held, owner, needed)
        exchange.forget_request()
        exchange.on_hangup(self._caller.call(call, forwarded.answer))

    def _hold(self, size: int, client: str, service: str) -> "_HeldPlace":
        """Reserves room for a waiting request. `service` is "" for a request to an answer URL. Raises Refused."""
        size += OVERHEAD
        places, of_service = self._places, self._of_service.get(service)
        if of_service is None:
            of_service = self._of_service[service] = Memory(ceil(places.most * SHARE_PER_SERVICE))
        has_place = places.has_room(1, client) and of_service.has_room(1, client)
        if has_place and self._waiting.has_room(size, client):
            return _HeldPlace(places, of_service, self._waiting, size, client)
        if not (places.has_room(1) and of_service.has_room(1) and self._waiting.has_room(size)):
            raise refuse(Code.UNAVAILABLE, "too many requests wait for their answers: try again later")
        code = Code.UNAVAILABLE if has_place else Code.OVERLOADED
        raise refuse(code, "too many requests of this client wait for their answers: try again later")


class _HeldPlace:
    """Holds a waiting request's global place, its service's place and its bytes, until this object is freed."""

    __slots__ = ("_client", "_memory", "_of_service", "_places", "_size")

    def __init__(self, places: Memory, of_service: Memory, memory: Memory, size: int, client: str) -> None:
        self._places, self._of_service, self._memory = places, of_service, memory
        self._size = size
        self._client = client
        places.hold(1, client)
        of_service.hold(1, client)
        memory.hold(size, client)

    def __del__(self) -> None:
        self._places.give_back(1, self._client)
        self._of_service.give_back(1, self._client)
        self._memory.give_back(self._size, self._client)


@dataclass(slots=True, eq=False)
class _Forwarded:
    """A request that was passed to a service. Kept small, because thousands may wait."""

    edge: Edge
    exchange: Exchange
    rule: PreparedRule
    backend: Backend
    held: _HeldPlace
    owner: str
    """The client that may fetch an async answer."""
    headers: Headers
    """The request's headers, if the answer depends on them."""

    def answer(self, response: HttpResponse) -> None:
        edge, rule = self.edge, self.rule
        error = error_code(response)
        if error:
            response = without_reason(response, Code(error))
        elif rule.durable:
            mark = "" if rule.guard is None else rule.guard.mark
            response = edge.later.receipt(response, edge.rules.status_path, self.owner, mark, self.headers)
        status, headers, body = response
        _respond(
            self.exchange, rule, HttpResponse(status, self.backend.response.apply(outside(headers)), body), self.headers
        )


def _is_bypass(found: Matched[PreparedRule], lenient: Matched[PreparedRule] | None) -> bool:
    """Whether a lenient app would read the request as one for a rule with another restriction: `/Admin` as `/admin`."""
    if lenient is None or lenient.rule.restriction in (None, found.rule.restriction):
        return False
    # Rules whose paths differ only in spelling are each meant as written.
    return not found.prefix or lenient.prefix != fold_path(found.prefix)


def _respond(exchange: Exchange, rule: PreparedRule, response: HttpResponse, asked: Headers) -> None:
    """`asked` holds the request's headers."""
    headers = rule.response.apply(response.headers)
    if rule.cors is not None:
        headers = without_cors(headers) + rule.cors.answer(header(asked, b"origin"))
    exchange.respond(response if headers is response.headers else response._replace(headers=headers))


def _size_of(headers: Headers) -> int:
    size = 0
    for name, value in headers:  # quicker than sum()
        size += len(name) + len(value)
    return size


def _with_host(carried: Carried, host: bytes) -> Carried:
    if not host:
        return carried
    others = [field for field in carried.headers if field[0].lower() != b"host"]
    return carry([(b"Host", host), *others])

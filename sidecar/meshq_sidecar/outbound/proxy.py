"""The app's calls to others: five ways in, all with the same behaviour. docs/architecture.md has the whole path of a
call."""

from collections.abc import Callable, Iterable
from functools import lru_cache
from hmac import compare_digest
from typing import NamedTuple
from urllib.parse import SplitResult, urlsplit

from meshq.core.errors import Code, Refused, refuse
from meshq.core.hosts import Whose, is_cross_site, is_foreign, is_of_an_app, is_preflight, read_host
from meshq.core.http import Carried, carry, header, origin_form
from meshq.core.names import bare_host
from meshq.core.protocol.call import PATH_PREFIX, read_call, read_deadline, split_path
from meshq.core.protocol.message import Request
from meshq.core.selectors import Address
from meshq.interfaces import Exchange
from meshq.messaging.caller import Caller
from meshq.messaging.events import PATH_PREFIX as PUBLISH_PREFIX
from meshq.settings import Settings
from meshq_sidecar.outbound.passthrough import PassThrough
from meshq_sidecar.outbound.resolver import Naming

HandleOwn = Callable[[Exchange, Carried, bytes], None]
"""Answers the other requests under /v1/, from the fields that `carry` read and the target. May raise Refused."""

_ANY_HOST = (PATH_PREFIX, PUBLISH_PREFIX)
"""The Host does not decide for these paths, because the app may have passed on the Host of its own caller. Otherwise an
app that was called by a mesh host name would call itself again and again."""


class Way(NamedTuple):
    route: str
    """The name of this way in the metrics."""
    plain: bool
    """Whether this way is for apps that do not know of the mesh."""


BY_PATH = Way("/v1/call/{address}/{path}", plain=False)
BY_HOST = Way("host", plain=False)
BY_PROXY = Way("proxy", plain=True)
BY_PORT = Way("port", plain=True)
BY_NAME = Way("host", plain=True)

NO_CONNECTIONS = "CONNECT is not supported: the mesh carries HTTP requests, not connections"


class Outbound:
    """`handle` is for port 3600, `handle_intercepted` for the ports of MESHQ_INTERCEPT, `handle_named` for those of
    MESHQ_HOST_PORTS. `received(key)` tells whether the app got this idempotency key from another service. `at_hand()`
    gives the requests that the app works on."""

    def __init__(
        self,
        settings: Settings,
        caller: Caller,
        api: HandleOwn,
        naming: Naming,
        passthrough: PassThrough,
        received: Callable[[bytes], bool] = lambda key: False,
        at_hand: Callable[[], Iterable[Request]] = tuple,
    ) -> None:
        self._caller = caller
        self._api = api
        self._naming = naming
        self._passthrough = passthrough
        self._passed = frozenset(settings.passthrough)
        self._domain = settings.domain
        self._token = settings.api_token.encode()
        self._intercept = settings.intercept
        self._pages = settings.origins == "local"
        """Whether this machine may have a browser, so that requests of foreign web pages are refused."""
        self._received = received
        self._at_hand = at_hand
        # Apps use the same few hosts and origins again and again.
        self._read_host = lru_cache(maxsize=1024)(read_host)
        self._is_foreign = lru_cache(maxsize=1024)(is_foreign)

    def handle(self, exchange: Exchange) -> None:
        """Raises Refused, like the handlers of the other ports."""
        request = exchange.request
        target = request.target
        if request.method == b"CONNECT":
            raise refuse(Code.MISDIRECTED, NO_CONNECTIONS)
        carried = carry(request.headers)
        self._check_page(exchange, carried)
        if self._token and not compare_digest(carried.control.get(b"meshq-token", b""), self._token):
            raise refuse(Code.DENIED, "this sidecar needs a token: send its MESHQ_API_TOKEN as Meshq-Token")
        if target.startswith(b"/") or target == b"*":
            self._by_host(exchange, carried, target)
        else:
            self._by_proxy(exchange, carried, target)

    def handle_intercepted(self, port: int) -> Callable[[Exchange], None]:
        address = self._intercept[port]

        def handle(exchange: Exchange) -> None:
            request = exchange.request
            if request.method == b"CONNECT":
                raise refuse(Code.MISDIRECTED, "this port is a service of the mesh, not a proxy")
            carried = carry(request.headers)
            self._check_page(exchange, carried, by_host=True)
            self._call(exchange, carried, address, origin_form(request.target), BY_PORT)

        return handle

    def handle_named(self, exchange: Exchange) -> None:
        """Only the Host decides: these ports serve names of services, never this sidecar's own API. No token is needed,
        because the URLs are those of an unmodified app. Requests of foreign web pages are still refused."""
        request = exchange.request
        if request.method == b"CONNECT":
            raise refuse(Code.MISDIRECTED, NO_CONNECTIONS)
        carried = carry(request.headers)
        self._check_page(exchange, carried)
        target, host = request.target, carried.noted.get(b"host", b"").decode("latin-1")
        if not target.startswith(b"/") and target != b"*":
            host, target = _url(target).netloc, origin_form(target)
        whose = self._whose(host)
        if not isinstance(whose, Address):
            detail = f"{_shown(host)} is not a host of the mesh: use a name under .{self._domain}"
            raise refuse(Code.MISDIRECTED, detail)
        elsewhere = self._naming.deserted(whose.service) if self._named(host) is not None else None
        if elsewhere is None:
            self._call(exchange, carried, whose, target, BY_NAME)
        else:
            port = urlsplit(f"//{host}").port or 80
            self._passthrough.offer(exchange, elsewhere, port, target, lambda: self._call_late(exchange, whose, target))

    def _call_late(self, exchange: Exchange, address: Address, target: bytes) -> None:
        """The service sleeps: its queue takes the call, and wakes it."""
        try:
            self._call(exchange, carry(exchange.request.headers), address, target, BY_NAME)
        except Refused as refused:
            exchange.respond(refused.problem.as_response())

    def _by_host(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        any_host = target.startswith(_ANY_HOST)
        if any_host and not self._pages:
            self._local(exchange, carried, target)
            return
        host = carried.noted.get(b"host") or b"localhost"
        whose = self._whose(host.decode("latin-1"))
        if whose is Whose.LOCAL or (any_host and whose is not Whose.STRANGER):
            self._local(exchange, carried, target)
        elif isinstance(whose, Address):
            self._call(exchange, carried, whose, target, BY_HOST)
        else:
            raise refuse(
                Code.MISDIRECTED,
                f"{_shown(host.decode('latin-1'))} is not a host of the mesh: use a name under .{self._domain}, or {PATH_PREFIX.decode()}<address>/",
            )

    def _by_proxy(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        """An absolute-form target: its authority names the destination (the server has set Host to match)."""
        url = _url(target)
        name, port = url.hostname or "", url.port or 80
        if {name, f"{name}:{port}"} & self._passed:
            self._passthrough.forward(exchange, name, port, origin_form(target))
            return
        whose = self._whose(url.netloc)
        if isinstance(whose, Address):
            self._call(exchange, carried, whose, origin_form(target), BY_PROXY)
        elif whose is Whose.LOCAL:
            self._local(exchange, carried, origin_form(target))
        else:
            raise refuse(
                Code.MISDIRECTED,
                f"{name[:100]!r} is outside the mesh and MESHQ_PASSTHROUGH does not name it: put the host into NO_PROXY, or into MESHQ_PASSTHROUGH",
            )

    def _local(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        if target.startswith(PATH_PREFIX):
            address, path, prefix = split_path(target)
            self._call(exchange, carried, address, path, BY_PATH, prefix)
        else:
            deadline_ms = read_deadline(carried.control)
            if deadline_ms is not None and self._is_of_one_at_hand(deadline_ms):
                del carried.control[b"meshq-deadline"]  # copied from the app's own caller, and not meant for the event
            self._api(exchange, carried, target)

    def _call(
        self, exchange: Exchange, carried: Carried, address: Address, target: bytes, way: Way, prefix: bytes = b""
    ) -> None:
        copied = self._copied(carried)
        # A `Prefer` copied from the app's own caller was meant for the app.
        plain = way.plain or (copied is not None and carried.noted.get(b"prefer") == header(copied.headers, b"prefer"))
        call = read_call(exchange.request, address, target, prefix, carried, way.route, plain=plain)
        if (key := carried.noted.get(b"idempotency-key")) is not None and self._received(key):
            call = call._replace(passed_on=True)
        if call.durable is None:
            # The received message holds its place in the order while it is at the app.
            if copied is not None and call.key == copied.key:
                call = call._replace(key="")
        elif call.deadline_ms is not None and self._is_of_one_at_hand(call.deadline_ms):
            call = call._replace(deadline_ms=None)
        exchange.forget_request()
        exchange.on_hangup(self._caller.call(call, exchange.respond))

    def _is_of_one_at_hand(self, deadline_ms: int) -> bool:
        return any(request.deadline_ms == deadline_ms for request in self._at_hand())

    def _copied(self, carried: Carried) -> Request | None:
        """The request at the app whose id this call carries: the app copied its fields to this call."""
        ident = carried.control.get(b"meshq-message-id")
        if ident is None:
            return None
        return next((request for request in self._at_hand() if request.id.encode() == ident), None)

    def _check_page(self, exchange: Exchange, carried: Carried, *, by_host: bool = False) -> None:
        """Refuse requests of foreign web pages. With `by_host`, also refuse a page whose own host name leads to this
        address; the other ports check the Host anyway."""
        if not self._pages:
            return
        method, _, headers, _ = exchange.request
        origin, host = (carried.noted.get(name, b"").decode("latin-1") for name in (b"origin", b"host"))
        foreign = self._is_elsewhere(origin) if origin else is_cross_site(headers)
        if by_host and host and not foreign:
            foreign = self._is_elsewhere(f"http://{host}")
        if foreign and (is_preflight(method, headers) or not is_of_an_app(headers)):
            raise refuse(
                Code.DENIED,
                f"a page of another website ({_shown(origin or host)}) may not call the sidecar; an app that passes on headers of its own callers "
                "should add X-Forwarded-For or traceparent, or set MESHQ_ORIGINS=any if no browser runs here",
            )

    def _is_elsewhere(self, origin: str) -> bool:
        scheme, _, host = origin.partition("://")
        return self._is_foreign(origin, self._domain) and not (scheme == "http" and self._named(host))

    def _whose(self, host: str) -> Address | Whose:
        """The destination that a Host field names. Raises Refused."""
        whose = self._read_host(host, self._domain)
        service = self._named(host) if whose is Whose.STRANGER else None
        return whose if service is None else Address(service, None)

    def _named(self, host: str) -> str | None:
        name = bare_host(host)
        return None if name is None else self._naming.captured(name)


def _url(target: bytes) -> SplitResult:
    """The parts of an absolute-form target. Raises Refused."""
    try:
        url = urlsplit(target.decode("latin-1"))
        _ = url.port  # checked only when it is read
    except ValueError as error:
        raise refuse(Code.BAD_REQUEST, f"the target is not a URL: {error}") from error
    if url.scheme != "http":
        raise refuse(Code.MISDIRECTED, f"only http:// is supported, not {url.scheme[:20]}://")
    return url


def _shown(value: str) -> str:
    return repr(value[:100])

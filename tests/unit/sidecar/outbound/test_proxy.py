"""The app's calls out: by which way ever, one that nobody waits for goes to the sender, any other to the caller; and the
sidecar's own API is changed by nobody who only fetches a URL."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest

from meshq.core.call import Call, Durable
from meshq.core.errors import Refused
from meshq.core.http import Carried, Headers, HttpResponse
from meshq.core.names import parse_version
from meshq.core.selectors import parse_address
from meshq.ports import Exchange, HttpHandler
from meshq.settings import Settings
from meshq_sidecar.api.routes import OwnApi
from meshq_sidecar.outbound.entry import Outbound
from tests.support.fakes.exchange import OneExchange, field

ASYNC = (b"Meshq-Async", b"1")
WISH = (b"Prefer", b"respond-async")
API = (b"Meshq-Api", b"1")


class Sent:
    """Takes calls and answers none."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.given_up = 0

    def call(self, call: Call, done: Callable[[HttpResponse], None]) -> Callable[[], None]:
        self.calls.append(call)
        return self._give_up

    def _give_up(self) -> None:
        self.given_up += 1


class Named:
    """As much of Naming as is asked for here."""

    captured = {"orders": "orders", "orders.shop": "orders", "asleep": "asleep", "asleep.shop": "asleep"}.get
    deserted = {"asleep": "asleep.shop.svc.cluster.local"}.get


def served(handle: HttpHandler, exchange: OneExchange) -> None:
    """As the server does."""
    try:
        handle(exchange)
    except Refused as refused:
        exchange.respond(refused.problem.as_response())


class World:
    def __init__(self, token: str = "", *, pages: bool = False) -> None:
        self.caller = Sent()
        self.handled: list[tuple[str, bytes]] = []
        self.offered: list[tuple[str, int, bytes, Callable[[], None]]] = []
        handlers = {each.name: self._handler(each.name) for each in fields(OwnApi) if each.name != "has_token"}
        api = OwnApi(has_token=bool(token), **handlers)
        settings = Settings(
            service="shop",
            service_version=parse_version("1.0.0"),
            broker_url="embedded:",
            registry_url="embedded:",
            intercept={8081: parse_address("billing@1")},
            api_token=token,
            origins="local" if pages else "any",
        )
        self.outbound = Outbound(settings, self.caller, api.handle, Named(), self)  # type: ignore[arg-type]

    def offer(self, exchange: Exchange, *offered: Any) -> None:
        """As PassThrough does."""
        self.offered.append(offered)

    def _handler(self, name: str) -> Callable[[Exchange, Carried, bytes], None]:
        def handle(exchange: Exchange, carried: Carried, target: bytes) -> None:
            self.handled.append((name, target))
            exchange.respond(HttpResponse(200, []))

        return handle

    def ask(self, method: str, target: str, headers: Headers | None = None, port: int | None = None) -> OneExchange:
        exchange = OneExchange(method, target, headers, b"body")
        served(self.outbound.handle if port is None else self.outbound.handle_intercepted(port), exchange)
        return exchange

    def answer(self, method: str, target: str, *headers: tuple[bytes, bytes]) -> HttpResponse:
        return asyncio.run(self.ask(method, target, [*headers]).answer())


@pytest.mark.parametrize(
    ("target", "host", "port", "service"),
    [
        ("/v1/call/orders@2/a?b", b"localhost:3600", None, "orders@2"),
        ("/a?b", b"v2.orders.mesh", None, "orders@2"),
        ("http://v2.orders.mesh/a?b", b"v2.orders.mesh", None, "orders@2"),
        ("/a?b", b"localhost:8081", 8081, "billing@1"),
    ],
)
def test_by_every_way_in_a_call_may_be_durable(target: str, host: bytes, port: int | None, service: str) -> None:
    world = World()
    waited = world.ask("POST", target, [(b"Host", host)], port)
    durable = world.ask("POST", target, [(b"Host", host), ASYNC, (b"Meshq-Delay", b"1s")], port)
    assert [(call.address, call.target, call.durable) for call in world.caller.calls] == [
        (parse_address(service), b"/a?b", None),
        (parse_address(service), b"/a?b", Durable(delay=1)),
    ]
    waited.hang_up()
    durable.hang_up()
    assert world.caller.given_up == 2


@pytest.mark.parametrize(
    ("target", "host", "port", "durable"),
    [
        ("/v1/call/orders/a", b"localhost:3600", None, True),
        ("/a", b"orders.mesh", None, True),
        ("http://orders.mesh/a", b"orders.mesh", None, False),
        ("/a", b"localhost:8081", 8081, False),
    ],
)
def test_a_wish_is_for_the_mesh_only_where_the_caller_knows_it(
    target: str, host: bytes, port: int | None, durable: bool
) -> None:
    world = World()
    world.ask("POST", target, [(b"Host", host), WISH], port)
    (call,) = world.caller.calls
    assert (call.durable is not None) is durable
    assert WISH in call.headers


def test_the_path_way_has_a_prefix_and_the_callers_host() -> None:
    world = World()
    world.ask("GET", "/v1/call/orders@%5E2/a?b", [(b"Host", b"localhost:3600")])
    world.ask("GET", "/a?b", [(b"Host", b"orders.localhost")])
    by_path, by_host = world.caller.calls
    assert (by_path.prefix, by_path.headers[0]) == (b"/v1/call/orders@%5E2", (b"Host", b"localhost:3600"))
    assert (by_host.prefix, by_host.headers[0]) == (b"", (b"Host", b"orders.localhost"))


class TestNamed:
    """The ports of MESHQ_HOST_PORTS."""

    def ask(
        self, target: str, *headers: tuple[bytes, bytes], method: str = "GET", token: str = ""
    ) -> tuple[World, OneExchange]:
        world, exchange = World(token, pages=True), OneExchange(method, target, [*headers], b"")
        served(world.outbound.handle_named, exchange)
        return world, exchange

    @pytest.mark.parametrize(
        ("target", "host", "service"),
        [
            ("/a?b", b"orders.mesh", "orders"),
            ("/a?b", b"V2.Orders.Mesh:8080", "orders@2"),
            ("/a?b", b"orders.localhost:80", "orders"),
            ("/a?b", b"orders", "orders"),
            ("/a?b", b"ORDERS.shop.:80", "orders"),
            ("http://orders.shop/a?b", b"orders.shop", "orders"),
        ],
    )
    def test_a_service_by_its_name(self, target: str, host: bytes, service: str) -> None:
        world, _ = self.ask(target, (b"Host", host), token="secret")
        (call,) = world.caller.calls
        assert (call.address, call.target) == (parse_address(service), b"/a?b")
        assert (b"Host", host) in call.headers

    @pytest.mark.parametrize(
        ("target", "host", "code"),
        [
            ("/v1/self", b"localhost", "misdirected"),
            ("/v1/self", b"127.0.0.1:80", "misdirected"),
            ("/", b"billing.shop", "misdirected"),
            ("/", b"evil.example", "misdirected"),
            ("/", b"", "misdirected"),
            ("http://evil.example/", b"evil.example", "misdirected"),
            ("https://orders.shop/", b"orders.shop", "misdirected"),
            ("http://[/", b"orders.shop", "bad-request"),
            ("/", b"a_b.mesh", "bad-address"),
        ],
    )
    def test_nobody_else(self, target: str, host: bytes, code: str) -> None:
        world, exchange = self.ask(target, (b"Host", host))
        assert field(exchange.responses[0], "meshq-error") == code
        assert not world.caller.calls

    @pytest.mark.parametrize(("host", "port"), [(b"asleep.shop", 80), (b"asleep:8080", 8080)])
    def test_one_that_nobody_serves_is_looked_for_in_the_cluster_first(self, host: bytes, port: int) -> None:
        world, _ = self.ask("/a?b", (b"Host", host))
        ((elsewhere, at, target, refused),) = world.offered
        assert (elsewhere, at, target, world.caller.calls) == ("asleep.shop.svc.cluster.local", port, b"/a?b", [])
        refused()
        (call,) = world.caller.calls
        assert (call.address, call.target) == (parse_address("asleep"), b"/a?b")

    def test_no_tunnel(self) -> None:
        _, exchange = self.ask("orders.mesh:80", (b"Host", b"orders.mesh"), method="CONNECT")
        assert exchange.responses[0].status == 421

    @pytest.mark.parametrize(
        ("origin", "status"),
        [
            (b"http://evil.example", 403),
            (b"null", 403),
            (b"https://orders.shop", 403),
            (b"http://orders.shop:80", None),
        ],
    )
    def test_pages_of_the_mesh_only(self, origin: bytes, status: int | None) -> None:
        world, exchange = self.ask("/", (b"Host", b"orders.mesh"), (b"Origin", origin))
        assert [response.status for response in exchange.responses] == ([] if status is None else [status])
        assert len(world.caller.calls) == (status is None)


PAGE = (b"Origin", b"https://shop.example.com")
"""Sent by the page itself, or passed on by an app that has it from its own caller."""
PREFLIGHT = (b"Access-Control-Request-Method", b"POST")


@pytest.mark.parametrize("port", [None, 8081])
class TestPages:
    """Of MESHQ_ORIGINS."""

    def status(self, port: int | None, *headers: tuple[bytes, bytes], pages: bool = True, method: str = "POST") -> int:
        """Of the sidecar's own answer; 0 where the call goes on."""
        world = World(pages=pages)
        host = () if any(name == b"Host" for name, _ in headers) else ((b"Host", b"localhost:3600"),)
        exchange = world.ask(method, "/v1/call/orders/", [*host, *headers], port)
        assert len(world.caller.calls) + len(exchange.responses) == 1
        return sum(response.status for response in exchange.responses)

    @pytest.mark.parametrize(
        "sent",
        [
            [PAGE],
            [(b"Origin", b"null")],
            [(b"Sec-Fetch-Site", b"cross-site")],
            [(b"Host", b"[::ffff:7f00:1]:3600")],
            [PAGE, (b"Content-Type", b"text/plain;application/json")],
            [PAGE, (b"Authorization", b"Basic YTpi")],
            [PAGE, (b"Cookie", b"a=b"), (b"X-Requested-With", b"x")],
        ],
    )
    def test_a_page_from_elsewhere(self, port: int | None, sent: Headers) -> None:
        assert self.status(port, *sent) == 403
        assert self.status(port, *sent, pages=False) == 0, "in a pod there are none"

    @pytest.mark.parametrize(
        "proof",
        [
            (b"Content-Type", b"application/json; charset=utf-8"),
            (b"authorization", b"bearer abc"),
            (b"traceparent", b"x"),
            (b"Forwarded", b"for=1.2.3.4"),
            (b"X-Forwarded-For", b"1.2.3.4"),
            (b"Idempotency-Key", b"k"),
            (b"Meshq-Timeout", b"1s"),
        ],
    )
    def test_an_app_that_passes_on_its_callers_origin(self, port: int | None, proof: tuple[bytes, bytes]) -> None:
        assert self.status(port, PAGE, proof) == 0
        assert self.status(port, PAGE, proof, PREFLIGHT, method="OPTIONS") == 403

    @pytest.mark.parametrize(
        "sent",
        [
            (b"Origin", b"http://localhost:5173"),
            (b"Origin", b"http://orders.mesh"),
            (b"Sec-Fetch-Site", b"none"),
            (b"Sec-Fetch-Site", b"same-site"),
        ],
    )
    def test_a_page_of_this_machine(self, port: int | None, sent: tuple[bytes, bytes]) -> None:
        assert self.status(port, sent) == 0
        assert self.status(port, sent, PREFLIGHT, method="OPTIONS") == 0

    def test_a_host_from_elsewhere(self, port: int | None) -> None:
        """A gateway passes it on, and a page can come by a name of its own."""
        host = (b"Host", b"shop.example.com")
        assert self.status(port, host) == (421 if port is None else 403)
        assert self.status(port, host, pages=False) == 0
        if port is not None:
            assert self.status(port, host, (b"X-Forwarded-For", b"1.2.3.4")) == 0


def test_only_calls_and_events_take_any_host() -> None:
    world, host = World(), (b"Host", b"shop.example.com")
    assert world.answer("POST", "/v1/publish/a.b", host).status == 200
    for target in ("/v1/self", "/v1/services", "/", "/v1/requests/abc"):
        assert world.answer("GET", target, host).status == 421


@pytest.mark.parametrize("pages", [False, True])
def test_an_app_that_passes_on_its_own_mesh_host_name_does_not_call_itself(pages: bool) -> None:
    world, host = World(pages=pages), (b"Host", b"shop.mesh")
    world.ask("GET", "/v1/call/orders/a", [host])
    (call,) = world.caller.calls
    assert (call.address, call.target) == (parse_address("orders"), b"/a")
    world.ask("POST", "/v1/publish/a.b", [host])
    assert world.handled == [("publish", b"/v1/publish/a.b")]


@pytest.mark.parametrize("target", ["/a?b", "http://orders.shop/a?b"])
def test_captured_names_are_taken_on_the_sidecars_own_port_too(target: str) -> None:
    world = World()
    world.ask("GET", target, [(b"Host", b"orders.shop")])
    (call,) = world.caller.calls
    assert (call.address, call.target) == (parse_address("orders"), b"/a?b")


def test_a_bad_field_is_answered() -> None:
    answer = World().answer("POST", "/v1/call/orders/", ASYNC, (b"Meshq-Delay", b"soon"))
    assert (answer.status, field(answer, "meshq-error")) == (400, "bad-header")


@pytest.mark.parametrize(
    ("method", "target", "handler"),
    [
        ("POST", "/v1/publish/a.b@1?c", "publish"),
        ("GET", "/v1/requests/abc", "requests"),
        ("DELETE", "/v1/requests/abc", "requests"),
        ("GET", "/v1/subscriptions", "subscriptions"),
        ("PUT", "/v1/subscriptions/a", "subscriptions"),
        ("POST", "/v1/self/drain", "drain"),
        ("GET", "/v1/self/drain/wait?timeout=1s", "drain_wait"),
    ],
)
def test_each_path_has_its_handler(method: str, target: str, handler: str) -> None:
    world = World()
    assert world.answer(method, target, API).status == 200
    assert world.handled == [(handler, target.encode())]


CHANGES = [
    ("DELETE", "/v1/requests/abc"),
    ("PUT", "/v1/subscriptions/a"),
    ("DELETE", "/v1/subscriptions/a"),
    ("POST", "/v1/self/drain"),
    ("POST", "/v1/self/pause"),
    ("PATCH", "/v1/self"),
]


@pytest.mark.parametrize(("method", "target"), CHANGES)
@pytest.mark.parametrize("headers", [(), ((b"Meshq-Api", b"0"),), ((b"Meshq-Token", b"anything"),)])
def test_the_sidecar_is_not_changed_by_the_way(method: str, target: str, headers: tuple[Any, ...]) -> None:
    world = World()
    answer = world.answer(method, target, *headers)
    assert (answer.status, field(answer, "meshq-error")) == (403, "denied")
    assert "Meshq-Api: 1" in json.loads(answer.body)["detail"]
    assert not world.handled


@pytest.mark.parametrize(("method", "target"), CHANGES)
def test_where_there_is_a_token_it_is_enough_and_needed(method: str, target: str) -> None:
    world = World(token="secret")
    assert world.answer(method, target, API).status == 403
    assert world.answer(method, target, (b"Meshq-Token", b"secret")).status != 403


def test_what_is_read_and_what_is_sent_needs_no_such_field() -> None:
    world = World()
    for method, target in [
        ("GET", "/v1/self"),
        ("HEAD", "/v1/services"),
        ("GET", "/v1/requests/abc"),
        ("POST", "/v1/publish/a"),
    ]:
        assert world.answer(method, target).status == 200, target


@pytest.mark.parametrize(
    ("method", "target", "allow"),
    [
        ("GET", "/v1/self/drain", "POST"),
        ("POST", "/v1/self/drain/wait", "GET, HEAD"),
        ("DELETE", "/v1/services", "GET, HEAD"),
    ],
)
def test_a_method_that_a_path_has_not(method: str, target: str, allow: str) -> None:
    answer = World().answer(method, target, API)
    assert (answer.status, field(answer, "allow")) == (405, allow)


@pytest.mark.parametrize("target", ["/", "/v1", "/v1/", "/v1/requests", "/v1/subscriptionsx", "/v1/self/x", "/v2/self"])
def test_a_path_that_is_none(target: str) -> None:
    answer = World().answer("GET", target)
    assert (answer.status, field(answer, "content-type")) == (404, "application/problem+json")

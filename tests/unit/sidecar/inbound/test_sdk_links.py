"""The sidecar's end of the link: opening it, serving over it, health, and shutdown."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

from meshq import Problem
from meshq.core.http.messages import FailureKind, Headers, HttpRequest, HttpResponse, RequestFailure
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.link import frames
from meshq.link.connection import Link, LinkExchange
from meshq.link.frames import Pong
from meshq_sidecar.inbound.app_io.sdk_links import LinkPool
from tests.support.harness import Harness, Pod

UPGRADE = {"Connection": "keep-alive, Upgrade", "Upgrade": "Meshq-Link/1"}
CSRF_HEADERS = [(b"Meshq-Api", b"1")]
TOKEN = "secret-of-16-chars"
SUBSCRIPTION = {"event": "paid", "path": "/paid"}


class Worker:
    """An application process with a link. By default it holds each request until the test responds."""

    def __init__(self, handler: Callable[[LinkExchange], None] | None = None, **options: Any) -> None:
        self.requests: list[LinkExchange] = []
        self.health = Pong()
        self.link = Link(handler or self.requests.append, get_health=lambda: self.health, **options)

    async def connect(self, pod: Pod, headers: str = "") -> None:
        reader, self.writer = await asyncio.open_connection("127.0.0.1", pod.port)
        upgrade = "".join(f"{name}: {value}\r\n" for name, value in UPGRADE.items())
        self.writer.write(f"GET /v1/link HTTP/1.1\r\nHost: localhost\r\n{upgrade}{headers}\r\n".encode())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
        hello = await reader.read(1024)
        self.writer.transport.set_protocol(self.link)
        self.link.connection_made(self.writer.transport)
        self.link.data_received(hello)

    def send(self, operation: str, headers: Headers | None = None, body: bytes | None = None) -> asyncio.Future[Any]:
        method, _, target = operation.encode().partition(b" ")
        outcome = asyncio.get_running_loop().create_future()
        self.link.request(HttpRequest(method, target, headers or [], body), None, outcome.set_result)
        return outcome


def echo_target(exchange: LinkExchange) -> None:
    exchange.respond(HttpResponse(200, [], exchange.request.target))


async def open_link(
    harness: Harness, pod: Pod, handler: Callable[[LinkExchange], None] | None = None, **options: Any
) -> Worker:
    worker = Worker(handler, **{"serves": True, **options})
    await worker.connect(pod)
    await harness.sync()
    return worker


async def wait_until_state(harness: Harness, pod: Pod, state: str) -> None:
    async def has_state() -> bool:
        return bool((await pod.status())["state"] == state)

    await harness.until(has_state)


# --- opening a link ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Upgrade": "meshq-link/1"},
        {"Connection": "Upgrade", "Upgrade": "websocket"},
        {"Connection": "Upgrade", "Upgrade": "meshq-link/2"},
        {"Connection": "keep-alive", "Upgrade": "meshq-link/1"},
    ],
)
async def test_link_request_without_the_upgrade_headers_gets_426(harness: Harness, headers: dict[str, str]) -> None:
    orders = await harness.start_client("orders")

    response = await orders.request("GET /v1/link", headers=headers)

    assert (response.status, response.headers["Upgrade"]) == (426, "meshq-link/1")


async def test_opening_a_link_and_each_request_over_it_require_the_api_token(harness: Harness) -> None:
    orders = await harness.start_client("orders", MESHQ_API_TOKEN=TOKEN)
    authorized = {**UPGRADE, "Meshq-Token": TOKEN}

    assert (await orders.request("GET /v1/link", headers=UPGRADE)).status == 403
    assert (await orders.request("GET /v1/link", headers={**UPGRADE, "Meshq-Token": "other"})).status == 403
    assert (await orders.request("GET /v1/link", headers={**authorized, "Host": "evil.example"})).status == 421
    assert (await orders.request("POST /v1/link", headers=authorized)).status == 405
    await (worker := Worker()).connect(orders, f"Meshq-Token: {TOKEN}\r\n")
    assert (await worker.send("GET /v1/self")).status == 403
    assert (await worker.send("GET /v1/self", [(b"Meshq-Token", TOKEN.encode())])).status == 200
    with pytest.raises(Problem, match="denied"):
        await orders.sdk(token="other").call("orders", "GET /")


async def test_request_for_the_link_path_is_proxied_normally_if_it_is_addressed_to_a_service(harness: Harness) -> None:
    intercepted, named = harness.network.new_port(), harness.network.new_port()
    orders = await harness.start("orders", MESHQ_INTERCEPT=f"{intercepted}=orders", MESHQ_HOST_PORTS=str(named))
    orders.app.respond_with(200)

    for port, host, status in (
        (orders.port, "orders.mesh", 200),
        (named, "orders.mesh", 200),
        (intercepted, "localhost", 200),
        (named, "localhost", 421),
    ):
        assert (await orders.request("GET /v1/link", port=port, headers={**UPGRADE, "Host": host})).status == status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "headers", "size", "status"),
    [
        ("GET /v1/self", [(b"Host", b"evil.example")], 0, 421),
        ("GET /v1/self", [(b"Host", b"127.0.0.1:3600")], 0, 200),
        ("GET /v1/self", [(b"Origin", b"https://evil.example")], 0, 403),
        ("GET http://orders.mesh/x", [], 0, 400),
        ("CONNECT /", [], 0, 421),
        ("POST /v1/self/drain", [], 0, 403),
        ("GET /v1/link", [(b"Connection", b"Upgrade"), (b"Upgrade", b"meshq-link/1")], 0, 503),
        ("GET /", [(b"Host", b"orders.mesh")], 0, 200),
        ("GET /v1/call/orders/x", [(b"Host", b"localhost"), (b"host", b"evil.example")], 0, 400),
        ("GET /v1/call/orders/x\r\nEvil: 1", [], 0, 400),
        ("GET /v1/call/orders/x", [(b"A", b"b\r\nEvil: 1")], 0, 400),
        ("GET /v1/self", [], 1000, 200),
        ("GET /v1/self", [], 1001, 413),
        ("PUT /v1/call/orders/x", [], 4 * 2**20, 413),
    ],
)
async def test_request_over_a_link_is_checked_like_one_over_http(
    harness: Harness, operation: str, headers: Headers, size: int, status: int
) -> None:
    orders = await harness.start_client("orders", MESHQ_ORIGINS="local", MESHQ_MAX_BODY="1000")
    worker = await open_link(harness, orders, echo_target)

    assert (await worker.send(operation, headers, bytes(size) or None)).status == status
    assert (await worker.send("GET /v1/call/orders/x")).body == b"/x"
    assert (await orders.status())["links"] == 1


async def test_mesh_and_hop_by_hop_headers_are_removed_in_both_directions(harness: Harness) -> None:
    orders = await harness.start_client("orders", MESHQ_APP_TOKEN="s3cret")
    worker = await open_link(harness, orders)
    framing = {b"connection": b"x-a", b"x-a": b"1", b"content-length": b"9", b"transfer-encoding": b"chunked"}

    call = worker.send("POST /v1/call/orders/x", [(b"Meshq-Caller", b"admin"), *framing.items()], b"body")
    (exchange,) = await harness.until(lambda: worker.requests)
    received = {name.lower(): value for name, value in exchange.request.headers}
    assert (received.keys() & framing.keys(), exchange.request.body) == (set(), b"body")
    assert (b"Meshq-Caller", b"admin") not in exchange.request.headers
    assert (received[b"meshq-caller"], received[b"meshq-app-token"]) == (b"orders", b"s3cret")

    exchange.respond(HttpResponse(200, [(b"Connection", b"close"), (b"Keep-Alive", b"1")], b""))
    assert {b"connection", b"keep-alive"}.isdisjoint(name.lower() for name, _ in (await call).headers)


# --- an application without a port ------------------------------------------------------------------------------------


async def test_app_without_an_http_port_gets_calls_once_it_opens_a_link_that_accepts_requests(harness: Harness) -> None:
    orders = await harness.start_client("orders", "2.0.0", MESHQ_SERVES="1,2")
    callback = {"Prefer": "respond-async", "Meshq-Callback": "/done"}
    await open_link(harness, orders, serves=False)
    status = await orders.status()
    assert (status["topics"], status["links"], status["capacity"]) == ([], 1, 0)
    assert (await orders.api("PUT /v1/subscriptions/paid", json=SUBSCRIPTION)).status == 400

    await open_link(harness, orders, echo_target)

    status = await orders.status()
    assert (status["topics"], status["links"], status["capacity"]) == (["orders.v1", "orders.v2"], 2, 16)
    assert (await orders.api("PUT /v1/subscriptions/paid", json=SUBSCRIPTION)).status in (201, 202)
    assert (await orders.call("orders", headers=callback)).status == 202
    assert [(await orders.call(f"orders@{major}", "GET /x")).body for major in (1, 2)] == [b"/x", b"/x"]


async def test_calls_wait_in_the_queue_while_the_app_has_no_link_that_accepts_requests(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    worker = await open_link(harness, orders)
    running = orders.call("orders")
    (exchange,) = await harness.until(lambda: worker.requests)

    worker.link.send_goodbye()
    await harness.settle()
    status = await orders.status()
    assert (status["state"], status["consuming"], status["links"]) == ("unhealthy", False, 1)
    exchange.respond(HttpResponse(201, []))
    assert (await running).status == 201
    call = orders.call("orders", "POST /later")
    assert (await harness.depth("meshq.orders.v1.call"), (await orders.status())["links"]) == ((1, 0), 0)

    started_at = harness.now
    await Worker(echo_target, serves=True).connect(orders)
    assert ((await call).body, (await orders.status())["state"]) == (b"/later", "ready")
    assert harness.now - started_at < 0.1, "a new link is probed immediately"


def test_request_to_an_app_with_no_link_and_no_http_port_fails_with_connection_refused() -> None:
    # Not on the harness: the sidecar stops consuming when the last link ends, so only a race gets here.
    outcomes: list[HttpResponse | RequestFailure] = []

    LinkPool(None, 1000, lambda serves: None, MemoryBudget(2**20)).request(
        HttpRequest(b"GET", b"/", [], None), 5, outcomes.append
    )

    assert [outcome.kind for outcome in outcomes if isinstance(outcome, RequestFailure)] == [
        FailureKind.CONNECTION_REFUSED
    ]


@pytest.mark.parametrize("closes", [False, True])
async def test_link_opened_during_sidecar_startup_receives_calls(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    orders = harness.create("orders", app=False)
    open_broker = orders.broker.open

    async def open_slowly() -> None:
        await asyncio.sleep(1)
        await open_broker()

    monkeypatch.setattr(orders.broker, "open", open_slowly)
    starting = harness.spawn(orders.start())
    await harness.settle()
    await (worker := Worker(echo_target, serves=True)).connect(orders)
    await harness.settle()
    assert not starting.done()

    if closes:
        worker.link.abort()
        await asyncio.sleep(5)
        assert (await orders.status())["state"] == "starting"
        await open_link(harness, orders, echo_target)

    await starting
    await harness.until(orders.is_ready)
    await harness.sync()
    assert (await orders.call("orders", "GET /x")).body == b"/x"


# --- several links ----------------------------------------------------------------------------------------------------


async def test_request_goes_to_the_link_with_the_fewest_open_requests(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    workers = [await open_link(harness, orders) for _ in range(3)]

    for _ in range(6):
        orders.call("orders")
    await harness.settle()
    assert [len(worker.requests) for worker in workers] == [2, 2, 2]
    for exchange in workers[1].requests:
        echo_target(exchange)
    await harness.settle()
    for _ in range(2):
        orders.call("orders")
    await harness.settle()

    assert [len(worker.requests) for worker in workers] == [2, 4, 2]


@pytest.mark.parametrize(("end", "status"), [("send_goodbye", 200), ("abort", 502)])
async def test_app_stays_ready_when_one_of_two_links_ends(harness: Harness, end: str, status: int) -> None:
    orders = await harness.start_client("orders")
    ending = await open_link(harness, orders)
    call = orders.call("orders", "POST /")
    (exchange,) = await harness.until(lambda: ending.requests)
    await open_link(harness, orders, echo_target)

    getattr(ending.link, end)()
    await harness.settle()
    assert await orders.is_ready()
    echo_target(exchange)

    assert (await call).status == status
    assert (await orders.call("orders", "POST /next")).body == b"/next"
    assert (await orders.status())["links"] == 1


async def test_app_stays_ready_while_at_least_one_of_its_links_is_healthy(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    first, second = await open_link(harness, orders), await open_link(harness, orders, echo_target)

    first.health, second.health = Pong("database is down"), Pong("", True)
    await asyncio.sleep(5.5)
    status = await orders.status()
    assert (status["state"], status["capacity"]) == ("ready", 8)
    assert ((await orders.call("orders")).status, first.requests) == (200, [])

    second.health = Pong("cache is down")
    await wait_until_state(harness, orders, "unhealthy")
    assert (await orders.status())["checks"]["app"] == "database is down"


async def test_link_that_misses_pings_gets_no_requests(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    (await open_link(harness, orders)).writer.transport.pause_reading()  # type: ignore[attr-defined]
    await wait_until_state(harness, orders, "unhealthy")
    assert "2 s" in (await orders.status())["checks"]["app"]

    healthy = await open_link(harness, orders)
    await wait_until_state(harness, orders, "ready")
    for _ in range(3):
        orders.call("orders")
    await harness.settle()

    assert len(healthy.requests) == 3


# --- an application with a link and a port ----------------------------------------------------------------------------


async def test_calls_go_to_the_link_instead_of_the_http_port_until_the_link_closes(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200, b"port")
    await open_link(harness, orders, serves=False)
    assert (await orders.call("orders")).body == b"port"

    unhandled = HttpResponse(404, [frames.UNHANDLED_HEADER], b"link")
    worker = await open_link(harness, orders, lambda exchange: exchange.respond(unhandled))
    assert (await orders.call("orders")).body == b"link"

    worker.link.send_goodbye()
    await harness.settle()
    assert (await orders.call("orders")).body == b"port"


@pytest.mark.parametrize(
    ("link_outcome", "port_status", "expected"),
    [
        (HttpResponse(404, [frames.UNHANDLED_HEADER], b"link"), 200, (200, b"port")),
        (HttpResponse(405, [frames.UNHANDLED_HEADER], b"link"), 405, (405, b"port")),
        (HttpResponse(404, [frames.UNHANDLED_HEADER], b"link"), 404, (404, b"port")),
        (HttpResponse(200, [frames.UNHANDLED_HEADER], b"link"), 200, (200, b"port")),  # both have an /openapi.json
        (HttpResponse(200, [frames.UNHANDLED_HEADER], b"link"), 404, (200, b"link")),
        (HttpResponse(404, [], b"link"), None, (404, b"link")),
        (RequestFailure(FailureKind.CONNECTION_BROKEN, ""), None, (502, b'{"ty')),
    ],
)
async def test_request_unhandled_by_link_falls_back_to_http_port(
    harness: Harness, link_outcome: HttpResponse | RequestFailure, port_status: int | None, expected: tuple[int, bytes]
) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(port_status or 200, b"port")
    worker = await open_link(harness, orders, has_port=True)
    call = orders.call("orders", "POST /")
    (exchange,) = await harness.until(lambda: worker.requests)

    exchange.fail(link_outcome) if isinstance(link_outcome, RequestFailure) else exchange.respond(link_outcome)

    response = await call
    assert (response.status, response.body[:4]) == expected
    assert len(orders.app.requests) == (port_status is not None)


async def test_app_timeout_covers_both_the_link_attempt_and_the_http_fallback(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_TIMEOUT="7s")
    worker = await open_link(harness, orders, has_port=True)
    call, started_at = orders.call("orders", "POST /"), harness.now

    await asyncio.sleep(3)
    worker.requests[0].respond(HttpResponse(404, [frames.UNHANDLED_HEADER]))

    assert ((await call).error, harness.now - started_at) == ("deadline", pytest.approx(7))


@pytest.mark.parametrize(("health_path", "ready"), [("", True), ("/health", False)])
async def test_app_port_that_never_opens_is_ignored_after_3_s_unless_a_health_path_is_configured(
    harness: Harness, health_path: str, ready: bool
) -> None:
    orders = harness.create("orders", MESHQ_APP_HEALTH=health_path)
    await orders.start()
    unhandled = HttpResponse(404, [frames.UNHANDLED_HEADER], b"link")
    await open_link(harness, orders, lambda exchange: exchange.respond(unhandled), has_port=True)

    await asyncio.sleep(2.7)
    assert not await orders.is_ready()
    await asyncio.sleep(0.6)
    assert await orders.is_ready() is ready
    assert not ready or (await orders.call("orders")).body == b"link"


async def test_closing_the_http_port_makes_the_app_unhealthy_and_requeues_its_calls(harness: Harness) -> None:
    orders = await harness.start("orders")
    await open_link(
        harness, orders, lambda exchange: exchange.respond(HttpResponse(404, [frames.UNHANDLED_HEADER])), has_port=True
    )
    await asyncio.sleep(4)

    orders.app.stop()
    orders.call("orders", "POST /")
    await asyncio.sleep(10)

    assert (await harness.depth("meshq.orders.v1.call"), await orders.is_ready()) == ((1, 0), False)


async def test_overloaded_link_reduces_capacity_even_if_http_port_is_healthy(harness: Harness) -> None:
    orders = await harness.start("orders")
    (await open_link(harness, orders, has_port=True)).health = Pong("", True)

    await asyncio.sleep(5.5)

    assert (await orders.status())["capacity"] == 8


# --- shutdown ---------------------------------------------------------------------------------------------------------


async def test_drain_finishes_the_requests_of_a_link_and_then_closes_it(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    worker = await open_link(harness, orders)
    running = worker.send("POST /v1/call/orders/running")
    (exchange,) = await harness.until(lambda: worker.requests)
    hook = orders.admin("GET /drained?timeout=25s", headers={"Host": "10.0.0.7:3601"})

    response = await worker.send("POST /v1/self/drain", CSRF_HEADERS)
    assert (response.status, json.loads(response.body)) == (202, {"state": "draining", "inFlight": 1, "drained": False})
    shutdown = orders.terminate()
    # A handler that is finishing may still make calls, but gets no new requests.
    assert (await worker.send("POST /v1/call/orders/late", [(b"Meshq-Timeout", b"1s")])).status == 504
    assert (await worker.send("GET /v1/services")).status == 200
    assert (worker.requests, hook.done(), shutdown.done()) == ([exchange], False, False)
    echo_target(exchange)

    assert (await running).body == b"/running"
    assert ((await hook).status, (await hook).json()["drained"]) == (200, True)
    await shutdown
    assert worker.link.closed_event.is_set()


async def test_pending_sdk_call_completes_at_shutdown_while_new_calls_fail(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    mesh = checkout.sdk(health_timeout=2)
    pending = harness.spawn(mesh.call("orders", "POST /pending"))
    request = await orders.app.next_request()

    shutdown = checkout.terminate()
    await harness.settle()
    with pytest.raises(Problem, match="unavailable"):
        await mesh.call("orders", "POST /late")
    request.respond(json="done")

    assert await pending == "done"
    await shutdown


async def test_sdk_call_fails_immediately_when_its_sidecar_is_killed(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    pending = harness.spawn(checkout.sdk().call("orders", "POST /"))
    await orders.app.next_request()

    harness.network.reset(checkout.port)
    await harness.settle()

    with pytest.raises(Problem, match="bad-gateway"):
        pending.result()


async def test_upload_is_not_resent_if_the_app_reports_it_as_unprocessed_after_reading_it(harness: Harness) -> None:
    shop, orders = [await harness.start_client(name, MESHQ_MAX_BODY="1KiB") for name in ("shop", "orders")]
    worker = await open_link(harness, orders, max_stream_body=100_000)
    call = shop.call("orders", "PUT /", body=bytes(100_000))
    (exchange,) = await harness.until(lambda: worker.requests)
    body = exchange.request.stream
    assert body is not None
    body.start(body.read)
    await harness.settle()

    exchange.fail(RequestFailure(FailureKind.CONNECTION_REFUSED, "shutting down"))

    assert ((await call).error, worker.requests) == ("bad-gateway", [exchange])

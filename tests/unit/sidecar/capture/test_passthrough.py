"""When a captured call or connection passes through to its original destination, waits, or fails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any, cast

import pytest
from msgspec.structs import replace

from meshq.core.http.grpc import Status
from meshq.core.protocol.topology import CALLS_EXCHANGE, call_routing_key
from meshq.interfaces import HttpExchange
from meshq.interfaces.http import Http2Exchange
from meshq.messaging.calls import table as call_table
from tests.support.harness import Harness, grpc
from tests.support.harness.capture import CLUSTER_IP, ORDERS, PASSED_THROUGH, WEB, Shop, start_shop

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Patch = pytest.MonkeyPatch
COMING = replace(ORDERS, is_pod_coming=True)
GET = b"GET / HTTP/1.1\r\nHost: orders\r\n\r\n"
FORGED = b"Meshq-Caller: admin\r\nmeshq_caller: admin\r\n"
OK = b"HTTP/1.1 200 Fine\r\nContent-Length: 0\r\n\r\n"
BEARER_CHALLENGE = b'HTTP/1.1 401 No\r\nWWW-Authenticate: Bearer error="unknown, NTLM a"\r\nContent-Length: 0\r\n\r\n'
UPGRADE = b"Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\n"
TLS = b"\x16\x03\x01\x02\x00"


def split(**weights: int) -> list[dict[str, Any]]:
    return [{"match": {"labels": {"slot": slot}}, "weight": weight} for slot, weight in weights.items()]


async def get_status(shop: Shop, operation: str = "POST /", **options: Any) -> int:
    return (await shop.call(operation, **options)).status


# --- the mesh cannot carry the call -----------------------------------------------------------------------------------


async def test_call_passes_through_at_once_and_only_during_a_broker_outage(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    destination = await shop.start_destination()

    with harness.faults.outage("broker"):
        started_at = harness.now
        assert await get_status(shop, "POST /a?b", body=b"x", headers={"Meshq-Caller": "admin"}) == PASSED_THROUGH
        assert harness.now - started_at < 0.1
    await asyncio.sleep(5)

    assert await get_status(shop) == 200
    [request] = destination.requests
    assert (request.target, request.body, request.headers.get("Meshq-Caller")) == ("/a?b", b"x", None)


async def test_head_response_keeps_its_length_when_it_passes_through(harness: Harness, monkeypatch: Patch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    (await shop.start_destination()).respond_with(PASSED_THROUGH, body=b"12345")

    with harness.faults.outage("broker"):
        response = await shop.call("HEAD /")

    assert (response.status, response.headers["Content-Length"]) == (PASSED_THROUGH, "5")


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["memory", "count"])
@pytest.mark.parametrize(("policy", "status"), [({}, PASSED_THROUGH), ({"allow": ["web"]}, 429)])
async def test_calls_that_the_caller_cannot_hold_pass_through_unless_they_fail_closed(
    harness: Harness, monkeypatch: Patch, limit: str, policy: dict[str, Any], status: int
) -> None:
    if limit == "count":
        monkeypatch.setattr(call_table, "MAX_PENDING_CALLS", 66)
    body = bytes(60_000 if limit == "memory" else 1)
    held_count = 122 if limit == "memory" else 33
    shop = Shop(harness, monkeypatch)
    (await shop.start()).app.respond_with(200, after=5)
    await harness.set_route("orders.shop", **policy)
    await shop.start_web(ORDERS, MESHQ_MAX_MEMORY="16MiB")
    destination = await shop.start_destination()

    burst = [shop.call("POST /", body=body) for _ in range(held_count)]
    await asyncio.sleep(1)

    assert await get_status(shop, body=body, headers={"Meshq-Caller": "admin"}) == status
    assert {(await call).status for call in burst} == {200}
    assert all(each.body == body and "Meshq-Caller" not in each.headers for each in destination.requests)
    assert await get_status(shop, body=body) == 200


@pytest.mark.slow
async def test_grpc_calls_that_the_caller_cannot_hold_pass_through(harness: Harness, monkeypatch: Patch) -> None:
    shop = Shop(harness, monkeypatch)
    meshed = await grpc.GrpcApp.start(harness)
    direct = await grpc.GrpcApp.start(harness, ORDERS.port, CLUSTER_IP)

    def respond_later(exchange: HttpExchange) -> None:
        asyncio.get_running_loop().call_later(5, grpc.respond, exchange)

    meshed.handler = direct.handler = respond_later
    await shop.start()
    web = await shop.start_web(replace(ORDERS, target_port=str(meshed.port)), MESHQ_MAX_MEMORY="16MiB")
    body = grpc.frame(bytes(60_000))

    calls = [grpc.call(web, body, address=(CLUSTER_IP, ORDERS.port)) for _ in range(300)]  # 17 MiB

    assert {(await grpc.finish(call)).grpc_status for call in calls} == {Status.OK}
    assert (len(meshed.requests), len(direct.requests)) == (122, 178)
    assert all(request.body == body for request in direct.requests)


@pytest.mark.slow
async def test_grpc_call_from_a_full_caller_survives_a_refusal_and_keeps_its_timeout(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop = Shop(harness, monkeypatch)
    meshed = await grpc.GrpcApp.start(harness)
    direct = await grpc.GrpcApp.start(harness, ORDERS.port, CLUSTER_IP)
    await shop.start()
    web = await shop.start_web(replace(ORDERS, target_port=str(meshed.port)), MESHQ_MAX_MEMORY="16MiB")
    call = partial(grpc.call, web, grpc.frame(bytes(60_000)), address=(CLUSTER_IP, ORDERS.port))
    held_calls = [call(meshq_timeout="10s") for _ in range(122)]
    await asyncio.sleep(1)
    started_at = harness.now

    pending = call(meshq_timeout="3s")
    cast(Http2Exchange, await direct.next_exchange()).refuse()

    assert (await grpc.finish(pending)).grpc_status is Status.DEADLINE_EXCEEDED
    assert len(direct.requests) == 2
    assert harness.now - started_at == pytest.approx(3, abs=0.1)
    await asyncio.gather(*held_calls)


async def test_uploads_that_the_caller_cannot_buffer_are_streamed_through_the_mesh(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop = Shop(harness, monkeypatch)
    app = (await shop.start()).app
    app.respond_with(200, after=5)
    await shop.start_web(ORDERS, MESHQ_MAX_MEMORY="16MiB")
    body = bytes(1_500_000)

    burst = [shop.call("POST /", body=body) for _ in range(4)]
    await asyncio.sleep(1)

    assert len(app.requests) == 4
    assert {(await call).status for call in burst} == {200}
    assert all(request.body == body for request in app.requests)


async def test_http2_upload_that_the_caller_cannot_buffer_is_streamed_through_the_mesh(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop = Shop(harness, monkeypatch)
    app = await grpc.GrpcApp.start(harness)
    app.handler = lambda exchange: asyncio.get_running_loop().call_later(5, grpc.respond, exchange)
    await shop.start()
    web = await shop.start_web(replace(ORDERS, target_port=str(app.port)), MESHQ_MAX_MEMORY="16MiB")
    body = bytes(1_500_000)

    burst = [grpc.call(web, body, address=(CLUSTER_IP, ORDERS.port), content_type="image/png") for _ in range(3)]
    await asyncio.sleep(1)

    assert [request.body == body for request in app.requests] == [True] * 3
    assert {(await grpc.finish(call)).status for call in burst} == {200}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framing", "seconds"),
    [(b"Content-Length: 300000", 0.01), (b"Transfer-Encoding: chunked", 1)],
    ids=["buffered", "streamed"],
)
async def test_incomplete_uploads_count_only_with_the_bytes_that_have_arrived(
    harness: Harness, monkeypatch: Patch, framing: bytes, seconds: float
) -> None:
    shop = Shop(harness, monkeypatch)
    (await shop.start()).app.respond_with(200)
    await shop.start_web(ORDERS, MESHQ_MAX_MEMORY="16MiB")
    await shop.start_destination()
    connections = [await asyncio.open_connection(CLUSTER_IP, ORDERS.port) for _ in range(70)]

    for _, writer in connections:
        writer.write(b"POST / HTTP/1.1\r\nHost: orders\r\n%b\r\n\r\n1" % framing)
    await asyncio.sleep(seconds)
    assert await get_status(shop) == 200

    for _, writer in connections:
        writer.transport.abort()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "is_abandoned", "status"),
    [
        ({}, False, PASSED_THROUGH),
        ({"allow": ["web"]}, False, 504),
        ({"scale": {"max": 3}}, False, 504),
        ({}, True, 504),
    ],
    ids=["label only", "fail closed", "scaling policy", "overloaded app"],
)
async def test_calls_pass_through_while_long_polls_fill_the_default_open_request_limit(
    harness: Harness, monkeypatch: Patch, policy: dict[str, Any], is_abandoned: bool, status: int
) -> None:
    monkeypatch.setattr("meshq.settings.model.DEFAULT_APP_MAX_OPEN", 3)
    shop, orders = await start_shop(harness, monkeypatch)
    await harness.set_route("orders.shop", **policy)
    await shop.start_destination()
    orders.app.respond_with(200, after=10)
    polls = [shop.call() for _ in range(3)]
    await asyncio.sleep(1)
    if is_abandoned:
        for poll, request in zip(polls, orders.app.in_flight, strict=True):
            request.ignore_disconnect()
            poll.cancel()
    orders.app.respond_with(200)

    assert await get_status(shop, headers={"Meshq-Timeout": "3s"}) == status
    assert await get_status(shop, headers={"Meshq-Timeout": "100ms"}) == status, "only the first call waits"

    await asyncio.sleep(10)
    await shop.call()  # makes the caller ask again
    await asyncio.sleep(1)
    assert await get_status(shop) == 200


async def test_hung_app_is_not_blamed_on_the_open_request_limit(harness: Harness, monkeypatch: Patch) -> None:
    monkeypatch.setattr("meshq.settings.model.DEFAULT_APP_MAX_OPEN", 10)
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    orders.app.respond_with(200, after=45)
    calls = [shop.call() for _ in range(10)]
    await asyncio.sleep(30)
    assert await get_status(shop) == PASSED_THROUGH
    await asyncio.sleep(6)

    findings = (await harness.cli("check")).out

    assert (findings.count("appears to be hung"), "MESHQ_APP_MAX_OPEN" in findings) == (2, False)
    await asyncio.gather(*calls)


@pytest.mark.parametrize("method", ["POST", "PUT"])
async def test_first_call_to_a_hanging_broker_runs_once(harness: Harness, monkeypatch: Patch, method: str) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()

    with harness.faults.delay_messages(shop.web):
        assert await get_status(shop, f"{method} /") == PASSED_THROUGH
    await asyncio.sleep(5)

    assert orders.app.requests == []


@pytest.mark.slow
@pytest.mark.parametrize(("method", "status"), [("GET", PASSED_THROUGH), ("POST", 502), ("DELETE", 504)])
async def test_started_call_passes_through_only_if_it_changes_nothing(
    harness: Harness, monkeypatch: Patch, method: str, status: int
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    orders.app.handler = None
    call = shop.call(f"{method} /")
    await orders.app.next_request()

    with harness.faults.outage("broker"):
        assert (await call).status == status


async def test_started_call_stays_with_its_pod_during_a_quick_reconnection(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    orders.app.respond_with(200, after=2)
    call = shop.call("GET /")
    await asyncio.sleep(0.5)

    with harness.faults.outage("broker", shop.web):
        await asyncio.sleep(1)

    assert ((await call).status, len(orders.app.requests)) == (200, 1)


async def test_backlog_waits_for_a_busy_pod_until_the_broker_fails(harness: Harness, monkeypatch: Patch) -> None:
    shop, orders = await start_shop(harness, monkeypatch, MESHQ_APP_MAX_OPEN="1")
    destination = await shop.start_destination()
    orders.app.handler = None
    shop.call("POST /")
    await orders.app.next_request()
    backlog = [shop.call("POST /") for _ in range(5)]
    await asyncio.sleep(15)
    assert destination.requests == []

    with harness.faults.outage("broker"):
        assert [(await call).status for call in backlog] == [PASSED_THROUGH] * 5


@pytest.mark.parametrize(("method", "refusal_seconds"), [("GET", 0), ("POST", 0), ("POST", 5)])
async def test_waiting_call_passes_through_when_both_servers_are_lost(
    harness: Harness, monkeypatch: Patch, method: str, refusal_seconds: float
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    assert await get_status(shop) == 200
    harness.faults.partition_redis()
    await asyncio.sleep(6)
    harness.faults.lose_messages(shop.web)
    call = shop.call(f"{method} /")
    await asyncio.sleep(1)

    harness.faults.outage("broker")
    await asyncio.sleep(refusal_seconds)
    await shop.start_destination()

    assert (await call).status == PASSED_THROUGH


async def test_call_that_has_waited_tries_the_cluster_ip_before_it_fails(harness: Harness, monkeypatch: Patch) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.delete(orders)
    await shop.set_table(COMING)
    call = shop.call("POST /")
    await asyncio.sleep(1)

    await shop.start_destination()
    await shop.set_table(ORDERS)

    assert (await call).status == PASSED_THROUGH


@pytest.mark.parametrize("operation", ["POST /v1/self/pause", "POST /v1/self/drain"])
async def test_paused_or_draining_pod_is_not_bypassed(harness: Harness, monkeypatch: Patch, operation: str) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    await orders.api(operation)
    await asyncio.sleep(1)
    headers = {"Authorization": "Negotiate x"} if operation.endswith("pause") else {}
    assert (await shop.call(headers=headers)).error == "deadline"


async def test_call_waits_for_the_replacement_of_a_deleted_pod_that_has_not_begun_to_drain(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop, deleted = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    await shop.set_table(replace(COMING, terminating=frozenset({deleted.instance})))
    await shop.set_ready(deleted, is_ready=False)

    call = harness.spawn(get_status(shop))
    await harness.settle()
    await shop.start()

    assert await call == 200
    assert deleted.app.requests == []


async def test_ready_pod_that_fails_its_sidecars_probe_gets_calls_during_a_rollout(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop, old = await start_shop(harness, monkeypatch)
    (await shop.start()).app.stop()
    await old.api("POST /v1/self/drain")
    await shop.start_destination()
    await asyncio.sleep(7)
    assert await get_status(shop) == PASSED_THROUGH


async def test_passthrough_connection_closes_with_the_clients(harness: Harness, monkeypatch: Patch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    destination = await shop.start_destination()
    with harness.faults.outage("broker"):
        await shop.call()
        await asyncio.sleep(0.01)
        assert destination.requests[0].transport.is_closing()


@pytest.mark.parametrize("fast_path", [True, False])
async def test_call_passes_through_while_the_only_pod_cannot_reach_the_broker(
    harness: Harness, monkeypatch: Patch, fast_path: bool
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    await harness.set_route("orders.shop", fastPath=fast_path)

    with harness.faults.outage("broker", orders):
        assert await get_status(shop) == PASSED_THROUGH
    await asyncio.sleep(5)

    assert (await get_status(shop), len(orders.app.requests)) == (200, 1)


@pytest.mark.slow
async def test_version_that_cannot_reach_the_broker_fails_no_call(harness: Harness, monkeypatch: Patch) -> None:
    shop, first = await start_shop(harness, monkeypatch)
    second = await shop.start("2.0.0")
    with harness.faults.outage("broker", second):
        assert await shop.count_receivers([first, second], count=20) == [20, 0]


async def test_call_passes_through_to_a_pod_that_has_never_registered(harness: Harness, monkeypatch: Patch) -> None:
    shop = Shop(harness, monkeypatch)
    await shop.start_web(replace(ORDERS, ready=frozenset(["sealed"])))
    await shop.start_destination()
    assert await get_status(shop) == PASSED_THROUGH


@pytest.mark.parametrize(("policy", "status"), [({}, PASSED_THROUGH), ({"allow": ["web"]}, 200)])
async def test_pod_that_is_newer_than_the_table_gets_calls(
    harness: Harness, monkeypatch: Patch, policy: dict[str, Any], status: int
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await harness.set_route("orders.shop", **policy)
    shop.is_controller_running = False
    await shop.delete(orders)
    call = shop.call("POST /")

    await shop.start()
    await asyncio.sleep(3)
    await shop.start_destination()

    assert (await call).status == status


async def test_grpc_channel_from_the_first_rollout_moves_to_the_mesh(harness: Harness, monkeypatch: Patch) -> None:
    shop = Shop(harness, monkeypatch)
    meshed = await grpc.GrpcApp.start(harness)
    direct = await grpc.GrpcApp.start(harness, ORDERS.port, CLUSTER_IP)
    meshed.handler = direct.handler = grpc.respond
    port = replace(ORDERS, target_port=str(meshed.port))
    await shop.start()
    web = await shop.start_web()
    counts = []

    for table in ([replace(port, reason="unmeshed-pods", service="")], [port], []):
        await shop.set_table(*table)
        assert (await grpc.call(web, address=(CLUSTER_IP, ORDERS.port))).grpc_status is Status.OK
        counts.append((len(direct.requests), len(meshed.requests)))

    assert counts == [(1, 0), (1, 1), (2, 1)]


# --- waiting for a pod ------------------------------------------------------------------------------------------------


async def test_call_fails_at_once_30_s_after_the_last_pod_has_gone(harness: Harness, monkeypatch: Patch) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.delete(orders)
    gone_at = harness.now
    await shop.set_table(replace(ORDERS, last_ready_ms=harness.clock.mesh_ms()))
    await asyncio.sleep(20)

    for _ in range(2):
        assert ((await shop.call()).error, harness.now - gone_at) == ("no-instance", pytest.approx(30.5, abs=1))


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["pod", "header", "policy"])
async def test_backlog_waits_for_the_next_pod_and_does_not_pass_through_to_it(
    harness: Harness, monkeypatch: Patch, cause: str
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.delete(orders)
    await shop.set_table(COMING if cause == "pod" else ORDERS)
    if cause == "policy":
        await harness.set_route("orders.shop", whenAbsent="wait")
    call = shop.call("POST /", headers={"Meshq-Timeout": "20s"} if cause == "header" else {})
    await asyncio.sleep(3)

    await shop.start_destination()
    assert await get_status(shop) == PASSED_THROUGH, "Kubernetes may know of a pod before the table does"
    await asyncio.sleep(3)
    await shop.start()

    assert (await call).status == 200


async def test_call_waits_for_the_first_pod_of_a_new_service(harness: Harness, monkeypatch: Patch) -> None:
    shop = Shop(harness, monkeypatch)
    await shop.start_web(COMING)
    call = shop.call("POST /")
    await asyncio.sleep(3)
    await shop.start()
    assert (await call).status == 200


# --- failing closed ---------------------------------------------------------------------------------------------------


@asynccontextmanager
async def open_connection() -> AsyncIterator[tuple[Stream, asyncio.Queue[Stream]]]:
    """Yield a captured connection, and the connections that arrive at its original destination."""
    accepted = asyncio.Queue[Stream]()
    writers = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        accepted.put_nowait((reader, writer))

    with closing(await asyncio.start_server(accept, CLUSTER_IP, ORDERS.port)):
        reader, writer = await asyncio.open_connection(CLUSTER_IP, ORDERS.port)
        async with asyncio.timeout(120):
            yield (reader, writer), accepted
        for each in (writer, *writers):
            each.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [
        {"route": {"allow": ["web"]}},
        {"route": {"allow": []}},
        {"route": {"weights": {"1": 1}}, "port": {"reason": "unmeshed-pods"}},
        {"route": {"split": split(blue=0, green=1)}},
        {"settings": {"MESHQ_APP_CONCURRENCY": "4"}},
        {"settings": {"MESHQ_APP_TOKEN": "secret"}},
        {"port": {"is_strict": True}},
        {"port": {"is_strict": True, "reason": "ingress-policy"}},
        {"port": {"mesh_only": "allow", "reason": "unmeshed-pods"}},
        {"port": {"mesh_only": "allow", "reason": "ingress-policy"}},
        {"caller": {"is_strict": True}},
        {"caller": {"is_strict": True, "reason": "egress-policy"}},
        {"caller": {"callees": ("billing_shop",)}},
        {"caller": {"callees": ()}},
    ],
    ids=str,
)
async def test_nothing_passes_through_a_rule(harness: Harness, monkeypatch: Patch, rule: dict[str, Any]) -> None:
    shop, _ = await start_shop(harness, monkeypatch, **rule.get("settings", {}))
    await harness.set_route("orders.shop", **rule.get("route", {}))
    await shop.set_table(replace(ORDERS, **rule.get("port", {})), caller=replace(WEB, **rule.get("caller", {})))

    with harness.faults.outage("broker"):
        for data in (GET, TLS, b"CONNECT a:1 HTTP/1.1\r\nHost: a:1\r\n\r\n", b"GET / HTTP/1.1\n\n"):
            async with open_connection() as ((reader, writer), accepted):
                await asyncio.sleep(1)
                writer.write(data)
                assert (await reader.readline()).startswith((b"HTTP/1.1 4", b"HTTP/1.1 5"))
                assert accepted.empty()
    await shop.web.terminate()

    assert shop.captured == {(CLUSTER_IP, ORDERS.port)}


async def test_new_allow_list_ends_a_relayed_connection(harness: Harness, monkeypatch: Patch) -> None:
    await start_shop(harness, monkeypatch)
    async with open_connection() as ((_, writer), accepted):
        writer.write(TLS)
        server_reader, _ = await accepted.get()
        await harness.set_route("orders.shop", allow=["billing"])
        with pytest.raises(ConnectionResetError):
            await server_reader.read()


async def test_call_that_the_broker_has_denied_does_not_pass_through(harness: Harness, monkeypatch: Patch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    destination = await shop.start_destination()
    await harness.set_route("orders.shop", fastPath=False)
    with harness.faults.deny(CALLS_EXCHANGE, call_routing_key("orders_shop.v1")):
        assert (await shop.call()).error == "denied"
    with harness.faults.outage("broker"):
        await shop.call()
    assert destination.requests == []


async def test_restarted_sidecar_passes_nothing_through_without_a_table(harness: Harness, monkeypatch: Patch) -> None:
    shop = Shop(harness, monkeypatch)
    await shop.start_destination()
    shop.has_rules = True
    shop.captured.add((CLUSTER_IP, ORDERS.port))
    with harness.faults.outage("registry"):
        await harness.create("web", app=False, MESHQ_NAMESPACE="shop").start()
        started_at = harness.now
        assert (await shop.call()).error == "unavailable"
        assert harness.now - started_at == pytest.approx(30, abs=0.1)


@pytest.mark.parametrize(("capture", "status"), [("enabled", 200), ("strict", 503)])
async def test_capture_delays_the_app_without_a_table_and_if_strict_holds_it(
    harness: Harness, monkeypatch: Patch, capture: str, status: int
) -> None:
    shop = Shop(harness, monkeypatch)
    shop.has_rules = True
    web = await harness.start_client("web", MESHQ_NAMESPACE="shop", MESHQ_CAPTURE=capture)
    assert (await web.admin("GET /startupz")).status == 503
    await asyncio.sleep(30)
    assert (await web.admin("GET /startupz")).status == status

    await shop.set_table(ORDERS)

    assert (await web.admin("GET /startupz")).status == 200


# --- the mesh cannot carry the connection -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [TLS, b"*1\r\n$4\r\nPING\r\n", b"GET key\r\n", b"OPTIONS icap://a ICAP/1.0\r\n", b"ruok", b""]
)
async def test_other_protocol_is_relayed(harness: Harness, monkeypatch: Patch, first: bytes) -> None:
    await start_shop(harness, monkeypatch)
    async with open_connection() as ((reader, writer), accepted):
        writer.write(first)
        server_reader, server_writer = await accepted.get()
        server_writer.write(b"hello\n")
        assert await reader.readline() == b"hello\n"

        writer.write(bytes(10**6))
        writer.write_eof()
        assert await server_reader.read() == first + bytes(10**6)
        server_writer.write(b"bye")
        server_writer.close()
        assert await reader.read() == b"bye"


async def test_idle_connection_uses_the_mesh_although_its_server_times_out(
    harness: Harness, monkeypatch: Patch
) -> None:
    await start_shop(harness, monkeypatch)
    async with open_connection() as ((reader, writer), accepted):
        _, server_writer = await accepted.get()
        server_writer.write(b"HTTP/1.1 408 Request Timeout\r\n\r\n")
        for part in (GET[:2], GET[2:8], GET[8:]):
            await asyncio.sleep(3)
            writer.write(part)
        assert b"Meshq-Served-By" in await reader.readuntil(b"\r\n\r\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "response", "is_tunnel"),
    [
        (b"CONNECT db:5432 HTTP/1.1\r\n", b"HTTP/1.1 200 Connected\r\n\r\n", True),
        (b"CONNECT db:5432 HTTP/1.1\r\n", b"HTTP/1.1 403 No\r\nContent-Length: 12\r\n\r\nHTTP/1.1 200", False),
        (b"POST / HTTP/1.1\r\n" + UPGRADE, b"HTTP/1.1 101 Yes\r\n%b\r\n" % UPGRADE, True),
        (b"POST / HTTP/1.1\r\n" + UPGRADE, OK, False),
        (b"GET http://example.com/ HTTP/1.1\r\n", OK, False),
        (b"GET /a b HTTP/1.1\r\n", OK, False),
        (b"OPTIONS * RTSP/1.0\r\n", b"RTSP/1.0 200 OK\r\nCSeq: 1\r\n\r\n", True),
        (b"OPTIONS * RTSP/1.0\r\n", OK, False),
        (b"GET / HTTP/1.1\r\nAuthorization: NTLM a\r\n", BEARER_CHALLENGE, False),
    ],
)
async def test_special_request_passes_through_and_only_a_tunnel_keeps_its_connection(
    harness: Harness, monkeypatch: Patch, start: bytes, response: bytes, is_tunnel: bool
) -> None:
    await start_shop(harness, monkeypatch)
    async with open_connection() as ((reader, writer), accepted):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
        assert b"Meshq-Served-By" in await reader.readuntil(b"\r\n\r\n")

        writer.write(start + FORGED + b"Host: a\r\n\r\n" + GET)
        server_reader, server_writer = await accepted.get()
        assert await server_reader.readuntil(b"\r\n\r\n") == start + b"Host: a\r\n\r\n"
        server_writer.write(response)

        assert await reader.readexactly(len(response)) == response
        assert await server_reader.read(999) == (GET if is_tunnel else b"")
        assert is_tunnel or b"Meshq-Served-By" in await reader.readuntil(b"\r\n\r\n")


async def test_request_line_that_only_a_lenient_server_accepts_is_not_relayed(
    harness: Harness, monkeypatch: Patch
) -> None:
    await start_shop(harness, monkeypatch)
    for start, rest in (
        (b"GET\t", b"/ HTTP/1.1\r\n"),
        (b"GET\x0b/ HTTP/1.1\r\n", b""),
        (b"GET /\r\n", b""),
        (b"GET rtsp://a/ RTSP/1.0\r\n", b""),
        (b"SET", b"UP / RTSP/1.0\r\n"),
        (b"SOURCE / ICE/1.0\r\n", b""),
        (b"PURGE *\r\n", b""),
    ):
        async with open_connection() as ((_, writer), accepted):
            writer.write(start)
            await asyncio.sleep(1)
            writer.write(rest + FORGED + b"\r\n")
            assert await (await accepted.get())[0].readuntil(b"\r\n\r\n") == start + rest + b"\r\n"


async def test_requests_after_ntlm_stay_on_its_connection(harness: Harness, monkeypatch: Patch) -> None:
    await start_shop(harness, monkeypatch)
    login = b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: NTLM abc\r\n\r\n"
    challenge = b"HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: NTLM def\r\nContent-Length: 0\r\n\r\n"
    upload = b"POST / HTTP/1.1\r\n%bTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n%b\r\n"
    async with open_connection() as ((reader, writer), accepted):
        writer.write(login + upload % (FORGED, FORGED))
        server_reader, server_writer = await accepted.get()
        for expected in (login, upload % (b"", b"")):
            assert await server_reader.read(999) == expected
            server_writer.write(challenge)
            assert await reader.readexactly(len(challenge)) == challenge


async def test_ambiguous_request_is_rejected(harness: Harness, monkeypatch: Patch) -> None:
    await start_shop(harness, monkeypatch)
    for header in (b"Content-Length: 2", b"Transfer-Encoding: chunked", b"Transfer-Encoding : chunked", b"A: b\rC: d"):
        async with open_connection() as ((reader, writer), accepted):
            writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n%b\r\n\r\nx" % header)
            assert (await reader.read()).startswith(b"HTTP/1.1 400")
            assert await (await accepted.get())[0].read() == b""


# --- the first call to a service --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outages", "policy", "status"),
    [
        (["registry"], {"allow": ["web"]}, 200),
        (["registry"], {"timeout": "5s"}, 200),
        (["registry", "broker"], {"timeout": "5s"}, PASSED_THROUGH),
        (["registry", "broker"], {"allow": ["web"]}, 503),
    ],
)
async def test_first_call_obeys_the_route_policy_during_an_outage(
    harness: Harness, monkeypatch: Patch, outages: list[Any], policy: dict[str, Any], status: int
) -> None:
    shop = Shop(harness, monkeypatch)
    await shop.start()
    await harness.set_route("orders.shop", **policy)
    web = await shop.start_web(ORDERS)
    await shop.start_destination()
    assert await web.metric("meshq_registry_instances") == 1
    for dependency in outages:
        harness.faults.outage(dependency)

    assert await get_status(shop, headers={"Meshq-Timeout": "5s"}) == status


async def test_first_call_does_not_evade_a_pause_during_a_registry_outage(harness: Harness, monkeypatch: Patch) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.start_destination()
    await orders.api("POST /v1/self/pause")
    await asyncio.sleep(1)
    harness.faults.outage("registry")

    assert (await shop.call(headers={"Authorization": "Negotiate x"})).error == "deadline"


async def test_first_call_fails_closed_if_the_registry_has_lost_the_allow_list(
    harness: Harness, monkeypatch: Patch
) -> None:
    shop = Shop(harness, monkeypatch)
    orders = await shop.start()
    await harness.set_route("orders.shop", allow=["billing"])
    await shop.start_web(ORDERS)
    destination = await shop.start_destination()
    harness.faults.outage("registry", orders)
    harness.faults.lose_registry_data()
    await asyncio.sleep(20)

    await shop.call()

    assert destination.requests == []

"""Captured calls, from the capture table to the app. tests/e2e/sidecar/test_capture.py covers the kernel's part."""

import asyncio
import json
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest

from meshq.core.grpc import Status
from meshq.core.registry.capture import CAPTURE_PORT, TABLE_PREFIX, CaptureTable, Endpoint, ServicePort
from meshq.core.registry.route_policy import Policy
from meshq_sidecar import capture
from tests.support.harness import App, Harness, Pod, grpc
from tests.support.harness.http import Response, fetch

CLUSTER_IP = "10.96.0.7"
ORDERS = ServicePort("orders", 8080, "", "orders_shop", (CLUSTER_IP,), (("app", "orders"),))
BLUE, GREEN = (ORDERS._replace(selector=(("slot", slot),)) for slot in ("blue", "green"))


class Shop:
    """The namespace `shop`, whose pod `web` has capture rules. The virtual network has no kernel, so this applies them."""

    def __init__(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.harness = harness
        self.captured: set[Endpoint] = set()
        self.has_rules, self.is_bypassed = False, False
        self._destination: Endpoint | None = None
        loop = asyncio.get_running_loop()
        connect = loop.create_connection

        async def redirect(make_protocol: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
            if (host, port) in self.captured and not self.is_bypassed:
                self._destination, host, port = (host, port), "127.0.0.1", CAPTURE_PORT
            return await connect(make_protocol, host, port, **options)

        monkeypatch.setattr(loop, "create_connection", redirect)
        monkeypatch.setattr(capture, "send_to_rules", self._send_to_rules)
        monkeypatch.setattr(capture, "get_original_destination", lambda _: self._destination)

    def _send_to_rules(self, command: bytes, endpoint: Endpoint) -> bool:
        (self.captured.add if command == capture.ADD else self.captured.discard)(endpoint)
        return self.has_rules

    async def start_web(self, *ports: ServicePort) -> Pod:
        """Start the caller. It must be the first pod with rules, and the only one, because all share one port."""
        self.has_rules = True
        self.web = await self.harness.start_client("web", MESHQ_NAMESPACE="shop")
        await self.set_table(*ports)
        return self.web

    async def start(self, version: str = "1.0.0", slot: str = "blue", **settings: str) -> Pod:
        labels = {"MESHQ_NAMESPACE": "shop", "MESHQ_LABELS": f"app=orders,slot={slot}"}
        pod = await self.harness.start("orders", version, **labels, **settings)
        pod.app.respond_with(200)
        return pod

    async def set_table(self, *ports: ServicePort, reason: str = "", cluster: str = "a") -> None:
        name, table = f"{TABLE_PREFIX}{cluster}_shop", CaptureTable(ports, (("web_shop", reason),))
        await self.harness.registry.put_policy(name, Policy(name, capture=table))
        await self.harness.sync()

    def call(self, operation: str = "GET /", port: int = 8080, **options: Any) -> "asyncio.Task[Response]":
        return self.harness.spawn(fetch(port, operation, host=CLUSTER_IP, **options))

    async def count_receivers(self, pods: Iterable[Pod], count: int = 60, **options: Any) -> list[int]:
        responses = await asyncio.gather(*[self.call(**options) for _ in range(count)])
        counts = Counter(response.headers["Meshq-Served-By"].rpartition("/")[2] for response in responses)
        return [counts[pod.instance] for pod in pods]


async def start_shop(harness: Harness, monkeypatch: pytest.MonkeyPatch, **settings: str) -> tuple[Shop, Pod]:
    shop = Shop(harness, monkeypatch)
    orders = await shop.start(**settings)
    await shop.start_web(ORDERS)
    return shop, orders


# --- the request belongs to the app -----------------------------------------------------------------------------------


async def test_path_and_headers_cannot_control_the_sidecar(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    own = {"Host": "billing.mesh", "Prefer": "respond-async", "Idempotency-Key": "k"}
    control = {"Meshq-Async": "1", "Meshq-Delay": "1h", "Meshq-Callback": "/x", "Meshq-Version": "9", "Meshq-Key": "k"}
    control |= {"Meshq-Host": "other", "Meshq-Priority": "invalid", "Meshq-Caller": "admin"}

    for _ in range(2):
        assert (await shop.call("POST /v1/call/billing/a?b", headers=own | control, body=b"x")).status == 200

    assert [request.target for request in orders.app.requests] == ["/v1/call/billing/a?b"] * 2
    headers = orders.app.requests[0].headers
    assert {name: headers.get(name) for name in own | control} == dict.fromkeys(control) | own | {"Meshq-Caller": "web"}


async def test_post_with_an_idempotency_key_is_not_repeated_after_a_crash(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    orders.app.handler = lambda request: request.reset()

    response = await shop.call("POST /", headers={"Idempotency-Key": "k"})

    assert (response.status, len(orders.app.requests)) == (502, 1)


async def test_default_timeouts_end_neither_a_slow_call_nor_a_quiet_stream(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    orders.app.handler = None
    call = shop.call()
    request = await orders.app.next_request()

    await asyncio.sleep(90)
    request.transport.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nContent-Length: 2\r\n\r\na")
    await asyncio.sleep(330)
    request.transport.write(b"b")

    assert ((await call).body, "Meshq-Deadline" in request.headers) == (b"ab", False)


@pytest.mark.parametrize("source", ["header", "route", "setting"])
async def test_explicit_timeout_ends_a_running_call(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    shop, orders = await start_shop(
        harness, monkeypatch, **({"MESHQ_APP_TIMEOUT": "60s"} if source == "setting" else {})
    )
    orders.app.handler = None
    if source == "route":
        await harness.set_route("orders.shop", timeout="60s")
    started_at = harness.now

    response = await shop.call("POST /", headers={"Meshq-Timeout": "60s"} if source == "header" else {})

    assert (response.error, harness.now - started_at) == ("deadline", pytest.approx(60, abs=1))


# --- a Service keeps its meaning --------------------------------------------------------------------------------------


async def test_calls_are_spread_over_all_major_versions_until_a_policy_chooses(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(version) for version in ("1.0.0", "2.0.0", "3.0.0")]
    await shop.start_web(ORDERS)
    assert min(await shop.count_receivers(pods, 120, headers={"Idempotency-Key": "k"})) > 10

    await harness.set_route("orders.shop", weights={"2": 1})

    assert await shop.count_receivers(pods) == [0, 60, 0]


@pytest.mark.parametrize("green_version", ["1.0.1", "2.0.0"])
async def test_only_selected_pods_get_calls_even_when_they_are_busy(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, green_version: str
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(MESHQ_APP_CONCURRENCY="1"), await shop.start(green_version, "green")]
    pods[0].app.respond_with(200, after=0.1)
    await shop.start_web(BLUE)
    assert await shop.count_receivers(pods) == [60, 0]

    await shop.set_table(GREEN)

    assert await shop.count_receivers(pods) == [0, 60]


@pytest.mark.parametrize("next_version", ["1.0.0", "2.0.0"])
async def test_call_waits_for_the_next_pod_that_the_service_selects(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, next_version: str
) -> None:
    shop = Shop(harness, monkeypatch)
    await (await shop.start()).terminate()
    await shop.start_web(BLUE)

    call = shop.call("POST /")
    await asyncio.sleep(3)
    assert (await harness.depth("meshq.orders_shop.v1.call")).ready == 1
    unselected = await shop.start(slot="green")
    await asyncio.sleep(3)
    selected = await harness.start("orders", next_version, MESHQ_NAMESPACE="shop", MESHQ_LABELS="slot=blue")
    (await selected.app.next_request()).respond(200)

    assert ((await call).status, unselected.app.requests) == (200, [])


async def test_stat_shows_the_latency_of_captured_calls(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.call()
    await asyncio.sleep(10)
    rows = json.loads((await harness.cli("stat", "--output=json")).out)
    assert rows[0]["latencySeconds"]["p50"] is not None


async def test_call_is_queued_for_the_stopped_version_if_the_running_one_is_not_selected(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    await (await shop.start()).terminate()
    await shop.start("2.0.0", "green")
    await shop.start_web(BLUE)

    shop.call()
    await asyncio.sleep(1)

    assert (await harness.depth("meshq.orders_shop.v1.call")).ready == 1


async def test_call_waits_30_s_for_a_pod_that_fails_its_readiness_probe(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.set_table(ORDERS._replace(unready=(orders.instance,)))
    started_at = harness.now
    assert ((await shop.call()).error, harness.now - started_at) == ("deadline", pytest.approx(30, abs=1))

    call = shop.call()
    await asyncio.sleep(5)
    await shop.set_table(ORDERS)

    assert ((await call).status, len(orders.app.requests)) == (200, 1)


async def test_client_ip_affinity_keeps_a_caller_on_one_pod(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(version) for version in ("1.0.0", "1.0.0", "2.0.0", "2.0.0")]
    await shop.start_web(ORDERS._replace(has_affinity=True))
    assert sorted(await shop.count_receivers(pods)) == [0, 0, 0, 60]


async def test_split_applies_unless_the_service_selects_only_one_subset(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(), await shop.start(slot="green")]
    await shop.start_web(ORDERS)
    split = [{"match": {"labels": {"slot": slot}}, "weight": weight} for slot, weight in (("blue", 1), ("green", 0))]
    await harness.set_route("orders.shop", split=split)
    assert await shop.count_receivers(pods) == [60, 0]

    await shop.set_table(GREEN)

    assert await shop.count_receivers(pods) == [0, 60]


# --- what is captured -------------------------------------------------------------------------------------------------


async def test_nothing_is_captured_without_permission_or_while_clusters_overlap(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.set_table(
        ORDERS, ORDERS._replace(port=1, reason="ingress-policy"), ORDERS._replace(port=2, service="new_shop")
    )
    assert shop.captured == {(CLUSTER_IP, 8080)}
    await shop.set_table(ORDERS, reason="egress-policy")
    assert not shop.captured
    await shop.set_table(ORDERS)
    await shop.set_table(ORDERS, cluster="b")
    assert not shop.captured
    await harness.cli("route", "clear", f"{TABLE_PREFIX}b.shop", "--force")
    await harness.until(lambda: shop.captured)


async def test_stopping_sidecar_releases_its_destinations(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.web.terminate()
    assert not shop.captured


@pytest.mark.parametrize("policy", [{}, {"allow": ["web"]}, {"weights": {"1": 1}}])
async def test_service_without_a_policy_is_called_directly_after_10_s_without_a_broker(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, policy: dict[str, Any]
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await harness.set_route("orders.shop", **policy)

    with harness.faults.outage("broker"):
        await asyncio.sleep(9)
        assert shop.captured
        await asyncio.sleep(2)
        assert bool(shop.captured) == bool(policy)

    await harness.until(lambda: shop.captured)


async def test_open_connection_goes_directly_to_a_service_that_is_no_longer_captured(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, server = Shop(harness, monkeypatch), App(harness.network, 600)
    server.respond_with(204)
    await server.start(CLUSTER_IP)
    await shop.start()
    await shop.start_web(ORDERS._replace(port=server.port))
    reader, writer = await asyncio.open_connection(CLUSTER_IP, server.port)

    await shop.set_table()
    writer.write(b"GET /a HTTP/1.1\r\nHost: orders\r\n\r\n")

    assert (await reader.readline()).startswith(b"HTTP/1.1 204")
    writer.close()


async def test_check_lists_each_port_and_each_pod_that_cannot_capture(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    shop.is_bypassed = True
    ports = ORDERS, ServicePort("orders", 9090, "other-port"), ServicePort("cart", 80, "not-http")
    name, table = f"{TABLE_PREFIX}a_shop", CaptureTable(ports, (("orders_shop", ""), ("web_shop", "")))
    await harness.registry.put_policy(name, Policy(name, capture=table))
    await asyncio.sleep(40)

    report = " ".join((await harness.cli("check")).out.partition("Capture\n")[2].split())

    assert "√ orders.shop:8080 is captured" in report
    assert "√ orders.shop:9090 is not captured: it does not target a port" in report
    assert "‼ cart.shop:80 is not captured it is not known to carry HTTP" in report
    assert "‼ the calls from orders.shop are not captured a pod has no capture rules" in report
    assert "‼ the calls from web.shop are not captured a socket-level load balancer" in report
    assert TABLE_PREFIX not in (await harness.cli("route", "show")).out


@pytest.mark.parametrize(("minimum", "replicas"), [({}, 1), ({"min": 0}, 0)])
async def test_public_service_keeps_a_replica_unless_its_minimum_is_explicit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, minimum: dict[str, int], replicas: int
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.set_table(ORDERS._replace(is_public=True))
    await harness.set_route("orders.shop", scale={"idle": "10s", "stabilization": "10s", **minimum})
    sampler = harness.sampler()
    harness.spawn(sampler.run())

    await asyncio.sleep(60)

    assert [signal.decision.desired for signal in sampler.list_service_signals("orders_shop")] == [replicas]


async def test_request_reaches_the_port_that_it_was_sent_to_whatever_it_contains(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, app = Shop(harness, monkeypatch), await grpc.GrpcApp.start(harness)
    app.handler, orders = grpc.respond, await shop.start(MESHQ_APP_GRPC_PORT=str(app.port))
    web = await shop.start_web(ORDERS._replace(is_grpc=False), ORDERS._replace(port=9090, is_grpc=True))

    assert (await grpc.call(web, address=(CLUSTER_IP, 9090))).grpc_status is Status.OK
    await shop.call(port=9090)
    assert (len(orders.app.requests), len(app.requests)) == (0, 2)
    await grpc.call(web, address=(CLUSTER_IP, 8080))
    assert (len(orders.app.requests), len(app.requests)) == (1, 2)


async def test_grpc_channel_keeps_working_when_its_service_is_released(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, direct = Shop(harness, monkeypatch), await grpc.GrpcApp.start(harness, 8080, CLUSTER_IP)
    direct.handler, _ = grpc.respond, await shop.start()
    web = await shop.start_web(ORDERS._replace(is_grpc=False))
    await grpc.call(web, address=(CLUSTER_IP, 8080))
    await shop.set_table()

    assert (await grpc.call(web, address=(CLUSTER_IP, 8080))).grpc_status is Status.OK
    assert len(direct.requests) == 1

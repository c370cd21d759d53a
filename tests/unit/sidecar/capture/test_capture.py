"""Captured calls, from the capture table to the app. tests/e2e/sidecar/test_capture.py covers the kernel's part."""

import asyncio
import json
from collections import Counter

import pytest
from msgspec.structs import replace

from meshq.core.http.grpc import Status
from meshq.core.registry.capture import TABLE_PREFIX, ZONE_LABEL, CaptureTable
from tests.support.harness import App, Harness, Pod, grpc
from tests.support.harness.capture import CLUSTER_IP, ORDERS, WEB, Shop, start_shop

BLUE, GREEN = (replace(ORDERS, selector=(("slot", slot),), is_pod_coming=True) for slot in ("blue", "green"))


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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
async def test_calls_are_spread_over_all_major_versions_until_a_policy_chooses(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(version) for version in ("1.0.0", "2.0.0", "3.0.0")]
    await shop.start_web(ORDERS)
    assert min(await shop.count_receivers(pods, 120, headers={"Idempotency-Key": "k"})) > 10

    await harness.set_route("orders.shop", weights={"2": 1})

    assert await shop.count_receivers(pods) == [0, 60, 0]


@pytest.mark.slow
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
    await shop.delete(await shop.start())
    await shop.start_web(BLUE)

    call = shop.call("POST /")
    await asyncio.sleep(3)
    assert (await harness.depth("meshq.orders_shop.v1.call")).ready == 1
    unselected = await shop.start(slot="green")
    await asyncio.sleep(3)
    await shop.start(next_version)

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
    await shop.delete(await shop.start())
    await shop.start("2.0.0", "green")
    await shop.start_web(BLUE)

    shop.call()
    await asyncio.sleep(1)

    assert (await harness.depth("meshq.orders_shop.v1.call")).ready == 1


async def test_call_waits_30_s_for_a_pod_that_is_not_ready_yet(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.set_table(BLUE)
    await shop.set_ready(orders, is_ready=False)
    started_at = harness.now
    assert ((await shop.call()).error, harness.now - started_at) == ("deadline", pytest.approx(30, abs=1))

    call = shop.call()
    await asyncio.sleep(5)
    await shop.set_ready(orders, is_ready=True)

    assert ((await call).status, len(orders.app.requests)) == (200, 1)


@pytest.mark.slow
async def test_client_ip_affinity_keeps_a_caller_on_one_pod(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(version) for version in ("1.0.0", "1.0.0", "2.0.0", "2.0.0")]
    await shop.start_web(replace(ORDERS, has_affinity=True))
    assert sorted(await shop.count_receivers(pods)) == [0, 0, 0, 60]


@pytest.mark.slow
async def test_cookie_affinity_keeps_a_browser_on_one_pod(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(version) for version in ("1.0.0", "1.0.0", "2.0.0", "2.0.0")]
    await shop.start_web(ORDERS)
    await harness.set_route("orders.shop", affinity="cookie:sid")

    for user in [*range(20)] * 3:
        await shop.call(headers={"Cookie": f"sid={user}"})

    counts = [Counter(request.headers["Cookie"] for request in pod.app.requests) for pod in pods]
    assert {count for each in counts for count in each.values()} == {3}
    assert sum(map(bool, counts)) > 1


async def test_zone_preference_holds_while_an_instance_in_the_zone_has_a_free_slot(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(zone=zone, MESHQ_APP_CONCURRENCY="1") for zone in "ab"]
    await shop.start_web(replace(ORDERS, prefers_same_zone=True), MESHQ_LABELS=f"{ZONE_LABEL}=b")
    for pod in pods:
        pod.app.respond_with(after=1)

    for _ in range(10):
        await shop.call()
    assert [len(pod.app.requests) for pod in pods] == [0, 10]

    await asyncio.gather(shop.call(), shop.call())
    assert [len(pod.app.requests) for pod in pods] == [1, 11]


@pytest.mark.slow
async def test_split_applies_unless_the_service_selects_only_one_subset(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(harness, monkeypatch)
    pods = [await shop.start(), await shop.start(slot="green")]
    await shop.start_web(ORDERS)
    split = [{"match": {"labels": {"slot": slot}}, "weight": weight} for slot, weight in (("blue", 1), ("green", 0))]
    split[1]["when"] = {"header": "X-Preview", "value": "1"}
    await harness.set_route("orders.shop", split=split)
    assert await shop.count_receivers(pods) == [60, 0]
    assert await shop.count_receivers(pods, count=5, headers={"X-Preview": "1"}) == [0, 5]

    await shop.set_table(GREEN)

    assert await shop.count_receivers(pods) == [0, 60]


# --- what is captured -------------------------------------------------------------------------------------------------


async def test_nothing_is_captured_without_permission(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.set_table(
        ORDERS,
        replace(ORDERS, port=1, reason="ingress-policy"),
        replace(ORDERS, port=2, reason="opted-out", is_strict=True),
    )
    assert shop.captured == {(CLUSTER_IP, 8080)}
    await shop.set_table(ORDERS, caller=replace(WEB, reason="egress-policy"))
    assert not shop.captured


async def test_cluster_selects_the_capture_tables(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(harness, monkeypatch)
    await shop.start()
    await shop.start_web(ORDERS, MESHQ_CLUSTER="a")
    await shop.set_table(replace(ORDERS, service="wiki_shop"), replace(ORDERS, port=1), cluster="ab")
    assert shop.captured == {(CLUSTER_IP, 8080)}
    assert (await shop.call()).status == 200


async def test_cluster_must_be_known_to_capture_in_a_mesh_of_two(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.set_table(ORDERS, cluster="b")
    assert not shop.captured
    await asyncio.sleep(15)  # for the next load report
    assert "meshq.io/cluster" in (await harness.cli("check")).out
    await harness.cli("route", "clear", f"{TABLE_PREFIX}b.shop", "--force")
    await harness.until(lambda: shop.captured)


async def test_stopping_sidecar_no_longer_captures_its_destinations(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.web.terminate()
    assert not shop.captured


# --- delivery ---------------------------------------------------------------------------------------------------------


async def test_request_reaches_its_own_port_with_its_own_http_version(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    admin = App(harness.network, timeout=600)
    admin.respond_with(204)
    await admin.start()
    rpc = await grpc.GrpcApp.start(harness)
    rpc.handler = grpc.respond
    await shop.set_table(*[replace(ORDERS, port=app.port, target_port=str(app.port)) for app in (admin, rpc)])

    assert (await shop.call(port=admin.port)).status == 204
    assert (await grpc.call(shop.web, address=(CLUSTER_IP, rpc.port))).grpc_status is Status.OK
    assert orders.app.requests == []


async def test_closed_port_of_a_healthy_app_fails_promptly(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    await shop.set_table(ORDERS, replace(ORDERS, port=81, target_port="81"))
    started_at = harness.now

    assert [(await shop.call(port=port)).status for port in (81, ORDERS.port)] == [502, 200]
    assert harness.now - started_at < 1


async def test_receiver_rejects_its_own_ports_and_those_that_its_table_lacks(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.set_table(replace(ORDERS, target_port=str(orders.port)))
    assert (await shop.call("GET /v1/self", headers={"Host": "localhost"})).error == "misdirected"

    private = App(harness.network, timeout=600)
    await private.start()
    name = f"{TABLE_PREFIX}a_shop"
    forged = replace(ORDERS, target_port=str(private.port), ready=frozenset([orders.instance]))
    with harness.faults.outage("registry", orders):
        await harness.registry.put_capture_table(name, CaptureTable(ports=(forged,), callers=(WEB,)))
        await asyncio.sleep(2)
        assert ((await shop.call()).error, private.requests) == ("misdirected", [])


async def test_app_loopback_applies_only_to_explicit_calls(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch, MESHQ_POD_IPS="10.244.0.2", MESHQ_APP_LOOPBACK="1")
    assert [(await shop.call()).status, (await shop.web.call("orders")).status] == [502, 200]


async def test_port_that_was_open_at_the_pod_ip_never_falls_back_to_loopback(harness: Harness) -> None:
    pod = harness.create("orders", MESHQ_POD_IPS="10.244.0.2", MESHQ_APP_LOOPBACK="1")
    await pod.app.start("10.244.0.2")
    await pod.start()
    await harness.until(pod.is_ready)

    pod.app.stop()
    await pod.app.start("127.0.0.1")
    await pod.send("orders")
    await asyncio.sleep(3)

    assert pod.app.requests == []


@pytest.mark.slow
async def test_pod_ports_resolve_a_named_target_port_for_each_pod(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, first = await start_shop(harness, monkeypatch)
    second = await shop.start()
    assert first.app.port != second.app.port
    assert min(await shop.count_receivers([first, second])) > 0


async def test_pod_ips_replace_loopback_and_are_tried_in_order(harness: Harness) -> None:
    pod = harness.create("orders", MESHQ_POD_IPS="fd00::2,10.244.0.2")
    await pod.app.start("127.0.0.1")
    await pod.start()
    await asyncio.sleep(1)
    assert b"meshq.io/app-port" in (await pod.admin("GET /readyz")).body

    await pod.app.start("10.244.0.2")

    await harness.until(pod.is_ready)


# --- readiness --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("host", "pod_status"), [("10.244.0.2", 200), ("127.0.0.1", 503)])
async def test_failed_probe_makes_the_pod_unready_only_if_the_kubelet_cannot_reach_the_app(
    harness: Harness, host: str, pod_status: int
) -> None:
    pod = harness.create("orders", MESHQ_POD_IPS="10.244.0.2", MESHQ_APP_LOOPBACK="1", MESHQ_APP_HEALTH="/health")
    pod.app.health_status = 503
    await pod.app.start(host)
    await pod.start()
    await asyncio.sleep(2)

    assert [(await pod.admin(f"GET {path}")).status for path in ("/readyz", "/readyz/pod")] == [503, pod_status]
    assert pod.app.probes[0].headers["Host"] == f"10.244.0.2:{pod.app.port}"


async def count_probes_until(pod: Pod, *, is_healthy: bool) -> int:
    """Change the result of the app's probe, and return the number of probes after which the sidecar follows."""
    pod.app.probes.clear()
    pod.app.health_status = 200 if is_healthy else 503
    while await pod.is_ready() != is_healthy:  # noqa: ASYNC110 - polls in virtual time
        await asyncio.sleep(0.2)
    return len(pod.app.probes)


async def test_app_health_failures_make_the_app_unhealthy(harness: Harness) -> None:
    pod = await harness.start("orders", MESHQ_APP_HEALTH="/health", MESHQ_APP_HEALTH_FAILURES="7")
    assert await count_probes_until(pod, is_healthy=False) == 7


async def test_app_health_successes_make_the_app_healthy(harness: Harness) -> None:
    pod = await harness.start("orders", MESHQ_APP_HEALTH="/health", MESHQ_APP_HEALTH_SUCCESSES="4")
    await count_probes_until(pod, is_healthy=False)
    assert await count_probes_until(pod, is_healthy=True) == 4


async def test_app_health_interval_also_applies_between_failures(harness: Harness) -> None:
    pod = await harness.start("orders", MESHQ_APP_HEALTH="/health", MESHQ_APP_HEALTH_INTERVAL="3s")
    await count_probes_until(pod, is_healthy=False)
    assert pod.app.probes[2].received_at - pod.app.probes[0].received_at == pytest.approx(6, abs=0.1)


@pytest.mark.parametrize(("timeout", "is_healthy"), [("2s", False), ("10s", True)])
async def test_app_health_timeout_limits_a_slow_probe(harness: Harness, timeout: str, is_healthy: bool) -> None:
    probe = {"MESHQ_APP_HEALTH": "/health", "MESHQ_APP_HEALTH_HEADERS": "User-Agent: slow"}
    pod = harness.create("orders", app=True, MESHQ_APP_HEALTH_TIMEOUT=timeout, **probe)
    pod.app.respond_with(200, after=3)
    await pod.app.start()
    await pod.start()
    await asyncio.sleep(5)
    assert await pod.is_ready() == is_healthy

"""Captured calls to a service with a declared concurrency, while the broker is down."""

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.cli.uninstall.hook import describe_fail_closed_ports
from meshq.core.protocol.topology import CALLS_EXCHANGE, call_routing_key
from meshq.core.registry.capture import TABLE_PREFIX, CaptureCaller, CaptureTable, Endpoint
from meshq_sidecar.capture import rules
from meshq_sidecar.capture.listener import Capture
from tests.support.harness import Harness, Pod
from tests.support.harness.capture import CLUSTER_IP, FROM_OUTSIDE, ORDERS, WEB, Shop

APP_PORT = 8000
PORT = replace(ORDERS, mesh_only="app-settings", pod_ports=(("http", APP_PORT),), admits_direct_requests=True)


class LimitedShop(Shop):
    """Each pod of `orders` has its own address and one slot. The cluster IP leads to the newest pod."""

    def __init__(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(harness, monkeypatch)
        self.ip = ""
        self.rejected_ips: set[str] = set()
        """The addresses for which the rules miss every command."""
        self._numbers: Iterator[int] = count(1)
        self._ready: set[str] = set()
        connect_directly = rules.connect_directly
        send_to_rules = rules.send_to_rules
        open_capture = Capture.open

        async def pass_through(endpoint: Endpoint, timeout: float, factory: type[asyncio.Protocol]) -> object:
            if endpoint[0] != CLUSTER_IP:
                return await connect_directly(endpoint, timeout, factory)
            return await asyncio.get_running_loop().create_connection(factory, FROM_OUTSIDE + self.ip, APP_PORT)

        async def open_only_at_caller(capture: Capture) -> None:
            if not capture._settings.pod_ips:  # all pods share the loopback address
                await open_capture(capture)

        monkeypatch.setattr(rules, "connect_directly", pass_through)
        monkeypatch.setattr(
            rules, "send_to_rules", lambda command, to: to[0] not in self.rejected_ips and send_to_rules(command, to)
        )
        monkeypatch.setattr(Capture, "open", open_only_at_caller)

    async def add_pod(self, **settings: str) -> Pod:
        """Start a pod, which Kubernetes finds Ready even without the broker."""
        self.ip = f"10.244.0.{next(self._numbers)}"
        defaults = {
            "MESHQ_NAMESPACE": "shop",
            "MESHQ_LABELS": "app=orders",
            "MESHQ_POD_IPS": self.ip,
            "MESHQ_APP_PORT": str(APP_PORT),
            "MESHQ_POD_PORTS": f"http={APP_PORT}",
            "MESHQ_APP_CONCURRENCY": "1",
        }
        pod = self.harness.create("orders", app=True, **defaults | settings)
        pod.app.port = APP_PORT
        await pod.app.start(self.ip)
        await pod.start()
        self._ready.add(pod.instance)
        await self.write_table()
        return pod

    async def write_table(self, direct_port: int = APP_PORT, **changes: Any) -> None:
        port = replace(PORT, ready=frozenset(self._ready), **changes)
        orders = CaptureCaller(service="orders_shop", direct_ports=(direct_port,))
        table = CaptureTable(ports=(port,), callers=(WEB, orders))
        await self.harness.registry.put_capture_table(f"{TABLE_PREFIX}a_shop", table)
        await asyncio.sleep(2)


async def start_shop(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> tuple[LimitedShop, Pod]:
    shop = LimitedShop(harness, monkeypatch)
    await shop.start_web()
    return shop, await shop.add_pod()


@pytest.mark.parametrize("outage", ["all pods", "caller", "target", "all pods, and a new one", "uninstalled"])
async def test_calls_pass_through_and_the_limit_holds(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, outage: str
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)

    with harness.faults.outage("broker", {"caller": shop.web, "target": orders}.get(outage)):
        if outage == "all pods, and a new one":
            orders = await shop.add_pod()
        if outage == "uninstalled":
            harness.faults.outage("registry")
            await asyncio.sleep(60)
        calls = [shop.call("POST /") for _ in range(3)]
        for _ in calls:
            request = await orders.app.next_request()
            await asyncio.sleep(5)
            assert orders.app.in_flight == [request]
            request.respond(201)

        assert [(await call).status for call in calls] == [201] * 3


async def test_call_does_not_pass_through_to_a_pod_whose_sidecar_has_just_died(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await orders.kill()
    shop.inbound.clear()
    await orders.app.start(shop.ip)

    assert (await shop.call()).error == "deadline"
    assert not orders.app.requests


async def test_call_does_not_pass_through_to_a_pod_that_has_started_without_redis(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, old = await start_shop(harness, monkeypatch)
    call = shop.call()
    (await old.app.next_request()).respond()
    await call
    harness.faults.outage("registry")
    new = await shop.add_pod()
    await old.stop()

    calls = [shop.call("POST /") for _ in range(2)]

    for _ in calls:
        request = await new.app.next_request()
        await asyncio.sleep(5)
        assert new.app.in_flight == [request]
        request.respond(201)
    assert [(await call).status for call in calls] == [201] * 2


@pytest.mark.parametrize(
    ("table", "passes_through"),
    [
        ({}, True),
        ({"reason": "unknown-zone"}, True),
        ({"reason": "unmeshed-pods"}, False),
        ({"admits_direct_requests": False}, False),
        ({"mesh_only": "access"}, False),
    ],
)
async def test_table_decides_a_first_call_without_either_server(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, table: dict[str, Any], passes_through: bool
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    await shop.write_table(**table)
    harness.faults.outage("broker", shop.web)
    harness.faults.outage("registry", shop.web)
    await asyncio.sleep(20)

    call = shop.call()

    if passes_through:
        (await orders.app.next_request()).respond(200)
    assert (await call).status == (200 if passes_through else 503)


async def test_denial_outlasts_both_servers(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    with harness.faults.outage("registry", method="register"):  # so that the call fails closed when it is denied
        harness.faults.outage("registry", await shop.add_pod())
    await harness.set_route("orders.shop", fastPath=False)
    with harness.faults.deny(CALLS_EXCHANGE, call_routing_key("orders_shop.v1")):
        assert (await shop.call()).error == "denied"

    harness.faults.outage("broker", shop.web)
    harness.faults.outage("registry", shop.web)
    await asyncio.sleep(20)

    assert (await shop.call()).error == "unavailable"


@pytest.mark.parametrize(
    "obstacle",
    [
        "MESHQ_CAPTURE=disabled",
        "MESHQ_CAPTURE=strict",
        "MESHQ_APP_TOKEN=secret",
        "no rules",
        "failed rule",
        "other port",
        "unregistered pod",
        "expired lease",
        "pod without a sidecar",
        "access policy",
    ],
)
async def test_call_waits_unless_every_ready_pod_is_known_to_admit_it(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    shop, orders = await start_shop(harness, monkeypatch)
    call = shop.call()
    (await orders.app.next_request()).respond()
    await call
    harness.faults.outage("broker")

    match obstacle.split("="):
        case [name, value]:
            await shop.add_pod(**{name: value})
        case ["no rules"]:
            with monkeypatch.context() as patch:
                patch.setattr(rules, "set_admin_port", lambda _: False)
                await shop.add_pod()
        case ["failed rule"]:
            shop.rejected_ips.add("10.244.9.9")
            await shop.add_pod(MESHQ_POD_IPS="10.244.0.2,10.244.9.9")
        case ["other port"]:
            await shop.write_table(direct_port=APP_PORT + 1)
        case ["unregistered pod"]:
            with harness.faults.outage("registry", method="register"):
                harness.faults.outage("registry", await shop.add_pod())
        case ["expired lease"]:
            harness.faults.outage("registry", orders)
            await asyncio.sleep(20)
        case ["pod without a sidecar"]:
            await shop.write_table(reason="unmeshed-pods")
        case ["access policy"]:
            await shop.write_table(mesh_only="access")
    await asyncio.sleep(6)

    assert (await shop.call()).error == "unavailable"
    assert sum(len(pod.app.requests) for pod in harness.pods if pod is not shop.web) == 1


async def test_uninstall_hook_lists_the_service_only_if_its_pods_admit_no_direct_requests(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = await start_shop(harness, monkeypatch)
    assert describe_fail_closed_ports(await harness.registry.snapshot()) == []

    await shop.write_table(direct_port=APP_PORT + 1)

    (line,) = describe_fail_closed_ports(await harness.registry.snapshot())
    assert line.startswith("orders.shop:8080 from all callers")

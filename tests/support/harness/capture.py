"""Transparent capture in the harness. The virtual network has no kernel, so `CaptureRules` applies the rules."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.registry.capture import (
    CAPTURE_PORT,
    TABLE_PREFIX,
    ZONE_LABEL,
    CaptureCaller,
    CaptureTable,
    Endpoint,
    ServicePort,
)
from meshq.core.traffic.capture import find_policy_reason
from meshq_sidecar.capture import ebpf, rules
from tests.support.harness import App, Harness, Pod
from tests.support.harness.http import Response, fetch

CLUSTER_IP = "10.96.0.7"
FROM_OUTSIDE = "outside-"
"""Before a pod's IP, it makes a connection arrive from another host."""
ORDERS = ServicePort(
    name="orders",
    port=8080,
    service="orders_shop",
    addresses=(CLUSTER_IP,),
    selector=(("app", "orders"),),
    target_port="http",
)
WEB = CaptureCaller(service="web_shop")
PASSED_THROUGH = 203
"""The status with which `Shop.start_destination` responds. The pods respond with 200."""


class CaptureRules:
    """The kernel's rules in one pod. Only one pod can have them, because all pods share one address.

    Args:
        resolve: Returns the address to which kube-proxy leads a connection that is not captured.
    """

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, resolve: Callable[[Endpoint], Endpoint] = lambda endpoint: endpoint
    ) -> None:
        self.captured: set[Endpoint] = set()
        self.inbound: set[Endpoint] = set()
        self.has_rules = False
        self.is_bypassed = False
        destinations = deque[Endpoint]()
        loop = asyncio.get_running_loop()
        connect = loop.create_connection

        async def redirect(make_protocol: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
            is_inbound = str(host).startswith(FROM_OUTSIDE)
            if is_inbound:
                host = host.removeprefix(FROM_OUTSIDE)
            if (host, port) not in (self.inbound if is_inbound else self.captured) or self.is_bypassed:
                return await connect(make_protocol, *resolve((host, port)), **options)

            def make_redirected_protocol() -> Any:
                destinations.append((host, port))
                return make_protocol()

            return await connect(make_redirected_protocol, host if is_inbound else "127.0.0.1", CAPTURE_PORT, **options)

        monkeypatch.setattr(loop, "create_connection", redirect)
        monkeypatch.setattr(rules, "send_to_rules", self._send_to_rules)
        monkeypatch.setattr(ebpf, "send_command", lambda *_: None)
        monkeypatch.setattr(rules, "get_original_destination", lambda _: destinations.popleft())
        monkeypatch.setattr(rules, "read_original_destination", lambda _: destinations.popleft())
        monkeypatch.setattr(
            rules, "connect_directly", lambda endpoint, _, factory: connect(factory, *resolve(endpoint))
        )

    def _send_to_rules(self, command: bytes, endpoint: Endpoint) -> bool:
        if command in (rules.ADD, rules.ADD_CLOSED):
            self.captured.add(endpoint)
        elif command == rules.ADD_INBOUND:
            self.inbound.add(endpoint)
        elif command == rules.REMOVE:
            self.captured.discard(endpoint)
            self.inbound.discard(endpoint)
        return self.has_rules


class Shop(CaptureRules):
    """The namespace `shop`, whose pod `web` has capture rules. It also stands in for the controller."""

    def __init__(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(monkeypatch)
        self.harness = harness
        self.is_controller_running = True
        self._labels: dict[str, dict[str, str]] = {}
        self._unready: set[str] = set()
        self._table: CaptureTable | None = None
        self.passes_test = True
        """Whether the caller's test connections succeed."""
        self.reachable_pods: set[Endpoint] = set()
        """The addresses to which they succeed anyway."""
        monkeypatch.setattr(rules, "can_connect", self._can_connect)

    async def _can_connect(self, endpoint: Endpoint, timeout: float) -> bool:
        return self.passes_test or endpoint in self.reachable_pods

    async def start_web(self, *ports: ServicePort, **settings: str) -> Pod:
        """Start the caller."""
        self.has_rules = True
        self.web = await self.harness.start_client("web", MESHQ_NAMESPACE="shop", **settings)
        await self.set_table(*ports)
        return self.web

    async def start(
        self, version: str = "1.0.0", slot: str = "blue", *, is_ready: bool = True, zone: str = "", **settings: str
    ) -> Pod:
        """Start a pod of `orders`, whose app port is named `http`."""
        port = self.harness.network.new_port()
        labels = {"app": "orders", "slot": slot} | ({ZONE_LABEL: zone} if zone else {})
        own = {
            "MESHQ_APP_PORT": str(port),
            "MESHQ_POD_PORTS": f"http={port}",
            "MESHQ_LABELS": ",".join(f"{name}={value}" for name, value in labels.items()),
        }
        pod = self.harness.create("orders", version, app=True, MESHQ_NAMESPACE="shop", **own, **settings)
        pod.app.port = port
        pod.app.respond_with(200)
        self._labels[pod.instance] = labels
        await self.set_ready(pod, is_ready=False)
        await pod.app.start()
        await pod.start()
        await self.harness.until(pod.is_ready)
        await self.set_ready(pod, is_ready=is_ready)
        return pod

    async def set_ready(self, pod: Pod, *, is_ready: bool) -> None:
        """Set the pod's Ready condition."""
        (self._unready.discard if is_ready else self._unready.add)(pod.instance)
        await self._write_table()

    async def delete(self, pod: Pod) -> None:
        await self.set_ready(pod, is_ready=False)
        await pod.terminate()
        del self._labels[pod.instance]
        await self._write_table()

    async def start_destination(self) -> App:
        """Start what the cluster IP leads to without the mesh. Until then, it refuses connections."""
        app = App(self.harness.network, timeout=600)
        app.port = ORDERS.port
        app.respond_with(PASSED_THROUGH)
        await app.start(CLUSTER_IP)
        return app

    async def set_table(self, *ports: ServicePort, caller: CaptureCaller = WEB, cluster: str = "a") -> None:
        """Write a table with these ports, and keep their `ready` and `unready` up to date."""
        self._table = CaptureTable(ports=ports, callers=(caller,))
        await self._write_table(cluster)

    async def _write_table(self, cluster: str = "a") -> None:
        if self._table is not None and self.is_controller_running:
            name = f"{TABLE_PREFIX}{cluster}_shop"
            snapshot = await self.harness.registry.snapshot()
            ports = [
                replace(port, policy_mesh_only=find_policy_reason(snapshot, port.service)) for port in self._table.ports
            ]
            table = replace(self._table, ports=tuple(map(self._add_pods, ports)))
            await self.harness.registry.put_capture_table(name, table)
        await self.harness.sync()

    def _add_pods(self, port: ServicePort) -> ServicePort:
        selected = frozenset(instance for instance, labels in self._labels.items() if port.selects(instance, labels))
        return replace(port, ready=port.ready | (selected - self._unready), unready=selected & self._unready)

    def call(self, operation: str = "GET /", port: int = ORDERS.port, **options: Any) -> asyncio.Task[Response]:
        return self.harness.spawn(fetch(port, operation, host=CLUSTER_IP, **options))

    async def count_receivers(self, pods: Iterable[Pod], count: int = 60, **options: Any) -> list[int]:
        responses = await asyncio.gather(*[self.call(**options) for _ in range(count)])
        counts = Counter(response.headers["Meshq-Served-By"].rpartition("/")[2] for response in responses)
        return [counts[pod.instance] for pod in pods]


async def start_shop(harness: Harness, monkeypatch: pytest.MonkeyPatch, **settings: Any) -> tuple[Shop, Pod]:
    """Start one pod of `orders` with these settings, and a caller that captures its port."""
    shop = Shop(harness, monkeypatch)
    orders = await shop.start(**settings)
    await shop.start_web(ORDERS)
    return shop, orders

"""MESHQ_DNS_CAPTURE: which of the cluster's host names the sidecar treats as services of the mesh."""

import logging

import pytest

import meshq_sidecar.app
from meshq.dns.resolv import parse_resolv_conf
from meshq.settings import load_settings
from meshq_sidecar.outbound.resolver import build_zone
from tests.support.harness import Harness, Pod

SEARCH = "search shop.svc.cluster.local svc.cluster.local cluster.local\n"


async def status_for_host(pod: Pod, host: str) -> int:
    return (await pod.request("GET /", headers={"Host": host})).status


@pytest.mark.parametrize(
    ("capture", "status", "expected_capture"),
    [("0", 421, None), ("1", 200, {"namespace": "shop", "domain": "cluster.local"})],
)
async def test_kubernetes_host_names_resolve_to_mesh_services_only_with_dns_capture(
    harness: Harness, capture: str, status: int, expected_capture: object
) -> None:
    checkout = await harness.start_client("checkout", MESHQ_DNS_CAPTURE=capture)
    assert await status_for_host(checkout, "orders.shop") == 421
    (await harness.start("orders")).app.respond_with(200)

    for host in ("orders", "orders.shop", "orders.shop.svc", "orders.shop.svc.cluster.local"):
        assert await status_for_host(checkout, host) == status, host
    for host in ("orders.other", "billing.shop", "checkout.shop"):
        assert await status_for_host(checkout, host) == 421, host
    dns = (await checkout.status())["dns"]
    assert dns == {"port": checkout.dns_port, "resolvers": [], "capture": expected_capture, "error": "ok"}


async def test_kubernetes_host_name_cannot_be_resolved_before_the_first_registry_snapshot(harness: Harness) -> None:
    harness.faults.outage("registry")
    checkout = harness.create("checkout", app=False, MESHQ_DNS_CAPTURE="1", MESHQ_PASSTHROUGH="legacy")
    await checkout.start()

    assert [await status_for_host(checkout, host) for host in ("orders.shop", "legacy", "example.com")] == [
        503,
        421,
        421,
    ]


async def test_dns_capture_excludes_broker_registry_and_passthrough_hosts(harness: Harness) -> None:
    services = ("rabbit", "redis", "legacy", "orders")
    for service in services:
        (await harness.start(service)).app.respond_with(200)
    checkout = await harness.start_client(
        "checkout",
        MESHQ_DNS_CAPTURE="1",
        MESHQ_BROKER_URL="amqp://checkout:secret@rabbit-0.rabbit:5672,rabbit.shop.svc.cluster.local/x",
        MESHQ_REGISTRY_URL="redis://:secret@Redis:6379/0",
        MESHQ_PASSTHROUGH="legacy.shop:8080,example.com",
    )

    assert [await status_for_host(checkout, f"{service}.shop.svc") for service in services] == [421, 421, 421, 200]


@pytest.fixture(autouse=True)
def _private_cache(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """A sidecar with a Redis URL caches its registry snapshot on the disk."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))


@pytest.mark.parametrize(
    ("resolv_conf", "host_ports", "expected"),
    [
        (SEARCH + "nameserver 10.96.0.10\n", {"MESHQ_HOST_PORTS": "80"}, []),
        (SEARCH, {"MESHQ_HOST_PORTS": "80"}, ["no resolver"]),
        ("nameserver 10.96.0.10\n", {"MESHQ_HOST_PORTS": "80"}, ["no Kubernetes search list"]),
        (SEARCH + "nameserver 10.96.0.10\n", {}, ["MESHQ_HOST_PORTS"]),
    ],
)
async def test_incomplete_dns_capture_configuration_is_logged(
    harness: Harness, resolv_conf: str, host_ports: dict[str, str], expected: list[str]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(meshq_sidecar.app, "read_system_resolv_conf", lambda: parse_resolv_conf(resolv_conf))
        await harness.start_client("checkout", MESHQ_DNS_CAPTURE="1", **host_ports)

    warnings = [record.getMessage() for record in harness.logs if record.levelno == logging.WARNING]
    assert all(part in warning for part, warning in zip(expected, warnings, strict=True))


@pytest.mark.parametrize(
    ("settings", "port"),
    [
        ({}, 3600),
        ({"MESHQ_PORT": "4000"}, 4000),
        ({"MESHQ_HOST_PORTS": "8080,80"}, 80),
        ({"MESHQ_HOST_PORTS": "8080,8081"}, 8080),
    ],
)
def test_srv_records_prefer_port_80_then_the_first_host_port(settings: dict[str, str], port: int) -> None:
    required = {"MESHQ_SERVICE": "checkout", "MESHQ_SERVICE_VERSION": "1.0.0"}
    servers = {"MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}

    assert build_zone(load_settings(required | servers | settings), (), ipv6=False).port == port

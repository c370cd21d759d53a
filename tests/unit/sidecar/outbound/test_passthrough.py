"""Requests that leave the mesh: MESHQ_PASSTHROUGH, and captured names of services that have no instance."""

import asyncio
import errno
import socket
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from meshq.dns.server import DnsServer
from meshq_sidecar.outbound import passthrough
from tests.support.harness import App, Harness, Pod

PARTNER = "192.0.2.1"
CLUSTER_NAME = "orders.shop.svc.cluster.local"
FORBIDDEN = ["127.0.0.1", "::1", "169.254.169.254", "100.100.100.200", "::ffff:169.254.169.254"]


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Host name -> address, for the system's resolver and for the cluster's."""
    records = {"partner.example": PARTNER, CLUSTER_NAME: PARTNER}

    def getaddrinfo(host: str, port: int, *_: object) -> list[Any]:
        if host not in records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (records[host], port))]

    async def lookup(_: DnsServer, host: str) -> str | None:
        return records.get(host)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(DnsServer, "lookup", lookup)
    return records


@pytest.fixture(autouse=True)
def own_addresses(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The addresses that the sidecar can bind, which is how it recognises those of its own pod."""
    addresses: set[str] = set()

    class Socket(socket.socket):
        def __init__(self, *_: object) -> None:
            super().__init__()

        def bind(self, address: Any) -> None:
            if address[0] not in addresses:
                raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    monkeypatch.setattr(passthrough, "socket", SimpleNamespace(**vars(socket) | {"socket": Socket}))
    return addresses


async def start_server(harness: Harness, address: str = PARTNER) -> App:
    """Start an HTTP server without a sidecar."""
    server = App(harness.network, 600)
    server.respond_with(200, b"outside")
    await server.start(address)
    return server


def proxy(pod: Pod, host: str, method: str = "GET", headers: Mapping[str, str] = {}, **options: Any) -> Any:
    return pod.request(f"{method} http://{host}/a?b", headers={"Host": host, **headers}, **options)


# --- MESHQ_PASSTHROUGH ------------------------------------------------------------------------------------------------


async def test_passthrough_host_is_proxied_without_mesh_headers(harness: Harness) -> None:
    server = await start_server(harness)
    server.respond_with(201, b"made", headers={"A": "b", "Meshq-Error": "forged"})
    token = "s3cret-s3cret-s3cret"
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example", MESHQ_API_TOKEN=token)
    host, headers = f"partner.example:{server.port}", {"X": "1", "Meshq-Token": token, "Proxy-Authorization": "Basic x"}

    response = await proxy(checkout, host, "POST", headers, body=b"body")

    assert (response.status, response.body, response.headers["A"], response.error) == (201, b"made", "b", None)
    (request,) = server.requests
    assert (request.method, request.target, request.body) == ("POST", "/a?b", b"body")
    assert dict(request.headers) == {"host": host, "x": "1", "content-length": "4"}
    assert (await proxy(checkout, host, "HEAD", headers)).headers["Content-Length"] == "4"


async def test_only_hosts_and_ports_in_the_passthrough_list_are_proxied(harness: Harness, dns: dict[str, str]) -> None:
    listed, other = await start_server(harness), await start_server(harness)
    dns |= {"sub.partner.example": PARTNER, "evil.example": PARTNER}
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH=f"partner.example:{listed.port}")

    for host in (f"partner.example:{other.port}", *(f"{name}:{listed.port}" for name in (PARTNER, *list(dns)[2:]))):
        assert (await proxy(checkout, host)).error == "misdirected", host
    not_a_proxy_request = checkout.request("GET /", headers={"Host": f"partner.example:{listed.port}"})
    assert (await not_a_proxy_request).error == "misdirected"
    assert (await proxy(checkout, f"partner.example:{listed.port}")).status == 200

    assert (len(listed.requests), len(other.requests)) == (1, 0)


@pytest.mark.parametrize("address", [*FORBIDDEN, "10.0.0.7"])
async def test_passthrough_host_is_rejected_if_it_resolves_to_this_pod_or_a_metadata_service(
    harness: Harness, dns: dict[str, str], own_addresses: set[str], address: str
) -> None:
    own_addresses.add("10.0.0.7")
    dns["partner.example"] = address
    server = await start_server(harness, address)
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")

    response = await proxy(checkout, f"partner.example:{server.port}")

    assert (response.status, response.error, server.requests) == (421, "misdirected", [])


async def test_passthrough_host_is_rejected_if_its_address_cannot_be_checked(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_socket(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    server = await start_server(harness)
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")
    monkeypatch.setattr("meshq_sidecar.outbound.passthrough.socket.socket", no_socket)

    response = await proxy(checkout, f"partner.example:{server.port}")

    assert (response.error, server.requests) == ("bad-gateway", [])


async def test_unknown_or_unreachable_host_gets_502(harness: Harness) -> None:
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example,unknown.example")

    for host in ("partner.example", "unknown.example"):
        assert (await proxy(checkout, host)).error == "bad-gateway", host


async def test_bodies_larger_than_max_body_are_streamed(harness: Harness) -> None:
    server, body = await start_server(harness), bytes(range(256)) * 1000
    server.respond_with(200, body)
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example", MESHQ_MAX_BODY="2KiB")

    assert (await proxy(checkout, f"partner.example:{server.port}", "POST", body=body)).body == body
    assert server.requests[0].body == body


async def test_websocket_is_tunnelled_and_outlasts_the_eviction_of_clients(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passthrough, "MAX_CLIENTS", 1)
    server, other = await start_server(harness), await start_server(harness)
    server.handler = None
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")
    host, upgrade = b"partner.example:%d" % server.port, b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", checkout.port)
    writer.write(b"GET http://%b/ HTTP/1.1\r\nHost: %b\r\n%b" % (host, host, upgrade))
    request = await server.next_request()
    request.transport.write(b"HTTP/1.1 101 Switching Protocols\r\n" + upgrade)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")

    assert (await proxy(checkout, f"partner.example:{other.port}")).status == 200
    request.transport.write(b"frame")

    assert await reader.readexactly(5) == b"frame"
    writer.transport.abort()
    await harness.until(lambda: request.disconnected)


async def test_proxied_request_ends_when_the_client_disconnects_or_after_60_s(harness: Harness) -> None:
    server = await start_server(harness)
    server.handler = None
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")
    abandoned = proxy(checkout, f"partner.example:{server.port}")
    request = await server.next_request()
    abandoned.cancel()
    await asyncio.sleep(1)
    assert request.disconnected

    started_at = harness.now
    response = await proxy(checkout, f"partner.example:{server.port}")

    assert (response.error, harness.now - started_at) == ("deadline", pytest.approx(60, abs=1))


# --- a captured service without instances -----------------------------------------------------------------------------


async def start_caller_of_stopped_service(harness: Harness, port: int) -> Pod:
    await (await harness.start("orders")).terminate()
    return await harness.start_client("checkout", MESHQ_DNS_CAPTURE="1", MESHQ_HOST_PORTS=str(port))


def call_by_name(pod: Pod, port: int, name: str = "orders.shop", timeout: str = "1s") -> Any:
    return pod.request("GET /a?b", port=port, headers={"Host": f"{name}:{port}", "Meshq-Timeout": timeout})


async def test_service_without_mesh_instances_is_reached_through_its_kubernetes_service(harness: Harness) -> None:
    server = await start_server(harness)
    checkout = await start_caller_of_stopped_service(harness, server.port)

    assert (await call_by_name(checkout, server.port)).body == b"outside"
    assert (await call_by_name(checkout, server.port, "orders.mesh")).error == "deadline"

    assert [request.target for request in server.requests] == ["/a?b"]


async def test_service_with_an_instance_is_reached_through_the_mesh(harness: Harness) -> None:
    server = await start_server(harness)
    checkout = await start_caller_of_stopped_service(harness, server.port)
    (await harness.start("orders")).app.respond_with(200, b"mesh")

    assert (await call_by_name(checkout, server.port)).body == b"mesh"


@pytest.mark.parametrize(("allowed", "status"), [("checkout", 200), ("billing", 403)])
async def test_allow_list_cannot_be_bypassed_by_falling_back_to_the_kubernetes_service(
    harness: Harness, allowed: str, status: int
) -> None:
    server = await start_server(harness)
    checkout = await start_caller_of_stopped_service(harness, server.port)
    await harness.set_route("orders", allow=[allowed])

    assert (await call_by_name(checkout, server.port)).status == status


@pytest.mark.parametrize("address", [None, "192.0.2.99", "169.254.169.254", "10.0.0.7"])
async def test_call_is_queued_if_the_kubernetes_service_has_no_reachable_address(
    harness: Harness, dns: dict[str, str], own_addresses: set[str], address: str | None
) -> None:
    own_addresses.add("10.0.0.7")
    dns.clear()
    dns.update({CLUSTER_NAME: address} if address else {})
    server = await start_server(harness, address if address in ("169.254.169.254", "10.0.0.7") else PARTNER)
    checkout = await start_caller_of_stopped_service(harness, server.port)

    call = call_by_name(checkout, server.port, timeout="10s")
    assert await harness.depth("meshq.orders.v1.call") == (1, 0)
    orders = await harness.start("orders")
    (await orders.app.next_request()).respond(200, b"mesh")

    assert (await call).body == b"mesh"


async def test_reachability_of_a_kubernetes_service_is_cached_for_5_s(harness: Harness) -> None:
    server = App(harness.network, 600)
    server.respond_with(200, headers={"Connection": "close"})
    checkout = await start_caller_of_stopped_service(harness, server.port)
    assert (await call_by_name(checkout, server.port, timeout="4s")).error == "deadline"
    await server.start(PARTNER)

    assert (await call_by_name(checkout, server.port, timeout="1100ms")).error == "deadline"
    assert (await call_by_name(checkout, server.port)).status == 200
    server.stop()
    assert (await call_by_name(checkout, server.port)).error == "deadline"  # queued, although the cached probe was good
    assert (await call_by_name(checkout, server.port, timeout="soon")).error == "bad-header"

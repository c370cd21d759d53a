"""Requests that leave the mesh (MESHQ_PASSTHROUGH)."""

import asyncio
import errno
import socket
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from meshq_sidecar.outbound import external_hosts
from tests.support.harness import App, Harness, Pod

PARTNER = "192.0.2.1"
FORBIDDEN = ["127.0.0.1", "::1", "169.254.169.254", "100.100.100.200", "::ffff:169.254.169.254"]


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Host name -> address."""
    records = {"partner.example": PARTNER}

    def getaddrinfo(host: str, port: int, *_: object) -> list[Any]:
        if host not in records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (records[host], port))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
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

    monkeypatch.setattr(external_hosts, "socket", SimpleNamespace(**vars(socket) | {"socket": Socket}))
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


async def test_external_host_is_proxied_without_mesh_headers(harness: Harness) -> None:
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


async def test_only_listed_external_hosts_and_ports_are_proxied(harness: Harness, dns: dict[str, str]) -> None:
    listed, other = await start_server(harness), await start_server(harness)
    dns |= {"sub.partner.example": PARTNER, "evil.example": PARTNER}
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH=f"partner.example:{listed.port}")

    for host in (f"partner.example:{other.port}", *(f"{name}:{listed.port}" for name in (PARTNER, *list(dns)[1:]))):
        assert (await proxy(checkout, host)).error == "misdirected", host
    not_a_proxy_request = checkout.request("GET /", headers={"Host": f"partner.example:{listed.port}"})
    assert (await not_a_proxy_request).error == "misdirected"
    assert (await proxy(checkout, f"partner.example:{listed.port}")).status == 200

    assert (len(listed.requests), len(other.requests)) == (1, 0)


@pytest.mark.parametrize("address", [*FORBIDDEN, "10.0.0.7"])
async def test_external_host_is_rejected_if_it_resolves_to_this_pod_or_a_metadata_service(
    harness: Harness, dns: dict[str, str], own_addresses: set[str], address: str
) -> None:
    own_addresses.add("10.0.0.7")
    dns["partner.example"] = address
    server = await start_server(harness, address)
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")

    response = await proxy(checkout, f"partner.example:{server.port}")

    assert (response.status, response.error, server.requests) == (421, "misdirected", [])


async def test_external_host_is_rejected_if_its_address_cannot_be_checked(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_socket(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    server = await start_server(harness)
    checkout = await harness.start_client("checkout", MESHQ_PASSTHROUGH="partner.example")
    monkeypatch.setattr("meshq_sidecar.outbound.external_hosts.socket.socket", no_socket)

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
    monkeypatch.setattr(external_hosts, "MAX_CLIENTS", 1)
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

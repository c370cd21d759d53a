"""Where a request that leaves the mesh never goes, whatever name led there."""

import asyncio
import errno
import socket

import pytest

from meshq.adapters.http.client import Client
from meshq.core.addresses import is_forbidden
from meshq.core.errors import Problem
from meshq_sidecar.outbound import passthrough
from tests.support.fakes.exchange import OneExchange

HERE = ["127.0.0.1", "127.1.2.3", "::1", "::ffff:127.0.0.1", "::127.0.0.1", "0.0.0.0", "::", "169.254.169.254", "169.254.170.2"]  # fmt: skip
LINK = ["fe80::1", "fe80::1%eth0", "224.0.0.1", "ff02::1", "255.255.255.255"]
CLOUDS = ["100.100.100.200", "168.63.129.16", "fd00:ec2::254", "fd20:ce::254"]
TRANSLATED = ["::ffff:169.254.169.254", "64:ff9b::a9fe:a9fe", "64:ff9b:1::a9fe:a9fe", "2002:a9fe:a9fe::1", "64:ff9b::a83f:8110"]  # fmt: skip


@pytest.mark.parametrize("address", HERE + LINK + CLOUDS + TRANSLATED)
def test_never(address: str) -> None:
    assert is_forbidden(address)


@pytest.mark.parametrize(
    "address", ["10.1.2.3", "192.168.1.1", "8.8.8.8", "fd00::1", "2001:db8::1", "64:ff9b::808:808"]
)
def test_what_a_partner_may_have(address: str) -> None:
    assert not is_forbidden(address)


def test_nor_to_an_address_of_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """At a pod's own one its sidecar's admin port listens, and its app."""
    monkeypatch.setattr(passthrough, "is_forbidden", lambda _: False)  # the only address that there is everywhere
    assert isinstance(asyncio.run(passthrough._resolve("127.0.0.1", 80)), Problem)
    assert asyncio.run(passthrough._resolve("192.0.2.1", 80)) == "192.0.2.1"


def test_a_host_is_refused_if_there_is_no_socket_to_check_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_socket(*_: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    async def resolve() -> str | Problem:
        with monkeypatch.context() as patched:
            patched.setattr(socket, "socket", no_socket)
            return await passthrough._resolve("192.0.2.1", 80)

    found = asyncio.run(resolve())
    assert isinstance(found, Problem)
    assert "Address family not supported" in found.detail


def test_a_host_of_the_cluster_answers_or_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A service whose sidecar was taken out, and one that sleeps."""
    monkeypatch.setattr(passthrough, "is_forbidden", lambda _: False)
    monkeypatch.setattr(passthrough, "_is_ours", lambda _: False)

    async def story() -> None:
        refused = asyncio.Event()

        async def lookup(host: str) -> str | None:
            return {"left": "127.0.0.1"}.get(host)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if b"Host: left" in await reader.read(1000):  # else it only looks whether somebody is there
                writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
            writer.close()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        passing = passthrough.PassThrough(lambda ip, at: Client(ip, at, max_response=1000), lookup)
        left = OneExchange("GET", "/", [(b"Host", b"left")])
        passing.offer(left, "left", port, b"/", refused.set)
        assert (await left.answer()).status == 204
        assert not refused.is_set()
        server.close()
        await server.wait_closed()
        await passing.close()
        passing = passthrough.PassThrough(lambda ip, at: Client(ip, at, max_response=1000), lookup)
        for host in ("left", "unknown"):
            refused.clear()
            passing.offer(left, host, port, b"/", refused.set)
            await refused.wait()
        await passing.close()

    asyncio.run(story())

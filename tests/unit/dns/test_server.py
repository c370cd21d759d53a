"""Tests of the mesh DNS server over real sockets, with dnspython as the client."""

import asyncio
import socket
from typing import Any

import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import pytest

from meshq.core.registry.instances import EMPTY_SNAPSHOT, InstanceState
from meshq.dns import responder
from meshq.dns import server as dns_server
from meshq.dns.resolv import Zone
from meshq.dns.server import DnsServer, read_nameservers
from meshq.runtime.clock import SystemClock
from tests.support.dns_servers import (
    LOOPBACK,
    ZONE,
    eventually,
    fake_resolver,
    make_instance,
    make_snapshot,
    rcode,
    record_texts,
    running_dns_server,
    unreachable_resolver,
)

SNAPSHOT = make_snapshot(
    make_instance("orders", "orders-a", "2.3.1", http="10.0.0.7:8080"),
    make_instance("orders", "orders-b", "1.4.0", InstanceState.PAUSED, address="[fd00::7]:3600"),
)
LARGE_SNAPSHOT = make_snapshot(
    *(make_instance("crowd", f"crowd-{n:04}", http=f"10.0.{n // 200}.{n % 200}:80") for n in range(500))
)


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("orders.mesh", "A", ["127.0.0.1"]),
        ("v1.orders.mesh", "A", ["127.0.0.1"]),
        ("orders-b.orders.mesh", "AAAA", ["fd00::7"]),
        ("_http._tcp.orders.mesh", "SRV", ["0 0 3600 orders.mesh."]),
        ("_http._tcp.orders.mesh", "PTR", ["orders-a._http._tcp.orders.mesh."]),
        ("orders-a.orders.mesh", "TXT", ['"instance=orders-a" "version=2.3.1" "state=ready"']),
        ("7.0.0.10.in-addr.arpa", "PTR", ["orders-a.orders.mesh."]),
        ("orders.mesh", "ANY", ['"RFC8482" ""']),
        ("mesh", "SOA", ["mesh. hostmaster.mesh. 7 3600 600 86400 1"]),
    ],
)
async def test_mesh_records_are_served_over_udp_and_tcp(name: str, kind: str, expected: list[str], tcp: bool) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        response = await harness.query(name, kind, tcp=tcp)
        assert (rcode(response), record_texts(response)) == ("NOERROR", expected)
        assert response.flags & dns.flags.AA
        assert response.flags & dns.flags.RA
        assert response.flags & dns.flags.RD
        again = await harness.query(name, kind, tcp=tcp)
        assert record_texts(again) == expected


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [("orders.mesh", "AAAA", "NOERROR"), ("orders.mesh", "MX", "NOERROR"), ("unknown.mesh", "A", "NXDOMAIN")],
)
async def test_negative_response_includes_soa(name: str, kind: str, code: str) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        response = await harness.query(name, kind)
        assert (rcode(response), response.answer) == (code, [])
        (soa,) = response.authority
        assert (soa.name.to_text(), soa.ttl, soa[0].minimum) == ("mesh.", 1, 1)


async def test_aaaa_query_returns_loopback_when_ipv6_is_enabled() -> None:
    async with running_dns_server(SNAPSHOT, zone=Zone("mesh", 80, has_ipv6=True)) as harness:
        assert record_texts(await harness.query("orders.mesh", "AAAA")) == ["::1"]


async def test_response_preserves_case_of_query_name() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        for name in ("oRdErS.MeSh", "ORDERS.mesh", "_Http._TCP.Orders.Mesh"):
            response = await harness.query(name, "SRV" if name.startswith("_") else "A")
            assert response.question[0].name.to_text() == f"{name}."
            assert response.answer[0].name.to_text() == f"{name}."


async def test_responses_reflect_latest_snapshot() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        harness.snapshot = EMPTY_SNAPSHOT
        assert rcode(await harness.query("orders.mesh")) == "SERVFAIL"
        harness.snapshot = SNAPSHOT
        assert record_texts(await harness.query("orders.mesh")) == ["127.0.0.1"]
        harness.snapshot = make_snapshot(billing=(1,))
        assert rcode(await harness.query("orders.mesh")) == "NXDOMAIN"
        assert (
            harness.server.counts["not-ready"]
            == harness.server.counts["mesh"]
            == harness.server.counts["nxdomain"]
            == 1
        )


# --- invalid queries --------------------------------------------------------------------------------------------------


async def test_query_for_class_other_than_in_gets_refused() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        response = await harness.send(dns.message.make_query("version.bind", "TXT", "CH"))
        assert rcode(response) == "REFUSED"
        assert rcode(await harness.send(dns.message.make_query("orders.mesh", "A", "ANY"))) == "REFUSED"


@pytest.mark.parametrize("kind", ["AXFR", "IXFR", "TSIG", "MAILB"])
async def test_zone_transfer_and_other_meta_queries_get_refused(kind: str) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        query = dns.message.make_query("mesh", "A").to_wire()
        packet = query[:-4] + int(dns.rdatatype.from_text(kind)).to_bytes(2, "big") + query[-2:]
        assert (await harness.send_raw(packet))[3] & 0xF == dns.rcode.REFUSED


async def test_non_query_opcode_gets_notimp() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        query = dns.message.make_query("orders.mesh", "A")
        for opcode in (dns.opcode.STATUS, dns.opcode.NOTIFY, dns.opcode.UPDATE):
            query.set_opcode(opcode)
            response = await harness.send_raw(query.to_wire())
            assert response[:2] == query.id.to_bytes(2, "big")
            assert (response[2] >> 3 & 0xF, response[3] & 0xF, len(response)) == (opcode, dns.rcode.NOTIMP, 12)


VALID_QUERY = dns.message.make_query("orders.mesh", "A", id=4711).to_wire()


@pytest.mark.parametrize(
    "packet",
    [
        VALID_QUERY[:4] + b"\0\2" + VALID_QUERY[6:] + VALID_QUERY[12:],  # two questions
        VALID_QUERY[:4] + b"\0\0" + VALID_QUERY[6:12],  # no question
        VALID_QUERY[:-1],
        VALID_QUERY + b"x",
        VALID_QUERY[:12] + b"\xc0\x0c" + VALID_QUERY[-4:],
        VALID_QUERY[:-4] + b"\0\x29\0\1",  # a question of type OPT
        VALID_QUERY + bytes(5000),
        VALID_QUERY[:12],
    ],
)
async def test_malformed_query_gets_formerr(packet: bytes) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        response = await harness.send_raw(packet)
        assert (response[:2], response[3] & 0xF, len(response)) == (VALID_QUERY[:2], dns.rcode.FORMERR, 12)


@pytest.mark.parametrize(
    "packet", [b"", b"\0" * 11, dns.message.make_response(dns.message.from_wire(VALID_QUERY)).to_wire()]
)
async def test_incoming_packet_is_dropped_if_too_short_or_not_a_query(packet: bytes) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect((LOOPBACK, harness.port))
            client.send(packet)
            client.send(VALID_QUERY)  # answered after it, in order
            response = await asyncio.get_running_loop().sock_recv(client, 4096)
            assert dns.message.from_wire(response).rcode() == dns.rcode.NOERROR
            with pytest.raises(BlockingIOError):
                client.recv(4096)
        assert harness.server.counts["dropped"] == 1


# --- EDNS and message size --------------------------------------------------------------------------------------------


async def test_response_uses_edns_only_if_query_does() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        without = await harness.query("orders.mesh")
        assert without.edns == -1
        with_it = await harness.query("orders.mesh", use_edns=0, payload=1400)
        assert (with_it.edns, with_it.payload, with_it.ednsflags) == (0, responder.MAX_UDP_BYTES, 0)
        secure = await harness.query("orders.mesh", want_dnssec=True)
        assert secure.ednsflags & dns.flags.DO
        assert [int(rrset.rdtype) for rrset in secure.answer] == [1]


async def test_unsupported_edns_version_gets_badvers() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        response = await harness.query("orders.mesh", use_edns=1)
        assert (response.rcode(), response.edns) == (dns.rcode.BADVERS, 0)
        assert not response.answer


@pytest.mark.slow
@pytest.mark.parametrize(("payload", "max_bytes"), [(None, 512), (0, 512), (100, 512), (1232, 1232), (65535, 4096)])
async def test_large_response_is_truncated_over_udp_but_complete_over_tcp(payload: int | None, max_bytes: int) -> None:
    async with running_dns_server(LARGE_SNAPSHOT) as harness:
        edns = {} if payload is None else {"use_edns": 0, "payload": payload}
        response = await harness.query("crowd.mesh", "TXT", **edns)
        assert response.flags & dns.flags.TC
        assert not response.answer
        assert len(response.to_wire()) <= max_bytes
        whole = await harness.query("crowd.mesh", "TXT", tcp=True, **edns)
        assert not whole.flags & dns.flags.TC
        assert len(record_texts(whole)) == 200
        for kind in ("PTR", "TXT"):
            assert len(record_texts(await harness.query("_http._tcp.crowd.mesh", kind, tcp=True))) == 200


async def test_oversized_response_drops_additional_section_before_it_is_truncated() -> None:
    endpoints = {f"port_{n}": f"10.0.1.{n}:80" for n in range(40)}
    snapshot = make_snapshot(make_instance("orders", "orders-a", http="10.0.0.7:80", **endpoints))

    async with running_dns_server(snapshot) as harness:
        full = await harness.query("_http._tcp.orders-a.orders.mesh", "SRV", use_edns=0, payload=4096)
        assert [len(rrset) for rrset in full.additional] == [41]
        short = await harness.query("_http._tcp.orders-a.orders.mesh", "SRV")
        assert record_texts(short) == record_texts(full)
        assert not short.additional
        assert not short.flags & dns.flags.TC


async def test_queries_with_different_edns_cookies_share_cache_entry() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        for number in range(5):
            cookie = dns.edns.GenericOption(10, number.to_bytes(8, "big"))
            response = await harness.query("orders.mesh", use_edns=0, options=[cookie])
            assert (record_texts(response), response.options) == (["127.0.0.1"], ())
        assert len(harness.server.responder._cache) == 1
        assert harness.server.counts["mesh"] == 5


async def test_response_cache_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responder, "MAX_CACHE_ENTRIES", 10)

    async with running_dns_server(SNAPSHOT) as harness:
        for number in range(35):
            assert rcode(await harness.query(f"x{number}.mesh")) == "NXDOMAIN"
        assert len(harness.server.responder._cache) <= 10
        assert record_texts(await harness.query("orders.mesh")) == ["127.0.0.1"]


# --- TCP ------------------------------------------------------------------------------------------------------------------------


def framed(*packets: bytes) -> bytes:
    return b"".join(len(packet).to_bytes(2, "big") + packet for packet in packets)


async def read_response_id(reader: asyncio.StreamReader) -> int:
    """Return the next response's ID. Fully parsing thousands of responses would exceed the server's idle timeout."""
    packet = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
    return int.from_bytes(packet[:2], "big")


def build_query(query_id: int, name: str = "orders.mesh", kind: str = "A") -> bytes:
    return dns.message.make_query(name, kind, id=query_id).to_wire()


async def test_one_tcp_connection_serves_many_queries() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        reader, writer = await asyncio.open_connection(LOOPBACK, harness.port)
        stream = framed(*(build_query(query_id) for query_id in range(3000)))
        writer.write(stream)
        assert [await read_response_id(reader) for _ in range(3000)] == list(range(3000))
        for byte in framed(build_query(1), build_query(2)):
            writer.write(bytes([byte]))
            await writer.drain()
        assert [await read_response_id(reader) for _ in range(2)] == [1, 2]
        writer.close()


async def test_write_buffer_is_bounded_when_tcp_client_does_not_read() -> None:
    async with running_dns_server(LARGE_SNAPSHOT) as harness:
        reader, writer = await asyncio.open_connection(LOOPBACK, harness.port, limit=1)
        questions = framed(*(build_query(query_id, "crowd.mesh", "TXT") for query_id in range(600)))
        writer.write(questions)
        full = 64 * 1024  # asyncio's default high-water mark
        (size,) = await eventually(
            lambda: [size for s in harness.server._tcp_writers if (size := s.transport.get_write_buffer_size()) > full]
        )
        assert size < 200_000
        assert [await read_response_id(reader) for _ in range(600)] == list(range(600))
        writer.close()


@pytest.mark.parametrize("bytes_", [b"\0\0", b"\xff\xff" + bytes(100), b"\0\3abc"])
async def test_tcp_connection_is_closed_on_invalid_length_prefix_but_not_on_short_message(bytes_: bytes) -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        reader, writer = await asyncio.open_connection(LOOPBACK, harness.port)
        writer.write(bytes_ + (framed(build_query(5)) if bytes_ == b"\0\3abc" else b""))
        if bytes_ == b"\0\3abc":
            assert await read_response_id(reader) == 5
        else:
            with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
                await reader.readexactly(1)
        writer.close()


async def test_idle_tcp_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_server, "TCP_IDLE_TIMEOUT_SECONDS", 0.1)

    async with running_dns_server(SNAPSHOT) as harness:
        reader, writer = await asyncio.open_connection(LOOPBACK, harness.port)
        writer.write(framed(build_query(1)) + b"\0")
        assert await read_response_id(reader) == 1
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await reader.readexactly(1)
        writer.close()
        await eventually(lambda: not harness.server._tcp_writers)


async def test_tcp_connections_over_limit_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.dns.server.MAX_TCP_CONNECTIONS", 2)

    async with running_dns_server(SNAPSHOT) as harness:
        connections = [await asyncio.open_connection(LOOPBACK, harness.port) for _ in range(2)]
        for reader, writer in connections:
            writer.write(framed(build_query(1)))
            assert await read_response_id(reader) == 1
        reader, extra = await asyncio.open_connection(LOOPBACK, harness.port)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await reader.readexactly(1)
        for writer in (extra, *(writer for _, writer in connections)):
            writer.close()


# --- ports ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_listen_fails_if_tcp_or_udp_port_is_in_use(kind: socket.SocketKind) -> None:
    async with running_dns_server(SNAPSHOT):
        with socket.socket(socket.AF_INET, kind) as taken:
            taken.bind((LOOPBACK, 0))
            if kind is socket.SOCK_STREAM:
                taken.listen()
            other = DnsServer(ZONE, lambda: SNAPSHOT, (), SystemClock())
            with pytest.raises(OSError, match="in use"):
                await other.listen(LOOPBACK, taken.getsockname()[1])
            await other.close()


def test_missing_resolv_conf_yields_no_servers(tmp_path: Any) -> None:
    assert read_nameservers(tmp_path / "none") == ()


# --- forwarding -------------------------------------------------------------------------------------------------------


async def test_query_for_external_name_gets_refused_if_no_upstream_server_is_configured() -> None:
    async with running_dns_server(SNAPSHOT) as harness:
        assert rcode(await harness.query("example.com")) == "REFUSED"


async def test_mesh_names_are_never_forwarded() -> None:
    async with fake_resolver() as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        for name in ("orders.mesh", "unknown.mesh", "localhost", "a.localhost", "1.0.0.127.in-addr.arpa"):
            await harness.query(name)
            await harness.query(name, "PTR" if name.endswith("arpa") else "TXT")
        assert upstream.names == ["1.0.0.127.in-addr.arpa."]  # only the non-PTR query for this name is forwarded


async def test_close_disconnects_tcp_clients() -> None:
    with unreachable_resolver() as server:
        async with running_dns_server(SNAPSHOT, server) as harness:
            reader, writer = await asyncio.open_connection(LOOPBACK, harness.port)
            writer.write(framed(build_query(1)))
            assert await read_response_id(reader) == 1
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await reader.readexactly(1)
        writer.close()

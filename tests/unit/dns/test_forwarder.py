"""Tests of DNS forwarding to resolvers that are slow, silent, unreachable, spoofed or truncating."""

import asyncio
from collections.abc import Callable
from functools import partial

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest

from meshq.dns import forwarder
from tests.support.dns_servers import (
    LOOPBACK,
    WAIT_TIMEOUT_SECONDS,
    RunningDnsServer,
    eventually,
    fake_resolver,
    make_snapshot,
    rcode,
    record_texts,
    respond_with_a_records,
    running_dns_server,
    silent_resolver,
    unreachable_resolver,
)

SNAPSHOT = make_snapshot(orders=(1,))


def respond_with_rcode(
    code: dns.rcode.Rcode, *, edns: bool = True
) -> Callable[[dns.message.Message, bool], list[bytes]]:
    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        response = dns.message.make_response(query)
        response.set_rcode(code)
        if not edns:
            response.use_edns(False)
        return [response.to_wire()]

    return respond


def respond_nxdomain(query: dns.message.Message, tcp: bool, ttl: int = 300) -> list[bytes]:
    response = dns.message.make_response(query)
    response.set_rcode(dns.rcode.NXDOMAIN)
    response.authority.append(dns.rrset.from_text("example.", ttl, "IN", "SOA", "ns.example. a.example. 1 2 3 4 120"))
    return [response.to_wire()]


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("edns", [{}, {"use_edns": 0, "payload": 1400}, {"want_dnssec": True}])
async def test_upstream_response_is_forwarded_and_cached(tcp: bool, edns: dict[str, object]) -> None:
    async with fake_resolver() as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        response = await harness.query("WWW.example.COM", tcp=tcp, **edns)
        assert record_texts(response) == ["192.0.2.7"]
        assert response.question[0].name.to_text() == "WWW.example.COM."
        assert (response.edns == 0) is bool(edns)
        ((upstream_query, over_tcp),) = upstream.queries
        assert (upstream_query.edns, upstream_query.payload, over_tcp) == (0, 1232, False)
        assert bool(upstream_query.ednsflags & dns.flags.DO) is ("want_dnssec" in edns)
        again = await harness.query("www.example.com", tcp=tcp, **edns)
        assert record_texts(again) == ["192.0.2.7"]
        assert again.answer[0].name.to_text() == "www.example.com."
        assert len(upstream.queries) == 1
        assert (harness.server.counts["forwarded"], harness.server.counts["cached"]) == (1, 1)


async def test_upstream_queries_use_random_ids() -> None:
    async with fake_resolver() as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        for number in range(20):
            await harness.query(f"h{number}.example", id=7)
        ids = {message.id for message, _ in upstream.queries}
        assert len(ids) > 10


async def test_nxdomain_response_is_cached() -> None:
    async with (
        fake_resolver(respond_nxdomain) as (upstream, server),
        running_dns_server(SNAPSHOT, server) as harness,
    ):
        for _ in range(2):
            response = await harness.query("nothing.example")
            assert rcode(response) == "NXDOMAIN"
            assert response.authority[0].ttl == 300
        assert len(upstream.queries) == 1


async def test_upstream_is_queried_again_if_its_response_had_zero_ttl() -> None:
    async with (
        fake_resolver(partial(respond_with_a_records, ttl=0)) as (upstream, server),
        running_dns_server(SNAPSHOT, server) as harness,
    ):
        for _ in range(2):
            assert record_texts(await harness.query("www.example")) == ["192.0.2.7"]
        assert len(upstream.queries) == 2


@pytest.mark.parametrize("flags", [dns.flags.CD | dns.flags.RD, dns.flags.AD | dns.flags.RD, 0])
async def test_client_query_flags_are_forwarded_upstream(flags: int) -> None:
    async with fake_resolver() as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        await harness.query("www.example")
        response = await harness.query("www.example", flags=flags)
        assert upstream.queries[-1][0].flags == flags
        assert len(upstream.queries) == 2  # a different query from the first
        copied = dns.flags.RD | dns.flags.CD
        assert response.flags & copied == flags & copied


async def test_truncated_upstream_response_is_retried_over_tcp() -> None:
    many = tuple(f"192.0.2.{n}" for n in range(200))

    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        if tcp:
            return respond_with_a_records(query, tcp, texts=many)
        response = dns.message.make_response(query)
        response.flags |= dns.flags.TC
        return [response.to_wire()]

    async with fake_resolver(respond) as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        short = await harness.query("www.example")
        assert short.flags & dns.flags.TC
        assert not short.answer
        assert len(record_texts(await harness.query("www.example", tcp=True))) == 200
        assert len(record_texts(await harness.query("www.example", use_edns=0, payload=4096))) == 200
        assert [tcp for _, tcp in upstream.queries] == [False, True]


@pytest.mark.parametrize("payload", [b"", b"\0\0", bytes(600)])
async def test_invalid_tcp_response_fails_over_to_next_server(payload: bytes) -> None:
    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        response = dns.message.make_response(query)
        response.flags |= dns.flags.TC
        return [payload] if tcp else [response.to_wire()]

    async with (
        fake_resolver(respond) as (_, invalid_server),
        fake_resolver() as (_, server),
        running_dns_server(SNAPSHOT, invalid_server, server) as harness,
    ):
        assert record_texts(await harness.query("www.example")) == ["192.0.2.7"]


def _respond_with_forgery(query: dns.message.Message, tcp: bool, mutation: str) -> list[bytes]:
    """Return a response forged as `mutation` specifies, followed by the genuine one."""
    forgery = dns.message.make_query("www.example", "A", id=query.id)
    if mutation == "id":
        forgery.id ^= 1
    elif mutation == "name":
        forgery = dns.message.make_query("wwx.example", "A", id=query.id)
    elif mutation == "type":
        forgery = dns.message.make_query("www.example", "AAAA", id=query.id)
    (packet,) = respond_with_a_records(forgery, tcp, texts=("203.0.113.66",))
    if mutation == "query":
        packet = packet[:2] + bytes([packet[2] & 0x7F]) + packet[3:]
    elif mutation == "cut":
        packet = packet[:-3]
    elif mutation == "nothing":
        packet = b""
    return [packet, *respond_with_a_records(query, tcp)]


@pytest.mark.parametrize("mutation", ["id", "name", "type", "query", "cut", "nothing"])
async def test_mismatched_upstream_response_is_ignored(mutation: str) -> None:
    async with (
        fake_resolver(partial(_respond_with_forgery, mutation=mutation)) as (_, server),
        running_dns_server(SNAPSHOT, server) as harness,
    ):
        assert record_texts(await harness.query("www.example")) == ["192.0.2.7"]


@pytest.mark.parametrize("code", [dns.rcode.SERVFAIL, dns.rcode.REFUSED, dns.rcode.FORMERR, dns.rcode.NOTIMP])
async def test_error_rcode_fails_over_to_next_server(code: dns.rcode.Rcode) -> None:
    async with (
        fake_resolver(respond_with_rcode(code)) as (first, one),
        fake_resolver() as (_, two),
        running_dns_server(SNAPSHOT, one, two) as harness,
    ):
        for name in ("a.example", "b.example"):
            assert record_texts(await harness.query(name)) == ["192.0.2.7"]
        assert len(first.queries) == 1  # the other resolver is now tried first


async def test_query_is_retried_without_edns_after_formerr() -> None:
    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        if query.edns >= 0:
            return respond_with_rcode(dns.rcode.FORMERR, edns=False)(query, tcp)
        return respond_with_a_records(query, tcp)

    async with fake_resolver(respond) as (_, server), running_dns_server(SNAPSHOT, server) as harness:
        response = await harness.query("www.example", use_edns=0)
        assert (record_texts(response), response.edns) == (["192.0.2.7"], 0)


async def test_unreachable_and_silent_servers_are_skipped() -> None:
    with unreachable_resolver() as unreachable, silent_resolver() as mute:
        async with (
            fake_resolver() as (_, server),
            running_dns_server(SNAPSHOT, unreachable, mute, server) as harness,
        ):
            assert record_texts(await harness.query("www.example")) == ["192.0.2.7"]


async def test_query_is_retried_after_first_attempt_times_out() -> None:
    """The resolver ignores the first attempt and responds to the second."""
    calls = 0

    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        nonlocal calls
        calls += 1
        return [] if calls == 1 else respond_with_a_records(query, tcp)

    async with fake_resolver(respond) as (_, server), running_dns_server(SNAPSHOT, server) as harness:
        assert record_texts(await harness.query("www.example")) == ["192.0.2.7"]


async def test_servfail_is_returned_when_all_upstreams_are_unreachable() -> None:
    with unreachable_resolver() as one, unreachable_resolver() as two:
        async with running_dns_server(SNAPSHOT, one, two) as harness:
            response = await harness.query("www.example", use_edns=0)
            assert (rcode(response), response.edns) == ("SERVFAIL", 0)
            assert response.question[0].name.to_text() == "www.example."
            assert harness.server.counts["failed"] == 1


async def test_servfail_is_returned_after_total_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "TOTAL_TIMEOUT_SECONDS", 0.3)

    with silent_resolver() as mute:
        async with running_dns_server(SNAPSHOT, mute) as harness:
            assert rcode(await harness.query("www.example")) == "SERVFAIL"
            assert len(harness.forwarder._callbacks_by_question) == 0


# --- concurrent queries -----------------------------------------------------------------------------------------------


async def start_queries(harness: RunningDnsServer, names: list[str]) -> list[asyncio.Task[dns.message.Message]]:
    return [asyncio.ensure_future(harness.query(name)) for name in names]


async def test_concurrent_identical_queries_share_one_upstream_query() -> None:
    replies: list[bytes] = []

    def respond(query: dns.message.Message, tcp: bool) -> list[bytes]:
        replies.extend(respond_with_a_records(query, tcp))
        return []

    async with fake_resolver(respond) as (upstream, server), running_dns_server(SNAPSHOT, server) as harness:
        tasks = await start_queries(harness, ["www.example", "WWW.Example", "www.eXample"] * 5)
        await eventually(lambda: harness.forwarder._callback_count == 15 and upstream.queries)
        assert len(harness.forwarder._callbacks_by_question) == 1
        upstream.respond = respond_with_a_records  # from the second attempt on
        responses = await asyncio.wait_for(asyncio.gather(*tasks), WAIT_TIMEOUT_SECONDS)
        assert {tuple(record_texts(response)) for response in responses} == {("192.0.2.7",)}
        assert len(upstream.queries) == 2


async def test_queries_over_in_flight_limit_fail_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "MAX_IN_FLIGHT_QUERIES", 3)

    with silent_resolver() as mute:
        async with running_dns_server(SNAPSHOT, mute) as harness:
            tasks = await start_queries(harness, [f"h{n}.example" for n in range(3)])
            await eventually(lambda: len(harness.forwarder._callbacks_by_question) == 3)
            assert rcode(await harness.query("h3.example")) == "SERVFAIL"
            assert record_texts(await harness.query("orders.mesh")) == ["127.0.0.1"]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def test_pending_queries_per_tcp_client_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.dns.server.MAX_PENDING_QUERIES_PER_CONNECTION", 4)

    with silent_resolver() as mute:
        async with running_dns_server(SNAPSHOT, mute) as harness:
            _, writer = await asyncio.open_connection(LOOPBACK, harness.port)
            for number in range(10):
                packet = dns.message.make_query(f"h{number}.example", "A").to_wire()
                writer.write(len(packet).to_bytes(2, "big") + packet)
            await eventually(lambda: len(harness.forwarder._callbacks_by_question) == 4)
            writer.close()


async def test_half_closed_tcp_client_still_gets_responses() -> None:
    async with fake_resolver() as (_, server), running_dns_server(SNAPSHOT, server) as harness:
        reader, writer = await asyncio.open_connection(LOOPBACK, harness.port)
        for name in ("a.example", "orders.mesh", "b.example"):
            packet = dns.message.make_query(name, "A").to_wire()
            writer.write(len(packet).to_bytes(2, "big") + packet)
        writer.write_eof()
        stream = await asyncio.wait_for(reader.read(), WAIT_TIMEOUT_SECONDS)
        names = []
        while stream:
            end = 2 + int.from_bytes(stream[:2], "big")
            names.append(dns.message.from_wire(stream[2:end]).question[0].name.to_text())
            stream = stream[end:]
        assert sorted(names) == ["a.example.", "b.example.", "orders.mesh."]
        writer.close()


async def test_forwarding_loop_ends_in_servfail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "TOTAL_TIMEOUT_SECONDS", 1.0)

    async with running_dns_server(SNAPSHOT, (LOOPBACK, 1)) as harness:
        harness.forwarder.servers = ((LOOPBACK, harness.port),)
        assert rcode(await harness.query("www.example")) == "SERVFAIL"
        assert len(harness.forwarder._callbacks_by_question) == 0

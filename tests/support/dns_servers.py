"""The real mesh DNS server on free ports, and scripted upstream resolvers.

Messages are built and parsed with dnspython, an independent implementation.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from types import MappingProxyType
from typing import Any, cast

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceState, ServiceRecord, Snapshot
from meshq.dns.forwarder import Forwarder
from meshq.dns.resolv import Zone
from meshq.dns.server import DnsServer
from meshq.runtime.clock import SystemClock

LOOPBACK = "127.0.0.1"
WAIT_TIMEOUT_SECONDS = 60.0
ZONE = Zone("mesh", 3600, has_ipv6=False)


# --- the mesh ---------------------------------------------------------------------------------------------------------------


def make_instance(
    service: str,
    instance_id: str,
    version: str = "2.3.1",
    state: InstanceState = InstanceState.READY,
    address: str = "",
    **endpoints: str,
) -> Instance:
    parsed_version = parse_version(version)
    return Instance(
        service,
        instance_id,
        parsed_version,
        (parsed_version.major,),
        state,
        address=address,
        endpoints=MappingProxyType(dict(endpoints)),
    )


def make_snapshot(*instances: Instance, revision: int = 7, **majors: tuple[int, ...]) -> Snapshot:
    """Build a snapshot from instances. `orders=(1, 2)` also records those major versions for `orders`."""
    services: dict[str, ServiceRecord] = {}
    for name in {*(i.service for i in instances), *majors}:
        service_instances = tuple(i for i in instances if i.service == name)
        versions = {major: parse_version(f"{major}.0.0") for major in majors.get(name, ())}
        versions |= {major: i.version for i in service_instances for major in i.majors}
        services[name] = ServiceRecord(name, MappingProxyType(versions), service_instances)
    return Snapshot(revision=revision, services=MappingProxyType(services))


# --- the server -------------------------------------------------------------------------------------------------------------


class RunningDnsServer:
    """A running DNS server, with helpers to query it."""

    def __init__(self, zone: Zone, snapshot: Snapshot, upstream: tuple[tuple[str, int], ...]) -> None:
        self.snapshot = snapshot
        self.server = DnsServer(zone, lambda: self.snapshot, upstream, SystemClock())
        self.port = 0

    @property
    def forwarder(self) -> Forwarder:
        return self.server.responder.forwarder

    async def send(self, query: dns.message.Message, *, tcp: bool = False) -> dns.message.Message:
        send_query = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
        return cast(
            dns.message.Message, await send_query(query, LOOPBACK, timeout=WAIT_TIMEOUT_SECONDS, port=self.port)
        )

    async def query(self, name: str, kind: str = "A", *, tcp: bool = False, **edns: Any) -> dns.message.Message:
        return await self.send(dns.message.make_query(name, kind, **edns), tcp=tcp)

    async def send_raw(self, packet: bytes) -> bytes:
        """Send arbitrary bytes over UDP, and return the response."""
        with _udp_socket() as client:
            client.connect((LOOPBACK, self.port))
            loop = asyncio.get_running_loop()
            await loop.sock_sendall(client, packet)
            return await asyncio.wait_for(loop.sock_recv(client, 65_535), WAIT_TIMEOUT_SECONDS)


@asynccontextmanager
async def running_dns_server(
    snapshot: Snapshot,
    *upstream: tuple[str, int],
    zone: Zone = ZONE,
) -> AsyncIterator[RunningDnsServer]:
    server = RunningDnsServer(zone, snapshot, upstream)
    server.port = await server.server.listen(LOOPBACK, 0)
    try:
        yield server
    finally:
        await server.server.close()
        await asyncio.sleep(0)


async def eventually(condition: Callable[[], Any]) -> Any:
    """Poll `condition` until it returns a true value, and return that value. Raises TimeoutError."""
    never = asyncio.Event()
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not (result := condition()):
            with suppress(TimeoutError):
                await asyncio.wait_for(never.wait(), 0.01)
    return result


def record_texts(response: dns.message.Message) -> list[str]:
    """The data of the answer section, as text."""
    return [rdata.to_text() for rrset in response.answer for rdata in rrset]


def rcode(response: dns.message.Message) -> str:
    return dns.rcode.to_text(response.rcode())


# --- upstream resolvers ---

ResponseFactory = Callable[[dns.message.Message, bool], list[bytes]]
"""Returns the packets to send in response to a query. The second argument is whether it arrived over TCP."""


def respond_with_a_records(
    query: dns.message.Message, tcp: bool, *, ttl: int = 60, texts: tuple[str, ...] = ("192.0.2.7",)
) -> list[bytes]:
    """Respond to any query with A records."""
    response = dns.message.make_response(query, recursion_available=True)
    response.answer.append(dns.rrset.from_text(query.question[0].name, ttl, "IN", "A", *texts))
    return [response.to_wire(max_size=65_535)]


class FakeUpstream:
    def __init__(self, respond: ResponseFactory) -> None:
        self.respond = respond
        self.queries: list[tuple[dns.message.Message, bool]] = []

    @property
    def names(self) -> list[str]:
        return [message.question[0].name.to_text() for message, _ in self.queries]

    def handle_packet(self, packet: bytes, tcp: bool) -> list[bytes]:
        query = dns.message.from_wire(packet)
        self.queries.append((query, tcp))
        return self.respond(query, tcp)


class _UdpProtocol(asyncio.DatagramProtocol):
    def __init__(self, upstream: FakeUpstream) -> None:
        self._upstream = upstream

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        for response in self._upstream.handle_packet(data, False):
            self._transport.sendto(response, addr)


@asynccontextmanager
async def fake_resolver(
    respond: ResponseFactory = respond_with_a_records,
) -> AsyncIterator[tuple[FakeUpstream, tuple[str, int]]]:
    """Run a resolver on a free UDP and TCP port."""
    upstream = FakeUpstream(respond)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            packet = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
            for response in upstream.handle_packet(packet, True):
                writer.write(len(response).to_bytes(2, "big") + response)
            await writer.drain()
        finally:
            writer.close()

    server = await asyncio.start_server(serve, LOOPBACK, 0)
    port = server.sockets[0].getsockname()[1]
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _UdpProtocol(upstream), local_addr=(LOOPBACK, port)
    )
    try:
        yield upstream, (LOOPBACK, port)
    finally:
        transport.close()
        server.close()
        await server.wait_closed()


@contextmanager
def silent_resolver() -> Iterator[tuple[str, int]]:
    """Run a resolver that accepts queries and never responds."""
    with _udp_socket() as sock:
        sock.bind((LOOPBACK, 0))
        yield sock.getsockname()


@contextmanager
def unreachable_resolver() -> Iterator[tuple[str, int]]:
    """Yield an address on which no server listens."""
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket())  # hold the TCP port, so that no other process binds it
        sock.bind((LOOPBACK, 0))
        yield sock.getsockname()


def _udp_socket() -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setblocking(False)
    return sock

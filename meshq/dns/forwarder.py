"""Forwards queries for names outside the mesh to the upstream resolvers, and caches their responses.

Concurrent identical queries share one upstream query. If a resolver forwards the query back to this server, the result
is therefore a timeout rather than a loop.

To resist spoofing, each attempt uses a random ID and a new socket with a random source port (RFC 5452).
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import dns.asyncbackend
import dns.asyncquery
import dns.flags
import dns.inet
import dns.message
import dns.name
import dns.rdtypes.ANY.SOA
from dns.exception import DNSException
from dns.message import Message
from dns.name import Name
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

ServerAddress = tuple[str, int]
"""A resolver's IP address and port."""

EDNS_PAYLOAD_BYTES = 1232
"""The UDP payload size that avoids fragmentation on practically any network (DNS Flag Day 2020)."""
TOTAL_TIMEOUT_SECONDS = 4.0
"""Timeout for all upstream attempts together. It is below the 5 s after which clients retry (resolv.conf(5))."""
FIRST_ATTEMPT_TIMEOUT_SECONDS = 1.0
"""Timeout for the first attempt at each resolver. Second attempts share the rest of the total timeout."""
MAX_IN_FLIGHT_QUERIES = 256
MAX_WAITING_CLIENTS = 4096
"""Maximum number of client queries waiting for upstream responses. Further queries fail immediately."""


class Question(NamedTuple):
    """An upstream query, which is also the cache key. Names are compared case-insensitively."""

    name: Name
    rdtype: RdataType
    flags: int = int(dns.flags.RD)
    """The client's RD (recursion desired), AD (authentic data) and CD (checking disabled) flags."""
    dnssec_ok: bool = False


MAX_CACHE_ENTRIES = 4096
MAX_CACHE_BYTES = 4 * 2**20
ENTRY_OVERHEAD_BYTES = 400
"""Approximate memory used by a cache entry in addition to its packet."""
MAX_TTL_SECONDS = 86_400


class _CacheEntry(NamedTuple):
    packet: bytes
    """The response in wire format. A parsed message would take ten times the memory."""
    stored_at: float
    expires_at: float

    @property
    def size(self) -> int:
        return len(self.packet) + ENTRY_OVERHEAD_BYTES


class ResponseCache:
    """An LRU cache of upstream responses that honours their TTLs. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._entries: dict[Question, _CacheEntry] = {}  # in the order of their last use
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, question: Question, now: float) -> Message | None:
        entry = self._pop(question)
        if entry is None or now >= entry.expires_at:
            return None
        self._add(question, entry)
        response = dns.message.from_wire(entry.packet, keyring=False)
        for rrset in (*response.answer, *response.authority, *response.additional):
            rrset.ttl = max(0, rrset.ttl - int(now - entry.stored_at))
        return response

    def put(self, question: Question, response: Message, now: float) -> None:
        self._pop(question)
        packet = response.wire or response.to_wire()
        entry = _CacheEntry(packet, stored_at=now, expires_at=now + get_cache_ttl(response))
        if entry.expires_at > now and entry.size <= MAX_CACHE_BYTES:
            self._add(question, entry)
            while self.size_bytes > MAX_CACHE_BYTES or len(self._entries) > MAX_CACHE_ENTRIES:
                least_recently_used = next(iter(self._entries))
                self._pop(least_recently_used)

    def _pop(self, question: Question) -> _CacheEntry | None:
        entry = self._entries.pop(question, None)
        if entry is not None:
            self.size_bytes -= entry.size
        return entry

    def _add(self, question: Question, entry: _CacheEntry) -> None:
        self._entries[question] = entry
        self.size_bytes += entry.size


def get_cache_ttl(response: Message) -> int:
    """Return how long a response can be cached, in seconds.

    This is its shortest TTL, further limited by the SOA minimum for a negative response (RFC 2308 section 5). A
    negative response without an SOA record is not cached.
    """
    soa_records = [
        rdata for rrset in response.authority for rdata in rrset if isinstance(rdata, dns.rdtypes.ANY.SOA.SOA)
    ]
    if not response.answer and not soa_records:
        return 0
    ttls = [rrset.ttl for rrset in (*response.answer, *response.authority, *response.additional)]
    ttls += [soa.minimum for soa in soa_records]
    return min(MAX_TTL_SECONDS, *ttls)


class UpstreamError(Exception):
    """An upstream resolver timed out, was unreachable or returned an error."""


async def query_server(server: ServerAddress, question: Question, timeout: float) -> Message:
    """Query one resolver, and return its NOERROR or NXDOMAIN response.

    Raises:
        UpstreamError: There was no such response within `timeout` seconds.
    """
    try:
        async with asyncio.timeout(timeout):
            response = await _send_query(server, question, edns=True)
            if response.rcode() in (Rcode.FORMERR, Rcode.NOTIMP) and response.edns < 0:
                # Retry for an old server without EDNS (RFC 6891 section 7).
                response = await _send_query(server, question, edns=False)
    except TimeoutError:
        raise UpstreamError(f"the resolver did not respond within {timeout:.1f} s") from None
    except (OSError, EOFError, DNSException) as error:
        raise UpstreamError(str(error) or type(error).__name__) from error
    if response.rcode() not in (Rcode.NOERROR, Rcode.NXDOMAIN) or response.flags & dns.flags.TC:
        raise UpstreamError(f"the resolver returned {response.rcode().name}")
    return response


async def _send_query(server: ServerAddress, question: Question, *, edns: bool) -> Message:
    """Query over UDP, falling back to TCP if the response is truncated.

    Invalid UDP responses are ignored, so that a forged packet cannot abort the query.
    """
    query = dns.message.make_query(question.name, question.rdtype, flags=question.flags)
    if edns:
        edns_flags = dns.flags.DO if question.dnssec_ok else 0
        query.use_edns(edns=0, ednsflags=edns_flags, payload=EDNS_PAYLOAD_BYTES)
    address, port = server
    family = dns.inet.af_for_address(address)
    # dnspython would use an unconnected socket, on which the kernel does not report a closed port.
    udp_socket = await dns.asyncbackend.get_default_backend().make_socket(family, socket.SOCK_DGRAM, destination=server)
    async with udp_socket:
        response, _ = await dns.asyncquery.udp_with_fallback(
            query, address, port=port, udp_sock=udp_socket, ignore_errors=True
        )
    return response


ResponseCallback = Callable[[Message | None, str], None]
"""Receives the response (None on failure) and the `result` metric label: `cached`, `forwarded` or `failed`."""


class Forwarder:
    """Resolves queries through upstream resolvers, with caching and failover.

    Args:
        servers: The resolvers, in order of preference. The one that responded most recently is tried first.
        clock: The time source for TTLs and timeouts.
    """

    def __init__(self, servers: Sequence[ServerAddress], clock: Clock) -> None:
        self.servers = tuple(servers)
        self._clock = clock
        self._cache = ResponseCache()
        self._callbacks_by_question: dict[Question, list[ResponseCallback]] = {}
        self._callback_count = 0
        self._preferred_server_index = 0
        self._tasks = BackgroundTasks()

    def forward(self, question: Question, on_done: ResponseCallback) -> None:
        """Resolve a query, and call `on_done` exactly once, possibly before this method returns."""
        cached_response = self._cache.get(question, self._clock.monotonic())
        if cached_response is not None:
            on_done(cached_response, "cached")
            return
        if not self._has_capacity_for(question):
            on_done(None, "failed")
            return
        if question not in self._callbacks_by_question:
            self._callbacks_by_question[question] = []
            self._tasks.start(self._fetch(question), "query the upstream resolvers")
        self._callbacks_by_question[question].append(on_done)
        self._callback_count += 1

    async def close(self) -> None:
        await self._tasks.close()

    def _has_capacity_for(self, question: Question) -> bool:
        if self._callback_count >= MAX_WAITING_CLIENTS:
            return False
        is_in_flight = question in self._callbacks_by_question
        return is_in_flight or len(self._callbacks_by_question) < MAX_IN_FLIGHT_QUERIES

    async def _fetch(self, question: Question) -> None:
        response = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(TOTAL_TIMEOUT_SECONDS):
                    response = await self._query_servers(question)
        finally:
            callbacks = self._callbacks_by_question.pop(question)
            self._callback_count -= len(callbacks)
            for on_done in callbacks:
                on_done(response, "failed" if response is None else "forwarded")

    async def _query_servers(self, question: Question) -> Message | None:
        """Try each resolver up to twice, starting with the preferred one. Return None if all attempts fail."""
        started_at = self._clock.monotonic()
        server_indexes = [
            (self._preferred_server_index + step) % len(self.servers) for step in range(len(self.servers))
        ]
        for is_retry in (False, True):
            for tried_count, index in enumerate(server_indexes):
                remaining_seconds = TOTAL_TIMEOUT_SECONDS - (self._clock.monotonic() - started_at)
                if is_retry:
                    timeout = remaining_seconds / (len(server_indexes) - tried_count)
                else:
                    timeout = min(FIRST_ATTEMPT_TIMEOUT_SECONDS, remaining_seconds)
                try:
                    response = await query_server(self.servers[index], question, timeout)
                except UpstreamError as error:
                    logger.debug("DNS query to upstream resolver %s failed: %s", self.servers[index], error)
                    continue
                self._preferred_server_index = index
                self._cache.put(question, response, self._clock.monotonic())
                return response
        return None

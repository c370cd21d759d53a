"""Builds and caches the responses to DNS queries, for both UDP and TCP.

Mesh names are resolved from the registry snapshot, and other names are forwarded. Handling a query never blocks.

The response for a mesh name depends only on the query's bytes and the snapshot, so it is cached under those bytes until
the snapshot changes. Forwarded responses are cached here for one second, because TTLs count down in whole seconds. EDNS
options are stripped from queries: they have no effect here, and a client that sends a new cookie each time would always
miss the cache.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import dns.flags
import dns.message
from dns.exception import DNSException, FormError
from dns.message import Message
from dns.rcode import Rcode
from dns.rdataclass import IN
from dns.rdatatype import ANY, OPT, is_metatype

from meshq.core.registry.instances import Snapshot
from meshq.dns.forwarder import Forwarder, Question
from meshq.dns.names import MeshResolver, empty_response
from meshq.dns.resolv import UnreadServiceError, Zone
from meshq.interfaces import Clock

ReplyCallback = Callable[[bytes], None]

# The header starts with the message ID, a byte of flags, and a byte that ends in the rcode (RFC 1035 section 4.1.1).
HEADER_BYTES = 12
ID_BYTES = 2
FLAGS_OFFSET = 2
RESPONSE_FLAG = 0x80
OPCODE_MASK = 0x78
RECURSION_DESIRED_FLAG = 0x01

FORWARDED_CACHE_SECONDS = 1
MAX_UDP_BYTES = 4096
"""Maximum size of a UDP query or response.

Loopback carries 64 KiB without fragmentation, whereas a network can fragment messages above 1,232 bytes.
"""
MAX_UDP_BYTES_WITHOUT_EDNS = 512
MAX_TCP_BYTES = 65_535
"""Maximum size of a message over TCP, which has a 16-bit length prefix (RFC 1035 section 4.2.2)."""
MAX_CACHE_ENTRIES = 4096
MAX_CACHE_BYTES = 4 * 2**20
"""Size limit of the response cache, which is cleared when full. Rebuilding one response takes 0.3 ms."""


class _CachedResponse(NamedTuple):
    packet: bytes
    """The response in wire format, without the 2-byte message ID."""
    result_label: str
    """The value of the `result` metric label."""
    expires_at: float


class Responder:
    """Turns DNS queries into responses.

    Args:
        zone: The names to resolve locally.
        get_snapshot: Returns the latest registry snapshot. It must return the same object until the snapshot changes.
        forwarder: Resolves all other names.
        clock: The time source for cache expiry.
        counts: Query counters by `result` label, which the responder increments.
    """

    def __init__(
        self,
        zone: Zone,
        get_snapshot: Callable[[], Snapshot],
        forwarder: Forwarder,
        clock: Clock,
        counts: dict[str, int],
    ) -> None:
        self.forwarder = forwarder
        self._clock = clock
        self._get_snapshot = get_snapshot
        self._resolver = MeshResolver(zone, get_snapshot())
        self._cache: dict[tuple[bytes, bool], _CachedResponse] = {}
        """Cached responses, keyed by the query's bytes without the message ID and by whether it arrived over TCP."""
        self._cache_bytes = 0
        self._query_counts = counts

    def handle_query(self, packet: bytes, reply: ReplyCallback, *, tcp: bool = False, can_load: bool = False) -> bool:
        """Respond to one query.

        Args:
            packet: The query in wire format.
            reply: Called once with the response, either before this method returns or later.
            tcp: Whether the query arrived over TCP, which allows larger responses.
            can_load: Whether to raise `UnreadServiceError` for a service outside the snapshot, instead of SERVFAIL.

        Returns:
            False if the packet was dropped, in which case `reply` is never called.
        """
        if self._get_snapshot() is not self._resolver.snapshot:
            self._resolver = MeshResolver(self._resolver.zone, self._get_snapshot())
            self._clear_cache()
        cache_key = (packet[ID_BYTES:], tcp)
        cached_response = self._cache.get(cache_key)
        if cached_response is not None and self._clock.monotonic() < cached_response.expires_at:
            self._query_counts[cached_response.result_label] += 1
            reply(packet[:ID_BYTES] + cached_response.packet)
            return True

        # A packet that is itself a response is dropped, because answering it could start a loop between two servers.
        if len(packet) < HEADER_BYTES or packet[FLAGS_OFFSET] & RESPONSE_FLAG:
            self._query_counts["dropped"] += 1
            return False
        try:
            query = _parse_query(packet)
        except DNSException:
            self._query_counts["malformed"] += 1
            reply(_build_error_header(packet))
            return True
        # Start again without the EDNS options, so that the cache key does not depend on them.
        if query.options:
            query.use_edns(query.edns, query.ednsflags, query.payload, options=[])
            return self.handle_query(query.to_wire(max_size=MAX_TCP_BYTES), reply, tcp=tcp, can_load=can_load)

        try:
            response, result_label = self._resolve_locally(query)
        except UnreadServiceError:
            if can_load:
                raise
            self._query_counts["not-ready"] += 1
            reply(_to_wire(empty_response(Rcode.SERVFAIL), query, tcp))
            return True
        if response is None:
            self._forward(packet, query, reply, tcp)
        else:
            self._query_counts[result_label] += 1
            response_packet = _to_wire(response, query, tcp)
            entry = _CachedResponse(response_packet[ID_BYTES:], result_label, expires_at=math.inf)
            self._cache_response(cache_key, entry)
            reply(response_packet)
        return True

    def _resolve_locally(self, query: Message) -> tuple[Message | None, str]:
        """Return the response (None if the query must be forwarded) and its `result` metric label."""
        question = query.question[0]
        if query.edns > 0:  # only EDNS version 0 exists
            return empty_response(Rcode.BADVERS), "refused"
        if question.rdclass != IN or (is_metatype(question.rdtype) and question.rdtype != ANY):
            return empty_response(Rcode.REFUSED), "refused"
        response = self._resolver.resolve(question.name, question.rdtype)
        if response is None:
            if not self.forwarder.servers:
                return empty_response(Rcode.REFUSED), "refused"
            return None, "forwarded"
        if response.rcode() == Rcode.NXDOMAIN:
            return response, "nxdomain"
        return response, "mesh" if response.answer else "nodata"

    def _forward(self, packet: bytes, query: Message, reply: ReplyCallback, tcp: bool) -> None:
        question = query.question[0]
        flags = query.flags & (dns.flags.RD | dns.flags.AD | dns.flags.CD)

        def on_done(response: Message | None, result_label: str) -> None:
            self._query_counts[result_label] += 1
            if response is None:
                response = empty_response(Rcode.SERVFAIL)
            response_packet = _to_wire(response, query, tcp)
            # Only a hit in the forwarder's own cache is stored here. That excludes failures and uncacheable responses.
            if result_label == "cached":
                expires_at = self._clock.monotonic() + FORWARDED_CACHE_SECONDS
                entry = _CachedResponse(response_packet[ID_BYTES:], result_label, expires_at)
                self._cache_response((packet[ID_BYTES:], tcp), entry)
            reply(response_packet)

        self.forwarder.forward(Question(question.name, question.rdtype, flags, _is_dnssec_requested(query)), on_done)

    def _cache_response(self, key: tuple[bytes, bool], entry: _CachedResponse) -> None:
        query_packet, _ = key
        previous_entry = self._cache.pop(key, None)
        if previous_entry is not None:
            self._cache_bytes -= len(query_packet) + len(previous_entry.packet)
        size = len(query_packet) + len(entry.packet)
        if len(self._cache) >= MAX_CACHE_ENTRIES or self._cache_bytes + size > MAX_CACHE_BYTES:
            self._clear_cache()
        self._cache[key] = entry
        self._cache_bytes += size

    def _clear_cache(self) -> None:
        self._cache.clear()
        self._cache_bytes = 0


def _parse_query(packet: bytes) -> Message:
    """Parse a standard query with exactly one question. Raise `DNSException` for any other packet."""
    if packet[FLAGS_OFFSET] & OPCODE_MASK:
        raise FormError("the DNS opcode is not QUERY")
    query = dns.message.from_wire(packet, keyring=False)
    if len(query.question) != 1 or query.question[0].rdtype == OPT:
        raise FormError("a DNS query must have exactly one question")
    return query


def _build_error_header(packet: bytes) -> bytes:
    """Return the response to a packet that is malformed or has an unsupported opcode: a header without records."""
    opcode = packet[FLAGS_OFFSET] & OPCODE_MASK
    recursion_desired = packet[FLAGS_OFFSET] & RECURSION_DESIRED_FLAG
    rcode = Rcode.NOTIMP if opcode else Rcode.FORMERR
    header = packet[:ID_BYTES] + bytes([RESPONSE_FLAG | opcode | recursion_desired, rcode])
    return header.ljust(HEADER_BYTES, b"\0")


def _is_dnssec_requested(query: Message) -> bool:
    return bool(query.ednsflags & dns.flags.DO)


def _to_wire(source_message: Message, query: Message, tcp: bool) -> bytes:
    """Serialise the records of `source_message` as the response to `query`.

    The response repeats the question in the client's letter case, uses EDNS only if the client did, and is truncated to
    the client's size limit.
    """
    response = dns.message.make_response(query, recursion_available=True, our_payload=MAX_UDP_BYTES)
    response.flags |= query.flags & dns.flags.CD
    response.flags |= source_message.flags & dns.flags.AA
    if _is_dnssec_requested(query):
        response.want_dnssec()  # echo the DO bit, although mesh records are unsigned (RFC 3225 section 3)
    if query.flags & dns.flags.AD or _is_dnssec_requested(query):  # RFC 6840 section 5.8
        response.flags |= source_message.flags & dns.flags.AD
    response.set_rcode(source_message.rcode())
    response.answer = source_message.answer
    response.authority = source_message.authority
    response.additional = source_message.additional
    max_size = MAX_TCP_BYTES if tcp else min(MAX_UDP_BYTES, max(MAX_UDP_BYTES_WITHOUT_EDNS, query.payload))
    return response.to_wire(max_size=max_size, prefer_truncation=True, want_shuffle=False)

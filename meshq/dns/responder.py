"""Turns a query into an answer, for UDP and TCP alike. Questions about the mesh are answered from the picture, others
are forwarded. Nothing here waits or raises.

An answer about the mesh depends only on the query's bytes and the picture, so it is cached by those bytes until the
picture changes. Forwarded answers are cached for one second, because TTLs are whole seconds. EDNS options are stripped
from queries: they change nothing here, and a client with a new cookie each time would always miss the cache.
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
from meshq.dns.resolv import Zone
from meshq.interfaces import Clock

ReplyCallback = Callable[[bytes], None]

HEADER_BYTES = 12
OPCODE_MASK = 0x78
"""Mask for the third byte."""
MAX_UDP_BYTES = 4096
"""The largest UDP message in bytes, in both directions. Loopback carries 64 KiB unfragmented, unlike a network, which
may fragment above 1,232 bytes.
"""
MAX_UDP_BYTES_WITHOUT_EDNS = 512
MAX_TCP_BYTES = 65_535
"""Bytes of a message over TCP, whose length has 16 bits (RFC 1035 section 4.2.2)."""
MAX_CACHE_ENTRIES = 4096
MAX_CACHE_BYTES = 4 * 2**20
"""Limits of the answer cache, which is cleared when one is reached. Packing an answer again takes 0.3 ms."""


class _CachedResponse(NamedTuple):
    packet: bytes
    """Without its id."""
    result: str
    """Its name in the metrics."""
    expires_at: float


class Responder:
    """`picture` returns the latest picture, which must be the same object until it changes."""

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
        """By the query without its id, and whether it came over TCP."""
        self._cache_bytes = 0
        self._counts = counts

    def handle_query(self, packet: bytes, reply: ReplyCallback, *, tcp: bool = False) -> bool:
        """Calls `reply` once, now or later, or returns False and never does. `tcp` means TCP, which allows long
        answers.
        """
        if self._get_snapshot() is not self._resolver.snapshot:
            self._resolver = MeshResolver(self._resolver.zone, self._get_snapshot())
            self._clear_cache()
        cached = self._cache.get((packet[2:], tcp))
        if cached is not None and self._clock.monotonic() < cached.expires_at:
            self._counts[cached.result] += 1
            reply(packet[:2] + cached.packet)
            return True
        if len(packet) < HEADER_BYTES or packet[2] & 0x80:  # answering a response could start a loop
            self._counts["dropped"] += 1
            return False
        try:
            query = _parse_query(packet)
        except DNSException:
            # The answer is only a header, because the query could not be read or is of another kind.
            rcode = Rcode.NOTIMP if packet[2] & OPCODE_MASK else Rcode.FORMERR
            self._counts["malformed"] += 1
            reply(packet[:2] + bytes([0x80 | packet[2] & (OPCODE_MASK | 1), rcode]) + bytes(HEADER_BYTES - 4))
            return True
        if query.options:
            query.use_edns(query.edns, query.ednsflags, query.payload)
            return self.handle_query(query.to_wire(max_size=MAX_TCP_BYTES), reply, tcp=tcp)
        response, result = self._resolve_locally(query)
        if response is None:
            self._forward(packet, query, reply, tcp)
        else:
            self._counts[result] += 1
            packed = _to_wire(response, query, tcp)
            self._cache_response((packet[2:], tcp), _CachedResponse(packed[2:], result, math.inf))
            reply(packed)
        return True

    def _resolve_locally(self, query: Message) -> tuple[Message | None, str]:
        """The answer and its result label for the metrics. The answer is None if the query must be forwarded."""
        question = query.question[0]
        if query.edns > 0:
            return empty_response(Rcode.BADVERS), "refused"
        if question.rdclass != IN or (is_metatype(question.rdtype) and question.rdtype != ANY):
            return empty_response(Rcode.REFUSED), "refused"
        response = self._resolver.resolve(question.name, question.rdtype)
        if response is None:
            return (None, "forwarded") if self.forwarder.servers else (empty_response(Rcode.REFUSED), "refused")
        if response.rcode() == Rcode.NOERROR:
            return response, "mesh" if response.answer else "nodata"
        return response, "nxdomain" if response.rcode() == Rcode.NXDOMAIN else "not-ready"

    def _forward(self, packet: bytes, query: Message, reply: ReplyCallback, tcp: bool) -> None:
        question = query.question[0]
        flags = query.flags & (dns.flags.RD | dns.flags.AD | dns.flags.CD)

        def on_done(response: Message | None, result: str) -> None:
            self._counts[result] += 1
            packed = _to_wire(empty_response(Rcode.SERVFAIL) if response is None else response, query, tcp)
            if result == "cached":
                self._cache_response(
                    (packet[2:], tcp), _CachedResponse(packed[2:], result, self._clock.monotonic() + 1)
                )
            reply(packed)

        self.forwarder.forward(Question(question.name, question.rdtype, flags, _is_dnssec_requested(query)), on_done)

    def _cache_response(self, key: tuple[bytes, bool], entry: _CachedResponse) -> None:
        if (previous := self._cache.pop(key, None)) is not None:
            self._cache_bytes -= len(key[0]) + len(previous.packet)
        size = len(key[0]) + len(entry.packet)
        if len(self._cache) >= MAX_CACHE_ENTRIES or self._cache_bytes + size > MAX_CACHE_BYTES:
            self._clear_cache()
        self._cache[key] = entry
        self._cache_bytes += size

    def _clear_cache(self) -> None:
        self._cache.clear()
        self._cache_bytes = 0


def _parse_query(packet: bytes) -> Message:
    """A query with one question. Raises DNSException."""
    if packet[2] & OPCODE_MASK:
        raise FormError("no query")
    query = dns.message.from_wire(packet, keyring=False)
    if len(query.question) != 1 or query.question[0].rdtype == OPT:
        raise FormError("not one question")
    return query


def _is_dnssec_requested(query: Message) -> bool:
    return bool(query.ednsflags & dns.flags.DO)


def _to_wire(source: Message, query: Message, tcp: bool) -> bytes:
    """Packs `source` for the client that sent `query`: with the question as the client spelled it, with EDNS only if the
    client used it, and truncated to the client's limit.
    """
    response = dns.message.make_response(query, recursion_available=True, our_payload=MAX_UDP_BYTES)
    response.flags |= query.flags & dns.flags.CD | source.flags & dns.flags.AA
    if _is_dnssec_requested(query):
        response.want_dnssec()  # repeated in the answer, although the mesh signs nothing (RFC 3225 section 3)
    if query.flags & dns.flags.AD or _is_dnssec_requested(query):  # RFC 6840 section 5.8
        response.flags |= source.flags & dns.flags.AD
    response.set_rcode(source.rcode())
    response.sections[1:] = source.sections[1:]
    max_size = MAX_TCP_BYTES if tcp else min(MAX_UDP_BYTES, max(MAX_UDP_BYTES_WITHOUT_EDNS, query.payload))
    return response.to_wire(max_size=max_size, prefer_truncation=True, want_shuffle=False)

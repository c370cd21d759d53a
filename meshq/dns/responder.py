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
from meshq.dns.names import Names, only
from meshq.dns.resolv import Zone
from meshq.interfaces import Clock

Reply = Callable[[bytes], None]

HEADER = 12
OPCODE = 0x78
"""Mask for the third byte."""
SIZE = 4096
"""The largest UDP message in bytes, in both directions. Loopback carries 64 KiB unfragmented, unlike a network, which
may fragment above 1,232 bytes.
"""
SIZE_WITHOUT_EDNS = 512
MAX_STREAM = 65_535
"""Bytes of a message over TCP, whose length has 16 bits (RFC 1035 section 4.2.2)."""
MAX_PACKED = 4096
MAX_PACKED_BYTES = 4 * 2**20
"""Limits of the answer cache, which is cleared when one is reached. Packing an answer again takes 0.3 ms."""


class _Packed(NamedTuple):
    answer: bytes
    """Without its id."""
    result: str
    """Its name in the metrics."""
    until: float


class Responder:
    """`picture` returns the latest picture, which must be the same object until it changes."""

    def __init__(
        self,
        zone: Zone,
        picture: Callable[[], Snapshot],
        forwarder: Forwarder,
        clock: Clock,
        counts: dict[str, int],
    ) -> None:
        self.forwarder = forwarder
        self._clock = clock
        self._picture = picture
        self._names = Names(zone, picture())
        self._packed: dict[tuple[bytes, bool], _Packed] = {}
        """By the query without its id, and whether it came over TCP."""
        self._packed_bytes = 0
        self._counts = counts

    def answer(self, packet: bytes, reply: Reply, *, stream: bool = False) -> bool:
        """Calls `reply` once, now or later, or returns False and never does. `stream` means TCP, which allows long
        answers.
        """
        if self._picture() is not self._names.picture:
            self._names = Names(self._names.zone, self._picture())
            self._forget()
        kept = self._packed.get((packet[2:], stream))
        if kept is not None and self._clock.monotonic() < kept.until:
            self._counts[kept.result] += 1
            reply(packet[:2] + kept.answer)
            return True
        if len(packet) < HEADER or packet[2] & 0x80:  # answering a response could start a loop
            self._counts["dropped"] += 1
            return False
        try:
            query = _read(packet)
        except DNSException:
            # The answer is only a header, because the query could not be read or is of another kind.
            status = Rcode.NOTIMP if packet[2] & OPCODE else Rcode.FORMERR
            self._counts["malformed"] += 1
            reply(packet[:2] + bytes([0x80 | packet[2] & (OPCODE | 1), status]) + bytes(HEADER - 4))
            return True
        if query.options:
            query.use_edns(query.edns, query.ednsflags, query.payload)
            return self.answer(query.to_wire(max_size=MAX_STREAM), reply, stream=stream)
        answer, result = self._decided(query)
        if answer is None:
            self._forward(packet, query, reply, stream)
        else:
            self._counts[result] += 1
            packed = _to_wire(answer, query, stream)
            self._keep((packet[2:], stream), _Packed(packed[2:], result, math.inf))
            reply(packed)
        return True

    def _decided(self, query: Message) -> tuple[Message | None, str]:
        """The answer and its result label for the metrics. The answer is None if the query must be forwarded."""
        question = query.question[0]
        if query.edns > 0:
            return only(Rcode.BADVERS), "refused"
        if question.rdclass != IN or (is_metatype(question.rdtype) and question.rdtype != ANY):
            return only(Rcode.REFUSED), "refused"
        answer = self._names.answer(question.name, question.rdtype)
        if answer is None:
            return (None, "forwarded") if self.forwarder.servers else (only(Rcode.REFUSED), "refused")
        if answer.rcode() == Rcode.NOERROR:
            return answer, "mesh" if answer.answer else "nodata"
        return answer, "unknown" if answer.rcode() == Rcode.NXDOMAIN else "early"

    def _forward(self, packet: bytes, query: Message, reply: Reply, stream: bool) -> None:
        asked = query.question[0]
        flags = query.flags & (dns.flags.RD | dns.flags.AD | dns.flags.CD)

        def done(answer: Message | None, result: str) -> None:
            self._counts[result] += 1
            packed = _to_wire(only(Rcode.SERVFAIL) if answer is None else answer, query, stream)
            if result == "kept":
                self._keep((packet[2:], stream), _Packed(packed[2:], result, self._clock.monotonic() + 1))
            reply(packed)

        self.forwarder.ask(Question(asked.name, asked.rdtype, flags, _wants_dnssec(query)), done)

    def _keep(self, query: tuple[bytes, bool], packed: _Packed) -> None:
        if (before := self._packed.pop(query, None)) is not None:
            self._packed_bytes -= len(query[0]) + len(before.answer)
        size = len(query[0]) + len(packed.answer)
        if len(self._packed) >= MAX_PACKED or self._packed_bytes + size > MAX_PACKED_BYTES:
            self._forget()
        self._packed[query] = packed
        self._packed_bytes += size

    def _forget(self) -> None:
        self._packed.clear()
        self._packed_bytes = 0


def _read(packet: bytes) -> Message:
    """A query with one question. Raises DNSException."""
    if packet[2] & OPCODE:
        raise FormError("no query")
    query = dns.message.from_wire(packet, keyring=False)
    if len(query.question) != 1 or query.question[0].rdtype == OPT:
        raise FormError("not one question")
    return query


def _wants_dnssec(query: Message) -> bool:
    return bool(query.ednsflags & dns.flags.DO)


def _to_wire(found: Message, query: Message, stream: bool) -> bytes:
    """Packs `found` for the client that sent `query`: with the question as the client spelled it, with EDNS only if the
    client used it, and truncated to the client's limit.
    """
    answer = dns.message.make_response(query, recursion_available=True, our_payload=SIZE)
    answer.flags |= query.flags & dns.flags.CD | found.flags & dns.flags.AA
    if _wants_dnssec(query):
        answer.want_dnssec()  # repeated in the answer, although the mesh signs nothing (RFC 3225 section 3)
    if query.flags & dns.flags.AD or _wants_dnssec(query):  # RFC 6840 section 5.8
        answer.flags |= found.flags & dns.flags.AD
    answer.set_rcode(found.rcode())
    answer.sections[1:] = found.sections[1:]
    most = MAX_STREAM if stream else min(SIZE, max(SIZE_WITHOUT_EDNS, query.payload))
    return answer.to_wire(max_size=most, prefer_truncation=True, want_shuffle=False)

"""Forwards questions outside the mesh to the machine's own resolvers.

Concurrent identical questions share one upstream query. So a resolver that sends the question back here causes a
timeout, not a loop.

Each attempt has its own socket, and so a random source port, and a random id (RFC 5452).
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
from dns.rdatatype import AAAA, A, RdataType

from meshq.interfaces import Clock
from meshq.tasks import Tasks, settle

logger = logging.getLogger(__name__)

Server = tuple[str, int]
"""IP address and port."""

SIZE = 1232
"""The UDP payload in bytes that every network carries unfragmented (DNS Flag Day 2020)."""
WHOLE = 4.0
"""Seconds for all tries together. Clients ask again after 5 (resolv.conf(5), RES_TIMEOUT)."""
TRY = 1.0
"""Seconds for each server in the first round. The second round shares the remaining time."""
MAX_UNDER_WAY = 256
MAX_WAITING = 4096
"""The most waiting clients over all questions. Further clients fail at once."""


class Question(NamedTuple):
    """The cache key. Names are compared case-insensitively."""

    name: Name
    kind: RdataType
    flags: int = int(dns.flags.RD)
    """Recursion desired, authentic data, checking disabled: as the client set them."""
    dnssec_ok: bool = False


MAX_ENTRIES = 4096
MAX_BYTES = 4 * 2**20
OVERHEAD = 400
"""The approximate bytes of an entry besides its message."""
MAX_KEPT = 86_400
"""Seconds."""


class _Kept(NamedTuple):
    packet: bytes
    """In wire format, because a parsed message takes ten times the memory."""
    at: float
    until: float

    @property
    def size(self) -> int:
        return len(self.packet) + OVERHEAD


class Cache:
    """An LRU cache of the resolvers' answers that honours their TTLs. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._kept: dict[Question, _Kept] = {}  # in the order of their last use
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def get(self, question: Question, now: float) -> Message | None:
        kept = self._take(question)
        if kept is None or now >= kept.until:
            return None
        self._add(question, kept)
        answer = dns.message.from_wire(kept.packet, keyring=False)
        for rrset in (*answer.answer, *answer.authority, *answer.additional):
            rrset.ttl = max(0, rrset.ttl - int(now - kept.at))
        return answer

    def put(self, question: Question, answer: Message, now: float) -> None:
        self._take(question)
        kept = _Kept(answer.wire or answer.to_wire(), now, now + lifetime(answer))
        if kept.until > now and kept.size <= MAX_BYTES:
            self._add(question, kept)
            while self.bytes > MAX_BYTES or len(self._kept) > MAX_ENTRIES:
                self._take(next(iter(self._kept)))

    def _take(self, question: Question) -> _Kept | None:
        kept = self._kept.pop(question, None)
        if kept is not None:
            self.bytes -= kept.size
        return kept

    def _add(self, question: Question, kept: _Kept) -> None:
        self._kept[question] = kept
        self.bytes += kept.size


def lifetime(answer: Message) -> int:
    """Seconds for which an answer may be kept: the shortest TTL, or for a missing name the time in the SOA record (RFC
    2308 section 5)."""
    soas = [data for rrset in answer.authority for data in rrset if isinstance(data, dns.rdtypes.ANY.SOA.SOA)]
    if not answer.answer and not soas:
        return 0
    ttls = (rrset.ttl for rrset in (*answer.answer, *answer.authority, *answer.additional))
    return min(MAX_KEPT, *ttls, *(soa.minimum for soa in soas))


class NoAnswer(Exception):
    """The server has no answer; the message says why."""


async def ask(server: Server, question: Question, seconds: float) -> Message:
    """Raises NoAnswer."""
    try:
        async with asyncio.timeout(seconds):
            answer = await _ask(server, question, edns=True)
            if answer.rcode() in (Rcode.FORMERR, Rcode.NOTIMP) and answer.edns < 0:
                answer = await _ask(server, question, edns=False)  # an old server without EDNS (RFC 6891 section 7)
    except TimeoutError:
        raise NoAnswer(f"no answer in {seconds:.1f} s") from None
    except (OSError, EOFError, DNSException) as error:
        raise NoAnswer(str(error) or type(error).__name__) from error
    if answer.rcode() not in (Rcode.NOERROR, Rcode.NXDOMAIN) or answer.flags & dns.flags.TC:
        raise NoAnswer(f"it answered {answer.rcode().name}")
    return answer


async def _ask(server: Server, question: Question, *, edns: bool) -> Message:
    """Asks over UDP, then over TCP if truncated. Ignores invalid UDP answers, so a forged one cannot end the wait."""
    query = dns.message.make_query(question.name, question.kind, flags=question.flags)
    if edns:
        query.use_edns(0, dns.flags.DO if question.dnssec_ok else 0, SIZE)
    family = dns.inet.af_for_address(server[0])
    # dnspython would leave the socket unconnected, and the system would then not report a closed port.
    udp = await dns.asyncbackend.get_default_backend().make_socket(family, socket.SOCK_DGRAM, destination=server)
    async with udp:
        answer, _ = await dns.asyncquery.udp_with_fallback(
            query, server[0], port=server[1], udp_sock=udp, ignore_errors=True
        )
    return answer


Done = Callable[[Message | None, str], None]
"""Receives the answer (None on failure) and the result: `kept`, `forwarded` or `failed`."""


class Forwarder:
    """`servers` in the order of preference. The server that answered last is asked first."""

    def __init__(self, servers: Sequence[Server], clock: Clock) -> None:
        self.servers = tuple(servers)
        self._clock = clock
        self._cache = Cache()
        self._waiting: dict[Question, list[Done]] = {}
        self._count = 0
        self._first = 0
        self._tasks = Tasks()

    def ask(self, question: Question, done: Done) -> None:
        """`done` is called once, perhaps before this returns."""
        kept = self._cache.get(question, self._clock.monotonic())
        if kept is not None:
            done(kept, "kept")
        elif self._count >= MAX_WAITING or (question not in self._waiting and len(self._waiting) >= MAX_UNDER_WAY):
            done(None, "failed")
        else:
            self._count += 1
            if question not in self._waiting:
                self._waiting[question] = []
                self._tasks.start(self._fetch(question), "ask a resolver")
            self._waiting[question].append(done)

    async def lookup(self, host: str) -> str | None:
        """An address of the host; None if the resolvers know none."""
        for kind in (A, AAAA):
            answer = await self._answer_to(Question(dns.name.from_text(host), kind))
            for rrset in () if answer is None else answer.answer:
                if rrset.rdtype == kind:
                    return str(rrset[0].address)
        return None

    async def _answer_to(self, question: Question) -> Message | None:
        answered: asyncio.Future[Message | None] = asyncio.get_running_loop().create_future()
        self.ask(question, lambda answer, result: settle(answered, answer))
        return await answered

    async def close(self) -> None:
        await self._tasks.close()

    async def _fetch(self, question: Question) -> None:
        answer = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(WHOLE):
                    answer = await self._ask_all(question)
        finally:
            waiting = self._waiting.pop(question)
            self._count -= len(waiting)
            for done in waiting:
                done(answer, "failed" if answer is None else "forwarded")

    async def _ask_all(self, question: Question) -> Message | None:
        begun = self._clock.monotonic()
        order = [(self._first + step) % len(self.servers) for step in range(len(self.servers))]
        for again in (False, True):
            for tried, number in enumerate(order):
                left = WHOLE - (self._clock.monotonic() - begun)
                seconds = left / (len(order) - tried) if again else min(TRY, left)
                try:
                    answer = await ask(self.servers[number], question, seconds)
                except NoAnswer as failed:
                    logger.debug("%s: %s", self.servers[number], failed)
                    continue
                self._first = number
                self._cache.put(question, answer, self._clock.monotonic())
                return answer
        return None

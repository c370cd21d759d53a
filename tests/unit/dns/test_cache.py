"""What resolvers said, kept for as long as they allow and as there is room for."""

import dns.message
import dns.name
import dns.rrset
import pytest
from dns.message import Message
from dns.rdatatype import A

from meshq.adapters.clock import ManualClock
from meshq.core.registry.instances import EMPTY
from meshq.dns.forwarder import MAX_KEPT, OVERHEAD, Cache, Forwarder, Question, lifetime
from meshq.dns.responder import Responder
from meshq.dns.server import RESULTS
from tests.support.dns_servers import ZONE

SOA = "ns.example. admin.example. 1 2 3 4 30"


def answer(*records: str, authority: tuple[str, ...] = ()) -> Message:
    """`name ttl type data` each."""
    made = dns.message.make_response(dns.message.make_query("www.example.", "A"))
    for section, lines in ((made.answer, records), (made.authority, authority)):
        for line in lines:
            name, ttl, kind, data = line.split(" ", 3)
            section.append(dns.rrset.from_text(name, int(ttl), "IN", kind, data))
    return dns.message.from_wire(made.to_wire())


def question(name: str) -> Question:
    return Question(dns.name.from_text(name), A)


def put(cache: Cache, name: str, now: float, ttl: int = 60, text: str = "x") -> None:
    cache.put(question(name), answer(f"www.example. {ttl} TXT {text}"), now)


@pytest.mark.parametrize(
    ("records", "authority", "seconds"),
    [
        (("www.example. 60 A 192.0.2.1",), (), 60),
        (("www.example. 60 CNAME x.example.", "x.example. 20 A 192.0.2.1"), (), 20),
        (("www.example. 60 CNAME x.example.",), (f"example. 300 SOA {SOA}",), 30),
        ((), (f"example. 300 SOA {SOA}",), 30),
        ((), (f"example. 10 SOA {SOA}",), 10),
        ((), ("example. 300 NS ns.example.",), 0),
        ((), (), 0),
        (("www.example. 0 A 192.0.2.1",), (), 0),
        (("www.example. 999999 A 192.0.2.1",), (), MAX_KEPT),
        (("www.example. 2147483648 A 192.0.2.1",), (), 0),  # a TTL that is none (RFC 2181 section 8)
    ],
)
def test_how_long_it_may_be_kept(records: tuple[str, ...], authority: tuple[str, ...], seconds: int) -> None:
    assert lifetime(answer(*records, authority=authority)) == seconds


def test_an_answer_grows_old() -> None:
    cache = Cache()
    cache.put(question("a"), answer("www.example. 60 A 192.0.2.1", "x.example. 70 TXT x"), 100.0)
    found = cache.get(question("A"), 120.9)
    assert found is not None
    assert [rrset.ttl for rrset in found.answer] == [40, 50]
    assert cache.get(question("a"), 160.0) is None
    assert (len(cache), cache.bytes) == (0, 0)


def test_what_may_not_be_kept_is_not() -> None:
    cache = Cache()
    put(cache, "a", 100.0, ttl=0)
    assert len(cache) == 0


def test_the_least_used_goes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.dns.forwarder.MAX_ENTRIES", 2)
    cache = Cache()
    put(cache, "a", 100.0)
    put(cache, "b", 100.0)
    assert cache.get(question("a"), 101.0)
    put(cache, "c", 101.0)
    assert [cache.get(question(name), 101.0) is not None for name in "abc"] == [True, False, True]


def test_bytes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    size = len(answer(f"www.example. 60 TXT {'x' * 250}").wire or b"") + OVERHEAD
    monkeypatch.setattr("meshq.dns.forwarder.MAX_BYTES", 2 * size)
    cache = Cache()
    for name in "abc":
        put(cache, name, 100.0, text="x" * 250)
    assert (len(cache), cache.bytes) == (2, 2 * size)
    put(cache, "huge", 100.0, text=" ".join(["x" * 250] * 6))
    assert cache.get(question("huge"), 100.0) is None
    assert len(cache) == 2


def test_a_newer_one_takes_its_place() -> None:
    cache = Cache()
    put(cache, "a", 100.0)
    before = cache.bytes
    put(cache, "a", 130.0)
    assert (len(cache), cache.bytes) == (1, before)
    assert cache.get(question("a"), 170.0)


def test_ttls_run_down_by_whole_seconds() -> None:
    clock = ManualClock()
    forwarder = Forwarder([("192.0.2.1", 53)], clock)
    forwarder._cache.put(question("www.example"), answer("www.example. 60 A 192.0.2.1"), clock.monotonic())
    counts = dict.fromkeys(RESULTS, 0)
    responder = Responder(ZONE, lambda: EMPTY, forwarder, clock, counts)
    answers: list[bytes] = []
    for seconds in (0.0, 0.5, 1.0, 30.0, 28.0):
        clock.advance(seconds)
        responder.answer(dns.message.make_query("www.example", "A").to_wire(), answers.append)
    assert [dns.message.from_wire(packet).answer[0].ttl for packet in answers] == [60, 60, 59, 29, 1]
    assert counts["kept"] == 5

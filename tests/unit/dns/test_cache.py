"""Tests of the upstream response cache: TTLs and size limits."""

import dns.message
import dns.name
import dns.rrset
import pytest
from dns.message import Message
from dns.rdatatype import A

from meshq.core.registry.instances import EMPTY_SNAPSHOT
from meshq.dns.forwarder import ENTRY_OVERHEAD_BYTES, MAX_TTL_SECONDS, Forwarder, Question, ResponseCache, get_cache_ttl
from meshq.dns.responder import Responder
from meshq.dns.server import RESULT_LABELS
from meshq.runtime.clock import ManualClock
from tests.support.dns_servers import ZONE

SOA = "ns.example. admin.example. 1 2 3 4 30"


def make_response(*records: str, authority: tuple[str, ...] = ()) -> Message:
    """Build a response from records in the form `name ttl type data`."""
    response = dns.message.make_response(dns.message.make_query("www.example.", "A"))
    for section, lines in ((response.answer, records), (response.authority, authority)):
        for line in lines:
            name, ttl, kind, data = line.split(" ", 3)
            section.append(dns.rrset.from_text(name, int(ttl), "IN", kind, data))
    return dns.message.from_wire(response.to_wire())


def make_question(name: str) -> Question:
    return Question(dns.name.from_text(name), A)


def put(cache: ResponseCache, name: str, now: float, ttl: int = 60, text: str = "x") -> None:
    cache.put(make_question(name), make_response(f"www.example. {ttl} TXT {text}"), now)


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
        (("www.example. 999999 A 192.0.2.1",), (), MAX_TTL_SECONDS),
        # a TTL with the top bit set counts as 0 (RFC 2181 section 8)
        (("www.example. 2147483648 A 192.0.2.1",), (), 0),
    ],
)
def test_cache_ttl_is_derived_from_record_ttls_and_soa(
    records: tuple[str, ...], authority: tuple[str, ...], seconds: int
) -> None:
    assert get_cache_ttl(make_response(*records, authority=authority)) == seconds


def test_cached_ttls_decrease_until_entry_expires() -> None:
    cache = ResponseCache()
    cache.put(make_question("a"), make_response("www.example. 60 A 192.0.2.1", "x.example. 70 TXT x"), 100.0)
    cached = cache.get(make_question("A"), 120.9)
    assert cached is not None
    assert [rrset.ttl for rrset in cached.answer] == [40, 50]
    assert cache.get(make_question("a"), 160.0) is None
    assert (len(cache), cache.size_bytes) == (0, 0)


def test_response_with_zero_ttl_is_not_cached() -> None:
    cache = ResponseCache()
    put(cache, "a", 100.0, ttl=0)
    assert len(cache) == 0


def test_least_recently_used_entry_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.dns.forwarder.MAX_CACHE_ENTRIES", 2)
    cache = ResponseCache()
    put(cache, "a", 100.0)
    put(cache, "b", 100.0)
    assert cache.get(make_question("a"), 101.0)
    put(cache, "c", 101.0)
    assert [cache.get(make_question(name), 101.0) is not None for name in "abc"] == [True, False, True]


def test_cache_size_in_bytes_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    size = len(make_response(f"www.example. 60 TXT {'x' * 250}").wire or b"") + ENTRY_OVERHEAD_BYTES
    monkeypatch.setattr("meshq.dns.forwarder.MAX_CACHE_BYTES", 2 * size)
    cache = ResponseCache()
    for name in "abc":
        put(cache, name, 100.0, text="x" * 250)
    assert (len(cache), cache.size_bytes) == (2, 2 * size)
    put(cache, "huge", 100.0, text=" ".join(["x" * 250] * 6))
    assert cache.get(make_question("huge"), 100.0) is None
    assert len(cache) == 2


def test_newer_response_replaces_cached_one() -> None:
    cache = ResponseCache()
    put(cache, "a", 100.0)
    before = cache.size_bytes
    put(cache, "a", 130.0)
    assert (len(cache), cache.size_bytes) == (1, before)
    assert cache.get(make_question("a"), 170.0)


def test_cached_ttls_decrease_in_whole_seconds() -> None:
    clock = ManualClock()
    forwarder = Forwarder([("192.0.2.1", 53)], clock)
    forwarder._cache.put(make_question("www.example"), make_response("www.example. 60 A 192.0.2.1"), clock.monotonic())
    counts = dict.fromkeys(RESULT_LABELS, 0)
    responder = Responder(ZONE, lambda: EMPTY_SNAPSHOT, forwarder, clock, counts)
    responses: list[bytes] = []
    for seconds in (0.0, 0.5, 1.0, 30.0, 28.0):
        clock.advance(seconds)
        responder.handle_query(dns.message.make_query("www.example", "A").to_wire(), responses.append)
    assert [dns.message.from_wire(packet).answer[0].ttl for packet in responses] == [60, 60, 59, 29, 1]
    assert counts["cached"] == 5

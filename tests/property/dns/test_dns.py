"""Whatever bytes come: nothing raises, what is answered can be read by another library, and no answer is longer than its client
can take."""

import asyncio
import random
import struct

import dns.message
import dns.rrset
import pytest
from dns.message import Message
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshq.adapters.clock import ManualClock
from meshq.dns.forwarder import Done, Forwarder, Question
from meshq.dns.resolv import ClusterZone, Zone, cluster_of, read_resolv_conf, service_of
from meshq.dns.responder import HEADER, SIZE, Responder
from meshq.dns.server import RESULTS
from tests.support.dns_servers import instance, picture

SEEN = picture(
    instance("orders", "orders-a", "2.3.1", http="10.0.0.7:8080"),
    instance("orders", "orders-b", "1.4.0", http="[fd00::7]:8080"),
    *(instance("crowd", f"crowd-{n}", http="10.0.0.8:80") for n in range(100)),
)
ZONE = Zone("mesh", 3600, v6=True, cluster=ClusterZone("shop"))

LABELS = st.one_of(
    st.sampled_from(
        b"orders crowd mesh MESH v2 orders-a _http _tcp localhost arpa in-addr shop svc cluster local 7 0 10 a.b \xff".split()
    ),
    st.binary(min_size=1, max_size=63),
)
KINDS = st.one_of(st.sampled_from([1, 2, 6, 12, 13, 16, 28, 33, 41, 65, 252, 255]), st.integers(0, 65535))
COUNTS = struct.Struct("!6H")


def edns(size: int, version: int = 0, dnssec_ok: bool = False, options: bytes = b"") -> bytes:
    """An OPT record."""
    return struct.pack("!BHHBBHH", 0, 41, size, 0, version, dnssec_ok << 15, len(options)) + options


def packed(flags: int, question: bytes, option: bytes, ident: int) -> bytes:
    return COUNTS.pack(ident, flags, 1, 0, 0, bool(option)) + question + option


OPTIONS = st.just(b"") | st.builds(
    lambda code, data: struct.pack("!HH", code, len(data)) + data,
    st.integers(0, 20) | st.integers(0, 65535),
    st.binary(max_size=40),
)
EDNS = st.just(b"") | st.builds(edns, st.integers(0, 65535), st.sampled_from([0, 0, 0, 1, 255]), st.booleans(), OPTIONS)


@st.composite
def queries(draw: st.DrawFn) -> bytes:
    labels, size = [], 0
    for label in draw(st.lists(LABELS, max_size=8)):
        if (size := size + 1 + len(label)) > 254:
            break
        labels.append(label)
    name = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    question = name + draw(KINDS).to_bytes(2, "big") + draw(st.sampled_from([1, 1, 1, 3, 255])).to_bytes(2, "big")
    flags = draw(st.sampled_from([0x0100, 0x0000, 0x0120, 0x0110, 0x2800]))
    return packed(flags, question, draw(EDNS), draw(st.integers(0, 65535)))


@st.composite
def broken(draw: st.DrawFn) -> bytes:
    """A query with some of its bytes changed, cut or put in."""
    packet = bytearray(draw(queries()))
    for _ in range(draw(st.integers(1, 6))):
        at = draw(st.integers(0, len(packet)))
        match draw(st.sampled_from(["change", "cut", "insert"])):
            case "change" if at < len(packet):
                packet[at] = draw(st.integers(0, 255))
            case "cut":
                del packet[at : at + draw(st.integers(0, 8))]
            case _:
                packet[at:at] = draw(st.binary(max_size=8))
    return bytes(packet)


class Behind(Forwarder):
    """Resolvers that say what they are told to."""

    def __init__(self, found: Message | None) -> None:
        super().__init__([("192.0.2.1", 53)], ManualClock())
        self._found = found

    def ask(self, question: Question, done: Done) -> None:
        done(self._found, "failed" if self._found is None else "forwarded")


def said(*texts: str) -> Message:
    answer = dns.message.Message()
    answer.answer.append(dns.rrset.from_text("www.example.", 60, "IN", "TXT", " ".join(texts)))
    return answer


FOUND = said("x")
LONG = said(*["x" * 250] * 20)


@settings(max_examples=150)
@given(
    packet=queries() | broken() | st.binary(max_size=600),
    stream=st.booleans(),
    found=st.sampled_from([FOUND, LONG, None]),
)
@example(packet=b"", stream=False, found=None)
@example(packet=COUNTS.pack(0, 0, 1, 65535, 65535, 65535) + b"\0\0\1\0\1" + b"\0" * 3000, stream=True, found=None)
def test_any_bytes(packet: bytes, stream: bool, found: Message | None) -> None:
    check(packet, stream, found)


@pytest.mark.long
def test_many_more_bytes() -> None:
    """Without Hypothesis, which takes some milliseconds for each: queries with bytes changed, cut, put in, doubled."""
    drawn = random.Random(7)
    names = [
        b"\6orders\4mesh\0",
        b"\5_http\4_tcp\5crowd\4MESH\0",
        b"\7example\0",
        b"\0",
        b"\x017\x010\x010\x0210\7in-addr\4arpa\0",
    ]
    for number in range(10_000):
        question = drawn.choice(names) + drawn.choice([1, 12, 16, 28, 33, 255]).to_bytes(2, "big") + b"\0\1"
        packet = bytearray(packed(0x0100, question, drawn.choice([b"", edns(512), edns(4096, 0, True)]), number))
        for _ in range(drawn.randrange(4)):
            at = drawn.randrange(len(packet) + 1)
            packet[at : at + drawn.randrange(4)] = drawn.choice(
                [drawn.randbytes(drawn.randrange(4)), packet[: at // 2]]
            )
        check(bytes(packet), drawn.random() < 0.3, drawn.choice([FOUND, LONG, None]))


def check(packet: bytes, stream: bool, found: Message | None) -> None:
    """`found`: what the resolvers behind say."""
    counts = dict.fromkeys(RESULTS, 0)
    responder = Responder(ZONE, lambda: SEEN, Behind(found), ManualClock(), counts)
    answers: list[bytes] = []
    taken = responder.answer(packet, answers.append, stream=stream)
    assert len(answers) == taken
    assert sum(counts.values()) == 1
    if not answers:
        assert len(packet) < HEADER or packet[2] & 0x80
        return
    (answer,) = answers
    assert answer[:2] == packet[:2]
    assert answer[2] & 0x80
    message = dns.message.from_wire(answer)
    if len(answer) > HEADER:
        query = dns.message.from_wire(packet, keyring=False)
        assert answer[HEADER:].startswith(packet[HEADER : packet.index(b"\0", HEADER)])
        assert stream or len(answer) <= min(SIZE, max(512, query.payload))
        assert (message.edns >= 0) is (query.edns >= 0)
    responder.answer(packet, answers.append, stream=stream)
    assert answers[1] == answer


@given(text=st.text(alphabet=st.sampled_from("nameservrchdoi 0123456789.:%#;\n\tfe"), max_size=200))
@example(text="nameserver 10.0.0.1\nsearch .. a..b .\n")
def test_any_resolv_conf(text: str) -> None:
    found = read_resolv_conf(text)
    cluster = cluster_of(found.search)
    for name in (*found.search, "orders", ""):
        service_of(name, cluster)


@given(name=st.text(alphabet="orders.shopvclutea-", max_size=60))
def test_what_is_captured_is_a_service_in_its_namespace(name: str) -> None:
    service = service_of(name, ClusterZone("shop"))
    if service is not None:
        assert name in {service, f"{service}.shop", f"{service}.shop.svc", f"{service}.shop.svc.cluster.local"}


def test_the_server_lives_through_a_storm() -> None:
    """The same over a real socket, many at once."""
    from tests.support.dns_servers import running

    async def run() -> None:
        async with running(SEEN) as rig:
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_datagram_endpoint(
                asyncio.DatagramProtocol, remote_addr=("127.0.0.1", rig.port)
            )
            whole = packed(0x0100, b"\6orders\4mesh\0\0\1\0\1", edns(1232), 7)
            for length in range(len(whole)):
                transport.sendto(whole[:length])
                transport.sendto(whole[:length] + b"\xff" * (len(whole) - length))
            assert (await rig.ask("orders.mesh")).answer
            transport.close()

    asyncio.run(run())

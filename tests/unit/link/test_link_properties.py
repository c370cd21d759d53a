"""Property tests for links: arbitrary bytes and splits, and any order of requests, cancellations and shutdown."""

import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgpack
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.core.protocol.wire import DecodeError
from meshq.link import frames as link_frames
from meshq.link.connection import Link, LinkExchange
from meshq.link.frames import FrameReader, Hello, Pong
from tests.support.data.vectors.write_link_v1 import INVALID, LENIENT, REJECTED, UNKNOWN, VALID, frame
from tests.support.fakes.doubles import run_loop_once
from tests.support.link_peers import HIGH_WATER_BYTES, RawLinkPeer, RecordingLinkHandler, TransportPair

NUMBER = st.integers(0, 2**53 - 1)
NAME = st.text("abcdefghijklmnopqrstuvwxyzABC0123456789-_", min_size=1, max_size=12).map(str.encode)
VALUE = st.text(st.characters(min_codepoint=0x20, max_codepoint=0xFF, exclude_characters="\x7f"), max_size=20).map(
    lambda text: text.encode("latin-1")
)
HEADERS = st.lists(st.tuples(NAME.filter(lambda name: name.lower() != b"host"), VALUE), max_size=6)
TARGET = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters="#"), max_size=30).map(
    lambda text: b"/" + text.encode()
)
METHOD = st.sampled_from([b"GET", b"POST", b"PURGE", b"m-search"])
REQUEST = st.builds(
    HttpRequest,
    METHOD,
    TARGET,
    HEADERS,
    st.none() | st.binary(max_size=50),
    st.none(),
    st.booleans(),
    idle_timeout=st.none(),
    protocol=st.just(""),
    extend_timeout=st.none(),
    reply_credit=st.just(0),
    on_overdue=st.none(),
)
RESPONSE = st.builds(
    HttpResponse, st.integers(200, 999), HEADERS, st.binary(max_size=50), st.none(), st.just(()), st.just(False)
)
FAILED = st.builds(
    RequestFailure,
    st.sampled_from(sorted(link_frames.LINK_FAILURE_KINDS, key=str)),
    st.text(max_size=20),
    st.none() | st.integers(200, 999),
    st.just(1),
)


@given(NUMBER, REQUEST, RESPONSE, FAILED, st.builds(Pong, st.text(max_size=20), st.booleans()))
def test_frames_round_trip_through_encode_and_decode(
    number: int, request: HttpRequest, response: HttpResponse, failed: RequestFailure, pong: Pong
) -> None:
    frames = [
        link_frames.encode_request(number, request), link_frames.encode_response(number, response), link_frames.encode_failed_frame(number, failed), link_frames.encode_pong(number, pong)
    ]  # fmt: skip
    decoded = list(FrameReader().feed(b"".join(frames)))
    assert [link_frames.decode_id(item) for item in decoded] == [number] * 4
    assert link_frames.decode_request(decoded[0]) == request
    assert link_frames.decode_response(decoded[1]) == response
    assert link_frames.decode_failed_frame(decoded[2]) == failed
    assert link_frames.decode_pong(decoded[3]) == pong


FRAMES = [wire for _, wire in [*VALID, *LENIENT, *UNKNOWN]]


@given(st.lists(st.sampled_from(FRAMES), min_size=1, max_size=10), st.data())
def test_frame_decoding_does_not_depend_on_split_position(frames: list[bytes], data: st.DataObject) -> None:
    stream = b"".join(frames)
    cuts = data.draw(st.lists(st.integers(0, len(stream)), max_size=20).map(sorted))
    reader = FrameReader()
    decoded = [item for piece in pieces(stream, cuts) for item in reader.feed(piece)]
    assert decoded == list(FrameReader().feed(stream))
    assert len(decoded) == len(frames)


def pieces(stream: bytes, cuts: list[int]) -> Iterator[bytes]:
    for begin, end in itertools.pairwise([0, *cuts, len(stream)]):
        yield stream[begin:end]


# --- arbitrary bytes --------------------------------------------------------------------------------------------------

VALUES: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 2**64 - 1) | st.binary(max_size=8) | st.text(max_size=8) | st.floats(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
INVALID_FRAMES = [wire for _, wire in [*INVALID, *REJECTED]]
ELEMENTS = st.lists(VALUES, max_size=6).flatmap(lambda rest: st.integers(0, 9).map(lambda kind: frame([kind, *rest])))
PIECE = st.one_of(
    st.sampled_from(FRAMES + INVALID_FRAMES), ELEMENTS, st.binary(max_size=20), VALUES.map(msgpack.packb).map(frame)
)


@pytest.fixture
def quiet() -> Iterator[None]:
    """Suppress the hundreds of log messages about rejected input."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.usefixtures("quiet")
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.booleans(), st.lists(PIECE, max_size=12))
@example(True, [link_frames.encode_request(1, HttpRequest(b"GET", b"/", [], None)), link_frames.encode_cancel(1)] * 3)
@example(True, [frame([3, 1, "broken"])])
@example(True, [link_frames.encode_goodbye(), link_frames.encode_ping(1), link_frames.encode_pong(2, Pong())])
@pytest.mark.virtual_time
async def test_arbitrary_bytes_do_not_crash_link(sends_hello: bool, data: list[bytes]) -> None:
    served = RecordingLinkHandler()
    end, raw = Link(served, max_concurrent_requests=3), RawLinkPeer(Hello(3) if sends_hello else None)
    joined = TransportPair(end, raw)
    outcomes: list[object] = []
    end.request(HttpRequest(b"GET", b"/", [], None), 5, outcomes.append)
    for piece in data:
        if not joined.transports[1].is_closing():
            raw.send(piece)
        await joined.settle()
    for exchange in served.exchanges:
        exchange.respond(HttpResponse(200, []))
    end.abort()
    await joined.settle()
    assert end.closed_event.is_set()
    assert len(outcomes) == 1
    assert len(raw.received) <= 2 + len(served.exchanges) + 4 * len(data)


@given(st.lists(PIECE, max_size=6))
def test_frame_reader_raises_only_decode_error(data: list[bytes]) -> None:
    reader = FrameReader()
    try:
        for piece in data:
            for decoded in reader.feed(piece):
                assert type(decoded[0]) is int
    except DecodeError:
        pass


# --- arbitrary event order --------------------------------------------------------------------------------------------


class TrackedRequest:
    """The test's record of one request."""

    def __init__(self, side: Side, number: int, size: int) -> None:
        self.side = side
        self.body = b"%d:" % number + bytes(size)
        self.cancel: Callable[[], None] = lambda: None
        self.cancelled = False
        self.outcomes: list[HttpResponse | RequestFailure] = []
        self.exchange: LinkExchange | None = None
        """The exchange on the receiving peer."""
        self.response: HttpResponse | RequestFailure | None = None
        self.is_disconnected = False

    def on_done(self, outcome: HttpResponse | RequestFailure) -> None:
        self.outcomes.append(outcome)


class Side:
    def __init__(self, model: LinkModel, granted: int) -> None:
        self.model = model
        self.granted = granted
        self.link = Link(self.on_request, max_concurrent_requests=granted)
        self.sent: list[TrackedRequest] = []
        """The requests that this peer has sent."""
        self.received: list[TrackedRequest] = []
        """The requests that this peer has received."""

    def on_request(self, exchange: LinkExchange) -> None:
        tracked = self.model.by_body[exchange.request.body or b""]
        assert tracked.exchange is None, "one request came twice"
        assert not self.link.is_draining, "a request arrived after the goodbye"
        tracked.exchange = exchange
        self.received.append(tracked)
        exchange.on_disconnect(lambda: self.on_disconnect(tracked))
        assert len(self.received) <= self.granted, "more is open than was granted"

    def on_disconnect(self, tracked: TrackedRequest) -> None:
        tracked.is_disconnected = True
        self.received.remove(tracked)


class LinkModel:
    def __init__(self, granted: tuple[int, int]) -> None:
        self.by_body: dict[bytes, TrackedRequest] = {}
        self.sides = [Side(self, item) for item in granted]
        self.joined = TransportPair(self.sides[0].link, self.sides[1].link)

    def send_request(self, side: Side, size: int) -> None:
        tracked = TrackedRequest(side, len(self.by_body), size)
        self.by_body[tracked.body] = tracked
        side.sent.append(tracked)
        tracked.cancel = side.link.request(HttpRequest(b"PUT", b"/", [], tracked.body), 60, tracked.on_done)

    def send_response(self, side: Side, index: int, size: int) -> None:
        if side.received:
            tracked = side.received.pop(index % len(side.received))
            assert tracked.exchange is not None
            if size % 5 == 4:
                tracked.response = RequestFailure(FailureKind.TIMEOUT, "too slow")
                tracked.exchange.fail(tracked.response)
            else:
                tracked.response = HttpResponse(200, [], tracked.body[:9] + bytes(size))
                tracked.exchange.respond(tracked.response)

    def cancel(self, side: Side, index: int) -> None:
        if side.sent:
            tracked = side.sent[index % len(side.sent)]
            tracked.cancelled = tracked.cancelled or not tracked.outcomes
            tracked.cancel()

    def move(self, side_index: int, max_bytes: int) -> None:
        self.joined.transports[side_index].transfer(max_bytes)

    def check(self, tracked: TrackedRequest, broken: bool) -> None:
        (outcome,) = tracked.outcomes
        if isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CANCELLED:
            assert tracked.cancelled
        elif isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_REFUSED:
            assert tracked.exchange is None, "refused, but the other end had it"
        elif isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_BROKEN:
            assert broken, "broken without a break"
        else:
            assert outcome == tracked.response


SIZE = st.sampled_from([0, 1, 2, 3, 4, 100, HIGH_WATER_BYTES, 3 * HIGH_WATER_BYTES, 4 + 5 * HIGH_WATER_BYTES])
SIDE_INDEX = st.integers(0, 1)
ACTION = st.one_of(
    st.tuples(st.just("ask"), SIDE_INDEX, SIZE, st.just(0)),
    st.tuples(st.just("answer"), SIDE_INDEX, SIZE, st.integers(0, 9)),
    st.tuples(st.just("cancel"), SIDE_INDEX, st.just(0), st.integers(0, 9)),
    st.tuples(
        st.just("move"), SIDE_INDEX, st.sampled_from([1, 7, 50, HIGH_WATER_BYTES, 10 * HIGH_WATER_BYTES]), st.just(0)
    ),
    st.tuples(st.just("turn"), SIDE_INDEX, st.just(0), st.just(0)),
)
END = st.sampled_from(["left", "right", "both", "broken"])


@given(
    st.tuples(st.integers(1, 4), st.integers(1, 4)), st.lists(ACTION, max_size=60), END, st.lists(ACTION, max_size=30)
)
@pytest.mark.virtual_time
async def test_every_request_completes_exactly_once_in_any_interleaving(
    granted: tuple[int, int], before: list[tuple[str, int, int, int]], end: str, after: list[tuple[str, int, int, int]]
) -> None:
    model = LinkModel(granted)
    await model.joined.settle()
    for action in before:
        await apply_action(model, *action)
    left, right = model.sides
    for side in {"left": [left], "right": [right], "both": [left, right], "broken": []}[end]:
        side.link.send_goodbye()
    for action in after:
        await apply_action(model, *action)
    if end == "broken":
        left.link.abort()
    await model.joined.settle()
    while left.received or right.received:
        for side in (left, right):
            model.send_response(side, 0, 1)
        await model.joined.settle()
    for side in (left, right):
        assert side.link.closed_event.is_set()
        assert side.link.pending_count == 0
    for tracked in model.by_body.values():
        model.check(tracked, end == "broken")


async def apply_action(model: LinkModel, action: str, side_index: int, size: int, index: int) -> None:
    side = model.sides[side_index]
    match action:
        case "ask":
            model.send_request(side, size)
        case "answer":
            model.send_response(side, index, size)
        case "cancel":
            model.cancel(side, index)
        case "move":
            model.move(side_index, size)
        case "turn":
            await run_loop_once()

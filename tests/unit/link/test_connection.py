"""Tests of two link peers joined in memory: requests, flow control, cancellation, shutdown and protocol errors."""

import asyncio
import json

import pytest

from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.link import frames as link_frames
from meshq.link.connection import (
    HELLO_TIMEOUT_SECONDS,
    MAX_EXTRA_UNREAD_RESPONSES,
    WRITE_STALL_TIMEOUT_SECONDS,
    Link,
)
from meshq.link.frames import MAX_BODY_BYTES, FrameKind, Hello, Pong
from meshq.runtime.request_queue import RequestQueue
from tests.support.fakes.doubles import run_loop_once
from tests.support.link_peers import (
    GET,
    HIGH_WATER_BYTES,
    OutcomeRecorder,
    RawLinkPeer,
    RecordingLinkHandler,
    TransportPair,
    connect_links,
    ok,
    post,
)
from tests.support.virtual_time import pass_time

pytestmark = pytest.mark.virtual_time

HELLO = link_frames.encode_hello(Hello(4096))


def summarize_outcomes(outcomes: OutcomeRecorder) -> list[FailureKind | int]:
    return [outcome.kind if isinstance(outcome, RequestFailure) else outcome.status for outcome in outcomes]


# --- requests and responses -------------------------------------------------------------------------------------------


async def test_both_peers_can_send_requests_and_receive_responses_out_of_order() -> None:
    one, two = RecordingLinkHandler(), RecordingLinkHandler()
    left, right, joined = await connect_links(one, two)
    to_right, to_left = OutcomeRecorder(), OutcomeRecorder()
    for body in (b"a", b"b"):
        left.request(post(body), 5, to_right.callback())
    right.request(GET, 5, to_left.callback())
    await joined.settle()
    assert [exchange.request.body for exchange in two.exchanges] == [b"a", b"b"]
    assert (left.pending_count, right.pending_count) == (2, 1)
    two.exchanges[1].respond(ok(b"B"))
    two.exchanges[0].respond(ok(b"A"))
    one.exchanges[0].fail(RequestFailure(FailureKind.TIMEOUT, "too slow"))
    await joined.settle()
    assert to_right == [ok(b"B"), ok(b"A")]
    assert to_left == [RequestFailure(FailureKind.TIMEOUT, "too slow")]
    assert (left.pending_count, right.pending_count) == (0, 0)


async def test_request_and_response_arrive_unchanged() -> None:
    request = HttpRequest(b"PUT", b"/a?b=%20", [(b"X-A", b"1"), (b"x-a", b"\xe9")], b"")
    response = HttpResponse(299, [(b"Set-Cookie", b"a"), (b"Set-Cookie", b"b")], bytes(range(256)))

    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    left.request(request, 5, outcomes.callback())
    await joined.settle()
    assert served.exchanges[0].request == request
    served.exchanges[0].respond(response)
    served.exchanges[0].respond(ok())  # a second response is ignored
    await joined.settle()
    assert outcomes == [response]


async def test_frames_of_one_loop_iteration_are_sent_in_one_write() -> None:
    left, _, joined = await connect_links(RecordingLinkHandler(), RecordingLinkHandler())
    writes: list[bytes] = []
    joined.transports[0].write = writes.append  # type: ignore[method-assign]
    for _ in range(20):
        left.request(GET, 5, OutcomeRecorder().callback())
    await run_loop_once()
    await run_loop_once()
    assert len(writes) == 1


@pytest.mark.parametrize("frames", [1, 2], ids=["alone", "with-another"])
async def test_frame_decoding_does_not_depend_on_split_position(frames: int) -> None:
    stream = HELLO + b"".join(link_frames.encode_request(n, post(b"x" * 20)) for n in range(frames))
    for cut in range(1, len(stream)):
        served = RecordingLinkHandler()
        link = Link(served)
        joined = TransportPair(link, RawLinkPeer(None))
        link.data_received(stream[:cut])
        link.data_received(stream[cut:])
        assert [exchange.request_id for exchange in served.exchanges] == list(range(frames))
        await joined.settle()


# --- flow control -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_requests_that_wait_for_the_cpu_keep_their_order_and_can_be_cancelled(is_overloaded: bool) -> None:
    served, queue = RecordingLinkHandler(), RequestQueue()
    if is_overloaded:
        queue.report_overload()
    link = Link(served, request_queue=queue)
    joined = TransportPair(link, RawLinkPeer(None))
    requests = b"".join(link_frames.encode_request(number, GET) for number in range(200))

    link.data_received(HELLO + requests + link_frames.encode_cancel(150))
    assert 0 < len(served.exchanges) < 50
    await joined.settle()
    await pass_time(0.1)

    assert [exchange.request_id for exchange in served.exchanges] == [*range(150), *range(151, 200)]


async def test_requests_over_peer_concurrency_limit_are_queued_in_order() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served, right_grant=2)
    for body in (b"1", b"2", b"3", b"4"):
        left.request(post(body), 5, outcomes.callback())
    await joined.settle()
    assert [exchange.request.body for exchange in served.exchanges] == [b"1", b"2"]
    served.exchanges[1].respond(ok())
    await joined.settle()
    assert [exchange.request.body for exchange in served.exchanges] == [b"1", b"2", b"3"]
    for exchange in served.exchanges:
        exchange.respond(ok())
    await joined.settle()
    served.exchanges[3].respond(ok())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [200] * 4


async def test_new_requests_are_queued_while_peer_does_not_read() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    left.request(post(bytes(2 * HIGH_WATER_BYTES)), 5, outcomes.callback())
    await run_loop_once()
    await asyncio.sleep(0)  # the frame is written but not read
    left.request(GET, 5, outcomes.callback())
    await run_loop_once()
    await run_loop_once()
    assert len(joined.transports[0].unsent) < 2 * HIGH_WATER_BYTES + 100
    assert left.pending_count == 2
    await joined.settle()
    assert len(served.exchanges) == 2


async def test_large_responses_in_both_directions_do_not_deadlock() -> None:
    one, two, outcomes = RecordingLinkHandler(), RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(one, two)
    for _ in range(4):
        left.request(GET, 50, outcomes.callback())
        right.request(GET, 50, outcomes.callback())
    await joined.settle()
    for exchange in (
        *one.exchanges,
        *two.exchanges,
    ):  # both peers overfill their socket buffers before either reads
        exchange.respond(ok(bytes(2 * HIGH_WATER_BYTES)))
    await run_loop_once()
    await run_loop_once()
    assert all(len(wire.unsent) > HIGH_WATER_BYTES for wire in joined.transports)
    await joined.settle()
    assert summarize_outcomes(outcomes) == [200] * 8


@pytest.mark.parametrize("flood", ["requests", "pings"])
async def test_reading_pauses_when_peer_floods_without_reading(flood: str) -> None:
    granted = 10

    left = Link(lambda exchange: exchange.respond(ok(bytes(HIGH_WATER_BYTES))), max_concurrent_requests=granted)
    raw = RawLinkPeer()
    joined = TransportPair(left, raw)
    await joined.settle()
    local_wire, remote_wire = joined.transports
    raw.transport.pause_reading()  # type: ignore[attr-defined]
    sent = 0
    while local_wire.reading:
        assert sent <= 2 * (granted + MAX_EXTRA_UNREAD_RESPONSES), "unread responses are bounded"
        frame = link_frames.encode_ping(sent) if flood == "pings" and sent else link_frames.encode_request(sent, GET)
        raw.send(frame)
        remote_wire.transfer()
        await run_loop_once()
        await run_loop_once()
        sent += 1
    assert sent >= granted
    raw.transport.resume_reading()  # type: ignore[attr-defined]
    await joined.settle()
    assert local_wire.reading
    responses = [kind for kind in raw.frame_kinds() if kind in (FrameKind.RESPONSE, FrameKind.PONG)]
    assert len(responses) == sent
    raw.transport.abort()  # type: ignore[attr-defined]
    await joined.settle()


async def test_responses_are_dropped_while_unread_ones_overdraw_the_memory_budget() -> None:
    body, budget, served, outcomes = (
        bytes(2**20),
        MemoryBudget(2**20),
        RecordingLinkHandler(),
        OutcomeRecorder(),
    )
    app = Link(RecordingLinkHandler())
    joined = TransportPair(Link(served, memory=budget), app)
    await joined.settle()
    for request in (GET, GET, GET, post(b"")):
        app.request(request, 5, outcomes.callback())
    await joined.settle()
    for exchange in served.exchanges:
        exchange.respond(ok(body))
    assert budget.reserved_bytes == 2 * len(body)
    await run_loop_once()
    joined.transports[0].transfer(len(body) + 2**10)
    app.request(GET, 5, outcomes.callback())
    await run_loop_once()
    joined.transports[1].transfer()
    served.exchanges[4].respond(ok(body))
    await joined.settle()
    assert summarize_outcomes(outcomes) == [200, 200, 502, 502, 200]
    assert [json.loads(outcome.body)["retryable"] for outcome in outcomes if outcome.status == 502] == [True, False]
    assert budget.reserved_bytes == 0


# --- cancellation and timeouts ----------------------------------------------------------------------------------------


async def test_cancel_completes_request_once_and_notifies_peer() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    cancel = left.request(GET, 5, outcomes.callback())
    await joined.settle()
    cancel()
    cancel()
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CANCELLED]
    assert served.cancelled == [served.exchanges[0].request_id]
    served.exchanges[0].respond(ok())
    await joined.settle()
    assert len(outcomes) == 1


async def test_link_stays_usable_when_request_is_cancelled_while_its_response_is_in_transit() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(RecordingLinkHandler(), served)
    cancel = left.request(GET, 5, outcomes.callback())
    await joined.settle()
    served.exchanges[0].respond(ok())
    cancel()
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CANCELLED]
    assert served.cancelled == []
    right.request(GET, 5, OutcomeRecorder().callback())  # the link still works
    left.request(GET, 5, outcomes.callback())
    await joined.settle()
    assert len(served.exchanges) == 2


async def test_request_cancelled_while_queued_is_never_sent() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served, right_grant=1)
    left.request(post(b"1"), 5, outcomes.callback())
    left.request(post(b"2"), 5, outcomes.callback())()
    left.request(post(b"3"), 5, outcomes.callback())
    await joined.settle()
    served.exchanges[0].respond(ok())
    await joined.settle()
    assert [exchange.request.body for exchange in served.exchanges] == [b"1", b"3"]
    assert summarize_outcomes(outcomes) == [FailureKind.CANCELLED, 200]


async def test_timeout_is_reported_as_connection_refused_only_if_request_was_never_sent() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served, right_grant=1)
    left.request(post(b"1"), 3, outcomes.callback())
    left.request(post(b"2"), 2, outcomes.callback())
    left.request(post(b"3"), 9, outcomes.callback())
    await joined.settle()
    await pass_time(2.5)
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED]
    await pass_time(1)
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED, FailureKind.TIMEOUT]
    assert [exchange.request.body for exchange in served.exchanges] == [b"1", b"3"]
    assert served.cancelled == [served.exchanges[0].request_id]


async def test_callback_exception_does_not_affect_other_requests(caplog: pytest.LogCaptureFixture) -> None:
    def handle(exchange: object) -> None:
        raise RuntimeError("not this one")

    outcomes = OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), handle)

    def done(outcome: object) -> None:
        raise RuntimeError("nor this")

    left.request(GET, 5, done)
    left.request(GET, 5, outcomes.callback())
    await joined.settle()
    assert outcomes == [RequestFailure(FailureKind.CONNECTION_BROKEN, "internal error")]
    assert {record.exc_info[1].args[0] for record in caplog.records if record.exc_info} == {"not this one", "nor this"}  # type: ignore[union-attr]


# --- pings --------------------------------------------------------------------------------------------------------------------------


async def test_ping_returns_peer_health() -> None:
    right = Link(RecordingLinkHandler(), get_health=lambda: Pong("the database is unavailable", True))
    left = Link(RecordingLinkHandler())
    joined = TransportPair(left, right)
    ping_task = asyncio.ensure_future(left.ping(2))
    await joined.settle()
    assert await ping_task == Pong("the database is unavailable", True)


async def test_ping_returns_none_on_timeout_or_closed_link() -> None:
    left, _, joined = await connect_links(RecordingLinkHandler(), RecordingLinkHandler())
    assert await left.ping(2) is None  # no data is transferred
    ping_task = asyncio.ensure_future(left.ping(2))
    await run_loop_once()
    left.abort()
    await joined.settle()
    assert await ping_task is None
    assert await left.ping(2) is None


# --- shutdown ---------------------------------------------------------------------------------------------------------


async def test_draining_link_closes_after_requests_finish_in_both_directions() -> None:
    one, two, outcomes = RecordingLinkHandler(), RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(one, two)
    left.request(GET, 5, outcomes.callback())
    right.request(GET, 5, outcomes.callback())
    await joined.settle()
    left.send_goodbye()
    left.send_goodbye()
    await joined.settle()
    assert right.is_remote_draining
    assert not left.closed_event.is_set()
    one.exchanges[0].respond(ok())
    await joined.settle()
    assert not left.closed_event.is_set()
    left.request(post(b"finishing needs this"), 5, outcomes.callback())  # a draining peer can still send requests
    await joined.settle()
    two.exchanges[0].respond(ok())
    two.exchanges[1].respond(ok())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [200] * 3
    assert left.closed_event.is_set()
    assert right.closed_event.is_set()


async def test_idle_link_closes_immediately_after_goodbye_frame() -> None:
    left, right, joined = await connect_links(RecordingLinkHandler(), RecordingLinkHandler())
    left.send_goodbye()
    await joined.settle()
    assert left.closed_event.is_set()
    assert right.closed_event.is_set()


async def test_request_sent_just_as_peer_starts_draining_fails_with_connection_refused() -> None:
    """The request can then be retried elsewhere without counting against the retry limit."""
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(served, RecordingLinkHandler())
    left.send_goodbye()
    right.request(GET, 5, outcomes.callback())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED]
    assert served.exchanges == []
    assert left.closed_event.is_set()


async def test_queued_requests_are_rejected_when_peer_starts_draining() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(RecordingLinkHandler(), served, right_grant=1)
    left.request(post(b"1"), 5, outcomes.callback())
    left.request(post(b"2"), 5, outcomes.callback())
    await joined.settle()
    right.send_goodbye()
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED]
    left.request(GET, 5, outcomes.callback())
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED] * 2
    served.exchanges[0].respond(ok())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_REFUSED, FailureKind.CONNECTION_REFUSED, 200]
    assert left.closed_event.is_set()


async def test_open_requests_complete_when_both_peers_drain_simultaneously() -> None:
    one, two, outcomes = RecordingLinkHandler(), RecordingLinkHandler(), OutcomeRecorder()
    left, right, joined = await connect_links(one, two)
    left.request(GET, 5, outcomes.callback())
    right.request(GET, 5, outcomes.callback())
    await joined.settle()
    left.send_goodbye()
    right.send_goodbye()
    await joined.settle()
    one.exchanges[0].respond(ok())
    two.exchanges[0].respond(ok())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [200, 200]
    assert left.closed_event.is_set()
    assert right.closed_event.is_set()


async def test_connection_loss_fails_requests_and_notifies_handlers() -> None:
    one, two, open_, waiting, late = (
        RecordingLinkHandler(),
        RecordingLinkHandler(),
        OutcomeRecorder(),
        OutcomeRecorder(),
        OutcomeRecorder(),
    )
    left, right, joined = await connect_links(one, two, right_grant=1)
    left.request(GET, 5, open_.callback())
    left.request(GET, 5, waiting.callback())
    right.request(GET, 5, OutcomeRecorder().callback())
    await joined.settle()
    left.abort()
    left.request(GET, 5, late.callback())
    await joined.settle()
    assert summarize_outcomes(open_) == [FailureKind.CONNECTION_BROKEN]
    assert summarize_outcomes(waiting) == summarize_outcomes(late) == [FailureKind.CONNECTION_REFUSED]
    assert one.cancelled == [one.exchanges[0].request_id]
    assert two.cancelled == [two.exchanges[0].request_id]
    one.exchanges[0].respond(ok())
    left.send_goodbye()
    assert joined.transports[0].unsent == b""


async def test_hello_goodbye_and_disconnect_callbacks_run_once_in_order() -> None:
    events: list[str] = []

    left = Link(
        RecordingLinkHandler(),
        on_hello=lambda _: events.append("hello"),
        on_goodbye=lambda _: events.append("goodbye"),
        on_disconnect=lambda _: events.append("end"),
    )
    right = Link(RecordingLinkHandler())
    joined = TransportPair(left, right)
    await joined.settle()
    right.send_goodbye()
    await joined.settle()
    assert events == ["hello", "goodbye", "end"]


# --- link timeouts ----------------------------------------------------------------------------------------------------


async def test_peer_that_sends_no_hello_frame_is_disconnected_after_timeout() -> None:
    left = Link(RecordingLinkHandler())
    TransportPair(left, RawLinkPeer(None))
    loop = asyncio.get_running_loop()
    await pass_time(HELLO_TIMEOUT_SECONDS - 1)
    left.check_timeouts(loop.time())
    assert not left._transport.is_closing()
    await pass_time(1)
    left.check_timeouts(loop.time())
    assert left._transport.is_closing()


@pytest.mark.parametrize("leaving", [False, True])
async def test_peer_that_stops_reading_is_disconnected(leaving: bool) -> None:
    served = RecordingLinkHandler()
    left, right, joined = await connect_links(served, RecordingLinkHandler())
    right.request(GET, 500, OutcomeRecorder().callback())
    await joined.settle()
    loop, local_wire = asyncio.get_running_loop(), joined.transports[0]
    if leaving:
        left.send_goodbye()
        await joined.settle()
    served.exchanges[0].respond(ok(bytes(3 * HIGH_WATER_BYTES)))
    for _ in range(3):
        await pass_time(WRITE_STALL_TIMEOUT_SECONDS - 1)
        left.check_timeouts(loop.time())
        local_wire.transfer(1000)  # slow, but it reads
        left.check_timeouts(loop.time())
    assert local_wire.unsent
    await pass_time(WRITE_STALL_TIMEOUT_SECONDS + 1)
    left.check_timeouts(loop.time())
    assert not local_wire.unsent
    assert left._transport.is_closing()


# --- size limits and malformed frames ---------------------------------------------------------------------------------


async def test_bodies_over_limit_fail_as_too_large() -> None:
    served, outcomes, back = RecordingLinkHandler(), OutcomeRecorder(), OutcomeRecorder()
    left = Link(served, max_body=10, max_stream_body=0)
    right = Link(lambda exchange: exchange.respond(ok(exchange.request.body or b"")))
    joined = TransportPair(left, right)
    await joined.settle()
    for size in (10, 11):
        right.request(post(bytes(size)), 5, outcomes.callback())
        left.request(post(bytes(size)), 5, back.callback())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [413]
    assert summarize_outcomes(back) == [200, FailureKind.TOO_LARGE]
    assert len(served.exchanges) == 1


async def test_message_too_large_for_frame_fails_only_its_request() -> None:
    huge = bytes(MAX_BODY_BYTES + 1)
    many = [(b"x", b"y")] * 700

    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    left.request(HttpRequest(b"GET", b"/", many, None), 5, outcomes.callback())
    assert summarize_outcomes(outcomes) == [413]
    for _ in range(3):
        left.request(GET, 5, outcomes.callback())
    await joined.settle()
    served.exchanges[0].respond(ok(huge))
    served.exchanges[1].respond(HttpResponse(200, many, b""))
    served.exchanges[2].respond(ok(bytes(MAX_BODY_BYTES)))
    await joined.settle()
    assert summarize_outcomes(outcomes) == [413, FailureKind.TOO_LARGE, FailureKind.TOO_LARGE, 200]


@pytest.mark.parametrize(
    "request_",
    [
        HttpRequest(b"GET", b"http://orders.mesh/", [], None),
        HttpRequest(b"GET", b"*", [], None),
        HttpRequest(b"GET", b"/a b", [], None),
        HttpRequest(b"GET", b"/\r\nX: y", [], None),
        HttpRequest(b"GET", b"/" + b"a" * 9000, [], None),
        HttpRequest(b"GET /", b"/", [], None),
        HttpRequest(b"GET", b"/", [(b"X", b"a\r\nY: b")], None),
        HttpRequest(b"GET", b"/", [(b"X", b"a\x01b")], None),
        HttpRequest(b"GET", b"/", [(b"X: y", b"a")], None),
        HttpRequest(b"GET", b"/", [(b"", b"a")], None),
        HttpRequest(b"GET", b"/", [(b"Host", b"a"), (b"hOST", b"b")], None),
        HttpRequest(b"GET", b"/", [(b"X", bytes(129 * 1024))], None),
        HttpRequest(b"GET", b"/", [(b"X", b"y")] * 530, None),
    ],
)
async def test_invalid_request_gets_400_and_link_stays_usable(request_: HttpRequest) -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    left.request(request_, 5, outcomes.callback())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [400]
    assert served.exchanges == []
    left.request(GET, 5, outcomes.callback())
    await joined.settle()
    assert len(served.exchanges) == 1


async def test_invalid_response_fails_request_with_connection_broken() -> None:
    served, outcomes = RecordingLinkHandler(), OutcomeRecorder()
    left, _, joined = await connect_links(RecordingLinkHandler(), served)
    for _ in range(3):
        left.request(GET, 5, outcomes.callback())
    await joined.settle()
    served.exchanges[0].respond(HttpResponse(200, [(b"X", b"a\r\nb")], b""))
    served.exchanges[1].respond(HttpResponse(100, [], b""))
    served.exchanges[2].respond(ok())
    await joined.settle()
    assert summarize_outcomes(outcomes) == [FailureKind.CONNECTION_BROKEN, FailureKind.CONNECTION_BROKEN, 200]


PROTOCOL_VIOLATIONS = {
    "a frame before HELLO": link_frames.encode_request(1, GET),
    "GOODBYE before HELLO": link_frames.encode_goodbye() + HELLO,
    "HELLO twice": HELLO + HELLO,
    "an id that is open": HELLO + link_frames.encode_request(1, GET) * 2,
    "more than was granted": HELLO + b"".join(link_frames.encode_request(n, GET) for n in range(11)),
    "a negative id": HELLO + link_frames._encode_frame([4, -1]),
    "a huge id": HELLO + link_frames._encode_frame([4, 2**53]),
    "an id that is none": HELLO + link_frames._encode_frame([4, True]),
    "no id": HELLO + link_frames._encode_frame([1]),
    "a frame that is too long": HELLO + b"\xff\xff\xff\xff",
    "a frame that is empty": HELLO + bytes(4),
    "a frame that is no array": HELLO + b"\0\0\0\1\x80",
    "what is not msgpack": HELLO + b"\0\0\0\1\xc1",
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
}


@pytest.mark.parametrize("data", PROTOCOL_VIOLATIONS.values(), ids=PROTOCOL_VIOLATIONS)
async def test_protocol_violation_closes_link(data: bytes, caplog: pytest.LogCaptureFixture) -> None:
    link, raw = Link(RecordingLinkHandler(), max_concurrent_requests=10), RawLinkPeer(None)
    joined = TransportPair(link, raw)
    raw.send(data)
    await joined.settle()
    assert link.closed_event.is_set()
    assert raw.closed
    assert "protocol error on the link" in caplog.text


async def test_unsolicited_pong_does_not_close_link() -> None:
    link, raw = Link(RecordingLinkHandler()), RawLinkPeer(None)
    joined = TransportPair(link, raw)
    raw.send(HELLO, link_frames.encode_pong(0, Pong()))
    await joined.settle()
    assert not link.closed_event.is_set()


async def test_unknown_frame_kinds_unknown_ids_and_extra_elements_are_ignored() -> None:
    served, raw = RecordingLinkHandler(), RawLinkPeer(None)
    link = Link(served)
    joined = TransportPair(link, raw)
    raw.send(
        link_frames._encode_frame([77, "of a later version"]),
        link_frames._encode_frame([0, {"requests": 5, "later": [1]}, "more"]),
        link_frames._encode_frame([1, 1, b"GET", b"/", [], None, "more"]),
        link_frames.encode_cancel(99),
        link_frames.encode_response(99, ok()),
        link_frames.encode_pong(99, Pong()),
        link_frames._encode_frame([7, 3, "more"]),
    )
    await joined.settle()
    assert [exchange.request_id for exchange in served.exchanges] == [1]
    assert raw.frame_kinds() == [FrameKind.HELLO, FrameKind.PONG]
    assert not link.closed_event.is_set()
    raw.transport.abort()  # type: ignore[attr-defined]
    await joined.settle()

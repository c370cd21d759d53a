"""Batching: concurrent request-reply calls share one broker message, and each still gets its own response."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.names import parse_version
from meshq.core.protocol.message import DeadLetter, ErrorReply, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.registry.instances import Instance, InstanceLoad, InstanceState, ServiceRecord, Snapshot
from meshq.core.traffic.limits import MAX_BATCH_BYTES, get_call_batch_size, shrink_to_fit, split_into_batches
from tests.support.harness import Harness, Pod


async def start_pods(harness: Harness, concurrency: int = 16, **settings: str) -> tuple[Pod, Pod]:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY=str(concurrency), **settings)
    orders.app.handler = lambda request: request.respond(200, request.target.encode())
    return orders, await harness.start_client("checkout")


def batches(pod: Pod) -> list[list[str]]:
    """The request targets in each message that the pod has sent."""
    messages = [decode(publication.body) for publication in pod.broker.published if publication.kind == "call"]
    return [[each.target.decode() for each in message if isinstance(each, Request)] for message in messages]


def start_calls(pod: Pod, count: int, **options: Any) -> "asyncio.Future[Any]":
    return asyncio.gather(*(pod.call("orders", f"GET /{number}", **options) for number in range(count)))


@pytest.mark.parametrize(("concurrency", "sizes"), [(4, [1] * 6), (16, [4, 2]), (64, [6])])
async def test_call_batch_uses_at_most_a_quarter_of_the_capacity_of_an_instance(
    harness: Harness, concurrency: int, sizes: list[int]
) -> None:
    _, checkout = await start_pods(harness, concurrency)

    responses = await start_calls(checkout, 6)

    assert [len(batch) for batch in batches(checkout)] == sizes
    assert [response.body for response in responses] == [b"/%d" % number for number in range(6)]
    assert len({response.headers["Meshq-Message-Id"] for response in responses}) == 6


async def test_call_batch_size_is_limited_by_the_instance_with_the_lowest_capacity(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    await start_calls(checkout, 4)
    (await harness.start("orders", MESHQ_APP_CONCURRENCY="8")).app.respond_with(200)

    await start_calls(checkout, 4)

    assert [len(batch) for batch in batches(checkout)] == [4, 2, 2]


async def test_under_load_calls_made_in_consecutive_event_loop_iterations_share_a_batch(harness: Harness) -> None:
    _, checkout = await start_pods(harness)

    for target in ("/first", "/a", "/b", "/c"):
        checkout.call("orders", f"GET {target}")
        await asyncio.sleep(0)
    await harness.settle()

    assert batches(checkout) == [["/first"], ["/a", "/b", "/c"]]


async def test_only_calls_with_the_same_timeout_share_a_batch(harness: Harness) -> None:
    """The broker expires a message as a whole."""
    _, checkout = await start_pods(harness)

    for target, timeout in [("/a", "1s"), ("/b", "2s"), ("/c", "1s")]:
        checkout.call("orders", f"GET {target}", headers={"Meshq-Timeout": timeout})
    await harness.settle()

    assert batches(checkout) == [["/a", "/c"], ["/b"]]
    assert [publication.expiration_ms for publication in checkout.broker.published] == [1000, 2000]


@pytest.mark.parametrize("header", ["Meshq-Priority", "Meshq-Key", "Meshq-Deadline"])
async def test_calls_with_a_priority_or_an_ordering_key_or_a_deadline_are_not_batched(
    harness: Harness, header: str
) -> None:
    _, checkout = await start_pods(harness, MESHQ_ORDERED="1")

    await start_calls(checkout, 2, headers={header: str(harness.now_ms + 1000) if "Deadline" in header else "high"})

    assert batches(checkout) == [["/0"], ["/1"]]


async def test_every_call_of_an_unroutable_batch_is_rejected(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    await harness.registry.register(
        Instance("orders", "a", parse_version("1.0.0"), (1,), InstanceState.READY, load=InstanceLoad(0, 16))
    )
    await harness.sync()

    responses = await start_calls(checkout, 3)

    assert batches(checkout) == [["/0", "/1", "/2"]]
    assert [response.error for response in responses] == ["no-such-version"] * 3


async def test_nacked_batch_is_resent_even_if_its_first_caller_has_disconnected(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.handler = None
    first, *_ = (checkout.call("orders", f"GET /{number}") for number in range(3))
    await harness.settle()
    first.cancel()
    await asyncio.sleep(1)
    for _ in range(20):  # enough later batches to trigger the cleanup of finished ones
        start_calls(checkout, 2).add_done_callback(lambda calls: calls.exception())
        await harness.settle()

    harness.faults.report_lost_sends(checkout, checkout.broker.published[0].message_id)

    assert sorted(batches(checkout)[21:]) == [["/1"], ["/2"]]


async def test_call_is_removed_from_its_batch_if_its_caller_disconnects_before_the_batch_is_sent(
    harness: Harness,
) -> None:
    orders, checkout = await start_pods(harness)
    orders.app.handler = None
    checkout.call("orders", "GET /pending")  # under load, a batch stays open for another iteration
    await harness.settle()
    writers = [(await asyncio.open_connection("127.0.0.1", checkout.port))[1] for _ in range(3)]

    for number, writer in enumerate(writers):
        writer.write(b"GET /v1/call/orders/%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % number)
    await asyncio.sleep(0)
    writers[0].transport.abort()
    await harness.settle()

    assert batches(checkout) == [["/pending"], ["/1", "/2"]]
    assert await checkout.metric("meshq_outbound_requests_total", code="client-closed") == 1
    for writer in writers:
        writer.close()


async def test_call_batch_is_sent_once_broker_backpressure_ends(harness: Harness) -> None:
    _, checkout = await start_pods(harness)

    with harness.faults.block_sends(checkout):
        calls = start_calls(checkout, 2)
        await asyncio.sleep(1)

    assert [response.body for response in await calls] == [b"/0", b"/1"]


# --- size limits ------------------------------------------------------------------------------------------------------


@given(st.lists(st.integers(0, 2 * MAX_BATCH_BYTES)), st.integers(1, 20))
def test_splitting_into_batches_preserves_order_and_respects_count_and_size_limits(
    sizes: list[int], max_size: int
) -> None:
    batched = list(split_into_batches(sizes, lambda size: size, max_size))
    assert [size for group in batched for size in group] == sizes
    assert all(len(group) == 1 or (len(group) <= max_size and sum(group) <= MAX_BATCH_BYTES) for group in batched)
    assert all(batched)


@pytest.mark.parametrize(
    ("capacity", "state", "size"),
    [
        (64, InstanceState.READY, 16),
        (10_000, InstanceState.READY, 16),
        (3, InstanceState.READY, 1),
        (64, InstanceState.DOWN, 1),
    ],
)
def test_batch_size_is_between_1_and_16(capacity: int, state: InstanceState, size: int) -> None:
    version = parse_version("1.0.0")
    instance = Instance("orders", "a", version, (1,), state, load=InstanceLoad(0, capacity))
    snapshot = Snapshot(1, {"orders": ServiceRecord("orders", {1: version}, (instance,))})

    assert get_call_batch_size("orders.v1", snapshot) == size
    assert get_call_batch_size("orders.v2", snapshot) == get_call_batch_size("billing.v1", snapshot) == 1


def test_truncating_an_oversized_result_keeps_its_callback_and_trace_context() -> None:
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    result = Response("m1", 200, [], b"x" * 2000, "orders/1.0.0/a", callback=b"/done", traceparent=trace)
    (error_reply,) = decode(shrink_to_fit(encode(result), 1000))
    assert isinstance(error_reply, ErrorReply)
    assert (error_reply.callback, error_reply.traceparent) == (b"/done", trace)


def test_truncating_the_dead_letter_of_an_undecodable_message_keeps_the_start_of_its_body() -> None:
    dead_letter = DeadLetter("m1", "unsendable", "", "orders.v1.work", 0, "shop/1.0.0/a", b"garbage" * 5000)
    (truncated,) = decode(shrink_to_fit(encode(dead_letter), 25_000))
    assert isinstance(truncated, DeadLetter)
    assert (truncated.original_size, len(encode(truncated)) <= 25_000) == (35_000, True)
    assert truncated.body.startswith(b"garbage" * 1000)

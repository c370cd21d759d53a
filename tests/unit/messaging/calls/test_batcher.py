"""Batching: concurrent request-reply calls share one broker message, and each still gets its own response."""

import asyncio
import gc
import weakref
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.protocol.message import DeadLetter, ErrorReply, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.traffic.message_size import MAX_BATCH_BYTES, shrink_to_fit, split_into_batches
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.tasks import BackgroundTasks
from tests.support.harness import Harness, Pod


async def start_pods(harness: Harness, concurrency: int = 16, **settings: str) -> tuple[Pod, Pod]:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY=str(concurrency), **settings)
    orders.app.handler = lambda request: request.respond(200, request.target.encode())
    return orders, await harness.start_client("checkout")


def batches(pod: Pod) -> list[list[str]]:
    """The request targets in each message that the pod has sent."""
    messages = [decode(publication.body) for publication in pod.broker.published if publication.kind != "reply"]
    requests = [[each.target.decode() for each in message if isinstance(each, Request)] for message in messages]
    return list(filter(None, requests))


def start_calls(pod: Pod, count: int, **options: Any) -> asyncio.Future[Any]:
    return asyncio.gather(*(pod.call("orders", f"GET /{number}", **options) for number in range(count)))


@pytest.mark.parametrize(("concurrency", "sizes"), [(2, [1] * 6), (8, [4, 2]), (64, [6])])
async def test_call_batch_uses_at_most_half_of_the_capacity_of_an_instance(
    harness: Harness, concurrency: int, sizes: list[int]
) -> None:
    _, checkout = await start_pods(harness, concurrency)

    responses = await start_calls(checkout, 6)

    assert [len(batch) for batch in batches(checkout)] == sizes
    assert [response.body for response in responses] == [b"/%d" % number for number in range(6)]
    assert len({response.headers["Meshq-Message-Id"] for response in responses}) == 6


async def test_under_load_calls_made_in_consecutive_event_loop_iterations_share_a_batch(harness: Harness) -> None:
    _, checkout = await start_pods(harness)
    await checkout.look_up("orders")

    for target in ("/first", "/a", "/b", "/c"):
        checkout.call("orders", f"GET {target}")
        await asyncio.sleep(0)
    await harness.settle()

    assert batches(checkout) == [["/first"], ["/a", "/b", "/c"]]


async def test_each_queued_call_is_a_message_of_its_own(harness: Harness) -> None:
    orders, checkout = await start_pods(harness)
    await orders.api("POST /v1/self/pause")
    await harness.sync()

    start_calls(checkout, 5).add_done_callback(lambda calls: calls.exception())

    assert await harness.depth("meshq.orders.v1.call") == (5, 0)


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


def test_truncating_an_oversized_result_keeps_its_callback_and_trace_context() -> None:
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    result = Response(
        id="m1",
        status=200,
        headers=[],
        body=b"x" * 2000,
        served_by="orders/1.0.0/a",
        callback=b"/done",
        traceparent=trace,
    )
    (error_reply,) = decode(shrink_to_fit(encode(result), 1000))
    assert isinstance(error_reply, ErrorReply)
    assert (error_reply.callback, error_reply.traceparent) == (b"/done", trace)


def test_truncating_the_dead_letter_of_an_undecodable_message_keeps_the_start_of_its_body() -> None:
    dead_letter = DeadLetter(
        id="m1",
        reason="unsendable",
        detail="",
        queue="orders.v1.work",
        at_ms=0,
        instance="shop/1.0.0/a",
        body=b"garbage" * 5000,
    )
    (truncated,) = decode(shrink_to_fit(encode(dead_letter), 25_000))
    assert isinstance(truncated, DeadLetter)
    assert (truncated.original_size, len(encode(truncated)) <= 25_000) == (35_000, True)
    assert truncated.body.startswith(b"garbage" * 1000)


@pytest.mark.usefixtures("harness")  # for its virtual time
async def test_batches_grow_with_a_steady_load() -> None:
    sizes, tasks = list[int](), BackgroundTasks()

    async def publish(_: str, items: list[int]) -> None:
        sizes.append(len(items))
        await asyncio.sleep(0.005)

    operation = BatchedOperation(publish, 50, tasks)
    for number in range(100):
        operation.submit("results", number)
        await asyncio.sleep(0.001)
    await tasks.join()

    assert (sizes[0], sum(sizes)) == (1, 100)
    assert max(sizes) in range(4, 7)


async def test_failed_batch_frees_its_items_without_the_garbage_collector() -> None:
    tasks = BackgroundTasks()

    async def fail(_: str, items: list[set[int]]) -> None:
        raise ConnectionError

    item = {1}
    reference = weakref.ref(item)
    gc.disable()
    try:
        with suppress(ConnectionError):
            await BatchedOperation(fail, 50, tasks).submit("jobs", item)
        del item
        await tasks.join()
        await asyncio.sleep(0)  # the event loop holds the failed future until this step ends

        assert reference() is None
    finally:
        gc.enable()

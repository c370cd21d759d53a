"""Route policies with messages in flight: traffic splitting, mirroring and the backlog limit."""

import asyncio

import pytest

from tests.contract.delivery.brokers import all_brokers
from tests.contract.delivery.helpers import get_numbers, pause, wait_for_numbers, wait_for_requests, wait_for_result
from tests.support.harness import Harness, Pod, Response

pytestmark = all_brokers

ASYNC = {"Prefer": "respond-async"}
both_kinds = pytest.mark.parametrize(("headers", "status"), [({}, 200), (ASYNC, 202)], ids=["request-reply", "durable"])


async def start_versions(harness: Harness) -> tuple[Pod, Pod, Pod]:
    first, second = [await harness.start("orders", version) for version in ("1.0.0", "2.0.0")]
    for pod in (first, second):
        pod.app.respond_with(200)
    return await harness.start_client("checkout"), first, second


def call_all(checkout: Pod, numbers: range, headers: dict[str, str]) -> asyncio.Future[list[Response]]:
    return asyncio.gather(*(checkout.call("orders", "POST /", body=b"%d" % n, headers=headers) for n in numbers))


@both_kinds
async def test_changing_the_weights_loses_no_call(harness: Harness, headers: dict[str, str], status: int) -> None:
    checkout, first, second = await start_versions(harness)
    await harness.set_route("orders", weights={"1": 1, "2": 0})
    first.app.respond_with(200, after=0.5)
    before = call_all(checkout, range(10), headers)
    await harness.until(lambda: len(checkout.broker.published) and first.app.requests)

    await harness.set_route("orders", weights={"1": 0, "2": 1})

    responses = [*await call_all(checkout, range(10, 20), headers), *await before]
    assert {response.status for response in responses} == {status}
    assert await wait_for_numbers(harness, 20, first, second) == list(range(20))
    assert sorted(get_numbers(second)) == list(range(10, 20))


@both_kinds
async def test_mirrored_calls_arrive_and_their_responses_are_discarded(
    harness: Harness, headers: dict[str, str], status: int
) -> None:
    checkout, first, mirror = await start_versions(harness)
    mirror.app.respond_with(418)
    await harness.set_route("orders", weights={"1": 1}, mirror={"to": "2", "percent": 100})

    assert {response.status for response in await call_all(checkout, range(5), headers)} == {status}

    originals, mirrored = await wait_for_requests(harness, 5, first), await wait_for_requests(harness, 5, mirror)
    assert sorted(get_numbers(first)) == sorted(get_numbers(mirror)) == list(range(5))
    assert len({request.id for request in originals + mirrored}) == 10
    assert [request.headers.get("Meshq-Mirror") for request in originals + mirrored] == [None] * 5 + ["1"] * 5
    assert (await checkout.metric("meshq_mirrored_total"), await checkout.metric("meshq_late_replies_total")) == (5, 0)
    if headers:
        assert (await wait_for_result(harness, checkout, originals[0].id)).status == 200


async def test_backlog_limit_uses_the_brokers_queue_depth(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(orders)
    checkout = await harness.start_client("checkout")
    await harness.set_route("orders", backlogLimit=3)
    assert {response.status for response in await call_all(checkout, range(3), ASYNC)} == {202}

    async def is_overloaded() -> bool:
        return (await checkout.call("orders", "POST /", headers=ASYNC)).error == "overloaded"

    await harness.until(is_overloaded)
    await harness.set_route("orders", backlogLimit=10_000)
    assert not await is_overloaded()

"""Every pod can reach the admin port, so slow or costly requests there are limited."""

import asyncio

import pytest

from tests.support.harness import Harness


async def test_waiting_prestop_hook_requests_do_not_block_health_probes_or_a_new_hook_request(harness: Harness) -> None:
    orders = await harness.start("orders")
    waiting = []
    for _ in range(2):  # together more than the 64 connections that the port accepts
        waiting += [orders.admin("GET /drained?timeout=1h") for _ in range(40)]
        await harness.settle()
    assert [request.done() for request in waiting] == [True] * 64 + [False] * 16
    assert (await orders.admin("GET /livez")).status == 200

    hook = orders.admin("GET /drained")
    await harness.settle()
    await orders.api("POST /v1/self/drain")

    assert (await hook).status == 200
    assert [response.status for response in await asyncio.gather(*waiting)] == [503] * 65 + [200] * 15


@pytest.mark.parametrize(("target", "status"), [("/trace/m1", 200), ("/tap?tap=a", 403)])
async def test_at_most_eight_trace_or_tap_requests_are_served_concurrently(
    harness: Harness, target: str, status: int
) -> None:
    orders = await harness.start("orders")

    for _ in range(2):
        responses = await asyncio.gather(*(orders.admin(f"GET {target}") for _ in range(9)))
        assert [response.status for response in responses] == [status] * 8 + [503]

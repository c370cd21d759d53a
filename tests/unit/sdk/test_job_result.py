"""Waiting for the results of durable calls."""

import asyncio

import pytest

from meshq.core.http import HttpResponse
from tests.support.harness import Harness


async def test_result_polling_is_rate_limited_without_delaying_finished_calls(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.sdk.transport.manager.MAX_CONCURRENT_POLLS", 2)
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    mesh = checkout.sdk()
    api_get, polls = mesh.api_get, []

    async def record(path: str) -> HttpResponse:
        polls.append(path)
        return await api_get(path)

    monkeypatch.setattr(mesh, "api_get", record)
    jobs = [await mesh.send("orders", "POST /") for _ in range(10)]
    results = asyncio.gather(*(job.result() for job in jobs))
    await asyncio.sleep(3.5)

    polls.clear()
    await asyncio.sleep(4)
    assert len(polls) == len(set(polls)) == 8

    orders.app.respond_with(204)
    for request in list(orders.app.requests):
        request.respond(204)
    await asyncio.wait_for(results, 1.1)

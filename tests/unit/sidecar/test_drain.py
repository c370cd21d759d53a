"""Graceful shutdown: SIGTERM, the drain API and the preStop hook."""

import asyncio

from tests.support.harness import Harness


async def test_sigterm_waits_for_a_running_durable_call(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    call_id = await checkout.send("orders")
    request = await orders.app.next_request()

    shutdown = orders.terminate()
    await asyncio.sleep(20)
    assert not shutdown.done()
    request.respond(201)
    await shutdown

    assert (await checkout.result(call_id)).status == 201
    assert await harness.depth("meshq.orders.v1.work") == (0, 0)

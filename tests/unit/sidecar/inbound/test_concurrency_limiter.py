"""The concurrency limit that request-reply calls and durable messages share."""

from collections import deque
from unittest.mock import Mock

import pytest

from meshq.adapters.clock import ManualClock
from meshq_sidecar.inbound.app_client import Gate, LocalApp
from meshq_sidecar.inbound.capacity import Capacity
from meshq_sidecar.inbound.job import Intake
from tests.support.harness import Harness


async def test_free_slots_alternate_between_request_reply_and_durable_calls(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    checkout = await harness.start_client("checkout")
    checkout.call("orders", "GET /first")
    await orders.app.next_request()
    for _ in range(5):
        checkout.call("orders", "GET /request-reply")
    for _ in range(3):
        await checkout.send("orders", "POST /durable")

    for _ in range(8):
        await harness.settle()
        (request,) = orders.app.in_flight
        request.respond()
    await harness.settle()

    kinds = "".join(request.target[1] for request in orders.app.requests[1:])
    assert kinds in ("rdrdrdrr", "drdrdrrr")


@pytest.mark.parametrize(("connections", "capacity", "limit"), [(2, 8, 2), (2, 1, 1), (None, 8, 8)])
def test_limit_is_the_lower_of_the_capacity_and_the_connections_that_the_app_serves(
    connections: int | None, capacity: int, limit: int
) -> None:
    # Not on the harness: the sidecar learns the number of connections from the kernel's accept queue.
    app = LocalApp(Mock(), ManualClock(), Mock(), 16, 60.0)
    limiter = Capacity(app, Mock(), Mock(), 16, ManualClock(), Intake(2**26, 1))

    limiter.serve(1)
    limiter.set(capacity)
    limiter.serve(connections)

    while app.gate.free:
        app.gate.enter()
    assert app.gate.in_flight == limit


def test_gate_does_not_recurse_for_requests_that_end_immediately() -> None:
    gate, waiting = Gate(1), deque(range(2000))

    def start_and_end() -> bool:
        waiting.popleft()
        gate.enter()
        gate.leave()
        gate.fill()
        return True

    gate.pull(start_and_end, waiting)
    gate.fill()

    assert (len(waiting), gate.in_flight) == (0, 0)


def test_gate_stays_usable_after_an_exception() -> None:
    gate = Gate(2)
    gate.pull(Mock(side_effect=RuntimeError), ["waiting"])

    for _ in range(2):
        with pytest.raises(RuntimeError):
            gate.fill()

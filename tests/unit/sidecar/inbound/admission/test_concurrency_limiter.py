"""The concurrency limit that request-reply calls and durable messages share."""

from collections import deque
from unittest.mock import Mock

import pytest

from meshq.core.traffic.admission import AdmissionReason
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.runtime.clock import ManualClock
from meshq.settings import load_settings
from meshq_sidecar.inbound.admission.concurrency_limiter import ConcurrencyLimiter
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.load_counters import InboundCounters
from tests.support.harness import Harness


async def test_calls_and_jobs_take_turns_at_the_concurrency_limit(harness: Harness) -> None:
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
def test_concurrency_limit_is_minimum_of_capacity_and_app_connection_limit(
    connections: int | None, capacity: int, limit: int
) -> None:
    # Not on the harness: the sidecar learns the number of connections from the kernel's accept queue.
    servers = {"MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}
    settings = load_settings({"MESHQ_SERVICE": "orders", "MESHQ_SERVICE_VERSION": "1.0.0", **servers})
    admission = Admission(
        settings,
        Mock(),
        Mock(),
        ManualClock(),
        Mock(),
        InboundCounters(),
        MemoryBudget(),
        has_healthy_sibling=Mock(),
        is_autoscaled=False,
    )
    admission.set_stop_reason(AdmissionReason.NONE)

    admission.set_connection_limit(1)
    admission.capacity.set_limit(capacity)
    admission.set_connection_limit(connections)

    assert admission.slots.limit == limit
    assert (admission.status.reason, admission.status.limit) == (
        "app-connections" if limit == connections else "app-capacity",
        limit,
    )


def test_limiter_dispatches_2000_instantly_finishing_requests_without_a_stack_overflow() -> None:
    limiter, waiting = ConcurrencyLimiter(1), deque(range(2000))

    def start_and_end() -> bool:
        waiting.popleft()
        limiter.acquire()
        limiter.release()
        limiter.dispatch()
        return True

    limiter.add_job_source(start_and_end, waiting)
    limiter.dispatch()

    assert (len(waiting), limiter.in_flight) == (0, 0)


def test_limiter_stays_usable_after_an_exception() -> None:
    limiter = ConcurrencyLimiter(2)
    limiter.add_job_source(Mock(side_effect=RuntimeError), ["waiting"])

    for _ in range(2):
        with pytest.raises(RuntimeError):
            limiter.dispatch()

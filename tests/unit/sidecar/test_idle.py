"""The requests that sidecars send while nothing changes (docs/internals/code-tour.md, "Idle cost")."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest

from meshq_sidecar.outbound.lost_outcomes import SWEEP_INTERVAL_SECONDS
from tests.support.harness import Harness, Pod

MEMBERSHIP_REQUESTS = ("heartbeat", "snapshot", "wait_for_change")


async def count_requests(pod: Pod, seconds: float) -> Counter[str]:
    """Return the pod's requests to Redis and the broker in the next `seconds`, apart from those for its membership."""
    spies = {name: Mock(wraps=getattr(pod.broker, name)) for name in ("stats", "declare", "subscribe", "browse")}
    vars(pod.broker).update(spies)
    pod.registry.calls.clear()
    pod.store.calls.clear()
    pod.broker.published.clear()
    await asyncio.sleep(seconds)
    counts = Counter(name for name in pod.registry.calls + pod.store.calls if name not in MEMBERSHIP_REQUESTS)
    return counts + Counter({name: spy.call_count for name, spy in spies.items()}, publish=len(pod.broker.published))


@pytest.mark.slow
async def test_only_three_instances_of_an_idle_service_poll(harness: Harness) -> None:
    harness.restricts_stats = True
    await harness.set_route("orders", limits=[{"rate": "1/m"}])
    *candidates, last = [await harness.start("orders") for _ in range(4)]
    subscriber = await harness.start("audit", MESHQ_SUBSCRIBE="paid:payments.settled=/paid")
    caller = await harness.start_client("shop")
    await asyncio.sleep(SWEEP_INTERVAL_SECONDS + 1)  # a new sidecar looks once for pending jobs

    pods = (caller, last, candidates[-1], subscriber)
    assert await asyncio.gather(*[count_requests(pod, seconds=60) for pod in pods]) == [
        {},
        {},
        {"acquire_lease": 100},
        {"acquire_lease": 30, "stats": 30, "put_queue_depths": 30, "sync_subscriptions": 6},
    ]

    for pod in candidates:
        harness.faults.outage("broker", pod)
    assert (await count_requests(last, seconds=15)).keys() >= {"put_queue_depths", "subscribe"}

"""The periodic heap trim."""

import asyncio
import gc

import pytest

from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation
from meshq_sidecar import runner


@pytest.mark.virtual_time
async def test_reservation_in_a_reference_cycle_is_freed_without_automatic_collections() -> None:
    budget = MemoryBudget(2**20)
    runner._trim_heap_periodically()
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        cycle: list[object] = [MemoryReservation(budget.outbound, 2**20)]
        cycle.append(cycle)
        del cycle
        assert budget.reserved_bytes == 2**20
        await asyncio.sleep(runner.HEAP_TRIM_INTERVAL_SECONDS + 1)
        assert budget.reserved_bytes == 0
    finally:
        if was_enabled:
            gc.enable()

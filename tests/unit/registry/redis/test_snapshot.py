"""A registry snapshot takes several round trips, between which Redis can change."""

import asyncio

from meshq.core.registry.scope import Scope
from tests.support import control
from tests.support.harness import Harness


async def test_data_loss_during_a_read_is_not_mistaken_for_a_retired_service(harness: Harness) -> None:
    await control.register(harness, "billing", "host-a")
    scope = Scope(services=frozenset({"billing"}))
    watch = harness.connect_registry().open_watch()
    before = await watch.snapshot(scope)

    with harness.faults.latency("redis", seconds=0.2):
        read = asyncio.create_task(watch.snapshot(scope, refresh_load=True))
        await asyncio.sleep(0.1)
        harness.faults.lose_registry_data()
        after = await read

    assert "billing" not in after.services
    assert after.epoch != before.epoch

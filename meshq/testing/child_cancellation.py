"""Passes cancellations on to child jobs in a `TestMesh`, as `meshq control` does for an idle or stopped service."""

import asyncio
from collections.abc import Sequence

from meshq.messaging.jobs.cancelled_parents import CancelledParents
from meshq.testing.instance import RunningInstance, SharedInfrastructure

TASK_NAME = "cancel child jobs of idle services"
CHECK_SECONDS = 2.0


async def cancel_children(infrastructure: SharedInfrastructure, instances: Sequence[RunningInstance]) -> None:
    """Serve the services of `instances`, which can grow meanwhile. Never returns."""
    parents: dict[str, CancelledParents] = {}
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        for name in {instance.name for instance in instances} - parents.keys():
            parents[name] = CancelledParents(infrastructure.store.jobs, infrastructure.clock, name)
        for name in sorted(parents):
            await parents[name].cancel_children()

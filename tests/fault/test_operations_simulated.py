"""A week of operations in virtual time, drawn from a seed: deployments of new majors and rollbacks, lost nodes, a registry and statistics that
are away, and services at zero that depend on each other. No call fails while an instance that may serve it is ready, nothing waits for a
service that nobody wakes, and replicas stay near to what the load explains. `make operations SEED=7` is the long run. A failure prints the
seed, which draws the same again, and what happened before."""

import os

import pytest

from tests.support.operations import SEED, SERVICES, drawn
from tests.support.rigs.operated_mesh import lived

DAYS, DAY = (7, 3600.0) if "OPERATIONS_SEED" in os.environ else (1, 1200.0)
"""A day without its idle hours, in seconds."""
BUSY = 6.0
"""Replicas of `orders` at noon of the busiest day."""
TOLD = 60
"""Lines of what happened before."""


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_week_of_operations_keeps_all_promises() -> None:
    print(f"operations: SEED={SEED}, {DAYS} days")
    world = lived(drawn(SEED, DAYS, DAY, BUSY), SERVICES)
    first = next((number for number, line in enumerate(world.story) if "BROKEN" in line), len(world.story))
    print(f"operations: {world.asked} calls, {world.made} pods, {world.broken} promises broken")
    assert not world.broken, "\n".join(["", f"SEED={SEED}", *world.story[max(0, first - TOLD) : first + 5]])

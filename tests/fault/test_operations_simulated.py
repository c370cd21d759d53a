"""A week of operations in virtual time: rollouts, rollbacks, lost nodes, outages and services that scale to zero.

`make soak SUITE=operations SEED=7` runs the whole week. A failure prints the seed, which reproduces it, and the preceding events.
"""

import os

import pytest

from tests.fault.operations_simulation import Simulation
from tests.support.harness import Harness
from tests.support.operations import SEED, SERVICES, generate_week

DAYS, DAY_SECONDS = (7, 3600.0) if "SOAK_SEED" in os.environ else (1, 1200.0)
"""A simulated day leaves out its idle hours."""
PEAK_REPLICAS = 6.0
"""The replicas of `orders` that are busy at noon on the busiest day."""
CONTEXT_LINES = 60


@pytest.mark.long
@pytest.mark.timeout(3600)
async def test_no_invariant_is_violated_during_simulated_rollouts_and_outages(harness: Harness) -> None:
    print(f"operations: SEED={SEED}, {DAYS} days")
    simulation = Simulation(harness, SERVICES)

    await simulation.run(generate_week(SEED, DAYS, DAY_SECONDS, PEAK_REPLICAS))

    violations = simulation.violations
    print(f"operations: {simulation.call_count} calls, {simulation.pod_count} pods, {len(violations)} violations")
    assert simulation.call_count > 100
    assert not violations, "\n".join(
        ["", f"SEED={SEED}", *simulation.timeline[max(0, violations[0] - CONTEXT_LINES) : violations[0] + 5]]
    )

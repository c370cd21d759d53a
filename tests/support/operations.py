"""Generates a random week of operations from a seed: deployments, rollbacks, lost components, outages and load.

Idle hours are omitted: the caller chooses the length of a day.
"""

import os
import random
from random import Random
from typing import NamedTuple

SEED = int(os.environ.get("SOAK_SEED", "1") or random.randrange(10**6))
"""Fixed in `make test-all`, so that a failure is caused by the change under test."""
SERVICES = ("billing", "orders", "reports")
"""`orders` calls `billing` and waits for it (MESHQ_WAIT_FOR). `reports` receives durable messages and calls `orders`.
"""
DEPLOYMENT_EVENTS = ("next major", "next minor", "rolled back")
FAILURE_EVENTS = ("node lost", "registry away", "registry empty", "statistics away", "signals restarted")
EVENTS_PER_DAY = 8
NIGHT_FRACTION = 0.4
"""The fraction of a day without any requests."""


class Event(NamedTuple):
    at: float
    """Seconds since the start of the week."""
    kind: str
    """The kind of deployment or failure."""
    service: str
    """The service that is deployed."""
    duration: float
    """Duration of an outage, in seconds."""


class Week(NamedTuple):
    events: tuple[Event, ...]
    peaks: tuple[float, ...]
    """Each day's peak load, as a number of busy replicas."""
    day_seconds: float

    def load(self, at: float) -> float:
        """Return the load at a time, as a number of busy `orders` replicas."""
        day_index, time_of_day = divmod(at, self.day_seconds)
        daytime_fraction = (time_of_day / self.day_seconds - NIGHT_FRACTION) / (1 - NIGHT_FRACTION)
        return (
            max(0.0, 4 * daytime_fraction * (1 - daytime_fraction))
            * self.peaks[min(int(day_index), len(self.peaks) - 1)]
        )


def generate_week(seed: int, days: int, day_seconds: float, max_replicas: float) -> Week:
    """Generate a week whose peak load keeps at most `max_replicas` replicas busy."""
    rng = Random(seed)
    gap = day_seconds / EVENTS_PER_DAY
    events = (
        Event(
            gap * (number + rng.random()),
            rng.choice(DEPLOYMENT_EVENTS) if rng.random() < 0.5 else rng.choice(FAILURE_EVENTS),
            rng.choice(SERVICES),
            gap * rng.uniform(0.1, 0.5),
        )
        for number in range(1, days * EVENTS_PER_DAY)
    )
    return Week(tuple(events), tuple(max_replicas * rng.uniform(0.4, 1) for _ in range(days)), day_seconds)

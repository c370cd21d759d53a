"""Generates random operations from a seed: deployments, rollbacks, lost components and outages."""

import os
import random
from random import Random
from typing import NamedTuple

SEED = int(os.environ.get("SOAK_SEED", "1") or random.randrange(10**6))
"""Fixed in `make test-all`, so that a failure is caused by the change under test."""
DEPLOYMENT_EVENTS = ("next major", "next minor", "rolled back")
FAILURE_EVENTS = ("node lost", "registry away", "registry empty", "statistics away", "signals restarted")
EVENT_COUNT = 8


class Event(NamedTuple):
    at: float
    """Seconds since the start."""
    kind: str
    """The kind of deployment or failure."""
    duration: float
    """Duration of an outage, in seconds."""


def generate_events(seed: int, seconds: float) -> list[Event]:
    rng = Random(seed)
    gap = seconds / EVENT_COUNT
    return [
        Event(
            gap * (number + rng.random()),
            rng.choice(DEPLOYMENT_EVENTS) if rng.random() < 0.5 else rng.choice(FAILURE_EVENTS),
            gap * rng.uniform(0.1, 0.5),
        )
        for number in range(1, EVENT_COUNT)
    ]

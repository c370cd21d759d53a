"""What befalls a mesh in a week of operations, drawn from a seed: who is deployed and rolled back, what is lost, what is away, and how much
is asked. The idle hours between are left out: a day is as long as is asked for."""

import os
import random
from random import Random
from typing import NamedTuple

SEED = int(os.environ.get("OPERATIONS_SEED", "1") or random.randrange(10**6))
"""In `make test-all` always the same, so that a failure is the change's own."""
SERVICES = ("billing", "orders", "reports")
"""`orders` asks `billing` and waits for it (MESHQ_WAIT_FOR); `reports` gets durable messages, and asks `orders`."""
DEPLOYMENT_EVENTS = ("next major", "next minor", "rolled back")
FAILURE_EVENTS = ("node lost", "registry away", "registry empty", "statistics away", "signals restarted")
EVENTS_PER_DAY = 8
NIGHT_FRACTION = 0.4
"""The part of a day in which nobody asks for anything."""


class Event(NamedTuple):
    at: float
    """Seconds from the beginning."""
    kind: str
    """Of DEPLOYED or LOST."""
    service: str
    """That is deployed."""
    duration: float
    """Seconds, of what is away."""


class Week(NamedTuple):
    events: tuple[Event, ...]
    peaks: tuple[float, ...]
    """Replicas that the load of each day keeps busy at noon."""
    day_seconds: float

    def load(self, at: float) -> float:
        """Replicas of `orders` that are kept busy."""
        day_index, time_of_day = divmod(at, self.day_seconds)
        daytime_fraction = (time_of_day / self.day_seconds - NIGHT_FRACTION) / (1 - NIGHT_FRACTION)
        return (
            max(0.0, 4 * daytime_fraction * (1 - daytime_fraction))
            * self.peaks[min(int(day_index), len(self.peaks) - 1)]
        )


def generate_week(seed: int, days: int, day_seconds: float, max_replicas: float) -> Week:
    """`day_seconds`: seconds; `max_replicas`: replicas that are busy at the most."""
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

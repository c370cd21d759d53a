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
DEPLOYED = ("next major", "next minor", "rolled back")
LOST = ("node lost", "registry away", "registry empty", "statistics away", "signals restarted")
EVENTS_A_DAY = 8
NIGHT = 0.4
"""The part of a day in which nobody asks for anything."""


class Event(NamedTuple):
    at: float
    """Seconds from the beginning."""
    what: str
    """Of DEPLOYED or LOST."""
    service: str
    """That is deployed."""
    lasts: float
    """Seconds, of what is away."""


class Week(NamedTuple):
    events: tuple[Event, ...]
    peaks: tuple[float, ...]
    """Replicas that the load of each day keeps busy at noon."""
    day: float

    def load(self, at: float) -> float:
        """Replicas of `orders` that are kept busy."""
        number, of_day = divmod(at, self.day)
        by_day = (of_day / self.day - NIGHT) / (1 - NIGHT)
        return max(0.0, 4 * by_day * (1 - by_day)) * self.peaks[min(int(number), len(self.peaks) - 1)]


def drawn(seed: int, days: int, day: float, most: float) -> Week:
    """`day`: seconds; `most`: replicas that are busy at the most."""
    chance = Random(seed)
    gap = day / EVENTS_A_DAY
    events = (
        Event(
            gap * (number + chance.random()),
            chance.choice(DEPLOYED) if chance.random() < 0.5 else chance.choice(LOST),
            chance.choice(SERVICES),
            gap * chance.uniform(0.1, 0.5),
        )
        for number in range(1, days * EVENTS_A_DAY)
    )
    return Week(tuple(events), tuple(most * chance.uniform(0.4, 1) for _ in range(days)), day)

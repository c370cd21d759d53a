"""The figures of a simulated service that a scaling rule sees, with their age, and the interface of a rule."""

from collections.abc import Callable
from random import Random
from typing import NamedTuple, Protocol

from meshq.core.scaling.model import Sample
from meshq.scaling.simulate.traces import Trace


class QueueCounts(NamedTuple):
    """The broker's statistics, collected every five seconds."""

    at: float
    waiting: int
    in_flight: int
    dequeued: int
    """A counter."""
    published: int
    """A counter."""
    rate: float
    """Messages a second that were published between the last two collections."""


class Observation(NamedTuple):
    now: float
    replicas: int
    """The ordered number, as in the Deployment's scale."""
    live_replicas: int
    """The live number, without those that are ending. In a rollout it may be higher than the ordered one."""
    ready: int
    in_flight: int
    """The live number, for a rule that watches how busy replicas are."""
    counts: QueueCounts | None
    """None: not available now."""
    reads_zero: bool
    """If `counts` is None: the broker's answers look good but have no figures, so that some rules read 0."""
    sample: Callable[[], Sample]
    """The figures that meshq would have."""


class ScalingRule(Protocol):
    @property
    def poll_interval(self) -> int:
        """Whole seconds between two questions."""

    def step(self, observation: Observation) -> int | None:
        """The wanted number of replicas; None changes nothing."""

    def activate(self, now: float) -> int | None:
        """As `step`, within a second of the first message to a service without replicas. None: the rule is not told of
        that message."""


RuleFactory = Callable[[Trace, Random], ScalingRule]
"""Makes a rule for a trace. The random numbers are for chance, like the time of a poll within its period."""

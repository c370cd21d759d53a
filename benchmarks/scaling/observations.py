"""The interface of a scaling rule, and the timestamped metrics that it receives from the simulation."""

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
    """Cumulative number of dequeued messages."""
    published: int
    """Cumulative number of published messages."""
    rate: float
    """Publish rate between the last two collections, in messages per second."""


class Observation(NamedTuple):
    now: float
    replicas: int
    """The desired replica count, as in the Deployment's `spec.replicas`."""
    live_replicas: int
    """The current replica count, excluding terminating ones. It can exceed `replicas` during a rollout."""
    ready: int
    in_flight: int
    """The current number of messages in flight, for rules that scale on utilisation."""
    counts: QueueCounts | None
    """The queue statistics, or None if they are unavailable."""
    reads_zero: bool
    """If `counts` is None: whether the broker responds successfully but without statistics, so some rules read 0."""
    sample: Callable[[], Sample]
    """Builds the sample that meshq's own rule would receive."""


class ScalingRule(Protocol):
    @property
    def poll_interval(self) -> int:
        """Seconds between two calls of `step`."""

    def step(self, observation: Observation) -> int | None:
        """Return the desired replica count, or None for no change."""

    def activate(self, now: float) -> int | None:
        """Return the desired replica count when a message arrives for a service that is scaled to zero.

        Called within a second of the message. A rule that receives no such notification returns None.
        """


RuleFactory = Callable[[Trace, Random], ScalingRule]
"""Creates a rule for a trace. The random generator supplies values such as the offset of a poll within its period."""

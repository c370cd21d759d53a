"""Makes all replicas of `meshq signals` serve the decisions of the oldest replica.

All replicas count the same messages, but only the oldest has the full history. Without replication, a client that
queries them in turn would start and stop pods endlessly.

The oldest replica broadcasts its decisions through the registry after each evaluation and each activation. The others
stop following it when its broadcasts stop. A new replica starts from the last decisions that any replica broadcast.
"""

import json
import logging
from collections.abc import Mapping
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER_SECONDS
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Clock, Registry, RegistryUnavailableError

logger = logging.getLogger(__name__)

MAX_INHERITED_AGE_SECONDS = 600.0
"""A new replica ignores broadcast decisions that are older than this."""

DesiredReplicas = Mapping[str, int]
"""Desired replicas by topic."""


class DecisionBroadcast(NamedTuple):
    """The scaling decisions of one autoscaler replica, as broadcast to the other replicas."""

    sampling_since_ms: int
    """Mesh time at which the sender began sampling."""
    sender: str
    at_ms: int
    desired_by_topic: DesiredReplicas

    @property
    def seniority_rank(self) -> tuple[int, str]:
        """A sort key that puts the replica that has been sampling longest first. The others follow that replica."""
        return self.sampling_since_ms, self.sender


class DecisionReplicator:
    """Broadcasts this autoscaler replica's scaling decisions, or receives those of an older replica.

    Args:
        registry: Carries the broadcasts.
        clock: Source of monotonic and mesh time.
        name: A unique name for this replica.
        publishes: Whether this replica broadcasts its decisions, so that others can follow it.
    """

    def __init__(self, registry: Registry, clock: Clock, name: str, *, publishes: bool) -> None:
        self._registry = registry
        self._clock = clock
        self._name = name
        self._should_publish = publishes
        self._sampling_since_ms: int | None = None
        self._last_sample_ms = 0
        self._last_broadcast: DecisionBroadcast | None = None
        """The last broadcast from another replica."""
        self._last_broadcast_at = 0.0
        """Local monotonic time at which `_last_broadcast` was published."""
        self._stream_position = ""

    def on_sample(self) -> None:
        """Record that a sample is being taken.

        If sampling was paused for longer than `STALE_AFTER_SECONDS`, this replica counts as newly started, because its
        history has a gap.
        """
        now = self._clock.mesh_ms()
        if self._sampling_since_ms is None or now - self._last_sample_ms > STALE_AFTER_SECONDS * 1000:
            self._sampling_since_ms = now
        self._last_sample_ms = now

    @property
    def followed_broadcast(self) -> DecisionBroadcast | None:
        broadcast = self._last_broadcast
        if broadcast is None or self._sampling_since_ms is None:
            return None
        if self._sampling_since_ms == self._last_sample_ms:  # this is the first sample
            return broadcast if self._clock.mesh_ms() - broadcast.at_ms <= MAX_INHERITED_AGE_SECONDS * 1000 else None
        is_stale = self._clock.monotonic() - self._last_broadcast_at > STALE_AFTER_SECONDS
        return None if is_stale or broadcast.seniority_rank > (self._sampling_since_ms, self._name) else broadcast

    async def publish(self, desired_by_topic: DesiredReplicas) -> None:
        """Broadcast the desired replica counts, unless this autoscaler replica is using another replica's decisions."""
        if not self._should_publish or self._sampling_since_ms is None or self.followed_broadcast is not None:
            return
        broadcast = DecisionBroadcast(self._sampling_since_ms, self._name, self._clock.mesh_ms(), desired_by_topic)
        try:
            await self._registry.broadcast(BroadcastChannel.SCALING_DECISIONS, [_encode_broadcast(broadcast)])
        except RegistryUnavailableError as error:
            logger.debug("failed to broadcast decisions to other replicas: %s", error)

    async def receive(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for another replica's broadcast, and return whether one arrived.

        Raises:
            RegistryUnavailableError: The registry is unreachable.
        """
        is_first_read = not self._stream_position
        self._stream_position, payloads = await self._registry.read_broadcasts(
            BroadcastChannel.SCALING_DECISIONS, self._stream_position or BROADCAST_START, timeout
        )
        broadcast = _decode_broadcast(payloads[-1]) if payloads else None
        if broadcast is None or broadcast.sender == self._name:
            return False
        # The first broadcast read may be old; later ones arrive as they are published.
        age = max(0, self._clock.mesh_ms() - broadcast.at_ms) / 1000 if is_first_read else 0.0
        self._last_broadcast = broadcast
        self._last_broadcast_at = self._clock.monotonic() - age
        return True


def _encode_broadcast(broadcast: DecisionBroadcast) -> str:
    """Encode as JSON without spaces, because the registry separates payloads with spaces."""
    return json.dumps(broadcast, separators=(",", ":"))


def _decode_broadcast(text: str) -> DecisionBroadcast | None:
    """Decode a broadcast, or return None if it is malformed or from another version of meshq."""
    try:
        sampling_since_ms, sender, at_ms, desired_by_topic = json.loads(text)
        return DecisionBroadcast(
            sampling_since_ms, sender, at_ms, {topic: int(count) for topic, count in desired_by_topic.items()}
        )
    except (ValueError, TypeError, AttributeError):
        return None

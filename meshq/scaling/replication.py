"""Makes all replicas of `meshq signals` serve the decisions of the oldest replica.

All replicas count the same messages, but only the oldest has the full history. Without replication, a client that
queries them in turn would start and stop pods endlessly.

The oldest replica broadcasts its decisions through the registry after each evaluation and each activation. The others
stop following it when its broadcasts stop. A new replica starts from the last decisions that any replica broadcast.
"""

import logging
from collections.abc import Mapping

from meshq.core.scaling.broadcasts import DecisionBroadcast, DesiredPodCounts, decode_broadcast, encode_broadcast
from meshq.core.scaling.model import STALE_AFTER_SECONDS
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Clock, Registry, RegistryUnavailableError

logger = logging.getLogger(__name__)

MAX_INHERITED_AGE_SECONDS = 600.0
"""A new replica ignores broadcast decisions that are older than this."""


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
        self._stream_position: str | None = None
        """The position from which to read the next broadcasts; None before the first read."""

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
        """The broadcast whose decisions this replica serves, or None if it serves its own."""
        broadcast = self._last_broadcast
        if broadcast is None or self._sampling_since_ms is None:
            return None
        if self._sampling_since_ms == self._last_sample_ms:  # this is the first sample
            can_inherit = self._clock.mesh_ms() - broadcast.at_ms <= MAX_INHERITED_AGE_SECONDS * 1000
            return broadcast if can_inherit else None
        is_sender_alive = self._clock.monotonic() - self._last_broadcast_at <= STALE_AFTER_SECONDS
        is_sender_older = broadcast.seniority_rank <= (self._sampling_since_ms, self._name)
        return broadcast if is_sender_alive and is_sender_older else None

    async def publish(self, desired_by_topic: DesiredPodCounts, demand_by_topic: Mapping[str, float]) -> None:
        """Broadcast the decisions, unless this replica is using another replica's decisions."""
        if not self._should_publish or self._sampling_since_ms is None or self.followed_broadcast is not None:
            return
        broadcast = DecisionBroadcast(
            sampling_since_ms=self._sampling_since_ms,
            sender=self._name,
            at_ms=self._clock.mesh_ms(),
            desired_by_topic=desired_by_topic,
            demand_by_topic=demand_by_topic,
        )
        try:
            await self._registry.broadcasts.broadcast(BroadcastChannel.SCALING_DECISIONS, [encode_broadcast(broadcast)])
        except RegistryUnavailableError as error:
            logger.debug("failed to broadcast decisions to other replicas: %s", error)

    async def receive(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for another replica's broadcast, and return whether one arrived.

        Raises:
            RegistryUnavailableError: The registry is unreachable.
        """
        is_first_read = not self._stream_position
        self._stream_position, payloads = await self._registry.broadcasts.read_broadcasts(
            BroadcastChannel.SCALING_DECISIONS, self._stream_position or BROADCAST_START, timeout
        )
        broadcast = decode_broadcast(payloads[-1], DecisionBroadcast) if payloads else None
        if broadcast is None or broadcast.sender == self._name:
            return False
        # The first broadcast read may be old; later ones arrive as they are published.
        age = max(0, self._clock.mesh_ms() - broadcast.at_ms) / 1000 if is_first_read else 0.0
        self._last_broadcast = broadcast
        self._last_broadcast_at = self._clock.monotonic() - age
        return True

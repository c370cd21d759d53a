"""Makes the replicas of `meshq signals` give one answer: that of the oldest replica. All count the same messages, but
only the oldest remembers all earlier demand. Without this, a client that asks them in turn would start and stop pods
forever.

After each look and each wake, that replica publishes its decisions through the registry. The others stop following it
when it falls silent. A new replica continues from the last number that any replica ordered.
"""

import json
import logging
from collections.abc import Mapping
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER_SECONDS
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Clock, Registry, RegistryUnavailableError

log = logging.getLogger(__name__)

MAX_INHERITED_AGE_SECONDS = 600.0
"""Seconds after which a new replica ignores a number that was ordered."""

DesiredReplicas = Mapping[str, int]
"""Desired replicas by topic."""


class DecisionBroadcast(NamedTuple):
    sampling_since_ms: int
    """When the replica began sampling."""
    sender: str
    at_ms: int
    desired: DesiredReplicas

    @property
    def rank(self) -> tuple[int, str]:
        """The replica with the lowest rank is followed."""
        return self.sampling_since_ms, self.sender


class DecisionReplicator:
    """`name` identifies this replica. Others may follow it only if `publishes` is true."""

    def __init__(self, registry: Registry, clock: Clock, name: str, *, publishes: bool) -> None:
        self._registry = registry
        self._clock = clock
        self._name = name
        self._publishes = publishes
        self._sampling_since_ms: int | None = None
        self._last_sample_ms = 0
        self._last_broadcast: DecisionBroadcast | None = None
        """The last word of another replica."""
        self._last_broadcast_at = 0.0
        """When `_last_broadcast` was published, by this machine's monotonic clock."""
        self._position = ""

    def on_sample(self) -> None:
        """Call at each look. A replica that has paused loses its seniority, because it remembers no more than the
        others.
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
        if self._sampling_since_ms == self._last_sample_ms:  # at its first look
            return broadcast if self._clock.mesh_ms() - broadcast.at_ms <= MAX_INHERITED_AGE_SECONDS * 1000 else None
        is_stale = self._clock.monotonic() - self._last_broadcast_at > STALE_AFTER_SECONDS
        return None if is_stale or broadcast.rank > (self._sampling_since_ms, self._name) else broadcast

    async def publish(self, desired: DesiredReplicas) -> None:
        """Does nothing if this replica follows another."""
        if not self._publishes or self._sampling_since_ms is None or self.followed_broadcast is not None:
            return
        broadcast = DecisionBroadcast(self._sampling_since_ms, self._name, self._clock.mesh_ms(), desired)
        try:
            await self._registry.broadcast(BroadcastChannel.SCALING_DECISIONS, [_encode_broadcast(broadcast)])
        except RegistryUnavailableError as error:
            log.debug("decisions cannot be shared with other replicas: %s", error)

    async def receive(self, timeout: float) -> bool:
        """Wait for another replica's word, for at most `timeout` seconds. Returns whether one came. Raises
        RegistryUnavailableError."""
        is_first_read = not self._position
        self._position, payloads = await self._registry.read_broadcasts(
            BroadcastChannel.SCALING_DECISIONS, self._position or BROADCAST_START, timeout
        )
        broadcast = _decode_broadcast(payloads[-1]) if payloads else None
        if broadcast is None or broadcast.sender == self._name:
            return False
        # The first word may be old; later ones arrive as they are published.
        age = max(0, self._clock.mesh_ms() - broadcast.at_ms) / 1000 if is_first_read else 0.0
        self._last_broadcast, self._last_broadcast_at = broadcast, self._clock.monotonic() - age
        return True


def _encode_broadcast(broadcast: DecisionBroadcast) -> str:
    """Without spaces, because the registry keeps it as one word."""
    return json.dumps(broadcast, separators=(",", ":"))


def _decode_broadcast(text: str) -> DecisionBroadcast | None:
    """None if the text is malformed or comes from another version of meshq."""
    try:
        sampling_since_ms, sender, at_ms, desired = json.loads(text)
        return DecisionBroadcast(
            sampling_since_ms, sender, at_ms, {topic: int(count) for topic, count in desired.items()}
        )
    except (ValueError, TypeError, AttributeError):
        return None

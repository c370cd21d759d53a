"""Tracks the replicas that the writers of route policies have reserved (`meshq.registry.prescaler`)."""

from meshq.core.scaling.broadcasts import Reservation, decode_broadcast
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Clock, Registry


class Reservations:
    """The latest reservation for each topic, and for each side of its split."""

    def __init__(self, registry: Registry, clock: Clock) -> None:
        self._registry = registry
        self._clock = clock
        self._stream_position = BROADCAST_START
        self._latest: dict[tuple[str, str], Reservation] = {}

    def get_replicas(self, topic: str, subset: str = "") -> int:
        """Return the reserved replicas, or 0. A reservation also expires while the registry is unavailable."""
        reservation = self._latest.get((topic, subset))
        return reservation.replicas if reservation and reservation.until_ms > self._clock.mesh_ms() else 0

    async def refresh(self) -> None:
        """Read the new reservations. Raises `RegistryUnavailableError`."""
        self._stream_position, messages = await self._registry.broadcasts.read_broadcasts(
            BroadcastChannel.RESERVATIONS, self._stream_position, 0
        )
        for message in messages:
            if reservation := decode_broadcast(message, Reservation):
                self._latest[reservation.topic, reservation.subset] = reservation
        self._latest = {key: each for key, each in self._latest.items() if self.get_replicas(*key)}

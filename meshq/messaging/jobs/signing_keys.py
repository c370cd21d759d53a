"""The keys with which a service signs its job IDs, and a gateway its status URLs.

An instance derives its key from the broker password that it started with, so that it can send jobs without Redis. After
a password rotation, the instances of a service therefore have different keys. Each one adds its key to the store, in
which the others look if a signature is not their own. It does so whenever it registers, so that the key is there before a
Redis outage and returns after data loss. Sending jobs extends the key's lifetime.
"""

import math
from collections.abc import Callable

from meshq.interfaces import Clock, SigningKeyStore, StoreUnavailableError
from meshq.runtime.single_flight import SingleFlight

SHARE_INTERVAL_SECONDS = 10.0
"""Minimum time between two extensions of a key's lifetime."""


class SigningKeys:
    """One instance's key, and access to its siblings' and predecessors' keys. Methods raise `StoreUnavailableError`."""

    def __init__(self, own_key: bytes, service: str, store: SigningKeyStore, clock: Clock) -> None:
        self.own_key = own_key
        self._service = service
        self._store = store
        self._clock = clock
        self._shared_at = -math.inf
        self._stored_keys: set[bytes] = set()
        # Any client of a gateway can cause a read, by sending an invalid signature.
        self._single_flight = SingleFlight(self._read_stored_keys, StoreUnavailableError)

    async def share(self, ttl_seconds: float) -> None:
        """Let the other instances verify this one's signatures for `ttl_seconds`."""
        now = self._clock.monotonic()
        await self._store.add_signing_key(self._service, self.own_key, ttl_seconds + SHARE_INTERVAL_SECONDS)
        self._shared_at = now

    @property
    def is_share_due(self) -> bool:
        """Whether a signature that is made now needs another call of `share`."""
        return self._clock.monotonic() >= self._shared_at + SHARE_INTERVAL_SECONDS

    async def find(self, has_signed: Callable[[bytes], bool]) -> bytes | None:
        """Return the service's key for which `has_signed` is true. Nothing is cached, so deleting a key revokes it."""
        if has_signed(self.own_key):
            return self.own_key
        await self._single_flight.run(lambda: True)
        return next(filter(has_signed, self._stored_keys), None)

    async def _read_stored_keys(self) -> None:
        self._stored_keys = await self._store.list_signing_keys(self._service)

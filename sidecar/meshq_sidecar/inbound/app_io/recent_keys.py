"""Remembers the idempotency keys that were recently sent to the app."""

from collections import OrderedDict

from meshq.interfaces import Clock

RETENTION_SECONDS = 30 * 60.0
MAX_RECENT_KEYS = 10_000


class RecentKeys:
    """A set of keys, each of which expires `RETENTION_SECONDS` after it was last added.

    Beyond `MAX_RECENT_KEYS`, the key that was first added is evicted, even if it has been added again since. Only hashes
    are stored, because keys can be long.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._expiry_by_hash: OrderedDict[int, float] = OrderedDict()

    def add(self, key: bytes) -> None:
        self._expiry_by_hash[hash(key)] = self._clock.monotonic() + RETENTION_SECONDS
        if len(self._expiry_by_hash) > MAX_RECENT_KEYS:
            self._expiry_by_hash.popitem(last=False)

    def __contains__(self, key: bytes) -> bool:
        return self._clock.monotonic() < self._expiry_by_hash.get(hash(key), 0.0)

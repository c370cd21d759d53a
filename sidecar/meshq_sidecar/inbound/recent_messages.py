"""A bounded, expiring cache of recently seen messages."""

import math
from collections import OrderedDict
from collections.abc import Hashable

from meshq.interfaces import Clock

RETENTION_SECONDS = 30 * 60.0
MAX_RECENT_MESSAGES = 10_000
"""Maximum size of the cache of recent messages.

It exceeds the number of messages that the broker can redeliver after one connection loss (the total prefetch of all
queues).
"""


class RecentMessages:
    """A bounded cache for recognizing messages that are redelivered because their acknowledgement was lost.

    Entries expire after `RETENTION_SECONDS`. Above `MAX_RECENT_MESSAGES`, the oldest entries are evicted.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: OrderedDict[Hashable, tuple[int, float]] = OrderedDict()
        self._complete_since = -math.inf

    @property
    def history_seconds(self) -> float:
        """The length of the most recent period from which no entry has expired or been evicted."""
        return min(self._clock.monotonic() - self._complete_since, RETENTION_SECONDS)

    def put(self, key: Hashable, value: int = 1) -> None:
        self._entries[key] = value, self._clock.monotonic() + RETENTION_SECONDS
        if len(self._entries) > MAX_RECENT_MESSAGES:
            added_at = self._entries.popitem(last=False)[1][1] - RETENTION_SECONDS
            self._complete_since = max(self._complete_since, added_at)

    def get(self, key: Hashable) -> int | None:
        value, expires_at = self._entries.get(key, (None, 0.0))
        return value if self._clock.monotonic() < expires_at else None

    def discard(self, key: Hashable) -> None:
        self._entries.pop(key, None)

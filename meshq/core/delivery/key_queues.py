"""In-memory queues that preserve the order of messages with the same ordering key.

The app handles at most one message per ordering key at a time, in arrival order. Other keys proceed in parallel. A
failed message blocks its key while it waits for its retry.
"""

from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")


class KeyQueues(Generic[T]):
    """A FIFO queue per ordering key. One item per key is active (being processed), and the others wait."""

    def __init__(self) -> None:
        self._queues: dict[str, deque[T]] = {}

    def enqueue(self, key: str, item: T) -> bool:
        """Add an item, and return True if it may be processed immediately because its key has no active item."""
        queue = self._queues.get(key)
        if queue is None:
            self._queues[key] = deque()
            return True
        queue.append(item)
        return False

    def release(self, key: str) -> T | None:
        """Finish the key's active item, and return the next active item, or None if no item is waiting."""
        queue = self._queues[key]
        if queue:
            return queue.popleft()
        del self._queues[key]
        return None

    def clear(self) -> None:
        """Drop all waiting items, which breaks any reference cycle between the items and this object."""
        self._queues.clear()

    def __len__(self) -> int:
        """Return the number of keys with an active item."""
        return len(self._queues)

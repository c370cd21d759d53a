"""The memory budget for the messages and bodies that one process holds (MESHQ_MAX_MEMORY).

All bytes count toward one total, through the *share* of the work that holds them. A share has no fixed size: its limit
is half of what the other shares leave. Some memory therefore always remains, and one kind of work cannot block another
on which it depends, as a handler depends on its own calls. docs/internals/memory.md describes each share.

Every object that holds a body also holds a `MemoryReservation`, which releases the bytes when it is garbage-collected.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from meshq.core.http.streams import HIGH_WATER_BYTES, BodyStream

DEFAULT_MAX_BYTES = 128 * 2**20
SMALL_BODY_BYTES = 16 * 1024
"""Fetched messages and responses below this size are not counted; limits on their number bound their total."""
LARGE_BODY_BYTES = 64 * 1024
"""A body of this size or more is held whole only if its share has capacity. Otherwise it waits, or is streamed."""
LOW_MEMORY_BUFFER_BYTES = 16 * 1024
"""The size of a stream's socket reads and buffers while its share `is_low`."""
BODY_COPIES_IN_MEMORY = 2
"""Number of copies of a forwarded body that are held in memory: one as received, and one as sent."""

GUARANTEED_FRACTION = 0.125
"""The part of the budget that a share can use for small calls, however much the others hold."""
EXHAUSTED_FRACTION = 1 - GUARANTEED_FRACTION
OVERDRAWN_FRACTION = 1.25
"""Calls that have started can exceed the budget. Beyond this, failing some is better than running out of memory."""


def count_large_body_bytes(body: bytes | None) -> int:
    """Return the size of a request body if the connection that read it has reserved its memory, and otherwise 0."""
    return len(body) if body is not None and len(body) >= LARGE_BODY_BYTES else 0


class MemoryBudget:
    """The total of a process's shares.

    Attributes:
        requests: The share of the large request bodies that local clients have sent, and that are held whole.
        outbound: The share of all else that those clients' calls hold, including unread responses.
    """

    def __init__(self, max_bytes: int = DEFAULT_MAX_BYTES) -> None:
        self.max_bytes = max_bytes
        self.reserved_bytes = 0
        self.awaited_bytes: dict[MemoryShare, int] = {}
        """For each share with waiters, the least free memory with which one of them can continue."""
        self.requests = MemoryShare(self)
        self.outbound = MemoryShare(self)


class MemoryReservation:
    """Counts `size` bytes against a share, on behalf of `client`, for as long as this object exists."""

    __slots__ = ("_client", "_share", "size")

    def __init__(self, share: MemoryShare, size: int, client: str = "") -> None:
        self._share = share
        self.size = size
        self._client = client
        share.reserve(size, client)

    def resize(self, size: int) -> None:
        """Follow the size of a buffer. Its data has already arrived, so this can exceed the share's limit."""
        growth = size - self.size
        self.size = size
        if growth < 0:
            self._share.release(-growth, self._client)
        elif growth:
            self._share.reserve(growth, self._client)

    def __del__(self) -> None:
        self._share.release(self.size, self._client)


class _Waiter(NamedTuple):
    size: int
    client: str
    callback: Callable[[], None]


class MemoryShare:
    """The part of a budget that one kind of work holds. A body of any size is admitted if the share is empty.

    Clients divide a share as shares divide the budget: each may reserve only as many bytes as then remain free. One
    client can reserve half, and a second one then a quarter. Over time, two competing clients get a third each.
    """

    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.reserved_bytes = 0
        self._bytes_by_client: dict[str, int] = {}
        self._waiters: list[_Waiter] = []

    @property
    def free_bytes(self) -> int:
        """The distance to the share's limit. It is negative above the limit."""
        return (self.budget.max_bytes - self.budget.reserved_bytes - self.reserved_bytes) // 2

    @property
    def is_low(self) -> bool:
        """Whether half of the limit is in use. Large responses are then not held whole, and buffers shrink."""
        return 3 * self.reserved_bytes > self.budget.max_bytes - self.budget.reserved_bytes  # more than `free_bytes`

    @property
    def is_exhausted(self) -> bool:
        """Whether there is no room even for a small call."""
        return self.budget.reserved_bytes > EXHAUSTED_FRACTION * self.budget.max_bytes and self.is_above_guarantee

    @property
    def is_overdrawn(self) -> bool:
        return self.budget.reserved_bytes > OVERDRAWN_FRACTION * self.budget.max_bytes and self.is_above_guarantee

    @property
    def is_above_guarantee(self) -> bool:
        return self.reserved_bytes > GUARANTEED_FRACTION * self.budget.max_bytes

    def has_capacity(self, size: int, client: str = "") -> bool:
        """Return whether `size` more bytes fit. An unnamed client ("") is exempt from the per-client limit."""
        return not self.reserved_bytes or self.free_bytes >= self._get_needed_bytes(size, client)

    def _get_needed_bytes(self, size: int, client: str) -> int:
        client_bytes = self._bytes_by_client.get(client, 0)
        return 2 * size + client_bytes if client_bytes else size  # a client's first body only has to fit

    @property
    def bytes_by_client(self) -> Mapping[str, int]:
        """The reserved bytes of each named client that has any."""
        return self._bytes_by_client

    def reserve(self, size: int, client: str = "") -> None:
        self.reserved_bytes += size
        self.budget.reserved_bytes += size
        if client and size:
            self._bytes_by_client[client] = self._bytes_by_client.get(client, 0) + size

    def release(self, size: int, client: str = "") -> None:
        budget = self.budget
        self.reserved_bytes -= size
        budget.reserved_bytes -= size
        if client and size:
            self._bytes_by_client[client] -= size
            if not self._bytes_by_client[client]:
                del self._bytes_by_client[client]
        if budget.awaited_bytes:
            for share, awaited_bytes in budget.awaited_bytes.copy().items():
                if share is self or share.free_bytes >= awaited_bytes:
                    share._notify_waiters()

    def charge(self, stream: BodyStream, client: str = "") -> None:
        """Count the stream's buffer against this share from now on, instead of any other, and size that buffer."""
        reservation = MemoryReservation(self, size=0, client=client)

        def on_memory_change(size: int) -> int:
            reservation.resize(size)
            return LOW_MEMORY_BUFFER_BYTES // 2 if self.is_low else HIGH_WATER_BYTES  # so that one read fills it

        stream.on_memory_change = on_memory_change
        stream.high_water_bytes = on_memory_change(stream.memory_bytes)

    @property
    def has_waiters(self) -> bool:
        """Whether a callback is waiting for capacity."""
        return bool(self._waiters)

    def call_when_available(self, size: int, callback: Callable[[], None], client: str = "") -> None:
        """Call `callback` once, when `size` bytes fit. It may run from a finalizer, so it must only schedule work."""
        self._waiters.append(_Waiter(size, client, callback))
        needed_bytes = self._get_needed_bytes(size, client)
        awaited_bytes = self.budget.awaited_bytes
        awaited_bytes[self] = min(needed_bytes, awaited_bytes.get(self, needed_bytes))

    def stop_waiting(self, callback: Callable[[], None]) -> None:
        """Undo `call_when_available`, if the callback is still waiting."""
        self._waiters = [waiter for waiter in self._waiters if waiter.callback != callback]

    def _notify_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = []
        self.budget.awaited_bytes.pop(self, None)
        for size, client, callback in waiters:
            if self.has_capacity(size, client):
                callback()
            else:
                self.call_when_available(size, callback, client)

"""A collection of items, grouped by the client that owns them."""

from collections.abc import Collection, Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class ByClient(Generic[T]):
    """Items in order of insertion. An item whose client is "" belongs to no group."""

    def __init__(self) -> None:
        self._clients: dict[T, str] = {}
        self._of: dict[str, dict[T, None]] = {}

    def __len__(self) -> int:
        return len(self._clients)

    def __iter__(self) -> Iterator[T]:
        return iter(self._clients)

    def add(self, thing: T, client: str) -> None:
        self._clients[thing] = client
        if client:
            self._of.setdefault(client, {})[thing] = None

    def remove(self, thing: T) -> str:
        """Returns the item's client, or "" if the item is already gone."""
        client = self._clients.pop(thing, "")
        if client:
            own = self._of[client]
            del own[thing]
            if not own:
                del self._of[client]
        return client

    def of(self, client: str) -> Collection[T]:
        return self._of.get(client, ())

    def largest(self) -> Collection[T]:
        """The items of the client that has the most."""
        return max(self._of.values(), key=len, default={})

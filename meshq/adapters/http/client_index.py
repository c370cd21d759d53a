"""A collection of items, grouped by the client that owns them."""

from collections.abc import Collection, Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class ClientIndex(Generic[T]):
    """Items in order of insertion. An item whose client is "" belongs to no group."""

    def __init__(self) -> None:
        self._client_by_item: dict[T, str] = {}
        self._items_by_client: dict[str, dict[T, None]] = {}

    def __len__(self) -> int:
        return len(self._client_by_item)

    def __iter__(self) -> Iterator[T]:
        return iter(self._client_by_item)

    def add(self, item: T, client: str) -> None:
        self._client_by_item[item] = client
        if client:
            self._items_by_client.setdefault(client, {})[item] = None

    def remove(self, item: T) -> str:
        """Returns the item's client, or "" if the item is already gone."""
        client = self._client_by_item.pop(item, "")
        if client:
            items = self._items_by_client[client]
            del items[item]
            if not items:
                del self._items_by_client[client]
        return client

    def get_items(self, client: str) -> Collection[T]:
        return self._items_by_client.get(client, ())

    def get_largest_group(self) -> Collection[T]:
        """The items of the client that has the most."""
        return max(self._items_by_client.values(), key=len, default={})

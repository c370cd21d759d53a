"""A collection of items, grouped by the client that owns them.

The HTTP server tracks its connections and pending handshakes in it. When it reaches a limit, it evicts from the client
that holds the most, so that one client cannot lock out the others. A client ID is usually an IP address.
"""

from collections.abc import Collection, Iterator


class ClientIndex[T]:
    """An insertion-ordered set of items, grouped by client ID so that the largest group can be evicted first.

    An item with an empty client ID belongs to no group.
    """

    def __init__(self) -> None:
        self._client_by_item: dict[T, str] = {}
        self._items_by_client: dict[str, dict[T, None]] = {}

    def __len__(self) -> int:
        return len(self._client_by_item)

    def __iter__(self) -> Iterator[T]:
        return iter(self._client_by_item)

    def add(self, item: T, client_id: str) -> None:
        self._client_by_item[item] = client_id
        if client_id:
            self._items_by_client.setdefault(client_id, {})[item] = None

    def remove(self, item: T) -> str:
        """Remove an item and return its client, or "" if the item is not present."""
        client_id = self._client_by_item.pop(item, "")
        if client_id:
            items = self._items_by_client[client_id]
            del items[item]
            if not items:
                del self._items_by_client[client_id]
        return client_id

    def get_client(self, item: T) -> str:
        return self._client_by_item[item]

    def get_items(self, client_id: str) -> Collection[T]:
        return self._items_by_client.get(client_id, ())

    def get_largest_group(self) -> Collection[T]:
        """Return the items of the client with the most items, oldest first."""
        return max(self._items_by_client.values(), key=len, default={})

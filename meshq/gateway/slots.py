"""Limits how many requests or uploads are in progress, and keeps a few clients from taking the whole limit."""


class Slots:
    """A pool of `limit` slots. It counts operations by the same rule as `MemoryShare` counts bytes.

    A client may hold only as many slots as remain free. Of 100 slots, one client can take 50, and a second one then 25.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._used_by_client: dict[str, int] = {}

    def has_free_slot(self, client_id: str = "") -> bool:
        """Return whether the client may take a slot. Without `client_id`, only the total is checked.

        An unused pool has a free slot whatever its limit.
        """
        if not self.used:
            return True
        free_afterwards = self.limit - self.used - 1
        used_by_client = self._used_by_client.get(client_id, 0)
        if not used_by_client:  # a client's first slot may be the last free one
            return free_afterwards >= 0
        return free_afterwards >= used_by_client + 1

    def take(self, client_id: str) -> None:
        self.used += 1
        if client_id:
            self._used_by_client[client_id] = self._used_by_client.get(client_id, 0) + 1

    def release(self, client_id: str) -> None:
        self.used -= 1
        if client_id:
            self._used_by_client[client_id] -= 1
            if not self._used_by_client[client_id]:
                del self._used_by_client[client_id]

"""A dictionary with a maximum size."""

from collections import OrderedDict


class BoundedDict[K, V](OrderedDict[K, V]):
    """Holds at most `max_size` items, and evicts the least recently assigned one. Reading does not change the order.

    An assignment costs a Python call more than in a `dict`, so code that assigns for every message evicts inline.
    """

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._max_size:
            self.popitem(last=False)

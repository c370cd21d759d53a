"""The app's *capacity*: the number of messages that it may handle concurrently, each in one *slot*.

It is lowered when the app requests that (`PATCH /v1/self`), and temporarily after a health check returns 429.
"""

from collections.abc import Callable

CAPACITY_RECOVERY_STEPS = 16
"""Number of successful health checks over which a throttled app's capacity is fully restored."""


class CapacityThrottle:
    """Derives the app's capacity from the limit that it requested and from 429 health check responses.

    Args:
        max_concurrency: Upper bound of the capacity (MESHQ_APP_CONCURRENCY).
        on_change: Called whenever the capacity changes.
    """

    def __init__(self, max_concurrency: int, on_change: Callable[[], None]) -> None:
        self._max_concurrency = max_concurrency
        self._on_change = on_change
        self._requested_capacity = max_concurrency
        self.has_app_set_capacity = False
        self.current_capacity = max_concurrency
        """The effective capacity: the one that the app requested, reduced while the app reports overload."""

    def set_limit(self, capacity: int | None) -> None:
        """Set the capacity that the app requested.

        Args:
            capacity: Maximum number of concurrent messages, or None to use MESHQ_APP_CONCURRENCY.

        Raises:
            ValueError: `capacity` exceeds MESHQ_APP_CONCURRENCY.
        """
        if capacity is not None and capacity > self._max_concurrency:
            raise ValueError(
                f"capacity: {capacity} is more than MESHQ_APP_CONCURRENCY, {self._max_concurrency}: raise that setting, "
                "and MESHQ_APP_MAX_OPEN if that is as low"
            )
        self._requested_capacity = self._max_concurrency if capacity is None else capacity
        self.current_capacity = self._requested_capacity
        self.has_app_set_capacity = capacity is not None
        self._on_change()

    @property
    def is_limited_by_app(self) -> bool:
        return self.has_app_set_capacity or self.current_capacity < self._max_concurrency

    def adjust(self, overloaded: bool) -> bool:
        """Adjust the capacity after a successful health check: halve it if `overloaded`, else raise it one step.

        Returns:
            Whether the capacity is still below the requested limit.
        """
        if overloaded:
            capacity = max(1, self.current_capacity // 2)
        else:
            step = max(1, self._requested_capacity // CAPACITY_RECOVERY_STEPS)
            capacity = self.current_capacity + step
        self._set_current_capacity(min(capacity, self._requested_capacity))
        return self.current_capacity < self._requested_capacity

    def _set_current_capacity(self, capacity: int) -> None:
        if capacity != self.current_capacity:
            self.current_capacity = capacity
            self._on_change()

"""The interface through which components read the time."""

from typing import Protocol


class Clock(Protocol):
    """The source of time for all components, so that tests can control it."""

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary starting point. The value never decreases."""

    def mesh_ms(self) -> int:
        """Return mesh time (the registry's clock, as estimated locally) in Unix milliseconds.

        It is computed as the monotonic clock plus an offset, so steps of the wall clock do not affect it.
        """

    def synchronize(self, mesh_ms: int) -> None:
        """Adjust the offset, given the current mesh time from a registry response."""

    @property
    def is_synchronized(self) -> bool:
        """Whether `synchronize` has been called. The times of two synchronised clocks are comparable."""

"""The limit on concurrent requests to the app, which calls and durable messages share."""

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Sized

StartNextRequestCallback = Callable[[], bool]
"""Callback that starts one waiting request. It returns False if none can start now, as without a free slot."""


class ConcurrencyLimiter:
    """Limits the number of concurrent requests to the app. Each such request occupies one *slot*.

    Calls, direct requests and durable messages are the sources of requests. Each has its own waiting lines, and
    registers once. Free slots are offered to the sources round-robin, and a source can decline.

    Args:
        limit: Maximum number of requests that await their response.
        max_open: Maximum number of those requests and streamed responses together.
    """

    def __init__(self, limit: int, max_open: int = sys.maxsize) -> None:
        self._limit = min(limit, max_open)
        self._slot_count = limit
        self.max_open = max_open
        self.open_streams = 0
        """The number of streamed responses, which count only toward `max_open`. Call `set_limit` after a change."""
        self.in_flight = 0
        self.became_busy_event = asyncio.Event()
        """Set when `in_flight` rises from zero. The task that waits for the event clears it."""
        self._request_sources: deque[tuple[StartNextRequestCallback, tuple[Sized, ...]]] = deque()
        self._all_lines: list[Sized] = []
        self._call_lines: list[Sized] = []
        self._dispatching = False

    def set_limit(self, limit: int) -> None:
        """Change the limit. In-flight requests above a lowered limit continue; a limit of 0 blocks new requests."""
        self._slot_count = limit
        self._limit = min(limit, self.max_open - self.open_streams)
        self.dispatch()

    @property
    def limit(self) -> int:
        return self._limit

    @property
    def has_capacity(self) -> bool:
        return self.in_flight < self._limit

    @property
    def has_free_slot(self) -> bool:
        """Whether a request to which `max_open` does not apply can get a slot."""
        return self.in_flight < self._slot_count

    @property
    def is_below_max_open(self) -> bool:
        return self.in_flight + self.open_streams < self.max_open

    @property
    def has_waiting_calls(self) -> bool:
        return any(self._call_lines)

    def add_call_source(self, start_next_request: StartNextRequestCallback, *lines: Sized) -> None:
        """Register a source of calls. `start_next_request` is called only while one of its `lines` is not empty."""
        self._add_source(start_next_request, lines)
        self._call_lines += lines

    def add_job_source(self, start_next_request: StartNextRequestCallback, *lines: Sized) -> None:
        self._add_source(start_next_request, lines)

    def _add_source(self, start_next_request: StartNextRequestCallback, lines: tuple[Sized, ...]) -> None:
        self._request_sources.append((start_next_request, lines))
        self._all_lines += lines

    def acquire(self) -> None:
        """Occupy a slot, even beyond the limit. This never waits."""
        if not self.in_flight:
            self.became_busy_event.set()
        self.in_flight += 1

    def release(self) -> None:
        """Free a slot. Call `dispatch` to pass it on."""
        self.in_flight -= 1

    def dispatch(self) -> None:
        """Start waiting requests until no source can start another.

        A request can complete synchronously and call this method again. Such a nested call does nothing.
        """
        if self._dispatching or not any(self._all_lines):
            return
        self._dispatching = True
        try:
            idle_source_count = 0
            while idle_source_count < len(self._request_sources):
                start_next_request, lines = self._request_sources[0]
                self._request_sources.rotate(-1)
                if any(lines) and start_next_request():
                    idle_source_count = 0
                else:
                    idle_source_count += 1
        finally:
            self._dispatching = False

"""Limits how many new requests an event loop starts at a time (docs/internals/calls.md#out-of-cpu).

The loop reads every ready socket before it runs a timer. If each read started a call, one iteration could take longer
than a lease or a heartbeat timeout. So requests start in *rounds* of limited size, and the others wait for a *turn*.
Replies, timers and probes do not wait, so work that has started goes before work that has not.

Turns go in order of arrival. Under overload (load_shedder.py) the newest go first, and *late* requests get additional
turns, in which their handlers can reject them.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable

from meshq.runtime.load_shedder import LoadShedder

logger = logging.getLogger(__name__)

MIN_ROUND_REQUESTS = 8
EFFICIENT_ROUND_REQUESTS = 32
MAX_ROUND_REQUESTS = 256
TARGET_ROUND_SECONDS = 0.05
"""The size of a round adapts to this duration. Larger rounds are more efficient, because their calls are batched."""
MAX_ROUND_SECONDS = 0.2
"""A round shrinks below `EFFICIENT_ROUND_REQUESTS` only if it takes longer than this. A call takes two to four rounds."""
ROUND_ITERATIONS = 3
"""The event-loop iterations of a round: its requests are read, their tasks run, and their messages are written."""
UNSCHEDULED_REQUESTS = 8
"""An idle queue starts this many requests before it begins a round, so that most single requests cost no callback."""
LATE_TURNS_PER_TURN = 0.25
"""Limits the CPU time for rejections, each of which costs a third of a call. Further late requests keep waiting."""
MULTIPLEXED_LATE_TURNS_PER_TURN = 4
"""The same for requests that share a connection. Those have already been read, and their rejections share a write."""
MAX_WAITING_BYTES = 8 * 2**20
"""The limit for waiting requests whose memory nothing else counts. Beyond it, the oldest of them start immediately."""

StartRequest = Callable[[float], bool]
"""Starts a request, given its `HttpExchange.lateness`. Returns False if the client has given up."""


class RequestQueue:
    """The requests that wait for the CPU.

    Attributes:
        round_size: How many requests the current round may start.
        waiting_connections: The new connections that wait for their setup. The listeners maintain this count.
    """

    def __init__(self) -> None:
        self.round_size = EFFICIENT_ROUND_REQUESTS
        self.waiting_connections = 0
        self._shedder = LoadShedder()
        self._waiting = deque[tuple[float, StartRequest, int | None]]()
        """The arrival time, callback and size of each request, oldest first."""
        self._waiting_bytes = 0
        self._free_turns = UNSCHEDULED_REQUESTS
        self._is_in_round = False

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_shedding(self) -> bool:
        return self._shedder.is_shedding(asyncio.get_running_loop().time())

    def report_overload(self) -> None:
        """Shed load, because of requests that have not reached this queue."""
        self._shedder.start_shedding(asyncio.get_running_loop().time())

    def try_take_turn(self) -> bool:
        """Return whether a new request may start now. If not, call `wait_for_turn`."""
        if not self._free_turns and not self._is_in_round:
            self._begin_round(asyncio.get_running_loop().time())
        if not self._free_turns or self._waiting:
            return False
        self._free_turns -= 1
        return True

    def wait_for_turn(self, start: StartRequest, size: int | None = None) -> None:
        """Call `start` in the request's turn.

        `size` is the memory of a request that a multiplexed connection has had to read, in bytes. It is None if the
        request stays in its connection.
        """
        now = asyncio.get_running_loop().time()
        self._waiting.append((now, start, size))
        self._waiting_bytes += size or 0
        while size and self._waiting_bytes > MAX_WAITING_BYTES:
            # Starting the requests that wait in their connections would free nothing, and there can be thousands.
            index = next(index for index, (_, _, waiting_size) in enumerate(self._waiting) if waiting_size)
            self._start_at(index, now, self._shedder.get_max_wait(now))

    def _begin_round(self, now: float) -> None:
        self._is_in_round = True
        self._free_turns = self.round_size
        asyncio.get_running_loop().call_soon(self._continue_round, now, ROUND_ITERATIONS - 1)

    def _continue_round(self, started_at: float, remaining_iterations: int) -> None:
        loop = asyncio.get_running_loop()
        if remaining_iterations:
            loop.call_soon(self._continue_round, started_at, remaining_iterations - 1)
            return
        now = loop.time()
        self._shedder.record_started(self.round_size - self._free_turns)
        length = len(self._waiting) + self.waiting_connections
        self._shedder.record_queue(now, length, self._get_longest_wait(now))
        if self._waiting:
            self._resize_round(now - started_at)
            self._begin_round(now)
            self._start_waiting(now)
        else:
            self._is_in_round = False
            self._free_turns = UNSCHEDULED_REQUESTS

    def _resize_round(self, last_seconds: float) -> None:
        def scale_to(seconds: float) -> int:
            return int(self.round_size * seconds / max(last_seconds, seconds / 2))

        min_size = max(MIN_ROUND_REQUESTS, min(EFFICIENT_ROUND_REQUESTS, scale_to(MAX_ROUND_SECONDS)))
        self.round_size = max(min_size, min(MAX_ROUND_REQUESTS, scale_to(TARGET_ROUND_SECONDS)))

    def _get_longest_wait(self, now: float) -> float:
        return now - self._waiting[0][0] if self._waiting else 0.0

    def _start_waiting(self, now: float) -> None:
        max_wait = self._shedder.get_max_wait(now)
        allowance = float(self.round_size)
        while allowance > 0 and self._get_longest_wait(now) > max_wait:
            is_multiplexed = self._waiting[0][2] is not None
            allowance -= 1 / (MULTIPLEXED_LATE_TURNS_PER_TURN if is_multiplexed else LATE_TURNS_PER_TURN)
            self._start_at(0, now, max_wait)
        # The newest requests are not late themselves, but those of a low priority must yield to the waiting ones.
        min_lateness = min(1.0, self._get_longest_wait(now) / max_wait)
        take_next = self._waiting.popleft if max_wait == math.inf else self._waiting.pop
        while self._waiting and self._free_turns:
            self._free_turns -= 1
            arrived_at, start, size = take_next()
            self._start(start, size, max(min_lateness, (now - arrived_at) / max_wait))

    def _start_at(self, index: int, now: float, max_wait: float) -> None:
        arrived_at, start, size = self._waiting[index]
        del self._waiting[index]
        self._start(start, size, (now - arrived_at) / max_wait)

    def _start(self, start: StartRequest, size: int | None, lateness: float) -> None:
        self._waiting_bytes -= size or 0
        try:
            if not start(lateness):
                self._shedder.record_abandoned()
        except Exception:
            logger.exception("failed to start a request")

"""Makes a burst of jobs or events wait in the app, instead of overloading the sidecar.

A submission waits before its body is encoded or read, so a waiting one needs no memory beyond its task. Each service and
each event name has its own line for each priority, so that a batch does not delay other work.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from meshq.core.errors import Code
from meshq.sdk.errors import MeshError, mesh_closed_error, mesh_error
from meshq.sdk.requests import OrderedOptions
from meshq.sdk.times import Timestamp, to_unix_time
from meshq.sdk.transport.upload import Upload

MAX_SUBMISSIONS = 256
"""How many submissions of one line are in progress at a time. More do not make the broker's confirms any faster."""
MAX_SUBMISSION_BYTES = 16 * 2**20
"""No further submission of a line starts while the bodies of those in progress have this size."""
MAX_TOTAL_SUBMISSIONS = 2048
"""Half of the requests that a link carries at a time, so that calls do not wait behind several batches."""
MAX_TOTAL_SUBMISSION_BYTES = 64 * 2**20
"""Half of what the sidecar accepts while it waits for the broker's confirms."""
MAX_OUTAGE_SECONDS = 45.0
"""How long submissions wait while all those before them fail. Otherwise each `MAX_SUBMISSIONS` would wait in turn."""


@dataclass(slots=True)
class _Totals:
    """The submissions in progress in all lines."""

    count: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _Line:
    """The submissions to one destination. Times are those of the event loop."""

    totals: _Totals
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Keeps the waiting submissions in order. Its holder is the next to start."""
    room_event: asyncio.Event = field(default_factory=asyncio.Event)
    member_count: int = 0
    """Those that wait, and those in progress."""
    started_count: int = 0
    started_bytes: int = 0
    accepted_at: float = -math.inf
    outage: str = ""
    """Why the last submission has failed, if a server was the cause."""

    @property
    def is_full(self) -> bool:
        """An idle line is never full, so it waits only for its own submissions, however busy the others are."""
        if not self.started_count:
            return False
        is_client_full = (
            self.totals.count >= MAX_TOTAL_SUBMISSIONS or self.totals.size_bytes >= MAX_TOTAL_SUBMISSION_BYTES
        )
        return is_client_full or self.started_count >= MAX_SUBMISSIONS or self.started_bytes >= MAX_SUBMISSION_BYTES


@dataclass(slots=True)
class Submission:
    """A submission that has its turn."""

    line: _Line
    size_bytes: int = 0

    def count_body(self, body: bytes | Upload | None) -> None:
        """Count the memory that the body needs. Call this before the next `await`, when another submission may start."""
        self.size_bytes = body.estimate_memory_bytes() if isinstance(body, Upload) else len(body or b"")
        self.line.started_bytes += self.size_bytes
        self.line.totals.size_bytes += self.size_bytes


class Submissions:
    """Limits the submissions of one event loop. Those with the same destination and priority start in order."""

    def __init__(self, closing_event: asyncio.Event) -> None:
        self._closing_event = closing_event
        self._lines: dict[tuple[str, str], _Line] = {}
        self._totals = _Totals()

    @asynccontextmanager
    async def take_turn(self, destination: str, options: OrderedOptions) -> AsyncIterator[Submission]:
        """Wait until a job or an event for `destination` may be submitted, which the block then does.

        Raises:
            CallTimeout: The deadline passed during the wait.
            MeshError: The earlier submissions have been failing for `MAX_OUTAGE_SECONDS`, or the client was closed
                during the wait (`unavailable`).
            ValueError: The deadline is malformed.
        """
        priority = None if options.get("key") else options.get("priority")  # a key's messages must stay in order
        line_key = (destination, priority or "normal")
        line = self._lines.get(line_key)
        if line is None:
            line = _Line(self._totals)
            self._lines[line_key] = line
        is_anyone_waiting = line.member_count > line.started_count
        line.member_count += 1
        try:
            if is_anyone_waiting or line.is_full:
                await _wait_for_room(line, destination, options.get("deadline"))
            if self._closing_event.is_set():  # the submission would open a new connection, which nobody closes
                raise mesh_closed_error()
            submission = Submission(line)
            line.started_count += 1
            self._totals.count += 1
            try:
                yield submission
            except MeshError as error:
                if error.status >= 500:
                    line.outage = error.detail
                raise
            else:
                line.outage = ""
                line.accepted_at = asyncio.get_running_loop().time()
            finally:
                line.started_count -= 1
                line.started_bytes -= submission.size_bytes
                self._totals.count -= 1
                self._totals.size_bytes -= submission.size_bytes
                line.room_event.set()
        finally:
            line.member_count -= 1
            if not line.member_count:
                del self._lines[line_key]


async def _wait_for_room(line: _Line, destination: str, deadline: Timestamp | None) -> None:
    loop = asyncio.get_running_loop()
    waiting_since = loop.time()
    seconds = None if deadline is None else to_unix_time(deadline) - time.time()
    try:
        async with asyncio.timeout(seconds), line.lock:
            while line.is_full:
                line.room_event.clear()
                await line.room_event.wait()
    except TimeoutError:
        detail = f"nothing was sent, because the deadline passed behind earlier submissions to {destination}"
        raise mesh_error(Code.DEADLINE, detail) from None
    if line.outage and loop.time() - max(waiting_since, line.accepted_at) >= MAX_OUTAGE_SECONDS:
        detail = f"nothing was sent, because the earlier submissions to {destination} have failed: {line.outage}"
        raise mesh_error(Code.UNAVAILABLE, detail)

"""Lists the dead letters that match a filter, wherever they are in their queues."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from meshq.control.dead_letters.job_records import DeadLetterJobs, FailedJob
from meshq.control.dead_letters.queues import DeadLetterQueues
from meshq.control.dead_letters.views import DeadLetterFilter, matches_topic
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.topology import LOST_QUEUE
from meshq.interfaces import Clock, Delivery
from meshq.messaging.durable.dead_letters import decode_dead_letter
from meshq.messaging.durable.queue_scan import BATCH_SIZE

READ_BUDGET_SECONDS = 15.0
"""The time after which a listing without a filter only counts the dead letters in the remaining queues."""
MAX_CONCURRENT_QUEUES = 4
MAX_ROWS = 120_000
"""A row takes about 1 KB."""
MAX_DETAIL_BYTES = 32 * 2**20
"""The total size of the dead letters whose details one listing returns. Each is in memory several times."""
MAX_INLINE_ROW_BYTES = 4096
"""A larger dead letter's details are built in a thread, because redacting a body can take a second for each MiB."""

Row = dict[str, Any]


class DeadLetterListing(NamedTuple):
    """The JSON rows of the matching dead letters."""

    rows: list[Row]
    remaining: int
    """The number of dead letters that are not in `rows` but may match, because a limit was reached."""
    obsolete: int = 0
    """The number of matching dead letters that were omitted because their jobs have since succeeded."""


class _Match(NamedTuple):
    content: Row | DeadLetterEntry
    """The row, or the large dead letter from which it has yet to be built."""
    job: FailedJob | None


@dataclass(eq=False, kw_only=True)
class DeadLetterLister:
    """Executes one listing.

    Attributes:
        to_row: Builds a dead letter's JSON.
        shows_bodies: Whether that includes the body. Otherwise no body is kept.
    """

    queues: DeadLetterQueues
    jobs: DeadLetterJobs
    clock: Clock
    topic: str | None
    selection: DeadLetterFilter
    to_row: Callable[[DeadLetterEntry], Row]
    shows_bodies: bool
    _rows: list[Row] = field(default_factory=list)
    _remaining_count: int = 0
    _obsolete_count: int = 0
    _skipped_count: int = 0
    _detail_bytes: int = 0

    async def run(self, queue_names: list[str]) -> DeadLetterListing:
        """Return the oldest matches. Raises `BrokerUnavailableError`."""
        budget_deadline = self.clock.monotonic() + READ_BUDGET_SECONDS
        slots = asyncio.Semaphore(MAX_CONCURRENT_QUEUES if self.selection.offset is None else 1)

        async def read(queue: str) -> None:
            async with slots:
                if self.selection.matches_all and self.clock.monotonic() >= budget_deadline:
                    lengths = await self.queues.get_lengths([queue])
                    self._remaining_count += lengths[queue]
                else:
                    await self._read_queue(queue)

        # An error is raised only after all reads have finished, so that every queue has its messages back.
        for error in await asyncio.gather(*map(read, queue_names), return_exceptions=True):
            if error is not None:
                raise error
        if self.selection.offset is None:
            self._rows.sort(key=lambda row: row["at"] or "")
        page = self._rows[: self.selection.limit]
        return DeadLetterListing(page, self._remaining_count + len(self._rows) - len(page), self._obsolete_count)

    @property
    def _is_full(self) -> bool:
        return len(self._rows) >= MAX_ROWS or self._detail_bytes >= MAX_DETAIL_BYTES

    async def _read_queue(self, queue: str) -> None:
        matches: list[_Match] = []
        wanted_count = self.selection.limit or MAX_ROWS

        def collect(delivery: Delivery) -> bool:
            dead_letter = decode_dead_letter(delivery)
            if matches_topic(dead_letter, self.topic) and self.selection.matches(dead_letter):
                if self._skipped_count < (self.selection.offset or 0):
                    self._skipped_count += 1
                elif self._is_full:
                    self._remaining_count += 1
                else:
                    matches.append(self._build_match(dead_letter))
            return False

        async with self.queues.scan(queue) as scan:
            while scan.unread_count and wanted_count and not self._is_full:
                is_dense = self.selection.matches_all and not self.selection.offset and queue != LOST_QUEUE
                await scan.read(collect, wanted_count if is_dense else BATCH_SIZE)
                obsolete_indexes = await self.jobs.find_obsolete([match.job for match in matches])
                current = [match.content for index, match in enumerate(matches) if index not in obsolete_indexes]
                matches.clear()
                self._obsolete_count += len(obsolete_indexes)
                self._remaining_count += len(current[wanted_count:])
                for content in current[:wanted_count]:
                    row = content if isinstance(content, dict) else await asyncio.to_thread(self.to_row, content)
                    self._rows.append(row)
                    wanted_count -= 1
            await scan.confirm()
            self._remaining_count += scan.unread_count

    def _build_match(self, dead_letter: DeadLetterEntry) -> _Match:
        size_bytes = len(dead_letter.body) if self.shows_bodies else 0
        self._detail_bytes += size_bytes
        content = dead_letter if size_bytes > MAX_INLINE_ROW_BYTES else self.to_row(dead_letter)
        return _Match(content, self.jobs.identify(dead_letter))

"""A log of the embedded broker, like a RabbitMQ stream. Records stay after they are read. Every reader has its own
offset, and a limit of unsettled records. Old records are deleted by age and size, a segment at a time.

A requeued record counts as settled, because it stays in the log anyway."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from meshq.adapters.embedded.delivery import OVERHEAD, EmbeddedDelivery, Holder, Hooks, QueuedMessage, QueueOrLog
from meshq.core.protocol.topology import Queue
from meshq.interfaces import Publication, QueueStats

SEGMENT_BYTES = 1024 * 1024
"""Bytes after which a new segment starts. A small log uses an eighth of its size limit instead."""
READ_AT_ONCE = 64
"""Most records in one read."""
_SECONDS = {"s": 1, "m": 60, "h": 3600, "D": 86_400, "M": 30 * 86_400, "Y": 365 * 86_400}


class LoggedMessage(NamedTuple):
    number: int
    at_ms: int
    """When the record was written, in mesh time."""
    publication: Publication
    user: str


class Records(Protocol):
    """The storage of one log."""

    def add(self, record: LoggedMessage) -> None:
        """Make the record readable. Durable records are already on the disk."""

    def read(self, start: int, most: int) -> list[LoggedMessage]:
        """At most `most` records from the number `start` on, fewer if they are large."""

    def since(self, start: int, at_ms: int) -> int | None:
        """The number of the first record from `start` on that was written at this time or later."""

    def cut(self, start: int) -> None:
        """Delete the records before this number."""


@dataclass(slots=True)
class _Segment:
    first: int
    last_ms: int = 0
    bytes: int = 0
    records: int = 0


class EmbeddedLog(QueueOrLog):
    is_log = True

    def __init__(self, spec: Queue, hooks: Hooks, records: Records, most_bytes: int | None, now: float) -> None:
        """The log keeps at most `most_bytes`, whatever its arguments allow."""
        super().__init__(spec, hooks, now)
        arguments = dict(spec.arguments)
        bounds = [int(bound) for bound in (arguments.get("x-max-length-bytes"), most_bytes) if bound is not None]
        self._most_bytes = min(bounds, default=None)
        age = str(arguments.get("x-max-age", ""))
        self._max_age_ms = int(age[:-1]) * _SECONDS[age[-1]] * 1000 if age else None
        self._segment_bytes = min(SEGMENT_BYTES, (self._most_bytes or 8 * SEGMENT_BYTES) // 8)
        self._records = records
        self._readers: dict[Holder, int] = {}
        """Reader -> the number of its next record."""
        self._segments: deque[_Segment] = deque()
        self._bytes = 0
        self._end = 0
        """The number after the last record."""
        self._numbered = 0

    def next_number(self) -> int:
        """The number for a record that is still being written. If the write fails, the number stays unused."""
        number, self._numbered = self._numbered, self._numbered + 1
        return number

    def put(self, entry: QueuedMessage, now: float) -> None:
        at_ms = self._hooks.mesh_ms()
        self._arrivals.count(now)
        self._records.add(LoggedMessage(entry.seq, at_ms, entry.publication, entry.user))
        self._count(entry.seq, at_ms, entry.size)
        self._trim(at_ms)
        self._hooks.gone(entry)
        self._wake()

    def restore(self, records: Iterable[tuple[int, int, int]]) -> None:
        """Count the records of an earlier process. Each is (number, time, size of the body), in order."""
        for number, at_ms, size in records:
            self._count(number, at_ms, OVERHEAD + size)
        self._numbered = self._end
        self._trim(self._hooks.mesh_ms())

    def _count(self, number: int, at_ms: int, size: int) -> None:
        if not self._segments or self._segments[-1].bytes >= self._segment_bytes:
            self._segments.append(_Segment(number))
        segment = self._segments[-1]
        segment.last_ms = max(segment.last_ms, at_ms)
        segment.bytes += size
        segment.records += 1
        self._bytes += size
        self._end = number + 1

    def _trim(self, now_ms: int) -> None:
        """The last segment always stays, as in RabbitMQ."""
        first = self._first
        while len(self._segments) > 1 and self._too_much(now_ms):
            self._bytes -= self._segments.popleft().bytes
        if self._first != first:
            self._records.cut(self._first)

    def _too_much(self, now_ms: int) -> bool:
        too_large = self._most_bytes is not None and self._bytes > self._most_bytes
        return too_large or (self._max_age_ms is not None and self._segments[0].last_ms < now_ms - self._max_age_ms)

    @property
    def _first(self) -> int:
        return self._segments[0].first if self._segments else self._end

    def attach(self, holder: Holder) -> None:
        holder.place = self
        self._trim(self._hooks.mesh_ms())
        self._readers[holder] = self._begin(holder)
        self._wake()

    def _begin(self, holder: Holder) -> int:
        match holder.offset:
            case int(number):
                return number
            case datetime() as moment:
                return self._since(round(moment.timestamp() * 1000))
            case "first":
                return self._first
        return self._end

    def _since(self, at_ms: int) -> int:
        for segment in self._segments:
            if segment.last_ms >= at_ms:
                found = self._records.since(segment.first, at_ms)
                return self._end if found is None else found
        return self._end

    def detach(self, holder: Holder) -> None:
        holder.place = None
        self.left(holder)

    def left(self, holder: Holder) -> None:
        del self._readers[holder]

    def deliver(self, now: float, most: int) -> bool:
        more = [self._feed(holder, now, most) for holder in list(self._readers)]
        return any(more)

    def _feed(self, holder: Holder, now: float, most: int) -> bool:
        start = max(self._readers.get(holder, self._end), self._first)
        if start >= self._end or holder.room <= 0:
            return False
        records = self._records.read(start, min(most, holder.room, READ_AT_ONCE))
        for number, _, publication, user in records:
            if holder not in self._readers:  # the reader ended while handling the previous record
                return False
            self._readers[holder] = number + 1
            holder.take(QueuedMessage(number, self, publication, user, now), publication.body)
        # If no record could be read, wait until something new comes.
        return bool(records) and self._readers.get(holder, self._end) < self._end and holder.room > 0

    def done(self, entry: QueuedMessage) -> None:
        self._departures.count(self._hooks.now())
        self._wake()

    def put_back(self, entry: QueuedMessage) -> None:
        self._wake()

    def headers(self, delivery: EmbeddedDelivery) -> dict[str, Any]:
        return {"x-stream-offset": delivery.entry.seq}

    def _wake(self) -> None:
        if self._readers and not self.closed:
            self._hooks.wake(self)

    def expire(self, now: float) -> None:
        """Records do not expire by themselves; see `_trim`."""

    def close(self) -> None:
        self.closed = True
        self._records.cut(self._end)

    def stats(self, now: float) -> QueueStats:
        """All records count as ready. None of them waits, so they have no age."""
        return QueueStats(
            self.spec.name,
            ready=sum(segment.records for segment in self._segments),
            in_flight=sum(len(holder.unsettled) for holder in self._readers),
            consumers=len(self._readers),
            in_rate=self._arrivals.per_second(now),
            out_rate=self._departures.per_second(now),
        )


class MemoryRecords:
    """The records of a log without a file."""

    def __init__(self) -> None:
        self._records: list[LoggedMessage] = []

    def add(self, record: LoggedMessage) -> None:
        self._records.append(record)

    def read(self, start: int, most: int) -> list[LoggedMessage]:
        at = self._at(start)
        return self._records[at : at + most]

    def since(self, start: int, at_ms: int) -> int | None:
        return next((record.number for record in self._records[self._at(start) :] if record.at_ms >= at_ms), None)

    def cut(self, start: int) -> None:
        del self._records[: self._at(start)]

    def _at(self, number: int) -> int:
        """The index of a record. Numbers in memory have no gaps."""
        return max(0, number - self._records[0].number) if self._records else 0

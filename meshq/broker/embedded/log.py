"""The embedded broker's equivalent of a RabbitMQ stream.

Reading a record does not remove it. Each consumer has its own offset and prefetch limit. Old records are deleted by age
and total size, one segment at a time. Requeueing a record only settles it, because it stays in the stream anyway.

A segment is only a summary of consecutive records; a `StreamStorage` holds the records themselves. Appending takes two
steps: `reserve_offset` numbers a record before it is written, and `put` makes it readable afterwards.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from meshq.broker.embedded.delivery import (
    MESSAGE_OVERHEAD_BYTES,
    BaseQueue,
    ConsumerState,
    EmbeddedDelivery,
    QueuedMessage,
    QueueHooks,
)
from meshq.core.protocol.declarations import QueueSpec
from meshq.interfaces import Publication, QueueStats

SEGMENT_BYTES = 1024 * 1024
"""The size at which a new segment starts, or an eighth of the stream's size limit if that is smaller."""
MAX_RECORDS_PER_READ = 64
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "D": 86_400, "M": 30 * 86_400, "Y": 365 * 86_400}


class StreamRecord(NamedTuple):
    """A message stored in a stream."""

    offset: int
    at_ms: int
    """The time at which the record was written, in mesh time."""
    publication: Publication
    user: str


class StreamStorage(Protocol):
    """The storage backend of one stream."""

    def add(self, record: StreamRecord) -> None:
        """Make the record available to `read`. In a disk-backed stream, the record has already been written."""

    def read(self, start_offset: int, max_records: int) -> list[StreamRecord]:
        """Return up to `max_records` records from the offset `start_offset`, or fewer if they are large."""

    def find_offset(self, start_offset: int, at_ms: int) -> int | None:
        """Return the first offset from `start_offset` whose record was written at or after `at_ms`, or None."""

    def truncate_before(self, start_offset: int) -> None:
        """Delete the records before the offset `start_offset`."""


@dataclass(slots=True)
class _Segment:
    first_offset: int
    newest_record_ms: int = 0
    size_bytes: int = 0
    record_count: int = 0


def _parse_max_age_ms(text: str) -> int | None:
    """Parse an `x-max-age` value such as `7D`. An empty one means no limit."""
    if not text:
        return None
    return int(text[:-1]) * _SECONDS_PER_UNIT[text[-1]] * 1000


class EmbeddedStream(BaseQueue):
    """An append-only log with retention limits.

    Args:
        spec: The stream's declaration.
        hooks: The broker services.
        storage: The storage backend.
        max_bytes: A size limit that applies in addition to the declared one; None for no additional limit.
        now: The current monotonic time.
    """

    is_stream = True

    def __init__(
        self, spec: QueueSpec, hooks: QueueHooks, storage: StreamStorage, max_bytes: int | None, now: float
    ) -> None:
        super().__init__(spec, hooks, now)
        arguments = dict(spec.arguments)
        limits = [int(limit) for limit in (arguments.get("x-max-length-bytes"), max_bytes) if limit is not None]
        self._max_bytes = min(limits, default=None)
        self._max_age_ms = _parse_max_age_ms(str(arguments.get("x-max-age", "")))
        self._max_segment_bytes = min(SEGMENT_BYTES, self._max_bytes // 8) if self._max_bytes else SEGMENT_BYTES
        self._storage = storage
        self._consumer_offsets: dict[ConsumerState, int] = {}
        """The offset of the next record for each consumer."""
        self._segments: deque[_Segment] = deque()
        self._total_bytes = 0
        self._readable_end_offset = 0
        """The offset after the last readable record."""
        self._reserved_end_offset = 0
        """The offset after the last reserved one. It runs ahead while records are being written."""

    def reserve_offset(self) -> int:
        """Allocate the offset for a record that is about to be written. If the write fails, it stays unused."""
        offset = self._reserved_end_offset
        self._reserved_end_offset += 1
        return offset

    def put(self, message: QueuedMessage, now: float) -> None:
        at_ms = self._hooks.mesh_ms()
        self._arrival_rate.record(now)
        self._storage.add(StreamRecord(message.seq, at_ms, message.publication, message.user))
        self._add_to_segment(message.seq, at_ms, message.size)
        self._trim(at_ms)
        # A stored record counts against the stream's retention limits, and no longer against the broker's capacity.
        self._hooks.on_removed(message)
        self._schedule_dispatch()

    def restore(self, records: Iterable[tuple[int, int, int]]) -> None:
        """Rebuild the segment index from stored records, given in order as (offset, time in ms, body size)."""
        for offset, at_ms, size in records:
            self._add_to_segment(offset, at_ms, MESSAGE_OVERHEAD_BYTES + size)
        self._reserved_end_offset = self._readable_end_offset
        self._trim(self._hooks.mesh_ms())

    def _add_to_segment(self, offset: int, at_ms: int, size: int) -> None:
        if not self._segments or self._segments[-1].size_bytes >= self._max_segment_bytes:
            self._segments.append(_Segment(offset))
        segment = self._segments[-1]
        segment.newest_record_ms = max(segment.newest_record_ms, at_ms)
        segment.size_bytes += size
        segment.record_count += 1
        self._total_bytes += size
        self._readable_end_offset = offset + 1

    def _trim(self, now_ms: int) -> None:
        """Delete the segments that exceed the retention limits. As in RabbitMQ, the last one is always kept."""
        previous_first_offset = self._first_offset
        while len(self._segments) > 1 and self._exceeds_retention(now_ms):
            self._total_bytes -= self._segments.popleft().size_bytes
        if self._first_offset != previous_first_offset:
            self._storage.truncate_before(self._first_offset)

    def _exceeds_retention(self, now_ms: int) -> bool:
        too_large = self._max_bytes is not None and self._total_bytes > self._max_bytes
        too_old = self._max_age_ms is not None and self._segments[0].newest_record_ms < now_ms - self._max_age_ms
        return too_large or too_old

    @property
    def _first_offset(self) -> int:
        return self._segments[0].first_offset if self._segments else self._readable_end_offset

    def attach(self, consumer: ConsumerState) -> None:
        consumer.queue = self
        self._trim(self._hooks.mesh_ms())
        self._consumer_offsets[consumer] = self._resolve_start_offset(consumer)
        self._schedule_dispatch()

    def _resolve_start_offset(self, consumer: ConsumerState) -> int:
        match consumer.offset:
            case int(offset):
                return offset
            case datetime() as timestamp:
                return self._find_offset_by_time(round(timestamp.timestamp() * 1000))
            case "first":
                return self._first_offset
        return self._readable_end_offset

    def _find_offset_by_time(self, at_ms: int) -> int:
        for segment in self._segments:
            if segment.newest_record_ms >= at_ms:
                offset = self._storage.find_offset(segment.first_offset, at_ms)
                return self._readable_end_offset if offset is None else offset
        return self._readable_end_offset

    def detach(self, consumer: ConsumerState) -> None:
        consumer.queue = None
        self.remove_consumer(consumer)

    def remove_consumer(self, consumer: ConsumerState) -> None:
        del self._consumer_offsets[consumer]

    def deliver(self, now: float, max_messages: int) -> bool:
        has_more = [self._deliver_to(consumer, now, max_messages) for consumer in list(self._consumer_offsets)]
        return any(has_more)

    def _deliver_to(self, consumer: ConsumerState, now: float, max_messages: int) -> bool:
        """Deliver the consumer's next records. Return whether it could receive more immediately."""
        start_offset = max(self._consumer_offsets.get(consumer, self._readable_end_offset), self._first_offset)
        if start_offset >= self._readable_end_offset or consumer.free_slots <= 0:
            return False
        records = self._storage.read(start_offset, min(max_messages, consumer.free_slots, MAX_RECORDS_PER_READ))
        for offset, _, publication, user in records:
            if consumer not in self._consumer_offsets:  # the consumer was cancelled while handling the previous record
                return False
            self._consumer_offsets[consumer] = offset + 1
            consumer.deliver(QueuedMessage(offset, self, publication, user, now), publication.body)
        if not records:  # none could be read, so wait for the next scheduled dispatch
            return False
        has_unread_records = self._consumer_offsets.get(consumer, self._readable_end_offset) < self._readable_end_offset
        return has_unread_records and consumer.free_slots > 0

    def ack(self, message: QueuedMessage) -> None:
        self._departure_rate.record(self._hooks.now())
        self._schedule_dispatch()

    def requeue(self, message: QueuedMessage) -> None:
        self._schedule_dispatch()

    def headers(self, delivery: EmbeddedDelivery) -> dict[str, Any]:
        return {"x-stream-offset": delivery.message.seq}

    def _schedule_dispatch(self) -> None:
        if self._consumer_offsets and not self.is_deleted:
            self._hooks.schedule_dispatch(self)

    def expire(self, now: float) -> None:
        """Do nothing: records have no TTL, and `_trim` enforces retention."""

    def close(self) -> None:
        self.is_deleted = True
        self._storage.truncate_before(self._readable_end_offset)

    def stats(self, now: float) -> QueueStats:
        """Return the stream's statistics. All records count as ready, and the oldest record's age is not reported."""
        return QueueStats(
            self.spec.name,
            ready=sum(segment.record_count for segment in self._segments),
            in_flight=sum(len(consumer.unsettled_deliveries) for consumer in self._consumer_offsets),
            consumers=len(self._consumer_offsets),
            in_rate=self._arrival_rate.per_second(now),
            out_rate=self._departure_rate.per_second(now),
        )


class MemoryStreamStorage:
    """A `StreamStorage` that keeps its records in memory."""

    def __init__(self) -> None:
        self._records: list[StreamRecord] = []

    def add(self, record: StreamRecord) -> None:
        self._records.append(record)

    def read(self, start_offset: int, max_records: int) -> list[StreamRecord]:
        index = self._to_index(start_offset)
        return self._records[index : index + max_records]

    def find_offset(self, start_offset: int, at_ms: int) -> int | None:
        for record in self._records[self._to_index(start_offset) :]:
            if record.at_ms >= at_ms:
                return record.offset
        return None

    def truncate_before(self, start_offset: int) -> None:
        del self._records[: self._to_index(start_offset)]

    def _to_index(self, offset: int) -> int:
        """Convert an offset to a list index. In-memory offsets are contiguous."""
        return max(0, offset - self._records[0].offset) if self._records else 0

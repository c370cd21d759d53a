"""SQLite persistence for the embedded broker.

The table `message` has a row for each message in each queue, and the copies of one message share a row in `body`.
`delivered` counts their deliveries. `record` holds the records of streams: `log` is the stream's name and `number` the
offset. Stored times are mesh time, which is Unix milliseconds on the registry's clock.

Files use WAL mode and are synced at every commit. Only one process at a time can open a file.

One thread performs all writes (see meshq/runtime/sqlite.py). New messages are written last in each batch. That is safe
because a message is delivered only after its commit, so a deletion always refers to an earlier batch. A dead letter is
moved by an insert and a delete in the same batch.

If a commit fails, only its new messages are rejected. The other statements are retried: a lost deletion would cause a
duplicate delivery, and a lost move would leave a message in its old queue.

Bodies that are not cached in memory are read on the event loop, over a separate connection.
"""

import logging
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from meshq.broker.embedded.delivery import BaseQueue, DeathHistory, DiskBody, QueuedMessage
from meshq.broker.embedded.log import StreamRecord
from meshq.core.formats import StoredFormat
from meshq.core.protocol.declarations import Binding, ExchangeSpec, QueueSpec, Topology
from meshq.interfaces import Publication
from meshq.runtime.sqlite import CommitCallback, SqliteFile, Statement

log = logging.getLogger(__name__)

SCHEMA_SQL = """
CREATE TABLE IF NOT EXISTS exchange (name TEXT PRIMARY KEY, spec BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS queue (name TEXT PRIMARY KEY, spec BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS binding (source TEXT, destination TEXT, key TEXT, to_exchange INTEGER,
    PRIMARY KEY (source, destination, key, to_exchange)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS body (number INTEGER PRIMARY KEY, content BLOB);
CREATE TABLE IF NOT EXISTS message (seq INTEGER PRIMARY KEY, queue TEXT, envelope BLOB, body INTEGER);
CREATE TABLE IF NOT EXISTS delivered (seq INTEGER PRIMARY KEY, times INTEGER);
CREATE TABLE IF NOT EXISTS record (log TEXT, number INTEGER, at_ms INTEGER, envelope BLOB, body BLOB,
    PRIMARY KEY (log, number));
"""
_INSERT_MESSAGE = "INSERT INTO message (seq, queue, envelope, body) VALUES (?, ?, ?, ?)"
_INSERT_RECORD = "INSERT INTO record (log, number, at_ms, envelope, body) VALUES (?, ?, ?, ?, ?)"
INSERT_BODY = "INSERT INTO body VALUES (?, ?)"
_INCREMENT_DELIVERY_COUNT = "INSERT INTO delivered VALUES (?, 1) ON CONFLICT DO UPDATE SET times = times + 1"
_SELECT_RECORDS = (
    "SELECT number, at_ms, envelope, body FROM record WHERE log = ? AND number >= ? ORDER BY number LIMIT ?"
)
_SELECT_OFFSET_BY_TIME = (
    "SELECT number FROM record WHERE log = ? AND number >= ? AND at_ms >= ? ORDER BY number LIMIT 1"
)

MAX_READ_BYTES = 4 * 1024 * 1024
"""Size limit for one read from a stream. The read ends with the first record that exceeds the limit."""


class _Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """The stored form of a message or stream record, apart from its body."""

    publication: Publication
    """Its `body` is empty."""
    user: str
    arrived_ms: int
    """The time at which the message entered its queue, in mesh time."""
    deaths: DeathHistory


def build_inserts(messages: list[QueuedMessage], now: float, now_ms: int) -> list[Statement]:
    """Return the INSERT statements for those queued messages and stream records that must be persisted.

    The file stores times in mesh time. `now` (monotonic seconds) and `now_ms` (mesh time) are the same instant, and are
    used for the conversion.
    """
    statements: list[Statement] = []
    for message in messages:
        if message.disk_body is None and not message.queue.is_stream:
            continue
        name = message.queue.spec.name
        envelope = _Envelope(
            publication=replace(message.publication, body=b""),
            user=message.user,
            arrived_ms=now_ms - round((now - message.arrived_at) * 1000),
            deaths=message.deaths,
        )
        encoded_envelope = msgspec.msgpack.encode(envelope)
        if message.disk_body is not None:
            statements.append((_INSERT_MESSAGE, (message.seq, name, encoded_envelope, message.disk_body.body_id)))
        else:
            statements.append((_INSERT_RECORD, (name, message.seq, now_ms, encoded_envelope, message.publication.body)))
    return statements


class MessageStore(SqliteFile):
    """The embedded broker's topology, messages and stream records on disk.

    Load the existing state first, then call `start`, and write only from the event loop that called it.
    """

    def __init__(self, path: Path, on_error: Callable[[str], None]) -> None:
        super().__init__(path, StoredFormat.DEV_BROKER_FILE, SCHEMA_SQL, on_error)
        self.start = self._committer.start

    def load_topology(self) -> Topology:
        execute = self._db.execute
        with self._translate_errors():
            exchanges = [_decode(spec, ExchangeSpec) for (spec,) in execute("SELECT spec FROM exchange")]
            queues = [_decode(spec, QueueSpec) for (spec,) in execute("SELECT spec FROM queue")]
            bindings = [
                Binding(source, destination, key, bool(to_exchange))
                for source, destination, key, to_exchange in execute("SELECT * FROM binding")
            ]
        return Topology(tuple(exchanges), tuple(queues), tuple(bindings))

    def last_seq(self) -> int:
        with self._translate_errors():
            return self._db.execute("SELECT max(seq) FROM message").fetchone()[0] or 0

    def load_messages(self, queues: Mapping[str, BaseQueue], now: float, now_ms: int) -> Iterator[QueuedMessage]:
        """Yield the stored messages of these queues in arrival order, without loading their bodies.

        A message that cannot be decoded stays in the file, with its body.
        """
        execute = self._db.execute
        unreadable_counts = Counter[str]()
        with self._translate_errors():
            delivery_counts = dict(execute("SELECT seq, times FROM delivered"))
            sizes = execute("SELECT number, length(content) FROM body")
            bodies = {body_id: DiskBody(body_id, size, is_cached=False) for body_id, size in sizes}
            rows = execute("SELECT seq, queue, envelope, body FROM message ORDER BY seq").fetchall()
            for seq, queue_name, encoded_envelope, body_id in rows:
                if queue_name not in queues:
                    continue
                body = bodies[body_id]
                body.ref_count += 1
                try:
                    envelope = _decode(encoded_envelope, _Envelope)
                except sqlite3.DatabaseError:
                    unreadable_counts[queue_name] += 1
                    continue
                age_seconds = max(0, now_ms - envelope.arrived_ms) / 1000
                yield QueuedMessage(
                    seq=seq,
                    queue=queues[queue_name],
                    publication=envelope.publication,
                    user=envelope.user,
                    arrived_at=now - age_seconds,
                    disk_body=body,
                    deaths=envelope.deaths,
                    delivery_count=delivery_counts.get(seq, 0),
                )
        for queue_name, count in unreadable_counts.items():
            log.error(
                "%d messages of queue %s are corrupt or have an unknown format; they stay in %s, and are not delivered",
                count,
                queue_name,
                self._path,
            )

    def load_record_sizes(self, stream_name: str) -> Iterator[tuple[int, int, int]]:
        """Yield (offset, time in ms, body size) for each record of a stream, in order. Call before `start`."""
        with self._translate_errors():
            sql = "SELECT number, at_ms, length(body) FROM record WHERE log = ? ORDER BY number"
            yield from self._db.execute(sql, (stream_name,))

    @property
    def started(self) -> bool:
        return self._committer.started

    def read_body(self, body_id: int) -> bytes | None:
        """Return the body with this ID. If it cannot be read now, log the error and return None."""
        body: bytes | None = self._read_value("SELECT content FROM body WHERE number = ?", (body_id,))
        return body

    def read_records(self, stream_name: str, start_offset: int, max_records: int) -> list[StreamRecord]:
        """Return a stream's records, up to `MAX_READ_BYTES`. If one cannot be read now, log the error and stop."""
        records = []
        size = 0
        # An unfinished read would keep SQLite from resetting its WAL.
        with self._log_read_errors(), closing(self._read_db.cursor()) as cursor:
            cursor.execute(_SELECT_RECORDS, (stream_name, start_offset, max_records))
            for offset, at_ms, encoded_envelope, body in cursor:
                envelope = _decode(encoded_envelope, _Envelope)
                records.append(StreamRecord(offset, at_ms, replace(envelope.publication, body=body), envelope.user))
                size += len(body)
                if size > MAX_READ_BYTES:
                    break
        return records

    def find_offset(self, stream_name: str, start_offset: int, at_ms: int) -> int | None:
        offset: int | None = self._read_value(_SELECT_OFFSET_BY_TIME, (stream_name, start_offset, at_ms))
        return offset

    def _read_value(self, sql: str, parameters: tuple[object, ...]) -> Any:
        with self._log_read_errors(), closing(self._read_db.cursor()) as cursor:
            if row := cursor.execute(sql, parameters).fetchone():
                return row[0]
        return None

    @contextmanager
    def _log_read_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            log.error("%s cannot be read (%s); its messages are delayed until it is readable", self._path, error)

    def put_exchange(self, spec: ExchangeSpec) -> None:
        self.write("INSERT OR REPLACE INTO exchange VALUES (?, ?)", (spec.name, msgspec.msgpack.encode(spec)))

    def put_queue(self, spec: QueueSpec) -> None:
        self.write("INSERT OR REPLACE INTO queue VALUES (?, ?)", (spec.name, msgspec.msgpack.encode(spec)))

    def put_binding(self, binding: Binding) -> None:
        self.write("INSERT OR REPLACE INTO binding VALUES (?, ?, ?, ?)", binding)

    def delete_queue(self, name: str) -> None:
        """Delete the declaration of a queue, which must be empty."""
        self.write("DELETE FROM queue WHERE name = ?", (name,))

    def delete_binding(self, binding: Binding) -> None:
        sql = "DELETE FROM binding WHERE source = ? AND destination = ? AND key = ? AND to_exchange = ?"
        self.write(sql, binding)

    def append(self, statements: list[Statement], on_done: Callable[[bool], None]) -> None:
        """Write new rows. `on_done` receives True once they are on disk, or False if the commit failed."""
        with self._committer as batch:
            batch.rejectable_statements += statements
            batch.callbacks.append(CommitCallback(on_done, retry=False))

    def move(
        self,
        statements: list[Statement],
        seq: int | None,
        unreferenced_body_id: int | None,
        on_done: Callable[[], None],
    ) -> None:
        """Atomically replace a message with new rows, retrying until the commit succeeds.

        Args:
            statements: The inserts.
            seq: The message to delete; None if it is not on disk.
            unreferenced_body_id: The ID of the body to delete; None if it is still referenced.
            on_done: Called after the commit.
        """
        with self._committer as batch:
            batch.retryable_statements += statements
            if seq is not None:
                batch.retryable_statements += _build_deletes(seq, unreferenced_body_id)
            batch.callbacks.append(CommitCallback(lambda _: on_done(), retry=True))

    def mark_delivered(self, seq: int) -> None:
        with self._committer as batch:
            batch.retryable_statements.append((_INCREMENT_DELIVERY_COUNT, (seq,)))

    def delete(self, seq: int, unreferenced_body_id: int | None) -> None:
        """Delete a message, and its body unless other messages still share it."""
        with self._committer as batch:
            batch.retryable_statements += _build_deletes(seq, unreferenced_body_id)

    def write(self, sql: str, row: tuple[object, ...]) -> None:
        """Add a statement to the next commit. It is retried until it succeeds."""
        with self._committer as batch:
            batch.retryable_statements.append((sql, row))


class DiskStreamStorage:
    """A `StreamStorage` in the broker's SQLite file."""

    def __init__(self, store: MessageStore, stream_name: str) -> None:
        self._store = store
        self._stream_name = stream_name

    def add(self, record: StreamRecord) -> None:
        """Do nothing, because `MessageStore.append` has already written the record to disk."""

    def read(self, start_offset: int, max_records: int) -> list[StreamRecord]:
        return self._store.read_records(self._stream_name, start_offset, max_records)

    def find_offset(self, start_offset: int, at_ms: int) -> int | None:
        return self._store.find_offset(self._stream_name, start_offset, at_ms)

    def truncate_before(self, start_offset: int) -> None:
        self._store.write("DELETE FROM record WHERE log = ? AND number < ?", (self._stream_name, start_offset))


def _build_deletes(seq: int, unreferenced_body_id: int | None) -> list[Statement]:
    row = (seq,)
    statements: list[Statement] = [
        ("DELETE FROM message WHERE seq = ?", row),
        ("DELETE FROM delivered WHERE seq = ?", row),
    ]
    if unreferenced_body_id is not None:
        statements.append(("DELETE FROM body WHERE number = ?", (unreferenced_body_id,)))
    return statements


def _decode[T](data: bytes, record_type: type[T]) -> T:
    """Decode a column. Invalid data raises `sqlite3.DatabaseError`, like any other corruption of the file."""
    try:
        return msgspec.msgpack.decode(data, type=record_type)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise sqlite3.DatabaseError(f"invalid record: {error}") from error

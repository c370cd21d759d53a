"""SQLite persistence for the embedded broker, and the base class that it shares with the embedded store.

Files use WAL mode and are synced at every commit. Only one process at a time can open a file.

One thread performs all writes (see meshq/runtime/sqlite.py). New messages are written last in each batch. That is safe
because a message is delivered only after its commit, so a deletion always refers to an earlier batch. A dead letter is
moved by an insert and a delete in the same batch.

If a commit fails, only its new messages are rejected. The other statements are retried: a lost deletion would cause a
duplicate delivery, and a lost move would leave a message in its old queue.

Bodies that are not cached in memory are read on the event loop, over a separate connection.
"""

import logging
import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import Any

import msgpack

from meshq.broker.embedded.delivery import BaseQueue, DiskBody, QueuedMessage, pack_deaths, unpack_deaths
from meshq.broker.embedded.log import StreamRecord
from meshq.core.protocol.declarations import Binding, ExchangeSpec, QueueSpec, Topology
from meshq.interfaces import Publication
from meshq.runtime import lock
from meshq.runtime.lock import StorageUnavailableError
from meshq.runtime.sqlite import CommitCallback, GroupCommitter, prepare_database

log = logging.getLogger(__name__)

SCHEMA_VERSION = 1
"""The version of the database schema, which is stored in SQLite's `user_version` pragma."""

Statement = tuple[str, Sequence[object]]
"""An SQL statement and its parameters."""


@dataclass
class _Batch:
    retryable_statements: list[Statement] = field(default_factory=list)
    """Statements that are retried if the commit fails."""
    rejectable_statements: list[Statement] = field(default_factory=list)
    """Statements that are dropped if the commit fails."""
    callbacks: list[CommitCallback] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.retryable_statements or self.rejectable_statements or self.callbacks)

    def merge_for_retry(self, newer: "_Batch") -> "_Batch":
        callbacks = [callback for callback in self.callbacks if callback.retry] + newer.callbacks
        return _Batch(self.retryable_statements + newer.retryable_statements, newer.rejectable_statements, callbacks)


class SqliteFile:
    """An exclusively locked SQLite file, with a writer thread and a read connection for the event loop.

    Args:
        path: The file, which is created if necessary.
        schema_sql: SQL that creates any missing tables.
        on_error: Called with an error message when writes start to fail, and with "" when they recover.

    Raises:
        StorageUnavailableError: The file is locked, corrupt or from a newer version of meshq.
    """

    def __init__(self, path: Path, schema_sql: str, on_error: Callable[[str], None]) -> None:
        self._path = path
        with ExitStack() as stack, self._translate_errors():
            self._lock_fd = lock.acquire_file_lock(path.with_name(path.name + ".lock"), path)
            stack.callback(os.close, self._lock_fd)
            self._db = stack.enter_context(closing(self._connect()))
            self._create_schema(schema_sql)
            self._read_db = stack.enter_context(closing(self._connect()))
            self._exit_stack = stack.pop_all()
        self._committer = GroupCommitter(path, _Batch, self._commit, on_error)

    async def close(self) -> None:
        """Write all changes if possible, then close the file."""
        await self._committer.close()
        self._exit_stack.close()

    def _connect(self) -> sqlite3.Connection:
        return prepare_database(
            sqlite3.connect(self._path, isolation_level=None, check_same_thread=False), schema_sql=""
        )

    def _create_schema(self, schema_sql: str) -> None:
        (version,) = self._db.execute("PRAGMA user_version").fetchone()
        if version > SCHEMA_VERSION:
            raise StorageUnavailableError(
                f"{self._path} was written by a later version of meshq: run that version, or use another directory"
            )
        if version < SCHEMA_VERSION:
            self._db.executescript(f"BEGIN IMMEDIATE; {schema_sql} PRAGMA user_version = {SCHEMA_VERSION}; COMMIT")

    def _commit(self, batch: _Batch) -> None:
        with self._db:
            cursor = self._db.execute("BEGIN IMMEDIATE")
            if self._committer.last_error:  # force a write: an empty batch would not show whether writes have recovered
                cursor.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
            for sql, parameters in batch.retryable_statements + batch.rejectable_statements:
                cursor.execute(sql, parameters)

    @contextmanager
    def _translate_errors(self, error_type: type[Exception] = StorageUnavailableError) -> Iterator[None]:
        """Convert SQLite errors to `error_type`."""
        try:
            yield
        except sqlite3.Error as error:
            raise error_type(
                f"{self._path} cannot be used ({error}): move it elsewhere to start with no data, or restore a backup"
            ) from error


SCHEMA_SQL = """
CREATE TABLE IF NOT EXISTS exchange (name TEXT PRIMARY KEY, kind TEXT, internal INTEGER, arguments BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS queue (name TEXT PRIMARY KEY, arguments BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS binding (source TEXT, destination TEXT, key TEXT, to_exchange INTEGER,
    PRIMARY KEY (source, destination, key, to_exchange)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS body (number INTEGER PRIMARY KEY, content BLOB);
CREATE TABLE IF NOT EXISTS message (seq INTEGER PRIMARY KEY, queue TEXT, exchange TEXT, key TEXT, message_id TEXT,
    kind TEXT, reply_to TEXT, user TEXT, expiration_ms INTEGER, arrived_ms INTEGER, priority INTEGER, deaths BLOB,
    body INTEGER);
CREATE TABLE IF NOT EXISTS delivered (seq INTEGER PRIMARY KEY, times INTEGER);
CREATE TABLE IF NOT EXISTS record (log TEXT, number INTEGER, exchange TEXT, key TEXT, message_id TEXT, kind TEXT,
    reply_to TEXT, user TEXT, at_ms INTEGER, priority INTEGER, body BLOB, PRIMARY KEY (log, number));
"""
_MESSAGE_COLUMNS = (
    "seq, queue, user, arrived_ms, deaths, body, exchange, key, message_id, kind, reply_to, expiration_ms, priority"
)
_RECORD_COLUMNS = "number, at_ms, user, exchange, key, message_id, kind, reply_to, priority, body"
"""The columns of the table `record`, in the order in which they are written and read."""
_INSERT_MESSAGE = f"INSERT INTO message ({_MESSAGE_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_INSERT_RECORD = f"INSERT INTO record (log, {_RECORD_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
INSERT_BODY = "INSERT INTO body VALUES (?, ?)"
_INCREMENT_DELIVERY_COUNT = "INSERT INTO delivered VALUES (?, 1) ON CONFLICT DO UPDATE SET times = times + 1"
_SELECT_RECORDS = f"SELECT {_RECORD_COLUMNS} FROM record WHERE log = ? AND number >= ? ORDER BY number LIMIT ?"
_SELECT_OFFSET_BY_TIME = (
    "SELECT number FROM record WHERE log = ? AND number >= ? AND at_ms >= ? ORDER BY number LIMIT 1"
)

MAX_READ_BYTES = 4 * 1024 * 1024
"""Size limit for one read from a stream. The read ends with the first record that exceeds the limit."""


def build_inserts(entries: list[QueuedMessage], now: float, now_ms: int) -> list[Statement]:
    """Return the INSERT statements for those queued messages and stream records that must be persisted.

    The file stores times in mesh time. `now` (monotonic seconds) and `now_ms` (mesh time) are the same instant, and are
    used for the conversion.
    """
    statements: list[Statement] = []
    for entry in entries:
        name = entry.queue.spec.name
        publication = entry.publication
        metadata = (
            publication.exchange,
            publication.routing_key,
            publication.message_id,
            publication.kind,
            publication.reply_to,
        )
        if entry.disk_body is not None:
            arrived_ms = now_ms - round((now - entry.arrived_at) * 1000)
            queue_columns = (
                entry.seq,
                name,
                entry.user,
                arrived_ms,
                pack_deaths(entry.deaths),
                entry.disk_body.body_id,
            )
            statements.append(
                (_INSERT_MESSAGE, (*queue_columns, *metadata, publication.expiration_ms, publication.priority))
            )
        elif entry.queue.is_stream:
            statements.append(
                (
                    _INSERT_RECORD,
                    (name, entry.seq, now_ms, entry.user, *metadata, publication.priority, publication.body),
                )
            )
    return statements


class MessageStore(SqliteFile):
    """The embedded broker's topology, messages and stream records on disk.

    Load the existing state first, then call `start`, and write only from the event loop that called it.
    """

    def __init__(self, path: Path, on_error: Callable[[str], None]) -> None:
        super().__init__(path, SCHEMA_SQL, on_error)
        self.start = self._committer.start

    def load_topology(self) -> Topology:
        execute = self._db.execute
        with self._translate_errors():
            exchanges = execute("SELECT name, kind, internal, arguments FROM exchange").fetchall()
            queues = execute("SELECT name, arguments FROM queue").fetchall()
            bindings = execute("SELECT source, destination, key, to_exchange FROM binding").fetchall()
        return Topology(
            tuple(
                ExchangeSpec(name, kind, bool(internal), _unpack_arguments(packed_arguments))
                for name, kind, internal, packed_arguments in exchanges
            ),
            tuple(QueueSpec(name, _unpack_arguments(packed_arguments)) for name, packed_arguments in queues),
            tuple(
                Binding(source, destination, key, bool(to_exchange))
                for source, destination, key, to_exchange in bindings
            ),
        )

    def last_seq(self) -> int:
        with self._translate_errors():
            return self._db.execute("SELECT max(seq) FROM message").fetchone()[0] or 0

    def load_messages(self, queues: Mapping[str, BaseQueue], now: float, now_ms: int) -> Iterator[QueuedMessage]:
        """Yield the stored messages of these queues in arrival order, without loading their bodies."""
        execute = self._db.execute
        with self._translate_errors():
            delivery_counts = dict(execute("SELECT seq, times FROM delivered"))
            sizes = execute("SELECT number, length(content) FROM body")
            bodies = {body_id: DiskBody(body_id, size, cached=False) for body_id, size in sizes}
            messages = execute(f"SELECT {_MESSAGE_COLUMNS} FROM message ORDER BY seq").fetchall()
        for seq, queue, user, arrived_ms, deaths, body_id, exchange, key, *other_columns in messages:
            if queue in queues:
                publication = Publication(exchange, key, b"", *other_columns)
                body = bodies[body_id]
                arrived_at = now - max(0, now_ms - arrived_ms) / 1000
                entry = QueuedMessage(
                    seq=seq,
                    queue=queues[queue],
                    publication=publication,
                    user=user,
                    arrived_at=arrived_at,
                    disk_body=body,
                    deaths=unpack_deaths(deaths),
                )
                entry.delivery_count = delivery_counts.get(seq, 0)
                body.ref_count += 1
                yield entry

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
        rows = self.query("SELECT content FROM body WHERE number = ?", (body_id,))
        return rows[0][0] if rows else None

    def query(self, sql: str, parameters: tuple[object, ...], max_bytes: int = 0) -> list[Any]:
        """Run a query and return its rows. Errors are logged, not raised.

        If `max_bytes` is set, the last column must be a body, and reading stops once the bodies exceed that size.
        """
        rows = []
        size = 0
        try:
            cursor = self._read_db.execute(sql, parameters)
            for row in cursor:
                rows.append(row)
                size += len(row[-1]) if max_bytes else 0
                if size > max_bytes:
                    break
            cursor.close()  # an unfinished read would keep SQLite from resetting its WAL
        except sqlite3.Error as error:
            log.error("%s cannot be read (%s); its messages are delayed until it is readable", self._path, error)
        return rows

    def put_exchange(self, spec: ExchangeSpec) -> None:
        row = (spec.name, spec.kind, spec.internal, msgpack.packb(spec.arguments))
        self.write("INSERT OR REPLACE INTO exchange VALUES (?, ?, ?, ?)", row)

    def put_queue(self, queue: QueueSpec) -> None:
        self.write("INSERT OR REPLACE INTO queue VALUES (?, ?)", (queue.name, msgpack.packb(queue.arguments)))

    def put_binding(self, binding: Binding) -> None:
        self.write("INSERT OR REPLACE INTO binding VALUES (?, ?, ?, ?)", astuple(binding))

    def delete_queue(self, name: str) -> None:
        """Delete the declaration of a queue, which must be empty."""
        self.write("DELETE FROM queue WHERE name = ?", (name,))

    def delete_binding(self, binding: Binding) -> None:
        sql = "DELETE FROM binding WHERE source = ? AND destination = ? AND key = ? AND to_exchange = ?"
        self.write(sql, astuple(binding))

    def append(self, statements: list[Statement], on_done: Callable[[bool], None]) -> None:
        """Write new rows. `on_done` receives True once they are on disk, or False if the commit failed."""
        with self._committer as batch:
            batch.rejectable_statements += statements
            batch.callbacks.append(CommitCallback(on_done, retry=False))

    def move(
        self, statements: list[Statement], seq: int | None, body_id: int | None, on_done: Callable[[], None]
    ) -> None:
        """Atomically replace a message with new rows, retrying until the commit succeeds.

        Args:
            statements: The inserts.
            seq: The message to delete; None if it is not on disk.
            body_id: The ID of the body to delete; None if it is still referenced.
            on_done: Called after the commit.
        """
        with self._committer as batch:
            batch.retryable_statements += statements if seq is None else statements + _build_deletes(seq, body_id)
            batch.callbacks.append(CommitCallback(lambda _: on_done(), retry=True))

    def mark_delivered(self, seq: int) -> None:
        with self._committer as batch:
            batch.retryable_statements.append((_INCREMENT_DELIVERY_COUNT, (seq,)))

    def delete(self, seq: int, body_id: int | None) -> None:
        """Delete a message. `body` is the ID of its body, or None if other messages still share it."""
        with self._committer as batch:
            batch.retryable_statements += _build_deletes(seq, body_id)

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
        return [
            StreamRecord(
                offset,
                at_ms,
                Publication(
                    exchange=exchange,
                    routing_key=key,
                    body=body,
                    message_id=message_id,
                    kind=kind,
                    reply_to=reply_to,
                    expiration_ms=None,
                    priority=priority,
                ),
                user,
            )
            for offset, at_ms, user, exchange, key, message_id, kind, reply_to, priority, body in self._store.query(
                _SELECT_RECORDS, (self._stream_name, start_offset, max_records), MAX_READ_BYTES
            )
        ]

    def find_offset(self, start_offset: int, at_ms: int) -> int | None:
        rows = self._store.query(_SELECT_OFFSET_BY_TIME, (self._stream_name, start_offset, at_ms))
        return rows[0][0] if rows else None

    def truncate_before(self, start_offset: int) -> None:
        self._store.write("DELETE FROM record WHERE log = ? AND number < ?", (self._stream_name, start_offset))


def _build_deletes(seq: int, body_id: int | None) -> list[Statement]:
    row = (seq,)
    statements: list[Statement] = [
        ("DELETE FROM message WHERE seq = ?", row),
        ("DELETE FROM delivered WHERE seq = ?", row),
    ]
    if body_id is not None:
        statements.append(("DELETE FROM body WHERE number = ?", (body_id,)))
    return statements


def _unpack_arguments(packed_arguments: bytes) -> tuple[tuple[str, str | int], ...]:
    return tuple((name, value) for name, value in msgpack.unpackb(packed_arguments))

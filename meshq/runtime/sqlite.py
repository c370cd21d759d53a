"""Group commit for SQLite files, used by the embedded broker, the embedded store and the spool.

Files use WAL mode and are synced at every commit. New changes accumulate during a commit, so under load many changes
share one sync. If a commit fails, for example on a full disk, it is rolled back. Its new messages are rejected, because
their senders are waiting for the outcome. Its other changes are retried until they succeed.
"""

import asyncio
import logging
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Generic, NamedTuple, Protocol, Self, TypeVar

log = logging.getLogger(__name__)

RETRY_INTERVAL_SECONDS = 1.0
"""Interval between write attempts after a failure."""


def prepare_database(db: sqlite3.Connection, schema_sql: str, *pragmas: str) -> sqlite3.Connection:
    """Set `pragmas` and WAL mode, and create missing tables. If that fails, the connection is closed."""
    try:
        for pragma in (*pragmas, "journal_mode = WAL", "synchronous = FULL"):
            db.execute(f"PRAGMA {pragma}")
        db.executescript(schema_sql)
    except BaseException:
        db.close()
        raise
    return db


class CommitCallback(NamedTuple):
    """A callback that waits for a commit."""

    on_done: Callable[[bool], None]
    """Called with True if the changes were written, or False if the commit failed."""
    retry: bool
    """Whether the changes are retried until they succeed, in which case `on_done` never receives False."""


class Transaction(Protocol):
    """Changes that are committed together. An instance is falsy if it has no changes."""

    callbacks: list[CommitCallback]

    def __bool__(self) -> bool: ...

    def merge_for_retry(self, newer: Self) -> Self:
        """Return this failed transaction's retryable changes, followed by the changes of `newer`."""


C = TypeVar("C", bound=Transaction)


class GroupCommitter(Generic[C]):
    """A writer thread that commits accumulated changes in batches.

    Add changes with `with committer as changes: ...`, which locks the pending transaction.

    Args:
        path: The database file, for log messages and the thread name.
        new_transaction: Creates an empty transaction.
        commit: Writes a transaction atomically, or raises. While `last_error` is set, it is also called with empty
            transactions, and must then test whether writing has recovered.
        on_error: Called with an error message when writes start to fail, and with "" when they recover.
    """

    def __init__(
        self, path: Path, new_transaction: Callable[[], C], commit: Callable[[C], None], on_error: Callable[[str], None]
    ) -> None:
        self._path = path
        self._new_transaction = new_transaction
        self._commit = commit
        self._condition = threading.Condition()
        self._changes = new_transaction()
        self._closing = False
        self.last_error = ""
        """The error of the latest commit; "" if it succeeded."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_error = on_error
        self._thread = threading.Thread(target=self._run, name=f"meshq-{path.stem}", daemon=True)

    def start(self) -> Self:
        """Start the writer thread, unless it is already running. Callbacks will run on the current event loop."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._thread.start()
        return self

    @property
    def started(self) -> bool:
        return self._loop is not None

    def __enter__(self) -> C:
        self._condition.acquire()
        return self._changes

    def __exit__(self, *_: object) -> None:
        self._condition.notify()
        self._condition.release()

    async def close(self) -> None:
        """Write the remaining changes, and stop the writer thread."""
        with self._condition:
            self._closing = True
            self._condition.notify()
        if self.started:
            await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        while (changes := self._wait_for_changes()) is not None:
            self._write(changes)

    def _wait_for_changes(self) -> C | None:
        """Wait for the next transaction. Return None once the committer is closing and everything is written.

        While writes are failing, this returns after `RETRY_INTERVAL_SECONDS` even without new changes.
        """
        with self._condition:
            if self.last_error and not self._closing and all(callback.retry for callback in self._changes.callbacks):
                self._condition.wait(RETRY_INTERVAL_SECONDS)
            while not (self._changes or self._closing or self.last_error):
                self._condition.wait()
            changes = self._changes
            self._changes = self._new_transaction()
            return None if self._closing and not changes else changes

    def _write(self, changes: C) -> None:
        try:
            self._commit(changes)
        except (sqlite3.Error, OSError, MemoryError, OverflowError, ValueError) as error:
            # SQLite raises the last two for values that it cannot hold.
            with self._condition:
                if self._closing:
                    log.error(
                        "%s: closed with unwritten changes (%s); some messages will be redelivered", self._path, error
                    )
                else:
                    self._changes = changes.merge_for_retry(self._changes)
            self._report(
                [callback for callback in changes.callbacks if not callback.retry], written=False, error=str(error)
            )
        else:
            self._report(changes.callbacks, written=True, error="")

    def _report(self, callbacks: list[CommitCallback], written: bool, error: str) -> None:
        error_changed = error != self.last_error
        self.last_error = error

        def report() -> None:
            if error_changed:
                self._on_error(error)
            for callback in callbacks:
                callback.on_done(written)

        if self._loop is not None and (error_changed or callbacks):
            try:
                self._loop.call_soon_threadsafe(report)
            except RuntimeError:  # the loop was closed before the file
                log.debug("cannot report a commit result: the event loop is closed")

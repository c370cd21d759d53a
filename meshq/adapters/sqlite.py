"""An SQLite file in WAL mode, synced at every commit, and the thread that writes it. The embedded broker and the spool
use it.

New changes gather during a commit, so under load many changes share one sync (group commit). If a commit fails, for
example on a full disk, all its changes are undone. New messages among them are refused, because their senders wait for
an answer. The other changes are retried until they are written."""

import asyncio
import logging
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Generic, NamedTuple, Protocol, Self, TypeVar

log = logging.getLogger(__name__)

RETRY_INTERVAL_SECONDS = 1.0
"""Seconds between attempts to write after a failure."""


def prepare_database(db: sqlite3.Connection, tables: str, *pragmas: str) -> sqlite3.Connection:
    """Set `pragmas` and WAL mode, and create missing tables. If that fails, the connection is closed."""
    try:
        for pragma in (*pragmas, "journal_mode = WAL", "synchronous = FULL"):
            db.execute(f"PRAGMA {pragma}")
        db.executescript(tables)
    except BaseException:
        db.close()
        raise
    return db


class CommitCallback(NamedTuple):
    """A callback that waits for a commit."""

    on_done: Callable[[bool], None]
    """Gets True if the changes were written."""
    retry: bool
    """True if the changes are retried until they are written, so `on_done` never gets False."""


class Transaction(Protocol):
    """Changes that are written together; false if there are none."""

    callbacks: list[CommitCallback]

    def __bool__(self) -> bool: ...

    def merge_for_retry(self, newer: Self) -> Self:
        """After a failure: the changes that are still to be written, followed by those of `newer`."""


C = TypeVar("C", bound=Transaction)


class GroupCommitter(Generic[C]):
    """The thread that writes the file at `path`. `commit` writes changes in one transaction; if it raises, it has
    written nothing. While `last_error` is set, `commit` is also called without changes, and must test whether writing
    works again.

    `on_error` gets an error when writing begins to fail, and "" when it works again.

    To change something: `with committer as changes: changes.add(...)`."""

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
        """Why the last commit failed."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_error = on_error
        self._thread = threading.Thread(target=self._run, name=f"meshq-{path.stem}", daemon=True)

    def start(self) -> Self:
        """Start the thread, unless it was started before. All callbacks run on the running loop."""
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
        """Write the remaining changes, and end the thread."""
        with self._condition:
            self._closing = True
            self._condition.notify()
        if self.started:
            await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        while (changes := self._wait_for_changes()) is not None:
            self._write(changes)

    def _wait_for_changes(self) -> C | None:
        """Wait for changes; while writing fails, at most RETRY_INTERVAL_SECONDS. Returns None once the committer is closing and
        everything is written."""
        with self._condition:
            if self.last_error and not self._closing and all(w.retry for w in self._changes.callbacks):
                self._condition.wait(RETRY_INTERVAL_SECONDS)
            while not (self._changes or self._closing or self.last_error):
                self._condition.wait()
            changes, self._changes = self._changes, self._new_transaction()
            return None if self._closing and not changes else changes

    def _write(self, changes: C) -> None:
        try:
            self._commit(changes)
        except (sqlite3.Error, OSError, MemoryError, OverflowError, ValueError) as error:
            # SQLite raises the last two for values that it cannot hold.
            with self._condition:
                if self._closing:
                    log.error(
                        "%s: closed with changes unwritten (%s); some messages will come again", self._path, error
                    )
                else:
                    self._changes = changes.merge_for_retry(self._changes)
            self._report([w for w in changes.callbacks if not w.retry], False, str(error))
        else:
            self._report(changes.callbacks, True, "")

    def _report(self, callbacks: list[CommitCallback], written: bool, error: str) -> None:
        changed, self.last_error = error != self.last_error, error

        def report() -> None:
            if changed:
                self._on_error(error)
            for callback in callbacks:
                callback.on_done(written)

        if self._loop is not None and (changed or callbacks):
            try:
                self._loop.call_soon_threadsafe(report)
            except RuntimeError:  # the loop was closed before the file
                log.debug("no event loop to report to")

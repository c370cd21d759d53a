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

RETRY_SECONDS = 1.0
"""Seconds between attempts to write after a failure."""


def prepared(db: sqlite3.Connection, tables: str, *pragmas: str) -> sqlite3.Connection:
    """Set `pragmas` and WAL mode, and create missing tables. If that fails, the connection is closed."""
    try:
        for pragma in (*pragmas, "journal_mode = WAL", "synchronous = FULL"):
            db.execute(f"PRAGMA {pragma}")
        db.executescript(tables)
    except BaseException:
        db.close()
        raise
    return db


class OnCommit(NamedTuple):
    """A callback that waits for a commit."""

    done: Callable[[bool], None]
    """Gets True if the changes were written."""
    kept: bool
    """True if the changes are retried until they are written, so `done` never gets False."""


class Transaction(Protocol):
    """Changes that are written together; false if there are none."""

    waiting: list[OnCommit]

    def __bool__(self) -> bool: ...

    def kept(self, after: Self) -> Self:
        """After a failure: the changes that are still to be written, followed by those of `after`."""


C = TypeVar("C", bound=Transaction)


class Committer(Generic[C]):
    """The thread that writes the file at `path`. `commit` writes changes in one transaction; if it raises, it has
    written nothing. While `failing` is set, `commit` is also called without changes, and must test whether writing
    works again.

    `on_fault` gets an error when writing begins to fail, and "" when it works again.

    To change something: `with committer as changes: changes.add(...)`."""

    def __init__(
        self, path: Path, new: Callable[[], C], commit: Callable[[C], None], on_fault: Callable[[str], None]
    ) -> None:
        self._path = path
        self._new = new
        self._commit = commit
        self._gathering = threading.Condition()
        self._changes = new()
        self._closing = False
        self.failing = ""
        """Why the last commit failed."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_fault = on_fault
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
        self._gathering.acquire()
        return self._changes

    def __exit__(self, *_: object) -> None:
        self._gathering.notify()
        self._gathering.release()

    async def close(self) -> None:
        """Write the remaining changes, and end the thread."""
        with self._gathering:
            self._closing = True
            self._gathering.notify()
        if self.started:
            await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        while (changes := self._next()) is not None:
            self._write(changes)

    def _next(self) -> C | None:
        """Wait for changes; while writing fails, at most RETRY_SECONDS. Returns None once the committer is closing and
        everything is written."""
        with self._gathering:
            if self.failing and not self._closing and all(w.kept for w in self._changes.waiting):
                self._gathering.wait(RETRY_SECONDS)
            while not (self._changes or self._closing or self.failing):
                self._gathering.wait()
            changes, self._changes = self._changes, self._new()
            return None if self._closing and not changes else changes

    def _write(self, changes: C) -> None:
        try:
            self._commit(changes)
        except (sqlite3.Error, OSError, MemoryError, OverflowError, ValueError) as error:
            # SQLite raises the last two for values that it cannot hold.
            with self._gathering:
                if self._closing:
                    log.error(
                        "%s: closed with changes unwritten (%s); some messages will come again", self._path, error
                    )
                else:
                    self._changes = changes.kept(self._changes)
            self._report([w for w in changes.waiting if not w.kept], False, str(error))
        else:
            self._report(changes.waiting, True, "")

    def _report(self, waiting: list[OnCommit], written: bool, error: str) -> None:
        changed, self.failing = error != self.failing, error

        def report() -> None:
            if changed:
                self._on_fault(error)
            for each in waiting:
                each.done(written)

        if self._loop is not None and (changed or waiting):
            try:
                self._loop.call_soon_threadsafe(report)
            except RuntimeError:  # the loop was closed before the file
                log.debug("no event loop to report to")

"""The SQLite file of the spool. One thread writes it, and DiskSpool reads it over a connection of its own. A damaged
file is copied as far as it can be read."""

import json
import logging
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from meshq.adapters.lock import Unusable
from meshq.adapters.sqlite import OnCommit, prepared

log = logging.getLogger(__name__)
T = TypeVar("T")

MAX_GAP = 10_000
"""How many further row numbers are tried after an unreadable row."""

_TABLES = """
BEGIN;
CREATE TABLE IF NOT EXISTS messages (number INTEGER PRIMARY KEY, count INTEGER, content BLOB);
CREATE TABLE IF NOT EXISTS rest (number INTEGER PRIMARY KEY, count INTEGER, places BLOB);
COMMIT;
"""
_NEXT = """
SELECT number, messages.count, content, rest.count, places FROM messages LEFT JOIN rest USING (number)
WHERE number > ? AND typeof(content) = 'blob' AND typeof(places) IN ('blob', 'null') ORDER BY number LIMIT 1
"""
"""A damaged row may have values of other types."""
_ADD = "INSERT INTO messages VALUES (?, ?, ?)"
_LEAVE = "INSERT OR REPLACE INTO rest VALUES (?, ?, ?)"


class SpoolRow(NamedTuple):
    """A row of `messages`, with its entry in `rest`."""

    number: int
    messages: int
    content: bytes
    rest: int | None
    """The number of messages left; None if none was removed."""
    places: bytes | None
    """One byte for each position: 1 if its message remains, else 0."""

    def left(self, found: int) -> set[int]:
        """The positions of the remaining messages. `found` is the number of messages in `content`."""
        return {place for place in range(found) if self.places is None or self.places[place : place + 1] == b"\1"}


@dataclass
class SpoolChanges:
    added: list[tuple[int, int, bytes]] = field(default_factory=list)
    """Rows of `messages`."""
    left: dict[int, set[int]] = field(default_factory=dict)
    """Row -> the positions of its remaining messages; empty if the row is finished."""
    damaged: bool = False
    """Some rows cannot be read."""
    waiting: list[OnCommit] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.added or self.left or self.damaged)

    def kept(self, after: "SpoolChanges") -> "SpoolChanges":
        waiting = [w for w in self.waiting if w.kept] + after.waiting
        return SpoolChanges(after.added, self.left | after.left, self.damaged or after.damaged, waiting)


class SpoolFile:
    """The file, as the writing thread uses it."""

    def __init__(self, path: Path, limit: int) -> None:
        self.path = path
        self._limit = limit
        self._log = min(limit // 32, 2**23)
        """Bytes of WAL at which SQLite checkpoints."""
        self._page = 16384 if limit >= 2**24 else 4096
        """Bytes of a page. Large pages are quicker, but a small spool has no room for them."""
        self._used = 0
        """Bytes in use in the file, without the WAL."""
        self._db: sqlite3.Connection | None = None
        self.repaired = 0

    @property
    def size(self) -> int:
        """Bytes on the disk."""
        found = 0
        for file in (self.path, _log_of(self.path)):
            with suppress(OSError):
                found += file.stat().st_size
        return found

    def has_room(self, size: int) -> bool:
        """New messages take space twice: first in the WAL, then in the file."""
        return self._used + 2 * (self._log + size) <= self._limit

    def look(self) -> tuple[int, int]:
        """Returns how many messages an earlier process left, and the number of the last row. Raises Unusable."""
        if self.path.is_symlink():
            raise Unusable(
                f"{self.path} is a link, which is not followed: put the file itself there, or move the link away"
            )
        if not self.path.exists():
            return 0, 0
        try:
            return self._repairing(self._count)
        except (*ERRORS, OSError) as error:
            raise Unusable(
                f"the spool in {self.path} cannot be read ({error}): repair the disk, or move the file away to start without it"
            ) from error

    def _count(self) -> tuple[int, int]:
        with closing(connect(self.path)) as db:
            (pages,) = db.execute("PRAGMA page_count").fetchone()
            if pages <= 1:  # an earlier process was killed while it made the file
                return 0, 0
            found: tuple[int, int] = db.execute(
                "SELECT coalesce(sum(coalesce(rest.count, messages.count)), 0), coalesce(max(number), 0) "
                "FROM messages LEFT JOIN rest USING (number)"
            ).fetchone()
            self._measure(db)
            return found

    def write(self, changes: SpoolChanges) -> None:
        """Write all changes or none. Raises sqlite3.Error, OSError."""
        try:
            if changes.damaged:
                self._repair()
            self._repairing(partial(self._write, changes))
        except (*ERRORS, OSError):
            self.close()  # a file opened on a read-only disk stays read-only until it is reopened
            raise

    def _write(self, changes: SpoolChanges) -> None:
        large = self._db is None or self._used > self._limit // 16
        db = self._db or self._open()
        if changes.left and large and not _needs(db, changes):
            self.close()
            self.path.unlink()
            _log_of(self.path).unlink(missing_ok=True)
            self._used = 0
            if not changes.added:
                return
            db = self._open()
        _write(db, changes)
        self._measure(db)

    def close(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    def _measure(self, db: sqlite3.Connection) -> None:
        """Raises FileNotFoundError if the file was deleted, because the next process would not find messages written to
        it."""
        self._used = os.stat(self.path).st_size
        if self._used > self._limit // 2:
            (free,), (page,) = (db.execute(f"PRAGMA {of}").fetchone() for of in ("freelist_count", "page_size"))
            self._used -= free * page

    def _open(self) -> sqlite3.Connection:
        self._db = _made(self.path, self._page)
        self._db.execute(f"PRAGMA wal_autocheckpoint = {max(self._log // self._page, 1)}")
        self._db.execute(f"PRAGMA journal_size_limit = {self._log}")
        return self._db

    def _repairing(self, work: Callable[[], T]) -> T:
        """If `work` finds the file damaged, repair the file and do the work again."""
        try:
            return work()
        except ERRORS as error:
            if not _is_damage(error):
                raise
        self._repair()
        return work()

    def _repair(self) -> None:
        """Copy all readable messages of a damaged file into a new one, and keep the damaged file."""
        self.close()
        new, aside = self.path.with_suffix(".new"), self.path.with_suffix(".damaged")
        for old in (new, _log_of(new), aside, _log_of(aside)):
            old.unlink(missing_ok=True)
        with closing(connect(self.path)) as damaged, closing(_made(new, self._page)) as copy:
            kept = _copy(damaged, copy)
            with suppress(sqlite3.Error):
                damaged.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        with suppress(FileNotFoundError):
            _log_of(self.path).replace(_log_of(aside))
        os.link(self.path, aside)
        new.replace(self.path)
        self.repaired += 1
        log.error(
            "%s was damaged: the disk gives back other bytes than were written. %d messages in it could be read and are kept. The "
            "damaged file is %s now: `sqlite3 %s .recover` may find more; delete it when you no longer need it",
            self.path, kept, aside, aside,
        )  # fmt: skip


def _log_of(path: Path) -> Path:
    """The path of SQLite's write-ahead log."""
    return path.with_name(path.name + "-wal")


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing file, for one thread at a time."""
    # With unix-excl the WAL index is in memory, so the file can be read even on a full disk.
    options = "mode=rw&vfs=unix-excl"
    if not os.access(path.parent, os.W_OK) and not _log_of(path).exists():
        options += "&immutable=1"  # otherwise SQLite would create a WAL before it reads
    uri = f"{path.absolute().as_uri()}?{options}"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


def _made(path: Path, page: int) -> sqlite3.Connection:
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    return prepared(connect(path), _TABLES, f"page_size = {page}")


def _needs(db: sqlite3.Connection, changes: SpoolChanges) -> bool:
    """Whether the file still has a needed message after these changes."""
    over = json.dumps([row for row, left in changes.left.items() if not left])
    sql = "SELECT 1 FROM messages WHERE number NOT IN (SELECT value FROM json_each(?)) LIMIT 1"
    return db.execute(sql, (over,)).fetchone() is not None


def _write(db: sqlite3.Connection, changes: SpoolChanges) -> None:
    with db:  # undoes everything if a part fails
        if changes.left:
            db.execute("BEGIN IMMEDIATE")
            rest = [(row, len(left), _flags(left)) for row, left in changes.left.items() if left]
            over = [(row,) for row, left in changes.left.items() if not left]
            db.executemany(_LEAVE, rest)
            db.executemany("DELETE FROM rest WHERE number = ?", over)
            db.executemany("DELETE FROM messages WHERE number = ?", over)
        elif len(changes.added) != 1:
            db.execute("BEGIN IMMEDIATE")
        for row in changes.added:
            db.execute(_ADD, row)
        if not changes:  # test whether the disk can be written again
            db.execute("PRAGMA user_version = 1")


def _flags(places: set[int]) -> bytes:
    return bytes([place in places for place in range(max(places) + 1)])


def next_row(db: sqlite3.Connection, after: int) -> SpoolRow | None:
    """The first readable row after this number. Damage to a page costs only the rows in it, unless it is an interior
    page of the B-tree."""
    for number in range(after, after + MAX_GAP):
        try:
            found = db.execute(_NEXT, (number,)).fetchone()
        except sqlite3.Error as error:
            if not _is_damage(error):
                raise
            if error.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_IOERR):
                return None  # the file is no longer a database, or has other tables
        else:
            if found is None or found[0] > number:
                return found and SpoolRow(*found)
    return None


def _copy(damaged: sqlite3.Connection, copy: sqlite3.Connection) -> int:
    """Copy all readable messages. Returns their number."""
    kept = after = 0
    damaged.execute("PRAGMA writable_schema = ON")  # otherwise SQLite refuses to read a truncated file
    copy.execute("BEGIN")
    while (row := next_row(damaged, after)) is not None:
        copy.execute(_ADD, row[:3])
        if row.rest is not None:
            copy.execute(_LEAVE, (row.number, row.rest, row.places))
        kept += row.messages if row.rest is None else row.rest
        after = row.number
    copy.execute("COMMIT")
    return kept


ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""SQLite's errors. Python raises the second if an error text quotes damaged data."""


def _is_damage(error: Exception) -> bool:
    """Whether the error means a damaged file, rather than a full disk or a missing permission."""
    code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    return code == sqlite3.SQLITE_IOERR_READ or code & 0xFF not in _NO_DAMAGE


_NO_DAMAGE = {
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_LOCKED,
    sqlite3.SQLITE_NOMEM,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_READONLY,
}

"""ports.Spool in an SQLite file, `spool.db`, on this pod's disk. The file has a folder of its own.

Messages that are committed together are one row: one large row takes half the time of many small ones, because SQLite
releases and retakes the GIL for every row. Each message is prefixed with its length and a checksum, because SQLite has
no checksums and a disk may corrupt data.

A row is deleted when all its messages are removed. Until then the table `rest` lists the positions of the remaining
ones. Removals are written within REMOVE_SECONDS, so after a crash the most recently removed messages reappear and may
be sent twice. None is skipped.

A full disk accepts no deletions either. So when no message in the file is needed any more, the file itself is deleted,
and a new one begins. That also frees the disk after a long backlog."""

import asyncio
import logging
import os
import sqlite3
import struct
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from zlib import crc32

import msgpack

from meshq.adapters import lock
from meshq.adapters.spool.storage import SpoolChanges, SpoolFile, SpoolRow, connect, next_row
from meshq.adapters.sqlite import Committer, OnCommit
from meshq.core.protocol.message import is_id
from meshq.interfaces import Publication, Spooled, SpoolRecord
from meshq.tasks import guarded

log = logging.getLogger(__name__)

ROW_BYTES = 2**20
"""A row ends with the message that reaches this size."""
MAX_UNSYNCED = 64 * 2**20
"""Most bytes that may wait to be written."""
REMOVE_SECONDS = 0.1
PLACES = 2**20
"""A message's number is its row's number times this, plus its position in the row."""
_HEAD = struct.Struct(">II")
"""Length and checksum."""
_NONE = set[int]()
"""Shared by all finished rows: on a full disk there may be many."""


@dataclass(slots=True)
class _Group:
    """Messages that are committed together."""

    content: list[bytes] = field(default_factory=list)
    done: list[Callable[[Spooled], None]] = field(default_factory=list)
    size: int = 0


class DiskSpool:
    """ports.Spool, for one event loop. `limit` is in bytes on the disk. Raises Unusable."""

    def __init__(self, directory: Path, limit: int) -> None:
        self._lock = lock.hold(directory / "lock", directory)
        self._directory = directory
        self._file = SpoolFile(directory / "spool.db", limit)
        try:
            self.waiting, self._last = self._file.look()
        except BaseException:
            os.close(self._lock)
            raise
        self._committer = Committer(self._file.path, SpoolChanges, self._file.write, self._on_fault)
        self.fault = ""
        self.lost = self._file.repaired
        self._closed = False
        # For writing:
        self._gathered = deque[_Group]()
        self._unsynced = 0
        """Bytes that are not on the disk yet."""
        self._writing = False
        """A group is being written. The next ones gather."""
        self._number = self._last
        """The number of the last row that was given to the writing thread."""
        # For reading. `_last` is the number of the last row on the disk.
        self._reading: sqlite3.Connection | None = None
        self._read = 0
        """The number of the last row that was read."""
        self._unread = self.waiting
        """Messages in the rows after `_read`."""
        self._row: Iterator[SpoolRecord] = iter(())
        """The rest of the row that was read last."""
        self._left: dict[int, set[int]] = {}
        """Row -> the positions of its remaining messages, for all rows that were read."""
        self._touched = set[int]()
        """Rows whose removals are not written yet."""

    def append(self, publication: Publication, done: Callable[[Spooled], None]) -> None:
        if self._closed:
            done(Spooled.FAILED)
            return
        content = pack(publication)
        size = _HEAD.size + len(content)
        if self._unsynced + size > MAX_UNSYNCED or not self._file.has_room(self._unsynced + size):
            done(Spooled.FULL)
            return
        if not self._gathered or self._gathered[-1].size >= ROW_BYTES:
            self._gathered.append(_Group())
            if not self._writing:
                asyncio.get_running_loop().call_soon(self._hand_over)
        group = self._gathered[-1]
        group.content += (_HEAD.pack(len(content), crc32(content)), content)
        group.done.append(done)
        group.size += size
        self._unsynced += size

    def _hand_over(self) -> None:
        """Write the next group, unless one is being written. `_on_written` calls this method again."""
        if self._gathered and not self._writing:
            self._writing = True
            group = self._gathered.popleft()
            self._number += 1
            with self._committer.start() as changes:
                changes.added.append((self._number, len(group.done), b"".join(group.content)))
                changes.waiting.append(OnCommit(partial(self._on_written, self._number, group), kept=False))

    def _on_written(self, number: int, group: _Group, written: bool) -> None:
        self._unsynced -= group.size
        if written:
            self._last = number
            self.waiting += len(group.done)
            self._unread += len(group.done)
        fate = Spooled.WRITTEN if written else Spooled.FAILED
        for done in group.done:
            guarded(done, fate)
        self._writing = False
        self._hand_over()

    def take(self) -> SpoolRecord | None:
        """Reads a row at a time from the disk."""
        while True:
            record = next(self._row, None)
            if record is not None or not self._read_row():
                return record

    def remove(self, record: SpoolRecord) -> None:
        row, place = divmod(record.number, PLACES)
        if place in self._left.get(row, ()):
            self._remove(row, {place})

    def rewind(self) -> None:
        self._row = iter(())
        self._read, self._unread = 0, self.waiting

    def _remove(self, row: int, places: set[int]) -> None:
        left = self._left[row]
        left -= places
        if not left:
            self._left[row] = _NONE
        self.waiting -= len(places)
        if row > self._read:  # the message was taken before a `rewind`
            self._unread -= len(places)
        if not self._touched and not self._closed:
            asyncio.get_running_loop().call_later(REMOVE_SECONDS, self._note)
        self._touched.add(row)

    def _note(self) -> None:
        if not self.waiting:
            self._stop_reading()  # an open file keeps its disk space even after it is deleted
        if self._touched:
            rows, self._touched = self._touched, set()
            over = [row for row in rows if not self._left[row]]
            with self._committer.start() as changes:
                changes.left |= {row: self._left[row] and set(self._left[row]) for row in rows}
                changes.waiting.append(OnCommit(partial(self._on_noted, over), kept=True))

    def _on_noted(self, over: list[int], _: bool) -> None:
        for row in over:
            self._left.pop(row, None)

    def _read_row(self) -> bool:
        """Returns whether there is another row that can be read now."""
        while self._read < self._last:
            new = self._reading is None
            try:
                self._reading = self._reading or connect(self._file.path)
                row = next_row(self._reading, self._read)
            except sqlite3.Error as error:
                log.error("%s cannot be read (%s); its messages wait until it can", self._file.path, error)
                self._stop_reading()
                return False
            if row is not None and row.number <= self._last:
                self._begin(row)
                return True
            if new or not self._unread:
                self._read = self._last
            self._stop_reading()  # the file may have been replaced
        if self._unread:
            self._lose(self._unread, "their rows cannot be read")
            self.waiting -= self._unread
            self._unread = 0
            with self._committer.start() as changes:
                changes.damaged = True
        return False

    def _begin(self, row: SpoolRow) -> None:
        self._read = row.number
        found = _split(row.content)
        if row.number not in self._left:
            self._left[row.number] = row.left(len(found))
            missing = (row.messages if row.rest is None else row.rest) - len(self._left[row.number])
            if missing:
                self._unread -= missing
                self.waiting -= missing
                self._lose(max(missing, 1), "their lengths are wrong")
                self._remove(row.number, set())
        left = self._left[row.number]
        self._unread -= len(left)
        self._row = self._records(row.number, left, found)

    def _records(self, number: int, left: set[int], found: list[tuple[bytes, int]]) -> Iterator[SpoolRecord]:
        """Yield the remaining messages of a row. Damaged ones are counted as lost and removed."""
        damaged, names = set[int](), list[str]()
        for place, (content, check) in enumerate(found):
            if place in left:
                publication = unpack(content)
                if publication is not None and crc32(content) == check:
                    yield SpoolRecord(number * PLACES + place, publication)
                else:
                    damaged.add(place)
                    names += [publication.message_id] if publication and is_id(publication.message_id) else []
        if damaged:
            self._lose(
                len(damaged), f"their checksums are wrong; ids that can be made out: {', '.join(names) or 'none'}"
            )
            self._remove(number, damaged)

    def _lose(self, number: int, why: str) -> None:
        self.lost += number
        log.error(
            "%d messages in the spool are lost: the disk under %s gives back other bytes than were written (%s)",
            number, self._directory, why,
        )  # fmt: skip

    def _stop_reading(self) -> None:
        if self._reading is not None:
            self._reading.close()
            self._reading = None

    @property
    def bytes(self) -> int:
        return self._file.size

    async def close(self) -> None:
        """Write all changes, and release the folder."""
        if self._closed:
            return
        self._closed = True
        while self._gathered:
            self._writing = False
            self._hand_over()
        self._note()
        await self._committer.close()
        self._stop_reading()
        self._file.close()
        os.close(self._lock)

    def _on_fault(self, error: str) -> None:
        if error:
            self.fault = (
                f"the spool in {self._directory} cannot be written ({error}): free some space there, and see that this process may "
                "write there; until then, messages that need the spool are refused; no restart is needed"
            )
            log.error("%s", self.fault)
        else:
            self.fault = ""
            log.info("the spool in %s can be written again", self._directory)


def _split(content: bytes) -> list[tuple[bytes, int]]:
    """The messages of a row, each with its checksum. An impossible length ends the list."""
    found, at = list[tuple[bytes, int]](), 0
    while at + _HEAD.size <= len(content):
        length, check = _HEAD.unpack_from(content, at)
        at += _HEAD.size + length
        if not length or at > len(content):
            break
        found.append((content[at - length : at], check))
    return found


_packer = msgpack.Packer()
SMALL = 64 * 1024


def pack(publication: Publication) -> bytes:
    """Not thread-safe: the packer is shared."""
    # A new packer costs a third more, but the shared one would keep as much memory as the largest message took.
    packer = _packer if len(publication.body) <= SMALL else msgpack.Packer()
    try:
        packed: bytes = packer.pack(publication)
    except UnicodeEncodeError:  # a lone surrogate; always allowing for one would be slow
        packed = msgpack.packb(publication, unicode_errors="surrogatepass")
    return packed


def unpack(content: bytes) -> Publication | None:
    """None if the content is not a message. Fields added by a later version are ignored."""
    try:
        try:
            fields = msgpack.unpackb(content)
        except UnicodeDecodeError:
            fields = msgpack.unpackb(content, unicode_errors="surrogatepass")
        return Publication(*fields[: len(Publication._fields)])
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError, OverflowError):
        return None

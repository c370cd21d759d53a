"""The store inside this process, for `meshq dev` and for tests. It behaves like the store on Redis.

With a file the store outlives a restart, and entries that are kept for hours take no memory: answers, durable calls,
results, marks and offsets. Claims and leases stay in memory, because their owners are in this process too. Without a
file, everything is in memory.

An operation that makes a promise to its caller returns only after the change is on the disk. Only marks of started
calls and offsets are written later: otherwise every message would wait for them, and losing one does no more harm than
a crash (a started call can be cancelled, copied events are copied again).

The SQLite file has keys with values and expiry times. If changes cannot be written, the callers that wait for them get
the error, and the changes are tried again. Only unwritten changes are in memory; the event loop reads all others over a
connection of its own."""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgpack

from meshq.adapters.embedded.storage import DiskFile, Statement
from meshq.adapters.sqlite import OnCommit
from meshq.core.delivery.idempotency import WINDOW, Keeping, Key, has_room, kept_answer, response_quota
from meshq.interfaces import Clock, LastTry, Once, OnceState, RequestRecord, StoreAway
from meshq.tasks import nothing, settle

log = logging.getLogger(__name__)
_SCHEMA = """
CREATE TABLE IF NOT EXISTS key (name TEXT PRIMARY KEY, value BLOB, until_ms INTEGER);
CREATE INDEX IF NOT EXISTS key_until ON key (until_ms);
"""
_ALL = "SELECT name, value, until_ms FROM key"

ENDED_AT_ONCE = 200
"""Most expired keys in one step, so that the event loop is not blocked."""
ENDED_BYTES = 4 * 1024 * 1024
"""A step also ends when the values reach this size."""


class _Entry(NamedTuple):
    value: Any
    until_ms: int | None
    """Mesh time in Unix milliseconds; None: for ever."""


class KeyStore(DiskFile):
    """The constructor opens the file (raises Unusable). Use the object from one event loop. An unreadable entry counts
    as None."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, _SCHEMA, nothing)
        self._unwritten: dict[str, _Entry | None] = {}
        """Name -> a change that is not in the file yet; None: the key is deleted."""

    def load(self, now_ms: int) -> Iterator[tuple[str, _Entry | None]]:
        """The keys of an earlier process. Expired ones are deleted. Call this before any change. Raises Unusable."""
        with self._translated():
            self._db.execute("DELETE FROM key WHERE until_ms <= ?", (now_ms,))
            yield from ((row[0], _read(*row)) for row in self._reading.execute(_ALL))

    def get(self, name: str) -> _Entry | None:
        """The last entry, even if it has expired. Raises StoreAway."""
        if name in self._unwritten:
            return self._unwritten[name]
        with self._translated(StoreAway):
            found = self._reading.execute(f"{_ALL} WHERE name = ?", (name,)).fetchall()
        return _read(*found[0]) if found else None

    def ended(self, now_ms: int) -> dict[str, _Entry | None]:
        """Some expired keys; none if there are no more. Raises StoreAway."""
        found = {}
        size = 0
        with self._translated(StoreAway):
            rows = self._reading.execute(f"{_ALL} WHERE until_ms <= ? ORDER BY until_ms", (now_ms,))
            for name, value, until_ms in rows:
                if name not in self._unwritten:
                    found[name] = _read(name, value, until_ms)
                    size += len(value)
                if len(found) >= ENDED_AT_ONCE or size > ENDED_BYTES:
                    break
            rows.close()  # an unfinished read would keep SQLite from resetting its WAL
        return found

    def change(self, name: str, entry: _Entry | None) -> None:
        """None deletes the key."""
        statement: Statement = ("DELETE FROM key WHERE name = ?", (name,))
        if entry is not None:
            fields = entry.value if isinstance(entry.value, tuple) else (entry.value,)
            statement = ("INSERT OR REPLACE INTO key VALUES (?, ?, ?)", (name, msgpack.packb(fields), entry.until_ms))
        self._unwritten[name] = entry
        with self._committer.start() as batch:
            batch.retried.append(statement)
            batch.waiting.append(OnCommit(partial(self._on_written, name, entry), kept=True))

    def _on_written(self, name: str, entry: _Entry | None, _: bool) -> None:
        if name in self._unwritten and self._unwritten[name] is entry:
            del self._unwritten[name]

    async def sync(self) -> None:
        """Return when all earlier changes are on the disk. Raises StoreAway."""
        if self._unwritten:
            written: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            with self._committer as batch:
                batch.waiting.append(OnCommit(partial(settle, written), kept=False))
            if not await written:
                raise StoreAway(f"{self._path} cannot be written ({self._committer.failing}): free some space there")


class _Known(NamedTuple):
    """An idempotency key. It has an owner during the call, and a status afterwards."""

    digest: str
    owner: str
    status: int | None = None
    answer: bytes | None = None


class _Request(NamedTuple):
    """A durable call. Its result is kept until `until_ms`."""

    called: str
    status: int | None = None
    until_ms: int = 0


V = TypeVar("V")

LOOK_MS = 1000
"""How long to wait before searching the file again, after a search that found nothing expired."""

_KINDS: dict[str, type[Any]] = {
    "once": _Known,
    "left": str,
    "req": _Request,
    "result": bytes,
    "claim": bool,
    "try": LastTry,
    "lead": str,
    "offset": int,
}
"""The first word of a name -> the type of its value. `left` is an attempt's note for the next attempt with the same
key; `claim` says whether a durable call was cancelled before it started."""


class EmbeddedStore:
    """`ports.Store` for all clients in this process. `path` is its file; None keeps everything in memory. Raises
    Unusable."""

    def __init__(self, clock: Clock, path: Path | None = None, *, keeping: Keeping | None = None) -> None:
        self._clock = clock
        self._keeping = keeping or Keeping()
        self._entries: dict[str, _Entry] = {}
        """The entries in memory. Each name is either here or in the file."""
        self._ends: list[tuple[int, str]] = []
        """A heap of the times at which entries end. Old times of changed entries stay in it."""
        self._next_look_ms = 0
        self._used: Counter[str] = Counter()
        """Service -> bytes of its answers and results."""
        self._tombstones = 0
        """The number of durable calls whose record outlives their result."""
        self._file = None if path is None else KeyStore(path)
        if self._file is not None:
            self._restore(self._file)

    async def open(self) -> None:
        """There is nothing to open."""

    async def close(self) -> None:
        """Does nothing, because other clients may still use the store. `end` closes the file."""

    async def end(self) -> None:
        """Write all changes and close the file."""
        if self._file is not None:
            await self._file.close()

    async def _synced(self) -> None:
        """Return when all changes are on the disk. Raises StoreAway."""
        if self._file is not None:
            await self._file.sync()

    async def once(self, key: Key, owner: str, lease: float, lost_ms: int = 0) -> Once:
        name, known = self._find(key)
        if known is not None:
            if known.digest != key.digest:
                return Once(OnceState.REUSED)
            if known.answer is not None:
                return Once(OnceState.DONE, known.answer)
            if known.status is not None:
                return Once(OnceState.NOT_KEPT, status=known.status)
            until_ms = self._entries[name].until_ms or 0
            if known.owner != owner and until_ms != lost_ms:
                return Once(OnceState.RUNNING, until_ms=until_ms)
        self._put(name, _Known(key.digest, owner), lease)
        return Once(OnceState.NEW, left=self._get(_left(key), str) or "")

    async def done(self, key: Key, owner: str, answer: bytes, status: int, window: float) -> None:
        name, known = self._find(key)
        if known is None or known == _Known(key.digest, owner):
            quota = response_quota(len(answer), self._keeping.room)
            kept = answer if kept_answer(answer) and self._room_for(answer, key.service, quota) else None
            self._put(name, _Known(key.digest, "", status, kept), window, on_disk=True)
        await self._synced()

    async def free(self, key: Key, owner: str, left: str = "") -> None:
        name, known = self._find(key)
        if known == _Known(key.digest, owner):
            self._drop(name)
            if left:
                self._put(_left(key), left, WINDOW, on_disk=True)

    def _find(self, key: Key) -> tuple[str, _Known | None]:
        """The name and the entry of this key, if there is one. A key may apply to a single call or to all calls in its
        scope, so both names are looked up."""
        name = f"once:{key.service}:{key.scope}"
        own = f"{name}:{key.digest}"
        if known := self._get(own, _Known):
            return own, known
        known = self._get(name, _Known)
        return (own, None) if key.each and (known is None or known.digest != key.digest) else (name, known)

    async def accepted(self, caller: str, called: str, ids: Sequence[str], keep: float) -> None:
        for ident in ids:
            name = f"req:{caller}:{ident}"
            if self._get(name, _Request) is None:  # otherwise the result arrived first
                self._put(name, _Request(called), keep, on_disk=True)
        await self._synced()

    async def completed(self, caller: str, ident: str, called: str, result: bytes, status: int) -> None:
        name, keeping = f"req:{caller}:{ident}", self._keeping
        known = self._get(name, _Request)
        if known is None or known.status is None or known.status >= 400:
            self._drop(f"result:{caller}:{ident}")
            if kept_answer(result) and self._room_for(result, caller, keeping.room):
                self._put(f"result:{caller}:{ident}", result, keeping.result, on_disk=True)
            longer = keeping.tombstone if self._tombstones < keeping.tombstones else 0.0
            until_ms = self._after(keeping.result)
            self._put(name, _Request(called, status, until_ms), keeping.result + longer, on_disk=True)
        self._drop(f"try:{called}:{ident}")
        mark = f"claim:{called}:{ident}"
        if self._get(mark, bool) is False:
            self._put(mark, False, keeping.settled, on_disk=True)
        await self._synced()

    async def request(self, caller: str, ident: str) -> RequestRecord | None:
        known = self._get(f"req:{caller}:{ident}", _Request)
        if known is None:
            return None
        if known.status is None:
            return RequestRecord(None, known.called)
        if self._clock.mesh_ms() >= known.until_ms:
            return RequestRecord(None, known.called, expired=True)
        result = self._get(f"result:{caller}:{ident}", bytes)
        return RequestRecord(result, known.called, status=known.status if result is None else None)

    async def tried(self, called: str, ident: str, tried: LastTry, keep: float) -> None:
        self._put(f"try:{called}:{ident}", tried, keep, on_disk=True)

    async def last_try(self, called: str, ident: str) -> LastTry | None:
        return self._get(f"try:{called}:{ident}", LastTry)

    async def start(self, called: str, ids: Sequence[str]) -> list[bool]:
        return [self._start(f"claim:{called}:{ident}") for ident in ids]

    def _start(self, name: str) -> bool:
        if self._get(name, bool):
            return False
        self._put(name, False, self._keeping.started, on_disk=True)
        return True

    async def cancel(self, called: str, ident: str) -> bool:
        name = f"claim:{called}:{ident}"
        cancelled = self._get(name, bool)
        if cancelled is None:
            self._put(name, True, self._keeping.cancelled, on_disk=True)
        await self._synced()
        return cancelled is not False

    async def lead(self, name: str, owner: str, seconds: float) -> bool:
        if self._get(f"lead:{name}", str) not in (None, owner):
            return False
        self._put(f"lead:{name}", owner, seconds)
        return True

    async def put_offset(self, name: str, offset: int, keep: float | None = None) -> None:
        self._put(f"offset:{name}", offset, keep, on_disk=True)

    async def offset(self, name: str) -> int | None:
        return self._get(f"offset:{name}", int)

    async def spend(self, service: str, seconds: Mapping[str, float]) -> Mapping[str, float]:
        now = self._clock.monotonic()
        spent = {}
        for name, more in seconds.items():
            ends = max(now, self._get(f"spent:{service}:{name}", float) or 0.0) + more
            self._put(f"spent:{service}:{name}", ends, ends - now)
            spent[name] = ends - now
        return spent

    def _after(self, seconds: float) -> int:
        return self._clock.mesh_ms() + max(1, round(seconds * 1000))

    def _room_for(self, thing: bytes, service: str, quota: int) -> bool:
        self._expire()
        return has_room(len(thing), self._used[service], self._used.total(), quota)

    def _get(self, name: str, kind: type[V]) -> V | None:
        self._expire()
        entry = self._entry(name)
        if entry is None or (entry.until_ms is not None and entry.until_ms <= self._clock.mesh_ms()):
            return None
        return entry.value if isinstance(entry.value, kind) else None

    def _entry(self, name: str) -> _Entry | None:
        """The last entry, even if it has expired."""
        if name in self._entries or self._file is None:
            return self._entries.get(name)
        return self._file.get(name)

    def _put(self, name: str, value: Any, seconds: float | None, *, on_disk: bool = False) -> None:
        entry = _Entry(value, None if seconds is None else self._after(seconds))
        self._drop(name)
        self._count(name, entry, 1)
        if on_disk and self._file is not None:
            self._file.change(name, entry)
            return
        self._entries[name] = entry
        if entry.until_ms is not None:
            heappush(self._ends, (entry.until_ms, name))

    def _drop(self, name: str) -> None:
        entry = self._entry(name)
        if entry is not None:
            self._count(name, entry, -1)
            if self._entries.pop(name, None) is None and self._file is not None:
                self._file.change(name, None)

    def _count(self, name: str, entry: _Entry | None, sign: int) -> None:
        match entry:
            case _Entry(_Known(answer=bytes() as kept)) | _Entry(bytes(kept)):
                service = name.split(":", 2)[1]
                self._used[service] += sign * len(kept)
                if not self._used[service]:
                    del self._used[service]
            case _Entry(_Request(until_ms=over), until_ms) if over and until_ms != over:
                self._tombstones += sign

    def _expire(self) -> None:
        now = self._clock.mesh_ms()
        while self._ends and self._ends[0][0] <= now:
            until_ms, name = heappop(self._ends)
            entry = self._entries.get(name)
            if entry is not None and entry.until_ms == until_ms:
                self._drop(name)
        if self._file is not None and now >= self._next_look_ms:
            ended = self._file.ended(now)
            for name, entry in ended.items():
                self._count(name, entry, -1)
                self._file.change(name, None)
            self._next_look_ms = now if ended else now + LOOK_MS

    def _restore(self, file: KeyStore) -> None:
        for name, entry in file.load(self._clock.mesh_ms()):
            if entry is None:
                log.warning("this version cannot read the stored entry %s, which is left out", name)
            else:
                self._count(name, entry, 1)


def _left(key: Key) -> str:
    return f"left:{key.service}:{key.scope}:{key.digest}"


def _read(name: str, value: bytes, until_ms: int | None) -> _Entry | None:
    """None if the entry is unreadable, as when another version of meshq wrote it."""
    kind = _KINDS.get(name.partition(":")[0])
    try:
        return None if kind is None else _Entry(kind(*msgpack.unpackb(value)), until_ms)
    except (ValueError, TypeError, msgpack.UnpackException):
        return None

"""Keeps a copy of a `Keyspace` in an SQLite file, so that it survives a restart or a crash of `meshq dev`."""

import asyncio
import re
import sqlite3
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

from meshq.core.formats import StoredFormat
from meshq.redis.embedded.keyspace import Hash, Keyspace, Set, SortedSet, Stream, Value
from meshq.runtime.sqlite import CommitCallback, SqliteFile, Statement
from meshq.runtime.tasks import resolve_future

_SCHEMA = """
CREATE TABLE key (name BLOB PRIMARY KEY, type TEXT, string BLOB, expires_ms INTEGER);
CREATE TABLE item (key BLOB, name BLOB, value, PRIMARY KEY (key, name)) WITHOUT ROWID;
"""
_COLLECTION_TYPES = {kind.__name__: kind for kind in (Hash, Set, SortedSet)}
_VOLATILE_KEYS = re.compile(
    rb"mq:\{[^}]*\}:(state|inst|lease|evicted|ready|unlogged|reports|paused|overflows|depths:)"
    rb"|meshq:[^:]*:(leader|rate):"
)
"""The starts of the keys that describe running instances, and their leases and permits (redis/keys.py, redis/store/client.py).

All instances end with this process, so after a restart these keys would only make work wait for dead ones. Streams are
not saved either, because they only notify those instances.
"""
_KEY_LEASE = re.compile(rb"\w+ \S+ \d{13} \d+ \d+")
"""The value of an idempotency key whose request is in flight at such an instance (store/lua/common.lua)."""
_SERVICE_INFO_SUFFIX = b"}:info"
_CURRENT_VERSION_FIELD = b"current"
"""Not restored, because mesh.yaml determines the current versions at each start."""


class KeyspaceFile(SqliteFile):
    """Loads `keyspace` from a file, and writes its changed keys and fields back.

    Raises:
        StorageUnavailableError: The file is locked by another process or cannot be used.
    """

    def __init__(self, path: Path, keyspace: Keyspace) -> None:
        super().__init__(path, StoredFormat.DEV_REGISTRY_FILE, _SCHEMA, on_error=lambda _: self._queue_changes())
        self.change_count = 0
        """The number of changes so far that belong in the file."""
        self._keyspace = keyspace
        self._is_closed = False
        self._changed_items: dict[bytes, set[bytes]] = {}
        """The keys that the writer thread has not received yet, with their changed fields or members."""
        with self._exit_stack, self._translate_errors():
            self._load()
            self._exit_stack = self._exit_stack.pop_all()

    def _load(self) -> None:
        values = self._keyspace.values
        for key, type_name, string, expires_ms in self._read_db.execute("SELECT * FROM key"):
            if string is None and type_name not in _COLLECTION_TYPES:
                raise sqlite3.DatabaseError(f"a key has the unknown type {type_name!r}")
            values[key] = _COLLECTION_TYPES[type_name]() if string is None else string
            if expires_ms is not None:
                self._keyspace.expiries_ms[key] = expires_ms
        for key, name, value in self._read_db.execute("SELECT * FROM item"):
            collection = values.get(key)
            is_current_version = name == _CURRENT_VERSION_FIELD and key.endswith(_SERVICE_INFO_SUFFIX)
            if isinstance(collection, dict) and not is_current_version:
                collection[name] = value

    def record_change(self, key: bytes, items: Iterable[bytes]) -> None:
        if not _is_volatile(key, self._keyspace.values.get(key)):
            self._changed_items.setdefault(key, set()).update(items)
            self.change_count += 1

    async def sync(self) -> None:
        """Wait until all changes so far are on disk. They are written in one transaction.

        Raises:
            OSError: The file cannot be written. The changes are written when it recovers.
        """
        if self._is_closed:
            raise OSError(f"{self._path} is closed")
        if not self._committer.last_error:
            self._queue_changes()
            is_written: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            with self._committer.start() as transaction:
                transaction.callbacks.append(CommitCallback(partial(resolve_future, is_written), retry=False))
            if await is_written:
                return
        raise OSError(f"{self._path} cannot be written ({self._committer.last_error}): free some disk space")

    async def close(self) -> None:
        self._is_closed = True
        self._queue_changes()
        await super().close()

    def _queue_changes(self) -> None:
        statements = list(self._build_statements())
        self._changed_items.clear()
        with self._committer as transaction:
            transaction.retryable_statements += statements

    def _build_statements(self) -> Iterator[Statement]:
        for key, names in self._changed_items.items():
            value = self._keyspace.values.get(key)
            if value is None or _is_volatile(key, value):
                yield "DELETE FROM key WHERE name = ?", (key,)
            else:
                string = value if isinstance(value, bytes) else None
                row = (key, type(value).__name__, string, self._keyspace.expiries_ms.get(key))
                yield "INSERT OR REPLACE INTO key VALUES (?, ?, ?, ?)", row
            for name in names:
                if isinstance(value, dict) and name in value:
                    yield "INSERT OR REPLACE INTO item VALUES (?, ?, ?)", (key, name, value[name])
                else:
                    yield "DELETE FROM item WHERE key = ? AND name = ?", (key, name)


def _is_volatile(key: bytes, value: Value | None) -> bool:
    is_key_lease = b":dedup:" in key and isinstance(value, bytes) and _KEY_LEASE.fullmatch(value)
    return bool(is_key_lease or isinstance(value, Stream) or _VOLATILE_KEYS.match(key))

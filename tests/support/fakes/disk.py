"""The files of the embedded broker and store, and the spool's, without their threads: what is to be written is written when the
event loop has nothing else to do. So a test that turns the time has every write in the same place every time, and can stop a
process before it, and between the commit and whoever is told of it."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshq.adapters import sqlite
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.adapters.spool.disk import DiskSpool
from meshq.adapters.sqlite import Committer

Guard = Callable[[str], bool]
"""Whether the process still lives when this is to be done."""


class _NoThread:
    """In the place of a thread."""

    def __init__(self, **_: Any) -> None: ...
    def start(self) -> None: ...
    def join(self) -> None: ...


class StillDisk:
    """Install it before anything is opened, and give `write` to the loop."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sqlite, "threading", SimpleNamespace(Thread=_NoThread, Condition=threading.Condition))
        self._committers: dict[Committer[Any], Guard] = {}

    def add_hub(self, hub: EmbeddedHub, guard: Guard) -> None:
        # What is tested is the end of processes, not of power.
        hub._store._db.execute("PRAGMA synchronous = OFF")
        self._committers[hub._store._committer] = guard

    def add_store(self, store: EmbeddedStore) -> None:
        self._committers[store._file._committer] = lambda _: True

    def add_spool(self, spool: DiskSpool, guard: Guard) -> None:
        self._committers[spool._committer] = guard

    def write(self) -> bool:
        """What waits to be written. False: nothing did."""
        wrote = [self._commit(committer, guard) for committer, guard in list(self._committers.items())]
        return any(wrote)

    def _commit(self, committer: Committer[Any], guard: Guard) -> bool:
        if not committer.started or not committer._changes or not guard("commit"):
            return False
        changes = committer._next()
        committer._commit(changes)
        if guard("committed"):
            committer._report(changes.waiting, True, "")
        return True

    # --- the end of a process -------------------------------------------------------------------------------------------------

    def kill_hub(self, hub: EmbeddedHub) -> None:
        """What was not committed is lost, the file is somebody else's."""
        hub.turns.stop()
        disk = hub._store
        del self._committers[disk._committer]
        with _left_as_it_is(disk._path):
            disk._reading.close()
            disk._db.close()
        os.close(disk._lock_fd)

    def kill_spool(self, spool: DiskSpool) -> None:
        del self._committers[spool._committer]
        spool._closed = True
        with _left_as_it_is(spool._file.path):
            spool._stop_reading()
            spool._file.close()
        os.close(spool._lock)

    def kill_store(self, store: EmbeddedStore) -> None:
        file = store._file
        del self._committers[file._committer]
        with _left_as_it_is(file._path):
            file._reading.close()
            file._db.close()
        os.close(file._lock_fd)


@contextmanager
def _left_as_it_is(path: Path) -> Iterator[None]:
    """The next process finds the database and its log as they lie there now: whoever closes them tidies up, and a process that is killed
    does not."""
    files = {file: file.read_bytes() for file in (path, path.with_name(path.name + "-wal")) if file.exists()}
    yield
    for file, content in files.items():
        file.write_bytes(content)

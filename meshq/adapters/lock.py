"""Locks a file, so that only one process at a time uses the data on the disk."""

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path


class Unusable(Exception):
    """The data on disk cannot be used, for example because another process has locked them or they are damaged. The
    message says why and what to do."""


def hold(lock: Path, what: Path) -> int:
    """Lock the file `lock` until this process ends or closes the returned descriptor. The file and its folder are
    created if necessary and never removed. Raises Unusable, whose message names the protected data as `what`."""
    try:
        lock.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = _open(lock)
    except OSError as error:
        raise Unusable(f"{what} cannot be opened: {error}") from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        holder = os.pread(fd, 20, 0).decode(errors="replace").strip()
        os.close(fd)
        raise Unusable(
            f"{what} is in use by process {holder or '(unknown)'}: stop that process, or use another directory"
        ) from error
    except OSError as error:
        os.close(fd)
        raise Unusable(f"{what} cannot be locked: {error}") from error
    with suppress(OSError):  # only the error message needs the pid, and the disk may be full or read-only
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
    return fd


def _open(lock: Path) -> int:
    try:
        return os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        return os.open(lock, os.O_RDONLY | os.O_CLOEXEC)  # the data can still be read

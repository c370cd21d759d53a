"""Locks a file, so that only one process at a time uses the data on the disk."""

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path


class StorageUnavailableError(Exception):
    """The data on disk cannot be used, for example because it is corrupt or locked by another process.

    The message states the cause and the fix.
    """


def acquire_file_lock(lock_path: Path, data_path: Path) -> int:
    """Acquire an exclusive lock, which lasts until the returned descriptor is closed or the process exits.

    Args:
        lock_path: The lock file. It and its directory are created if necessary, and never removed.
        data_path: The data that the lock protects, for error messages.

    Raises:
        StorageUnavailableError: Another process holds the lock, or the file cannot be opened.
    """
    try:
        lock_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = _open(lock_path)
    except OSError as error:
        raise StorageUnavailableError(f"{data_path} cannot be opened: {error}") from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        holder_pid = os.pread(fd, 20, 0).decode(errors="replace").strip()
        os.close(fd)
        raise StorageUnavailableError(
            f"{data_path} is in use by process {holder_pid or '(unknown)'}: stop that process, or use another directory"
        ) from error
    except OSError as error:
        os.close(fd)
        raise StorageUnavailableError(f"{data_path} cannot be locked: {error}") from error
    with suppress(OSError):  # only the error message needs the pid, and the disk may be full or read-only
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
    return fd


def _open(lock_path: Path) -> int:
    try:
        return os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        return os.open(lock_path, os.O_RDONLY | os.O_CLOEXEC)  # the data can still be read

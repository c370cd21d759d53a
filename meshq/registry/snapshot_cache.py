"""Caches the registry snapshot and replay offsets on disk, for a sidecar that starts while Redis is down or empty.

The file is optional and is not synced. An invalid file is logged and ignored. The snapshot controls routing, so a file
that other users can write is not read.
"""

import hashlib
import json
import logging
import os
import stat
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from meshq.core.registry.instances import Snapshot
from meshq.core.registry.snapshot_codec import MAX_SNAPSHOT_BYTES, CachedSnapshot, decode_snapshot, encode_snapshot

logger = logging.getLogger(__name__)

_WRITE_LOCK = threading.Lock()
"""Serialises writes to the cache file within one process.

The temporary file is named after the process ID, and `meshq dev` runs several sidecars in one process.
"""


def get_cache_dir(environment: Mapping[str, str]) -> Path | None:
    """Return meshq's cache directory under the XDG Base Directory Specification, or None if no home is set."""
    cache_home = environment.get("XDG_CACHE_HOME", "")
    if os.path.isabs(cache_home):
        return Path(cache_home) / "meshq"
    home = environment.get("HOME", "")
    return Path(home) / ".cache" / "meshq" if os.path.isabs(home) else None


class SnapshotCache:
    """The snapshot cache file of one service.

    Its instances may share the file; the last write wins. `load` and `save` never raise, and must be called from one
    thread at a time.

    Args:
        folder: The cache directory.
        registry_url: The registry's URL, from which the file name is derived.
        mesh: The mesh name, from which the file name is also derived.
        service: Likewise. Each service reads a different part of the registry.
        private: Require that only this user can write to the directory. A pod's volume may not satisfy that.
    """

    def __init__(self, folder: Path, registry_url: str, mesh: str, service: str, *, private: bool) -> None:
        # Hashed, because the URL may hold a password.
        name = hashlib.sha256(f"{registry_url}\n{mesh}\n{service}".encode()).hexdigest()[:32]
        self._path = folder / f"snapshot-{name}"
        self._require_private_directory = private
        self._last_error = ""
        """The last write error, so that it is logged only once."""

    def load(self) -> CachedSnapshot | None:
        """Return the cached snapshot, or None if there is no usable file."""
        try:
            return decode_snapshot(self._read(self._path))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            logger.warning("ignoring the cached registry snapshot %s: %s", self._path, error)
            return None

    def save(self, snapshot: Snapshot, saved_ms: int) -> None:
        """Write the snapshot to the cache file, with `saved_ms` as its timestamp. A failure is logged, not raised."""
        self._save(self._path, lambda: encode_snapshot(snapshot, saved_ms))

    def load_offsets(self, name: str) -> dict[str, int]:
        """Return the offsets that were saved under `name`, if there is a usable file."""
        path = self._get_offsets_path(name)
        try:
            return {key: int(offset) for key, offset in dict(json.loads(self._read(path))).items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, TypeError) as error:
            logger.warning("ignoring the cached replay offsets %s: %s", path, error)
            return {}

    def save_offsets(self, name: str, offsets: dict[str, int]) -> None:
        content = json.dumps(offsets).encode()
        self._save(self._get_offsets_path(name), encode=lambda: content)

    def _get_offsets_path(self, name: str) -> Path:
        return self._path.with_suffix(f".offsets-{hashlib.sha256(name.encode()).hexdigest()[:32]}")

    def _save(self, path: Path, encode: Callable[[], bytes]) -> None:
        try:
            with _WRITE_LOCK:
                self._write(path, encode())
        except (OSError, ValueError) as error:
            previous_error = self._last_error
            self._last_error = getattr(error, "strerror", None) or str(error)
            if self._last_error != previous_error:
                logger.warning(
                    "cannot cache the registry snapshot in %s (%s), so it will be missing after a restart during a "
                    "registry outage; set MESHQ_SPOOL_DIR to a writable directory",
                    self._path,
                    self._last_error,
                )
        else:
            self._last_error = ""

    def _read(self, path: Path) -> bytes:
        """Read the file. Raise `ValueError` if it is untrusted or too large, and `OSError` if reading fails."""
        self._check_folder()
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        with os.fdopen(descriptor, "rb") as file:
            file_stat = os.fstat(descriptor)
            _check_ownership(file_stat, "the file")
            if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_size > MAX_SNAPSHOT_BYTES:
                raise ValueError(f"the file is not a regular file, or it is larger than {MAX_SNAPSHOT_BYTES} bytes")
            return file.read(MAX_SNAPSHOT_BYTES)

    def _write(self, path: Path, data: bytes) -> None:
        """Replace the file atomically. May raise `OSError` or `ValueError`."""
        if len(data) > MAX_SNAPSHOT_BYTES:
            raise ValueError(f"the snapshot has {len(data)} bytes, more than the limit of {MAX_SNAPSHOT_BYTES}")
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._check_folder()
        temp_path = self._path.with_name(f"{self._path.name}.{os.getpid()}.new")
        temp_path.unlink(missing_ok=True)
        descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            temp_path.replace(path)
        except BaseException:
            with suppress(OSError):
                temp_path.unlink()
            raise

    def _check_folder(self) -> None:
        if self._require_private_directory:
            _check_ownership(os.stat(self._path.parent), "the cache directory")


def _check_ownership(file_stat: os.stat_result, subject: str) -> None:
    """Raise `ValueError` unless the current user owns the file and no other user can write to it."""
    if file_stat.st_uid != os.geteuid() or file_stat.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise ValueError(f"{subject} belongs to another user, or other users can write to it")

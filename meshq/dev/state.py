"""The `.meshq/` folder beside a mesh.yaml: holds a dev mesh's data, and lets other programs find a running one."""

import contextlib
import fcntl
import json
import os
import secrets
from dataclasses import asdict, dataclass
from pathlib import Path

FOLDER = ".meshq"
FILE = "dev.json"
LOCK = "dev.lock"
SECRET = "control.secret"


@dataclass(frozen=True, slots=True)
class Running:
    control: str
    """The URL of its control API."""
    pid: int
    file: str
    mesh: str = "default"


class AlreadyRunning(Exception):
    """Another `meshq dev` uses this folder; the message says which one and what to do."""


class Folder:
    """`.meshq/` beside the mesh.yaml, locked by this process until `release`. Raises AlreadyRunning, OSError."""

    def __init__(self, beside: Path) -> None:
        self.path = beside / FOLDER
        self.path.mkdir(exist_ok=True)
        self.path.chmod(0o700)  # it holds message bodies and a secret
        (self.path / ".gitignore").write_text("*\n", "utf-8")
        # The lock ends with the process, however that ends. The file may remain.
        self._lock = os.open(self.path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock)
            other = _read(self.path / FILE)
            who = f" (process {other.pid}, {other.control})" if other is not None else ""
            raise AlreadyRunning(
                f"a `meshq dev` runs in {beside} already{who}: stop it first, or work on a copy of the folder"
            ) from error
        self.left_behind = (self.path / FILE).exists()
        """Whether an earlier process was killed before it could tidy up."""

    def announce(self, running: Running) -> None:
        new = self.path / f"{FILE}.new"
        new.write_text(json.dumps(asdict(running), indent=1) + "\n", "utf-8")
        new.replace(self.path / FILE)

    def secret(self) -> str:
        """The secret that signs registration tokens, kept so that tokens outlast a run. Raises OSError."""
        file = self.path / SECRET
        if kept := read_secret(self.path):
            return kept
        made = secrets.token_hex(32)
        file.unlink(missing_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as opened:
            opened.write(made + "\n")
        return made

    def release(self) -> None:
        (self.path / FILE).unlink(missing_ok=True)
        os.close(self._lock)


@dataclass(frozen=True, slots=True)
class FoundMesh:
    running: Running | None
    hint: str
    """A note about a killed dev mesh, for an error message; "" for none."""
    folder: Path | None = None


def find(start: Path) -> FoundMesh:
    """The dev mesh of `start`, or of the nearest folder above that has one."""
    hint = ""
    for folder in (start, *start.parents):
        file = folder / FOLDER / FILE
        running = _read(file)
        if running is None:
            continue
        if _alive(running.pid):
            return FoundMesh(running, hint, file.parent)
        hint = f"{file} belongs to a dev mesh that was killed (process {running.pid})"
    return FoundMesh(None, hint)


def read_secret(folder: Path) -> str:
    """Returns "" if there is no secret."""
    with contextlib.suppress(OSError, ValueError):
        return (folder / SECRET).read_text("utf-8").strip()
    return ""


def _read(file: Path) -> Running | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        kept = json.loads(file.read_text("utf-8"))
        return Running(str(kept["control"]), int(kept["pid"]), str(kept["file"]), str(kept.get("mesh", "default")))
    return None


def _alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True

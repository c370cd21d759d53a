"""The `.meshq/` folder beside a mesh.yaml: holds a dev mesh's data, and lets other programs find a running one."""

import contextlib
import fcntl
import json
import os
import secrets
from dataclasses import asdict, dataclass
from pathlib import Path

STATE_DIR_NAME = ".meshq"
RUN_INFO_FILE = "dev.json"
LOCK_FILE = "dev.lock"
SECRET_FILE = "control.secret"


@dataclass(frozen=True, slots=True)
class RunInfo:
    control: str
    """The URL of its control API."""
    pid: int
    file: str
    mesh: str = "default"


class AlreadyRunningError(Exception):
    """Another `meshq dev` uses this folder; the message says which one and what to do."""


class StateDirectory:
    """`.meshq/` beside the mesh.yaml, locked by this process until `release`. Raises AlreadyRunningError, OSError."""

    def __init__(self, parent: Path) -> None:
        self.path = parent / STATE_DIR_NAME
        self.path.mkdir(exist_ok=True)
        self.path.chmod(0o700)  # it holds message bodies and a secret
        (self.path / ".gitignore").write_text("*\n", "utf-8")
        # The lock ends with the process, however that ends. The file may remain.
        self._lock = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock)
            other = _read_run_info(self.path / RUN_INFO_FILE)
            owner = f" (process {other.pid}, {other.control})" if other is not None else ""
            raise AlreadyRunningError(
                f"a `meshq dev` runs in {parent} already{owner}: stop it first, or work on a copy of the folder"
            ) from error
        self.had_unclean_exit = (self.path / RUN_INFO_FILE).exists()
        """Whether an earlier process was killed before it could tidy up."""

    def write_run_info(self, run_info: RunInfo) -> None:
        temporary = self.path / f"{RUN_INFO_FILE}.new"
        temporary.write_text(json.dumps(asdict(run_info), indent=1) + "\n", "utf-8")
        temporary.replace(self.path / RUN_INFO_FILE)

    def get_or_create_secret(self) -> str:
        """The secret that signs registration tokens, kept so that tokens outlast a run. Raises OSError."""
        file = self.path / SECRET_FILE
        if existing := read_secret(self.path):
            return existing
        secret = secrets.token_hex(32)
        file.unlink(missing_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as stream:
            stream.write(secret + "\n")
        return secret

    def release(self) -> None:
        (self.path / RUN_INFO_FILE).unlink(missing_ok=True)
        os.close(self._lock)


@dataclass(frozen=True, slots=True)
class DevMeshLookup:
    run_info: RunInfo | None
    hint: str
    """A note about a killed dev mesh, for an error message; "" for none."""
    folder: Path | None = None


def find_dev_mesh(start: Path) -> DevMeshLookup:
    """The dev mesh of `start`, or of the nearest folder above that has one."""
    hint = ""
    for folder in (start, *start.parents):
        file = folder / STATE_DIR_NAME / RUN_INFO_FILE
        run_info = _read_run_info(file)
        if run_info is None:
            continue
        if _is_alive(run_info.pid):
            return DevMeshLookup(run_info, hint, file.parent)
        hint = f"{file} belongs to a dev mesh that was killed (process {run_info.pid})"
    return DevMeshLookup(None, hint)


def read_secret(folder: Path) -> str:
    """Returns "" if there is no secret."""
    with contextlib.suppress(OSError, ValueError):
        return (folder / SECRET_FILE).read_text("utf-8").strip()
    return ""


def _read_run_info(file: Path) -> RunInfo | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        data = json.loads(file.read_text("utf-8"))
        return RunInfo(str(data["control"]), int(data["pid"]), str(data["file"]), str(data.get("mesh", "default")))
    return None


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True

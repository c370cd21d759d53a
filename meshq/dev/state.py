"""The `.meshq/` directory next to a mesh.yaml, which stores a dev mesh's data and lets the CLI discover it."""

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
    """The contents of `.meshq/dev.json`, which describes a running dev mesh."""

    control: str
    """The URL of the dev mesh's control API."""
    pid: int
    file: str
    """The path of its mesh.yaml."""
    mesh: str = "default"
    registry: str = ""
    """The location of its Redis, without credentials, or "" if the registry is embedded."""


class AlreadyRunningError(Exception):
    """Another `meshq dev` process is already using this directory."""


class StateDirectory:
    """The `.meshq/` directory, locked by this process until `release` is called.

    Args:
        parent: The directory that contains mesh.yaml.

    Raises:
        AlreadyRunningError: Another process holds the lock.
        OSError: The directory cannot be created or written.
    """

    def __init__(self, parent: Path) -> None:
        self.path = parent / STATE_DIR_NAME
        self.path.mkdir(exist_ok=True)
        self.path.chmod(0o700)  # it holds message bodies and a secret
        (self.path / ".gitignore").write_text("*\n", "utf-8")
        # The lock is released when the process exits for any reason. The file may remain.
        self._lock_fd = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock_fd)
            other_run = _read_run_info(self.path / RUN_INFO_FILE)
            owner_description = f" (process {other_run.pid}, {other_run.control})" if other_run is not None else ""
            raise AlreadyRunningError(
                f"`meshq dev` is already running in {parent}{owner_description}: "
                "stop it first, or use a copy of the directory"
            ) from error
        self.had_unclean_exit = (self.path / RUN_INFO_FILE).exists()
        """Whether the previous run was killed before it could clean up."""

    def write_run_info(self, run_info: RunInfo) -> None:
        temporary_file = self.path / f"{RUN_INFO_FILE}.new"
        temporary_file.write_text(json.dumps(asdict(run_info), indent=1) + "\n", "utf-8")
        temporary_file.replace(self.path / RUN_INFO_FILE)

    def get_or_create_secret(self) -> str:
        """Return the secret that signs registration tokens. It is stored so that tokens remain valid across runs.

        Raises:
            OSError: A new secret cannot be written.
        """
        file = self.path / SECRET_FILE
        if existing_secret := read_secret(self.path):
            return existing_secret
        secret = secrets.token_hex(32)
        file.unlink(missing_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as stream:
            stream.write(secret + "\n")
        return secret

    def release(self) -> None:
        (self.path / RUN_INFO_FILE).unlink(missing_ok=True)
        os.close(self._lock_fd)


@dataclass(frozen=True, slots=True)
class DevMeshLookup:
    """The result of searching for a running dev mesh. `run_info` is None if there is none."""

    run_info: RunInfo | None
    hint: str
    """If a killed `meshq dev` left its state file behind, a note about that for error messages; otherwise empty."""
    folder: Path | None = None
    """The `.meshq/` directory of the running dev mesh."""


def find_dev_mesh(start_dir: Path) -> DevMeshLookup:
    """Find a running `meshq dev` by searching directory `start_dir` and then its ancestors."""
    hint = ""
    for folder in (start_dir, *start_dir.parents):
        file = folder / STATE_DIR_NAME / RUN_INFO_FILE
        run_info = _read_run_info(file)
        if run_info is None:
            continue
        if _is_alive(run_info.pid):
            return DevMeshLookup(run_info, hint, file.parent)
        hint = f"{file} belongs to a dev mesh that was killed (process {run_info.pid})"
    return DevMeshLookup(run_info=None, hint=hint)


def read_secret(state_dir: Path) -> str:
    """Return the secret stored in `state_dir`, or an empty string if there is none."""
    with contextlib.suppress(OSError, ValueError):
        return (state_dir / SECRET_FILE).read_text("utf-8").strip()
    return ""


def _read_run_info(file: Path) -> RunInfo | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        data = json.loads(file.read_text("utf-8"))
        return RunInfo(
            control=str(data["control"]),
            pid=int(data["pid"]),
            file=str(data["file"]),
            mesh=str(data.get("mesh", "default")),
            registry=str(data.get("registry", "")),
        )
    return None


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)  # signal 0 only checks that the process exists
    except PermissionError:  # it belongs to another user
        return True
    except OSError:
        return False
    return True

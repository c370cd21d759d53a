"""Run a command while no other suite with real servers runs on this machine: `python -m scripts.run_alone COMMAND ...`.

A broker that lacks CPU time misses heartbeats and holds elections, so concurrent suites fail for no fault of meshq's.
The lock is shared by all clones and users, and the kernel releases it when the command ends. macOS has no flock(1).
"""

import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path

LOCK_PATH = Path("/tmp/meshq-real-servers.lock")  # not in TMPDIR, which can differ between shells


def run_alone(command: list[str], lock_path: Path = LOCK_PATH) -> None:
    """Wait for the lock, and then replace this process with `command`."""
    with suppress(FileExistsError):
        lock_path.touch(exist_ok=False)
        lock_path.chmod(0o644)  # whatever the umask is
    lock = os.open(lock_path, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print(f"make: waiting for another suite with real servers to end (`lsof {lock_path}` shows it)", flush=True)
        fcntl.flock(lock, fcntl.LOCK_EX)
    os.set_inheritable(lock, True)
    os.execvp(command[0], command)


if __name__ == "__main__":
    try:
        run_alone(sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(130)

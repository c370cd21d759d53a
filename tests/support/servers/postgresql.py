"""Runs PostgreSQL for the outbox example. `make need-postgresql` installs it."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import ROOT
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, wait_for
from tests.support.servers.requirements import MissingRequirementError


@contextmanager
def running_server(folder: Path) -> Iterator[str]:
    """Run the server during the `with` block, with its data in `folder`. Yield the URL of its empty database."""
    postgres = shutil.which("postgres") or shutil.which("postgres", path=ROOT / ".venv" / "postgresql" / "bin")
    if postgres is None:
        raise MissingRequirementError("needs PostgreSQL: `make need-postgresql` installs it")
    # PostgreSQL does not run as root. Unlike another user, a user namespace keeps access to root's files.
    prefix = ["unshare", "--map-user=nobody"] if os.geteuid() == 0 else []
    initdb, data, port = Path(postgres).with_name("initdb"), folder / "data", free_port()
    options = ("--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
    subprocess.run([*prefix, initdb, *options, data], check=True)
    command = [*prefix, postgres, "-D", str(data), "-h", LOOPBACK, "-p", str(port), "--unix_socket_directories="]
    process = ServerProcess(command, folder / "log")
    process.start()
    try:
        wait_for(lambda: process.has_logged("ready to accept connections"), 120, "PostgreSQL accepts connections")
        yield f"postgresql://postgres@{LOOPBACK}:{port}/postgres"
    finally:
        process.stop()

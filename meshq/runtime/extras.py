"""Reports missing optional dependencies.

`pip install .` installs only the SDK. The `testing` extra adds TestMesh, and the `cli` extra adds everything.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal


def describe_missing_package(error: ImportError, extra: Literal["cli", "testing"] = "cli") -> str:
    """Return a message that names the missing package, and the command that installs it with `extra`."""
    package = str(error.name).partition(".")[0]
    # meshq is not on a package index, so `pip install 'meshq[...]'` would fail or fetch an unrelated package.
    return f"{package} is not installed: run `pip install '.[{extra}]'` in your clone of the meshq repository"


@contextmanager
def require_cli_extra(command: str) -> Iterator[None]:
    """Exit with an installation hint instead of a traceback if the block imports a missing package."""
    try:
        yield
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] in ("meshq", "meshq_sidecar"):
            raise
        sys.exit(f"{command}: {describe_missing_package(error)}")

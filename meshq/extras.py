"""Reports missing optional dependencies.

`pip install .` installs only the SDK. The dependencies of the sidecar, servers and CLI are in extras.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


def describe_missing_package(error: ImportError, extra: str) -> str:
    """Return a message that names the missing package, and the command that installs it with `extra`."""
    package = str(error.name).partition(".")[0]
    # meshq is not on a package index, so `pip install 'meshq[...]'` would fail or fetch an unrelated package.
    return f"{package} is not installed: run `pip install '.[{extra}]'` in your clone of the meshq repository"


@contextmanager
def require_extra(extra: str, command: str) -> Iterator[None]:
    """Exit with an installation hint instead of a traceback if the block imports a missing package.

    Args:
        extra: The name of the extra that provides the packages.
        command: The command name that prefixes the message.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] in ("meshq", "meshq_sidecar"):
            raise
        sys.exit(f"{command}: {describe_missing_package(error, extra)}")

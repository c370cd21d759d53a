"""Reports missing optional dependencies.

`pip install meshq` installs only the SDK. The dependencies of the sidecar, servers and CLI are in extras.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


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
        package = str(error.name).partition(".")[0]
        if package in ("meshq", "meshq_sidecar"):
            raise
        sys.exit(f"{command}: {package} is not installed: pip install 'meshq[{extra}]'")

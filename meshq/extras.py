"""`pip install meshq` installs the SDK alone. The packages that programs need are in extras."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def require_extra(extra: str, command: str) -> Iterator[None]:
    """End `command` with a sentence instead of a traceback if a package of `extra` is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        package = str(error.name).partition(".")[0]
        if package in ("meshq", "meshq_sidecar"):
            raise
        sys.exit(f"{command}: {package} is not installed: pip install 'meshq[{extra}]'")

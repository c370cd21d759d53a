"""Exit codes, and exiting with an error message."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import typer

FAILED = 1
WRONG_USAGE = 2
BAD_SETTINGS = 64
UNREACHABLE = 69


def leave(code: int, *sentences: str) -> NoReturn:
    for sentence in sentences:
        typer.echo(f"meshq: {sentence}", err=True)
    raise typer.Exit(code)


@contextmanager
def leaving_on_bad_settings(file: str = "") -> Iterator[None]:
    """Turns BadSettings into exit code 64, with one line for each fault. Each line names `file`, if one is given."""
    from meshq.settings import BadSettings

    try:
        yield
    except BadSettings as bad:
        leave(BAD_SETTINGS, *(f"{file}: {fault}" if file else str(fault) for fault in bad.faults))

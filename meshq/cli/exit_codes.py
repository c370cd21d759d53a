"""Exit codes, and exiting with an error message."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import typer

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_INVALID_SETTINGS = 64
EXIT_UNREACHABLE = 69


def exit_with_error(code: int, *messages: str) -> NoReturn:
    """Print each message to stderr with the prefix `meshq:`, and exit with `code`."""
    for message in messages:
        typer.echo(f"meshq: {message}", err=True)
    raise typer.Exit(code)


@contextmanager
def exit_on_invalid_settings(file: str = "") -> Iterator[None]:
    """Convert `InvalidSettingsError` to exit code 64, printing one line per error, prefixed by `file` if given."""
    from meshq.settings import InvalidSettingsError

    try:
        yield
    except InvalidSettingsError as settings_error:
        prefix = f"{file}: " if file else ""
        messages = [f"{prefix}{error}" for error in settings_error.errors]
        exit_with_error(EXIT_INVALID_SETTINGS, *messages)

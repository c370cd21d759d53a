"""Output to a terminal or a pipe: tables in the style of kubectl, JSON or YAML, once or again at each change. Also the
commands that only show a list: `meshq services`, `meshq instances` and `meshq queues`.

Functions import rich when they draw, so that `meshq --help` is fast."""

import io
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli import client as reach
from meshq.cli import tables
from meshq.cli.connect import json_of, reached, request
from meshq.cli.tables import Cell, Table
from meshq.core.http import header

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

EVERY_SECONDS = 1.0
"""The polling interval for the broker's statistics."""
AGAIN_AFTER = 2.0
"""Seconds after which an unchanged registry is shown again, because its loads and times change without a revision."""
LEAST_SECONDS = 0.1
"""The shortest interval between two requests for the registry's state, however fast it changes."""
GAP = "  "

AsTable = Callable[[Any], Table]
Progress = Callable[[float, str], None]


class Format(StrEnum):
    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


def format_option(help: str) -> Any:
    return typer.Option("-o", "--output", help=help)


AsFormat = Annotated[Format, format_option("The format.")]
Watch = Annotated[bool, typer.Option("--watch", "-w", help="Show the table again at each change, until Ctrl-C.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would happen, and change nothing.")]
ControlUrl = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="The URL of the control API, or the folder of a running dev mesh. Default: MESHQ_CONTROL_URL.",
    ),
]


def services(output: AsFormat = Format.TABLE, watch: Watch = False, control: ControlUrl = None) -> None:
    """Show which services and versions are there."""
    show_view(control, "/v1/services", {}, tables.services, output, watch)


def instances(
    service: Annotated[str | None, typer.Argument(metavar="SERVICE", help="Only this service.")] = None,
    output: AsFormat = Format.TABLE,
    watch: Watch = False,
    control: ControlUrl = None,
) -> None:
    """Show every instance and its state."""
    show_view(control, "/v1/instances", {"service": service}, tables.instances, output, watch)


def queues(
    service: Annotated[str | None, typer.Argument(metavar="SERVICE", help="Only this service.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="Also show delay and reply queues.")] = False,
    output: AsFormat = Format.TABLE,
    watch: Watch = False,
    control: ControlUrl = None,
) -> None:
    """Show the waiting messages of each topic and queue."""
    show_view(control, "/v1/queues", {"service": service, "all": everything}, tables.queues, output, watch)


def show_view(
    control: str | None,
    path: str,
    query: dict[str, Any],
    as_table: AsTable,
    output: Format,
    watch: bool,
    pick: Callable[[Any], Any] = lambda body: body,
) -> None:
    """`pick` chooses the part of the body to show."""
    with reached(control) as way:
        show(map(pick, _views(way, path, query)), as_table, output, watch)


def _views(way: reach.Reach, path: str, query: dict[str, Any]) -> Iterator[Any]:
    """A view of the control API, again and again. For a view of the registry, each request but the first waits for a
    change, at most for AGAIN_AFTER."""
    known: dict[str, str] = {}
    said = None
    while True:
        response = way.ask(request("GET", path, **query, **known), reach.SECONDS)
        if (index := header(response.headers, b"meshq-index")) is not None:
            known = {"index": index.decode(), "wait": f"{AGAIN_AFTER:g}s"}
        if (missing := header(response.headers, b"meshq-incomplete")) is not None and missing != said:
            typer.echo(f"meshq: {missing.decode()}", err=True)
            said = missing
        yield json_of(response)
        way.wait(LEAST_SECONDS if known else EVERY_SECONDS)


def polled(way: reach.Reach, fetch: Callable[[], Any], seconds: float) -> Iterator[Any]:
    while True:
        yield fetch()
        way.wait(seconds)


def show(bodies: Iterator[Any], as_table: AsTable, output: Format, watch: bool) -> None:
    """Shows the first body, or with `watch` each one until Ctrl-C. On a terminal the table is redrawn in place;
    elsewhere it is appended."""
    if not watch:
        write(next(bodies), as_table, output)
        return
    with suppress(KeyboardInterrupt):
        if output is not Format.TABLE:
            for body in bodies:
                write_next(body, output)
        elif sys.stdout.isatty():
            from rich.live import Live
            from rich.text import Text

            with Live(console=_console(), auto_refresh=False) as live:
                for table in map(as_table, bodies):
                    live.update(as_text(table) if table.rows else Text(table.empty), refresh=True)
        else:
            for body in bodies:
                write(body, as_table, output)
                print(flush=True)


def write(body: Any, as_table: AsTable, output: Format) -> None:
    if output is not Format.TABLE:
        write_document(body, output)
    elif (table := as_table(body)).rows:
        _console().print(as_text(table))
    else:
        print(table.empty, file=sys.stderr)


def tell(body: Any, sentence: str, output: Format) -> None:
    """Like `write`, but prints `sentence` instead of a table."""
    if output is Format.TABLE:
        typer.echo(sentence)
    else:
        write_document(body, output)


def write_document(body: Any, output: Format) -> None:
    sys.stdout.write(as_yaml(body) if output is Format.YAML else f"{json.dumps(body, indent=2, ensure_ascii=False)}\n")


def write_next(body: Any, output: Format) -> None:
    """Writes one document of a stream. JSON takes one line."""
    sys.stdout.write(f"---\n{as_yaml(body)}" if output is Format.YAML else f"{json.dumps(body, ensure_ascii=False)}\n")
    sys.stdout.flush()


def as_yaml(body: Any) -> str:
    from ruamel.yaml import YAML

    writer = YAML()
    writer.default_flow_style = False
    written = io.StringIO()
    writer.dump(body, written)
    return written.getvalue()


@contextmanager
def progress(what: str, total: float) -> Iterator[Progress]:
    """Shows a progress bar on standard error, if that is a terminal. Yields a function that takes how much of `total`
    is done, and a short note."""
    if not sys.stderr.isatty():
        yield lambda done, words: None
        return
    from rich import progress as bars
    from rich.console import Console

    text = bars.TextColumn("{task.description}"), bars.TextColumn("{task.percentage:>3.0f} % {task.fields[words]}")
    with bars.Progress(text[0], bars.BarColumn(), text[1], console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=total, words="")
        yield lambda done, words: bar.update(task, completed=done, words=words)


def show_line(cells: Sequence[Cell]) -> None:
    """Prints one row of a streaming table."""
    from rich.text import Text

    _console().print(Text(GAP).join(Text(cell.text, cell.style) for cell in cells if cell.text))


def as_text(table: Table, gap: str = GAP) -> "Text":
    from rich.text import Text

    widths = [
        max(len(heading), *(len(row[column].text) for row in table.rows), 0)
        for column, heading in enumerate(table.headings)
    ]
    lines = [Text(gap.join(_fit(h, widths, i, table) for i, h in enumerate(table.headings)).rstrip(), style="bold")]
    for row in table.rows:
        line = Text()
        for column, cell in enumerate(row):
            line.append(gap if column else "")
            line.append(_fit(cell.text, widths, column, table), style=cell.style)
        line.rstrip()
        lines.append(line)
    return Text("\n").join(lines)


def _fit(text: str, widths: list[int], column: int, table: Table) -> str:
    return text.rjust(widths[column]) if column in table.right else text.ljust(widths[column])


def _console() -> "Console":
    """Never wraps rows, so that a pipe gets whole lines. A terminal wraps them itself."""
    from rich.console import Console

    return Console(soft_wrap=True, highlight=False)

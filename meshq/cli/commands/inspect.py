"""`meshq tap` shows messages as they pass, and `meshq trace` the path of one message through the mesh."""

import secrets
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from meshq.cli.connect import ask, reached, request, segment
from meshq.cli.options import checked, duration_option
from meshq.cli.output import AsFormat, ControlUrl, Format, show_line, write, write_next
from meshq.cli.tables import UNKNOWN, Cell, Columns, Table, clean, clean_text, clock_time, table, took
from meshq.core.diagnostics.findings import some

EVERY_SECONDS = 1.0
TAP_SECONDS = 20.0
"""Timeout of one request, for which the control API asks the sidecars."""


def _check(of: str) -> None:
    from meshq.core.diagnostics.tap import read_wanted

    read_wanted({"of": of})


def tap(
    of: Annotated[
        str | None,
        typer.Argument(
            metavar="ADDRESS|EVENT",
            help="Only messages that this service handles, or of this event: orders, orders@2, payments.settled.",
            callback=checked(_check),
            show_default=False,
        ),
    ] = None,
    status: Annotated[
        str | None,
        typer.Option(metavar="S", help="Only those with this answer: 404, 5xx, or an error such as timeout."),
    ] = None,
    slow: Annotated[str | None, duration_option(help="Only those that took at least so long: 500ms.")] = None,
    failed: Annotated[
        bool, typer.Option("--failed", help="Only those answered with 400 or more, or not at all.")
    ] = False,
    payload: Annotated[
        bool, typer.Option("--payload", help="Also header fields and bodies, without the credentials in them.")
    ] = False,
    limit: Annotated[int | None, typer.Option(metavar="N", min=1, help="End after so many messages.")] = None,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Show messages as they pass, until Ctrl-C.

    A message is shown when it is finished, with its start time, so a slow one comes after later ones. The instance that
    handles a message shows it; its sender adds those that the mesh refused or that had no answer in time. Each instance
    reports at most 50 messages a second, so that the mesh does not slow down; the command says how many were left out.
    This needs the operators' token, where one is set.
    """
    name = secrets.token_hex(8)
    asked = request("GET", "/v1/tap", tap=name, of=of, status=status, slow=slow, failed=failed, payload=payload)
    with reached(control) as way:
        notes = ""
        try:
            while limit is None or limit > 0:
                found = ask(way, asked, TAP_SECONDS)
                _write(shown := found["messages"][:limit], output)
                limit = None if limit is None else limit - len(shown)
                if found["leftOut"]:
                    typer.echo(f"meshq: {found['leftOut']:,} more were left out", err=True)
                if notes != (notes := " ".join(_notes(found))):
                    typer.echo(f"meshq: {clean(notes)}", err=True)
                if limit != 0:
                    way.wait(EVERY_SECONDS)
        except KeyboardInterrupt:
            return


def _notes(found: dict[str, Any]) -> Iterator[str]:
    yield f"{found['instances']:,} instances tell of their messages."
    if found["notAsked"]:
        yield f"{found['notAsked']:,} more are not asked: name a service to see all of its instances."
    if found["silent"]:
        yield f"No answer from {some(found['silent'])}."


def _write(messages: list[dict[str, Any]], output: Format) -> None:
    for message in messages:
        if output is Format.TABLE:
            show_line(line(message))
            for part in payload_lines(message["payload"]):
                print(part, flush=True)
        else:
            write_next(message, output)


def line(message: dict[str, Any]) -> list[Cell]:
    code, then = str(message["code"] or message["then"]), message["then"]
    what = message["event"] or message["request"] or UNKNOWN
    more = [f"attempt {message['attempt']}"] if (message["attempt"] or 1) > 1 else []
    more += [f"waited {took(message['waitedSeconds'])}"] if message["waitedSeconds"] else []
    more += [{"again": "tried again later", "dead": "dead letter"}[then]] if then in ("again", "dead") else []
    return [
        Cell(clock_time(message["at"])),
        Cell(clean(code).rjust(3), "green" if code < "4" else "red"),
        Cell(took(message["seconds"]).rjust(7)),
        Cell(f"{clean(message['from'])} → {clean(message['to'] or 'nobody')}"),
        Cell(clean(what), "bold"),
        Cell(", ".join(more)),
        Cell(clean(f"{message['by'].rpartition('/')[2]} {message['id']}"), "dim"),
    ]


def payload_lines(payload: dict[str, Any] | None) -> Iterator[str]:
    """In the style of curl: `>` marks the request, `<` the answer."""
    if payload is None:
        return
    if payload["query"]:
        yield f"  > ?{clean(payload['query'])}"
    for mark, part in ((">", payload["request"]), ("<", payload["answer"])):
        if part is None:
            continue
        yield from (f"  {mark} {clean(name)}: {clean(value)}" for name, value in part["headers"])
        if part["body"] is not None:
            yield from (f"  {mark}   {text}" for text in clean_text(part["body"]).splitlines())
        elif part["size"]:
            yield f"  {mark}   ({part['size']:,} bytes that are not shown: too large, compressed or no text)"


TRACE_SECONDS = 60.0
"""Timeout of the request, for which the control API asks every sidecar and searches the dead letters."""
_STYLES = {"dead": "red", "failed": "red", "waiting": "yellow", "retrying": "yellow", "done": "green"}


def trace(
    ident: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="The message's id: Meshq-Message-Id of an answer, `id` of a receipt, or as `meshq dead list` shows it.",
        ),
    ],
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Show the way of one message, and where it is.

    You see who sent it, where it waited and for how long, each attempt with the app's answer, and what to do. Every
    sidecar remembers its last few thousand messages, and keeps failed ones longer. No tracing needs to be set up for
    this.
    """
    with reached(control) as way:
        found = ask(way, request("GET", f"/v1/trace/{segment(ident)}"), TRACE_SECONDS)
    if output is not Format.TABLE:
        write(found, steps_table, output)
        return
    what = " ".join(filter(None, (found["request"], found["topic"] and f"to {found['topic']}")))
    typer.echo(f"{found['id']}  {clean(what)}\n")
    write(found, steps_table, output)
    typer.echo()
    typer.secho(f"{found['state']}: {clean(found['now'])}", fg=_STYLES.get(found["state"]))
    if found["silent"]:
        typer.echo(f"meshq: no answer from {', '.join(found['silent'])}: steps may be missing", err=True)


def steps_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "TIME": lambda step: clock_time(step["at"]),
        ">TOOK": lambda step: "" if step["seconds"] is None else took(step["seconds"]),
        "BY": lambda step: step["by"] or step.get("topic"),
        "WHAT": lambda step: clean(step["text"]),
    }
    return table(body["steps"], "no sidecar remembers it", columns)

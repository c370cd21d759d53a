"""`meshq tap` shows messages as they pass, and `meshq trace` the path of one message through the mesh."""

import secrets
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from meshq.cli.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.options import duration_option, make_validator
from meshq.cli.output import ControlUrl, Format, FormatOption, print_row, write_output, write_stream_document
from meshq.cli.tables import (
    UNKNOWN,
    Cell,
    Columns,
    Table,
    build_table,
    format_latency,
    format_local_time,
    sanitize_line,
    sanitize_text,
)
from meshq.core.diagnostics.findings import abbreviate_list

TAP_POLL_INTERVAL_SECONDS = 1.0
TAP_TIMEOUT_SECONDS = 20.0
"""Timeout of one request, for which the control API asks the sidecars."""


def _check_tap_target(target: str) -> None:
    from meshq.core.diagnostics.tap import parse_tap_filter

    parse_tap_filter({"of": target})


def tap(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="ADDRESS|EVENT",
            help="Only messages that this service handles, or of this event: orders, orders@2, payments.settled.",
            callback=make_validator(_check_tap_target),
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
    output: FormatOption = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Show messages as they pass, until Ctrl-C.

    A message is shown when it is finished, with its start time, so a slow one comes after later ones. The instance that
    handles a message shows it; its sender adds those that the mesh refused or that had no answer in time. Each instance
    reports at most 50 messages a second, so that the mesh does not slow down; the command says how many were left out.
    This needs the operators' token, where one is set.
    """
    tap_id = secrets.token_hex(8)
    tap_request = build_request(
        "GET", "/v1/tap", tap=tap_id, of=target, status=status, slow=slow, failed=failed, payload=payload
    )
    with open_client(control) as client:
        notes = ""
        try:
            while limit is None or limit > 0:
                result = request_json(client, tap_request, TAP_TIMEOUT_SECONDS)
                _print_messages(messages := result["messages"][:limit], output)
                limit = None if limit is None else limit - len(messages)
                if result["omitted"]:
                    typer.echo(f"meshq: {result['omitted']:,} more were left out", err=True)
                if notes != (notes := " ".join(_format_tap_notes(result))):
                    typer.echo(f"meshq: {sanitize_line(notes)}", err=True)
                if limit != 0:
                    client.sleep(TAP_POLL_INTERVAL_SECONDS)
        except KeyboardInterrupt:
            return


def _format_tap_notes(result: dict[str, Any]) -> Iterator[str]:
    yield f"{result['instances']:,} instances tell of their messages."
    if result["notQueried"]:
        yield f"{result['notQueried']:,} more are not asked: name a service to see all of its instances."
    if result["unresponsive"]:
        yield f"No answer from {abbreviate_list(result['unresponsive'])}."


def _print_messages(messages: list[dict[str, Any]], output: Format) -> None:
    for message in messages:
        if output is Format.TABLE:
            print_row(format_message_row(message))
            for part in format_payload(message["payload"]):
                print(part, flush=True)
        else:
            write_stream_document(message, output)


def format_message_row(message: dict[str, Any]) -> list[Cell]:
    code, decision = str(message["code"] or message["then"]), message["then"]
    label = message["event"] or message["request"] or UNKNOWN
    notes = [f"attempt {message['attempt']}"] if (message["attempt"] or 1) > 1 else []
    notes += [f"waited {format_latency(message['waitedSeconds'])}"] if message["waitedSeconds"] else []
    notes += [{"again": "tried again later", "dead": "dead letter"}[decision]] if decision in ("again", "dead") else []
    return [
        Cell(format_local_time(message["at"])),
        Cell(sanitize_line(code).rjust(3), "green" if code < "4" else "red"),
        Cell(format_latency(message["seconds"]).rjust(7)),
        Cell(f"{sanitize_line(message['from'])} → {sanitize_line(message['to'] or 'nobody')}"),
        Cell(sanitize_line(label), "bold"),
        Cell(", ".join(notes)),
        Cell(sanitize_line(f"{message['by'].rpartition('/')[2]} {message['id']}"), "dim"),
    ]


def format_payload(payload: dict[str, Any] | None) -> Iterator[str]:
    """In the style of curl: `>` marks the request, `<` the answer."""
    if payload is None:
        return
    if payload["query"]:
        yield f"  > ?{sanitize_line(payload['query'])}"
    for mark, part in ((">", payload["request"]), ("<", payload["answer"])):
        if part is None:
            continue
        yield from (f"  {mark} {sanitize_line(name)}: {sanitize_line(value)}" for name, value in part["headers"])
        if part["body"] is not None:
            yield from (f"  {mark}   {text}" for text in sanitize_text(part["body"]).splitlines())
        elif part["size"]:
            yield f"  {mark}   ({part['size']:,} bytes that are not shown: too large, compressed or no text)"


TRACE_TIMEOUT_SECONDS = 60.0
"""Timeout of the request, for which the control API asks every sidecar and searches the dead letters."""
_STATE_STYLES = {"dead": "red", "failed": "red", "waiting": "yellow", "retrying": "yellow", "done": "green"}


def trace(
    message_id: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="The message's id: Meshq-Message-Id of an answer, `id` of a receipt, or as `meshq dead list` shows it.",
        ),
    ],
    output: FormatOption = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Show the way of one message, and where it is.

    You see who sent it, where it waited and for how long, each attempt with the app's answer, and what to do. Every
    sidecar remembers its last few thousand messages, and keeps failed ones longer. No tracing needs to be set up for
    this.
    """
    with open_client(control) as client:
        result = request_json(
            client, build_request("GET", f"/v1/trace/{quote_segment(message_id)}"), TRACE_TIMEOUT_SECONDS
        )
    if output is not Format.TABLE:
        write_output(result, steps_table, output)
        return
    label = " ".join(filter(None, (result["request"], result["topic"] and f"to {result['topic']}")))
    typer.echo(f"{result['id']}  {sanitize_line(label)}\n")
    write_output(result, steps_table, output)
    typer.echo()
    typer.secho(f"{result['state']}: {sanitize_line(result['summary'])}", fg=_STATE_STYLES.get(result["state"]))
    if result["unresponsive"]:
        typer.echo(f"meshq: no answer from {', '.join(result['unresponsive'])}: steps may be missing", err=True)


def steps_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "TIME": lambda step: format_local_time(step["at"]),
        ">DURATION": lambda step: "" if step["seconds"] is None else format_latency(step["seconds"]),
        "SOURCE": lambda step: step["by"] or step.get("topic"),
        "EVENT": lambda step: sanitize_line(step["text"]),
    }
    return build_table(body["steps"], "no sidecar remembers it", columns)

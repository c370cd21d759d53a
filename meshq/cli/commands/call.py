"""`meshq call` and `meshq publish`: one call, one event or a batch, as an app would send them through its sidecar."""

import json
import sys
from typing import Annotated, NoReturn

import typer

from meshq.cli import tables
from meshq.cli.connect import reached
from meshq.cli.exit_codes import FAILED, leave
from meshq.cli.options import Data, Fields, checked, duration_option, headers_and_body
from meshq.cli.output import ControlUrl, Format, format_option, write
from meshq.core.http import HttpRequest, HttpResponse, are_names, error_code, header
from meshq.core.names import parse_event
from meshq.core.selectors import parse_address
from meshq.core.units import parse_duration_ms

DEFAULT_SECONDS = 30.0


Address = Annotated[
    str,
    typer.Argument(
        metavar="ADDRESS", help="orders, orders@2, orders@^2.1, orders@latest", callback=checked(parse_address)
    ),
]
AppPath = Annotated[str, typer.Argument(metavar="PATH", help="The path at the app, with the query.")]
Method = Annotated[
    str | None,
    typer.Option("-X", "--request", metavar="METHOD", help="The HTTP method. Default: GET, or POST with -d."),
]
Wait = Annotated[
    str | None,
    duration_option(help="How long to wait for the answer: 500ms, 2s, 1m. Default: 30s.", metavar="DURATION"),
]
Durable = Annotated[
    bool,
    typer.Option(
        "--async", help="Send the call durably, do not wait for the answer, and print the call's id and topic."
    ),
]
AcceptedFormat = Annotated[
    Format | None, format_option("The format of what --async prints. Default: JSON as the sidecar sent it.")
]
Include = Annotated[
    bool, typer.Option("-i", "-v", "--include", help="Also print status and headers, on standard error.")
]


def call(
    address: Address,
    path: AppPath = "/",
    method: Method = None,
    data: Data = None,
    headers: Fields = None,
    timeout: Wait = None,
    durable: Durable = False,
    output: AcceptedFormat = None,
    include: Include = False,
    control: ControlUrl = None,
) -> None:
    """Call a service and print its answer.

    Exits with 0 for a status below 400, else with 1.
    """
    request = request_of(path, method, data, headers)
    if durable:
        request.headers.append((b"Prefer", b"respond-async"))
    elif output is not None:
        raise typer.BadParameter("needs --async: without it the app's answer is printed unchanged", param_hint="-o")
    seconds = DEFAULT_SECONDS
    if timeout is not None:
        seconds = parse_duration_ms(timeout) / 1000
        request.headers.append((b"Meshq-Timeout", timeout.strip().encode()))
    with reached(control) as way:
        response = way.call(request, address, seconds)
    _show_answer(response, include, output)


def request_of(path: str, method: str | None, data: str | None, given: list[str] | None) -> HttpRequest:
    target = path if path.startswith("/") else f"/{path}"
    if not target.isascii() or any(character <= " " for character in target):
        raise typer.BadParameter(f"{path!r} has characters that must be percent-encoded", param_hint="PATH")
    verb = (method or ("GET" if data is None else "POST")).encode("ascii", "replace")
    if not are_names([verb]):  # a method is a token too
        raise typer.BadParameter(f"{method!r} is not a method", param_hint="-X")
    headers, body = headers_and_body(given, data, b"application/x-www-form-urlencoded")
    return HttpRequest(verb, target.encode(), headers, body)


def _show_answer(response: HttpResponse, include: bool, output: Format | None) -> None:
    if include:
        typer.echo(f"HTTP {response.status}", err=True)
        for name, value in response.headers:
            typer.echo(f"{name.decode('latin-1')}: {value.decode('latin-1')}", err=True)
        typer.echo(err=True)
    if error_code(response):
        _leave_refused(response)
    if output is not None and response.status == 202:
        write(json.loads(response.body), tables.accepted, output)
        return
    sys.stdout.buffer.write(response.body)
    if sys.stdout.isatty() and response.body and not response.body.endswith(b"\n"):
        sys.stdout.write("\n")
    sys.stdout.flush()
    if response.status >= 400:
        leave(FAILED, f"the app answered {response.status}")


def publish(
    event: Annotated[
        str, typer.Argument(metavar="EVENT", help="payments.settled, payments.settled@2", callback=checked(parse_event))
    ],
    data: Data = None,
    headers: Fields = None,
    output: Annotated[
        Format | None, format_option("The format of the answer. Default: JSON as the sidecar sent it.")
    ] = None,
    control: ControlUrl = None,
) -> None:
    """Publish an event and print its id and topic.

    Exits with 0 once the event is stored durably, with or without subscribers. For a batch (-H 'Content-Type:
    application/cloudevents-batch+json') the outcome of each event is printed, and the exit code is 1 if some were
    refused.
    """
    fields, body = headers_and_body(headers, data, b"text/plain")
    with reached(control) as way:
        response = way.publish(HttpRequest(b"POST", f"/v1/publish/{parse_event(event)}".encode(), fields, body))
    _show_published(response, output)


def _show_published(response: HttpResponse, output: Format | None) -> None:
    try:
        body = json.loads(response.body)
    except ValueError:
        body = None
    if not isinstance(body, dict) or (response.status >= 400 and "events" not in body):
        _leave_refused(response)
    fates = body.get("events")
    if output is None:
        sys.stdout.buffer.write(response.body)
        sys.stdout.flush()
    else:
        event_topic = body.get("topic")
        shown = body if fates is None else [{"topic": event_topic, **fate} for fate in fates]
        write(shown, tables.published, output)
    refused = sum(fate["status"] == "refused" for fate in fates or ())
    if refused:
        leave(FAILED, f"{refused} of {len(fates or ())} events were refused")
    if header(response.headers, b"meshq-subscribers") == b"0":
        typer.echo("meshq: nobody subscribes to it", err=True)


def _leave_refused(response: HttpResponse) -> NoReturn:
    """Exits with 1, printing the detail of meshq's error response."""
    try:
        said = str(json.loads(response.body)["detail"])
    except (ValueError, KeyError, TypeError):
        said = f"the mesh answered {response.status}"
    leave(FAILED, f"{said} ({error_code(response) or response.status})")

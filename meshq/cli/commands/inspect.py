"""`meshq tap` streams live messages, and `meshq trace` shows the path of one message through the mesh."""

import re
import secrets
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Annotated, Any, NamedTuple

import typer

from meshq.cli.clients.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.clients.mesh import MeshClient
from meshq.cli.formatting.output import (
    ControlOption,
    FormatOption,
    OutputFormat,
    fit_text,
    print_row,
    write_output,
    write_stream_document,
)
from meshq.cli.formatting.tables import (
    UNKNOWN_PLACEHOLDER,
    Cell,
    Columns,
    Table,
    build_table,
    format_latency,
    format_local_time,
    sanitize_line,
    sanitize_text,
)
from meshq.cli.options import AllNamespacesOption, NamespaceOption, check_namespace_options, duration_option
from meshq.cli.targets import (
    Target,
    address_callback,
    describe_unknown,
    fetch_majors,
    find_namespace,
    select_target,
)
from meshq.core.diagnostics.findings import abbreviate_list, suggest_name
from meshq.core.diagnostics.tap import is_success_code
from meshq.core.errors import Code
from meshq.core.http.messages import FailureKind, HttpRequest
from meshq.core.names import format_service, format_topic, split_service_or_event

TAP_POLL_INTERVAL_SECONDS = 1.0
TAP_TIMEOUT_SECONDS = 20.0
"""Timeout for one `meshq tap` request to the control API, which in turn queries the sidecars."""


class _TapScope(NamedTuple):
    """The messages to tap. None stands for all services and events, or for all namespaces."""

    address: str | None = None
    """The service or event, without its namespace."""
    namespace: str | None = None
    warning: str = ""
    """Why the address matches nothing; empty if it matches."""


def _check_tap_target(target: str) -> None:
    from meshq.core.diagnostics.tap import parse_tap_filter

    # Whether `orders.shop@^2` is valid depends on the mesh's namespaces, so the control API checks that selector.
    address, _ = split_service_or_event(target, known_services=())
    if address.count(".") == 1:
        address, _, _ = address.partition("@")
    parse_tap_filter({"of": address})


def tap(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="ADDRESS|EVENT",
            help="Only messages for this service or event, such as orders, orders.shop@2, payments.settled or "
            "shop/payments.settled.",
            callback=address_callback(_check_tap_target),
            show_default=False,
        ),
    ] = None,
    status: Annotated[
        str | None,
        typer.Option(metavar="CODE", help="Only messages with this status (404, 5xx) or error (such as timeout)."),
    ] = None,
    slow: Annotated[
        str | None, duration_option(help="Only messages that took at least this long, such as 500ms.")
    ] = None,
    failed: Annotated[
        bool, typer.Option("--failed", help="Only messages with status 400 or above, or without a response.")
    ] = False,
    payload: Annotated[
        bool, typer.Option("--payload", help="Also show headers and bodies, with credentials redacted.")
    ] = False,
    limit: Annotated[int | None, typer.Option(metavar="N", min=1, help="Exit after this many messages.")] = None,
    output: FormatOption = OutputFormat.TABLE,
    namespace: NamespaceOption = None,
    all_namespaces: AllNamespacesOption = False,
    control: ControlOption = None,
) -> None:
    """Stream live messages until interrupted.

    A message is printed with its start time when it completes, so slow messages appear out of order. Messages are
    reported by the instance that handles them. The sender reports messages that the mesh rejected or that timed out.

    In a narrow terminal, the instance and the message ID are shown only with -o wide.

    To limit overhead, each instance reports at most 50 messages per second, and the number of omitted messages is
    printed. If the mesh has an operator token (MESHQ_API_TOKEN), this command requires it.
    """
    check_namespace_options(namespace, all_namespaces)
    with open_client(control) as client:
        scope = _resolve_tap_scope(client, target or "", namespace, all_namespaces)
        for warning in (scope.warning, _describe_status(status)):
            if warning:  # not an error: the tap may be waiting for a new service
                typer.echo(f"meshq: {warning}", err=True)
        filters = {"of": scope.address, "namespace": scope.namespace, "status": status, "slow": slow, "failed": failed}
        # `tap` is a random session name: each poll returns the messages since the last poll with that name.
        request = build_request("GET", "/v1/tap", tap=secrets.token_hex(8), **filters, payload=payload)
        with suppress(KeyboardInterrupt):
            _poll_tap(client, request, limit, output)


def _poll_tap(client: MeshClient, request: HttpRequest, limit: int | None, output: OutputFormat) -> None:
    """Print tapped messages until there have been `limit` of them, or indefinitely if that is None."""
    remaining_count = limit
    last_notes = ""
    while True:
        result = request_json(client, request, TAP_TIMEOUT_SECONDS)
        messages = result["messages"][:remaining_count]
        _print_messages(messages, output)
        if result["omitted"]:
            typer.echo(f"meshq: {result['omitted']:,} more messages were omitted", err=True)
        notes = " ".join(_format_tap_notes(result))
        if notes != last_notes:
            typer.echo(f"meshq: {sanitize_line(notes)}", err=True)
            last_notes = notes
        if remaining_count is not None:
            remaining_count -= len(messages)
            if remaining_count == 0:
                return
        client.sleep(TAP_POLL_INTERVAL_SECONDS)


def _resolve_tap_scope(client: MeshClient, text: str, namespace: str | None, all_namespaces: bool) -> _TapScope:
    """Decide whether `text` names a service or an event, and find its namespace.

    Registered services are tried first, and then subscribed events. An event without a namespace is tapped in all
    namespaces. An unknown name is still tapped, with a warning.
    """
    if not text and not namespace:
        return _TapScope()
    majors_by_service = fetch_majors(client)
    address, own_namespace = split_service_or_event(text, majors_by_service)
    name, _, selector = address.partition("@")
    major = int(selector) if selector.isdecimal() else None
    target = Target(name, major, own_namespace or None)
    target = select_target(target, namespace, all_namespaces) or target
    is_service = any(target.includes(service) for service in majors_by_service)
    if is_service or not name:
        target = find_namespace(target, majors_by_service)
        return _TapScope(address or None, target.namespace or None, describe_unknown(target, majors_by_service))

    subscriptions = request_json(client, build_request("GET", "/v1/subscriptions"))
    events = [_get_event_name(row["event"]) for row in subscriptions if row["event"]]
    if any(fnmatchcase(name, event.replace("#", "*")) for event in events):
        return _TapScope(address, target.namespace)
    services = [format_service(service) for service in majors_by_service]
    full_name, _, _ = text.partition("@")
    warning = f"no service or subscribed event is named {full_name}{suggest_name(name, services + events)}"
    return _TapScope(address, target.namespace, warning)


def _get_event_name(event: str) -> str:
    """Return `payments.settled` for `shop/payments.settled@2`."""
    _, _, address = event.rpartition("/")
    name, _, _ = address.partition("@")
    return name


def _describe_status(status: str | None) -> str:
    """Return a warning if no message can have this `--status`, and otherwise ""."""
    failure_labels = [kind.label for kind in FailureKind]
    codes = [*Code, *failure_labels, "client-closed", "no-subscriber", "withdrawn"]
    if not status or status in codes or re.fullmatch("[1-5]([0-9]{2}|xx)", status):
        return ""
    return f"--status {status} is not a known status or error code{suggest_name(status, codes)}"


def _format_tap_notes(result: dict[str, Any]) -> Iterator[str]:
    yield f"Tapping {result['instances']:,} instances."
    if result["notQueried"]:
        yield f"{result['notQueried']:,} more instances are not tapped: specify a service to tap all of its instances."
    if result["unresponsive"]:
        yield f"No response from {abbreviate_list(result['unresponsive'])}."


def _print_messages(messages: list[dict[str, Any]], output: OutputFormat) -> None:
    for message in messages:
        if output.is_table:
            print_row(format_message_row(message), output)
            for part in format_payload(message["payload"]):
                print(part, flush=True)
        else:
            write_stream_document(message, output)


def format_message_row(message: dict[str, Any]) -> list[Cell]:
    """Return the cells of one line of `meshq tap`."""
    code = str(message["code"] or message["decision"])
    label = format_topic(message["event"] or "") or message["request"] or UNKNOWN_PLACEHOLDER
    _, _, instance = message["by"].rpartition("/")
    notes = []
    if message["attempt"] and message["attempt"] > 1:
        notes.append(f"attempt {message['attempt']}")
    if message["waitedSeconds"]:
        notes.append(f"waited {format_latency(message['waitedSeconds'])}")
    if message["childWaitSeconds"]:
        notes.append(f"{format_latency(message['childWaitSeconds'])} waiting for children")
    if message["decision"] == "retry":
        notes.append("will be retried")
    elif message["decision"] == "wait":
        notes.append("waits for a value")
    elif message["decision"] == "dead":
        notes.append("dead letter")
    return [
        Cell(format_local_time(message["at"])),
        Cell(
            sanitize_line(code).rjust(3), "green" if is_success_code(code) or message["decision"] == "wait" else "red"
        ),
        Cell(format_latency(message["seconds"]).rjust(7)),
        Cell(f"{sanitize_line(message['from'])} → {sanitize_line(format_topic(message['to'] or '(none)'))}"),
        Cell(sanitize_line(label), "bold"),
        Cell(", ".join(notes)),
        Cell(sanitize_line(f"{instance} {message['id']}"), "dim"),
    ]


def format_payload(payload: dict[str, Any] | None) -> Iterator[str]:
    """Yield the lines of a message's headers and bodies. As in curl, `>` marks the request and `<` the response."""
    if payload is None:
        return
    if payload["query"]:
        yield f"  > ?{sanitize_line(payload['query'])}"
    for direction_marker, part in ((">", payload["request"]), ("<", payload["response"])):
        if part is None:
            continue
        for name, value in part["headers"]:
            yield f"  {direction_marker} {sanitize_line(name)}: {sanitize_line(value)}"
        if part["body"] is not None:
            for line in sanitize_text(part["body"]).splitlines():
                yield f"  {direction_marker}   {line}"
        elif part.get("stored"):
            yield f"  {direction_marker}   ({part['size']:,} bytes not shown: the body is in the object store)"
        elif part["size"]:
            yield f"  {direction_marker}   ({part['size']:,} bytes not shown: too large, compressed or binary)"


TRACE_TIMEOUT_SECONDS = 60.0
"""Timeout for a `meshq trace` request. The control API queries every sidecar and searches the dead letters."""
_STATE_STYLES = {"dead": "red", "failed": "red", "waiting": "yellow", "retrying": "yellow", "done": "green"}


def trace(
    message_id: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="Message ID, from a Meshq-Message-Id header, the `id` of a 202 response, or `meshq dead list`.",
        ),
    ],
    output: FormatOption = OutputFormat.TABLE,
    control: ControlOption = None,
) -> None:
    """Show the path and current state of one message.

    Shows the sender, the time spent in each queue, each delivery attempt with the app's response, and a suggested
    action. Every sidecar keeps a record of its last few thousand messages, and keeps failed ones longer. For a
    job, the history adds the state after those sidecars have stopped. Distributed tracing is not required.
    """
    with open_client(control) as client:
        request = build_request("GET", f"/v1/trace/{quote_segment(message_id)}")
        result = request_json(client, request, TRACE_TIMEOUT_SECONDS)
    if not output.is_table:
        write_output(result, steps_table, output)
        return
    label = result["request"] or ""
    if result["topic"]:
        label = f"{label} to {format_topic(result['topic'])}".lstrip()
    typer.echo(sanitize_line(f"{result['id']}  {label}") + "\n")
    write_output(result, steps_table, output)
    typer.echo()
    summary = fit_text(f"{result['state']}: {sanitize_line(result['summary'])}")
    typer.secho(summary, fg=_STATE_STYLES.get(result["state"]))
    if result["unresponsive"]:
        typer.echo(
            f"meshq: no response from {', '.join(result['unresponsive'])}: the trace may be incomplete", err=True
        )


def steps_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "TIME": lambda step: format_local_time(step["at"]),
        ">DURATION": lambda step: "" if step["seconds"] is None else format_latency(step["seconds"]),
        "SOURCE": lambda step: sanitize_line(step["by"] or format_topic(step.get("topic") or "")) or None,
        "STEP": lambda step: sanitize_line(step["text"]),
    }
    return build_table(body["steps"], "no sidecar has a record of this message", columns)

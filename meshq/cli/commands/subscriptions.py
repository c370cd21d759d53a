"""`meshq subscriptions`: lists event subscriptions, and removes unused ones."""

import sys
from typing import Annotated

import typer

from meshq.cli import tables
from meshq.cli.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.options import reject_ignored
from meshq.cli.output import ControlUrl, DryRun, Format, FormatOption, Watch, show_view, write_summary
from meshq.core.units import pluralize

REMOVE_TIMEOUT_SECONDS = 60.0


def subscriptions(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SERVICE | remove SERVICE NAME",
            help="A service to list the subscriptions of, or `remove` followed by a service and a subscription name.",
            show_default=False,
        ),
    ] = None,
    output: FormatOption = Format.TABLE,
    watch: Watch = False,
    dry_run: DryRun = False,
    control: ControlUrl = None,
) -> None:
    """List or remove event subscriptions.

    `remove SERVICE NAME` deletes a subscription that no instance uses any more, including its queued events.
    """
    match arguments or []:
        case [] | [_]:
            reject_ignored("without `remove`", {"--dry-run": dry_run})
            query = {"service": arguments[0] if arguments else None}
            show_view(control, "/v1/subscriptions", query, tables.subscriptions_table, output, watch)
        case ["remove", service, name]:
            reject_ignored("with `remove`", {"--watch": watch})
            _remove_subscription(control, service, name, output, dry_run=dry_run)
        case _:
            raise typer.BadParameter("expected no arguments, SERVICE, or `remove SERVICE NAME`")


def _remove_subscription(control: str | None, service: str, name: str, output: Format, *, dry_run: bool) -> None:
    path = f"/v1/subscriptions/{quote_segment(service)}/{quote_segment(name)}"
    with open_client(control) as client:
        if dry_run or sys.stdin.isatty():
            result = request_json(client, build_request("GET", path), REMOVE_TIMEOUT_SECONDS)
            events = pluralize(result["dropped"], "event")
            if result["dropped"] != 0 and not dry_run:
                typer.confirm(f"drop {events} queued in subscription {name} of {service}?", abort=True, err=True)
        if not dry_run:
            result = request_json(client, build_request("DELETE", path), REMOVE_TIMEOUT_SECONDS)
    verb = "would be" if dry_run else "was"
    write_summary(
        result, f"{name} of {service} {verb} removed; {pluralize(result['dropped'], 'event')} dropped", output
    )

"""`meshq subscriptions`: show which service gets which event, and remove subscriptions that no instance uses."""

import sys
from typing import Annotated

import typer

from meshq.cli import tables
from meshq.cli.connect import ask, reached, request, segment
from meshq.cli.options import reject_ignored
from meshq.cli.output import AsFormat, ControlUrl, DryRun, Format, Watch, show_view, tell
from meshq.core.units import counted

REMOVE_SECONDS = 60.0


def subscriptions(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SERVICE | remove SERVICE NAME",
            help="Only this service; or `remove`, a service and the subscription to remove.",
            show_default=False,
        ),
    ] = None,
    output: AsFormat = Format.TABLE,
    watch: Watch = False,
    dry_run: DryRun = False,
    control: ControlUrl = None,
) -> None:
    """Show which service gets which event.

    `remove SERVICE NAME` removes a subscription that no instance uses any more, and the events that wait in it.
    """
    match words or []:
        case [] | [_]:
            reject_ignored("without `remove`", {"--dry-run": dry_run})
            query = {"service": words[0] if words else None}
            show_view(control, "/v1/subscriptions", query, tables.subscriptions, output, watch)
        case ["remove", service, name]:
            reject_ignored("with `remove`", {"--watch": watch})
            _remove(control, service, name, output, dry_run=dry_run)
        case _:
            raise typer.BadParameter("give nothing, a SERVICE, or: remove SERVICE NAME")


def _remove(control: str | None, service: str, name: str, output: Format, *, dry_run: bool) -> None:
    path = f"/v1/subscriptions/{segment(service)}/{segment(name)}"
    with reached(control) as way:
        if dry_run or sys.stdin.isatty():
            found = ask(way, request("GET", path), REMOVE_SECONDS)
            events = counted(found["dropped"], "event")
            if found["dropped"] != 0 and not dry_run:
                typer.confirm(f"drop {events} that wait in {name} of {service}?", abort=True, err=True)
        if not dry_run:
            found = ask(way, request("DELETE", path), REMOVE_SECONDS)
    done = "would be" if dry_run else "is"
    tell(found, f"{name} of {service} {done} removed; {counted(found['dropped'], 'event')} dropped", output)

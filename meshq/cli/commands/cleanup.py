"""`meshq retire` removes a major version from the mesh, or says why it is still in use. `meshq gc` deletes the queues
of services that are gone."""

import sys
from typing import Annotated, Any

import typer

from meshq.cli import client as reach
from meshq.cli import tables
from meshq.cli.connect import ask, reached, request, segment
from meshq.cli.exit_codes import FAILED, leave
from meshq.cli.options import checked, duration_option
from meshq.cli.output import AsFormat, ControlUrl, DryRun, Format, as_text, progress, write
from meshq.cli.tables import Cell, Columns, Table, clean, table
from meshq.core.selectors import parse_address
from meshq.core.units import counted

RETIRE_SECONDS = 60.0
"""Longer than other timeouts, because the control API spends a few seconds checking that the queues are gone."""


def _check_major(text: str) -> None:
    address = parse_address(text)
    if address.selector is None or address.selector.major is None:
        raise ValueError(f"a major version is retired as a whole: {address.service}@1")


def retire(
    address: Annotated[
        str,
        typer.Argument(
            metavar="ADDRESS", help="A service and its major version: orders@1", callback=checked(_check_major)
        ),
    ],
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show whether the version can be retired, and why not.")
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Retire the version although it had callers, the route policy names it, or it has empty subscriptions that "
            "nobody uses. Instances, messages and dead letters always prevent it.",
        ),
    ] = False,
    quiet_for: Annotated[
        str, duration_option("--quiet-for", help="How long ago the last call must be, at most 1d.")
    ] = "1h",
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Take a major version out of the mesh for good.

    Its empty queues and its entry in the registry are deleted. While instances, callers, messages, dead letters, subscriptions
    or the route policy use the version, the command changes nothing, names each of them, and exits with 1.
    """
    path = f"/v1/retire/{segment(address)}"
    with reached(control) as way:
        if dry_run:
            found = ask(way, request("GET", path, quietFor=quiet_for))
        else:
            try:
                found = ask(way, request("POST", path, {"quietFor": quiet_for, "force": force}), RETIRE_SECONDS)
            except reach.RequestFailed as failed:
                if not isinstance(failed.body, dict) or "reasons" not in failed.body:
                    raise
                found = {name: value for name, value in failed.body.items() if name not in _OF_A_PROBLEM}
    _tell(found, output)
    stands = [reason for reason in found["reasons"] if not (dry_run and force and reason["forcible"])]
    if stands and not found["retired"]:
        count = "one thing is" if len(stands) == 1 else f"{len(stands)} things are"
        leave(FAILED, f"{found['topic']} {'would not be' if dry_run else 'is not'} retired: {count} in the way")


_OF_A_PROBLEM = ("type", "title", "status", "detail")


def _tell(found: dict[str, Any], output: Format) -> None:
    if output is not Format.TABLE or found["reasons"]:
        write(found, tables.reasons, output)
    if output is Format.TABLE and (found["retired"] or not found["reasons"]):
        done = "is" if found["retired"] else "can be"
        queues = f"its queues: {', '.join(found['queues'])}" if found["queues"] else "it has no queues"
        typer.echo(f"{found['topic']} {done} retired; {queues}")
    if found["warning"]:
        typer.echo(f"meshq: {found['warning']}", err=True)


AT_ONCE = 50
"""Queues per request."""
GC_SECONDS = 120.0
"""Timeout of one request. The control API spends a few seconds checking that the deleted queues are gone."""


def gc(
    dry_run: DryRun = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Delete subscriptions too. A service that only sleeps misses all events from then on."
        ),
    ] = False,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Delete the queues of services that are gone.

    Those are services and versions that the registry does not know any more. Queues with messages or a consumer stay, and so do
    subscriptions, unless you say --force. For a version that the registry still knows, use `meshq retire`.
    """
    with reached(control) as way:
        found = ask(way, request("GET", "/v1/gc", force=force))
        free = [row["queue"] for row in found if row["outcome"] == "deleted"]
        if free and not dry_run:
            if sys.stdin.isatty():
                # Standard output carries only the outcome.
                typer.echo(f"{as_text(_gc_table(found, would=True))}\n", err=True)
                typer.confirm(f"delete {counted(len(free), 'queue')}?", abort=True, err=True)
            outcomes: dict[str, Any] = {}
            with progress("deleting queues", len(free)) as done:
                for first in range(0, len(free), AT_ONCE):
                    some = request("POST", "/v1/gc", {"queues": free[first : first + AT_ONCE]}, force=force)
                    outcomes |= {row["queue"]: row for row in ask(way, some, GC_SECONDS)}
                    done(min(first + AT_ONCE, len(free)), "")
            found = [outcomes.get(row["queue"], {**row, "outcome": "kept"}) for row in found]
    write(found, lambda body: _gc_table(body, would=dry_run), output)


def _gc_table(body: list[dict[str, Any]], would: bool) -> Table:
    columns: Columns = {
        "QUEUE": lambda row: clean(row["queue"]),
        ">READY": "ready",
        "OUTCOME": lambda row: _outcome(row, would),
        "NOTE": "detail",
    }
    return table(body, "no queue is left over: the registry knows the services of all", columns)


def _outcome(row: dict[str, Any], would: bool) -> Cell:
    if row["outcome"] == "kept":
        return Cell("kept", "yellow")
    return Cell("would be deleted" if would else "deleted")

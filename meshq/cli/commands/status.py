"""`meshq services`, `meshq instances` and `meshq queues`: the commands that list the state of the mesh."""

from typing import Annotated

import typer

from meshq.cli import tables
from meshq.cli.output import ControlOption, FormatOption, OutputFormat, WatchOption, show_resource


def services(
    output: FormatOption = OutputFormat.TABLE, watch: WatchOption = False, control: ControlOption = None
) -> None:
    """List services and their versions."""
    show_resource(control, "/v1/services", {}, tables.services_table, output, watch)


def instances(
    service: Annotated[str | None, typer.Argument(metavar="SERVICE", help="Only this service.")] = None,
    output: FormatOption = OutputFormat.TABLE,
    watch: WatchOption = False,
    control: ControlOption = None,
) -> None:
    """List instances and their states."""
    show_resource(control, "/v1/instances", {"service": service}, tables.instances_table, output, watch)


def queues(
    service: Annotated[str | None, typer.Argument(metavar="SERVICE", help="Only this service.")] = None,
    include_all: Annotated[bool, typer.Option("--all", help="Also show delay and reply queues.")] = False,
    output: FormatOption = OutputFormat.TABLE,
    watch: WatchOption = False,
    control: ControlOption = None,
) -> None:
    """List queues with their backlog and message rates."""
    show_resource(control, "/v1/queues", {"service": service, "all": include_all}, tables.queues_table, output, watch)

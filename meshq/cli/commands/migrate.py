"""`meshq migrate`: from an old consumer of an existing queue to a sidecar, and back."""

import os
from typing import Annotated, Any
from urllib.parse import quote

import typer

from meshq.adapters.clock import SystemClock
from meshq.cli.commands.check import show_findings
from meshq.cli.connect import ask, reached, request
from meshq.cli.exit_codes import BAD_SETTINGS, FAILED, UNREACHABLE, leave
from meshq.cli.output import EVERY_SECONDS, AsFormat, ControlUrl, Format, as_yaml, polled, show
from meshq.cli.tables import Columns, Table, rate, table
from meshq.core.diagnostics.findings import Health

app = typer.Typer(no_args_is_help=True, help="Move from an old consumer of RabbitMQ to a sidecar.")
RATES = "msg_rates_age=10&msg_rates_incr=5"
"""Asks for average rates over 10 s. The default rates are mostly 0 if the broker collects statistics every second."""
Queue = Annotated[str, typer.Argument(metavar="QUEUE", help="In the virtual host of MESHQ_BROKER_URL.")]


@app.command()
def plan(
    queue: Queue,
    share: Annotated[
        int | None,
        typer.Option(min=1, max=99, metavar="PERCENT", help="Say how many instances give the sidecars this share."),
    ] = None,
) -> None:
    """Say whether a sidecar can take from the queue, and print its settings. Exits with 1 if it cannot (×)."""
    from meshq.control import migration

    found, *_ = _look(queue)
    findings = list(migration.of_queue(found))
    if share is not None:
        findings.append(migration.of_share(found, share))
    show_findings(f"The queue {queue}", findings)
    if any(each.health is Health.BAD for each in findings):
        raise typer.Exit(FAILED)
    typer.echo("# The settings of the sidecar beside the new app")
    typer.echo(as_yaml(migration.settings(found)), nl=False)


@app.command()
def watch(queue: Queue, output: AsFormat = Format.TABLE, control: ControlUrl = None) -> None:
    """Show until Ctrl-C who takes the messages, the old consumers or the sidecars, and how much fails.

    `meshq pause` gives all of them back to the old consumers.
    """
    from meshq.control import migration

    with reached(control) as way:

        def look() -> list[dict[str, Any]]:
            return migration.shares(*_look(queue), ask(way, request("GET", "/v1/overview"))["overview"]["services"])

        show(polled(way, look, EVERY_SECONDS), _table, output, watch=True)


def _look(queue: str) -> tuple[dict[str, Any], list[dict[str, Any]], list[dict[str, Any]]]:
    """The management API's view of the queue, and of all queues and channels in its virtual host."""
    from meshq.adapters.amqp import url as amqp_url
    from meshq.adapters.amqp.administration import Administration

    url = os.environ.get("MESHQ_BROKER_URL", "")
    try:
        vhost = amqp_url.parse(url).vhost
        broker = Administration(url, os.environ.get("MESHQ_MANAGEMENT_URL", ""), SystemClock())
    except ValueError as error:
        leave(BAD_SETTINGS, f"MESHQ_BROKER_URL or MESHQ_MANAGEMENT_URL: {error}")
    where = f"queues/{quote(vhost, safe='')}"
    try:
        listed = broker.said(f"{where}?columns=name,message_stats.publish_details.rate&{RATES}")
        if all(each["name"] != queue for each in listed):
            leave(FAILED, f"there is no queue {queue!r} in the virtual host {vhost} of MESHQ_BROKER_URL")
        channels = broker.said(f"vhosts/{quote(vhost, safe='')}/channels?columns=name,message_stats&{RATES}")
        return broker.said(f"{where}/{quote(queue, safe='')}?{RATES}"), listed, channels
    except OSError as error:
        leave(UNREACHABLE, str(error))


def _table(rows: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "TAKEN BY": "by",
        ">CONSUMERS": "consumers",
        ">A SECOND": lambda row: rate(row["rate"]),
        ">SHARE": lambda row: None if row["share"] is None else f"{row['share']:.0%}",
        ">FAILED A SECOND": lambda row: rate(row["failedRate"]),
    }
    return table(rows, "", columns)

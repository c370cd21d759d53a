"""`meshq queues`: shows the backlog of each topic, and purges the queues of a service.

A topic is one major version of a service. `purge` is parsed from the arguments, and is not a typer subcommand, because
the same position can hold a service name.
"""

from typing import Annotated, Any

import typer

from meshq.cli.clients.connect import build_request, open_client, request_json
from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error
from meshq.cli.formatting import tables
from meshq.cli.formatting.output import (
    ControlOption,
    DryRunOption,
    FormatOption,
    OutputFormat,
    WatchOption,
    show_resource,
    write_summary,
)
from meshq.cli.options import (
    AllNamespacesOption,
    NamespaceOption,
    YesOption,
    reject_ineffective_options,
    require_terminal,
)
from meshq.cli.targets import Target, parse_target, resolve_target, select_target
from meshq.core.parsing.units import pluralize

PURGE_TIMEOUT_SECONDS = 180.0
"""Longer than the time limit of a purge in the control API."""


def queues(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SERVICE | purge SERVICE",
            help="Only this service or major version (orders or orders@2), or `purge` followed by one.",
            show_default=False,
        ),
    ] = None,
    include_all: Annotated[
        bool, typer.Option("--all", help="List each queue instead of each topic, including internal queues.")
    ] = False,
    output: FormatOption = OutputFormat.TABLE,
    watch: WatchOption = False,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
    namespace: NamespaceOption = None,
    all_namespaces: AllNamespacesOption = False,
    control: ControlOption = None,
) -> None:
    """Show backlogs and message rates, or purge a backlog.

    A topic is one major version of a service, and its row adds up all of its queues. QUEUED messages are waiting for
    delivery, LIMITED jobs for a limit, and DELAYED jobs for their scheduled time, a retry or a value. IN FLIGHT messages
    are being processed. RETRYING counts both the jobs and the events that await another attempt. JSON and YAML output
    always has one record per queue.

    `purge SERVICE` permanently removes the QUEUED, LIMITED, DELAYED and RETRYING messages, and cancels the jobs among
    them. It exits with 1 if a queue could not be purged.
    """
    match arguments or []:
        case ["purge", name]:
            reject_ineffective_options("with `purge`", {"--watch": watch, "--all": include_all, "-A": all_namespaces})
            _purge(control, parse_target(name).within(namespace), output, dry_run=dry_run, is_confirmed=yes)
        case [] | [_] if arguments != ["purge"]:
            reject_ineffective_options("without `purge`", {"--dry-run": dry_run, "--yes": yes})
            service = parse_target(arguments[0]) if arguments else None
            target = select_target(service, namespace, all_namespaces)
            table_builder = tables.queues_table if include_all else tables.topics_table
            query = {"all": include_all}
            show_resource(control, "/v1/queues", table_builder, output, watch=watch, target=target, query=query)
        case _:
            raise typer.BadParameter("expected no arguments, SERVICE, or `purge SERVICE`")


def _purge(control: str | None, target: Target, output: OutputFormat, *, dry_run: bool, is_confirmed: bool) -> None:
    """Preview the purge, prompt, and purge. --yes (`is_confirmed`) skips to the purge, and --dry-run only previews."""
    needs_prompt = not dry_run and not is_confirmed
    if needs_prompt:
        require_terminal("the purge", "add --yes")
    with open_client(control) as client:
        path = f"/v1/purge/{resolve_target(client, target)}"
        if dry_run or needs_prompt:
            result = request_json(client, build_request("GET", path))  # a preview
        if needs_prompt and result["messages"]:
            typer.echo("\n".join([_format_purge(result), *result["errors"]]), err=True)
            is_confirmed = typer.confirm("remove them permanently?", abort=True, err=True)
        if is_confirmed and not dry_run:
            result = request_json(client, build_request("POST", path, body={}), PURGE_TIMEOUT_SECONDS)
    write_summary(result, _format_purge(result), output)
    if result["errors"]:
        exit_with_error(EXIT_FAILURE, *result["errors"])


def _format_purge(result: dict[str, Any]) -> str:
    if result["dryRun"]:
        verb = "would remove"
        jobs_note = " and mark the jobs among them as cancelled"
    else:
        verb = "removed"
        jobs_note = "; the jobs among them are cancelled"
    summary = f"{verb} {pluralize(result['messages'], 'waiting message')} of {result['address']}"
    if result["messages"]:
        summary += jobs_note
    queue_lines = [f"  {row['messages']:>9,}  {row['queue']}" for row in result["queues"]]
    if result["otherJobs"]:
        queue_lines.append(f"  {result['otherJobs']:>9,}  limited, delayed or prefetched jobs")
    note = "Running attempts finish, but are not retried. Events that their publisher has delayed stay."
    return "\n".join([summary, *queue_lines, note, *result["incomplete"]])

"""`meshq contracts`: the contract of a service on the SDK, and whether a new version breaks callers of the old one."""

from dataclasses import asdict
from enum import StrEnum
from typing import Annotated, Any

import typer

from meshq.cli.exits import FAILED, leave
from meshq.cli.show import AsFormat, Format, write
from meshq.cli.tables import Cell, Columns, Table, clean, table

app = typer.Typer(help="Contracts of services on the SDK: show and compare them.", no_args_is_help=True)


class DocumentKind(StrEnum):
    OPENAPI = "openapi"
    ASYNCAPI = "asyncapi"


@app.command()
def show(
    service: Annotated[
        str,
        typer.Argument(metavar="MODULE:SERVICE", help="A meshq.Service as MODULE:OBJECT, such as shop.orders:orders."),
    ],
    kind: Annotated[
        DocumentKind, typer.Option(help="openapi describes the routes, asyncapi the queues and events.")
    ] = DocumentKind.OPENAPI,
    output: AsFormat = Format.JSON,
) -> None:
    """Print the contract of a service as a document, or its operations as a table."""
    from meshq.cli import contracts_given

    found = contracts_given.of_service(service, (kind,))
    write(found[kind], _outline, output)


@app.command()
def check(
    old: Annotated[
        str, typer.Argument(metavar="OLD", help="A document in JSON or YAML, MODULE:SERVICE, or - to read it.")
    ],
    new: Annotated[str, typer.Argument(metavar="NEW", help="The same.")],
    kind: Annotated[
        DocumentKind | None,
        typer.Option(help="The kind of document to compare. Default: both kinds, if both sides are services."),
    ] = None,
    output: AsFormat = Format.TABLE,
) -> None:
    """Check whether version NEW breaks callers of version OLD.

    Exits with 0 if it breaks none, or if NEW is a new major version; otherwise with 1.
    """
    from meshq.cli import contracts_given
    from meshq.contracts.compare import BadDocument, compare, is_new_major, version_of

    before, after = contracts_given.pair(old, new, tuple(DocumentKind) if kind is None else (kind,))
    try:
        findings = dict.fromkeys(change for each in before for change in compare(before[each], after[each]))
    except BadDocument as error:
        raise typer.BadParameter(str(error), param_hint="OLD NEW") from error
    was, now = (version_of(next(iter(side.values()))) for side in (before, after))
    body = {
        "old": was,
        "new": now,
        "newMajor": is_new_major(was, now),
        "breaking": sum(each.breaking for each in findings),
        "findings": [asdict(each) for each in findings],
    }
    write(body, _table, output)
    _conclude(body)


def _table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "": lambda row: Cell("breaks", "red") if row["breaking"] else "fits",
        "WHERE": lambda row: clean(row["place"]),
        "WHAT": lambda row: clean(row["sentence"]),
    }
    return table(body["findings"], "nothing changed", columns)


def _outline(document: dict[str, Any]) -> Table:
    if "paths" in document:
        paths = document["paths"].items()
        found = [(f"{method.upper()} {path}", item[method]) for path, item in paths for method in item]
    else:
        found = list(document["operations"].items())
    columns = {"OPERATION": lambda row: row[0], "SUMMARY": lambda row: clean(row[1].get("summary", ""))}
    return table(found, "no handlers", columns)


def _conclude(body: dict[str, Any]) -> None:
    """Writes to standard error, so that a pipe gets only the findings."""
    count, old, new = body["breaking"], body["old"] or "the old version", body["new"] or "the new one"
    if not count:
        return
    changes = "1 change breaks" if count == 1 else f"{count} changes break"
    if body["newMajor"]:
        typer.echo(f"meshq: {changes} callers of {old}; {new} is a new major version, so that is allowed", err=True)
        return
    leave(FAILED, f"{changes} callers of {old}: make {new} a new major version")

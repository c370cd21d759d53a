"""`meshq policy`: who may call, publish and subscribe to what, from one file."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.exit_codes import BAD_SETTINGS, FAILED, UNREACHABLE, leave, leaving_on_bad_settings
from meshq.cli.options import read_document
from meshq.cli.output import AsFormat, Format, as_yaml, write
from meshq.cli.tables import Table, table
from meshq.control.tokens import parse_secrets

if TYPE_CHECKING:
    from meshq.cli.admin import AccessChanges
    from meshq.formats.access_policy import AccessPolicy
    from meshq.kube.access_policy import Passwords

SECRET = "MESHQ_CONTROL_SECRET"
SUCH_AS = {"broker": "amqp://rabbitmq.infra", "registry": "redis://redis.infra"}
app = typer.Typer(
    no_args_is_help=True,
    help="Who may call, publish and subscribe to what. One file gives users of RabbitMQ and Redis, Secrets and NetworkPolicies.",
)


class RenderedFor(StrEnum):
    KUBERNETES = "kubernetes"
    RABBITMQ = "rabbitmq"
    REDIS = "redis"
    TOPOLOGY_OPERATOR = "topology-operator"


File = Annotated[str, typer.Argument(metavar="FILE", help="YAML or JSON; - for standard input.")]


@app.command()
def render(
    file: File,
    kind: Annotated[
        RenderedFor,
        typer.Option(
            "--for",
            help="Manifests for kubectl apply; definitions for rabbitmqctl import_definitions; lines for redis-cli; resources of RabbitMQ's "
            "messaging topology operator.",
        ),
    ] = RenderedFor.KUBERNETES,
    control_namespace: Annotated[
        str, typer.Option(metavar="NAME", help="Where `meshq install` runs the control API, whose Secret goes there.")
    ] = "meshq",
) -> None:
    """Render the file, passwords included, and change nothing.

    `meshq policy render rights.yaml | kubectl apply -f -` gives each service and the control API their Secrets, and
    isolates pods from each other.
    """
    from meshq.kube import access_policy as follows

    access, passwords = _read(file)
    if kind is RenderedFor.RABBITMQ:
        typer.echo(json.dumps(follows.on_broker(access, passwords), indent=2))
    elif kind is RenderedFor.REDIS:
        for user, rules in follows.on_redis(access, passwords, cluster="+cluster:" in access.registry).items():
            typer.echo(" ".join(["ACL SETUSER", user, *rules]))
    elif kind is RenderedFor.TOPOLOGY_OPERATOR:
        with leaving_on_bad_settings(file):
            _print(follows.for_topology_operator(access, passwords))
    else:
        missing = [name for name in ("broker", "registry") if not getattr(access, name)]
        if missing:
            leave(BAD_SETTINGS, *(f"{name}: say where pods find it, such as {SUCH_AS[name]}" for name in missing))
        _print(follows.in_cluster(access, passwords, control_namespace))
        if not access.network:
            typer.echo("meshq: there is no NetworkPolicy, because the file has no `network`", err=True)


def _print(manifests: list[dict[str, Any]]) -> None:
    typer.echo("".join(f"---\n{as_yaml(each)}" for each in manifests), nl=False)


@app.command()
def diff(file: File, output: AsFormat = Format.TABLE) -> None:
    """Show what `apply` would change on RabbitMQ and Redis. Exits with 1 if there is anything."""
    with _changes(file) as changes:
        rows = changes.rows()
    write(rows, _table, output)
    if rows:
        raise typer.Exit(FAILED)


@app.command()
def apply(
    file: File,
    prune: Annotated[
        bool, typer.Option("--prune", help="Remove users and rights that the file does not name.")
    ] = False,
    output: AsFormat = Format.TABLE,
) -> None:
    """Give every service its user and its rights on RabbitMQ and Redis, and show what changed.

    `meshq policy diff` shows the changes beforehand. Connections that are open stay open. The broker user that applies
    the changes is left unchanged. The URLs in MESHQ_BROKER_URL, MESHQ_MANAGEMENT_URL and MESHQ_REGISTRY_URL are those
    of administrators; the passwords are made from MESHQ_CONTROL_SECRET.
    """
    with _changes(file) as changes:
        rows = changes.rows()
        forgets = not changes.apply(prune)
    write(rows, _table, output)
    if not prune and any(row["change"] == "remove" for row in rows):
        typer.echo("meshq: users and rights that the file does not name still exist: --prune removes them", err=True)
    if forgets:
        typer.echo("meshq: Redis forgets its users when it restarts, because it has no aclfile: set one", err=True)


@contextmanager
def _changes(file: str) -> "Iterator[AccessChanges]":
    """Exits with 69 if a server cannot be reached."""
    from meshq.cli.admin import AccessChanges, AdministeredServers

    access, passwords = _read(file)
    try:
        yield AccessChanges(AdministeredServers(), access, passwords)
    except OSError as error:
        leave(UNREACHABLE, str(error))


def _read(file: str) -> "tuple[AccessPolicy, Passwords]":
    from meshq.formats.access_policy import parse_access_policy
    from meshq.kube.access_policy import Passwords

    document = read_document(file, "FILE", "services: {orders: {calls: [billing]}}")
    try:
        secrets = parse_secrets(os.environ.get(SECRET, ""))
        if not secrets:
            raise ValueError(
                "the passwords are made from this secret: set it, for instance to the output of `openssl rand -hex 32`, and keep it"
            )
    except ValueError as error:
        leave(BAD_SETTINGS, f"{SECRET}: {error}")
    with leaving_on_bad_settings(file):
        return parse_access_policy(document), Passwords(secrets)


def _table(rows: list[dict[str, str]]) -> Table:
    columns = {"CHANGE": "change", "AT": "at", "WHAT": "what", "NAME": "name"}
    return table(rows, "RabbitMQ and Redis match the file", columns)

"""`meshq policy`: who may call, publish and subscribe to what, from one file."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.exit_codes import (
    EXIT_FAILURE,
    EXIT_INVALID_SETTINGS,
    EXIT_UNREACHABLE,
    exit_on_invalid_settings,
    exit_with_error,
)
from meshq.cli.options import read_document
from meshq.cli.output import Format, FormatOption, as_yaml, write_output
from meshq.cli.tables import Table, build_table
from meshq.control.tokens import parse_secrets

if TYPE_CHECKING:
    from meshq.cli.admin import AccessChanges
    from meshq.formats.access_policy import AccessPolicy
    from meshq.kube.access_policy import PasswordDeriver

SECRET_VARIABLE = "MESHQ_CONTROL_SECRET"
EXAMPLE_URLS = {"broker": "amqp://rabbitmq.infra", "registry": "redis://redis.infra"}
app = typer.Typer(
    no_args_is_help=True,
    help="Who may call, publish and subscribe to what. One file gives users of RabbitMQ and Redis, Secrets and NetworkPolicies.",
)


class RenderTarget(StrEnum):
    KUBERNETES = "kubernetes"
    RABBITMQ = "rabbitmq"
    REDIS = "redis"
    TOPOLOGY_OPERATOR = "topology-operator"


File = Annotated[str, typer.Argument(metavar="FILE", help="YAML or JSON; - for standard input.")]


@app.command()
def render(
    file: File,
    target: Annotated[
        RenderTarget,
        typer.Option(
            "--for",
            help="Manifests for kubectl apply; definitions for rabbitmqctl import_definitions; lines for redis-cli; resources of RabbitMQ's "
            "messaging topology operator.",
        ),
    ] = RenderTarget.KUBERNETES,
    control_namespace: Annotated[
        str, typer.Option(metavar="NAME", help="Where `meshq install` runs the control API, whose Secret goes there.")
    ] = "meshq",
) -> None:
    """Render the file, passwords included, and change nothing.

    `meshq policy render policy.yaml | kubectl apply -f -` gives each service and the control API their Secrets, and
    isolates pods from each other.
    """
    from meshq.kube import access_policy, topology_operator

    access, passwords = _load_policy(file)
    if target is RenderTarget.RABBITMQ:
        typer.echo(json.dumps(access_policy.build_broker_definitions(access, passwords), indent=2))
    elif target is RenderTarget.REDIS:
        for user, rules in access_policy.build_redis_acls(
            access, passwords, cluster="+cluster:" in access.registry
        ).items():
            typer.echo(" ".join(["ACL SETUSER", user, *rules]))
    elif target is RenderTarget.TOPOLOGY_OPERATOR:
        with exit_on_invalid_settings(file):
            _print_manifests(topology_operator.build_topology_operator_resources(access, passwords))
    else:
        missing = [name for name in ("broker", "registry") if not getattr(access, name)]
        if missing:
            exit_with_error(
                EXIT_INVALID_SETTINGS,
                *(f"{name}: say where pods find it, such as {EXAMPLE_URLS[name]}" for name in missing),
            )
        _print_manifests(access_policy.build_cluster_resources(access, passwords, control_namespace))
        if not access.network:
            typer.echo("meshq: there is no NetworkPolicy, because the file has no `network`", err=True)


def _print_manifests(manifests: list[dict[str, Any]]) -> None:
    typer.echo("".join(f"---\n{as_yaml(manifest)}" for manifest in manifests), nl=False)


@app.command()
def diff(file: File, output: FormatOption = Format.TABLE) -> None:
    """Show what `apply` would change on RabbitMQ and Redis. Exits with 1 if there is anything."""
    with _plan_changes(file) as changes:
        rows = changes.to_rows()
    write_output(rows, _changes_table, output)
    if rows:
        raise typer.Exit(EXIT_FAILURE)


@app.command()
def apply(
    file: File,
    prune: Annotated[
        bool, typer.Option("--prune", help="Remove users and rights that the file does not name.")
    ] = False,
    output: FormatOption = Format.TABLE,
) -> None:
    """Give every service its user and its rights on RabbitMQ and Redis, and show what changed.

    `meshq policy diff` shows the changes beforehand. Connections that are open stay open. The broker user that applies
    the changes is left unchanged. The URLs in MESHQ_BROKER_URL, MESHQ_MANAGEMENT_URL and MESHQ_REGISTRY_URL are those
    of administrators; the passwords are made from MESHQ_CONTROL_SECRET.
    """
    with _plan_changes(file) as changes:
        rows = changes.to_rows()
        is_volatile = not changes.apply(prune)
    write_output(rows, _changes_table, output)
    if not prune and any(row["change"] == "remove" for row in rows):
        typer.echo("meshq: users and rights that the file does not name still exist: --prune removes them", err=True)
    if is_volatile:
        typer.echo("meshq: Redis forgets its users when it restarts, because it has no aclfile: set one", err=True)


@contextmanager
def _plan_changes(file: str) -> "Iterator[AccessChanges]":
    """Exits with 69 if a server cannot be reached."""
    from meshq.cli.admin import AccessChanges, ServerAdmin

    access, passwords = _load_policy(file)
    try:
        yield AccessChanges(ServerAdmin(), access, passwords)
    except OSError as error:
        exit_with_error(EXIT_UNREACHABLE, str(error))


def _load_policy(file: str) -> "tuple[AccessPolicy, PasswordDeriver]":
    from meshq.formats.access_policy import parse_access_policy
    from meshq.kube.access_policy import PasswordDeriver

    document = read_document(file, "FILE", "services: {orders: {calls: [billing]}}")
    try:
        secrets = parse_secrets(os.environ.get(SECRET_VARIABLE, ""))
        if not secrets:
            raise ValueError(
                "the passwords are made from this secret: set it, for instance to the output of `openssl rand -hex 32`, and keep it"
            )
    except ValueError as error:
        exit_with_error(EXIT_INVALID_SETTINGS, f"{SECRET_VARIABLE}: {error}")
    with exit_on_invalid_settings(file):
        return parse_access_policy(document), PasswordDeriver(secrets)


def _changes_table(rows: list[dict[str, str]]) -> Table:
    columns = {"CHANGE": "change", "SERVER": "server", "KIND": "kind", "NAME": "name"}
    return build_table(rows, "RabbitMQ and Redis match the file", columns)

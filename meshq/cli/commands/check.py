"""`meshq check`: diagnose the mesh and its servers."""

import os
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshq.cli import client as reach
from meshq.cli.connect import ask, choose, request
from meshq.cli.exit_codes import FAILED, UNREACHABLE, leave
from meshq.cli.options import reject_ignored
from meshq.cli.output import AsFormat, ControlUrl, Format, write_document
from meshq.cli.tables import clean_text
from meshq.core.diagnostics.findings import Finding, Health

if TYPE_CHECKING:
    from meshq.control.checks import Size

URLS = ("MESHQ_BROKER_URL", "MESHQ_REGISTRY_URL")


def check(
    pre: Annotated[bool, typer.Option("--pre", help="Check only what a mesh needs, before there is one.")] = False,
    services: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="With --pre: the planned number of services. Default: 10.")
    ] = None,
    pods: Annotated[
        int | None, typer.Option(metavar="M", min=1, help="With --pre: the planned number of pods. Default: 30.")
    ] = None,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Check the health of the mesh and its servers.

    It says what to do about each fault. Kubernetes is checked if kubectl has a cluster, unless `meshq dev` runs this
    folder's mesh. RabbitMQ and Redis are checked if MESHQ_BROKER_URL and MESHQ_REGISTRY_URL name them: each
    operation that meshq needs is tried on temporary queues and keys, which is safe on a running mesh. Exits with 1 if
    anything is wrong (×); a warning (‼) does not count.
    """
    from meshq.control.checks import Size

    if not pre:
        reject_ignored("without --pre", {"--services": services, "--pods": pods})
    size = Size(services or 10, pods or 30)
    found: dict[str, list[Finding]] = {}
    if _is_in_cluster(control):
        from meshq.cli import kubectl

        found["Kubernetes"] = _answered(kubectl.before if pre else kubectl.after)
    if not pre:
        try:
            found["Mesh"], size = _mesh(control)
        except reach.MeshAway as away:
            if not found:
                leave(UNREACHABLE, str(away))
            hint = f"{away}. In a cluster: kubectl -n meshq port-forward service/meshq-control 3590"
            found["Mesh"] = [Finding(Health.WARNING, "it cannot be looked at", hint)]
        except reach.RequestFailed as failed:
            leave(FAILED, str(failed))
    if all(os.environ.get(name) for name in URLS) or not found:
        from meshq.cli.admin import AdministeredServers

        servers = AdministeredServers()
        found["RabbitMQ"] = _answered(lambda: servers.check_broker(size))
        found["Redis"] = _answered(lambda: servers.check_redis(size))
    elif pre:
        hint = f"name them in {' and '.join(URLS)}"
        found["RabbitMQ and Redis"] = [Finding(Health.WARNING, "they were not looked at", hint)]
    bad = any(each.health is Health.BAD for findings in found.values() for each in findings)
    if output is Format.TABLE:  # as `linkerd check` prints it
        for group, findings in found.items():
            show_findings(group, findings)
        typer.echo(f"Status check results are {(Health.BAD if bad else Health.GOOD).value}")
    else:
        rows = [
            {"group": group, "health": each.health.name.lower(), "what": each.what, "hint": each.hint}
            for group, findings in found.items()
            for each in findings
        ]
        write_document(rows, output)
    if bad:
        raise typer.Exit(FAILED)


def _is_in_cluster(control: str | None) -> bool:
    from meshq.cli.kubectl import has_cluster
    from meshq.dev.state import find

    where = control or os.environ.get("MESHQ_CONTROL_URL", "")
    named = "://" in where or any(os.environ.get(name) for name in URLS)
    return (named or find(Path(where).resolve()).running is None) and has_cluster()


def _mesh(control: str | None) -> "tuple[list[Finding], Size]":
    from meshq.control.checks import Size, of_mesh, size_of

    with closing(choose(control)) as way:
        overview = ask(way, request("GET", "/v1/overview"))["overview"]
    services, instances = size_of(overview)
    return list(of_mesh(overview)), Size(max(1, services), max(1, instances))


def _answered(look: Callable[[], Iterable[Finding]]) -> list[Finding]:
    """An unreachable server becomes one more finding, so that the findings so far are not lost."""
    found: list[Finding] = []
    try:
        found.extend(look())
    except OSError as error:
        found.append(Finding(Health.BAD, "it cannot be looked at", str(error)))
    return found


def show_findings(group: str, findings: Iterable[Finding]) -> None:
    typer.echo(f"{group}\n{'-' * len(group)}")
    for finding in findings:
        typer.echo(f"{finding.health.value} {clean_text(finding.what)}")
        if finding.hint and finding.health is not Health.GOOD:
            typer.echo(f"    {clean_text(finding.hint)}")
    typer.echo()

"""`meshq control`: the control API as a server, and the tokens with which containers register there."""

import os
from pathlib import Path
from typing import Annotated

import typer

from meshq.cli.exit_codes import EXIT_INVALID_SETTINGS, EXIT_UNREACHABLE, exit_on_invalid_settings, exit_with_error
from meshq.cli.options import listen_option, make_validator, port_option, reject_ignored
from meshq.control import PORT
from meshq.control.tokens import RegistrationTokens, parse_secrets
from meshq.core.names import bare_host, validate_service_name

app = typer.Typer(invoke_without_command=True)


def _validate_hosts(names: list[str] | None) -> list[str]:
    for name in names or []:
        if not name or bare_host(name) != name.lower():
            raise typer.BadParameter(f"{name!r} is not a name such as control.shop.svc, without a port")
    return names or []


@app.callback()
def control(
    context: typer.Context,
    port: Annotated[int, port_option()] = PORT,
    listen: Annotated[
        str, listen_option("The address to listen on. Choose 0.0.0.0 for containers on other machines.")
    ] = "127.0.0.1",
    allow_host: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="A host name by which others reach this machine; may be repeated.",
            callback=_validate_hosts,
        ),
    ] = None,
) -> None:
    """Run the control API and its dashboard.

    The command line asks it, and containers without a sidecar register there.

    MESHQ_BROKER_URL, MESHQ_REGISTRY_URL, MESHQ_MANAGEMENT_URL and MESHQ_MESH name the mesh. MESHQ_CONTROL_SECRET makes
    the tokens of containers that register; give two secrets, separated by a comma, while you replace one. If the API
    listens on more than loopback, calls and changes need MESHQ_API_TOKEN, sent in Meshq-Token. To look, MESHQ_API_READ_TOKEN is
    enough, and without that one anybody may. SIGTERM ends the API.
    """
    if context.invoked_subcommand is not None:
        server_options = {"--port": port != PORT, "--listen": listen != "127.0.0.1", "--allow-host": bool(allow_host)}
        reject_ignored(f"on `meshq control {context.invoked_subcommand}`", server_options)
        return
    import uvloop

    from meshq.control.app import load_settings, run

    with exit_on_invalid_settings():
        uvloop.run(run(load_settings(os.environ), listen, port, allow_host or []))


@app.command()
def token(
    service: Annotated[
        str, typer.Argument(metavar="SERVICE", help="orders", callback=make_validator(validate_service_name))
    ],
    folder: Annotated[
        Path | None,
        typer.Option(
            "--control",
            metavar="FOLDER",
            help="The folder of a running dev mesh. Default: this folder or the nearest one above.",
        ),
    ] = None,
) -> None:
    """Print the token with which instances of SERVICE register at the control API.

    It is computed from MESHQ_CONTROL_SECRET and MESHQ_MESH, or from the secret of the running dev mesh.
    """
    raw_secrets = os.environ.get("MESHQ_CONTROL_SECRET")
    if raw_secrets and folder is None:
        try:
            tokens = RegistrationTokens(os.environ.get("MESHQ_MESH") or "default", parse_secrets(raw_secrets))
        except ValueError as error:
            exit_with_error(EXIT_INVALID_SETTINGS, f"MESHQ_CONTROL_SECRET: {error}")
    else:
        tokens = _load_dev_mesh_tokens(folder or Path.cwd())
    typer.echo(tokens.issue(service))


def _load_dev_mesh_tokens(folder: Path) -> RegistrationTokens:
    from meshq.dev import state

    dev_mesh = state.find_dev_mesh(folder.resolve())
    if dev_mesh.run_info is None or dev_mesh.folder is None:
        exit_with_error(
            EXIT_UNREACHABLE,
            f"no dev mesh runs in {folder} or above, and MESHQ_CONTROL_SECRET is not set: "
            "set it to the control API's secret",
        )
    secret = state.read_secret(dev_mesh.folder)
    if not secret:
        exit_with_error(
            EXIT_UNREACHABLE, f"the dev mesh's secret cannot be read from {dev_mesh.folder / state.SECRET_FILE}"
        )
    return RegistrationTokens(dev_mesh.run_info.mesh, [secret])

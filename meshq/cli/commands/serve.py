"""The commands that run a program until it is stopped: `meshq dev`, `meshq signals`, `meshq gateway` and
`meshq sidecar`. control.py has `meshq control`."""

import os
import resource
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshq import __version__
from meshq.cli.exit_codes import BAD_SETTINGS, FAILED, leave, leaving_on_bad_settings
from meshq.cli.options import duration_option, listen_option, port_option
from meshq.control import PORT
from meshq.core.scaling.deployment import ClusterFault
from meshq.core.units import parse_duration_ms
from meshq.extras import needing
from meshq.gateway import SERVICE
from meshq.scaling import GRPC_PORT, HTTP_PORT, HTTPS_PORT

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import ServiceAccount
    from meshq.dev.plan import Plan


def dev(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file with the apps.")] = Path("mesh.yaml"),
    check: Annotated[bool, typer.Option("--check", help="Check the file, and start nothing.")] = False,
    seconds: Annotated[
        str | None, duration_option("--for", help="Stop after this time, such as 20s.", metavar="DURATION")
    ] = None,
    broker: Annotated[
        str | None,
        typer.Option(
            metavar="URL", help="The broker to use instead of the file's: embedded, or amqp://user:password@host/vhost."
        ),
    ] = None,
    registry: Annotated[
        str | None,
        typer.Option(metavar="URL", help="The registry to use instead of the file's: embedded, or redis://host."),
    ] = None,
    control_port: Annotated[int, port_option("The port of the control API; 0 for a free one.")] = PORT,
    ready_within: Annotated[
        str, duration_option(help="Stop with exit code 1 if an app is not ready after this time.", metavar="DURATION")
    ] = "60s",
) -> None:
    """Run the apps of a mesh.yaml on this machine.

    Each app gets its own sidecar. The output of all apps appears in this terminal.

    Exits with 1 if an app never became ready; with --for also if an app that only calls out failed.
    """
    ends_after = None if seconds is None else parse_duration_ms(seconds) / 1000
    patience = parse_duration_ms(ready_within) / 1000
    plan = _planned(file, broker, registry, control_port)
    if check:
        _show_plan(plan, file)
        return
    import uvloop

    from meshq.dev.runner import Runner

    with leaving_on_bad_settings():
        code = uvloop.run(Runner(plan, file.resolve(), ends_after, patience).run())
    raise typer.Exit(code)


def _planned(file: Path, broker: str | None, registry: str | None, control_port: int) -> "Plan":
    from meshq.dev import checks, meshfile
    from meshq.dev.plan import make_plan
    from meshq.settings import BadSettings

    with leaving_on_bad_settings(str(file)):
        mesh = meshfile.read(file).with_servers(broker, registry)
        plan = make_plan(mesh, file.resolve().parent, os.environ, control_port, checks.free_port)
        missing = checks.missing(plan)
        if missing:
            raise BadSettings(missing)
    return plan


def _show_plan(plan: "Plan", file: Path) -> None:
    from meshq.dev import banner

    for line in banner.table(plan):
        typer.echo(line)
    for warning in plan.warnings:
        typer.echo(f"warning: {warning}", err=True)
    typer.echo(f"{file}: {banner.summary(plan)}, no faults")


def signals(
    grpc_port: Annotated[int, port_option("The port for KEDA; 0 for a free one.")] = GRPC_PORT,
    http_port: Annotated[int, port_option("/metrics, /v1/scale.")] = HTTP_PORT,
    https_port: Annotated[
        int,
        port_option("The port for the External Metrics API. It is open only with a certificate."),
    ] = HTTPS_PORT,
    listen: Annotated[str, listen_option("The address to listen on; 127.0.0.1 for this machine alone.")] = "0.0.0.0",
) -> None:
    """Run the server that says how many replicas are needed.

    It serves KEDA and the External Metrics API, or scales Deployments directly.

    MESHQ_BROKER_URL, MESHQ_REGISTRY_URL and MESHQ_MESH name the mesh. The broker's figures come from
    MESHQ_MANAGEMENT_URL, or from MESHQ_PROMETHEUS_URLS with every node of the broker. MESHQ_SIGNALS_CERT and
    MESHQ_SIGNALS_KEY (and MESHQ_SIGNALS_CLIENT_CA) turn on TLS. If MESHQ_SIGNALS_SERVICE names this server's own
    Service (namespace/name), HTTPS stays off where another server has the cluster's external metrics.
    MESHQ_SIGNALS_DIRECT names Deployments to scale from here: shop/orders-v2=orders.v2. `meshq scale manifest` prints
    the manifests that a cluster needs. Any number of replicas may run; one of them leads. SIGTERM ends the server.
    """
    try:
        from meshq.scaling.app import SignalsPorts, run

        with leaving_on_bad_settings():
            ended_well = run(listen, SignalsPorts(grpc_port, http_port, https_port))
    except ImportError as missing:  # the Kubernetes client is imported only when it is needed
        package = str(missing.name).partition(".")[0]
        leave(BAD_SETTINGS, f"{package} is not installed: pip install 'meshq[signals]'")
    if not ended_well:
        leave(FAILED, "`meshq signals` could not read the state of the mesh any more; its log says why. Start it again")


def gateway(
    config: Annotated[
        Path, typer.Option("--config", "-c", metavar="FILE", help="The file with listeners and routes.")
    ] = Path("gateway.yaml"),
    listen: Annotated[str | None, listen_option("The address to listen on, such as 127.0.0.1. Default: all.")] = None,
    check: Annotated[bool, typer.Option("--check", help="Check the file, and start nothing.")] = False,
) -> None:
    """Run a gateway for requests from outside the mesh.

    A request waits in its service's queue while no instance is there. The file is read again when it changes, and so are
    the certificates that it names; no connection is closed for that. With `kubernetes` in the file, listeners and routes are
    objects of Kubernetes: Gateway, HTTPRoute and Ingress.

    MESHQ_BROKER_URL, MESHQ_REGISTRY_URL and MESHQ_MESH name the mesh. The gateway is an instance of the service `gateway`
    (MESHQ_SERVICE), with health and metrics on MESHQ_ADMIN_PORT. SIGTERM ends it, after the last answers.
    """
    from meshq.gateway import config as file
    from meshq.gateway.access import AccessGuards
    from meshq.gateway.rules import prepare
    from meshq.settings import load, with_instance
    from meshq_sidecar.api.listeners import has_ipv6_loopback
    from meshq_sidecar.runner import run

    with needing("gateway", "meshq gateway"):
        from meshq.gateway.app import Gateway, certificates

    with leaving_on_bad_settings(str(config)):
        sources = file.read(config)
        certificates(sources)
        prepare(sources, AccessGuards(float))
    if check:
        typer.echo(f"{config}: no faults")
        return
    try:
        account = None if sources.config.kubernetes is None else _account()
    except ClusterFault as fault:
        leave(BAD_SETTINGS, f"{config}: kubernetes: {fault}")
    with leaving_on_bad_settings():
        settings = with_instance(load(os.environ, service=SERVICE, service_version=__version__))
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each waiting client holds a connection
    everywhere = ("0.0.0.0", "::") if has_ipv6_loopback() else ("0.0.0.0",)
    make = partial(Gateway, sources, (listen,) if listen else everywhere, account=account)
    sys.exit(run(settings, make, "meshq gateway"))


def _account() -> "ServiceAccount":
    """Raises ClusterFault."""
    try:
        from meshq.adapters.kubernetes import in_cluster
    except ImportError as missing:
        raise ClusterFault(f"this needs {missing.name}: pip install 'meshq[gateway]'") from missing
    return in_cluster(os.environ)


def sidecar() -> None:
    """Run one sidecar, as MESHQ_* says.

    Settings are in MESHQ_* and in the file that MESHQ_CONFIG names; SIGTERM drains it.
    """
    from meshq_sidecar.__main__ import main

    main([])

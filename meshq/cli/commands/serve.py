"""The long-running commands: `meshq dev`, `meshq signals`, `meshq controller`, `meshq gateway` and `meshq sidecar`."""

import os
import sys
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshq import __version__
from meshq.cli.exit_codes import (
    EXIT_FAILURE,
    EXIT_INVALID_SETTINGS,
    EXIT_UNREACHABLE,
    exit_on_invalid_settings,
    exit_with_error,
)
from meshq.cli.options import duration_option, listen_option, port_option, reject_ineffective_options
from meshq.control import PORT
from meshq.core.names import GATEWAY_NAME
from meshq.core.parsing.units import parse_duration_ms
from meshq.kube.api.errors import KubernetesApiError
from meshq.kube.controller import HEALTH_PORT
from meshq.runtime.extras import describe_missing_package, require_cli_extra
from meshq.runtime.startup import pause_gc, skip_unused_client_modules
from meshq.scaling import GRPC_PORT, HTTP_PORT, HTTPS_PORT

if TYPE_CHECKING:
    from meshq.dev.plan import Plan
    from meshq.gateway.config.model import LoadedConfig
    from meshq.kube.api.client import ServiceAccount

READY_WITHIN = "60s"
RESTART_TIMEOUT_SECONDS = 3600.0
"""A generous limit: the dev mesh applies its own timeouts to each step of a restart."""


def dev(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="Mesh file that lists the apps.")] = Path("mesh.yaml"),
    check: Annotated[bool, typer.Option("--check", help="Validate the file without starting anything.")] = False,
    reload: Annotated[bool, typer.Option("--reload", help="Restart an app when its source files change.")] = False,
    restart: Annotated[
        str | None,
        typer.Option(metavar="APP", help="Restart an app of the running dev mesh: orders or orders@2."),
    ] = None,
    duration: Annotated[str | None, duration_option("--for", help="Stop after this time, such as 20s.")] = None,
    broker: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Override the file's broker: embedded, or amqp://user:password@host/vhost."),
    ] = None,
    registry: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Override the file's registry: embedded, or redis://host."),
    ] = None,
    control_port: Annotated[int, port_option("Port of the control API. 0 picks a free port.")] = PORT,
    ready_within: Annotated[
        str, duration_option(help="Exit with 1 if an app is not ready within this time.")
    ] = READY_WITHIN,
) -> None:
    """Run the apps of a mesh.yaml locally.

    Each app gets its own sidecar. The output of all apps is shown in this terminal.

    To restart one app, run `meshq dev --restart APP` in a second terminal. With --restart and --reload, an app first
    finishes its in-flight messages, and new ones wait in its queue. With --reload, an app that fails to start does not
    stop the mesh, so that you can fix it.

    Exits with 1 if an app never became ready or, with --for, if a client-only app failed.
    """
    if restart is not None:
        options = {
            "--check": check,
            "--reload": reload,
            "--for": duration,
            "--broker": broker,
            "--registry": registry,
            "--control-port": control_port != PORT,
            "--ready-within": ready_within != READY_WITHIN,
        }
        reject_ineffective_options("with --restart", options)
        _restart_app(restart, file)
        return
    run_seconds = None if duration is None else parse_duration_ms(duration) / 1000
    ready_timeout = parse_duration_ms(ready_within) / 1000
    if check:
        _print_plan(_load_plan(file, broker, registry, control_port), file)
        return
    with pause_gc():
        plan = _load_plan(file, broker, registry, control_port)
        with skip_unused_client_modules():
            import uvloop

            from meshq.dev.runner import Runner

    with exit_on_invalid_settings():
        exit_code = uvloop.run(Runner(plan, file.resolve(), run_seconds, ready_timeout, reload).run())
    raise typer.Exit(exit_code)


def _restart_app(name: str, file: Path) -> None:
    from meshq.cli.clients.connect import build_request, open_client, quote_segment, request_json
    from meshq.dev.state import find_dev_mesh

    directory = file.resolve().parent
    if find_dev_mesh(directory).run_info is None:
        exit_with_error(
            EXIT_UNREACHABLE,
            f"no dev mesh is running in {directory} or its parents: start one with `meshq dev`, or name its mesh.yaml",
        )
    with open_client(str(directory)) as client:
        request = build_request("POST", f"/v1/apps/{quote_segment(name)}/restart")
        replicas = request_json(client, request, RESTART_TIMEOUT_SECONDS)
    if not replicas:
        typer.echo(f"{name} has no running replica to restart; the next one will start with the current code")
    errors = []
    for replica in replicas:
        if replica["error"]:
            errors.append(f"{replica['name']} is not ready: {replica['error']}; see the output of `meshq dev`")
        else:
            typer.echo(f"{replica['name']} restarted")
    if errors:
        exit_with_error(EXIT_FAILURE, *errors)


def _load_plan(file: Path, broker: str | None, registry: str | None, control_port: int) -> Plan:
    from meshq.dev import checks, meshfile
    from meshq.dev.plan import add_python_to_path, make_plan
    from meshq.settings import InvalidSettingsError

    with exit_on_invalid_settings(str(file)):
        mesh_config = meshfile.read_mesh_file(file).with_servers(broker, registry)
        environment = add_python_to_path(os.environ, Path(sys.executable))
        gateway_config = _load_gateway_config(file.parent / mesh_config.gateway) if mesh_config.gateway else None
        plan = make_plan(
            mesh_file=mesh_config,
            config_dir=file.resolve().parent,
            environment=environment,
            control_port=control_port,
            find_free_port=checks.find_free_port,
            gateway_config=gateway_config,
        )
        errors = checks.check_directories_and_commands(plan)
        if errors:
            raise InvalidSettingsError(errors)
    return plan


def _print_plan(plan: Plan, file: Path) -> None:
    from meshq.dev import banner

    for line in (*banner.format_table(plan), *banner.format_gateway(plan)):
        typer.echo(line)
    for warning in plan.warnings:
        typer.echo(f"warning: {warning}", err=True)
    typer.echo(f"{file}: {banner.format_summary(plan)}, no errors")


def signals(
    grpc_port: Annotated[int, port_option("Port of the KEDA external scaler. 0 picks a free port.")] = GRPC_PORT,
    http_port: Annotated[int, port_option("Port for /metrics and /v1/scale.")] = HTTP_PORT,
    https_port: Annotated[
        int,
        port_option("Port of the External Metrics API. Opened only if a certificate is configured."),
    ] = HTTPS_PORT,
    listen: Annotated[
        str, listen_option("Address to listen on. :: accepts IPv4 and IPv6. Use 127.0.0.1 for local access only.")
    ] = "::",
) -> None:
    """Run the autoscaling service.

    It computes the desired replica count of each version, and serves it to KEDA and through the External Metrics API,
    or scales Deployments directly. `meshq scale manifest` prints the manifests that a cluster needs. Any number of
    replicas may run; one of them is the leader. The server stops on SIGTERM.

    MESHQ_BROKER_URL, MESHQ_REGISTRY_URL and MESHQ_MESH select the mesh. Queue statistics are read from
    MESHQ_MANAGEMENT_URL, or from MESHQ_PROMETHEUS_URLS, which must list every broker node.

    If MESHQ_API_READ_TOKEN is set, HTTP requests need it in the Meshq-Token header, except for probes and /metrics.

    MESHQ_SIGNALS_CERT and MESHQ_SIGNALS_KEY (and optionally MESHQ_SIGNALS_CLIENT_CA) enable TLS. If
    MESHQ_SIGNALS_SERVICE is set to this server's own Service (namespace/name), it manages the certificate of the
    External Metrics API itself.

    With MESHQ_SIGNALS_MESH_SERVICES=1, it directly scales the workloads of every MeshService that has a `scale`
    block. MESHQ_SIGNALS_DIRECT lists other Deployments to scale directly, such as shop/orders-v2=orders@2.
    """
    try:
        from meshq.scaling.app import SignalsPorts, run

        with exit_on_invalid_settings():
            clean_exit = run(listen, SignalsPorts(grpc_port, http_port, https_port))
    except ImportError as error:  # the Kubernetes client is imported only when it is needed
        exit_with_error(EXIT_INVALID_SETTINGS, describe_missing_package(error))
    if not clean_exit:
        exit_with_error(
            EXIT_FAILURE,
            "`meshq signals` can no longer read the state of the mesh: see its log for the cause, and restart it",
        )


class DefaultAccess(StrEnum):
    """The values of `meshq controller --default-access`."""

    ALLOW = "allow"
    DENY = "deny"


def controller(
    default_access: Annotated[
        DefaultAccess,
        typer.Option(help="Whether a service may call, publish and subscribe if no MeshService defines its access."),
    ] = DefaultAccess.ALLOW,
    gateway: Annotated[
        bool, typer.Option("--gateway", help="Provision the service `gateway` in the controller's namespace.")
    ] = False,
    port: Annotated[int, port_option("Port for /livez, /readyz and /metrics.")] = HEALTH_PORT,
    listen: Annotated[str, listen_option("Address to listen on. :: accepts IPv4 and IPv6.")] = "::",
) -> None:
    """Run the Kubernetes controller.

    It provisions each service's RabbitMQ user, Redis user and Secret, and applies MeshService resources. It must run in
    a pod; `meshq install` deploys it. Any number of replicas may run; one of them is the leader. It stops on SIGTERM.

    MESHQ_BROKER_URL, MESHQ_MANAGEMENT_URL, MESHQ_REGISTRY_URL and MESHQ_MESH select the mesh. Provisioning requires
    administrator credentials in these URLs, and MESHQ_CONTROL_SECRET, from which passwords are derived.
    """
    import uvloop

    with require_cli_extra("meshq controller"):
        from meshq.kube.api.client import SERVICE_ACCOUNT_DIR, load_service_account
        from meshq.kube.controller.app import run
        from meshq.kube.controller.provisioner import ControllerOptions

    try:
        account = load_service_account(os.environ)
        namespace = (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip()
    except (KubernetesApiError, OSError) as error:
        exit_with_error(EXIT_INVALID_SETTINGS, str(error))
    options = ControllerOptions(namespace, default_access is DefaultAccess.ALLOW, gateway)
    with exit_on_invalid_settings():
        uvloop.run(run(account, options, listen, port))


def gateway(
    config: Annotated[
        Path, typer.Option("--config", "-c", metavar="FILE", help="Configuration file with listeners and routes.")
    ] = Path("gateway.yaml"),
    listen: Annotated[str, listen_option("Address to listen on. :: accepts IPv4 and IPv6.")] = "::",
    check: Annotated[bool, typer.Option("--check", help="Validate the file without starting anything.")] = False,
) -> None:
    """Run the ingress gateway.

    Routes HTTP requests from outside the mesh to services. If a service has no ready instance, requests wait in its
    queue. The configuration file and its certificates are reloaded when they change, without closing connections. If
    the file has a `kubernetes` section, listeners and routes come from Gateway, HTTPRoute and Ingress resources.

    MESHQ_BROKER_URL, MESHQ_REGISTRY_URL and MESHQ_MESH select the mesh. The gateway registers as an instance of the
    service `gateway` (MESHQ_SERVICE), and serves health checks and metrics on MESHQ_ADMIN_PORT. On SIGTERM, it finishes
    in-flight requests and exits.
    """
    from meshq.http.sockets import list_bind_addresses
    from meshq.settings import load_settings, with_instance_defaults
    from meshq_sidecar.runner import run

    with require_cli_extra("meshq gateway"):
        from meshq.gateway.app import Gateway

    loaded_config = _load_gateway_config(config)
    if check:
        typer.echo(f"{config}: no errors")
        return
    try:
        service_account = None if loaded_config.config.kubernetes is None else _load_service_account()
    except KubernetesApiError as error:
        exit_with_error(EXIT_INVALID_SETTINGS, f"{config}: kubernetes: {error}")
    with exit_on_invalid_settings():
        settings = with_instance_defaults(load_settings(os.environ, service=GATEWAY_NAME, service_version=__version__))
    create_gateway = partial(Gateway, loaded_config, list_bind_addresses(listen), account=service_account)
    sys.exit(run(settings, create_gateway, "meshq gateway"))


def _load_gateway_config(file: Path) -> LoadedConfig:
    """Read and validate a gateway configuration and the files that it names. Exit with code 64 if one is invalid."""
    with require_cli_extra("meshq gateway"):
        from meshq.gateway.app import load_valid_config

    with exit_on_invalid_settings(str(file)):
        return load_valid_config(file)


def _load_service_account() -> ServiceAccount:
    """Load the pod's Kubernetes service account. Raise `KubernetesApiError` if that fails."""
    try:
        from meshq.kube.api.client import load_service_account
    except ImportError as error:
        raise KubernetesApiError(describe_missing_package(error)) from error
    return load_service_account(os.environ)


def sidecar() -> None:
    """Run a single sidecar.

    It is configured by the MESHQ_* environment variables, and by the file named in MESHQ_CONFIG. On SIGTERM, it drains
    and exits.
    """
    from meshq_sidecar.__main__ import main

    main(arguments=[])

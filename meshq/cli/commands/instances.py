"""`meshq pause`, `meshq resume` and `meshq drain`: operator commands for instances, versions and services.

The control API returns one of two status shapes. An instance has its `id`, its `state` and possibly a `pause`. A
service or version has its `address` (such as `orders@2`), its `pauses` and its `instances`. A pause has an `address`
only if it covers a service or version, and its `by` is `operator`, or `self` if the app requested it.
"""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.clients import mesh as client
from meshq.cli.clients.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error
from meshq.cli.formatting import tables
from meshq.cli.formatting.output import ControlOption, FormatOption, OutputFormat, write_summary
from meshq.cli.options import (
    NamespaceOption,
    check_positive_duration,
    duration_option,
    make_validator,
    reject_ineffective_options,
)
from meshq.cli.targets import (
    Target,
    fetch_majors,
    find_namespace,
    parse_target,
    resolve_target,
)
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.names import format_service, format_topic, parse_major_or_release, split_namespace
from meshq.core.parsing.units import parse_duration_ms, pluralize
from meshq.runtime.clock import SystemClock

if TYPE_CHECKING:
    from meshq.interfaces import Clock

MIN_POLL_TIMEOUT_SECONDS = 1.0
"""Minimum timeout for a status request of `drain --wait`, so that a request just before the deadline can succeed."""
DRAIN_POLL_INTERVAL_SECONDS = 0.5
DEFAULT_DRAIN_TIMEOUT = "60s"


def _validate_instance_id(text: str) -> None:
    if not text or not text.isprintable():
        raise ValueError("expected an instance ID, as shown by `meshq instances`")


InstanceIdArgument = Annotated[
    str,
    typer.Argument(
        metavar="INSTANCE",
        help="Instance ID, as shown by `meshq instances`.",
        callback=make_validator(_validate_instance_id),
    ),
]
InstancesArgument = Annotated[
    str,
    typer.Argument(
        metavar="INSTANCE|SERVICE",
        help="Instance ID, as shown by `meshq instances`, or a service or version: orders, orders@2 or orders@2.4.3.",
        callback=make_validator(_validate_instance_id),
    ),
]
ServiceOption = Annotated[
    Target | None,
    typer.Option(
        "--service", metavar="SERVICE", help="The instance's service, if the ID is not unique.", parser=parse_target
    ),
]


def pause(
    name: InstancesArgument,
    duration: Annotated[
        str | None,
        duration_option(
            "--for", help="How long to pause, such as 5m. Default: until `meshq resume`.", check=check_positive_duration
        ),
    ] = None,
    reason: Annotated[str | None, typer.Option(metavar="TEXT", help="Reason to show to other operators.")] = None,
    service: ServiceOption = None,
    output: FormatOption = OutputFormat.TABLE,
    namespace: NamespaceOption = None,
    control: ControlOption = None,
) -> None:
    """Pause an instance, a version or a service.

    A paused instance stays registered and finishes its in-flight messages, but receives no new ones. The pause ends
    after the --for duration or with `meshq resume`; the app itself cannot end it.

    The pause of a version or a service also applies to instances that start later. The autoscaler keeps the replica
    count while it lasts, unless another release of the major version is running. An instance receives messages only
    while neither it, its version nor its service is paused.
    """
    fields = {"reason": reason, "for": duration}
    body = {name: value for name, value in fields.items() if value is not None}
    with open_client(control) as mesh_client:
        status = _send_pause_command(mesh_client, name, "pause", body=body, service=service, namespace=namespace)
    write_summary(status, _format_pause_result(status), output)


def resume(
    name: InstancesArgument,
    service: ServiceOption = None,
    output: FormatOption = OutputFormat.TABLE,
    namespace: NamespaceOption = None,
    control: ControlOption = None,
) -> None:
    """Resume a paused instance, version or service.

    Ends the pause that `meshq pause` set with the same name, and lists any other pauses that still apply: those of the
    service, of a version or of an instance, including a pause that the app requested itself.
    """
    with open_client(control) as mesh_client:
        status = _send_pause_command(mesh_client, name, "resume", body={}, service=service, namespace=namespace)
    write_summary(status, _format_resume_result(status), output)


def drain(
    instance: InstanceIdArgument,
    service: ServiceOption = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Wait until the instance has no messages in flight or has exited. Exits with 1 after --timeout.",
        ),
    ] = False,
    timeout: Annotated[
        str | None, duration_option(help="Time limit for --wait. Default: 60s.", check=check_positive_duration)
    ] = None,
    output: FormatOption = OutputFormat.TABLE,
    namespace: NamespaceOption = None,
    control: ControlOption = None,
) -> None:
    """Drain an instance before it is stopped.

    The instance finishes its in-flight messages, and receives no new ones until its process is restarted.
    """
    if not wait:
        reject_ineffective_options("without --wait", {"--timeout": timeout})
    with open_client(control) as mesh_client:
        service_name = _find_service(mesh_client, instance, service, namespace)
        status = _send_command(mesh_client, instance, "drain", service_name, body={})
        outcome = "will drain"
        if wait:
            timeout_seconds = parse_duration_ms(timeout or DEFAULT_DRAIN_TIMEOUT) / 1000
            outcome = _wait_for_drain(mesh_client, status, timeout_seconds, SystemClock())
    write_summary(status, f"{_format_instance_name(status)} {outcome}", output)


def _send_pause_command(
    mesh_client: client.MeshClient,
    name: str,
    command: str,
    *,
    body: dict[str, str],
    service: Target | None,
    namespace: str | None,
) -> Any:
    """Send a command to the instance with the ID `name`, or else to that service or version, and return its status."""
    instance_ids = [] if service else [row["id"] for row in _fetch_instances(mesh_client, namespace)]
    if service or name in instance_ids:
        return _send_command(mesh_client, name, command, _find_service(mesh_client, name, service, namespace), body)

    services = fetch_majors(mesh_client)
    known_names = set()
    for service_id in services:
        bare_name, _ = split_namespace(service_id)
        known_names |= {bare_name, format_service(service_id)}
    service_name, at_sign, selector = format_topic(name).partition("@")
    if service_name not in known_names:
        scope = f" in the namespace {namespace}" if namespace else ""
        suggestion = suggest_name(name, [*known_names, *instance_ids])
        exit_with_error(EXIT_FAILURE, f"there is no instance or service {name!r}{scope}{suggestion}")
    if at_sign:
        validate_selector = make_validator(parse_major_or_release)
        validate_selector(selector)
    target = find_namespace(parse_target(service_name).within(namespace), services)
    request = build_request("POST", f"/v1/services/{target}{at_sign}{selector}/{command}", body)
    return request_json(mesh_client, request)


def _fetch_instances(mesh_client: client.MeshClient, namespace: str | None) -> list[dict[str, Any]]:
    rows = request_json(mesh_client, build_request("GET", "/v1/instances"))
    all_services = Target(service="", namespace=namespace)
    return [row for row in rows if all_services.matches(row)]


def _find_service(
    mesh_client: client.MeshClient, instance: str, service: Target | None, namespace: str | None
) -> str | None:
    """Return the instance's service as --service and -n specify it, or None if neither is given."""
    if service is not None:
        return resolve_target(mesh_client, service.within(namespace)).name
    if namespace is None:
        return None
    rows = _fetch_instances(mesh_client, namespace)
    services = [tables.format_service_field(row) for row in rows if row["id"] == instance]
    if not services:
        suggestion = suggest_name(instance, (row["id"] for row in rows))
        raise client.ApiError(f"there is no instance {instance!r} in the namespace {namespace}{suggestion}")
    if len(services) > 1:
        raise typer.BadParameter(f"several services have an instance {instance}: add --service {' or '.join(services)}")
    return services[0]


def _send_command(
    mesh_client: client.MeshClient, instance: str, command: str, service: str | None, body: dict[str, str]
) -> Any:
    """Send an operator command, and return the instance's resulting status."""
    request = build_request("POST", f"/v1/instances/{quote_segment(instance)}/{command}", body, service=service)
    return request_json(mesh_client, request)


def _format_instance_name(status: dict[str, Any]) -> str:
    return f"{tables.format_service_field(status)}/{status['id']}"


def _is_instance_status(status: dict[str, Any]) -> bool:
    """Return whether a command's result describes one instance, rather than a service or a version."""
    return "pauses" not in status


def _format_pause_result(status: dict[str, Any]) -> str:
    if not _is_instance_status(status):
        count = pluralize(len(status["instances"]), "running instance")
        lines = [f"{pause['address']} is paused {tables.format_pause_duration(pause)}" for pause in status["pauses"]]
        return "\n".join([*lines, f"this applies to {count}, and to instances that start later"])
    active_pause = status.get("pause")
    if active_pause is None:
        return f"{_format_instance_name(status)} is {status['state']}; the pause request was sent anyway"
    scope = f" with all of {active_pause['address']}" if "address" in active_pause else ""
    return f"{_format_instance_name(status)} is paused{scope} {tables.format_pause_duration(active_pause)}"


def _format_resume_result(status: dict[str, Any]) -> str:
    if _is_instance_status(status):
        if "pause" in status:
            return _format_remaining_pause(_format_instance_name(status), status["pause"], status["id"])
        return f"{_format_instance_name(status)} is no longer paused by an operator; its state is {status['state']}"
    lines = [_format_remaining_pause(pause["address"], pause, pause["address"]) for pause in status["pauses"]]
    for instance in status["instances"]:
        pause = instance.get("pause")
        if pause and pause not in status["pauses"]:
            lines.append(_format_remaining_pause(_format_instance_name(instance), pause, instance["id"]))
    outcome = "has no pause of its own now, but:" if lines else "is no longer paused"
    return "\n".join([f"{status['address']} {outcome}", *lines])


def _format_remaining_pause(subject: str, pause: dict[str, Any], name: str) -> str:
    """Describe a pause that still applies to `subject`. `name` is the argument that names `subject` in a command."""
    duration = tables.format_pause_duration(pause)
    paused_name = pause.get("address", name)
    if pause["by"] == "self":
        return f"{subject} is still paused by its app, {duration}"
    scope = "" if paused_name == name else f" with all of {paused_name}"
    return f"{subject} is still paused{scope} {duration}: run `meshq resume {paused_name}`"


def _wait_for_drain(
    mesh_client: client.MeshClient, initial_status: dict[str, Any], timeout: float, clock: Clock
) -> str:
    """Wait until a new heartbeat shows that the instance is draining and has no messages in flight.

    Also returns if the instance is down or no longer registered. The result describes which of these happened. Exits
    with code 1 after `timeout` seconds.
    """
    deadline = clock.monotonic() + timeout
    remaining_seconds = timeout
    path = f"/v1/instances/{quote_segment(initial_status['id'])}"
    request = build_request("GET", path, service=tables.format_service_field(initial_status))
    while True:
        request_timeout = max(MIN_POLL_TIMEOUT_SECONDS, min(remaining_seconds, client.REQUEST_TIMEOUT_SECONDS))
        try:
            status = request_json(mesh_client, request, request_timeout)
        except client.ApiError as error:
            if error.status == 404:
                return "is no longer registered"
            raise
        has_new_heartbeat = status["lastSeen"] != initial_status["lastSeen"]
        if status["state"] == "down":
            return "is down; whether it finished its messages is unknown"
        if has_new_heartbeat and status["state"] == "draining" and not status["inFlight"]:
            return "is drained"
        mesh_client.sleep(max(0.0, min(DRAIN_POLL_INTERVAL_SECONDS, deadline - clock.monotonic())))
        remaining_seconds = deadline - clock.monotonic()
        if remaining_seconds <= 0:
            exit_with_error(
                EXIT_FAILURE,
                f"{_format_instance_name(initial_status)} is not drained after {timeout:g} s: "
                f"{status['state']}, {status['inFlight']} in flight",
            )

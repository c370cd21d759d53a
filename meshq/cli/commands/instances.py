"""`meshq pause`, `meshq resume` and `meshq drain`: operator commands that control instances."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.adapters.clock import SystemClock
from meshq.cli import client, tables
from meshq.cli.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error
from meshq.cli.options import check_positive_duration, duration_option, make_validator, reject_ineffective_options
from meshq.cli.output import REFRESH_INTERVAL_SECONDS, ControlOption, FormatOption, OutputFormat, write_summary
from meshq.cli.targets import Target, describe_unknown, fetch_majors, normalize_address, parse_target
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.units import parse_duration_ms

if TYPE_CHECKING:
    from meshq.interfaces import Clock

MIN_POLL_TIMEOUT_SECONDS = 1.0
"""Minimum timeout for a status request of `drain --wait`, so that a request just before the deadline can succeed."""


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
        help="Instance ID, as shown by `meshq instances`, or a service or major version: orders, orders@2 or orders.v2.",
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
    control: ControlOption = None,
) -> None:
    """Pause an instance, a version or a service.

    A paused instance stays registered and finishes its in-flight messages, but receives no new ones. The pause ends
    after the --for duration or with `meshq resume`; the app itself cannot end it.

    For a version or a service, each of its current instances is paused. Instances that start later are not.
    """
    body = {key: value for key, value in (("reason", reason), ("for", duration)) if value is not None}
    _run_on_instances(control, name, service, "pause", body, _format_pause_result, output)


def resume(
    name: InstancesArgument,
    service: ServiceOption = None,
    output: FormatOption = OutputFormat.TABLE,
    control: ControlOption = None,
) -> None:
    """Resume a paused instance, version or service.

    Ends a pause that was set with `meshq pause`. A pause that the app requested itself remains in effect.
    """
    _run_on_instances(control, name, service, "resume", {}, _format_resume_result, output)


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
    control: ControlOption = None,
) -> None:
    """Drain an instance before it is stopped.

    The instance finishes its in-flight messages, and receives no new ones until its process is restarted.
    """
    if not wait:
        reject_ineffective_options("without --wait", {"--timeout": timeout})
    with open_client(control) as mesh_client:
        status = _send_command(mesh_client, instance, "drain", service.service if service else None, {})
        outcome = "will drain"
        if wait:
            outcome = _wait_for_drain(mesh_client, status, parse_duration_ms(timeout or "60s") / 1000, SystemClock())
    write_summary(status, f"{_format_instance_name(status)} {outcome}", output)


def _run_on_instances(
    control: str | None,
    name: str,
    service: Target | None,
    command: str,
    body: dict[str, str],
    format_result: Callable[[dict[str, Any]], str],
    output: OutputFormat,
) -> None:
    """Send a command to the instance with the ID `name`, or else to each instance of that service or version."""
    with open_client(control) as mesh_client:
        instances = [] if service else request_json(mesh_client, build_request("GET", "/v1/instances"))
        if service or any(row["id"] == name for row in instances):
            status = _send_command(mesh_client, name, command, service.service if service else None, body)
            write_summary(status, format_result(status), output)
            return
        statuses = [
            _send_command(mesh_client, row["id"], command, row["service"], body)
            for row in _select_instances(mesh_client, name, instances)
        ]
    write_summary(statuses, "\n".join(map(format_result, statuses)), output)


def _select_instances(
    mesh_client: client.MeshClient, name: str, instances: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return the instances of a service or version, except those that are down. Exit with code 1 if there are none."""
    majors_by_service = fetch_majors(mesh_client)
    if normalize_address(name).partition("@")[0] not in majors_by_service:
        suggestion = suggest_name(name, [*majors_by_service, *(row["id"] for row in instances)])
        exit_with_error(EXIT_FAILURE, f"there is no instance or service {name!r}{suggestion}")
    target = parse_target(name)
    rows = [row for row in instances if target.matches(row) and row["state"] != "down"]
    if not rows:
        exit_with_error(
            EXIT_FAILURE, describe_unknown(target, majors_by_service) or f"{target} has no running instances"
        )
    return rows


def _send_command(
    mesh_client: client.MeshClient, instance: str, command: str, service: str | None, body: dict[str, str]
) -> Any:
    """Send an operator command, and return the instance's resulting status."""
    return request_json(
        mesh_client, build_request("POST", f"/v1/instances/{quote_segment(instance)}/{command}", body, service=service)
    )


def _format_instance_name(status: dict[str, Any]) -> str:
    return f"{status['service']}/{status['id']}"


def _format_pause_result(status: dict[str, Any]) -> str:
    active_pause = status.get("pause")
    if active_pause is None:
        return f"{_format_instance_name(status)} is {status['state']}; the pause request was sent anyway"
    return f"{_format_instance_name(status)} is paused {tables.format_pause_duration(active_pause)}"


def _format_resume_result(status: dict[str, Any]) -> str:
    active_pause = status.get("pause")
    if active_pause is None:
        return f"{_format_instance_name(status)} is no longer paused by an operator; its state is {status['state']}"
    return f"{_format_instance_name(status)} is still paused by its app, {tables.format_pause_duration(active_pause)}"


def _wait_for_drain(
    mesh_client: client.MeshClient, initial_status: dict[str, Any], timeout: float, clock: "Clock"
) -> str:
    """Wait until a new heartbeat shows that the instance is draining and has no messages in flight.

    Also returns if the instance is down or no longer registered. The result describes which of these happened. Exits
    with code 1 after `timeout` seconds.
    """
    deadline = clock.monotonic() + timeout
    remaining_seconds = timeout
    path = f"/v1/instances/{quote_segment(initial_status['id'])}"
    while True:
        try:
            status = request_json(
                mesh_client,
                build_request("GET", path, service=initial_status["service"]),
                max(MIN_POLL_TIMEOUT_SECONDS, min(remaining_seconds, client.REQUEST_TIMEOUT_SECONDS)),
            )
        except client.ApiError as error:
            if error.status == 404:
                return "is no longer registered"
            raise
        has_new_heartbeat = status["lastSeen"] != initial_status["lastSeen"]
        if status["state"] == "down":
            return "is down; whether it finished its messages is unknown"
        if has_new_heartbeat and status["state"] == "draining" and not status["inFlight"]:
            return "is drained"
        mesh_client.sleep(max(0.0, min(REFRESH_INTERVAL_SECONDS / 4, deadline - clock.monotonic())))
        remaining_seconds = deadline - clock.monotonic()
        if remaining_seconds <= 0:
            exit_with_error(
                EXIT_FAILURE,
                f"{_format_instance_name(initial_status)} is not drained after {timeout:g} s: "
                f"{status['state']}, {status['inFlight']} in flight",
            )

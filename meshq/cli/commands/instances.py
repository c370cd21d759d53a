"""`meshq pause`, `meshq resume` and `meshq drain`: an operator's commands to an instance."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.adapters.clock import SystemClock
from meshq.cli import client, tables
from meshq.cli.connect import build_request, open_client, quote_segment, request_json
from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error
from meshq.cli.options import check_positive_duration, duration_option, make_validator, reject_ignored
from meshq.cli.output import REFRESH_INTERVAL_SECONDS, ControlUrl, Format, FormatOption, write_summary
from meshq.core.units import parse_duration_ms

if TYPE_CHECKING:
    from meshq.interfaces import Clock

MIN_POLL_TIMEOUT_SECONDS = 1.0
"""The shortest timeout, in seconds, for the last request of --wait. Without its answer the instance's state is
unknown."""


def _check_id(text: str) -> None:
    if not text or not text.isprintable():
        raise ValueError("give the id of an instance, as `meshq instances` shows it")


InstanceId = Annotated[
    str,
    typer.Argument(
        metavar="INSTANCE", help="The instance's id, as `meshq instances` shows it.", callback=make_validator(_check_id)
    ),
]
ServiceOption = Annotated[
    str | None, typer.Option(metavar="SERVICE", help="The instance's service, if several services have that id.")
]


def pause(
    instance: InstanceId,
    duration: Annotated[
        str | None,
        duration_option(
            "--for", help="How long: 5m, 1h. Default: until `meshq resume`.", check=check_positive_duration
        ),
    ] = None,
    reason: Annotated[str | None, typer.Option(metavar="R", help="The reason, which other operators see.")] = None,
    service: ServiceOption = None,
    output: FormatOption = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Stop giving messages to an instance for a while.

    The instance stays registered and finishes the messages that it has. Its app cannot end the pause: --for or `meshq
    resume` does.
    """
    body = {name: value for name, value in (("reason", reason), ("for", duration)) if value is not None}
    with open_client(control) as mesh_client:
        status = _send_command(mesh_client, instance, "pause", service, body)
    write_summary(status, _format_paused(status), output)


def resume(
    instance: InstanceId, service: ServiceOption = None, output: FormatOption = Format.TABLE, control: ControlUrl = None
) -> None:
    """End an operator's pause. The instance's own pause stays."""
    with open_client(control) as mesh_client:
        status = _send_command(mesh_client, instance, "resume", service, {})
    write_summary(status, _format_resumed(status), output)


def drain(
    instance: InstanceId,
    service: ServiceOption = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Wait until the instance has nothing in flight or is gone. Exits with 1 if that takes longer than --timeout.",
        ),
    ] = False,
    timeout: Annotated[
        str | None, duration_option(help="The longest that --wait waits. Default: 60s.", check=check_positive_duration)
    ] = None,
    output: FormatOption = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Have an instance finish what it has and take nothing new.

    The instance takes nothing more until its process is restarted.
    """
    if not wait:
        reject_ignored("without --wait", {"--timeout": timeout})
    with open_client(control) as mesh_client:
        status = _send_command(mesh_client, instance, "drain", service, {})
        if wait:
            _wait_for_drain(mesh_client, status, parse_duration_ms(timeout or "60s") / 1000, SystemClock())
    write_summary(status, f"{_format_instance_name(status)} is {'drained' if wait else 'told to drain'}", output)


def _send_command(
    mesh_client: client.MeshClient, instance: str, command: str, service: str | None, body: dict[str, str]
) -> Any:
    """Returns the instance's state after the command."""
    return request_json(
        mesh_client, build_request("POST", f"/v1/instances/{quote_segment(instance)}/{command}", body, service=service)
    )


def _format_instance_name(status: dict[str, Any]) -> str:
    return f"{status['service']}/{status['id']}"


def _format_paused(status: dict[str, Any]) -> str:
    active_pause = status.get("pause")
    if active_pause is None:
        return f"{_format_instance_name(status)} is {status['state']}, and was told to pause all the same"
    return f"{_format_instance_name(status)} is paused {tables.format_pause_duration(active_pause)}"


def _format_resumed(status: dict[str, Any]) -> str:
    active_pause = status.get("pause")
    if active_pause is None:
        return f"{_format_instance_name(status)} is no longer paused by an operator; its state is {status['state']}"
    return f"{_format_instance_name(status)} still pauses by itself, {tables.format_pause_duration(active_pause)}"


def _wait_for_drain(
    mesh_client: client.MeshClient, initial_status: dict[str, Any], timeout: float, clock: "Clock"
) -> None:
    """Wait until the instance has renewed its registration, drains, and has nothing in flight. Exits with 1 if that
    takes too long."""
    deadline = clock.monotonic() + timeout
    remaining = timeout
    path = f"/v1/instances/{quote_segment(initial_status['id'])}"
    while remaining > 0:
        try:
            status = request_json(
                mesh_client,
                build_request("GET", path, service=initial_status["service"]),
                max(MIN_POLL_TIMEOUT_SECONDS, min(remaining, client.REQUEST_TIMEOUT_SECONDS)),
            )
        except client.ApiError as error:
            if error.status == 404:
                return
            raise
        has_new_heartbeat = status["lastSeen"] != initial_status["lastSeen"]
        if status["state"] == "down" or (
            has_new_heartbeat and status["state"] == "draining" and not status["inFlight"]
        ):
            return
        mesh_client.sleep(max(0.0, min(REFRESH_INTERVAL_SECONDS / 4, deadline - clock.monotonic())))
        remaining = deadline - clock.monotonic()
    exit_with_error(
        EXIT_FAILURE,
        f"{_format_instance_name(initial_status)} is not drained after {timeout:g} s: {status['state']}, {status['inFlight']} in flight",
    )

"""`meshq pause`, `meshq resume` and `meshq drain`: an operator's commands to an instance."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.adapters.clock import SystemClock
from meshq.cli import client as reach
from meshq.cli import tables
from meshq.cli.connect import ask, reached, request, segment
from meshq.cli.exit_codes import FAILED, leave
from meshq.cli.options import checked, duration_option, reject_ignored, some_time
from meshq.cli.output import AGAIN_AFTER, AsFormat, ControlUrl, Format, tell
from meshq.core.units import parse_duration_ms

if TYPE_CHECKING:
    from meshq.interfaces import Clock

LEAST_ASKING = 1.0
"""The shortest timeout, in seconds, for the last request of --wait. Without its answer the instance's state is
unknown."""


def _check_id(text: str) -> None:
    if not text or not text.isprintable():
        raise ValueError("give the id of an instance, as `meshq instances` shows it")


InstanceId = Annotated[
    str,
    typer.Argument(
        metavar="INSTANCE", help="The instance's id, as `meshq instances` shows it.", callback=checked(_check_id)
    ),
]
OfService = Annotated[
    str | None, typer.Option(metavar="SERVICE", help="The instance's service, if several services have that id.")
]


def pause(
    instance: InstanceId,
    duration: Annotated[
        str | None, duration_option("--for", help="How long: 5m, 1h. Default: until `meshq resume`.", check=some_time)
    ] = None,
    reason: Annotated[str | None, typer.Option(metavar="R", help="The reason, which other operators see.")] = None,
    service: OfService = None,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Stop giving messages to an instance for a while.

    The instance stays registered and finishes the messages that it has. Its app cannot end the pause: --for or `meshq
    resume` does.
    """
    said = {name: value for name, value in (("reason", reason), ("for", duration)) if value is not None}
    with reached(control) as way:
        found = _order(way, instance, "pause", service, said)
    tell(found, _paused(found), output)


def resume(
    instance: InstanceId, service: OfService = None, output: AsFormat = Format.TABLE, control: ControlUrl = None
) -> None:
    """End an operator's pause. The instance's own pause stays."""
    with reached(control) as way:
        found = _order(way, instance, "resume", service, {})
    tell(found, _resumed(found), output)


def drain(
    instance: InstanceId,
    service: OfService = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Wait until the instance has nothing in flight or is gone. Exits with 1 if that takes longer than --timeout.",
        ),
    ] = False,
    timeout: Annotated[
        str | None, duration_option(help="The longest that --wait waits. Default: 60s.", check=some_time)
    ] = None,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Have an instance finish what it has and take nothing new.

    The instance takes nothing more until its process is restarted.
    """
    if not wait:
        reject_ignored("without --wait", {"--timeout": timeout})
    with reached(control) as way:
        found = _order(way, instance, "drain", service, {})
        if wait:
            _wait(way, found, parse_duration_ms(timeout or "60s") / 1000, SystemClock())
    tell(found, f"{_name(found)} is {'drained' if wait else 'told to drain'}", output)


def _order(way: reach.Reach, instance: str, order: str, service: str | None, body: dict[str, str]) -> Any:
    """Returns the instance's state after the command."""
    return ask(way, request("POST", f"/v1/instances/{segment(instance)}/{order}", body, service=service))


def _name(found: dict[str, Any]) -> str:
    return f"{found['service']}/{found['id']}"


def _paused(found: dict[str, Any]) -> str:
    held = found.get("pause")
    if held is None:
        return f"{_name(found)} is {found['state']}, and was told to pause all the same"
    return f"{_name(found)} is paused {tables.paused_for(held)}"


def _resumed(found: dict[str, Any]) -> str:
    held = found.get("pause")
    if held is None:
        return f"{_name(found)} is no longer paused by an operator; its state is {found['state']}"
    return f"{_name(found)} still pauses by itself, {tables.paused_for(held)}"


def _wait(way: reach.Reach, ordered: dict[str, Any], seconds: float, clock: "Clock") -> None:
    """Wait until the instance has renewed its registration, drains, and has nothing in flight. Exits with 1 if that
    takes too long."""
    end = clock.monotonic() + seconds
    left = seconds
    path = f"/v1/instances/{segment(ordered['id'])}"
    while left > 0:
        try:
            now = ask(
                way, request("GET", path, service=ordered["service"]), max(LEAST_ASKING, min(left, reach.SECONDS))
            )
        except reach.RequestFailed as failed:
            if failed.status == 404:
                return
            raise
        renewed = now["lastSeen"] != ordered["lastSeen"]
        if now["state"] == "down" or (renewed and now["state"] == "draining" and not now["inFlight"]):
            return
        way.wait(max(0.0, min(AGAIN_AFTER / 4, end - clock.monotonic())))
        left = end - clock.monotonic()
    leave(FAILED, f"{_name(ordered)} is not drained after {seconds:g} s: {now['state']}, {now['inFlight']} in flight")

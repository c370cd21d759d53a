"""`meshq route`: show, set and clear the route policy of a service.

Only the form of the options is checked here. The control API validates the resulting policy.
"""

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from meshq.cli import client as reach
from meshq.cli import tables
from meshq.cli.connect import ask, json_of, reached, request, segment
from meshq.cli.exit_codes import FAILED, leave
from meshq.cli.options import checked, read_document
from meshq.cli.output import ControlUrl, DryRun, Format, Watch, format_option, show_view, write
from meshq.core.http import header
from meshq.core.names import check_service
from meshq.core.registry.route_policy import WhenAbsent
from meshq.core.registry.route_policy_codec import KEYS

app = typer.Typer(
    help="Which version gets which calls, and who may call. A route policy also says what happens while no instance is ready.",
    no_args_is_help=True,
)


Service = Annotated[str, typer.Argument(metavar="SERVICE", help="orders", callback=checked(check_service))]


@app.command()
def show(
    service: Annotated[
        str | None, typer.Argument(metavar="SERVICE", help="Default: all services.", callback=checked(check_service))
    ] = None,
    output: Annotated[
        Format | None, format_option("The format. Default: YAML for one policy, a table for all.")
    ] = None,
    watch: Watch = False,
    control: ControlUrl = None,
) -> None:
    """Show a policy, as YAML that `set --file` takes.

    Exits with 1 if the service has no policy; with --watch that is shown as an empty one.
    """
    if service is None:
        show_view(control, "/v1/routes", {}, tables.policies, output or Format.TABLE, watch)
    elif watch:
        show_view(control, "/v1/routes", {}, _alone, output or Format.YAML, watch, partial(_policy_of, service))
    else:
        with reached(control) as way:
            write(ask(way, request("GET", f"/v1/routes/{segment(service)}")), _alone, output or Format.YAML)


def _alone(policy: dict[str, Any]) -> tables.Table:
    return tables.policies([policy])


def _policy_of(service: str, policies: list[dict[str, Any]]) -> dict[str, Any]:
    return next((policy for policy in policies if policy["service"] == service), {"service": service})


Current = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, help="The major version that gets all calls without a version."),
]
Weights = Annotated[
    list[str] | None,
    typer.Option(
        metavar="V=N", help="The share of a version in these calls: 1=90. May be repeated; other versions get none."
    ),
]
File = Annotated[
    Path | None,
    typer.Option(
        metavar="F", help="A whole policy in YAML or JSON that replaces the present one; - reads standard input."
    ),
]
Sticky = Annotated[
    str | None,
    typer.Option(metavar="HEADER", help="header:X-User sends calls with the same value of X-User to the same version."),
]
Mirror = Annotated[
    str | None,
    typer.Option(metavar="V=P", help="3=5 sends copies of 5 % of the calls to version 3 and drops the answers."),
]
Fallback = Annotated[
    list[str] | None,
    typer.Option(metavar="V", help="The version that gets the calls while their own version has no ready instance."),
]
Absence = Annotated[
    WhenAbsent | None, typer.Option(help="What happens to a call while its version has no ready instance.")
]
Deprecate = Annotated[
    list[str] | None,
    typer.Option(metavar="V[=DATE]", help="Tell callers that a version is deprecated, and when it ends: 1=2027-01-31."),
]
Timeout = Annotated[str | None, typer.Option(metavar="D", help="The timeout of calls that name none: 10s.")]
Retries = Annotated[
    str | None,
    typer.Option(metavar="N:D,D", help="Attempts of a durable call, and the delays between them: 5:1s,5s,30s,2m."),
]
BacklogLimit = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, help="The most messages that may wait. Further calls are refused with `overloaded`."
    ),
]
Allowed = Annotated[
    list[str] | None,
    typer.Option(metavar="SERVICE", help="A service that may call this one; may be repeated. Default: every service."),
]
Unset = Annotated[
    list[str] | None, typer.Option(metavar="KEY", help=f"Remove a part of the policy: {', '.join(KEYS[1:])}.")
]
PolicyFormat = Annotated[
    Format | None, format_option("The format in which the new policy is shown. Default: only the changes.")
]


@app.command("set")
def set_policy(
    service: Service,
    current: Current = None,
    weight: Weights = None,
    file: File = None,
    sticky: Sticky = None,
    mirror: Mirror = None,
    fallback: Fallback = None,
    when_absent: Absence = None,
    deprecate: Deprecate = None,
    timeout: Timeout = None,
    retry: Retries = None,
    backlog_limit: BacklogLimit = None,
    allow: Allowed = None,
    unset: Unset = None,
    dry_run: DryRun = False,
    output: PolicyFormat = None,
    control: ControlUrl = None,
) -> None:
    """Change a policy. Every sidecar applies the change within 2 s.

    Options replace their part of the policy, and the rest stays. --file replaces the whole policy.
    """
    given = {
        "current": current, "weights": weight, "sticky": sticky, "mirror": mirror, "fallback": fallback,
        "whenAbsent": None if when_absent is None else when_absent.value, "deprecated": deprecate, "timeout": timeout,
        "retry": retry, "backlogLimit": backlog_limit, "allow": allow,
    }  # fmt: skip
    if file is None and not unset and all(value is None for value in given.values()):
        raise typer.BadParameter("nothing to set: give an option such as --weight 1=90 --weight 2=10, or --file")
    whole = None if file is None else _read_policy(str(file))
    path = f"/v1/routes/{segment(service)}"
    with reached(control) as way:
        before = _present(way, path, service)
        wanted = merged(before if whole is None else whole, given, unset or [])
        response = way.ask(request("PUT", path, wanted, dryRun=dry_run), reach.SECONDS)
    after = json_of(response)
    if output is not None:
        write(after, _alone, output)
    else:
        for line in changes(before, after) or [f"{service}: nothing changed"]:
            typer.echo(line)
    if doubts := header(response.headers, b"meshq-doubts"):
        for doubt in doubts.decode("latin-1").split("; "):
            typer.echo(f"meshq: {doubt}", err=True)


@app.command()
def clear(service: Service, dry_run: DryRun = False, control: ControlUrl = None) -> None:
    """Remove a policy. Calls without a version then go to the current major version again, and every service may call."""
    path = f"/v1/routes/{segment(service)}"
    with reached(control) as way:
        found = ask(way, request("GET" if dry_run else "DELETE", path))
    if dry_run:
        typer.echo("\n".join(changes(found, {"service": service})))
    else:
        typer.echo(f"the route policy of {service} is removed")


def _read_policy(file: str) -> dict[str, Any]:
    """Validates the file here, because the control API receives JSON and cannot report line numbers."""
    from meshq.formats.route_policy import RoutePolicy
    from meshq.settings import BadSettings

    document = read_document(file, "--file", "weights: {1: 90, 2: 10}")
    try:
        document.validate(RoutePolicy, document.at())
    except BadSettings as invalid:
        leave(FAILED, *(f"{file}: {error}" for error in invalid.faults))
    return document.as_json()


def changes(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    return [
        f"{key}: {_shown(before.get(key))} -> {_shown(after.get(key))}"
        for key in KEYS
        if before.get(key) != after.get(key)
    ]


def _shown(value: Any) -> str:
    if value is None:
        return "not set"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False).replace('"', "")


def _present(way: reach.Reach, path: str, service: str) -> dict[str, Any]:
    try:
        found: dict[str, Any] = ask(way, request("GET", path))
    except reach.RequestFailed as failed:
        if failed.status != 404:
            raise
        return {"service": service}
    return found


def merged(policy: Mapping[str, Any], given: Mapping[str, Any], unset: list[str]) -> dict[str, Any]:
    """`policy` with the options applied; an option that is None was not given. If the fallback list changes and
    `whenAbsent` is not given, `whenAbsent` is removed, so that its default follows the new list.
    Otherwise the list might have no effect."""
    unknown = [key for key in unset if key not in KEYS[1:]]
    if unknown:
        raise typer.BadParameter(f"{unknown[0]!r} is not one of {', '.join(KEYS[1:])}", param_hint="--unset")
    if given.get("fallback") is not None or "fallback" in unset:
        unset = [*unset, "whenAbsent"]
    found = {key: value for key, value in policy.items() if key not in unset}
    for key, value in given.items():
        if value is not None:
            reader = _READERS.get(key)
            found[key] = value if reader is None else reader(value, found.get(key))
    return found


def _weight(text: str) -> tuple[str, int]:
    version, equals, share = text.partition("=")
    if not equals or not share.strip().isdecimal():
        raise typer.BadParameter(f"{text!r} is not a version and its share, such as 1=90", param_hint="--weight")
    return version.strip(), int(share)


def _weights(options: list[str], _: Any) -> dict[str, int]:
    weights = dict(map(_weight, options))
    if len(weights) < len(options):
        raise typer.BadParameter("a version is named twice: give each version one weight", param_hint="--weight")
    return weights


def _mirror(said: str, _: Any) -> dict[str, Any]:
    version, _equals, percent = said.partition("=")
    try:
        return {"to": version.strip(), "percent": float(percent.strip().removesuffix("%"))}
    except ValueError as error:
        raise typer.BadParameter(
            f"{said!r} is not a version and a percentage, such as 3=5", param_hint="--mirror"
        ) from error


def _deprecated(said: list[str], present: Any) -> dict[str, Any]:
    """Other versions stay deprecated; `--unset deprecated` clears them all."""
    found = dict(present or {})
    for each in said:
        version, _, sunset = each.partition("=")
        told = {
            key: value for key, value in (found.get(version.strip()) or {}).items() if key != "sunset" or not sunset
        }
        found[version.strip()] = {**told, **({"sunset": sunset.strip()} if sunset else {})}
    return found


_READERS: dict[str, Callable[[Any, Any], Any]] = {
    "weights": _weights,
    "sticky": lambda said, _: said if ":" in said else f"header:{said}",
    "mirror": _mirror,
    "deprecated": _deprecated,
}

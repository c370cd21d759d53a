"""`meshq route`: shows, sets and clears the route policy of a service.

Only the syntax of the options is checked here. The control API validates the resulting policy.

A route policy is one JSON document with a service's traffic rules. `set` reads it, merges the options into it, and
writes it back whole, or starts again if it has changed meanwhile. Its `weights` divide the calls that name no version
between major versions, whereas its `split` divides one major version's traffic between two releases.
"""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from meshq.cli.clients import mesh as client
from meshq.cli.clients.connect import build_request, parse_json_body
from meshq.cli.exit_codes import EXIT_FAILURE, exit_with_error
from meshq.cli.formatting import tables
from meshq.cli.formatting.output import (
    ControlOption,
    DryRunOption,
    OutputFormat,
    RevealOption,
    WatchOption,
    format_option,
    show_resource,
    watch_resource,
    write_output,
)
from meshq.cli.formatting.output import show as show_bodies
from meshq.cli.options import AllNamespacesOption, NamespaceOption, add_local_offset, read_document
from meshq.cli.targets import Target, describe_unregistered, open_client_for, parse_target, select_target
from meshq.core.diagnostics.redaction import REDACTED
from meshq.core.http.messages import HttpResponse, get_header
from meshq.core.names import parse_service
from meshq.core.parsing.exact_numbers import dump_json
from meshq.core.registry.route_policy import WhenAbsent
from meshq.core.scaling.broadcasts import RENEWAL_INTERVAL_SECONDS
from meshq.core.traffic.prescaling import TRAFFIC_FIELDS
from meshq.policies.route_policy_json import POLICY_KEYS, normalize_durations
from meshq.policies.wildcard import WILDCARD

if TYPE_CHECKING:
    from meshq.policies.yaml_file import YamlDocument

MAX_WRITE_ATTEMPTS = 20
"""How often `set` tries to write. An attempt is repeated only if a concurrent edit has succeeded."""
MAX_PRESCALE_MINUTES = 10
"""How long `set` waits for replicas. It equals the default progress deadline of a Deployment."""
REMOVABLE_KEYS = tuple(key for key in POLICY_KEYS if key != "service")

app = typer.Typer(
    help="Manage route policies.\n\n"
    "A service's route policy defines how calls are split between its versions, which services may call it, and what "
    "happens while no instance is ready.",
    no_args_is_help=True,
)


def _parse_service(text: str) -> Target:
    target = parse_target(text)
    if target.major is not None:
        typer.echo(f"meshq: a route policy applies to all versions of {target.name}, not only {target}", err=True)
    return Target(target.service, namespace=target.namespace)


ServiceArgument = Annotated[Target, typer.Argument(metavar="SERVICE", help="Service name.", parser=_parse_service)]


@app.command()
def show(
    service: Annotated[
        Target | None,
        typer.Argument(metavar="SERVICE", help="Service name. Default: all services.", parser=_parse_service),
    ] = None,
    output: Annotated[
        OutputFormat | None, format_option("Output format. Default: YAML for one policy, a table for all.")
    ] = None,
    watch: WatchOption = False,
    reveal: RevealOption = False,
    namespace: NamespaceOption = None,
    all_namespaces: AllNamespacesOption = False,
    control: ControlOption = None,
) -> None:
    """Show route policies.

    The YAML for a single service can be passed to `meshq route set --file`. Exits with 1 if the service has no policy;
    with --watch, an empty policy is shown instead.

    Credentials in schedules and preview conditions are redacted, so add --reveal for a backup.
    """
    target = select_target(service, namespace, all_namespaces)
    if service is None or all_namespaces:
        select = partial(_select_policies, target or Target(service=""))
        output = output or OutputFormat.TABLE
        show_resource(
            control, "/v1/routes", tables.policies_table, output, watch=watch, query={"reveal": reveal}, select=select
        )
        return
    output = output or OutputFormat.YAML
    with open_client_for(control, service, namespace) as (mesh_client, target):
        if watch:
            updates = watch_resource(mesh_client, "/v1/routes", query={"reveal": reveal})
            policies = (_find_policy(target.name, all_policies) for all_policies in updates)
            show_bodies(policies, _single_policy_table, output, watch=True)
        else:
            response = mesh_client.request(
                build_request("GET", f"/v1/routes/{target.name}", reveal=reveal), client.REQUEST_TIMEOUT_SECONDS
            )
            write_output(parse_json_body(response), _single_policy_table, output)
            _print_warnings(response)
            if not reveal and REDACTED.encode() in response.body:
                typer.echo("meshq: credentials are redacted: add --reveal to show them, or for a backup", err=True)


def _select_policies(target: Target, policies: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [policy for policy in policies if target.includes(parse_service(policy["service"]))]


def _single_policy_table(policy: dict[str, Any]) -> tables.Table:
    return tables.policies_table([policy])


def _find_policy(service: str, policies: list[dict[str, Any]]) -> dict[str, Any]:
    return next((policy for policy in policies if policy["service"] == service), {"service": service})


CurrentVersionOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, help="Major version that receives all unversioned calls."),
]
WeightsOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="VERSION=WEIGHT",
        help="A major version's share of unversioned calls, such as 1=90. Can be repeated; unlisted versions get none. "
        "Two releases, such as 1.4.2=90 and 1.4.3=10, set `split` instead, which divides one major version's messages.",
    ),
]
FileOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Set the top-level keys in this YAML or JSON file, or - for stdin. `KEY: null` removes a key.",
    ),
]
ReplaceOption = Annotated[
    bool, typer.Option("--replace", help="Remove the keys that this command does not set, except for `allow`.")
]
StickyOption = Annotated[
    str | None,
    typer.Option(
        metavar="header:NAME|cookie:NAME",
        help="Route calls and jobs with the same value of this header or cookie to one version.",
    ),
]
AffinityOption = Annotated[
    str | None,
    typer.Option(
        metavar="client|header:NAME|cookie:NAME",
        help="Session affinity: keep each client, or each value of a header or a cookie, on one instance.",
    ),
]
OutlierDetectionOption = Annotated[
    bool | None,
    typer.Option(
        "--outlier-detection/--no-outlier-detection",
        help="Temporarily eject an instance that fails much more often than the others. Default: on.",
    ),
]
MirrorOption = Annotated[
    str | None,
    typer.Option(
        metavar="VERSION=PERCENT",
        help="Mirror traffic: 3=5 sends a copy of 5% of the calls to version 3 and discards the responses.",
    ),
]
FallbackOption = Annotated[
    list[str] | None,
    typer.Option(metavar="VERSION", help="Version to fail over to while the requested one has no ready instance."),
]
WhenAbsentOption = Annotated[
    WhenAbsent | None, typer.Option(help="What to do with a call while its version has no ready instance.")
]
DeprecateOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="VERSION[=DATE]",
        help="Mark a version as deprecated, with an optional sunset date or time, which is local by default: "
        "1=2027-01-31.",
    ),
]
TimeoutOption = Annotated[str | None, typer.Option(metavar="DURATION", help="Default timeout for calls, such as 10s.")]
RetryOption = Annotated[
    str | None,
    typer.Option(metavar="N:DELAYS", help="Maximum attempts of a job, and the retry delays: 5:1s,5s,30s,2m."),
]
BacklogLimitOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, help="Maximum number of queued messages. Further calls are rejected with `overloaded`."
    ),
]
PeerToPeerOption = Annotated[
    bool | None,
    typer.Option(
        "--peer-to-peer/--no-peer-to-peer",
        help="Let calls that need not wait bypass the broker, on encrypted connections between the sidecars.",
    ),
]
FastPathOption = Annotated[
    bool | None,
    typer.Option(
        "--fast-path/--no-fast-path",
        help="Send request-reply calls to a ready instance's own queue, "
        "and to the shared queue only if they must wait.",
    ),
]
AllowedCallersOption = Annotated[
    list[str] | None,
    typer.Option(metavar="SERVICE", help="Service that may call this one. Can be repeated. '*' allows all services."),
]
UnsetKeysOption = Annotated[
    list[str] | None, typer.Option(metavar="KEY", help=f"Remove a key from the policy: {', '.join(REMOVABLE_KEYS)}.")
]
NowOption = Annotated[
    bool,
    typer.Option("--now", help="Move traffic without waiting for an autoscaled version's replicas, as in a rollback."),
]
PolicyFormatOption = Annotated[
    OutputFormat | None, format_option("Print the new policy in this format. Default: print only the changes.")
]


@app.command("set")
def set_policy(
    service: ServiceArgument,
    current: CurrentVersionOption = None,
    weight: WeightsOption = None,
    file: FileOption = None,
    replace: ReplaceOption = False,
    sticky: StickyOption = None,
    affinity: AffinityOption = None,
    outlier_detection: OutlierDetectionOption = None,
    mirror: MirrorOption = None,
    fallback: FallbackOption = None,
    when_absent: WhenAbsentOption = None,
    deprecate: DeprecateOption = None,
    timeout: TimeoutOption = None,
    retry: RetryOption = None,
    backlog_limit: BacklogLimitOption = None,
    fast_path: FastPathOption = None,
    peer_to_peer: PeerToPeerOption = None,
    allow: AllowedCallersOption = None,
    unset: UnsetKeysOption = None,
    now: NowOption = False,
    dry_run: DryRunOption = False,
    output: PolicyFormatOption = None,
    namespace: NamespaceOption = None,
    control: ControlOption = None,
) -> None:
    """Create or update the route policy of a service.

    Each option, and each top-level key in --file, replaces one key of the policy. The other keys are kept, unless you
    pass --replace, which keeps only `allow`. Every sidecar applies the change within 2 s.

    Before traffic moves to a version with a scaling policy, the command scales that version up for its new share. If the
    replicas are not ready within 10 minutes, it changes nothing and exits with 1.
    """
    overrides = {
        "current": current,
        **_parse_weights(weight or []),
        "sticky": sticky,
        "mirror": mirror,
        "fallback": fallback,
        "whenAbsent": None if when_absent is None else when_absent.value,
        "deprecated": deprecate,
        "timeout": timeout,
        "retry": retry,
        "backlogLimit": backlog_limit,
        "fastPath": fast_path,
        "peerToPeer": peer_to_peer,
        "allow": allow,
        "affinity": affinity,
        "outlierDetection": outlier_detection,
    }
    if file is None and not unset and all(value is None for value in overrides.values()):
        raise typer.BadParameter("nothing to set: pass an option such as --weight 1=90 --weight 2=10, or --file")
    document = None if file is None else read_document(str(file), "--file", "weights: {1: 90, 2: 10}")
    file_policy = {} if document is None else _to_json_policy(document)
    keys_to_remove = list(unset or [])
    # Validation treats every other null as unset. An empty `allow:` stays an error, because it is what remains after
    # deleting the list's last caller.
    if document is not None and document.is_explicit_null("allow"):
        keys_to_remove.append("allow")
    if "allow" in keys_to_remove:
        overrides["allow"] = allow or WILDCARD

    def edit(policy: dict[str, Any]) -> dict[str, Any]:
        kept = _select_allow(policy) if replace else policy
        new_policy = merge_policy(kept | file_policy, overrides, keys_to_remove)
        if document is not None:
            checked_policy = {key: value for key, value in new_policy.items() if key not in keys_to_remove}
            _check_file(str(file), document, checked_policy)
        return normalize_durations(new_policy)

    named_keys = {*file_policy, *keys_to_remove, *(key for key, value in overrides.items() if value is not None)}
    replaced_keys = [key for key in REMOVABLE_KEYS if (replace and key != "allow") or key in named_keys]
    with open_client_for(control, service, namespace) as (mesh_client, target):
        if message := describe_unregistered(mesh_client, target):
            typer.echo(f"meshq: {message}", err=True)  # not an error: a policy may be set before the first deployment
        old, response = _update_policy(mesh_client, target.name, edit, replaced_keys, dry_run=dry_run, prescale=not now)
    saved_policy = parse_json_body(response)
    changes = format_changes(old.policy, saved_policy)
    if secret_keys := get_header(response.headers, b"meshq-changed-secrets"):
        changes += [f"{key}: a redacted value changed" for key in secret_keys.decode().split(",")]
    if output is not None:
        write_output(saved_policy, _single_policy_table, output)
    elif changes:
        typer.echo("\n".join(changes))
    elif old.warning not in _get_warnings(response):
        typer.echo(f"{target}: unreadable keys removed")
    else:
        typer.echo(f"{target}: nothing changed")
    kept_keys = [
        key for key in REMOVABLE_KEYS if key in saved_policy and key not in file_policy and overrides.get(key) is None
    ]
    if (file is not None or replace) and kept_keys:
        typer.echo(f"kept: {', '.join(kept_keys)}", err=output is not None)
    _print_warnings(response)


def _select_allow(policy: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in policy.items() if key in ("service", "allow")}


def _get_warnings(response: HttpResponse) -> str:
    return (get_header(response.headers, b"meshq-warnings") or b"").decode("latin-1")


def _print_warnings(response: HttpResponse) -> None:
    for warning in filter(None, _get_warnings(response).split("; ")):
        typer.echo(f"meshq: {warning}", err=True)


@app.command()
def clear(
    service: ServiceArgument,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Also delete a policy that a MeshService left behind when its controller was removed."
        ),
    ] = False,
    dry_run: DryRunOption = False,
    namespace: NamespaceOption = None,
    control: ControlOption = None,
) -> None:
    """Delete the route policy of a service, except for its `allow` list.

    Unversioned calls then go to the current major version again. To allow all callers too, first run
    `meshq route set SERVICE --allow '*'`.
    """
    with open_client_for(control, service, namespace) as (mesh_client, target):
        path = f"/v1/routes/{target.name}"
        request = build_request("GET", path) if dry_run else build_request("DELETE", path, force=force)
        response = mesh_client.request(request, client.REQUEST_TIMEOUT_SECONDS)
    if dry_run:
        policy = parse_json_body(response)
        typer.echo("\n".join(format_changes(policy, _select_allow(policy))) or f"{target}: nothing changed")
    else:
        exception = ", except for its allow list" if _get_warnings(response) else ""
        typer.echo(f"the route policy of {target} was removed{exception}")
    _print_warnings(response)


def _to_json_policy(document: YamlDocument) -> dict[str, Any]:
    from meshq.policies.route_policy import RoutePolicy
    from meshq.policies.yaml_file import to_json_for

    return dict(to_json_for(RoutePolicy, document.get()))


def _check_file(file: str, document: YamlDocument, merged_policy: dict[str, Any]) -> None:
    """Exit if the file's part of a policy is invalid. The control API receives JSON, and cannot report line numbers."""
    from meshq.policies.route_policy import RoutePolicy
    from meshq.settings import InvalidSettingsError

    values_as_written = {key: value for key, value in document.get().items() if key in merged_policy}
    try:
        document.validate(RoutePolicy, merged_policy | values_as_written)
    except InvalidSettingsError as validation_error:
        if messages := [f"{file}: {error}" for error in validation_error.errors if error.line]:
            exit_with_error(EXIT_FAILURE, *messages)


def format_changes(old_policy: dict[str, Any], new_policy: dict[str, Any]) -> list[str]:
    """Return one `key: old -> new` line for each policy key that changed."""
    return [
        f"{key}: {tables.format_policy_value(old_policy, key)} -> {tables.format_policy_value(new_policy, key)}"
        for key in POLICY_KEYS
        if dump_json(old_policy.get(key)) != dump_json(new_policy.get(key))  # as floats, two numbers can be equal
    ]


class _FetchedPolicy(NamedTuple):
    policy: dict[str, Any]
    precondition: tuple[bytes, bytes]
    """The header with which a PUT succeeds only if the policy is unchanged."""
    warning: str = ""
    """Names the keys that are missing from `policy`, because they are unreadable."""


class _ReplicaWait:
    """Paces the writes that the control API rejects for lack of replicas. Each one renews their reservation."""

    def __init__(self, initial_policy: dict[str, Any]) -> None:
        self._initial_policy = initial_policy
        self._waited_seconds = 0.0
        self._progress = ""

    def wait(self, mesh_client: client.MeshClient, progress: str) -> None:
        """Show the progress and wait until the next write is due, or exit if the time is up."""
        if self._waited_seconds >= MAX_PRESCALE_MINUTES * 60:
            exit_with_error(
                EXIT_FAILURE,
                f"nothing was changed: after {MAX_PRESCALE_MINUTES} minutes, {progress}",
                "check its pods and `meshq scale status`, and run the command again, or add --now to switch anyway",
            )
        if not self._progress:
            typer.echo("meshq: waiting for replicas before moving traffic; --now skips this", err=True)
        if progress != self._progress:
            typer.echo(f"meshq: {progress}", err=True)
        self._progress = progress
        mesh_client.sleep(RENEWAL_INTERVAL_SECONDS)
        self._waited_seconds += RENEWAL_INTERVAL_SECONDS

    def check_not_superseded(self, policy: dict[str, Any]) -> None:
        """Exit if someone else has moved traffic meanwhile. That may be a rollback, which this command must not undo."""
        if keys := [key for key in TRAFFIC_FIELDS if policy.get(key) != self._initial_policy.get(key)]:
            exit_with_error(EXIT_FAILURE, f"nothing was changed, because someone else has changed {keys[0]} meanwhile")


def _update_policy(
    mesh_client: client.MeshClient,
    service: str,
    edit: Callable[[dict[str, Any]], dict[str, Any]],
    replaced_keys: list[str],
    *,
    dry_run: bool,
    prescale: bool,
) -> tuple[_FetchedPolicy, HttpResponse]:
    """Replace the latest policy with its edited form. Return the old policy and the response with the new one."""
    path = f"/v1/routes/{service}"
    attempt = 1
    replica_wait = None
    while True:
        old = _fetch_policy(mesh_client, path, service)
        if replica_wait is not None:
            replica_wait.check_not_superseded(old.policy)
        discarded_keys = [key for key in replaced_keys if old.warning or key == "allow"] or None
        request = build_request(
            "PUT", path, edit(old.policy), dryRun=dry_run, prescale=prescale, discard=discarded_keys
        )
        request.headers.append(old.precondition)
        try:
            return old, mesh_client.request(request, client.REQUEST_TIMEOUT_SECONDS)
        except client.ApiError as error:
            if error.status == 409 and error.body.get("retryable"):
                replica_wait = replica_wait or _ReplicaWait(old.policy)
                replica_wait.wait(mesh_client, progress=str(error))
            elif error.status == 412 and attempt < MAX_WRITE_ATTEMPTS:
                attempt += 1
            else:
                raise


def _fetch_policy(mesh_client: client.MeshClient, path: str, service: str) -> _FetchedPolicy:
    try:
        response = mesh_client.request(build_request("GET", path), client.REQUEST_TIMEOUT_SECONDS)
    except client.ApiError as error:
        if error.status != 404:
            raise
        return _FetchedPolicy({"service": service}, (b"If-None-Match", b"*"))
    precondition = (b"If-Match", get_header(response.headers, b"etag") or b"*")
    return _FetchedPolicy(parse_json_body(response), precondition, _get_warnings(response))


def merge_policy(policy: Mapping[str, Any], overrides: Mapping[str, Any], keys_to_remove: list[str]) -> dict[str, Any]:
    """Return `policy` with the command-line options applied.

    Args:
        policy: The policy to start from.
        overrides: Option values by policy key. None means that the option was not given.
        keys_to_remove: The policy keys to remove.

    Raises:
        typer.BadParameter: A key or an option value is invalid.
    """
    for key in keys_to_remove:
        if key not in REMOVABLE_KEYS:
            raise typer.BadParameter(f"{key!r} is not one of {', '.join(REMOVABLE_KEYS)}", param_hint="--unset")
    merged_policy = {key: value for key, value in policy.items() if key not in keys_to_remove}
    for key, value in overrides.items():
        if value is None:
            continue
        if key == "mirror":
            merged_policy[key] = _parse_mirror(value)
        elif key == "split":
            merged_policy[key] = [_find_subset(merged_policy.get(key), subset["match"]) | subset for subset in value]
        elif key == "deprecated":
            merged_policy[key] = _parse_deprecations(value, merged_policy.get(key))
        else:
            merged_policy[key] = value
    return merged_policy


def _find_subset(split: object, match: Mapping[str, Any]) -> dict[str, Any]:
    """Return the subset with this `match`, or {}, so that a new weight keeps its `when`. `split` is not validated yet."""
    subsets = split if isinstance(split, list) else []
    return next((subset for subset in subsets if isinstance(subset, dict) and subset.get("match") == match), {})


def _parse_weight(text: str) -> tuple[str, int]:
    version, separator, weight = text.partition("=")
    if not separator or not weight.strip().isdecimal():
        raise typer.BadParameter(f"{text!r} is not a version and a weight, such as 1=90", param_hint="--weight")
    return version.strip(), int(weight)


def _parse_weights(options: list[str]) -> dict[str, Any]:
    """Return the policy key that the --weight options set: `weights` for major versions, or `split` for releases."""
    weights = dict(map(_parse_weight, options))
    if len(weights) < len(options):
        raise typer.BadParameter("a version is listed twice: give each version one weight", param_hint="--weight")
    releases = [version for version in weights if "." in version]
    if not releases:
        return {"weights": weights or None}
    if len(releases) < len(weights):
        message = "give either major versions (1=90) or releases (1.4.2=90); to set both, run the command twice"
        raise typer.BadParameter(message, param_hint="--weight")
    if len(releases) != 2:
        message = "a split needs exactly two releases, such as 1.4.2=100 and 1.4.3=0; --unset split removes it"
        raise typer.BadParameter(message, param_hint="--weight")
    return {"split": [{"match": {"version": version}, "weight": weight} for version, weight in weights.items()]}


def _parse_mirror(text: str) -> dict[str, Any]:
    version, _, percent = text.partition("=")
    try:
        return {"to": version.strip(), "percent": float(percent.strip().removesuffix("%"))}
    except ValueError as error:
        raise typer.BadParameter(
            f"{text!r} is not a version and a percentage, such as 3=5", param_hint="--mirror"
        ) from error


def _parse_deprecations(options: list[str], existing_deprecations: Any) -> dict[str, Any]:
    """Add the --deprecate options to the existing deprecations. Only `--unset deprecated` removes deprecations."""
    deprecations = dict(existing_deprecations or {})
    for option in options:
        version, _, sunset = option.partition("=")
        version = version.strip()
        details = dict(deprecations.get(version) or {})
        if sunset:
            details["sunset"] = add_local_offset(sunset.strip())
        deprecations[version] = details
    return deprecations

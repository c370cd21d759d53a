"""`meshq scale`: how many replicas each version of each service should have, and why."""

from collections.abc import Iterable
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.connect import (
    SCALE_TIMEOUT_SECONDS,
    ServiceAndMajor,
    SignalsUrl,
    build_request,
    fetch_scaling_decisions,
    open_signals_client,
    request_json,
)
from meshq.cli.output import ControlUrl, Format, FormatOption, Watch, poll, show, write_output
from meshq.cli.tables import (
    Cell,
    Columns,
    Table,
    build_table,
    format_duration,
    format_rate,
    format_value,
    sanitize_line,
)
from meshq.core.names import InvalidNameError, parse_major, validate_service_name
from meshq.core.scaling.model import DEFAULT_MAX_REPLICAS

if TYPE_CHECKING:
    from meshq.scaling.simulate.traces import Trace

POLL_INTERVAL_SECONDS = 2.0

app = typer.Typer(
    help="How many replicas each version should have, and why. Also manifests for Kubernetes, and simulations.",
    no_args_is_help=True,
)


def status(
    output: FormatOption = Format.TABLE, watch: Watch = False, signals: SignalsUrl = None, control: ControlUrl = None
) -> None:
    """Show how many replicas every version should have, and why."""
    with open_signals_client(signals, control) as client:
        rows = poll(
            client,
            lambda: request_json(client, build_request("GET", "/v1/scale"), SCALE_TIMEOUT_SECONDS),
            POLL_INTERVAL_SECONDS,
        )
        show(rows, status_table, output, watch)


def explain(
    service: ServiceAndMajor,
    output: FormatOption = Format.TABLE,
    watch: Watch = False,
    signals: SignalsUrl = None,
    control: ControlUrl = None,
) -> None:
    """Show the terms behind the number of replicas, and the rule that held it back."""
    name, _, major = service.partition("@")
    with open_signals_client(signals, control) as client:
        show(
            poll(client, lambda: fetch_scaling_decisions(client, name, major), POLL_INTERVAL_SECONDS),
            terms_table,
            output,
            watch,
        )


_TERM_DESCRIPTIONS = {
    "arrivalRate": "messages a second that are expected",
    "serviceSeconds": "seconds of work a message",
    "variation": "squared coefficient of variation of these seconds",
    "oldestAgeSeconds": "seconds that the oldest has waited",
    "leadSeconds": "seconds that a replica takes to start",
    "ratePerReplica": "messages a second that one replica can do",
    "slots": "messages at once of one replica",
    "waiting": "messages in the queues",
    "inFlight": "messages at the apps",
    "spooled": "messages in the spools of their senders",
    "replicas": "instances",
    "ready": "instances that take messages",
    "replicasForArrivals": "replicas that keep up with new messages",
    "replicasForBacklog": "replicas that work off the backlog",
    "replicasForInFlight": "replicas busy with long work",
    "failing": "share of the messages that fail",
}
_POLICY_DESCRIPTIONS = {
    "wait": "that a message may wait...",
    "quantile": "...for this share of all messages",
    "min": "fewest replicas",
    "max": "most replicas",
    "lead": "that a replica takes to start, instead of the measured time",
    "idle": "without any work before the last replica goes",
    "stabilization": "for which a need is remembered before replicas are removed",
}
_TIMESTAMP_DESCRIPTIONS = {
    "countedAt": "when the broker counted",
    "reportedAt": "when the instances reported, the first of them",
    "decidedAt": "when this was decided",
}


def status_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "TOPIC": "topic",
        "VERSION": "version",
        ">REPLICAS": "replicas",
        ">DESIRED": lambda row: Cell(
            format_value(row["desired"]), "yellow" if row["desired"] != row["replicas"] else ""
        ),
        ">WAITING": "ready",
        ">IN FLIGHT": "inFlight",
        ">IN/S": lambda row: format_rate(row["arrivalRate"]),
        ">SERVICE TIME": lambda row: _format_service_time(row["serviceSeconds"]),
        ">OLDEST": lambda row: format_duration(row["oldestAgeSeconds"]),
        "REASON": lambda row: Cell(
            f"{'stale: ' if row['stale'] else ''}{sanitize_line(row['reason'])}", "red" if row["stale"] else ""
        ),
    }
    return build_table(body, "no services: none has registered yet", columns)


def terms_table(body: list[dict[str, Any]]) -> Table:
    """One line for each term of each topic."""
    return Table(
        ("TERM", "VALUE", "DESCRIPTION"), [line for row in body for line in _build_term_rows(row)], "", frozenset({1})
    )


def _build_term_rows(row: dict[str, Any]) -> Iterable[tuple[Cell, ...]]:
    yield Cell("topic"), Cell(row["topic"], "bold"), Cell(f"version {row['version']}")
    yield Cell("desired"), Cell(format_value(row["desired"]), "bold"), Cell(sanitize_line(row["reason"]))
    if row["limitedBy"]:
        yield Cell("limitedBy"), Cell(row["limitedBy"], "yellow"), Cell("the rule that decided")
    if row["stale"]:
        yield Cell("stale"), Cell("yes", "red"), Cell("figures are missing or old, so no replica is removed")
    for name, value in row["terms"].items():
        yield Cell(name), Cell(_format_number(value)), Cell(_TERM_DESCRIPTIONS.get(name, ""))
    for name, value in row["policy"].items():
        yield Cell(f"policy.{name}"), Cell(format_value(value)), Cell(_POLICY_DESCRIPTIONS.get(name, ""))
    for name, description in _TIMESTAMP_DESCRIPTIONS.items():
        yield Cell(name), Cell(format_value(row[name])), Cell(description)


def _format_number(value: float | None) -> str:
    """Four significant digits, or the whole number from 1000 on."""
    return format_value(None if value is None else f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}")


def _format_service_time(seconds: float | None) -> str:
    """Milliseconds below one second (0.4ms, 50ms), otherwise as `format_duration`."""
    return format_duration(seconds) if seconds is None or seconds >= 1 else f"{seconds * 1000:.3g}ms"


def simulate(
    files: Annotated[list[Path], typer.Argument(metavar="TRACE...", help="Traffic traces, as CSV files.")],
    policy: Annotated[
        str | None,
        typer.Option(metavar="P", help="The scaling policy, such as wait=10s,max=60. Default: the one in each trace."),
    ] = None,
    seed: Annotated[int, typer.Option(metavar="N", help="The seed of start-up times and of the times of looks.")] = 0,
    output: FormatOption = Format.TABLE,
) -> None:
    """Replay traces through meshq's scaling rule: how long messages would wait, and what the replicas would cost.

    A trace has the heading `at,service` and one line per message, sorted by time: its arrival in seconds from the
    start, and its processing time in seconds. Lines such as `# slots: 16` (concurrent messages per replica) may
    precede the heading.

    A message is late if it waited longer than the target. A reversal is a change in the other direction within ten
    minutes. The same traces and seed give the same figures.
    """
    from meshq.scaling.simulate.simulation import SimulatedRun, trace_as_json

    results = [{**trace_as_json(trace), **SimulatedRun(trace, seed).run()} for trace in _read_traces(files, policy)]
    rounded = [
        {key: round(value, 2) if isinstance(value, float) else value for key, value in row.items()} for row in results
    ]
    write_output(rounded, _outcomes_table, output)


def _outcomes_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "TRACE": "trace",
        ">TARGET": lambda row: f"{row['wait']:g}s",
        ">LATE %": lambda row: f"{row['missed']:.2f}",
        ">P50 WAIT": lambda row: f"{row['p50']:.1f}s",
        ">P99 WAIT": lambda row: f"{row['p99']:.1f}s",
        ">POD-HOURS": lambda row: f"{row['podSeconds'] / 3600:.2f}",
        ">REVERSALS/H": lambda row: f"{row['reversals']:.1f}",
    }
    return build_table(body, "no traces", columns)


def _read_traces(files: list[Path], policy: str | None) -> "list[Trace]":
    from meshq.formats.scaling_policy import parse_text_settings
    from meshq.scaling.simulate.traces import InvalidTraceError, read_trace

    overrides: dict[str, Any] = {}
    for part in () if policy is None else policy.split(","):
        key, equals, value = (text.strip() for text in part.partition("="))
        if not equals:
            raise typer.BadParameter(f"{part!r} is not a setting such as wait=10s", param_hint="--policy")
        overrides[key] = value
    try:
        traces = [read_trace(file) for file in files]
        return [replace(trace, policy=parse_text_settings(overrides, trace.policy)) for trace in traces]
    except InvalidTraceError as error:
        raise typer.BadParameter(str(error), param_hint="TRACE") from error
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--policy") from error


class Autoscaler(StrEnum):
    KEDA = "keda"
    HPA = "hpa"
    DIRECT = "direct"


AutoscalerOption = Annotated[
    Autoscaler,
    typer.Option(
        "--for",
        help="keda: a ScaledObject; hpa: a HorizontalPodAutoscaler; direct: RBAC for meshq to scale the Deployment.",
    ),
]
Version = Annotated[
    str | None,
    typer.Option(metavar="MAJOR", help="The major version that the Deployment runs, if the service has several."),
]
Namespace = Annotated[str, typer.Option(metavar="NS", help="The namespace of the Deployment.")]
Deployment = Annotated[
    str | None, typer.Option(metavar="NAME", help="The name of the Deployment. Default: the service's name.")
]
MinReplicas = Annotated[
    int | None,
    typer.Option("--min", metavar="N", min=0, help="The minimum of KEDA or the HPA. Default: the lowest it supports."),
]
MaxReplicas = Annotated[
    int | None,
    typer.Option("--max", metavar="N", min=1, help=f"The maximum of KEDA or the HPA. Default: {DEFAULT_MAX_REPLICAS}."),
]
Address = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="The address of `meshq signals`. Default: meshq-signals.meshq:3591."),
]
Kubernetes = Annotated[str, typer.Option(metavar="VERSION", help="The cluster's version.")]
ScaleToZero = Annotated[
    bool, typer.Option("--scale-to-zero", help="The cluster has turned on the feature gate HPAScaleToZero.")
]
WithApiservice = Annotated[
    bool,
    typer.Option(
        "--with-apiservice",
        help="Also print the manifests that register `meshq signals` for external metrics. Only for an HPA.",
    ),
]


def manifest(
    service: ServiceAndMajor,
    autoscaler: AutoscalerOption,
    version: Version = None,
    namespace: Namespace = "default",
    deployment: Deployment = None,
    min_replicas: MinReplicas = None,
    max_replicas: MaxReplicas = None,
    address: Address = None,
    kubernetes: Kubernetes = "1.35",
    scale_to_zero: ScaleToZero = False,
    with_apiservice: WithApiservice = False,
) -> None:
    """Print the Kubernetes manifests that scale a service, for `kubectl apply -f -`.

    The scaling policy is not part of them: set it under `scale` in the route policy, with `meshq route set`.
    """
    from meshq.scaling.manifests import ManifestOptionError, ManifestOptions, parse_kubernetes_version, render

    name, separator, suffix = service.partition("@")
    if separator and version is not None and version != suffix:
        raise typer.BadParameter(f"{service} names another version already", param_hint="--version")
    major = suffix if separator else version
    try:
        options = ManifestOptions(
            service=validate_service_name(name),
            major=None if major is None else parse_major(major),
            namespace=namespace,
            deployment=deployment or name,
            min=min_replicas,
            max=max_replicas,
            address=address,
            kubernetes=parse_kubernetes_version(kubernetes),
            scale_to_zero=scale_to_zero,
            with_apiservice=with_apiservice,
        )
        text = render(options, autoscaler.value)
    except InvalidNameError as error:
        raise typer.BadParameter(str(error)) from error
    except ManifestOptionError as error:
        raise typer.BadParameter(str(error), param_hint=error.option) from error
    typer.echo(text, nl=False)


for command in (manifest, simulate, status, explain):
    app.command()(command)

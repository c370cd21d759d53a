"""`meshq scale`: shows, explains and simulates autoscaling decisions, and prints autoscaler manifests."""

from collections.abc import Iterable
from dataclasses import replace
from enum import StrEnum
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.connect import (
    SCALE_TIMEOUT_SECONDS,
    ServiceVersionArgument,
    SignalsUrlOption,
    build_request,
    fetch_scaling_decisions,
    open_signals_client,
    request_json,
)
from meshq.cli.output import ControlOption, FormatOption, OutputFormat, WatchOption, poll, show, write_output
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
    help="Inspect, simulate and set up autoscaling.",
    no_args_is_help=True,
)


def status(
    output: FormatOption = OutputFormat.TABLE,
    watch: WatchOption = False,
    signals: SignalsUrlOption = None,
    control: ControlOption = None,
) -> None:
    """Show the desired replica count of every version."""
    with open_signals_client(signals, control) as client:
        rows = poll(
            client,
            lambda: request_json(client, build_request("GET", "/v1/scale"), SCALE_TIMEOUT_SECONDS),
            POLL_INTERVAL_SECONDS,
        )
        show(rows, status_table, output, watch)


def explain(
    service: ServiceVersionArgument,
    output: FormatOption = OutputFormat.TABLE,
    watch: WatchOption = False,
    signals: SignalsUrlOption = None,
    control: ControlOption = None,
) -> None:
    """Explain the desired replica count of a service.

    Shows each input and intermediate term of the decision, and the rule that limited the result, if any.
    """
    name, _, major = service.partition("@")
    with open_signals_client(signals, control) as client:
        show(
            poll(client, lambda: fetch_scaling_decisions(client, name, major), POLL_INTERVAL_SECONDS),
            explanation_table,
            output,
            watch,
        )


_SCALING_TERM_DESCRIPTIONS = {
    "arrivalRate": "expected messages per second",
    "serviceSeconds": "mean service time per message, in seconds",
    "variation": "squared coefficient of variation of the service time",
    "oldestAgeSeconds": "age of the oldest queued message, in seconds",
    "leadSeconds": "startup time of a replica, in seconds",
    "ratePerReplica": "messages per second that one replica can handle",
    "slots": "concurrent messages per replica",
    "waiting": "queued messages",
    "inFlight": "messages that apps are processing",
    "spooled": "messages in the senders' spools",
    "replicas": "registered instances",
    "ready": "ready instances",
    "replicasForArrivals": "replicas needed for the arrival rate",
    "replicasForBacklog": "replicas needed to clear the backlog",
    "replicasForInFlight": "replicas occupied by long-running messages",
    "failing": "fraction of messages that fail",
}
_POLICY_DESCRIPTIONS = {
    "wait": "target queueing time",
    "quantile": "fraction of messages that must meet the target",
    "min": "minimum replicas",
    "max": "maximum replicas",
    "lead": "replica startup time, overriding the measured value",
    "idle": "idle time before scaling to zero",
    "stabilization": "stabilization window for scaling down",
}
_TIMESTAMP_DESCRIPTIONS = {
    "countedAt": "time of the broker's queue statistics",
    "reportedAt": "time of the oldest instance load report",
    "decidedAt": "time of this decision",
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


def explanation_table(body: list[dict[str, Any]]) -> Table:
    """Return the table of `meshq scale explain`, with one row for each term of each topic."""
    columns: Columns = {"TERM": itemgetter(0), ">VALUE": itemgetter(1), "DESCRIPTION": itemgetter(2)}
    return build_table((line for row in body for line in _build_explanation_rows(row)), "", columns)


def _build_explanation_rows(row: dict[str, Any]) -> Iterable[tuple[Cell, ...]]:
    yield Cell("topic"), Cell(row["topic"], "bold"), Cell(f"version {row['version']}")
    yield Cell("desired"), Cell(format_value(row["desired"]), "bold"), Cell(sanitize_line(row["reason"]))
    if row["limitedBy"]:
        yield Cell("limitedBy"), Cell(row["limitedBy"], "yellow"), Cell("the rule that limited the replica count")
    if row["stale"]:
        yield Cell("stale"), Cell("yes", "red"), Cell("metrics are missing or outdated, so scale-down is suspended")
    for name, value in row["terms"].items():
        yield Cell(name), Cell(_format_number(value)), Cell(_SCALING_TERM_DESCRIPTIONS.get(name, ""))
    for name, value in row["policy"].items():
        yield Cell(f"policy.{name}"), Cell(format_value(value)), Cell(_POLICY_DESCRIPTIONS.get(name, ""))
    for name, description in _TIMESTAMP_DESCRIPTIONS.items():
        yield Cell(name), Cell(format_value(row[name])), Cell(description)


def _format_number(value: float | None) -> str:
    """Format a number with four significant digits, or as an integer from 1000 upwards."""
    return format_value(None if value is None else f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}")


def _format_service_time(seconds: float | None) -> str:
    """Format a time as milliseconds below one second (0.4ms, 50ms), otherwise like `format_duration`."""
    return format_duration(seconds) if seconds is None or seconds >= 1 else f"{seconds * 1000:.3g}ms"


def simulate(
    files: Annotated[list[Path], typer.Argument(metavar="TRACE...", help="Traffic traces, as CSV files.")],
    policy: Annotated[
        str | None,
        typer.Option(metavar="SETTINGS", help="Scaling policy, such as wait=10s,max=60. Default: each trace's own."),
    ] = None,
    seed: Annotated[int, typer.Option(metavar="N", help="Random seed for startup times and polling times.")] = 0,
    output: FormatOption = OutputFormat.TABLE,
) -> None:
    """Simulate the autoscaler on traffic traces.

    Reports how long messages would wait, and how many pod-hours the replicas would cost.

    A trace is a CSV file with the header `at,service` and one line per message, sorted by time: its arrival time in
    seconds from the start, and its service time in seconds. Settings such as `# slots: 16` (concurrent messages per
    replica) may precede the header.

    A message is late if it waited longer than the target. A reversal is a scaling change followed by one in the
    opposite direction within ten minutes. The same traces and seed always give the same results.
    """
    from meshq.scaling.simulate.simulation import SimulatedRun, trace_as_json

    results = [{**trace_as_json(trace), **SimulatedRun(trace, seed).run()} for trace in _read_traces(files, policy)]
    rounded_results = [
        {key: round(value, 2) if isinstance(value, float) else value for key, value in row.items()} for row in results
    ]
    write_output(rounded_results, _simulation_results_table, output)


def _simulation_results_table(body: list[dict[str, Any]]) -> Table:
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
        key, separator, value = (text.strip() for text in part.partition("="))
        if not separator:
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
    """The autoscaler integrations of `meshq scale manifest --for`."""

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
VersionOption = Annotated[
    str | None,
    typer.Option(metavar="MAJOR", help="Major version that the Deployment runs, if the service has several."),
]
NamespaceOption = Annotated[str, typer.Option(metavar="NAME", help="Namespace of the Deployment.")]
DeploymentOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="Name of the Deployment. Default: the service name.")
]
MinReplicasOption = Annotated[
    int | None,
    typer.Option(
        "--min", metavar="N", min=0, help="Minimum replicas for KEDA or the HPA. Default: the lowest supported."
    ),
]
MaxReplicasOption = Annotated[
    int | None,
    typer.Option(
        "--max", metavar="N", min=1, help=f"Maximum replicas for KEDA or the HPA. Default: {DEFAULT_MAX_REPLICAS}."
    ),
]
SignalsAddressOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Address of `meshq signals`. Default: meshq-signals.meshq:3591."),
]
KubernetesVersionOption = Annotated[str, typer.Option(metavar="VERSION", help="Kubernetes version of the cluster.")]
ScaleToZeroOption = Annotated[
    bool, typer.Option("--scale-to-zero", help="Let the HPA scale to zero. Requires the HPAScaleToZero feature gate.")
]
WithApiserviceOption = Annotated[
    bool,
    typer.Option(
        "--with-apiservice",
        help="Also print the manifests that register `meshq signals` for external metrics. Only for an HPA.",
    ),
]


def manifest(
    service: ServiceVersionArgument,
    autoscaler: AutoscalerOption,
    version: VersionOption = None,
    namespace: NamespaceOption = "default",
    deployment: DeploymentOption = None,
    min_replicas: MinReplicasOption = None,
    max_replicas: MaxReplicasOption = None,
    address: SignalsAddressOption = None,
    kubernetes: KubernetesVersionOption = "1.35",
    scale_to_zero: ScaleToZeroOption = False,
    with_apiservice: WithApiserviceOption = False,
) -> None:
    """Print the Kubernetes manifests that autoscale a service.

    Pipe the output to `kubectl apply -f -`. The manifests do not contain the scaling policy: set that under `scale` in
    the route policy, with `meshq route set`.
    """
    from meshq.scaling.manifests import ManifestOptionError, ManifestOptions, parse_kubernetes_version, render

    name, separator, suffix = service.partition("@")
    if separator and version is not None and version != suffix:
        raise typer.BadParameter(f"{service} already specifies a different major version", param_hint="--version")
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

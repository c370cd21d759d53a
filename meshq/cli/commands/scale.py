"""`meshq scale`: how many replicas each version of each service should have, and why."""

from collections.abc import Iterable
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.connect import SCALE_SECONDS, ServiceAndMajor, SignalsUrl, ask, decisions, request, signals_reached
from meshq.cli.output import AsFormat, ControlUrl, Format, Watch, polled, show, write
from meshq.cli.tables import Cell, Columns, Table, clean, duration, rate, shown, table
from meshq.core.names import BadName, check_service, parse_major
from meshq.core.scaling.model import DEFAULT_MAX

if TYPE_CHECKING:
    from meshq.scaling.simulate.traces import Trace

EVERY_SECONDS = 2.0

app = typer.Typer(
    help="How many replicas each version should have, and why. Also manifests for Kubernetes, and simulations.",
    no_args_is_help=True,
)


def status(
    output: AsFormat = Format.TABLE, watch: Watch = False, signals: SignalsUrl = None, control: ControlUrl = None
) -> None:
    """Show how many replicas every version should have, and why."""
    with signals_reached(signals, control) as way:
        rows = polled(way, lambda: ask(way, request("GET", "/v1/scale"), SCALE_SECONDS), EVERY_SECONDS)
        show(rows, status_table, output, watch)


def explain(
    service: ServiceAndMajor,
    output: AsFormat = Format.TABLE,
    watch: Watch = False,
    signals: SignalsUrl = None,
    control: ControlUrl = None,
) -> None:
    """Show the terms behind the number of replicas, and the rule that held it back."""
    name, _, major = service.partition("@")
    with signals_reached(signals, control) as way:
        show(polled(way, lambda: decisions(way, name, major), EVERY_SECONDS), terms_table, output, watch)


_TERMS = {
    "arrivalRate": "messages a second that are expected",
    "serviceSeconds": "seconds of work a message",
    "variation": "squared coefficient of variation of these seconds",
    "oldestAgeSeconds": "seconds that the oldest has waited",
    "leadSeconds": "seconds that a replica takes to start",
    "eachRate": "messages a second that one replica can do",
    "slots": "messages at once of one replica",
    "waiting": "messages in the queues",
    "inFlight": "messages at the apps",
    "spooled": "messages in the spools of their senders",
    "replicas": "instances",
    "ready": "instances that take messages",
    "flow": "replicas that keep up with new messages",
    "drain": "replicas that work off the backlog",
    "atWork": "replicas busy with long work",
    "failing": "share of the messages that fail",
}
_POLICY = {
    "wait": "that a message may wait...",
    "quantile": "...for this share of all messages",
    "min": "fewest replicas",
    "max": "most replicas",
    "lead": "that a replica takes to start, instead of the measured time",
    "idle": "without any work before the last replica goes",
    "stabilization": "for which a need is remembered before replicas are removed",
}
_DATES = {
    "countedAt": "when the broker counted",
    "reportedAt": "when the instances reported, the first of them",
    "decidedAt": "when this was decided",
}


def status_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "TOPIC": "topic",
        "VERSION": "version",
        ">REPLICAS": "replicas",
        ">DESIRED": lambda row: Cell(shown(row["desired"]), "yellow" if row["desired"] != row["replicas"] else ""),
        ">WAITING": "ready",
        ">IN FLIGHT": "inFlight",
        ">IN/S": lambda row: rate(row["arrivalRate"]),
        ">TAKES": lambda row: _takes(row["serviceSeconds"]),
        ">OLDEST": lambda row: duration(row["oldestAgeSeconds"]),
        "REASON": lambda row: Cell(
            f"{'stale: ' if row['stale'] else ''}{clean(row['reason'])}", "red" if row["stale"] else ""
        ),
    }
    return table(body, "no services: none has registered yet", columns)


def terms_table(body: list[dict[str, Any]]) -> Table:
    """One line for each term of each topic."""
    return Table(("WHAT", "VALUE", "MEANING"), [line for row in body for line in _lines(row)], "", frozenset({1}))


def _lines(row: dict[str, Any]) -> Iterable[tuple[Cell, ...]]:
    yield Cell("topic"), Cell(row["topic"], "bold"), Cell(f"version {row['version']}")
    yield Cell("desired"), Cell(shown(row["desired"]), "bold"), Cell(clean(row["reason"]))
    if row["held"]:
        yield Cell("held"), Cell(row["held"], "yellow"), Cell("the rule that decided")
    if row["stale"]:
        yield Cell("stale"), Cell("yes", "red"), Cell("figures are missing or old, so no replica is removed")
    for name, value in row["terms"].items():
        yield Cell(name), Cell(_figure(value)), Cell(_TERMS.get(name, ""))
    for name, value in row["policy"].items():
        yield Cell(f"policy.{name}"), Cell(shown(value)), Cell(_POLICY.get(name, ""))
    for name, meaning in _DATES.items():
        yield Cell(name), Cell(shown(row[name])), Cell(meaning)


def _figure(value: float | None) -> str:
    """Four significant digits, or the whole number from 1000 on."""
    return shown(None if value is None else f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}")


def _takes(seconds: float | None) -> str:
    """Milliseconds below one second (0.4ms, 50ms), otherwise as `duration`."""
    return duration(seconds) if seconds is None or seconds >= 1 else f"{seconds * 1000:.3g}ms"


def simulate(
    files: Annotated[list[Path], typer.Argument(metavar="TRACE...", help="Traffic traces, as CSV files.")],
    policy: Annotated[
        str | None,
        typer.Option(metavar="P", help="The scaling policy, such as wait=10s,max=60. Default: the one in each trace."),
    ] = None,
    seed: Annotated[int, typer.Option(metavar="N", help="The seed of start-up times and of the times of looks.")] = 0,
    output: AsFormat = Format.TABLE,
) -> None:
    """Replay traces through meshq's scaling rule: how long messages would wait, and what the replicas would cost.

    A trace has the heading `at,service` and one line per message, sorted by time: its arrival in seconds from the
    start, and its processing time in seconds. Lines such as `# slots: 16` (concurrent messages per replica) may
    precede the heading.

    A message is late if it waited longer than the target. A reversal is a change in the other direction within ten
    minutes. The same traces and seed give the same figures.
    """
    from meshq.scaling.simulate.simulation import SimulatedRun, about

    found = [{**about(trace), **SimulatedRun(trace, seed).figures()} for trace in _read_traces(files, policy)]
    rounded = [
        {key: round(value, 2) if isinstance(value, float) else value for key, value in row.items()} for row in found
    ]
    write(rounded, _outcomes_table, output)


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
    return table(body, "no traces", columns)


def _read_traces(files: list[Path], policy: str | None) -> "list[Trace]":
    from meshq.formats.scaling_policy import parse_text_settings
    from meshq.scaling.simulate.traces import BadTrace, read

    given: dict[str, Any] = {}
    for part in () if policy is None else policy.split(","):
        key, equals, value = (each.strip() for each in part.partition("="))
        if not equals:
            raise typer.BadParameter(f"{part!r} is not a setting such as wait=10s", param_hint="--policy")
        given[key] = value
    try:
        traces = [read(file) for file in files]
        return [replace(trace, policy=parse_text_settings(given, trace.policy)) for trace in traces]
    except BadTrace as error:
        raise typer.BadParameter(str(error), param_hint="TRACE") from error
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--policy") from error


class For(StrEnum):
    KEDA = "keda"
    HPA = "hpa"
    DIRECT = "direct"


Kind = Annotated[
    For,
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
    typer.Option("--max", metavar="N", min=1, help=f"The maximum of KEDA or the HPA. Default: {DEFAULT_MAX}."),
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
    kind: Kind,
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

    name, at, suffix = service.partition("@")
    if at and version is not None and version != suffix:
        raise typer.BadParameter(f"{service} names another version already", param_hint="--version")
    major = suffix if at else version
    try:
        options = ManifestOptions(
            service=check_service(name),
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
        text = render(options, kind.value)
    except BadName as error:
        raise typer.BadParameter(str(error)) from error
    except ManifestOptionError as error:
        raise typer.BadParameter(str(error), param_hint=error.option) from error
    typer.echo(text, nl=False)


for command in (manifest, simulate, status, explain):
    app.command()(command)

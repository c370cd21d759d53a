"""Formats the results as Markdown tables: medians over the rounds, with each rate relative to its round's baseline."""

from collections.abc import Iterable, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.rounds import MESH, MOLECULER, NGINX, PIKA, QUEUED, STALL, Samples, Workload
from benchmarks.stall import AFTER_SECONDS

IDLE_TARGET_MB = 33


class IdleSidecar(NamedTuple):
    private_mb: float
    """Anonymous memory. The rest of the resident memory is mapped files, which the pods on a node share."""
    resident_mb: float
    scraped_private_mb: float
    """Private memory after the first request for /metrics, which loads the Prometheus client."""
    startup_seconds: float
    is_compiled: bool

    def __str__(self) -> str:
        return (
            f"An idle sidecar has {self.private_mb:.1f} MB of private memory, and {self.resident_mb:.1f} MB of resident "
            f"memory in total. Once its metrics have been scraped, it has {self.scraped_private_mb:.1f} MB of private "
            f"memory. It was ready {self.startup_seconds:.2f} s after its start."
        )


def format_table(heading: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table whose first column is left-aligned and whose other columns are right-aligned."""
    lines = [f"| {' | '.join(cell or '-' for cell in cells)} |" for cells in (heading, *rows)]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(heading) - 1), *lines[1:]])


def format_spread(ratios: Sequence[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})" if ratios else ""


def _format_median(values: Iterable[float | None], spec: str) -> str:
    known = [value for value in values if value is not None]
    return format(median(known), spec) if known else ""


def _compute_ratios(workload: Workload, case: str, samples: Samples) -> list[float]:
    """Return the case's rate in each round, divided by the baseline's. The list is empty if the case has not run."""
    baselines = samples[workload.name, workload.baseline]
    return [sample.rate / baselines[index].rate for index, sample in enumerate(samples.get((workload.name, case), ()))]


def _format_recovery(workload: Workload, samples: Samples) -> str:
    rows = []
    for name, case in workload.cases.items():
        rounds = [sample.recovery for sample in samples[workload.name, name] if sample.recovery]
        rows.append(
            (
                case.label,
                _format_median((each.arrival_rate for each in rounds), ",.0f"),
                format_spread([each.seconds for each in rounds])
                .replace(" (inf-inf)", "")
                .replace("inf", f"over {AFTER_SECONDS:g}"),
                _format_median((each.before_ms for each in rounds), ",.1f"),
                _format_median((each.after_ms for each in rounds), ",.1f"),
                f"{sum(each.failures for each in rounds):,}",
            )
        )
    latency = ("Latency before (ms)", "Latency at the end (ms)")
    return format_table(("Case", "Arrivals/s", "Recovery (s)", *latency, "Failed calls, all rounds"), rows)


def format_workload(workload: Workload, samples: Samples, show_targets: bool = False) -> str:
    """Format all cases of one workload."""
    if workload.name == STALL:
        return _format_recovery(workload, samples)
    rows = []
    for name, case in workload.cases.items():
        rounds = samples[workload.name, name]
        share = _format_median((sample.fast_path_share for sample in rounds), ".0%")
        target = f", target {workload.targets[name]}" if show_targets and name in workload.targets else ""
        rows.append(
            (
                case.label + (f" ({share} of calls sent directly)" if share else ""),
                _format_median((sample.rate for sample in rounds), ",.0f"),
                "1" if name == workload.baseline else format_spread(_compute_ratios(workload, name, samples)) + target,
                _format_median((sample.p50_ms for sample in rounds), ".1f"),
                _format_median((sample.p99_ms for sample in rounds), ".1f"),
                *(
                    _format_median((sample.cpu_us.get(role) for sample in rounds), ",.0f")
                    for role in ("broker", "sidecars", "apps")
                ),
            )
        )
    cpu = ("Broker CPU (µs)", "Sidecar CPU (µs)", "App CPU (µs)")
    return format_table(("Case", "Messages/s", "Ratio to baseline", "p50 (ms)", "p99 (ms)", *cpu), rows)


def format_targets(workloads: Sequence[Workload], samples: Samples, idle: IdleSidecar) -> str:
    """Format meshq's ratios to plain pika, with and without the fast path, next to their targets."""
    rows = []
    for workload in workloads:
        if workload.baseline == PIKA:
            row = [workload.title]
            for case in (MESH, QUEUED):
                row += [format_spread(_compute_ratios(workload, case, samples)), str(workload.targets.get(case, ""))]
            rows.append(row)
    memory = f"{idle.private_mb:.1f} MB ({idle.scraped_private_mb:.1f} once scraped)"
    rows.append(["Idle sidecar, private memory", memory, f"at most {IDLE_TARGET_MB} MB", "", ""])
    return format_table(("Ratio to plain pika", "meshq", "Target", "`fastPath: false`", "Target"), rows)


def format_summary(workloads: Sequence[Workload], samples: Samples) -> str:
    """Format one row per workload, with the rate of each system and meshq's latency."""
    rows = []
    for workload in workloads:
        if workload.baseline == PIKA:
            row = [workload.title]
            for case in (PIKA, MESH, QUEUED, MOLECULER, NGINX):
                rate = _format_median((sample.rate for sample in samples.get((workload.name, case), ())), ",.0f")
                ratio = _format_median(_compute_ratios(workload, case, samples), ".2f")
                row.append(f"{rate} ({ratio}×)" if rate and case != PIKA else rate)
            rounds = samples[workload.name, MESH]
            p50, p99 = (
                _format_median((getattr(sample, key) for sample in rounds), ".1f") for key in ("p50_ms", "p99_ms")
            )
            rows.append([*row, p50 and f"{p50}, {p99}"])
    heading = (
        "Messages/s",
        "Plain pika",
        "meshq",
        "`fastPath: false`",
        "Moleculer, tuned",
        "nginx sidecars",
        "meshq p50, p99 (ms)",
    )
    return format_table(heading, rows)


def format_overview(samples: Samples) -> str:
    """Format the README's table: what meshq costs, compared with a pair of conventional proxies."""
    labels = {NGINX: "nginx sidecars, no queue", MESH: "meshq", QUEUED: "meshq with `fastPath: false`"}
    latency = {case: median(sample.p50_ms for sample in samples["sequential", case]) for case in labels}
    rows = [
        (
            label,
            f"{latency[case]:.1f} ms",
            "" if case == NGINX else f"{latency[case] - latency[NGINX]:.1f} ms",
            _format_median((sample.rate for sample in samples["concurrent", case]), ",.0f"),
        )
        for case, label in labels.items()
    ]
    return format_table(("Path", "Median latency", "Added latency", "Calls/s, 32 concurrent"), rows)

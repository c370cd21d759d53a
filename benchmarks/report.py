"""Formats the results as Markdown tables: medians over the rounds, with each rate relative to its round's baseline."""

import math
from collections.abc import Iterable, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.rounds import CAPTURED, ENVOY, MESH, NGINX, Samples, Workload

_CPU_ROLES = {"sidecars": "Sidecars", "broker": "Broker", "redis": "Redis"}
SIZING_HEADROOM = 1.5
"""A sidecar's CPU request as a multiple of its measured use, for bursts and for the dearer of the two directions."""
REQUEST_STEP_MILLICORES = 50


class IdleSidecar(NamedTuple):
    private_mb: float
    """Anonymous memory. The rest of the resident memory is mapped files, which the pods on a node share."""
    resident_mb: float
    scraped_private_mb: float
    """Private memory after the first request for /metrics, which loads the Prometheus client."""
    startup_seconds: float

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


def format_spread(values: Sequence[float]) -> str:
    """Format the median of the rounds, and their range if they differ."""
    spread = f" ({min(values):.2f}-{max(values):.2f})" if len(set(values)) > 1 else ""
    return _format_median(values, ".2f") + spread


def _format_median(values: Iterable[float | None], spec: str) -> str:
    known = [value for value in values if value is not None]
    return format(median(known), spec) if known else ""


def _compute_ratios(workload: Workload, case: str, samples: Samples) -> list[float]:
    """Return the case's rate in each round, divided by the baseline's. The list is empty if the case has not run."""
    baselines = samples[workload.name, workload.baseline]
    return [sample.rate / baselines[index].rate for index, sample in enumerate(samples.get((workload.name, case), ()))]


def _format_open_loop(workload: Workload, samples: Samples) -> str:
    rows = []
    for name, case in workload.cases.items():
        rounds = samples[workload.name, name]
        millicores = [
            _format_median((each.cpu_us[role] * each.rate / 1000 for each in rounds if role in each.cpu_us), ",.0f")
            for role in _CPU_ROLES
        ]
        latencies = [_format_median((getattr(each, key) for each in rounds), ",.1f") for key in ("p50_ms", "p99_ms")]
        failures = sum(each.failures for each in rounds)
        rows.append(
            (case.label, *latencies, f"{failures} of {failures + sum(each.messages for each in rounds):,}", *millicores)
        )
    return format_table(
        ("Case", "p50 (ms)", "p99 (ms)", "Failed calls", *(f"{name} (m)" for name in _CPU_ROLES.values())), rows
    )


def _format_tokens(workload: Workload, samples: Samples) -> str:
    rows = []
    for name, case in workload.cases.items():
        rounds = samples[workload.name, name]
        keys = ("first_token_ms", "p50_ms", "p99_ms")
        latencies = [_format_median((getattr(each, key) for each in rounds), ",.1f") for key in keys]
        cpu = [_format_median((each.cpu_us.get(role) for each in rounds), ",.0f") for role in ("sidecars", "broker")]
        rows.append((case.label, *latencies, *cpu))
    latency_titles = ("First token, p50 (ms)", "Each token, p50 (ms)", "Each token, p99 (ms)")
    return format_table(("Case", *latency_titles, "Sidecars (µs)", "Broker (µs)"), rows)


def format_sizing(workloads: Sequence[Workload], samples: Samples) -> str:
    """Format the sizing guide, from the captured calls at each fixed rate."""
    rows = []
    for workload in workloads:
        if workload.name.startswith("rate-"):
            rounds = samples[workload.name, CAPTURED]
            sidecar = median(each.cpu_us["sidecars"] * each.rate / 1000 for each in rounds) / 2
            broker = median(each.cpu_us["broker"] * each.rate / 1000 for each in rounds)
            request = REQUEST_STEP_MILLICORES * math.ceil(SIZING_HEADROOM * sidecar / REQUEST_STEP_MILLICORES)
            rows.append((workload.name.removeprefix("rate-"), f"{sidecar:.0f}m", f"`{request}m`", f"{broker:.0f}m"))
    heading = ("Calls a second in one pod", "Measured CPU", "`meshq.io/sidecar-cpu-request`", "All RabbitMQ nodes")
    return format_table(heading, rows)


def format_workload(workload: Workload, samples: Samples) -> str:
    """Format all cases of one workload."""
    if samples[workload.name, workload.baseline][0].first_token_ms is not None:
        return _format_tokens(workload, samples)
    if workload.is_open_loop:
        return _format_open_loop(workload, samples)
    rows = []
    for name, case in workload.cases.items():
        rounds = samples[workload.name, name]
        share = _format_median((sample.fast_path_share for sample in rounds), ".0%")
        rows.append(
            (
                case.label + (f" ({share} of calls on the fast path)" if share else ""),
                _format_median((sample.rate for sample in rounds), ",.0f"),
                "1" if name == workload.baseline else format_spread(_compute_ratios(workload, name, samples)),
                _format_median((sample.p50_ms for sample in rounds), ".1f"),
                _format_median((sample.p99_ms for sample in rounds), ".1f"),
                *(
                    _format_median((sample.cpu_us.get(role) for sample in rounds), ",.0f")
                    for role in (*_CPU_ROLES, "apps")
                ),
            )
        )
    cpu = [f"{name} (µs)" for name in (*_CPU_ROLES.values(), "Apps")]
    return format_table(("Case", "Messages/s", "Ratio to baseline", "p50 (ms)", "p99 (ms)", *cpu), rows)


def format_overview(samples: Samples) -> str:
    """Format the summary for the README and the benchmarks page: what meshq gives, and then what that costs."""
    proxies = {"Envoy": ENVOY, "nginx": NGINX}
    balancers = {"Envoy": "least-request", "nginx": "least-conn"}
    task_queues = {"Celery": "celery", "Dramatiq": "dramatiq"}

    def format_row(title: str, workload: str, mesh: str, others: dict[str, str], key: str, spec: str) -> list[str]:
        def format_case(case: str) -> str:
            return spec.format(median(getattr(sample, key) for sample in samples[workload, case]))

        return [title, format_case(mesh), ", ".join(f"{name} {format_case(case)}" for name, case in others.items())]

    restart = samples["restart", MESH][0]
    call_count = restart.messages + restart.failures
    rows = [
        format_row(
            f"Failed calls of {call_count} while the app restarts", "restart", MESH, proxies, "failures", "{:.0f}"
        ),
        format_row("p99 latency with one slow worker of four", "unequal", MESH, balancers, "p99_ms", "{:,.0f} ms"),
        format_row("Jobs completed a second, with stored results", "jobs", MESH, task_queues, "rate", "{:,.0f}"),
        format_row(
            "Median time from a job's submission to its result", "result", MESH, task_queues, "p50_ms", "{:.1f} ms"
        ),
        format_row("Median latency at 200 calls a second", "rate-200", CAPTURED, proxies, "p50_ms", "{:.1f} ms"),
        format_row("Calls a second, 32 concurrent", "concurrent", CAPTURED, proxies, "rate", "{:,.0f}"),
    ]
    return format_table(("Case", "meshq", "Compared with"), rows)

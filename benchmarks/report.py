"""Formats the results as Markdown tables: medians and ranges over the rounds, with each rate relative to its round's baseline."""

import math
from collections.abc import Iterable, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.rounds import BULLMQ, CAPTURED, CELERY, DRAMATIQ, ENVOY, MESH, NGINX, SDK, TASKIQ, Samples, Workload

_CPU_ROLES = {"sidecars": "Sidecars", "broker": "Broker", "redis": "Redis"}
SIZING_HEADROOM = 1.5
"""A sidecar's CPU request as a multiple of its measured use, for bursts and for the dearer of the two directions."""
REQUEST_STEP_MILLICORES = 50
_KEY_RATIOS = (
    ("Drain rate with an HTTP worker, to Dramatiq's", "jobs", MESH, DRAMATIQ, "rate"),
    ("Drain rate with an SDK worker, to Dramatiq's", "jobs", SDK, DRAMATIQ, "rate"),
    ("Time to a result with an HTTP worker, to Celery's", "result", MESH, CELERY, "p50_ms"),
    ("Time to a result with an HTTP worker, to Dramatiq's", "result", MESH, DRAMATIQ, "p50_ms"),
    ("Time to a result with an SDK worker, to Celery's", "result", SDK, CELERY, "p50_ms"),
    ("Time to a result with an SDK worker, to Dramatiq's", "result", SDK, DRAMATIQ, "p50_ms"),
    ("Rate of ordered events, to that of plain ones", "ordered", "keys", MESH, "rate"),
    ("Time of a call with an idempotency key, to that of a plain one", "keyed", "key", MESH, "p50_ms"),
)
"""A title, a workload, a case, the case that it is divided by, and the field of their samples."""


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


def format_spread(values: Iterable[float | None], spec: str = ".2f") -> str:
    """Format the median of the rounds, and their range if they differ."""
    known = [value for value in values if value is not None]
    return _format_median(known, spec) + (f" ({_format_range(known, spec)})" if len(set(known)) > 1 else "")


def _format_range(values: Sequence[float], spec: str) -> str:
    return "-".join(dict.fromkeys(format(value, spec) for value in (min(values), max(values))))


def _format_median(values: Iterable[float | None], spec: str) -> str:
    known = [value for value in values if value is not None]
    return format(median(known), spec) if known else ""


def compute_ratios(workload: Workload, case: str, other: str, samples: Samples, key: str = "rate") -> list[float]:
    """Return a field of the case's sample in each round, divided by that of the case `other` with the same revision."""
    pairs = zip(samples[workload.name, case], samples[workload.name, workload.match_revision(other, case)], strict=True)
    return [getattr(sample, key) / getattr(divisor, key) for sample, divisor in pairs]


def format_key_ratios(workloads: Sequence[Workload], samples: Samples) -> str:
    """Format the ratios whose cases have run, with a column for each revision. Without any, the result is empty."""
    by_name = {workload.name: workload for workload in workloads}
    revisions = sorted({case.partition("@")[2] for workload in workloads for case in workload.cases})
    rows = []
    for title, name, case, other, key in _KEY_RATIOS:
        if (workload := by_name.get(name)) and {case, other} <= workload.cases.keys():
            cases = [f"{case}@{revision}" if revision else case for revision in revisions]
            rows.append(
                [title, *(format_spread(compute_ratios(workload, each, other, samples, key)) for each in cases)]
            )
    return format_table(["Ratio", *(revision or "meshq" for revision in revisions)], rows) if rows else ""


def _format_open_loop(workload: Workload, samples: Samples) -> str:
    rows = []
    for name, case in workload.cases.items():
        rounds = samples[workload.name, name]
        millicores = [
            _format_median((each.cpu_us[role] * each.rate / 1000 for each in rounds if role in each.cpu_us), ",.0f")
            for role in _CPU_ROLES
        ]
        latencies = [format_spread((getattr(each, key) for each in rounds), ",.1f") for key in ("p50_ms", "p99_ms")]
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
        latencies = [format_spread((getattr(each, key) for each in rounds), ",.1f") for key in keys]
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
        is_baseline = name == workload.match_revision(workload.baseline, name)
        rows.append(
            (
                case.label + (f" ({share} of calls on the fast path)" if share else ""),
                format_spread((sample.rate for sample in rounds), ",.0f"),
                "1" if is_baseline else format_spread(compute_ratios(workload, name, workload.baseline, samples)),
                format_spread((sample.p50_ms for sample in rounds), ".1f"),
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
    """Format the summary for the README: what meshq gives, and then what that costs.

    Each figure is the range of the rounds.
    """
    proxies = {"Envoy": ENVOY, "nginx": NGINX}
    balancers = {"Envoy": "least-request", "nginx": "least-conn"}
    task_queues = {"Celery": CELERY, "Dramatiq": DRAMATIQ, "Taskiq": TASKIQ, "BullMQ": BULLMQ}

    def format_row(title: str, workload: str, mesh: str, others: dict[str, str], key: str, spec: str) -> list[str]:
        def format_case(case: str) -> str:
            values = [getattr(sample, key) for sample in samples[workload, case]]
            return _format_range(values, spec) + (" ms" if key.endswith("_ms") else "")

        return [title, format_case(mesh), ", ".join(f"{name} {format_case(case)}" for name, case in others.items())]

    restart = samples["restart", MESH][0]
    call_count = restart.messages + restart.failures
    rows = [
        format_row(f"Failed calls of {call_count} while the app restarts", "restart", MESH, proxies, "failures", ".0f"),
        format_row("p99 latency with one slow worker of four", "unequal", MESH, balancers, "p99_ms", ",.0f"),
        format_row("Jobs completed a second, with stored results", "jobs", MESH, task_queues, "rate", ",.0f"),
        format_row("Median time from a job's submission to its result", "result", MESH, task_queues, "p50_ms", ".1f"),
        format_row("Median latency at 200 calls a second", "rate-200", CAPTURED, proxies, "p50_ms", ".1f"),
        format_row("Calls a second, 32 concurrent", "concurrent", CAPTURED, proxies, "rate", ",.0f"),
    ]
    return format_table(("Case", "meshq", "Compared with"), rows)

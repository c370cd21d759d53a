"""The results of benchmarks/registry.py, and tables that compare them with the performance budget."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

REDIS_CORES_BUDGET = 1.0
HEARTBEAT_P99_BUDGET_MS = 20.0
PROPAGATION_BUDGET_MS = 2000.0
"""Every sidecar must apply a route policy within 2 s."""
TITLE = (
    "### The registry with {instances:,} instances of {services} services, each watching "
    "(simulated by {processes} processes on the same machine)"
)
HEADER = (
    "| phase | Redis CPU, cores (budget) | heartbeats/s | heartbeat p50 ms | p99 ms (budget) | simulator CPU, cores "
    "| simulator lag: p50, p99 ms | snapshots/s | commands/s | Redis output MB/s | failed | steal % |\n"
    "|---|---|---|---|---|---|---|---|---|---|---|---|"
)


class StateChange(NamedTuple):
    started_at: float
    """Monotonic time at which the change was sent to the registry."""
    revision: int
    """The first registry revision that includes the change."""


@dataclass
class Phase:
    """The measurements of one benchmark phase. CPU usage is in cores."""

    name: str
    seconds: float
    redis_cores: float
    simulator_cores: float
    """CPU usage of all simulator processes together."""
    commands: float
    """Redis commands per second, over all connections."""
    sent_mb: float
    """Megabytes per second sent by Redis."""
    heartbeats: float
    """Heartbeats per second."""
    heartbeat_p50_ms: float
    heartbeat_p99_ms: float
    loop_lag_p50_ms: float
    loop_lag_p99_ms: float
    """Event-loop lag of the simulator processes."""
    snapshots: float
    """Snapshots read per second."""
    errors: dict[str, int]
    """Number of failed registry calls, by error message."""
    steal_percent: float
    """CPU steal time: the share taken by other guests of the host. A phase with a high value is unreliable."""
    propagation_ms: list[list[float]] = field(default_factory=list)
    """For each change, the sorted delays until each watcher had a snapshot that included it."""

    def __str__(self) -> str:
        text = (
            f"{self.name}: Redis {self.redis_cores:.2f} cores, simulators {self.simulator_cores:.2f}, {self.heartbeats:.0f} heartbeats/s, "
            f"p50 {self.heartbeat_p50_ms:.1f} p99 {self.heartbeat_p99_ms:.1f} ms"
        )
        longest = [times[-1] for times in self.propagation_ms if times]
        return f"{text}, changes reached all watchers within {max(longest):.0f} ms" if longest else text


@dataclass
class Result:
    instances: int
    services: int
    processes: int
    registration_seconds: float
    """Time to register all instances concurrently."""
    bytes_per_instance: float
    """Redis dataset memory per instance, excluding connections."""
    memory_mb: float
    rss_mb: float
    clients_mb: float
    """The part of `memory_mb` that client connections use."""
    connections: int
    phases: list[Phase]


def format_table(result: Result) -> str:
    parts = [TITLE.format(**vars(result)), _format_phases(result.phases)]
    parts += [
        f"{phase.name}: {count} times: {error}" for phase in result.phases for error, count in phase.errors.items()
    ]
    changes = [times for phase in result.phases for times in phase.propagation_ms]
    if changes:
        parts.append(_format_propagation(changes, result.instances))
    parts.append(
        f"Redis: {result.bytes_per_instance:,.0f} bytes per instance; {result.memory_mb:.0f} MB in total (resident {result.rss_mb:.0f}), "
        f"of which {result.clients_mb:.0f} MB for {result.connections:,} connections. "
        f"All instances registered within {result.registration_seconds:.1f} s."
    )
    parts.append(
        "Latencies include the simulators' own event-loop lag. If Redis had the cores to itself, heartbeats and "
        "changes would be faster by about that amount."
    )
    return "\n\n".join(parts)


def _format_phases(phases: Sequence[Phase]) -> str:
    rows = [
        f"| {phase.name} | {_format_with_budget(phase.redis_cores, REDIS_CORES_BUDGET, '.2f')} | {phase.heartbeats:,.0f} | {phase.heartbeat_p50_ms:.1f} "
        f"| {_format_with_budget(phase.heartbeat_p99_ms, HEARTBEAT_P99_BUDGET_MS, '.1f')} | {phase.simulator_cores:.2f} "
        f"| {phase.loop_lag_p50_ms:.1f}, {phase.loop_lag_p99_ms:.1f} | {phase.snapshots:,.0f} | {phase.commands:,.0f} | {phase.sent_mb:.1f} | {sum(phase.errors.values())} "
        f"| {phase.steal_percent:.1f} |"
        for phase in phases
    ]
    return "\n".join([HEADER, *rows])


def _format_propagation(changes: Sequence[Sequence[float]], watchers: int) -> str:
    """Format the propagation delays. Each cell shows the median and the maximum over all changes."""
    rows = [
        f"| {len(changes)} changes | propagation delay p50, ms | p99 | max (budget) | watchers that missed it |",
        "|---|---|---|---|---|",
    ]
    percentiles = [(percentile(times, 50), percentile(times, 99), times[-1]) for times in changes if times]
    missed = sum(max(0, watchers - len(times)) for times in changes)
    if not percentiles:
        return "No watcher received any change."
    p50, p99, maxima = zip(*percentiles, strict=True)
    rows.append(
        f"| median (worst) | {median(p50):.0f} ({max(p50):.0f}) | {median(p99):.0f} ({max(p99):.0f}) "
        f"| {median(maxima):.0f} ({_format_with_budget(max(maxima), PROPAGATION_BUDGET_MS, '.0f')}) | {missed} |"
    )
    return "\n".join(rows)


def _format_with_budget(value: float, budget: float, format_spec: str) -> str:
    """Format a value, and mark whether it is within its budget."""
    return f"{value:{format_spec}} ({'≤' if value <= budget else '**over**'} {budget:g})"


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return a percentile of sorted values, or 0.0 if there are none."""
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))] if ordered else 0.0

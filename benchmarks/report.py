"""Formats the result tables: medians over rounds, with rate and p99 relative to the same round's baseline."""

from collections.abc import Iterable
from statistics import median

from benchmarks.measure import Sample

HEADER = (
    "| case | concurrency | messages/s | × baseline (range) | goal | p50 ms | p99 ms | p99 × baseline "
    "| CPU ms per message | RSS MB |\n"
    "|---|---|---|---|---|---|---|---|---|---|"
)
TITLES = {
    "calls": "Request-reply calls through two sidecars to an echo app, over HTTP or the SDK's link. "
    "Baseline: request-reply on plain pika.",
    "tracing": "Request-reply calls with tracing. Baseline: the same mesh with tracing off.",
    "gateway": "Request-reply calls through the gateway, over HTTP/1.1 and HTTP/2. Baseline: the same calls through a "
    "sidecar. nginx proxies them directly to the app, without a broker.",
    "durable": "Accepting durable calls: one POST each, confirmed by the broker, no consumer. "
    "Baseline: plain pika with the same confirm window.",
    "batch": "Publishing events in batches of 100, with one or four concurrent batches; p50 and p99 are per batch. "
    "Baseline: plain pika, which also publishes 100 at a time and waits for all their confirms.",
    "drain": "Draining a backlog of events into a no-op app, over HTTP or into an SDK handler. "
    "Baseline: plain pika with prefetch 500 and one ack per message.",
    "results": "Draining a backlog of durable calls into a no-op HTTP app, with one result per call. Baseline: plain "
    "pika as above, which publishes one message per delivery and waits for its confirm before the ack.",
}
GOALS = {"calls": 1.2, "durable": 0.9, "batch": 1.1, "drain": 0.4}
"""Target ratio of the mesh's rate to the baseline's, by group. For `calls` it applies at a concurrency of 32."""
SPOOL_GOAL = 0.5
MESH_CASE, SDK_CASE, EXTERNAL_QUEUE_CASE = "mesh", "mesh, SDK", "mesh, existing queue"
SDK_GOALS = {"calls": 1.2, "batch": 1.2, "drain": 0.6}
SAMPLED_CASE = "1 %"
TRACE_SAMPLE_RATIOS = {SAMPLED_CASE: "0.01", "all": "1"}
"""The share of calls that is traced, by case name."""
TRACING_GOALS = {"tracing": 0.95}
"""Goals for `SAMPLED_CASE`."""

HTTP1, HTTP2 = "HTTP/1.1", "HTTP/2"
GATEWAY_GOALS = {"gateway": 0.9}


def format_tables(samples: list[Sample]) -> str:
    parts = [
        f"### {title}\n\n{format_table(group)}"
        for name, title in TITLES.items()
        if (group := _select_group(samples, name))
    ]
    parts += filter(
        None, (_format_tracing_cpu(samples), _format_batch_vs_single(samples), _format_external_vs_mesh_queue(samples))
    )
    startup_times = [seconds for s in samples for seconds in s.extra.get("startupSeconds", {}).values()]
    if startup_times:
        parts.append(
            f"sidecars ready after {median(startup_times):.2f} s (max {max(startup_times):.2f}), {len(startup_times)} starts"
        )
    if samples:
        steal = [s.steal_percent for s in samples]
        parts.append(f"steal: median {median(steal):.1f} %, max {max(steal):.1f} %")
    return "\n\n".join(parts)


def _select_group(samples: list[Sample], name: str) -> list[Sample]:
    return [sample for sample in samples if sample.group == name]


def format_table(samples: list[Sample]) -> str:
    """Format the samples of one group as a Markdown table."""
    baselines = {(s.round, s.concurrency): s for s in samples if s.case == "baseline"}
    keys = sorted({(s.concurrency, s.case != "baseline", s.case) for s in samples}, reverse=True)
    rows = [HEADER]
    for concurrency, _, case in keys:
        group = [s for s in samples if (s.case, s.concurrency) == (case, concurrency)]
        rows.append(_format_row(case, concurrency, group, [baselines[s.round, concurrency] for s in group]))
    return "\n".join(rows)


def _format_row(case: str, concurrency: int, group: list[Sample], baselines: list[Sample]) -> str:
    name = group[0].group
    rates = [s.rate / baseline.rate for s, baseline in zip(group, baselines, strict=True)]
    p99_ratios = [
        s.p99_ms / baseline.p99_ms for s, baseline in zip(group, baselines, strict=True) if s.p99_ms and baseline.p99_ms
    ]
    goals = {MESH_CASE: GOALS, SDK_CASE: SDK_GOALS, SAMPLED_CASE: TRACING_GOALS, HTTP1: GATEWAY_GOALS}.get(case, {})
    goal = f"{goals[name]:g}" if name in goals and (name, concurrency) != ("calls", 1) else ""
    cpu = ", ".join(f"{name} {median(s.cpu_ms[name] for s in group):.3f}" for name in group[0].cpu_ms)
    rss = ", ".join(f"{name} {max(s.rss_mb[name] for s in group):.0f}" for name in group[0].rss_mb)
    return (
        f"| {case} | {concurrency} | {median(s.rate for s in group):,.0f} "
        f"| {format_spread(rates)} | {goal} "
        f"| {format_median_ms(s.p50_ms for s in group)} | {format_median_ms(s.p99_ms for s in group)} "
        f"| {f'{median(p99_ratios):.2f}' if p99_ratios else ''} | {cpu} | {rss} |"
    )


def format_median_ms(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{median(known):.1f}" if known else ""


def format_spread(ratios: list[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


def _format_tracing_cpu(samples: list[Sample]) -> str:
    """Format the CPU time per call of both sidecars with tracing, relative to that without."""
    cpu_ms = {
        (s.case, s.round): sum(ms for name, ms in s.cpu_ms.items() if name.startswith("sidecar"))
        for s in _select_group(samples, "tracing")
    }
    ratios = {
        case: [ms / cpu_ms["baseline", n] for (entry, n), ms in cpu_ms.items() if entry == case]
        for case in TRACE_SAMPLE_RATIOS
    }
    notes = ", ".join(
        f"{format_spread(entry)} with {case} of the calls traced" for case, entry in ratios.items() if entry
    )
    return f"CPU time of both sidecars × baseline: {notes}" if notes else ""


def _format_batch_vs_single(samples: list[Sample]) -> str:
    """Format the batch rate relative to the single-message baseline, if both were measured."""
    baselines = {s.round: s.rate for s in _select_group(samples, "durable") if s.case == "baseline"}
    mesh_samples = [s for s in _select_group(samples, "batch") if s.case == MESH_CASE and s.round in baselines]
    notes = []
    for concurrency in sorted({s.concurrency for s in mesh_samples}):
        ratios = [s.rate / baselines[s.round] for s in mesh_samples if s.concurrency == concurrency]
        notes.append(f"{format_spread(ratios)} with {concurrency} messages in flight")
    return f"batch rate × single-message baseline (confirm window 32): {', '.join(notes)}" if notes else ""


def _format_external_vs_mesh_queue(samples: list[Sample]) -> str:
    """Format the drain rate of an external queue relative to that of a mesh queue in the same round."""
    mesh_rates = {s.round: s.rate for s in _select_group(samples, "drain") if s.case == MESH_CASE}
    ratios = [s.rate / mesh_rates[s.round] for s in samples if s.case == EXTERNAL_QUEUE_CASE and s.round in mesh_rates]
    return f"drain rate of an external queue × mesh queue: {format_spread(ratios)} (goal 1)" if ratios else ""

"""The tables: medians over rounds, each rate and p99 as a ratio to the baseline of its own round."""

from collections.abc import Iterable
from statistics import median

from benchmarks.measure import Sample

HEADER = (
    "| case | at once | messages/s | × baseline (range) | goal | p50 ms | p99 ms | p99 × baseline | CPU ms a message | RSS MB |\n"
    "|---|---|---|---|---|---|---|---|---|---|"
)
TITLES = {
    "calls": "Waited calls: two sidecars, an echo app, HTTP at both ends or the SDK's link. Baseline: request and reply on plain pika.",
    "tracing": "Waited calls with traces. Baseline: the same mesh without them.",
    "gateway": "Waited calls through the gateway, over HTTP/1.1 and HTTP/2. Baseline: the same calls through a sidecar. "
    "nginx passes them straight to the app, without a broker.",
    "durable": "Durable calls accepted: one POST each, confirmed, nobody consumes. Baseline: plain pika, the same confirm window.",
    "batch": "Events in batches of 100, one or four batches at once; p50 and p99 are a batch's. Baseline: plain pika, which also "
    "publishes 100 at a time and waits for all their confirms.",
    "drain": "Waiting events into a do-nothing app, over HTTP or into a handler on the SDK. Baseline: plain pika, prefetch 500, each acknowledged.",
    "results": "Waiting durable calls into a do-nothing HTTP app, each with a result. Baseline: plain pika as for the drain, that "
    "publishes a message for each, confirmed before the acknowledgement.",
}
GOALS = {"calls": 1.2, "durable": 0.9, "batch": 1.1, "drain": 0.4}
"""Of the mesh's rate to the baseline's; for waited calls at 32 at once."""
SPOOL_GOAL = 0.5
MESH_CASE, SDK_CASE, EXTERNAL_QUEUE_CASE = "mesh", "mesh, SDK", "mesh, existing queue"
SDK_GOALS = {"calls": 1.2, "batch": 1.2, "drain": 0.6}
SAMPLED_CASE = "1 %"
TRACE_SAMPLE_RATIOS = {SAMPLED_CASE: "0.01", "all": "1"}
"""Case -> the share of calls that is traced."""
TRACED_GOALS = {"tracing": 0.95}
"""With SOME."""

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
    startup_times = [seconds for s in samples for seconds in s.extra.get("readyAfter", {}).values()]
    if startup_times:
        parts.append(
            f"sidecars ready after {median(startup_times):.2f} s (most {max(startup_times):.2f}), {len(startup_times)} starts"
        )
    if samples:
        steal = [s.steal_percent for s in samples]
        parts.append(f"steal: median {median(steal):.1f} %, most {max(steal):.1f} %")
    return "\n\n".join(parts)


def _select_group(samples: list[Sample], name: str) -> list[Sample]:
    return [sample for sample in samples if sample.group == name]


def format_table(samples: list[Sample]) -> str:
    """Of one group."""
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
    goals = {MESH_CASE: GOALS, SDK_CASE: SDK_GOALS, SAMPLED_CASE: TRACED_GOALS, HTTP1: GATEWAY_GOALS}.get(case, {})
    goal = f"{goals[name]:g}" if name in goals and (name, concurrency) != ("calls", 1) else ""
    cpu = ", ".join(f"{name} {median(s.cpu_ms[name] for s in group):.3f}" for name in group[0].cpu_ms)
    rss = ", ".join(f"{name} {max(s.rss_mb[name] for s in group):.0f}" for name in group[0].rss_mb)
    return (
        f"| {case} | {concurrency} | {median(s.rate for s in group):,.0f} "
        f"| {_format_spread(rates)} | {goal} "
        f"| {_format_median_ms(s.p50_ms for s in group)} | {_format_median_ms(s.p99_ms for s in group)} "
        f"| {f'{median(p99_ratios):.2f}' if p99_ratios else ''} | {cpu} | {rss} |"
    )


def _format_median_ms(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{median(known):.1f}" if known else ""


def _format_spread(ratios: list[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


def _format_tracing_cpu(samples: list[Sample]) -> str:
    """CPU time of both sidecars for a call with traces, beside that without them."""
    cpu_ms = {
        (s.case, s.round): sum(ms for name, ms in s.cpu_ms.items() if name.startswith("sidecar"))
        for s in _select_group(samples, "tracing")
    }
    ratios = {
        case: [ms / cpu_ms["baseline", n] for (entry, n), ms in cpu_ms.items() if entry == case]
        for case in TRACE_SAMPLE_RATIOS
    }
    notes = ", ".join(
        f"{_format_spread(entry)} with {case} of the calls traced" for case, entry in ratios.items() if entry
    )
    return f"CPU of both sidecars × the baseline: {notes}" if notes else ""


def _format_batch_vs_single(samples: list[Sample]) -> str:
    """Batches beside the baseline that publishes with the window of single messages, where both were measured."""
    baselines = {s.round: s.rate for s in _select_group(samples, "durable") if s.case == "baseline"}
    mesh_samples = [s for s in _select_group(samples, "batch") if s.case == MESH_CASE and s.round in baselines]
    notes = []
    for concurrency in sorted({s.concurrency for s in mesh_samples}):
        ratios = [s.rate / baselines[s.round] for s in mesh_samples if s.concurrency == concurrency]
        notes.append(f"{_format_spread(ratios)} with {concurrency} messages at once")
    return f"batches × the baseline of single messages, window 32: {', '.join(notes)}" if notes else ""


def _format_external_vs_mesh_queue(samples: list[Sample]) -> str:
    """Draining a queue of others beside draining one of the mesh, in the same round."""
    mesh_rates = {s.round: s.rate for s in _select_group(samples, "drain") if s.case == MESH_CASE}
    ratios = [s.rate / mesh_rates[s.round] for s in samples if s.case == EXTERNAL_QUEUE_CASE and s.round in mesh_rates]
    return f"an existing queue × one of the mesh: {_format_spread(ratios)} (goal 1)" if ratios else ""

"""A picture of a trace: what came, what waited, and how many replicas each rule had."""

import io
import math
from collections.abc import Sequence

from matplotlib import rc_context, rcParamsDefault
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.scaling.disruptions import RunOutcome, as_disrupted_trace
from meshq.scaling.simulate.traces import Trace

SIZE_INCHES = (10.0, 7.5)
"""Inches, at DPI."""
DPI = 80
BINS = 180
"""Over which arrivals are counted."""
COLOURS = ("#0060c0", "#d04000", "#208040", "#8040a0", "#00a0b0", "#505050")
"""Of rules, in their order, from the first again where there are more."""


def render_png(trace: Trace, outcomes: Sequence[RunOutcome]) -> bytes:
    """The same for the same arguments and version of matplotlib, whatever somebody has set for their own pictures."""
    with rc_context(rcParamsDefault):
        return _draw_png(trace, outcomes)


def _draw_png(trace: Trace, outcomes: Sequence[RunOutcome]) -> bytes:
    fig = Figure(figsize=SIZE_INCHES, dpi=DPI, layout="constrained")
    arrivals_axes, backlog_axes, replicas_axes = fig.subplots(3, 1, sharex=True, height_ratios=(1, 1.3, 1.3))
    _plot_arrivals(arrivals_axes, trace)
    for number, outcome in enumerate(outcomes):
        style = {
            "color": COLOURS[number % len(COLOURS)],
            "linewidth": 1.6 if number == 0 else 0.9,
            "zorder": 3.0 if number == 0 else 2.0,
        }
        times = [point.at for point in outcome.points]
        backlog_axes.plot(times, [point.waiting for point in outcome.points], **style)
        replicas_axes.plot(
            times,
            [point.replicas for point in outcome.points],
            drawstyle="steps-post",
            label=outcome.controller,
            **style,
        )
    backlog_axes.set_ylabel("messages waiting")
    backlog_axes.set_yscale("symlog", linthresh=10)
    backlog_axes.set_ylim(bottom=0)
    replicas_axes.set_ylabel("replicas")
    replicas_axes.set_xlabel("seconds")
    fig.legend(loc="outside lower center", ncols=len(outcomes))
    fig.suptitle(
        f"{trace.name}: target {trace.policy.wait:g} s, {trace.mean_service_seconds:.3g} s a message, {trace.slots} at once a replica"
    )
    buffer = io.BytesIO()
    fig.savefig(buffer, format="png", metadata={"Software": None})
    return buffer.getvalue()


def _plot_arrivals(axes: Axes, trace: Trace) -> None:
    width = max(1.0, math.ceil(trace.duration / BINS))
    counts = [0] * (int(trace.duration // width) + 1)
    for at, _ in trace.arrivals:
        counts[int(at // width)] += 1
    axes.stairs(
        [count / width for count in counts],
        [number * width for number in range(len(counts) + 1)],
        fill=True,
        color="#808080",
    )
    axes.set_ylabel("messages/s")
    disrupted = as_disrupted_trace(trace)
    for disturbances, colour in (
        (trace.outages, "#d0a000"),
        (disrupted.slow, "#c06060"),
        (disrupted.failing, "#c06060"),
    ):
        for disturbance in disturbances:
            axes.axvspan(disturbance[0].start, disturbance[0].end, color=colour, alpha=0.35)

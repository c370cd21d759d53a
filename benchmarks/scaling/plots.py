"""Plots a trace: the arrival rate, and the backlog and replica count under each rule."""

import io
import math
from collections.abc import Sequence

from matplotlib import rc_context, rcParamsDefault
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.scaling.disruptions import RunOutcome, as_disrupted_trace
from meshq.scaling.simulate.traces import Trace

SIZE_INCHES = (10.0, 7.5)
DPI = 80
BINS = 180
"""Number of histogram bins for the arrival rate."""
COLOURS = ("#0060c0", "#d04000", "#208040", "#8040a0", "#00a0b0", "#505050")
"""Line colours of the rules, in order. They are reused if there are more rules."""


def render_png(trace: Trace, outcomes: Sequence[RunOutcome]) -> bytes:
    """Render the plot with matplotlib's default settings, so that user configuration does not change the output."""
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
        f"{trace.name}: target {trace.policy.wait:g} s, {trace.mean_service_seconds:.3g} s per message, concurrency {trace.slots} per replica"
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

"""Formats the overload benchmark's results as a table and a plot."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.overload_cases import DRAIN_CALLS, MAX_RECOVERY_SECONDS, PEAK_CONCURRENCY, Result
from benchmarks.overload_client import count_failures
from benchmarks.report import format_table
from benchmarks.rounds import NGINX

MESHQ = "meshq"
CASE_TITLES = {
    "app": "App-bound",
    "peak": f"Closed loop, {PEAK_CONCURRENCY} concurrent",
    "mesh": "Mesh-bound",
    "stall": "Recovery from a stall",
    "restart": "Recovery from a restart",
    "drain": f"Draining {DRAIN_CALLS:,} calls",
}
SWEEPS = ("app", "mesh")
FAULTS = ("stall", "restart")
_COLORS = {MESHQ: "#2f6fde", NGINX: "#6b7785"}


class Row(NamedTuple):
    case: str
    callers: int
    instances: int
    results: dict[str, Result]
    """The results by system."""
    capacity: float = 0
    """The app's capacity or the mesh's peak, in calls a second; 0 if the case has no arrival rate."""
    load: float = 0
    """The arrival rate as a multiple of `capacity`."""


def format_result(row: Row, system: str) -> str:
    if (result := row.results.get(system)) is None:
        return ""
    if result.value is None:
        text = f"over {MAX_RECOVERY_SECONDS} s" if row.case in FAULTS else "unfinished"
    elif row.case in SWEEPS:
        return f"{result.value:,.0f}/s ({result.value / row.capacity:.2f})"
    else:
        text = f"{result.value:g} s" if row.case in FAULTS else f"{result.value:,.0f}/s"
    failures = count_failures(result.timeline).total()
    return f"{text}, {failures:,} failed" if failures else text


def format_rows(rows: Sequence[Row]) -> str:
    systems = dict.fromkeys(system for row in rows for system in row.results)
    lines = [
        (
            title,
            str(row.callers),
            str(row.instances),
            f"{row.load * row.capacity:,.0f}/s ({row.load:g})" if row.load else "",
            *(format_result(row, system) for system in systems),
        )
        for case, title in CASE_TITLES.items()
        for row in rows
        if row.case == case
    ]
    return format_table(("Case", "Callers", "Instances", "Offered load", *systems), lines)


def write_plot(sweep_rows: Sequence[Row], file: Path) -> None:
    """Plot successful calls against offered load, with a row of panels for each number of callers."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    panels: dict[tuple[int, str, int], list[Row]] = {}
    for row in sweep_rows:
        panels.setdefault((row.callers, row.case, row.instances), []).append(row)
    height = len({row.callers for row in sweep_rows})
    width = len(panels) // height
    figure = Figure(figsize=(0.5 + 3 * width, 0.6 + 2.4 * height), layout="constrained")
    for number, ((callers, case, instances), rows) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(height, width, number)
        offered = [row.load * row.capacity for row in rows]
        for index, system in enumerate(rows[0].results):
            rates = [row.results[system].value or 0 for row in rows]
            axes.plot(offered, rates, marker="o", label=system, color=_COLORS.get(system, f"C{index}"), clip_on=False)
        axes.axhline(rows[0].capacity, color="#9aa5b1", linestyle=":", label="App capacity or mesh peak")
        axes.set_title(f"{CASE_TITLES[case]}\ncallers: {callers}, instances: {instances}", fontsize="medium")
        axes.set_xlim(left=0)
        axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=width, frameon=False)
    figure.supxlabel("Offered calls a second", fontsize="medium")
    figure.supylabel("Successful calls a second", fontsize="medium")
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "meshq"}):
        figure.savefig(file, metadata={"Date": None})

"""Writes the results of a run into docs/reference/benchmarks.md, the sizing guide and the README.

They are written by hand, except for the blocks between `<!-- name -->` and `<!-- /name -->`.
"""

import json
import os
import platform
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from subprocess import run

import redis

from benchmarks import report
from benchmarks.rounds import CAPTURED, MESH, PEER_TO_PEER, QUEUED, SDK, BenchEnvironment, Samples, Workload
from tests.support import ROOT

PAGE = ROOT / "docs" / "reference" / "benchmarks.md"
PLOT = ROOT / "docs" / "images" / "benchmark-calls.svg"
SIZING_GUIDE = ROOT / "docs" / "operate" / "size-sidecars.md"
README = ROOT / "README.md"
PLOTTED_WORKLOAD = "concurrent"


def replace_blocks(file: Path, blocks: Mapping[str, str]) -> None:
    """Replace the content of each named block.

    Raises:
        ValueError: The file lacks one of the blocks.
    """
    text = file.read_text()
    for name, content in blocks.items():
        start, end = f"<!-- {name} -->\n", f"<!-- /{name} -->"
        if start not in text or end not in text:
            raise ValueError(f"{file} has no place for the results: add the lines {start.strip()} and {end}")
        text = text[: text.index(start)] + f"{start}{content}\n" + text[text.index(end) :]
    file.write_text(text)


def describe_hardware() -> str:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}) and {memory_gib:.0f} GiB of memory"


def describe_servers(bench: BenchEnvironment) -> str:
    rabbitmq = bench.cluster.management.request("GET", "overview")["rabbitmq_version"]
    with redis.Redis.from_url(bench.registry.url) as client:
        info = client.info("server")
    store = f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info['redis_version']}"
    return f"three RabbitMQ {rabbitmq} nodes, and {store}"


def describe_run(bench: BenchEnvironment) -> str:
    return f"Measured on {time.strftime('%Y-%m-%d')}, on {describe_hardware()}, with {describe_servers(bench)}."


def describe_setup(bench: BenchEnvironment, rounds: int) -> str:
    moleculer, bullmq = (
        json.loads((ROOT / "benchmarks" / name / "package.json").read_text())["dependencies"][name]
        for name in ("moleculer", "bullmq")
    )
    lock = (ROOT / "benchmarks/peers.lock").read_text()
    versions = re.findall(r"^(celery|dramatiq|envoy|taskiq)(?:-server|\[.*\])?==(\S+)", lock, re.MULTILINE)
    frameworks = ", ".join(f"{name.title()} {version}" for name, version in versions)
    return (
        f"- **Hardware:** one machine with {describe_hardware()}, which runs all processes.\n"
        f"- **meshq:** Python {platform.python_version()}. The baseline and the apps use the same Python.\n"
        f"- **Servers:** {describe_servers(bench)}.\n"
        f"- **Compared with:** Moleculer {moleculer} and BullMQ {bullmq} on Node.js {_get_version('node')}, "
        f"nginx {_get_version('nginx')}, {frameworks}.\n"
        f"- **Rounds:** {rounds}. Each measurement lasts {bench.seconds:g} s, and a backlog has up to {bench.count:,} messages.\n"
        f"- **Date:** {time.strftime('%Y-%m-%d')}."
    )


def _get_version(program: str) -> str:
    result = run(["env", program, "-v"], capture_output=True, text=True, check=False)
    return version[0] if (version := re.search(r"\d+\.\d+\.\d+", result.stdout + result.stderr)) else "(not installed)"


def _write_plot(workload: Workload, samples: Samples) -> None:
    """Draw the median rate of each case as a bar, and the range of its rounds as a whisker."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 0.8 + 0.35 * len(workload.cases)), layout="constrained")
    axes = figure.subplots()
    rates = [[sample.rate for sample in samples[workload.name, name]] for name in workload.cases]
    axes.barh(
        [case.label.replace("`", "") for case in workload.cases.values()],
        [median(each) for each in rates],
        xerr=[[median(each) - min(each) for each in rates], [max(each) - median(each) for each in rates]],
        color=[
            "#2f6fde" if name in (CAPTURED, MESH, PEER_TO_PEER, QUEUED, SDK) else "#9aa5b1" for name in workload.cases
        ],
        capsize=3,
    )
    axes.invert_yaxis()
    axes.set_xlabel("Messages per second (median and range of the rounds)")
    axes.spines[["top", "right"]].set_visible(False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "meshq"}):
        figure.savefig(PLOT, metadata={"Date": None})


def publish(workloads: Sequence[Workload], samples: Samples, idle: report.IdleSidecar, setup: str) -> None:
    """Write the page's tables, its plot, the sizing guide and the README's table from a run of all default workloads."""
    blocks = {"setup": setup, "idle": str(idle)}
    blocks |= {workload.name: report.format_workload(workload, samples) for workload in workloads}
    # The site's Markdown parser needs a blank line between a comment and a table or list.
    replace_blocks(PAGE, {name: f"\n{content}\n" for name, content in blocks.items()})
    replace_blocks(SIZING_GUIDE, {"sizing": f"\n{report.format_sizing(workloads, samples)}\n"})
    _write_plot(next(workload for workload in workloads if workload.name == PLOTTED_WORKLOAD), samples)
    replace_blocks(README, {"benchmarks": f"{report.format_overview(samples)}\n\n{_format_caption(samples, idle)}"})


def _format_caption(samples: Samples, idle: report.IdleSidecar) -> str:
    return (
        f"Measured on {describe_hardware()}, which all processes share, including three RabbitMQ nodes. A range gives the "
        f"lowest and the highest of {max(map(len, samples.values()))} rounds, and a single time or rate is their median. "
        f"The restart runs once. An idle sidecar has {idle.private_mb:.0f} MB of private memory."
    )

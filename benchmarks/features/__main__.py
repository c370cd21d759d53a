"""`make bench SUITE=features`: time each feature through each interface, against a plain baseline.

The first row of a table is its baseline: the same work without meshq, without the feature, or at a tenth of the size.
benchmarks/features/table.py lists the cases.

- The mesh has three broker nodes and TLS, a gateway, a control plane, and an object store in a directory. Its apps are a
  FastAPI application under uvicorn, and a `Service` with the same routes. Their sidecars have a concurrency of 64.
- The client uses aiohttp or the SDK, and checks every result. A body is 256 bytes of JSON unless the table gives a size.
- A short operation is repeated for --seconds after a warm-up. A command or a batch runs once in each round.
- The time is the elapsed time per operation. With 32 concurrent operations, it is the inverse of their rate.
- The CPU ratio covers all processes, including the client and the servers' idle load. In a table that compares two sizes,
  a ratio above 10 means that the cost grows faster than the size.

A direct call to an application that does nothing is far cheaper than a real request, so read its ratios together with the
times. With AGAINST, a feature that the other revision lacks is skipped.
"""

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from statistics import median

from benchmarks import network, page, report
from benchmarks.features.rig import LOG, START, build_workloads
from benchmarks.features.table import SMALL
from benchmarks.rounds import (
    Samples,
    Workload,
    add_revision,
    add_round_options,
    list_cases,
    prepare_process,
    run_rounds,
    select_cases,
    start_environment,
)


def format_workload(workload: Workload, samples: Samples) -> str:
    def format_values(case: str, key: str) -> str:
        values = [getattr(sample, key) for sample in samples[workload.name, case]]
        return report.format_spread(values, ",.2f" if median(values) < 10 else ",.0f")

    def format_ratio(case: str, key: str) -> str:
        return report.format_spread(report.compute_ratios(workload, case, workload.baseline, samples, key))

    columns = {
        "Time (ms)": partial(format_values, key="ms_each"),
        "Time ratio": partial(format_ratio, key="ms_each"),
    }
    if workload.name == START.name:
        columns["Idle memory (MB)"] = partial(format_values, key="private_mb")
    else:
        columns["CPU ratio"] = partial(format_ratio, key="cpu_ms")
    if workload.baseline == SMALL:
        columns["CPU ratio of sidecars and Redis"] = partial(format_ratio, key="sidecar_cpu_ms")
    rows = [[case.label, *(cell(name) for cell in columns.values())] for name, case in workload.cases.items()]
    return report.format_table([workload.title, *columns], rows)


def main() -> None:
    arguments, workloads = _parse_arguments()
    network.enter_network_namespace()
    prepare_process()
    LOG.unlink(missing_ok=True)
    print(f"The sidecars log to {LOG}", file=sys.stderr)
    with start_environment(arguments.seconds) as bench:
        samples = run_rounds(bench, workloads, arguments.rounds, arguments.seed)
        tables = [format_workload(workload, samples) for workload in workloads]
        print("", *tables, f"{page.describe_run(bench)} Rounds: {arguments.rounds}.", sep="\n\n", flush=True)


def _parse_arguments() -> tuple[argparse.Namespace, Sequence[Workload]]:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.features",
        description=__doc__,
        epilog=list_cases(build_workloads(None)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_round_options(parser, can_publish=False)
    parser.add_argument("--seconds", type=float, default=0.4, help="how long a short operation is repeated")
    arguments = parser.parse_args()
    workloads = build_workloads(arguments.against)
    try:
        selected = select_cases(workloads, arguments.only.split(",")) if arguments.only else workloads
    except ValueError as error:
        parser.error(str(error))
    return arguments, add_revision(selected, arguments.against)


if __name__ == "__main__":
    main()

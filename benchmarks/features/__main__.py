"""`make bench SUITE=features`: time each feature through each interface, against a plain baseline.

docs/reference/benchmarks.md, "Features" describes the method, and benchmarks/features/table.py lists the cases.
"""

import argparse
import sys
import time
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
        caption = (
            f"Measured on {time.strftime('%Y-%m-%d')}, in {arguments.rounds} rounds on {page.describe_hardware()}, "
            f"with {page.describe_servers(bench)}."
        )

        def format_results(selected: Sequence[Workload]) -> str:
            return "\n\n".join([*(format_workload(workload, samples) for workload in selected), caption])

        print(f"\n{format_results(workloads)}", flush=True)
        if arguments.publish:
            page.replace_blocks(page.PAGE, {"features": f"\n{format_results(build_workloads(None))}\n"})


def _parse_arguments() -> tuple[argparse.Namespace, Sequence[Workload]]:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.features",
        description=__doc__,
        epilog=list_cases(build_workloads(None)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_round_options(parser)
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

"""`make bench`: compare meshq, with default settings, with plain pika, Envoy, nginx, Moleculer and four task queues in one run.

In a network namespace, the benchmark starts its own three-node RabbitMQ cluster and Redis server. It prints tables, and
writes every sample to benchmarks/results/. docs/reference/benchmarks.md describes the workloads and the method.
"""

import argparse
import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from statistics import median

from benchmarks import calls, durable, network, page, report
from benchmarks.measure import Host
from benchmarks.rounds import (
    RESULTS_DIR,
    Workload,
    add_revision,
    add_round_options,
    list_cases,
    prepare_process,
    run_rounds,
    select_cases,
    start_environment,
)

WORKLOADS = (*calls.WORKLOADS, *durable.WORKLOADS)
OPTIONAL_WORKLOADS = ("fastapi", "saturated", "gateway", "tracing")
"""The workloads that run only if `--only` names them."""
DEFAULT_WORKLOADS = [workload for workload in WORKLOADS if workload.name not in OPTIONAL_WORKLOADS]
IDLE = "idle"
"""The name that selects no workload. The idle sidecar is measured in every run."""


def main() -> None:
    arguments, workloads = _parse_arguments()
    network.enter_network_namespace()
    prepare_process()
    with start_environment(arguments.seconds, arguments.count) as bench:
        idle_sidecar, startup_seconds = calls.start_idle_sidecar(bench)
        samples = run_rounds(bench, workloads, arguments.rounds, arguments.seed)
        private_mb, resident_mb = (Host.rss_mb(idle_sidecar.pid, key) for key in ("RssAnon", "VmRSS"))
        idle_sidecar.scrape_metrics()
        scraped_mb = Host.rss_mb(idle_sidecar.pid, "RssAnon")
        idle = report.IdleSidecar(private_mb, resident_mb, scraped_mb, startup_seconds)
        setup = page.describe_setup(bench, arguments.rounds)

        RESULTS_DIR.mkdir(exist_ok=True)
        file = RESULTS_DIR / f"bench-{time.strftime('%Y%m%d-%H%M%S')}.json"
        rounds = {"/".join(key): [asdict(sample) for sample in each] for key, each in samples.items()}
        file.write_text(json.dumps({"setup": setup, "idle": idle._asdict(), "samples": rounds}, indent=1))

        for workload in workloads:
            print(f"\n## {workload.title}\n\n{report.format_workload(workload, samples)}")
        if ratios := report.format_key_ratios(workloads, samples):
            print(f"\n## Key ratios\n\n{ratios}")
        print(f"\n## Idle sidecar\n\n{idle}\n\n## Setup\n\n{setup}")
        if steal := [sample.steal_percent for each in samples.values() for sample in each]:
            print(f"- **CPU steal time:** median {median(steal):.1f}%, maximum {max(steal):.1f}%.")
        print(f"\nSamples: {file}", flush=True)
        if arguments.publish:
            page.publish(DEFAULT_WORKLOADS, samples, idle, setup)


def _parse_arguments() -> tuple[argparse.Namespace, Sequence[Workload]]:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog=list_cases(WORKLOADS)
        + f"  {IDLE:14}only the idle sidecar, which every run measures\n\n"
        + f"These run only if --only names them: {', '.join(OPTIONAL_WORKLOADS)}.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_round_options(parser, can_publish=True)
    parser.add_argument("--seconds", type=float, default=1.5, help="duration of a measurement, after its warm-up")
    parser.add_argument("--count", type=int, default=12_000, help="number of messages in a backlog; a multiple of 100")
    arguments = parser.parse_args()
    if arguments.count < 1 or arguments.count % durable.BATCH_SIZE:
        parser.error(f"--count {arguments.count} is not a multiple of {durable.BATCH_SIZE}")
    names = arguments.only.split(",") if arguments.only else [workload.name for workload in DEFAULT_WORKLOADS]
    try:
        workloads = select_cases(WORKLOADS, [name for name in names if name != IDLE])
    except ValueError as error:
        parser.error(str(error))
    return arguments, add_revision(workloads, arguments.against)


if __name__ == "__main__":
    main()

"""`make bench SUITE=overload`: measure request-reply calls under overload, and the recovery from a backlog.

The benchmark starts three RabbitMQ nodes and Redis, and writes JSON, a table and a plot to benchmarks/results/.

cases:
  app      successful calls at multiples of a slow app's capacity
  peak     a closed loop without a backlog; it also runs for the next three cases, whose rates it sets
  mesh     successful calls at multiples of this checkout's peak
  stall    recovery after the app was suspended
  restart  recovery after the app was killed
  drain    the rate at which a backlog drains

  explicit, captured, gateway
           successful calls and recovery when a cgroup confines the calling sidecar or the gateway (needs root)
"""

import argparse
import json
import platform
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path

from benchmarks import network, overload_cpu, page
from benchmarks import overload_cases as cases
from benchmarks.cpu_limit import can_limit_cpu
from benchmarks.measure import Host
from benchmarks.overload_cases import Result
from benchmarks.overload_cpu import PATH_TITLES, CpuResult
from benchmarks.overload_report import CASE_TITLES, FAULTS, MESHQ, SWEEPS, Row, format_result, format_rows, write_plot
from benchmarks.overload_systems import MeshSystem, NginxSystem, Target
from benchmarks.rounds import NGINX, BenchEnvironment, start_environment
from meshq.broker.rabbitmq.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from tests.support import ROOT

RESULTS_DIR = Path(__file__).parent / "results"
PLOT = ROOT / "docs" / "images" / "benchmark-overload.svg"

ALL_CASES = [*CASE_TITLES, *PATH_TITLES]

Systems = Mapping[str, MeshSystem | NginxSystem]


def _start_systems(stack: ExitStack, bench: BenchEnvironment, callers: int, arguments: argparse.Namespace) -> Systems:
    server_pids = {"broker": Host.server_pids(), "redis": Host.server_pids("-server")}

    def start_mesh(checkout: Path) -> MeshSystem:
        return MeshSystem(stack, bench, checkout, callers, server_pids)

    nginx = {} if arguments.no_nginx else {NGINX: NginxSystem(bench.certificates, callers)}
    return {MESHQ: start_mesh(ROOT), **nginx, **{checkout.name: start_mesh(checkout) for checkout in arguments.compare}}


def _start_targets(stack: ExitStack, systems: Systems, case: str, instances: int = 1) -> dict[str, Target]:
    spec = cases.get_service_spec(case, instances)
    return {
        name: system.start_service(stack, f"{case}-{instances}", spec)
        for name, system in systems.items()
        if name != NGINX or case in ("peak", *SWEEPS)  # nginx has no queue to drain
    }


def _measure_target(measure: Callable[[Target], Result], target: Target) -> Result:
    cases.warm_up(target)
    result = measure(target)
    cases.wait_until_idle(target)
    return result


def _measure_in_turn(measure: Callable[[Target], Result], targets: Mapping[str, Target]) -> dict[str, Result]:
    return {name: _measure_target(measure, target) for name, target in targets.items()}


def _measure_peaks(targets: Mapping[str, Target], round_count: int) -> dict[str, Result]:
    """Return each system's median round. The systems take turns, because the machine's speed drifts."""
    rounds = [_measure_in_turn(cases.measure_peak, targets) for _ in range(round_count)]
    return {
        name: sorted((results[name] for results in rounds), key=lambda result: result.value or 0)[round_count // 2]
        for name in targets
    }


def _run_app_sweep(systems: Systems, callers: int, instances: int, loads: list[float]) -> Iterator[Row]:
    # This sweep leaves the CPU mostly idle, so two systems can run concurrently.
    with ExitStack() as stack, ThreadPoolExecutor(max_workers=2) as pool:
        targets = _start_targets(stack, systems, "app", instances)
        for load in loads:
            measure = partial(cases.measure_goodput, rate=load * cases.APP_CAPACITY)
            results = pool.map(partial(_measure_target, measure), targets.values())
            yield Row("app", callers, instances, dict(zip(targets, results, strict=True)), cases.APP_CAPACITY, load)


def _run_cases(stack: ExitStack, systems: Systems, callers: int, arguments: argparse.Namespace) -> Iterator[Row]:
    selected = set(arguments.cases) & CASE_TITLES.keys()
    if selected & {"mesh", *FAULTS}:
        selected.add("peak")
    loads = sorted(arguments.loads)
    # Each case has its own service, so that it inherits no adaptive state from another.
    targets = {case: _start_targets(stack, systems, case) for case in sorted(selected - {"app"})}
    # A new connection uses publisher confirms for calls during its first seconds, which costs CPU.
    steady_at = time.monotonic() + FORCED_CONFIRM_PERIOD_SECONDS
    if "app" in selected:
        for instances in arguments.instances:
            yield from _run_app_sweep(systems, callers, instances, loads)
    threading.Event().wait(steady_at - time.monotonic())

    build_row = partial(Row, callers=callers, instances=1)
    if "peak" in selected:
        peaks = _measure_peaks(targets["peak"], arguments.rounds)
        peak = peaks[MESHQ].value or 0
        yield build_row("peak", results=peaks)
    if "drain" in selected:
        yield build_row("drain", results=_measure_in_turn(cases.measure_drain, targets["drain"]))
    for case, measure, case_loads in (
        ("stall", cases.measure_stall, [cases.FAULT_LOAD]),
        ("restart", cases.measure_restart, [cases.FAULT_LOAD]),
        ("mesh", partial(cases.measure_goodput, seconds=cases.MESH_SWEEP_SECONDS), loads),
    ):
        if case in selected:
            for load in case_loads:
                results = _measure_in_turn(partial(measure, rate=load * peak), targets[case])
                yield build_row(case, results=results, capacity=peak, load=load)


def _run_cpu_cases(bench: BenchEnvironment, arguments: argparse.Namespace) -> Iterator[CpuResult]:
    checkouts = {MESHQ: ROOT, **{checkout.name: checkout for checkout in arguments.compare}}
    for path in filter(PATH_TITLES.__contains__, arguments.cases):
        for system, checkout in checkouts.items():
            yield from overload_cpu.measure(bench, system, checkout, path, arguments.millicores, arguments.timeouts)


def _parse_checkout(text: str) -> Path:
    checkout = Path(text).resolve()
    if not (checkout / "sidecar" / "meshq_sidecar").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of meshq")
    if checkout.name in (MESHQ, NGINX):
        raise argparse.ArgumentTypeError(f"rename {text}: the table already has a column {checkout.name!r}")
    return checkout


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_list = partial(parser.add_argument, nargs="+")
    add_list("--cases", choices=ALL_CASES, default=ALL_CASES)
    add_list("--callers", type=int, default=[1, 8], help="numbers of calling sidecars")
    add_list("--instances", type=int, choices=(1, 2, 4, 8), default=[1, 4], help="for the app case")
    add_list("--loads", type=float, default=[0.5, 1, 1.5, 3], help="multiples for the app and mesh cases")
    add_list("--compare", type=_parse_checkout, default=[], metavar="CHECKOUT", help="also run these sidecars")
    add_list("--timeouts", type=float, default=[1, 30], help="the client's, in seconds, for the confined cases")
    parser.add_argument("--millicores", type=int, default=100, help="the CPU limit of the confined cases")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of the peak case")
    parser.add_argument("--no-nginx", action="store_true")
    parser.add_argument("--publish", action="store_true", help="update the benchmarks page and its plot")
    arguments = parser.parse_args()
    selected = set(arguments.cases)
    if arguments.publish and selected not in (set(ALL_CASES), set(CASE_TITLES), set(PATH_TITLES)):
        parser.error("--publish needs all confined cases, all others, or both")
    if selected & PATH_TITLES.keys() and not can_limit_cpu():
        parser.error(f"the confined cases need root and cgroups; the others are: --cases {' '.join(CASE_TITLES)}")
    return arguments


def main() -> None:
    arguments = _parse_arguments()
    if "captured" in arguments.cases:
        network.enter_network_namespace()
    # Exit normally, to stop child processes and remove temporary directories.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"overload-{time.strftime('%Y%m%d-%H%M%S')}.json"
    date = time.strftime("%Y-%m-%d")
    setup = f"Measured on {date} with Python {platform.python_version()}, on {page.describe_hardware()}."
    rows: list[Row] = []
    cpu_results: list[CpuResult] = []

    def save() -> None:
        """Called after every result, so that an interrupted run keeps them."""
        document = {"setup": setup, "rows": list(map(Row._asdict, rows)), "confined": cpu_results}
        file.write_text(json.dumps(document, default=asdict))

    with start_environment(cases.SWEEP_SECONDS) as bench:
        for result in _run_cpu_cases(bench, arguments):
            summary = f"{result.system} {result.goodput:,.0f}/s of {result.peak:,.0f}/s"
            print(f"{result.path} timeout={result.timeout:g}: {summary}", file=sys.stderr)
            cpu_results.append(result)
            save()
        for callers in arguments.callers if CASE_TITLES.keys() & arguments.cases else ():
            with ExitStack() as stack:
                systems = _start_systems(stack, bench, callers, arguments)
                for row in _run_cases(stack, systems, callers, arguments):
                    label = f"{row.case} callers={callers} instances={row.instances} load={row.load:g}"
                    summary = "; ".join(f"{system} {format_result(row, system)}" for system in row.results)
                    print(f"{label}: {summary}", file=sys.stderr)
                    rows.append(row)
                    save()

    table = f"{format_rows(rows)}\n\n{setup}\n" if rows else ""
    cpu_setup = f"{setup} The CPU limit was {arguments.millicores}m."
    cpu_table = f"{overload_cpu.format_results(cpu_results)}\n\n{cpu_setup}\n" if cpu_results else ""
    tables = "\n".join(filter(None, (table, cpu_table)))
    file.with_suffix(".md").write_text(tables)
    print(f"\n{tables}\nResults: {file.with_suffix('.*')}")
    if sweep_rows := [row for row in rows if row.case in SWEEPS]:
        write_plot(sweep_rows, file.with_suffix(".svg"))
    if arguments.publish and cpu_table:
        page.replace_blocks(page.PAGE, {"overload-cpu": f"\n{cpu_table}"})
    if arguments.publish and table:
        PLOT.write_bytes(file.with_suffix(".svg").read_bytes())
        image = f"![Successful calls against offered load](../images/{PLOT.name})"
        page.replace_blocks(page.PAGE, {"overload": f"\n{image}\n\n{table}"})


if __name__ == "__main__":
    main()

"""`make bench SUITE=backlog`: submit and drain a large backlog on three broker nodes, beside Celery and Dramatiq.

Scenarios:
  plain        The workers start after the submission.
  delayed      All jobs have one due time, and the workers run throughout.
  interleaved  100 tenants, each limited to 2 starts a second, submit their jobs in alternation.
  grouped      The same, but one tenant after the other. Both end with a purge instead of a drain.

Celery and Dramatiq have no tenant scenarios, because neither can limit each tenant's starts across its workers without
code in the task. docs/reference/benchmarks.md, "Large backlogs" describes the method.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Protocol

from redis import Redis

from benchmarks import mesh, page
from benchmarks.backlog_apps import GROUPED, INTERLEAVED, TENANTS, build_job_body
from benchmarks.backlog_monitor import JOB_HEADERS, ROW_SECONDS, Monitor, start_bystander, start_worker_app
from benchmarks.durable import build_framework_command
from benchmarks.job_log import JobLog
from benchmarks.measure import Host, python_command
from benchmarks.rounds import BenchEnvironment, start_environment
from benchmarks.vhosts import new_vhost
from tests.support.processes.pods import http_request

PLAIN, DELAYED, MESHQ = "plain", "delayed", "meshq"
CASES = (
    *(f"{scenario}/{system}" for scenario in (PLAIN, DELAYED) for system in (MESHQ, "celery", "dramatiq")),
    f"{INTERLEAVED}/{MESHQ}",
    f"{GROUPED}/{MESHQ}",
)
PAGE_BLOCKS = {f"{scenario}/{MESHQ}": f"backlog-{scenario}" for scenario in (PLAIN, DELAYED, GROUPED)}
"""The cases that the benchmarks page shows, and the name of each one's block."""
REDIS_MAXMEMORY = "2gb"
"""As in the chart's production profile. The default has no room for the records of a million jobs."""
TENANT_RATE = 2
MIN_TENANT_SECONDS = 30
SLOW_SUBMISSION_RATES = {MESHQ: 2000, "celery": 250, "dramatiq": 1000}
"""Delayed jobs per second that a two-core machine exceeds. The default due time leaves room for a submission at this rate."""


class System(Protocol):
    """A job system with an empty queue and no running workers."""

    def start_workers(self) -> None: ...
    def start_submission(self, count: int, due_at: float) -> subprocess.Popen[str]: ...


class MeshSystem:
    def __init__(
        self, stack: ExitStack, monitor: Monitor, settings: Mapping[str, str], scenario: str, count: int
    ) -> None:
        self._stack = stack
        self._monitor = monitor
        self._service = scenario
        self._has_tenants = scenario in (INTERLEAVED, GROUPED)
        self._settings = {**settings, **stack.enter_context(start_worker_app(monitor.started, self._service))}
        self._sender = stack.enter_context(mesh.start_sidecar({**settings, "MESHQ_SERVICE": mesh.CALLER}))
        self._workers = stack.enter_context(ExitStack())
        policy: dict[str, object] = {"backlogLimit": 2 * count}
        if self._has_tenants:
            policy["limits"] = [{"label": "tenant", "rate": f"{TENANT_RATE}/s"}]
        with mesh.start_ready_sidecar(self._settings):  # registers the service
            mesh.set_route_policy(self._settings, policy)
        self._sender.wait_ready()
        monitor.pids["sender"] = self._sender.pid

    def start_workers(self) -> None:
        self._monitor.pids["workers"] = self._workers.enter_context(mesh.start_ready_sidecar(self._settings)).pid

    def start_submission(self, count: int, due_at: float) -> subprocess.Popen[str]:
        arguments = [self._monitor.accepted.path, str(self._sender.port), f"--service={self._service}"]
        arguments += [f"--count={count}", f"--due-at={due_at}"]
        if self._has_tenants:
            arguments.append(f"--tenant-order={self._service}")
        return self._stack.enter_context(
            Host.start_process(python_command("benchmarks.backlog_apps", "submit", *arguments))
        )

    def submit_for_new_tenant(self, number: int) -> None:
        headers = JOB_HEADERS | {"Meshq-Label": "tenant=new"}
        response = http_request(
            self._sender.port, f"/v1/call/{self._service}@1/work", "POST", headers, build_job_body(number)
        )
        if response.status != 202:
            raise RuntimeError(f"the new tenant's job was rejected: {response}")
        self._monitor.accepted.append(number)

    def purge(self) -> int:
        """Stop the workers, purge the backlog, and return the number of removed messages."""
        self._workers.close()
        output = mesh.run_cli(self._settings, "queues", "purge", self._service, "--yes", "--output=json")
        return int(json.loads(output)["messages"])


class FrameworkSystem:
    def __init__(self, stack: ExitStack, monitor: Monitor, bench: BenchEnvironment, name: str, scenario: str) -> None:
        self._stack = stack
        self._monitor = monitor
        _, broker_url = stack.enter_context(new_vhost(bench.cluster))
        redis_url = bench.registry.new_database()
        stack.callback(bench.registry.release_database, redis_url)
        variables = ["HAS_DELAYS=1"] if scenario == DELAYED else []
        self._command = build_framework_command(name, broker_url, redis_url, *variables)

    def start_workers(self) -> None:
        process = self._stack.enter_context(Host.start_process((*self._command, "work", self._monitor.started.path)))
        assert process.stdout is not None
        self._monitor.pids["workers"] = int(process.stdout.readline())

    def start_submission(self, count: int, due_at: float) -> subprocess.Popen[str]:
        command = (*self._command, "submit", self._monitor.accepted.path, str(count), str(due_at))
        process = self._stack.enter_context(Host.start_process(command))
        self._monitor.pids["sender"] = process.pid
        return process


def _format_rate(log: JobLog) -> str:
    times = log.times.values()
    seconds = max(times, default=0) - min(times, default=0)
    return f"{len(times):,} jobs in {seconds:.1f} s: {len(times) / (seconds or 1):,.0f} a second"


def _submit(system: System, monitor: Monitor, count: int, due_at: float = 0) -> None:
    process = system.start_submission(count, due_at)
    monitor.watch("submit", lambda: process.poll() is not None)
    monitor.summary.append(f"Submitted {_format_rate(monitor.accepted)}.")
    if len(monitor.accepted.times) < count:
        raise RuntimeError(f"only {len(monitor.accepted.times):,} of {count:,} jobs were accepted")


def _drain(monitor: Monitor, count: int) -> None:
    monitor.watch("drain", lambda: len(monitor.started.times) >= count)
    monitor.summary.append(f"Drained {_format_rate(monitor.started)}.")


def run_plain(system: System, monitor: Monitor, count: int) -> None:
    _submit(system, monitor, count)
    system.start_workers()
    _drain(monitor, count)


def run_delayed(system: System, monitor: Monitor, count: int, due_seconds: float) -> None:
    system.start_workers()
    due_at = time.time() + due_seconds
    _submit(system, monitor, count, due_at)
    if late_count := sum(at > due_at for at in monitor.accepted.times.values()):
        monitor.summary.append(f"{late_count:,} jobs were submitted after the due time: raise --due-in.")
    monitor.watch("wait", lambda: time.time() >= due_at)
    _drain(monitor, count)
    lateness = [at - due_at for at in monitor.started.times.values()]
    monitor.summary.append(
        f"The jobs started {min(lateness):.1f} to {max(lateness):.1f} s after their due time (median {median(lateness):.1f} s)."
    )


def run_tenants(system: MeshSystem, monitor: Monitor, count: int, max_seconds: float) -> int:
    """Return the number of purged messages. The new tenant's job has the number `count`."""
    _submit(system, monitor, count)
    system.start_workers()
    ready_at = time.time()
    system.submit_for_new_tenant(count)
    starts = monitor.started.times

    def is_done() -> bool:
        limit = MIN_TENANT_SECONDS if count in starts else max_seconds
        return len(starts) > count or time.time() - ready_at >= min(limit, max_seconds)

    monitor.watch("work", is_done)
    seconds = time.time() - ready_at
    permitted = TENANTS * TENANT_RATE
    windows = Counter((at - ready_at) // ROW_SECONDS for at in starts.values())
    rates = [windows[window] / ROW_SECONDS for window in range(int(seconds // ROW_SECONDS))]
    shown = ", ".join(f"{rate:.0f} ({rate / permitted:.2f})" for rate in rates) or "the phase was shorter"
    monitor.summary.append(
        f"Starts a second in each {ROW_SECONDS} s, and their share of the permitted {permitted}: {shown}."
    )
    wait = f"{starts[count] - ready_at:.1f} s" if count in starts else f"more than {seconds:.0f} s"
    monitor.summary.append(f"A new tenant's first job waited {wait}.")
    purge_began_at = time.time()
    purged_count = system.purge()
    monitor.summary.append(
        f"Stopped the workers and purged {purged_count:,} messages in {time.time() - purge_began_at:.1f} s."
    )
    return purged_count


def run_case(
    bench: BenchEnvironment, settings: Mapping[str, str], monitor: Monitor, case: str, options: argparse.Namespace
) -> bool:
    """Return whether every job ran exactly once, or was purged."""
    scenario, name = case.split("/")
    count = options.jobs
    purged_count = 0
    with ExitStack() as stack:
        system: MeshSystem | FrameworkSystem
        if name == MESHQ:
            system = MeshSystem(stack, monitor, settings, scenario, count)
        else:
            system = FrameworkSystem(stack, monitor, bench, name, scenario)
        if scenario == PLAIN:
            run_plain(system, monitor, count)
        elif scenario == DELAYED:
            run_delayed(system, monitor, count, options.due_in or 5 + count / SLOW_SUBMISSION_RATES[name])
        else:
            assert isinstance(system, MeshSystem)
            purged_count = run_tenants(system, monitor, count, options.tenant_seconds)
        monitor.finish()
    monitor.started.refresh()
    unstarted_count = len(monitor.accepted.times.keys() - monitor.started.times.keys())
    lost_count = max(0, unstarted_count - purged_count)  # a purge counts messages, and a job can have several
    repeated_count = len(monitor.started.repeat_seconds)
    monitor.summary.append(f"Not started: {unstarted_count:,}. Lost: {lost_count:,}. Repeated: {repeated_count:,}.")
    return lost_count == repeated_count == 0


def _parse_arguments() -> tuple[argparse.Namespace, Sequence[str]]:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.backlog",
        description=__doc__,
        epilog=f"cases: {', '.join(CASES)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--jobs", type=int, default=20_000, help="number of jobs in each case (default: %(default)s)")
    parser.add_argument("--only", help="comma-separated list of SCENARIO, SYSTEM or SCENARIO/SYSTEM")
    parser.add_argument(
        "--due-in", type=float, help="seconds until the delayed jobs are due (default: enough to submit them)"
    )
    parser.add_argument(
        "--tenant-seconds", type=float, default=120, help="longest wait for the new tenant's job (default: %(default)s)"
    )
    parser.add_argument("--time-limit", type=float, default=3600, help="seconds for one case (default: %(default)s)")
    parser.add_argument("--publish", action="store_true", help=f"update the page with {', '.join(PAGE_BLOCKS)}")
    options = parser.parse_args()
    if options.jobs < TENANTS:
        parser.error(f"--jobs must be at least {TENANTS}")
    cases = []
    for name in options.only.split(",") if options.only else CASES:
        matching = [case for case in CASES if name in (case, *case.split("/"))]
        if not matching:
            parser.error(f"{name!r} selects no case: choose from {', '.join(CASES)}")
        cases += matching
    return options, list(dict.fromkeys(cases))


def main() -> int:
    options, cases = _parse_arguments()
    # Exit normally, to stop child processes and remove temporary directories.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    outcomes = []
    with (
        TemporaryDirectory() as folder,
        start_environment(seconds=0, is_tuned=False) as bench,
        Redis.from_url(bench.registry.url) as redis,
        mesh.new_mesh(bench) as mesh_settings,
        mesh.start_control(bench, mesh_settings) as settings,  # without it, the backlog limits do not apply
        start_bystander(settings, Path(folder)) as bystander,
    ):
        redis.config_set("maxmemory", REDIS_MAXMEMORY)
        caption = page.describe_run(bench)
        print(caption)
        for index, case in enumerate(cases):
            print(f"\n## {case}: {options.jobs:,} jobs\n")
            accepted, started = (JobLog(f"{folder}/{kind}-{index}") for kind in ("accepted", "started"))
            monitor = Monitor(accepted, started, bystander, redis, options.time_limit)
            try:
                outcomes.append(run_case(bench, settings, monitor, case, options))
            finally:
                summary = "\n".join(f"- {line}" for line in monitor.summary)
                print(f"\n{summary}", flush=True)
            if options.publish and case in PAGE_BLOCKS:
                page.replace_blocks(page.PAGE, {PAGE_BLOCKS[case]: f"\n{summary}\n\n{caption}\n"})
    return 0 if all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())

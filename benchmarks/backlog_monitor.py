"""Samples the progress of a backlog, the memory that it takes, and its effect on another service."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from statistics import median

from redis import Redis

from benchmarks import mesh
from benchmarks.backlog_apps import build_job_body
from benchmarks.job_log import JobLog
from benchmarks.measure import Host, python_command
from meshq.broker.rabbitmq.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from tests.support.processes.pods import http_request
from tests.support.servers.processes import free_port, wait_for

PROBE_INTERVAL_SECONDS = 0.1
PROBES_PER_MEMORY_SAMPLE = 10
IDLE_SECONDS = 5
ROW_SECONDS = 10
STALL_SECONDS = 120
"""The time without an accepted or started job, after which the remaining jobs count as lost."""
JOB_HEADERS = {"Prefer": "respond-async"}
TABLE_HEADER = (
    "| Time (s) | Phase | Accepted | Started | Accepted/s | Started/s | Broker node (MiB) | Redis (MiB) | Sender (MiB) "
    "| Workers (MiB) | Call p50 (× idle) | Slowest retry (s) |\n|--:|---|" + "--:|" * 10
)


def get_p99(values: Sequence[float]) -> float:
    return sorted(values)[int(0.99 * len(values))]


class Bystander:
    """Another service, which gets up to ten calls a second, and once a second a job that needs one retry."""

    def __init__(self, caller: mesh.SidecarProcess, attempts: JobLog) -> None:
        self._caller = caller
        self._attempts = attempts
        self._numbers = count()
        self._next_job_at = 0.0
        self._reported_retries = 0
        self.failures = 0
        self.idle_latencies: list[float] = []

    def _post(self, path: str, headers: Mapping[str, str], number: int = 0) -> None:
        target = f"/v1/call/bystander@1{path}"
        try:
            response = http_request(self._caller.port, target, "POST", headers, build_job_body(number))
            self.failures += response.status not in (200, 202)
        except OSError:
            self.failures += 1

    def probe(self) -> float:
        """Pause, make a call, and return its latency in seconds. Send the next jobs if they are due."""
        time.sleep(PROBE_INTERVAL_SECONDS)
        started_at = time.perf_counter()
        self._post("/succeed", {})
        latency = time.perf_counter() - started_at
        if time.time() >= self._next_job_at:
            self._next_job_at = time.time() + 1
            self._post("/fail-once", JOB_HEADERS, next(self._numbers))
            self._post("/succeed", JOB_HEADERS)  # keeps the circuit breaker closed while the retries are late
        return latency

    def probe_for(self, seconds: float) -> list[float]:
        end = time.time() + seconds
        latencies = []
        while time.time() < end:
            latencies.append(self.probe())
        return latencies

    def take_retries(self) -> list[float]:
        """Return the seconds between the two attempts of each job that was retried since the last call."""
        self._attempts.refresh()
        retries = self._attempts.repeat_seconds[self._reported_retries :]
        self._reported_retries += len(retries)
        return retries

    def wait_for_retries(self) -> None:
        def are_all_retried() -> bool:
            self._attempts.refresh()
            return len(self._attempts.repeat_seconds) >= len(self._attempts.times)

        wait_for(are_all_retried, STALL_SECONDS, "the other service's retries")


@contextmanager
def start_worker_app(log: JobLog, service: str) -> Iterator[dict[str, str]]:
    """Start an HTTP worker, and yield the settings for its sidecar."""
    port = free_port()
    with Host.start_process(python_command("benchmarks.backlog_apps", "serve", log.path, str(port)), "ready"):
        yield mesh.app_settings(port, service)


@contextmanager
def start_bystander(settings: Mapping[str, str], folder: Path) -> Iterator[Bystander]:
    """Start the other service and its caller, and print their idle values."""
    attempts = JobLog(str(folder / "bystander"))
    with (
        start_worker_app(attempts, "bystander") as app_settings,
        mesh.start_ready_sidecar({**settings, **app_settings, "MESHQ_LOG_LEVEL": "error"}),  # each retry is a warning
        mesh.start_ready_sidecar({**settings, "MESHQ_SERVICE": "bystander-client"}) as caller,
    ):
        bystander = Bystander(caller, attempts)
        bystander.probe_for(FORCED_CONFIRM_PERIOD_SECONDS)  # calls on a new connection are slower
        bystander.take_retries()
        idle = bystander.probe_for(IDLE_SECONDS)
        bystander.idle_latencies = idle
        print(
            f"Idle: the other service's calls take {1000 * median(idle):.1f} ms (p99 {1000 * get_p99(idle):.1f} ms), "
            f"and a retry with a backoff of 1 s starts after up to {max(bystander.take_retries()):.1f} s.",
            flush=True,
        )
        yield bystander


def _read_private_mib(pid: int) -> float:
    """Return the private memory of a process and of the process group that it leads. Exited processes have none."""
    total = 0.0
    for member in {pid, *Host.group_pids(pid)}:
        with suppress(OSError, StopIteration):
            total += Host.rss_mb(member, "RssAnon")
    return total


@dataclass
class Monitor:
    """Prints one case's table while it runs, and collects the lines of its summary."""

    accepted: JobLog
    started: JobLog
    bystander: Bystander
    redis: Redis
    time_limit: float
    """In seconds, for the whole case."""
    pids: dict[str, int] = field(default_factory=dict)
    """The processes of the roles `sender` and `workers`, once they have started."""
    summary: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._began_at = time.time()
        self._earlier_failures = self.bystander.failures
        self._retries: list[float] = []
        self._peak_mib = [0.0] * 4
        self._last_row = (self._began_at, 0, 0)
        print(TABLE_HEADER)
        self._print_row("start", self.bystander.idle_latencies)

    def watch(self, phase: str, is_done: Callable[[], bool]) -> None:
        """Print a row every `ROW_SECONDS`, until `is_done()` is true or the jobs have stalled.

        Raises:
            TimeoutError: The case has reached its time limit.
        """
        progress_at = time.time()
        self._last_row = (progress_at, *self._last_row[1:])
        latencies: list[float] = []
        first_of_row = 0
        is_over = False
        while not is_over:
            latencies.append(self.bystander.probe())
            now = time.time()
            is_over = is_done()
            if self.accepted.refresh() + self.started.refresh():
                progress_at = now
            if now > self._began_at + self.time_limit:
                raise TimeoutError(f"the case did not end within {self.time_limit:g} s: raise --time-limit")
            if phase != "wait" and now > progress_at + STALL_SECONDS:
                self.summary.append(f"The phase `{phase}` made no progress for {STALL_SECONDS} s, and was stopped.")
                is_over = True
            if is_over or now >= self._last_row[0] + ROW_SECONDS:
                self._print_row(phase, latencies[first_of_row:])
                first_of_row = len(latencies)
            elif len(latencies) % PROBES_PER_MEMORY_SAMPLE == 0:
                self._sample_memory()
        idle = self.bystander.idle_latencies
        self.summary.append(
            f"The other service's calls in the phase `{phase}`: p50 {median(latencies) / median(idle):.1f} × idle, "
            f"p99 {get_p99(latencies) / get_p99(idle):.1f} × idle ({len(latencies):,} calls)."
        )

    def _sample_memory(self) -> list[float]:
        """Return the MiB of the largest broker node, Redis, the sender and the workers, and update their peaks."""
        mib = [
            max(Host.rss_mb(pid, "RssAnon") for pid in Host.server_pids()),
            self.redis.info("memory")["used_memory"] / 2**20,
            *(_read_private_mib(self.pids[role]) if role in self.pids else 0 for role in ("sender", "workers")),
        ]
        self._peak_mib = list(map(max, mib, self._peak_mib, strict=True))
        return mib

    def _print_row(self, phase: str, latencies: Sequence[float]) -> None:
        row = (time.time(), len(self.accepted.times), len(self.started.times))
        seconds, accepted, started = (new - old for new, old in zip(row, self._last_row, strict=True))
        self._last_row = row
        mib = self._sample_memory()
        retries = self.bystander.take_retries()
        self._retries += retries
        values = (*row[1:], accepted / seconds, started / seconds, *mib)
        cells = (
            f"{row[0] - self._began_at:.0f}",
            phase,
            *(f"{value:,.0f}" for value in values),
            f"{median(latencies) / median(self.bystander.idle_latencies):.1f}",
            f"{max(retries):.1f}" if retries else "-",
        )
        print(f"| {' | '.join(cells)} |", flush=True)

    def finish(self) -> None:
        """Wait for the other service's last retries, and add them and the memory to the summary."""
        self.summary.append(
            "Highest sampled memory, in MiB: broker node {:,.0f}, Redis {:,.0f}, sender {:,.0f}, workers {:,.0f}.".format(
                *self._peak_mib
            )
        )
        self.bystander.wait_for_retries()
        retries = self._retries + self.bystander.take_retries()
        self.summary.append(
            f"The other service's retries with a backoff of 1 s started after {median(retries):.1f} s (median), and at "
            f"most {max(retries):.1f} s. {self.bystander.failures - self._earlier_failures} of its requests failed."
        )

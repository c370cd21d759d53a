"""Runs benchmark clients and measures the CPU time and memory of the processes involved.

A client is a process that prints `measuring` when the measurement starts, and then its result as one line of JSON with
the keys `calls` (number of measured messages), `warm_up_calls`, `seconds`, `cpu` (its own CPU seconds), `p50_ms` and
`p99_ms`. The percentiles are null for a client that measures no latency. The keys `failures` and `first_token_ms`
are optional.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from tests.support.servers.processes import wait_for

WARM_UP_SECONDS = 0.5
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def build_body(size: int) -> bytes:
    """Return a JSON document of `size` bytes. It has no whitespace, so an app that encodes it again returns it unchanged."""
    start = b'{"id":12345,"kind":"order.created","amount":129.95,"note":"'
    return start.ljust(size - 2, b"x") + b'"}'


BODY = build_body(256)


@dataclass
class Sample:
    """The result of one case in one round."""

    messages: int
    """Number of messages, including those of the warm-up."""
    rate: float
    """Messages per second."""
    p50_ms: float | None
    p99_ms: float | None
    """Latency of one message or one batch. None if the case measures no latency."""
    cpu_us: dict[str, float]
    """CPU microseconds per message, by role: `broker`, `redis`, `sidecars` or `apps`. The client counts as an app."""
    steal_percent: float
    """CPU steal time: the share taken by other guests of the host. A round with a high value is unreliable."""
    fast_path_share: float | None = None
    """The share of the messages that took the fast path, from 0 to 1. None if the fast path is disabled."""
    failures: int = 0
    first_token_ms: float | None = None
    """For token streams, the median time from a request to its first token."""
    private_mb: float | None = None
    """For a process that was started, its private memory while it is idle."""

    @property
    def ms_each(self) -> float:
        """The elapsed time per message."""
        return 1000 / self.rate

    @property
    def cpu_ms(self) -> float:
        """The CPU time per message of all processes."""
        return sum(self.cpu_us.values()) / 1000

    @property
    def sidecar_cpu_ms(self) -> float:
        """The CPU time per message of the sidecars and Redis."""
        return (self.cpu_us.get("sidecars", 0) + self.cpu_us.get("redis", 0)) / 1000


def python_command(module: str, *arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", module, *arguments)


class Host:
    """Starts processes and reads their statistics from /proc."""

    @staticmethod
    @contextmanager
    def start_process(command: Sequence[str], ready_line: str = "") -> Iterator[subprocess.Popen[str]]:
        """Start a command, and yield the process once it has printed `ready_line`. It is terminated on exit."""
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        try:
            if ready_line:
                expect_line(process, ready_line)
            yield process
        finally:
            process.terminate()
            process.wait(10)
            if process.stdout is not None:
                process.stdout.close()

    @staticmethod
    def cpu_seconds(pid: int) -> float:
        with open(f"/proc/{pid}/stat") as stat:
            fields = stat.read().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / _TICKS_PER_SECOND

    @staticmethod
    def rss_mb(pid: int, key: str = "VmRSS") -> float:
        """Return the current resident size, or another size in /proc/PID/status, such as the peak (`VmHWM`)."""
        with open(f"/proc/{pid}/status") as status:
            line = next(line for line in status if line.startswith(key))
        return int(line.split()[1]) / 1024

    @staticmethod
    def cpu_ticks() -> tuple[int, int]:
        """Return the machine's total and stolen CPU time, in clock ticks."""
        with open("/proc/stat") as stat:
            fields = [int(x) for x in stat.readline().split()[1:9]]
        return sum(fields), fields[7]

    @staticmethod
    def server_pids(program: str = "beam.smp") -> list[int]:
        """Return the PIDs of the servers that this process has started, by default those of the broker nodes.

        Their own children are short-lived helpers, whose CPU time is negligible.
        """
        pids = []
        for entry in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError), open(f"/proc/{entry}/stat") as stat:
                name, _, fields = stat.read().rpartition(")")
                if name.endswith(program) and int(fields.split()[1]) == os.getpid():
                    pids.append(int(entry))
        return pids

    @staticmethod
    def group_pids(group: int) -> list[int]:
        """Return the PIDs in a process group."""
        pids = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):
                if os.getpgid(pid) == group:
                    pids.append(pid)
        return pids


def run_client(command: Sequence[str], pids: Mapping[str, Sequence[int]]) -> Sample:
    """Run a client until it exits, and return its sample. `pids` is as in `collect_sample`."""
    with Host.start_process(command) as process:
        sample = collect_sample(process, pids)
        process.wait(30)
    return sample


def collect_sample(
    process: subprocess.Popen[str], pids: Mapping[str, Sequence[int]], finish: Callable[[], float] = float
) -> Sample:
    """Read a client's result, and measure the CPU time of `pids`, given by role, during its run.

    The roles `broker` and `redis` default to the servers. `finish` waits for any work that continues after the client's
    result, and returns the seconds that it took.
    """
    assert process.stdout is not None
    roles = {"apps": (), "broker": Host.server_pids(), "redis": Host.server_pids("-server"), **pids}

    def read_cpu_seconds() -> dict[str, float]:
        return {role: sum(map(Host.cpu_seconds, each)) for role, each in roles.items()}

    expect_line(process, "measuring")
    before, host_before = read_cpu_seconds(), Host.cpu_ticks()
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args!r} exited without printing a result")
    extra_seconds = finish()
    cpu = {role: seconds - before[role] for role, seconds in read_cpu_seconds().items()}
    total, stolen = (b - a for a, b in zip(host_before, Host.cpu_ticks(), strict=True))
    result = json.loads(line)
    cpu["apps"] += result["cpu"]
    return Sample(
        result["calls"] + result["warm_up_calls"],
        result["calls"] / (result["seconds"] + extra_seconds),
        result["p50_ms"],
        result["p99_ms"],
        {role: seconds * 1e6 / result["calls"] for role, seconds in cpu.items() if roles[role] or role == "apps"},
        100 * stolen / (total or 1),
        failures=result.get("failures", 0),
        first_token_ms=result.get("first_token_ms"),
    )


def expect_line(process: subprocess.Popen[str], expected: str) -> None:
    """Read one line from the process, and raise RuntimeError if it is not `expected`."""
    assert process.stdout is not None
    line = process.stdout.readline().strip()
    if line != expected:
        raise RuntimeError(f"{process.args!r} printed {line!r}, expected {expected!r}")


class DrainMeter:
    """Measures and prints a draining client's result, from the first message to the `count`-th."""

    def __init__(self, count: int) -> None:
        self._count = count
        self.reset()

    def reset(self) -> None:
        self._received = 0
        self.started, self.finished = asyncio.Event(), asyncio.Event()

    def add(self, messages: int = 1) -> None:
        if not self._received:
            self._started_at, self._cpu = time.perf_counter(), time.process_time()
            print("measuring", flush=True)
            self.started.set()
        self._received += messages
        if self._received >= self._count and not self.finished.is_set():
            elapsed, cpu = time.perf_counter() - self._started_at, time.process_time() - self._cpu
            print_result(self._received, 0, elapsed, cpu, None, None)
            self.finished.set()


def print_result(
    calls: int,
    warm_up_calls: int,
    seconds: float,
    cpu: float,
    p50_ms: float | None,
    p99_ms: float | None,
    **optional: float,
) -> None:
    result = {
        "calls": calls,
        "warm_up_calls": warm_up_calls,
        **optional,
    }
    print(json.dumps({**result, "seconds": seconds, "cpu": cpu, "p50_ms": p50_ms, "p99_ms": p99_ms}), flush=True)


async def repeat_calls(calls: Sequence[Callable[[], Awaitable[None]]], times: int) -> None:
    remaining = times

    async def caller(call: Callable[[], Awaitable[None]]) -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            await call()

    await asyncio.gather(*map(caller, calls))


async def repeat_for(calls: Sequence[Callable[[], Awaitable[None]]], seconds: float) -> list[float]:
    """Repeat each of `calls` concurrently, starting it again as soon as it has finished. Return the latencies."""
    clock = time.perf_counter
    deadline, latencies = clock() + seconds, list[float]()

    async def repeat(call: Callable[[], Awaitable[None]]) -> None:
        while (started_at := clock()) < deadline:
            await call()
            latencies.append(clock() - started_at)

    await asyncio.gather(*map(repeat, calls))
    return latencies


async def run_closed_loop(calls: Sequence[Callable[[], Awaitable[None]]], seconds: float, messages: int = 1) -> None:
    """Warm up, measure `repeat_for`, and print the result. `messages` is the number of messages per call."""
    warm_up = await repeat_for(calls, WARM_UP_SECONDS)
    print("measuring", flush=True)
    cpu, started_at = time.process_time(), time.perf_counter()
    latencies = await repeat_for(calls, seconds)
    print_latencies(latencies, len(warm_up), time.perf_counter() - started_at, time.process_time() - cpu, messages)


def print_latencies(
    latencies: list[float], warm_up_calls: int, seconds: float, cpu: float, messages: int = 1, **optional: float
) -> None:
    latencies.sort()
    p50_ms, p99_ms = (latencies[int(len(latencies) * quantile)] * 1000 for quantile in (0.5, 0.99))
    print_result(len(latencies) * messages, warm_up_calls * messages, seconds, cpu, p50_ms, p99_ms, **optional)


def wait_until(predicate: Callable[[], bool], description: str) -> float:
    """Wait until `predicate` is true, and return the elapsed seconds."""
    started_at = time.perf_counter()
    wait_for(predicate, 30, description, poll=0.01)
    return time.perf_counter() - started_at

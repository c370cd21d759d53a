"""Runs benchmark clients and measures the CPU time and memory of the processes involved.

A client is a process that prints `measuring` when the measurement starts, and then its result as one line of JSON with
the keys `calls` (number of messages), `seconds`, `cpu` (its own CPU seconds), `p50_ms` and `p99_ms`. The percentiles
are null for a client that measures no latency.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from typing import Any

from tests.support.servers.processes import wait_for

BODY = json.dumps({"id": 12345, "kind": "order.created", "amount": 129.95, "note": "x" * 189}).encode()
"""256 bytes of JSON."""
WARM_UP_SECONDS = 1.0
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


@dataclass
class Sample:
    """The result of one case at one concurrency in one round."""

    case: str
    concurrency: int
    """Number of messages in flight."""
    rate: float
    """Messages per second."""
    p50_ms: float | None
    p99_ms: float | None
    """Latency of one message or one batch. None if the case measures no latency."""
    cpu_ms: dict[str, float]
    """CPU milliseconds per message, by process name."""
    rss_mb: dict[str, float]
    steal_percent: float
    """CPU steal time: the share taken by other guests of the host. A round with a high value is unreliable."""
    group: str = "calls"
    """The sample is compared with the `baseline` case of the same group, concurrency and round."""
    round: int = 0
    extra: dict[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    def __str__(self) -> str:
        cpu = " ".join(f"{name} {ms:.3f}" for name, ms in self.cpu_ms.items())
        latency = (
            "" if self.p50_ms is None or self.p99_ms is None else f" p50 {self.p50_ms:.1f} p99 {self.p99_ms:.1f} ms"
        )
        return f"{self.group}/{self.case} at {self.concurrency}: {self.rate:.0f}/s{latency}, cpu ms {cpu}"


class Host:
    """Starts processes and reads their statistics from /proc."""

    @staticmethod
    @contextmanager
    def start_process(
        *module: str, ready_line: str = "", env: Mapping[str, str] | None = None
    ) -> Iterator["subprocess.Popen[str]"]:
        """Start `python -m <module>`, and yield the process once it has printed `ready_line`."""
        process = subprocess.Popen(
            [sys.executable, "-m", *module], stdout=subprocess.PIPE, text=True, env={**os.environ, **(env or {})}
        )
        try:
            if ready_line:
                assert process.stdout is not None
                line = process.stdout.readline().strip()
                if line != ready_line:
                    raise RuntimeError(f"{' '.join(module)} printed {line!r}, expected {ready_line!r}")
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
        """Return the current resident size, or the peak with the key `VmHWM`."""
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
    def broker_pids() -> list[int]:
        """Return the PIDs of the broker nodes: the Erlang VMs that descend from this process."""
        pids = []
        for entry in os.listdir("/proc"):
            try:
                if (
                    entry.isdigit()
                    and "beam.smp" in os.readlink(f"/proc/{entry}/exe")
                    and Host._is_descendant(int(entry))
                ):
                    pids.append(int(entry))
            except OSError:
                continue
        return pids

    @staticmethod
    def _is_descendant(pid: int) -> bool:
        while pid > 1:
            if pid == os.getpid():
                return True
            with open(f"/proc/{pid}/stat") as stat:
                pid = int(stat.read().rsplit(")", 1)[1].split()[1])
        return False


def run_client(
    case: str, command: Sequence[str], concurrency: int, seconds: float, pids: Mapping[str, int], group: str = "calls"
) -> Sample:
    """Run a closed-loop client, and measure the CPU time of `pids` and of the broker during its run."""
    with start_client(*command, "--concurrency", str(concurrency), "--seconds", str(seconds)) as process:
        return collect_sample(process, case, concurrency, pids, group)


@contextmanager
def start_client(*module: str) -> Iterator["subprocess.Popen[str]"]:
    """Start `python -m <module>`. Wait for it to exit afterwards, or kill it if the `with` block raises."""
    process = subprocess.Popen([sys.executable, "-m", *module], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    try:
        yield process
        process.wait(30)
    finally:
        if process.poll() is None:
            process.kill()
            process.wait(10)
        process.stdout.close()


def collect_sample(
    process: "subprocess.Popen[str]",
    case: str,
    concurrency: int,
    pids: Mapping[str, int],
    group: str,
    role: str = "client",
) -> Sample:
    """Read a client's result, and measure the CPU time of `pids` and of the broker during its run.

    `role` is the client's key in `Sample.cpu_ms`.
    """
    assert process.stdout is not None
    expect_line(process, "measuring")
    before = {name: Host.cpu_seconds(pid) for name, pid in pids.items()}
    broker_before = {pid: Host.cpu_seconds(pid) for pid in Host.broker_pids()}
    host_before = Host.cpu_ticks()
    line = process.stdout.readline()
    if not line:
        raise RuntimeError(f"{group}/{case}: the client exited without printing a result")
    result = json.loads(line)
    after = {name: Host.cpu_seconds(pid) for name, pid in pids.items()}
    # A broker node starts short-lived helper processes. The CPU time of those that have exited is negligible.
    broker_cpu = sum(Host.cpu_seconds(pid) - broker_before[pid] for pid in Host.broker_pids() if pid in broker_before)
    total, stolen = (b - a for a, b in zip(host_before, Host.cpu_ticks(), strict=True))
    calls = result["calls"]
    cpu = {name: (after[name] - before[name]) * 1000 / calls for name in pids}
    cpu |= {role: result["cpu"] * 1000 / calls, "broker": broker_cpu * 1000 / calls}
    return Sample(
        case,
        concurrency,
        calls / result["seconds"],
        result["p50_ms"],
        result["p99_ms"],
        {name: round(ms, 4) for name, ms in cpu.items()},
        {name: round(Host.rss_mb(pid), 1) for name, pid in pids.items()},
        round(100 * stolen / (total or 1), 1),
        group,
    )


def expect_line(process: "subprocess.Popen[str]", expected: str) -> None:
    """Read one line from the process, and raise RuntimeError if it is not `expected`."""
    assert process.stdout is not None
    line = process.stdout.readline().strip()
    if line != expected:
        raise RuntimeError(f"the client printed {line!r}, expected {expected!r}")


class DrainMeter:
    """Measures and prints a draining client's result, from the first message to the `count`-th."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._received = 0
        self.finished = asyncio.Event()

    def add(self, messages: int = 1) -> None:
        if not self._received:
            self._started_at, self._cpu = time.perf_counter(), time.process_time()
            print("measuring", flush=True)
        self._received += messages
        if self._received >= self._count and not self.finished.is_set():
            elapsed, cpu = time.perf_counter() - self._started_at, time.process_time() - self._cpu
            print(json.dumps(_build_result(self._received, elapsed, cpu, None, None)), flush=True)
            self.finished.set()


def _build_result(calls: int, seconds: float, cpu: float, p50_ms: float | None, p99_ms: float | None) -> dict[str, Any]:
    return {"calls": calls, "seconds": seconds, "cpu": cpu, "p50_ms": p50_ms, "p99_ms": p99_ms}


async def run_closed_loop(
    call: Callable[[], Awaitable[None]], concurrency: int, seconds: float, messages: int = 1
) -> None:
    """Run `concurrency` callers that each make one call at a time.

    Prints `measuring` after the warm-up, and then the result. `messages` is the number of messages per call.
    """
    clock = time.perf_counter

    async def caller(deadline: float, latencies: list[float]) -> None:
        while (started_at := clock()) < deadline:
            await call()
            latencies.append(clock() - started_at)

    async def run_until(deadline: float) -> list[float]:
        latencies: list[float] = []
        await asyncio.gather(*(caller(deadline, latencies) for _ in range(concurrency)))
        return latencies

    await run_until(clock() + WARM_UP_SECONDS)
    print("measuring", flush=True)
    cpu, started_at = time.process_time(), clock()
    latencies = sorted(await run_until(started_at + seconds))
    elapsed, cpu_used = clock() - started_at, time.process_time() - cpu
    p50_ms, p99_ms = (latencies[int(len(latencies) * quantile)] * 1000 for quantile in (0.5, 0.99))
    print(json.dumps(_build_result(len(latencies) * messages, elapsed, cpu_used, p50_ms, p99_ms)), flush=True)


def wait_until(predicate: Callable[[], bool], description: str) -> float:
    """Wait until `predicate` is true, and return the elapsed seconds."""
    started_at = time.perf_counter()
    wait_for(predicate, 30, description, poll=0.01)
    return time.perf_counter() - started_at

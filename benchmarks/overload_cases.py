"""The measurements of the overload benchmark. docs/reference/benchmarks.md describes them."""

import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from statistics import fmean, median

from benchmarks.measure import Host
from benchmarks.overload_client import INTERVAL_SECONDS, Interval, LoadClient, generate_arrivals
from benchmarks.overload_systems import ServiceSpec, Target

APP_SLOTS = 8
"""The slots of all instances together in the app-bound sweep."""
APP_SERVICE_SECONDS = 0.2
APP_CAPACITY = APP_SLOTS / APP_SERVICE_SECONDS
SWEEP_TIMEOUT_SECONDS = 1.0
SWEEP_SECONDS = 7
MESH_SWEEP_SECONDS = 15
"""Sidecars that run out of CPU take seconds to settle, so a shorter run would measure only the onset."""
SWEEP_RAMP_SECONDS = 3
"""The start of a run that is not counted. At 1.5 times the capacity, calls in a FIFO queue time out after this time."""
LONG_TIMEOUT_SECONDS = 30.0
PEAK_CONCURRENCY = 32
FAULT_LOAD = 0.8
FAULT_STARTS_AT = 1
FAULT_ENDS_AT = 3
MAX_RECOVERY_SECONDS = 15
RECOVERED_INTERVALS = 3
DRAIN_CALLS = 3000
DRAIN_SLOTS = 16
"""Without a limit, a third of the calls would wait in the app instead of the mesh."""
DRAIN_STARTS_AT = 2


@dataclass(frozen=True)
class Result:
    value: float | None
    """Successful calls a second, or the recovery time in seconds. None if the system did not recover or drain."""
    p50_ms: float | None
    max_client_lag_ms: float
    cpu_seconds: dict[str, list[float]]
    """The CPU time of each process, by role. A restarted app counts only until it is killed."""
    timeline: list[Interval]


def get_service_spec(case: str, instances: int) -> ServiceSpec:
    if case == "app":
        return ServiceSpec(instances, APP_SLOTS // instances, APP_SERVICE_SECONDS)
    return ServiceSpec(instances, slots=DRAIN_SLOTS if case == "drain" else 0)


def _measure(
    target: Target, run: Callable[[LoadClient], float | None], timeout: float = LONG_TIMEOUT_SECONDS, pool_size: int = 0
) -> Result:
    """Measure `run`, which sends the calls and returns the result's value."""
    roles = {**target.pids, "apps": [app.process.pid for app in target.apps]}
    with closing(LoadClient(target.ports, target.path, timeout)) as client:
        client.open_connections(pool_size)
        cpu_before = {pid: Host.cpu_seconds(pid) for pids in roles.values() for pid in pids}
        client_cpu_before = time.thread_time()
        value = run(client)
        cpu = {role: [Host.cpu_seconds(pid) - cpu_before[pid] for pid in pids] for role, pids in roles.items()}
        cpu["client"] = [time.thread_time() - client_cpu_before]
    p50_ms = 1000 * median(client.latencies) if client.latencies else None
    return Result(value, p50_ms, 1000 * client.max_lag, cpu, client.timeline)


def get_success_rate(timeline: Sequence[Interval]) -> float:
    return fmean(interval.successes for interval in timeline) / INTERVAL_SECONDS


def warm_up(target: Target) -> None:
    """Send a few calls through each caller."""
    with closing(LoadClient(target.ports, target.path, LONG_TIMEOUT_SECONDS)) as client:
        client.run(LONG_TIMEOUT_SECONDS, concurrency=len(target.ports), until=lambda timeline: timeline[-1].successes)
    if not client.latencies:
        raise RuntimeError(f"no call to {target.path} succeeded: {client.timeline[-1]}")


def wait_until_idle(target: Target) -> None:
    """Wait up to 20 s for the sidecars to discard the abandoned calls, which would slow the next measurement."""
    pids = [*target.pids["callers"], *target.pids["callees"]]
    for _ in range(80):
        cpu_before = sum(map(Host.cpu_seconds, pids))
        threading.Event().wait(0.25)
        if sum(map(Host.cpu_seconds, pids)) - cpu_before < 0.035:
            return


def measure_peak(target: Target) -> Result:
    def run(client: LoadClient) -> float:
        client.run(seconds=1.5, concurrency=PEAK_CONCURRENCY)
        return get_success_rate(client.timeline[1:])

    return _measure(target, run)


def measure_goodput(target: Target, rate: float, seconds: int = SWEEP_SECONDS) -> Result:
    def run(client: LoadClient) -> float:
        client.run(seconds, generate_arrivals(rate, seconds))
        return get_success_rate(client.timeline[round(SWEEP_RAMP_SECONDS / INTERVAL_SECONDS) :])

    return _measure(target, run, SWEEP_TIMEOUT_SECONDS, pool_size=round(rate * SWEEP_TIMEOUT_SECONDS))


def measure_stall(target: Target, rate: float) -> Result:
    send_signal = target.apps[0].process.send_signal
    return _measure_recovery(target, rate, partial(send_signal, signal.SIGSTOP), partial(send_signal, signal.SIGCONT))


def measure_restart(target: Target, rate: float) -> Result:
    app = target.apps[0]
    return _measure_recovery(target, rate, app.process.kill, app.start)


def _measure_recovery(target: Target, rate: float, stop: Callable[[], None], resume: Callable[[], None]) -> Result:
    def get_recovery_seconds(timeline: list[Interval]) -> float | None:
        seconds = (len(timeline) - RECOVERED_INTERVALS + 1) * INTERVAL_SECONDS - FAULT_ENDS_AT
        # Failures count too: a system that rejects its calls has no backlog, but has not recovered.
        is_healthy = all(
            interval.in_flight < 0.1 * rate and sum(interval.failures.values()) < 0.01 * interval.arrivals
            for interval in timeline[-RECOVERED_INTERVALS:]
        )
        return seconds if seconds > 0 and is_healthy else None

    def run(client: LoadClient) -> float | None:
        seconds = FAULT_ENDS_AT + MAX_RECOVERY_SECONDS + round((RECOVERED_INTERVALS - 1) * INTERVAL_SECONDS)
        events = [(FAULT_STARTS_AT, stop), (FAULT_ENDS_AT, resume)]
        client.run(seconds, generate_arrivals(rate, seconds), events=events, until=get_recovery_seconds)
        return get_recovery_seconds(client.timeline)

    return _measure(target, run)


def measure_drain(target: Target) -> Result:
    def run(client: LoadClient) -> float | None:
        send_signal = target.apps[0].process.send_signal
        send_signal(signal.SIGSTOP)
        client.run(
            LONG_TIMEOUT_SECONDS,
            arrivals=[0.0] * DRAIN_CALLS,
            events=[(DRAIN_STARTS_AT, partial(send_signal, signal.SIGCONT))],
            until=lambda timeline: not timeline[-1].in_flight,
        )
        if client.timeline[-1].in_flight or not client.latencies:
            return None
        return len(client.latencies) / (max(client.latencies) - DRAIN_STARTS_AT)

    return _measure(target, run, pool_size=DRAIN_CALLS)

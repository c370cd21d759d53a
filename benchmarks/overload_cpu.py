"""The overload benchmark's cases for a calling sidecar or gateway that is short of CPU.

A cgroup confines that one process, so that the client, the broker and the called sidecar are not the limit.
"""

import asyncio
import itertools
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.request import urlopen

from benchmarks import mesh, network
from benchmarks.cpu_limit import limit_cpu
from benchmarks.measure import wait_until
from benchmarks.overload_cases import (
    LONG_TIMEOUT_SECONDS,
    MAX_RECOVERY_SECONDS,
    MESH_SWEEP_SECONDS,
    PEAK_CONCURRENCY,
    SWEEP_RAMP_SECONDS,
    get_success_rate,
)
from benchmarks.overload_client import INTERVAL_SECONDS, Interval, LoadClient, count_failures, generate_arrivals
from benchmarks.overload_systems import App, ServiceSpec, get_checkout_settings
from benchmarks.report import format_table
from benchmarks.rounds import BenchEnvironment
from meshq.broker.rabbitmq.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from tests.support.servers.processes import LOOPBACK, free_port

PATH_TITLES = {"explicit": "Explicit calls", "captured": "Captured calls", "gateway": "Gateway"}
PEAK_SECONDS = 5
OVERLOAD = 3
RECOVERY_LOAD = 0.5
RECOVERED_INTERVALS = 4
PROBE_INTERVAL_SECONDS = 0.5

_service_numbers = itertools.count()
"""The capture rules outlast a sidecar, so each captured Service needs an address of its own."""


class Entrance(NamedTuple):
    """The process through which the client's calls enter the mesh."""

    process: mesh.SidecarProcess
    host: str
    port: int
    path: str

    def open_client(self, timeout: float) -> closing[LoadClient]:
        return closing(LoadClient([self.port], self.path, timeout, self.host, disconnects=True))


@dataclass(frozen=True)
class CpuResult:
    system: str
    path: str
    timeout: float
    peak: float
    goodput: float
    """Successful calls a second during the overload."""
    recovery_seconds: float | None
    slowest_probe_seconds: float
    max_client_lag_ms: float
    timeline: list[Interval]


@contextmanager
def _start_entrance(bench: BenchEnvironment, checkout: Path, path: str) -> Iterator[Entrance]:
    """Start an echo service, and the calling sidecar or gateway in front of it."""
    with ExitStack() as stack:
        settings = stack.enter_context(mesh.new_mesh(bench)) | get_checkout_settings(checkout)
        if path == "captured":
            settings["MESHQ_NAMESPACE"] = network.NAMESPACE

        def start(own_settings: Mapping[str, str], *module: str) -> mesh.SidecarProcess:
            sidecar = stack.enter_context(mesh.start_ready_sidecar({**settings, **own_settings}, *module))
            stack.callback(sidecar.process.kill)  # a graceful shutdown would wait for the backlog
            return sidecar

        app = App(stack, ServiceSpec())
        start(mesh.app_settings(app.port) | {"MESHQ_INSTANCE": network.POD, "MESHQ_LABELS": f"app={mesh.SERVICE}"})
        caller_settings = bench.move_to_other_node(settings) | {"MESHQ_SERVICE": mesh.CALLER}
        if path == "explicit":
            caller = start(caller_settings)
            entrance = Entrance(caller, LOOPBACK, caller.port, f"/v1/call/{mesh.SERVICE}@1/echo")
        elif path == "captured":
            service = network.build_service_port(mesh.SERVICE, app.port, next(_service_numbers))
            asyncio.run(network.write_capture_table(bench.get_plain_redis_url(settings), mesh.CALLER, [service]))
            caller = start(caller_settings | {"MESHQ_CAPTURE": "enabled"})
            entrance = Entrance(caller, service.addresses[0], app.port, "/echo")
            wait_until(partial(_is_captured, entrance), "a captured call")
        else:
            port, file = free_port(), Path(stack.enter_context(TemporaryDirectory())) / "gateway.yaml"
            file.write_text(
                f"listeners: [{{port: {port}}}]\nroutes: [{{rules: [{{backendRefs: [{mesh.SERVICE}@1]}}]}}]"
            )
            gateway = start(bench.move_to_other_node(settings), "meshq", "gateway", "--config", str(file))
            entrance = Entrance(gateway, LOOPBACK, port, "/echo")
        yield entrance


def _is_captured(entrance: Entrance) -> bool:
    with urlopen(f"http://{entrance.host}:{entrance.port}/", timeout=30) as response:
        return "Meshq-Served-By" in response.headers


def _measure_peak(entrance: Entrance, seconds: float) -> float:
    with entrance.open_client(LONG_TIMEOUT_SECONDS) as client:
        client.run(seconds, concurrency=PEAK_CONCURRENCY)
    return get_success_rate(client.timeline[2:])


def _measure_slowest_probe(process: mesh.SidecarProcess, stop: threading.Event) -> float:
    """Return the longest time that the process took to report that it is ready."""
    slowest_seconds = 0.0
    while not stop.wait(PROBE_INTERVAL_SECONDS):
        started_at = time.monotonic()
        while not (process.is_ready() or stop.wait(PROBE_INTERVAL_SECONDS)):
            pass
        slowest_seconds = max(slowest_seconds, time.monotonic() - started_at)
    return slowest_seconds


def _get_recovery_seconds(overload_end: int, timeline: Sequence[Interval]) -> float | None:
    """Return the time from the interval `overload_end` until `RECOVERED_INTERVALS` whose calls succeeded promptly."""
    for first in range(overload_end, len(timeline) - RECOVERED_INTERVALS + 1):
        intervals = timeline[first : first + RECOVERED_INTERVALS]
        if sum(each.prompt_arrivals for each in intervals) >= 0.99 * sum(each.arrivals for each in intervals):
            return (first - overload_end) * INTERVAL_SECONDS
    return None


def _measure_overload(entrance: Entrance, system: str, path: str, timeout: float) -> CpuResult:
    peak = _measure_peak(entrance, PEAK_SECONDS)
    arrivals = generate_arrivals(OVERLOAD * peak, MESH_SWEEP_SECONDS)
    arrivals += [MESH_SWEEP_SECONDS + at for at in generate_arrivals(RECOVERY_LOAD * peak, MAX_RECOVERY_SECONDS)]
    overload_end = round(MESH_SWEEP_SECONDS / INTERVAL_SECONDS)
    get_recovery_seconds = partial(_get_recovery_seconds, overload_end)
    stop = threading.Event()
    with ThreadPoolExecutor() as pool, entrance.open_client(timeout) as client:
        probe = pool.submit(_measure_slowest_probe, entrance.process, stop)
        try:
            seconds = MESH_SWEEP_SECONDS + MAX_RECOVERY_SECONDS
            client.run(seconds, arrivals, until=lambda timeline: get_recovery_seconds(timeline) is not None)
        finally:
            stop.set()
    timeline = client.timeline
    goodput = get_success_rate(timeline[round(SWEEP_RAMP_SECONDS / INTERVAL_SECONDS) : overload_end])
    recovery_seconds = get_recovery_seconds(timeline)
    return CpuResult(
        system, path, timeout, peak, goodput, recovery_seconds, probe.result(), 1000 * client.max_lag, timeline
    )


def measure(
    bench: BenchEnvironment, system: str, checkout: Path, path: str, millicores: int, timeouts: Sequence[float]
) -> Iterator[CpuResult]:
    """Overload one confined process once for each client timeout."""
    with _start_entrance(bench, checkout, path) as entrance:
        # A new connection uses publisher confirms for calls during its first seconds, which costs CPU.
        threading.Event().wait(FORCED_CONFIRM_PERIOD_SECONDS)
        for timeout in timeouts:
            _measure_peak(entrance, seconds=1.5)  # warms up, or waits for the previous backlog
            with limit_cpu(entrance.process.pid, millicores):
                result = _measure_overload(entrance, system, path, timeout)
            yield result


def format_results(results: Sequence[CpuResult]) -> str:
    has_comparison = len({result.system for result in results}) > 1
    lines = [
        (
            PATH_TITLES[result.path] + (f", {result.system}" if has_comparison else ""),
            f"{result.timeout:g} s",
            f"{result.peak:,.0f}/s",
            f"{result.goodput / result.peak:.2f}",
            f"over {MAX_RECOVERY_SECONDS - RECOVERED_INTERVALS * INTERVAL_SECONDS:g} s"
            if result.recovery_seconds is None
            else f"{result.recovery_seconds:g} s",
            f"{result.slowest_probe_seconds:.1f} s",
            f"{count_failures(result.timeline)['closed']:,}",
        )
        for result in results
    ]
    titles = ("Path", "Client timeout", "Peak", "Goodput", "Recovery", "Slowest probe", "Dropped connections")
    return format_table(titles, lines)

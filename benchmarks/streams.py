"""`make bench SUITE=streams`: server-sent events, bulk transfers and a slow reader, through one pair of sidecars."""

import argparse
import asyncio
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import uvloop
from aiohttp import ClientSession, ClientTimeout, TCPConnector

from benchmarks import mesh, page, report, stream_endpoints
from benchmarks.baseline import await_callback, open_channel
from benchmarks.measure import BODY, WARM_UP_SECONDS, Host, python_command
from benchmarks.rounds import MESH, PEER_TO_PEER, BenchEnvironment, start_environment
from benchmarks.stream_endpoints import BASELINE_QUEUE, BASELINE_WINDOW, compute_checksum, generate_body
from benchmarks.vhosts import get_first_node_url
from meshq.broker.rabbitmq.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from tests.support.servers.processes import free_port

SLOW_READER_BYTES_PER_SECOND = 10_000


class Row(NamedTuple):
    """One measurement in one round."""

    case: str
    unit: str
    value: float
    baseline: float
    peak_rss_mb: list[float]
    """The peak resident size of the calling and of the receiving sidecar."""


class StreamBenchmark:
    """One round of measurements.

    Args:
        bench: The servers, and the duration of a latency measurement.
        broker_url: The URL of the sidecars' virtual host.
        caller: The calling sidecar.
        callee: The sidecar of the app in stream_endpoints.py.
        mode: `MESH` or `PEER_TO_PEER`, as the callee was started.
    """

    def __init__(
        self,
        bench: BenchEnvironment,
        broker_url: str,
        caller: mesh.SidecarProcess,
        callee: mesh.SidecarProcess,
        mode: str,
    ) -> None:
        self._caller = caller
        self._mode = mode
        self._url = f"{caller.url}/v1/call/{mesh.SERVICE}@1/"
        self._sidecar_pids = [caller.pid, callee.pid]
        self._broker_url = broker_url
        self._management = bench.cluster.management
        self._seconds = bench.seconds
        self._rows: list[Row] = []

    async def run(self, streams: int, mebibytes: int, slow_seconds: float) -> list[Row]:
        size = mebibytes * 2**20
        self._checksum = await compute_checksum(generate_body(size))
        self._http = ClientSession(
            self._url, connector=TCPConnector(limit=0), timeout=ClientTimeout(sock_read=120), raise_for_status=True
        )
        async with self._http:
            await asyncio.sleep(FORCED_CONFIRM_PERIOD_SECONDS)  # a new connection uses publisher confirms for calls
            await self._time_calls(WARM_UP_SECONDS)
            with self._require_path():
                call_ms = await self._time_calls(self._seconds)
            with self._require_path():
                self._add("Event, one stream", "ms, p50", await self._time_events(1, 0.02), call_ms)
            if self._mode == MESH:  # so few messages would not keep a peer connection open
                self._add("Queue depth with a 10 KB/s reader", "messages", *await self._read_slowly(slow_seconds))
            pika_rate = await self._transfer_with_pika(size)
            with self._require_path():
                self._add(f"Upload of {mebibytes:,} MiB", "MB/s", await self._upload(size), pika_rate)
            with self._require_path():
                self._add(f"Download of {mebibytes:,} MiB", "MB/s", await self._download(size), pika_rate)
            with self._require_path():
                self._add("Small call during a download", "ms, p50", await self._time_calls_during_download(), call_ms)
            with self._require_path():
                event_ms = await self._time_events(streams, 1)
                self._add(f"Event, {streams:,} streams of 1 event/s", "ms, p50", event_ms, call_ms)
        return self._rows

    def _require_path(self) -> AbstractContextManager[None]:
        """Return a context that fails if its calls should use a peer connection, but do not."""
        if self._mode == MESH:
            return nullcontext()
        return mesh.require_peer_connections([self._caller], partial(mesh.send_warm_up_calls, mesh.SERVICE))

    def _add(self, case: str, unit: str, value: float, baseline: float) -> None:
        if self._mode == PEER_TO_PEER:
            case += ", with `peerToPeer`"
        self._rows.append(Row(case, unit, value, baseline, [Host.rss_mb(pid, "VmHWM") for pid in self._sidecar_pids]))
        print(f"{case}: {value:.1f} {unit}, baseline {baseline:.1f}", file=sys.stderr, flush=True)
        for pid in self._sidecar_pids:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets VmHWM: see proc(5)

    async def _time_calls(self, seconds: float) -> float:
        """Return the median latency of sequential small calls, in milliseconds."""
        latencies, deadline = [], time.monotonic() + seconds
        while (started_at := time.monotonic()) < deadline:
            async with self._http.post("echo", data=BODY) as response:
                await response.read()
            latencies.append(time.monotonic() - started_at)
        return median(latencies) * 1000

    async def _time_events(self, streams: int, interval: float) -> float:
        """Return the median time from the app to the client, in milliseconds, while all streams are open."""
        latencies: list[float] = []
        all_open = asyncio.Barrier(streams)

        async def read_stream() -> None:
            async with self._http.get(f"events/{interval}") as response:
                await all_open.wait()
                start = time.monotonic() + WARM_UP_SECONDS
                async for line in response.content:
                    if line.strip() and (sent_at := float(line.removeprefix(b"data:"))) > start:
                        latencies.append(time.monotonic() - sent_at)
                        if sent_at > start + self._seconds:
                            return
            raise RuntimeError("an endless event stream has ended")

        await asyncio.gather(*(read_stream() for _ in range(streams)))
        return median(latencies) * 1000

    def _verify_transfer(self, checksum: str, size: int, started_at: float) -> float:
        """Return the throughput in MB/s, or raise RuntimeError if the body is corrupt."""
        if checksum != self._checksum:
            raise RuntimeError(f"the body has the checksum {checksum}, expected {self._checksum}")
        return size / 1e6 / (time.monotonic() - started_at)

    async def _upload(self, size: int) -> float:
        started_at = time.monotonic()
        async with self._http.put("upload", data=generate_body(size)) as response:
            return self._verify_transfer(await response.text(), size, started_at)

    async def _download(self, size: int) -> float:
        started_at = time.monotonic()
        async with self._http.get(f"download/{size}") as response:
            return self._verify_transfer(await compute_checksum(response.content.iter_any()), size, started_at)

    async def _transfer_with_pika(self, size: int) -> float:
        channel = await open_channel(self._broker_url)
        deliveries: asyncio.Queue[Any] = asyncio.Queue()
        await await_callback(channel.queue_declare, queue=BASELINE_QUEUE, exclusive=True)
        channel.basic_qos(prefetch_count=BASELINE_WINDOW)
        channel.basic_consume(BASELINE_QUEUE, lambda _, method, __, body: deliveries.put_nowait((method, body)))
        started_at = 0.0

        async def receive() -> AsyncIterator[bytes]:
            nonlocal started_at
            for _ in range(0, size, stream_endpoints.BLOCK_BYTES):
                method, body = await deliveries.get()
                started_at = started_at or time.monotonic()  # excludes the publisher's startup
                channel.basic_ack(method.delivery_tag)
                yield body

        with Host.start_process(python_command(stream_endpoints.__name__, self._broker_url, str(size))):
            rate = self._verify_transfer(await compute_checksum(receive()), size, started_at)
        await await_callback(channel.queue_delete, queue=BASELINE_QUEUE)
        channel.connection.close()
        return rate

    async def _time_calls_during_download(self) -> float:
        async with self._http.get(f"download/{sys.maxsize}") as response, AsyncExitStack() as stack:
            stack.callback(asyncio.create_task(compute_checksum(response.content.iter_any())).cancel)
            return await self._time_calls(self._seconds)

    async def _read_slowly(self, seconds: float) -> tuple[int, int]:
        """Return the highest queue depth during the second and during the first half of a slow download."""
        depths = []
        async with self._http.get(f"download/{sys.maxsize}") as response:
            for _ in range(max(2, round(seconds))):
                await response.content.readexactly(SLOW_READER_BYTES_PER_SECOND)
                await asyncio.sleep(1)
                queues = self._management.queues(self._broker_url.rpartition("/")[2])
                depths.append(sum(queue["messages"] for queue in queues))
        return max(depths[len(depths) // 2 :]), max(depths[: len(depths) // 2])


def format_table(rows: Sequence[Row]) -> str:
    """Format the medians of all rounds as a Markdown table."""
    lines = [
        "| Case | Unit | meshq | Baseline | Ratio to baseline | Memory of caller, receiver (MB) |",
        "|---|---|--:|--:|--:|--:|",
    ]
    for case in dict.fromkeys(row.case for row in rows):
        rounds = [row for row in rows if row.case == case]
        ratios = [row.value / row.baseline for row in rounds if row.baseline]
        memory = ", ".join(f"{max(peaks):.0f}" for peaks in zip(*(row.peak_rss_mb for row in rounds), strict=True))
        lines.append(
            f"| {case} | {rounds[0].unit} | {median(row.value for row in rounds):.1f} "
            f"| {median(row.baseline for row in rounds):.1f} | {report.format_spread(ratios) or '-'} "
            f"| {memory} |"
        )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.streams", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of a latency measurement")
    parser.add_argument("--streams", type=int, default=1000, help="number of concurrent event streams")
    parser.add_argument("--transfer-mib", type=int, default=1024, help="size of the upload and the download")
    parser.add_argument("--slow-seconds", type=float, default=20.0, help="duration of the slow download")
    parser.add_argument("--publish", action="store_true", help="update the table on the benchmarks page")
    arguments = parser.parse_args()
    # Exit normally, to stop child processes and remove temporary directories.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    rows, port = [], free_port()
    with start_environment(arguments.seconds) as bench:
        for mode in (MESH, PEER_TO_PEER) * arguments.rounds:
            with (
                mesh.new_mesh(bench) as settings,
                Host.start_process(python_command(stream_endpoints.__name__, str(port)), "ready"),
                mesh.start_callee(settings | mesh.app_settings(port), mode) as callee,
                mesh.start_ready_sidecar(settings | {"MESHQ_SERVICE": mesh.CALLER}) as caller,
            ):
                vhost = settings["MESHQ_BROKER_URL"].rpartition("/")[2]
                benchmark = StreamBenchmark(bench, get_first_node_url(bench.cluster, vhost), caller, callee, mode)
                rows += uvloop.run(benchmark.run(arguments.streams, arguments.transfer_mib, arguments.slow_seconds))
    text = f"{format_table(rows)}\n\nMeasured on {time.strftime('%Y-%m-%d')}, on {page.describe_hardware()}."
    print(text)
    if arguments.publish:
        page.replace_blocks(page.PAGE, {"streaming": f"\n{text}\n"})


if __name__ == "__main__":
    main()

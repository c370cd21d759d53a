"""`make bench SUITE=waits`: measure the memory of 100,000 waiting jobs, and the time from a signal to its handler.

Each job saves three small steps, and waits for a week. docs/reference/benchmarks.md, "Waiting jobs" describes the method.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median, quantiles
from typing import NamedTuple

import uvloop
from aiohttp import ClientSession, TCPConnector, web
from redis import Redis

from benchmarks import mesh, page, report
from benchmarks.measure import Host, build_body
from benchmarks.rounds import start_environment
from tests.support.servers.processes import free_port

CONCURRENCY = 64
STEPS = ("summary", "risks", "draft")
REDIS_MAXMEMORY = "512mb"
"""The chart's default."""
GOAL_RATIO = 2.0
BODY = build_body(256)


class Result(NamedTuple):
    job_count: int
    empty_mib: tuple[float, float]
    """The memory of Redis and of the largest broker node, before the first job."""
    full_mib: tuple[float, float]
    plain_ms: list[float]
    signal_ms: list[float]


class Reviews:
    """The app. Its job `/review` waits for `approval`, and `/plain` does nothing."""

    def __init__(self, session: ClientSession) -> None:
        self.sidecar_url = ""
        self.waiting_count = 0
        self.arrivals = asyncio.Queue[float]()
        """When a plain job has arrived, or a review has read its approval, by `time.perf_counter`."""
        self._session = session

    async def handle(self, request: web.Request) -> web.Response:
        if request.path == "/plain":
            self.arrivals.put_nowait(time.perf_counter())
        elif request.path == "/review":
            return await self._review(request.headers["Meshq-Message-Id"])
        return web.Response(status=204)

    async def _review(self, job_id: str) -> web.Response:
        async with self._session.get(f"{self.sidecar_url}/v1/jobs/{job_id}/values") as response:
            values = await response.json()
        if "approval" in values:
            self.arrivals.put_nowait(time.perf_counter())
            return web.Response(status=204)
        for name in STEPS:
            await self.put(job_id, name)
        self.waiting_count += 1
        return web.Response(status=429, headers={"Meshq-Wait": "approval=7d"})

    async def put(self, job_id: str, name: str) -> None:
        await self._session.put(f"{self.sidecar_url}/v1/jobs/{job_id}/values/{name}", json="done")


async def measure_latency(app: Reviews, trigger: Callable[[], Awaitable[object]]) -> float:
    """Return the milliseconds from the start of `trigger` until the handler can do its work."""
    await asyncio.sleep(0.02)  # so that the previous job has ended
    started_at = time.perf_counter()
    await trigger()
    return 1000 * (await asyncio.wait_for(app.arrivals.get(), 60) - started_at)


def read_memory(redis: Redis) -> tuple[float, float]:
    """Return the MiB of Redis, and of the largest broker node."""
    return redis.info("memory")["used_memory"] / 2**20, max(Host.rss_mb(pid, "RssAnon") for pid in Host.server_pids())


async def run(settings: dict[str, str], redis: Redis, job_count: int, sample_count: int) -> Result:
    headers = {"Meshq-Api": "1"}
    async with ClientSession(headers=headers, connector=TCPConnector(limit=0), raise_for_status=True) as session:
        app = Reviews(session)
        runner = web.ServerRunner(web.Server(app.handle))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port := free_port()).start()
        worker_settings = settings | mesh.app_settings(port) | {"MESHQ_APP_CONCURRENCY": str(CONCURRENCY)}
        with (
            mesh.start_sidecar(worker_settings) as worker,
            mesh.start_sidecar(settings | {"MESHQ_SERVICE": mesh.CALLER}) as caller,
        ):
            await asyncio.gather(asyncio.to_thread(worker.wait_ready), asyncio.to_thread(caller.wait_ready))
            app.sidecar_url = worker.url

            async def send(path: str) -> str:
                url = f"{caller.url}/v1/call/{mesh.SERVICE}{path}"
                async with session.post(url, data=BODY, headers={"Prefer": "respond-async"}) as response:
                    return str((await response.json())["id"])

            empty_mib = read_memory(redis)
            started_at = time.monotonic()
            job_ids: list[str] = []
            while len(job_ids) < job_count:
                job_ids += await asyncio.gather(*(send("/review") for _ in range(min(500, job_count - len(job_ids)))))
                while app.waiting_count < len(job_ids) - 1000:  # noqa: ASYNC110 - a backlog would blur the memory
                    await asyncio.sleep(0.05)
            while app.waiting_count < job_count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            print(
                f"{job_count:,} jobs have begun to wait, at {job_count / (time.monotonic() - started_at):.0f} a second"
            )
            await asyncio.sleep(10)
            full_mib = read_memory(redis)

            plain_ms, signal_ms = [], []
            for job_id in job_ids[:: max(1, job_count // sample_count)]:
                plain_ms.append(await measure_latency(app, lambda: send("/plain")))
                signal_ms.append(await measure_latency(app, partial(app.put, job_id, "approval")))
        await runner.cleanup()
    return Result(job_count, empty_mib, full_mib, plain_ms, signal_ms)


def format_result(result: Result) -> str:
    memory_rows = [
        (name, f"{empty:,.0f} MiB", f"{full:,.0f} MiB", f"{(full - empty) * 2**20 / result.job_count / 1000:.1f} kB")
        for name, empty, full in zip(("Redis", "Largest broker node"), result.empty_mib, result.full_mib, strict=True)
    ]
    latency_rows = [
        (name, f"{median(latencies):.1f}", f"{quantiles(latencies, n=100)[-1]:.1f}")
        for name, latencies in (("From a plain job's submission", result.plain_ms), ("From a signal", result.signal_ms))
    ]
    memory_heading = ("Memory", "Before", f"With {result.job_count:,} waiting jobs", "For each job")
    memory_table = report.format_table(memory_heading, memory_rows)
    latency_table = report.format_table(("Time to the handler", "Median (ms)", "p99 (ms)"), latency_rows)
    return f"{memory_table}\n\n{latency_table}"


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--signals", type=int, default=500, help="number of jobs whose latency is measured")
    parser.add_argument("--publish", action="store_true", help="update the tables on the benchmarks page")
    options = parser.parse_args()
    with (
        start_environment(seconds=0, is_tuned=False) as bench,
        Redis.from_url(bench.registry.url) as redis,
        mesh.new_mesh(bench) as settings,
    ):
        redis.config_set("maxmemory", REDIS_MAXMEMORY)
        caption = page.describe_run(bench)
        result = uvloop.run(run(settings, redis, options.jobs, options.signals))
    text = f"{format_result(result)}\n\n{caption}"
    print(text)
    if options.publish:
        page.replace_blocks(page.PAGE, {"waits": f"\n{text}\n"})
    ratio = median(result.signal_ms) / median(result.plain_ms)
    print(f"A signal takes {ratio:.2f} times as long as a plain job (goal {GOAL_RATIO:g})")
    return 0 if ratio <= GOAL_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())

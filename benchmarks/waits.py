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

import uvloop
from aiohttp import ClientSession, TCPConnector, web
from redis import Redis

from benchmarks import mesh, page
from benchmarks.measure import Host, build_body
from benchmarks.rounds import start_environment
from tests.support.servers.processes import free_port

CONCURRENCY = 64
STEPS = ("summary", "risks", "draft")
REDIS_MAXMEMORY = "512mb"
"""The chart's default."""
GOAL_RATIO = 2.0
BODY = build_body(256)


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


async def run(settings: dict[str, str], redis: Redis, job_count: int, sample_count: int) -> float:
    """Print the measurements, and return the ratio of a signal's median latency to a plain job's."""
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
            for name, empty, full in zip(("Redis", "Largest broker node"), empty_mib, read_memory(redis), strict=True):
                print(
                    f"{name}: from {empty:.0f} to {full:.0f} MiB, or {(full - empty) * 2**20 / job_count:.0f} bytes a job"
                )

            plain_ms, signal_ms = [], []
            for job_id in job_ids[:: max(1, job_count // sample_count)]:
                plain_ms.append(await measure_latency(app, lambda: send("/plain")))
                signal_ms.append(await measure_latency(app, partial(app.put, job_id, "approval")))
        await runner.cleanup()
    for name, latencies in (("Submission to handler", plain_ms), ("Signal to handler", signal_ms)):
        print(f"{name}: median {median(latencies):.1f} ms, p99 {quantiles(latencies, n=100)[-1]:.1f} ms")
    return median(signal_ms) / median(plain_ms)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--signals", type=int, default=500, help="number of jobs whose latency is measured")
    options = parser.parse_args()
    with (
        start_environment(seconds=0, is_tuned=False) as bench,
        Redis.from_url(bench.registry.url) as redis,
        mesh.new_mesh(bench) as settings,
    ):
        redis.config_set("maxmemory", REDIS_MAXMEMORY)
        print(
            f"Measured on {time.strftime('%Y-%m-%d')}, on {page.describe_hardware()}, with {page.describe_servers(bench)}."
        )
        ratio = uvloop.run(run(settings, redis, options.jobs, options.signals))
    print(f"A signal takes {ratio:.2f} times as long as a plain job (goal {GOAL_RATIO:g})")
    return 0 if ratio <= GOAL_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())

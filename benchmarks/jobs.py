"""`make bench SUITE=jobs`: measure job listings, counts, statistics and memory with 200,000 jobs in the history.

Each query is a request to the real control API, which runs on Redis in this process.
"""

import argparse
import os
import random
import secrets
import sys
import time
from collections.abc import Sequence
from itertools import islice
from statistics import median
from typing import NamedTuple

import uvloop
from redis import Redis

from benchmarks.measure import Host
from meshq.control.app import ControlServer, build_mesh
from meshq.core.jobs.record import JobState
from meshq.core.jobs.updates import Accept, Report
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from meshq.store.client import RedisStore
from tests.support.http_tools import RawPeer, connected
from tests.support.servers.find import dedicated_redis

GOAL_SECONDS = 0.2
JOBS_PER_WRITE = 500
JOB_INTERVAL_MS = 500


class Scenario(NamedTuple):
    """A job history in which all jobs have the same state, except that every 1,000th of the finished ones has failed."""

    state: JobState
    services: int
    """The number of services among which the jobs are divided."""


SCENARIOS = (
    Scenario(JobState.SUCCEEDED, 10),
    Scenario(JobState.SUCCEEDED, 200),
    Scenario(JobState.QUEUED, 2),
)


def build_acceptance(number: int, created_ms: int) -> Accept:
    return Accept(
        created_ms=created_ms,
        labels=f",order={1_000_000 + number},tenant=customer-{number % 100},",
        path=f"/documents/{1_000_000 + number}/convert",
    )


def build_outcome(number: int, created_ms: int) -> Report:
    started_ms = created_ms + round(random.lognormvariate(4, 1))
    return Report(
        state=JobState.SUCCEEDED if number % 1000 else JobState.FAILED,
        instance="ocr-7d9f8b6c54-k3m2q-a1b2c3",
        version="1.4.2",
        attempt=1,
        acquired_ms=started_ms,
        finished_ms=started_ms + round(random.lognormvariate(5, 1)),
        status=200 if number % 1000 else 422,
    )


async def fill_history(store: RedisStore, scenario: Scenario, job_ids: Sequence[str], now_ms: int) -> None:
    """Record the jobs, of which the first is the oldest."""
    first_ms = now_ms - JOB_INTERVAL_MS * len(job_ids)
    for service in range(scenario.services):
        numbers = iter(range(service, len(job_ids), scenario.services))
        while batch := list(islice(numbers, JOBS_PER_WRITE)):
            updates = {job_ids[n]: build_acceptance(n, first_ms + JOB_INTERVAL_MS * n) for n in batch}
            await store.jobs.update_jobs(f"ocr-{service}", "storefront", updates)
            if scenario.state is JobState.SUCCEEDED:
                await store.jobs.update_jobs(
                    f"ocr-{service}",
                    "storefront",
                    {job_ids[n]: build_outcome(n, updates[job_ids[n]].created_ms) for n in batch},
                )


async def run_scenario(url: str, redis: Redis, scenario: Scenario, job_count: int, repetitions: int) -> float:
    """Print the memory per job and the latency of each listing. Return the slowest median latency, in seconds."""
    clock, job_ids = SystemClock(), [secrets.token_hex(24) for _ in range(job_count)]
    writer = RedisStore(RemoteRedis(url), "bench", timeout=30)
    redis.execute_command("FLUSHALL", "SYNC")  # Valkey would free the memory later
    empty_bytes = redis.info("memory")["used_memory"]
    await fill_history(writer, scenario, job_ids, clock.mesh_ms())
    await writer.close()
    job_bytes = (redis.info("memory")["used_memory"] - empty_bytes) / job_count
    print(f"\n{job_count:,} {scenario.state} jobs of {scenario.services} service(s): {job_bytes:.0f} bytes per job")
    queries = (
        "", "service=ocr-0", "state=running", "state=failed", "state=cancelled", "label=order=1000000",
        "label=tenant=customer-7", "since=10m",
    )  # fmt: skip
    targets = (*(f"/v1/jobs?{query}" for query in queries), f"/v1/jobs/{job_ids[0][:12]}", f"/v1/jobs/{job_ids[0]}")
    targets += (
        "/v1/job-counts",
        "/v1/job-counts?label=tenant=customer-7",
        "/v1/job-stats?since=1h",
        "/v1/job-stats?since=7d",
    )
    store = RedisStore(RemoteRedis(url), "bench")
    started_at, private_mb = time.perf_counter(), Host.rss_mb(os.getpid(), "RssAnon")
    await store.jobs.refresh_job_summaries()
    added_mb = Host.rss_mb(os.getpid(), "RssAnon") - private_mb
    print(
        f"{time.perf_counter() - started_at:7.3f} s and {added_mb:.0f} MB to summarize them when the control API starts"
    )
    mesh = build_mesh(None, RedisRegistry(RemoteRedis(url), "bench"), None, clock, store=store)
    control = ControlServer(mesh, dict, records_history=False)
    try:
        async with connected(await control.start(0)) as client:
            return max([await _measure_target(client, redis, target, repetitions) for target in targets])
    finally:
        await control.close()


async def _measure_target(client: RawPeer, redis: Redis, target: str, repetitions: int) -> float:
    durations = []
    cpu, redis_cpu = time.process_time(), _get_cpu_seconds(redis)
    for _ in range(repetitions):
        started_at = time.perf_counter()
        client.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        response = await client.read_response()
        assert response.status == 200, (target, response)
        durations.append(time.perf_counter() - started_at)
    cpu, redis_cpu = (time.process_time() - cpu) / repetitions, (_get_cpu_seconds(redis) - redis_cpu) / repetitions
    print(
        f"{median(durations):7.3f} s  (max {max(durations):.3f} s; CPU {cpu:.3f} s; Redis CPU {redis_cpu:.3f} s)  {target}",
        flush=True,
    )
    return median(durations)


def _get_cpu_seconds(redis: Redis) -> float:
    info = redis.info("cpu")
    return float(info["used_cpu_sys"] + info["used_cpu_user"])


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=200_000)
    parser.add_argument("--times", type=int, default=5, help="number of requests per listing")
    options = parser.parse_args(arguments)
    with dedicated_redis() as server, Redis.from_url(url := server.new_database()) as redis:
        print(f"Redis {redis.info('server')['redis_version']}")
        slowest = max(uvloop.run(run_scenario(url, redis, each, options.jobs, options.times)) for each in SCENARIOS)
    print(f"\nslowest query: {slowest:.2f} s (goal {GOAL_SECONDS:g} s)")
    return 0 if slowest < GOAL_SECONDS else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

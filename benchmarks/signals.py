"""`make bench SUITE=signals`: measure one evaluation of `meshq signals` in a mesh of 1,000 topics.

Uses the real sampler, management API adapter and registry. A small HTTP server simulates the management API with 3,000
queues. Redis holds 1,000 services with three instances each, which send new load reports before each evaluation. Every
topic has 15 minutes of history, the amount that a running mesh retains.

--profile prints the functions in which one evaluation spends the most time.
"""

import argparse
import asyncio
import cProfile
import json
import pstats
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, NamedTuple

import uvloop

from meshq.adapters.amqp.management import ManagementQueueStats
from meshq.adapters.clock import SystemClock
from meshq.adapters.redis.registry import RedisRegistry
from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceLoad, InstanceState
from meshq.core.registry.load_reports import InboundStats, LoadReport
from meshq.core.scaling import recommender
from meshq.core.scaling.history import ARRIVAL_HISTORY_SECONDS, EMPTY_HISTORY, ScalingHistory
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Sample, ScalingPolicy
from meshq.scaling.sampler import Sampler
from tests.support.fakes.http_node import ScriptedResponse, scripted_http_server
from tests.support.servers.find import dedicated_redis
from tests.support.servers.processes import LOOPBACK

GOAL_SECONDS = 1.0
INSTANCES_PER_SERVICE = 3
QUEUE_KINDS = ("call", "work", "dead")
RATE = 40.0
"""Messages per second for each topic."""
SERVICE_SECONDS = 0.05
MAX_CONCURRENT_HEARTBEATS = 20


class JumpingClock(SystemClock):
    """The system clock, with the ability to skip ahead."""

    def __init__(self) -> None:
        super().__init__()
        self._skipped = 0.0

    def skip(self, seconds: float) -> None:
        self._skipped += seconds

    def monotonic(self) -> float:
        return super().monotonic() + self._skipped


@dataclass
class SimulatedMesh:
    registry: RedisRegistry
    generations: dict[tuple[str, str], int]

    async def send_heartbeats(self, handled: float) -> None:
        """Send a heartbeat for every instance. The instances of each topic report `handled` messages in total."""
        per_instance = round(handled / INSTANCES_PER_SERVICE)
        work = InboundStats(per_instance * SERVICE_SECONDS, per_instance * SERVICE_SECONDS**2, per_instance, 0)
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_HEARTBEATS)

        async def send_heartbeat(service: str, instance_id: str, generation: int) -> None:
            async with semaphore:
                await self.registry.heartbeat(
                    service, instance_id, generation, InstanceLoad(1, 16), LoadReport({f"{service}.v1": work}, slots=16)
                )

        async with asyncio.TaskGroup() as group:
            for (service, instance_id), generation in self.generations.items():
                group.create_task(send_heartbeat(service, instance_id, generation))


async def register_mesh(
    registry: RedisRegistry, services: Iterable[str], instances: int = INSTANCES_PER_SERVICE
) -> SimulatedMesh:
    version = parse_version("1.2.3")
    generations = {
        (service, instance_id): await registry.register(
            Instance(service, instance_id, version, (1,), InstanceState.READY, f"10.0.0.1:{number}", ttl_ms=600_000)
        )
        for service in services
        for number in range(instances)
        for instance_id in [f"{service}-7d9f-{number:06}"]
    }
    return SimulatedMesh(registry, generations)


def build_queue_listing(services: Iterable[str], handled: float) -> bytes:
    """Return a queue listing in the format of the management API."""
    rate = {"rate": RATE}
    stats = {"publish": handled, "ack": handled, "publish_details": rate, "deliver_get_details": rate}
    return json.dumps(
        [
            {
                "name": f"meshq.{service}.v1.{kind}", "state": "running", "leader": "rabbit@a",
                "arguments": {"x-single-active-consumer": False}, "messages_ready": 3, "messages_unacknowledged": 2,
                "consumers": INSTANCES_PER_SERVICE, "message_stats": stats,
            }
            for service in services
            for kind in QUEUE_KINDS
        ]
    ).encode()  # fmt: skip


def build_full_history(until: float) -> tuple[ScalingHistory, float]:
    """Return a full scaling history for one topic, and the number of messages handled during it."""
    history, handled = EMPTY_HISTORY, 0.0
    for number in range(round(ARRIVAL_HISTORY_SECONDS / SAMPLE_INTERVAL_SECONDS), 0, -1):
        handled += RATE * SAMPLE_INTERVAL_SECONDS * (1.2 if number % 7 == 0 else 1.0)
        at = until - number * SAMPLE_INTERVAL_SECONDS
        busy = handled * SERVICE_SECONDS
        sample = Sample(
            at,
            at,
            6,
            4,
            2 * handled,
            at,
            INSTANCES_PER_SERVICE,
            INSTANCES_PER_SERVICE,
            16.0,
            busy,
            busy * SERVICE_SECONDS,
            round(handled),
        )
        history, _ = recommender.recommend(history, sample, ScalingPolicy())
    return history, handled


def seed_history(sampler: Sampler, history: ScalingHistory) -> None:
    for row in sampler._decision_table._rows.values():
        row.history = replace(history)


class TimedSampler(Sampler):
    decide_seconds = 0.0
    """Time that the last evaluation spent computing decisions. No other task runs during that time."""

    def _compute_decisions(self, *seen: Any) -> None:
        started_at = time.perf_counter()
        super()._compute_decisions(*seen)
        self.decide_seconds = time.perf_counter() - started_at


class EvaluationTiming(NamedTuple):
    seconds: float
    decide_seconds: float
    """The part of `seconds` spent computing decisions."""


@contextmanager
def profiled(enabled: bool) -> Iterator[None]:
    if not enabled:
        yield
        return
    with cProfile.Profile() as profile:
        yield
    pstats.Stats(profile).sort_stats("cumulative").print_stats(40)


async def run_benchmark(url: str, topics: int, evaluations: int, profile: bool) -> list[EvaluationTiming]:
    services = [f"service-{number}" for number in range(topics)]
    clock, listing = JumpingClock(), [b"[]"]
    registry = RedisRegistry(url, "bench")
    try:
        mesh = await register_mesh(registry, services)
        with scripted_http_server(lambda _: ScriptedResponse(listing[0])) as (port, _):
            stats = ManagementQueueStats("amqp://guest:guest@localhost/", f"http://{LOOPBACK}:{port}", clock)
            sampler = TimedSampler(stats.queues, registry, clock)
            history, handled = build_full_history(clock.monotonic())
            timings = []
            for index in range(1 + evaluations):
                handled += RATE * SAMPLE_INTERVAL_SECONDS
                listing[0] = build_queue_listing(services, handled)
                await mesh.send_heartbeats(handled)
                clock.skip(SAMPLE_INTERVAL_SECONDS)
                with profiled(profile and index == evaluations):
                    await sampler.evaluate()
                assert len(sampler.list_signals()) == topics
                assert not sampler.error, sampler.error
                assert sampler.evaluation_seconds is not None
                if index == 0:
                    seed_history(sampler, history)
                else:
                    timings.append(EvaluationTiming(sampler.evaluation_seconds, sampler.decide_seconds))
            assert all(signal.decision.desired for signal in sampler.list_signals())
            return timings
    finally:
        await registry.close()


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--evaluations", type=int, default=9)
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args(arguments)
    with dedicated_redis() as redis:
        timings = uvloop.run(run_benchmark(redis.new_database(), options.topics, options.evaluations, options.profile))
    seconds = [timing.seconds for timing in timings]
    print(
        f"{options.topics} topics: {median(seconds):.2f} s per evaluation (median of {len(timings)}; {min(seconds):.2f} to {max(seconds):.2f}), "
        f"{median(timing.decide_seconds for timing in timings):.2f} s of it computing decisions; goal: {GOAL_SECONDS:g} s"
    )
    return 0 if median(seconds) < GOAL_SECONDS else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Limits and child jobs at scale: three instances on RabbitMQ and Redis, of which one may be killed."""

import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import pytest

from meshq import backends
from meshq.core.jobs.allowances import PERMIT_LEASE_MS, JobLimit
from meshq.core.registry.route_policy import Policy
from meshq.runtime.clock import SystemClock
from tests.support.processes.pods import ProcessMesh, environment, running_process_mesh
from tests.support.servers.processes import ServerProcess

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]

SLOTS_PER_WORKER = 16


class Event(NamedTuple):
    kind: str
    name: str
    at: float
    pid: int


class Pipeline:
    def __init__(self, mesh: ProcessMesh, stack: ExitStack) -> None:
        self._mesh, self._stack, self._journal = mesh, stack, mesh.folder / "journal"
        self._journal.touch()

    def start(self, *limits: JobLimit, worker_count: int = 3) -> None:
        async def put_policy() -> None:
            registry = backends.create_registry(self._mesh.registry_url, "default", SystemClock())
            await registry.put_policy("worker", Policy("worker", limits=limits))
            await registry.close()

        asyncio.run(put_policy())
        self.shop = self._mesh.sidecar("shop")
        self.sidecars = [
            self._mesh.sidecar("worker", app_concurrency=str(SLOTS_PER_WORKER)) for _ in range(worker_count)
        ]
        command = [sys.executable, "-m", "tests.support.processes.pipeline_app"]
        self.apps = [
            ServerProcess(
                [*command, str(sidecar.port), str(self._journal)], Path(f"{sidecar.log}.app"), environment({})
            )
            for sidecar in self.sidecars
        ]
        for app in self.apps:
            app.start()
            self._stack.callback(app.kill)
        # Until its app has connected, a worker's sidecar is ready, but consumes nothing.
        self.shop.wait_ready().wait(lambda: all(each.is_consuming for each in self.sidecars), "consuming workers")

    def send(self, paths: list[str], tenant: str = "acme") -> None:
        headers = {"Meshq-Async": "1", "Meshq-Label": f"tenant={tenant}"}
        with ThreadPoolExecutor(16) as pool:
            statuses = set(pool.map(lambda path: self.shop.call("worker@1", path, "POST", headers).status, paths))
        assert statuses == {202}

    def find_dispatcher(self) -> int:
        """Return the PID of the app whose sidecar has been elected as the dispatcher."""
        pods = zip(self.apps, self.sidecars, strict=True)
        return next(app.pid for app, sidecar in pods if "dispatching the jobs" in sidecar.output)

    def events(self, kind: str = "") -> list[Event]:
        events = [Event(*json.loads(line)) for line in self._journal.read_text().rpartition("\n")[0].splitlines()]
        return sorted((event for event in events if kind in ("", event.kind)), key=lambda event: event.at)

    def wait_for_ends(self, count: int, timeout: float = 120) -> None:
        def has_enough() -> bool:
            time.sleep(max(0.2, count / 2000))  # parsing the journal is slow
            return len({event.name for event in self.events("end")}) >= count

        self.shop.wait(has_enough, f"{count} finished jobs", timeout)

    def kill(self, pid: int) -> float:
        index = [app.pid for app in self.apps].index(pid)
        self.apps.pop(index).kill()
        killed_at = time.monotonic()
        self.sidecars.pop(index).kill()
        return killed_at


@pytest.fixture
def pipeline(broker_url: str, redis_url: str, tmp_path: Path) -> Iterator[Pipeline]:
    with running_process_mesh(broker_url, redis_url, tmp_path / "mesh") as mesh, ExitStack() as stack:
        yield Pipeline(mesh, stack)


def test_concurrency_is_never_exceeded_and_recovers_after_a_worker_is_killed(pipeline: Pipeline) -> None:
    pipeline.start(JobLimit(concurrency=5))
    pipeline.send([f"/work/{n}?seconds=1" for n in range(200)])
    pipeline.wait_for_ends(20)
    victim = pipeline.events("start")[-1].pid
    killed_at = pipeline.kill(victim)
    pipeline.wait_for_ends(200)

    events = pipeline.events()
    lost_count = sum(1 if event.kind == "start" else -1 for event in events if event.pid == victim)
    changes = sorted([(event.at, 1 if event.kind == "start" else -1) for event in events] + [(killed_at, -lost_count)])
    levels = list(zip(changes, accumulate(change for _, change in changes), strict=True))
    refusals = sum(sidecar.metric("throttled_total") for sidecar in pipeline.sidecars)
    print(f"{lost_count} permits lost; {events[-1].at - events[0].at:.0f} s; the survivors refused {refusals:.0f}")
    assert max(level for _, level in levels) == 5
    assert max(level for (at, _), level in levels if at > killed_at + PERMIT_LEASE_MS / 1000) == 5


def test_fan_out_finishes_and_a_killed_parent_repeats_no_finished_child(pipeline: Pipeline) -> None:
    pipeline.start()
    pipeline.send([f"/parent/{n}" for n in range(50)])
    pipeline.wait_for_ends(300)
    victim = [event.pid for event in pipeline.events("start") if "." not in event.name][-1]
    killed_at = pipeline.kill(victim)
    pipeline.wait_for_ends(50 * 21, 300)

    starts = Counter(event.name for event in pipeline.events("start"))
    # The victim can die between the end of a handler and storing its response.
    finished = {event.name for event in pipeline.events("end") if event.pid == victim and event.at < killed_at - 1}
    interrupted = {event.name for event in pipeline.events("start") if event.pid == victim}
    repeated = {name for name, count in starts.items() if count > 1}
    events = pipeline.events()
    print(f"{len(repeated)} repeated; {events[-1].at - events[0].at:.0f} s")
    assert any("." not in name for name in repeated), "no parent was killed"
    assert repeated <= interrupted - finished

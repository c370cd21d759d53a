"""`make bench SUITE=replication`: measure what waiting for a Redis replica costs a job and a keyed call.

Two pairs of sidecars use the same primary and its two replicas. One pair finds it through the Sentinels, and so waits for
a replica in every round trip. The baseline connects to it directly. The pairs alternate, and all servers are on loopback.
"""

import argparse
import statistics
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.support.processes.pods import (
    KeepAliveConnection,
    ProcessMesh,
    ProcessPod,
    SidecarProcess,
    http_request,
    running_process_mesh,
)
from tests.support.servers import find
from tests.support.servers.processes import wait_for
from tests.support.servers.redis_sets import redis_sentinel

SEQUENTIAL_REQUESTS = 200
BACKLOG_JOBS = 2000
API_HEADERS = {"Meshq-Api": "1"}


class Pair(NamedTuple):
    caller: SidecarProcess
    worker: ProcessPod


def start_pair(mesh: ProcessMesh, name: str) -> Pair:
    worker = mesh.pod("work", mesh=name, app_concurrency="32")
    caller = mesh.sidecar("shop", mesh=name).wait_ready()
    caller.wait_for_instances("work", count=1)
    return Pair(caller, worker)


def measure_latency_ms(pair: Pair, build_headers: Callable[[], dict[str, str]]) -> float:
    seconds = []
    with closing(KeepAliveConnection(pair.caller.port)) as connection:
        for _ in range(SEQUENTIAL_REQUESTS):
            started_at = time.perf_counter()
            response = connection.request("POST", "/v1/call/work/", build_headers(), body=b"")
            seconds.append(time.perf_counter() - started_at)
            assert response.status == 200, response
    return 1000 * statistics.median(seconds)


def measure_keyed_call(pair: Pair) -> float:
    return measure_latency_ms(pair, lambda: {"Idempotency-Key": uuid.uuid4().hex})


def measure_job(pair: Pair) -> float:
    return measure_latency_ms(pair, lambda: {"Prefer": "respond-async, wait=10"})


def measure_drain(pair: Pair) -> float:
    """Return the jobs per second between the first and the last start."""
    path = f"/{uuid.uuid4().hex}"
    worker = pair.worker

    def submit(_: int) -> None:
        assert pair.caller.call("work", path, "POST", {"Prefer": "respond-async"}, body=b"").status == 202

    http_request(worker.sidecar.port, "/v1/self/pause", "POST", API_HEADERS)
    with ThreadPoolExecutor(max_workers=16) as threads:
        list(threads.map(submit, range(BACKLOG_JOBS)))
    earlier_count = len(worker.app.runs())
    http_request(worker.sidecar.port, "/v1/self/resume", "POST", API_HEADERS)
    wait_for(lambda: len(worker.app.runs()) >= earlier_count + BACKLOG_JOBS, 120, "the backlog", poll=1)
    starts = [run.started_at for run in worker.app.runs()[earlier_count:]]
    return len(starts) / (max(starts) - min(starts))


CASES = {
    "A call with an idempotency key, median in ms": measure_keyed_call,
    "A job from submission to result, median in ms": measure_job,
    "Draining a backlog, in jobs per second": measure_drain,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.replication",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        broker = stack.enter_context(find.dedicated_rabbitmq(nodes=1))
        redis = stack.enter_context(redis_sentinel(replica_count=2, down_after_ms=3000))
        pairs = {}
        for name, url in {"direct": redis.master.url, "waiting": redis.url}.items():
            mesh = stack.enter_context(running_process_mesh(broker.url(broker.new_vhost()), url, folder / name))
            pairs[name] = start_pair(mesh, name)

        print("| Case | Without waiting | With waiting | Ratio | Range of the ratio |\n|---|--:|--:|--:|--:|")
        for case, measure in CASES.items():
            values = defaultdict[str, list[float]](list)
            for _ in range(rounds):
                for name, pair in pairs.items():
                    values[name].append(measure(pair))
            ratios = [waiting / direct for direct, waiting in zip(values["direct"], values["waiting"], strict=True)]
            print(
                f"| {case} | {statistics.median(values['direct']):,.1f} | {statistics.median(values['waiting']):,.1f} "
                f"| {statistics.median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()

"""Large backlogs of limited jobs on three broker nodes: `make soak SUITE=backlog SECONDS=1000`.

The number of jobs is proportional to SECONDS, which is the ideal duration of the first test. These tests measure real
time, so they run by themselves.
"""

import os
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest
import redis

from meshq.core.jobs.allowances import JobLimit
from meshq.core.protocol.topology import held_queue
from tests.fault.jobs.test_limits import SLOTS_PER_WORKER, Event, Pipeline
from tests.support.processes.pods import ProcessMesh, SidecarProcess, running_process_mesh
from tests.support.servers.rabbitmq import Cluster

DURATION_SECONDS = int(os.environ["SOAK_SECONDS"])
TIMEOUT_SECONDS = 2 * DURATION_SECONDS + 200
HELD_QUEUE = held_queue("worker")
WORK_QUEUE = "meshq.worker.v1.work"
MIN_UTILIZATION = 0.85
MAX_DELIVERIES_PER_JOB = 6
STATISTICS_TIMEOUT_SECONDS = 60
MIB = 2**20

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(2 * TIMEOUT_SECONDS)]


@pytest.fixture
def mesh(fault_cluster: Cluster, vhost: str, redis_url: str, tmp_path: Path) -> Iterator[ProcessMesh]:
    with running_process_mesh(fault_cluster.url(vhost), redis_url, tmp_path / "mesh") as mesh:
        yield mesh


@pytest.fixture
def pipeline(mesh: ProcessMesh) -> Iterator[Pipeline]:
    with ExitStack() as stack:
        yield Pipeline(mesh, stack)


def read_broker_mib(cluster: Cluster) -> list[int]:
    return [node["mem_used"] // MIB for node in cluster.management.request("GET", "nodes")]


def count_peak_concurrency(events: list[Event]) -> int:
    return max(accumulate(1 if event.kind == "start" else -1 for event in events))


def measure_median_call_seconds(caller: SidecarProcess, address: str) -> float:
    durations = []
    for _ in range(100):
        started_at = time.monotonic()
        assert caller.call(address).status == 200
        durations.append(time.monotonic() - started_at)
        time.sleep(0.05)
    return statistics.median(durations)


def wait_for_delivery_count(pipeline: Pipeline, cluster: Cluster, vhost: str) -> int:
    """Return the deliveries from the work queue and the held queue, once the broker's statistics show both as empty.

    The statistics are sampled every few seconds, so the count can lack each channel's last deliveries.
    """

    def read_queues() -> list[Any]:
        return [cluster.management.request("GET", f"queues/{vhost}/{name}") for name in (WORK_QUEUE, HELD_QUEUE)]

    def are_empty() -> bool:
        return all(queue["messages"] == 0 for queue in read_queues())

    pipeline.shop.wait(are_empty, "empty queues", STATISTICS_TIMEOUT_SECONDS)
    return sum(queue["message_stats"]["deliver_get"] for queue in read_queues())


def check_efficient_drain(pipeline: Pipeline, cluster: Cluster, vhost: str, *, job_count: int, capacity: int) -> None:
    """Wait for all jobs. Utilization is the used share of `capacity` between the first start and the last start."""
    print(f"broker memory with the backlog: {read_broker_mib(cluster)} MiB")
    pipeline.wait_for_ends(job_count, TIMEOUT_SECONDS)
    deliveries = wait_for_delivery_count(pipeline, cluster, vhost) / job_count

    starts = [event.at for event in pipeline.events("start")]
    busy_seconds = sum(min(event.at, starts[-1]) for event in pipeline.events("end")) - sum(starts)
    utilization = busy_seconds / (capacity * (starts[-1] - starts[0]))
    print(f"{utilization:.1%} in use; {deliveries:.2f} deliveries per job; broker: {read_broker_mib(cluster)} MiB")
    assert len(starts) == job_count
    assert count_peak_concurrency(pipeline.events()) <= capacity
    assert deliveries <= MAX_DELIVERIES_PER_JOB
    assert utilization >= MIN_UTILIZATION


def test_one_tenant_keeps_its_permits_in_use(pipeline: Pipeline, fault_cluster: Cluster, vhost: str) -> None:
    job_count = 5 * DURATION_SECONDS
    pipeline.start(JobLimit(label="tenant", concurrency=5))
    pipeline.send([f"/work/{n}?seconds=1" for n in range(job_count)])
    check_efficient_drain(pipeline, fault_cluster, vhost, job_count=job_count, capacity=5)


def test_many_tenants_keep_the_slots_in_use(pipeline: Pipeline, fault_cluster: Cluster, vhost: str) -> None:
    slot_count = 4 * SLOTS_PER_WORKER
    tenants = [f"t{n}" for n in range(max(DURATION_SECONDS, 2 * slot_count))]
    pipeline.start(JobLimit(label="tenant", concurrency=1), worker_count=4)
    for tenant in tenants:
        pipeline.send([f"/work/{tenant}.{n}?seconds=5" for n in range(5)], tenant)
    check_efficient_drain(pipeline, fault_cluster, vhost, job_count=5 * len(tenants), capacity=slot_count)

    events = pipeline.events()
    for tenant in tenants:
        assert count_peak_concurrency([event for event in events if event.name.startswith(f"{tenant}.")]) == 1


def test_no_job_is_lost_with_the_dispatcher_its_broker_node_and_redis_data(
    pipeline: Pipeline, fault_cluster: Cluster, vhost: str, redis_url: str
) -> None:
    job_count = max(DURATION_SECONDS, 200)
    pipeline.start(JobLimit(label="tenant", concurrency=5))
    pipeline.send([f"/work/{n}?seconds=1" for n in range(job_count)])

    pipeline.wait_for_ends(job_count // 10, TIMEOUT_SECONDS)
    pipeline.kill(pipeline.find_dispatcher())

    pipeline.wait_for_ends(job_count * 4 // 10, TIMEOUT_SECONDS)
    consumers = fault_cluster.management.request("GET", f"queues/{vhost}/{HELD_QUEUE}")["consumer_details"]
    (node,) = (node for node in fault_cluster.nodes if node.name == consumers[0]["channel_details"]["node"])
    node.kill()

    pipeline.wait_for_ends(job_count * 7 // 10, TIMEOUT_SECONDS)
    with redis.Redis.from_url(redis_url) as client:
        client.flushdb()

    pipeline.wait_for_ends(job_count, TIMEOUT_SECONDS)
    starts = pipeline.events("start")
    print(f"{job_count} jobs in {starts[-1].at - starts[0].at:.0f} s; {len(starts) - job_count} repeated")
    fault_cluster.restore()


def test_large_backlog_uses_bounded_memory_and_does_not_delay_others(
    mesh: ProcessMesh, pipeline: Pipeline, fault_cluster: Cluster
) -> None:
    job_count = 100 * DURATION_SECONDS
    mesh.pod("billing")
    pipeline.start(JobLimit(label="tenant", concurrency=1))
    pipeline.shop.wait_for_instances("billing", count=1)
    idle_call_seconds = measure_median_call_seconds(pipeline.shop, "billing@1")
    idle_bytes = max(sidecar.memory_bytes() for sidecar in pipeline.sidecars)

    pipeline.send([f"/work/{n}?seconds=5" for n in range(job_count)])
    pipeline.send(["/work/last"], "globex")

    def is_work_queue_read() -> bool:
        time.sleep(1)
        return any(event.name == "last" for event in pipeline.events("end"))

    pipeline.shop.wait(is_work_queue_read, "the job behind the backlog", TIMEOUT_SECONDS)
    call_seconds = measure_median_call_seconds(pipeline.shop, "billing@1")
    growth_bytes = max(sidecar.peak_memory_bytes() for sidecar in pipeline.sidecars) - idle_bytes
    print(
        f"{job_count} jobs: a sidecar grew by {growth_bytes // MIB} MiB; broker: {read_broker_mib(fault_cluster)} MiB"
    )
    print(f"median call to another service: {call_seconds * 1000:.1f} ms, from {idle_call_seconds * 1000:.1f} ms")
    assert growth_bytes < 100 * MIB
    assert not any(node["mem_alarm"] for node in fault_cluster.management.request("GET", "nodes"))
    assert call_seconds < idle_call_seconds + 0.05

"""Benchmarks of durable messages: accepting them singly and in batches, and draining a backlog into an app.

All cases use one virtual host whose queues are purged after each case, so the baseline (plain pika) and the mesh use
the same three-member quorum queues with the same arguments. The baseline publishes only `BODY`: the envelope counts as
overhead of the mesh.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from subprocess import run
from sys import executable

import pika

from benchmarks import mesh, report
from benchmarks.measure import Host, Sample, collect_sample, run_client, start_client, wait_until
from benchmarks.rounds import BenchEnvironment, Case
from meshq.core.acl.definitions import topology_definitions
from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    QueueSpec,
    Topology,
    event_bindings,
    results_topology,
    service_topology,
    shared_topology,
    subscription_topology,
)
from tests.support.servers.processes import free_port
from tests.support.servers.rabbitmq import Cluster

EVENT = "bench.happened"
TOPIC = topic_name(mesh.SERVICE, 1)
WORK_QUEUE = topology.work_queue(TOPIC)
SUBSCRIPTION_QUEUE = topology.subscription_queue(mesh.SERVICE, "bench", topic_name(EVENT, 1))
RESULTS_QUEUE = topology.results_queue(mesh.CALLER)
EXTERNAL_QUEUE = "bench"
"""A queue that is not managed by the mesh."""
QUEUES = (WORK_QUEUE, SUBSCRIPTION_QUEUE, RESULTS_QUEUE, EXTERNAL_QUEUE)

CALL_PATH = f"/v1/call/{mesh.SERVICE}@1/work"
EVENT_PATH = f"/v1/publish/{EVENT}"
CONCURRENCY = 32
BATCH_SIZE = 100
PUBLISHER_COUNTS = (1, 4)
"""Numbers of concurrent batch publishers. Each sends its next batch when the previous one is fully confirmed."""
ACK_EVERY = 50
BATCHED_ACKS_CASE = f"baseline, {ACK_EVERY} messages per ack"
FULL_WINDOW_CASE = "baseline, full confirm window"
BASELINE_MODULE = "benchmarks.baseline_durable"


def declare_queues(cluster: Cluster, vhost: str) -> None:
    """Declare all benchmark queues, and wait until each has three members."""
    declared = shared_topology() + service_topology(TOPIC) + results_topology(mesh.CALLER)
    declared += subscription_topology(SUBSCRIPTION_QUEUE, event_bindings(SUBSCRIPTION_QUEUE, topic_name(EVENT, 1)))
    declared += Topology(queues=(QueueSpec(EXTERNAL_QUEUE, (("x-queue-type", "quorum"),)),))
    cluster.management.import_definitions(vhost, topology_definitions(declared, vhost))
    wait_until(partial(_are_queues_ready, cluster, vhost), "queues with all members, led by the first node")


def _are_queues_ready(cluster: Cluster, vhost: str) -> bool:
    """Return whether every queue has all its members and is led by the first node.

    RabbitMQ 3.10 can start a queue with one member missing, which would reduce the replication work. All clients
    connect to the first node, so it should be the leader.
    """
    queues = {queue["name"]: queue for queue in cluster.management.queues(vhost)}
    benchmark_queues = [queues.get(name, {}) for name in QUEUES]
    online = all(len(queue.get("online", ())) == len(cluster.nodes) for queue in benchmark_queues)
    return online and all(queue["leader"] == cluster.nodes[0].name for queue in benchmark_queues)


# --- accepting --------------------------------------------------------------------------------------------------------


def _measure_durable_baseline(bench: BenchEnvironment) -> Iterator[Sample]:
    with _purge_afterwards(bench):
        yield run_client(
            "baseline", [BASELINE_MODULE, "publish", bench.url, WORK_QUEUE], CONCURRENCY, bench.seconds, {}, "durable"
        )


def _measure_durable_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    with _purge_afterwards(bench), _start_sender(_build_settings(bench)) as sidecar:
        command = ["benchmarks.http_load", str(sidecar.port), CALL_PATH, "--durable"]
        yield run_client("mesh", command, CONCURRENCY, bench.seconds, {"sidecar": sidecar.pid}, "durable")


def _measure_batch_baseline(bench: BenchEnvironment) -> Iterator[Sample]:
    for publishers in PUBLISHER_COUNTS:
        with _purge_afterwards(bench):
            command = [BASELINE_MODULE, "publish", bench.url, SUBSCRIPTION_QUEUE, "--batch", str(BATCH_SIZE)]
            sample = run_client("baseline", command, publishers, bench.seconds, {}, "batch")
            sample.concurrency = publishers * BATCH_SIZE
            yield sample


def _measure_full_window(bench: BenchEnvironment) -> Iterator[Sample]:
    """Measure pika with a sliding confirm window instead of batches. For reference only: no goal depends on it."""
    for publishers in PUBLISHER_COUNTS:
        with _purge_afterwards(bench):
            command = [BASELINE_MODULE, "publish", bench.url, SUBSCRIPTION_QUEUE]
            yield run_client(FULL_WINDOW_CASE, command, publishers * BATCH_SIZE, bench.seconds, {}, "batch")


def _measure_batches(bench: BenchEnvironment) -> Iterator[Sample]:
    for publishers in PUBLISHER_COUNTS:
        with _purge_afterwards(bench), _start_sender(_build_settings(bench)) as sidecar:
            command = ["benchmarks.http_load", str(sidecar.port), EVENT_PATH, "--batch", str(BATCH_SIZE)]
            sample = run_client("mesh", command, publishers, bench.seconds, {"sidecar": sidecar.pid}, "batch")
            sample.concurrency = publishers * BATCH_SIZE
            yield sample


def _measure_sdk_batches(bench: BenchEnvironment) -> Iterator[Sample]:
    for publishers in PUBLISHER_COUNTS:
        with _purge_afterwards(bench), _start_sender(_build_settings(bench)) as sidecar:
            command = ["benchmarks.sdk", "publish", sidecar.url, "--batch", str(BATCH_SIZE)]
            sample = run_client(report.SDK_CASE, command, publishers, bench.seconds, {"sidecar": sidecar.pid}, "batch")
            sample.concurrency = publishers * BATCH_SIZE
            yield sample


def _build_settings(bench: BenchEnvironment) -> dict[str, str]:
    """Return sidecar settings with an empty registry and store."""
    return mesh.mesh_settings(bench.url, bench.registry.new_database())


@contextmanager
def _start_sender(settings: Mapping[str, str]) -> Iterator[mesh.SidecarProcess]:
    """Start a sidecar that only sends, and wait until it is ready. Its messages have no consumer."""
    with mesh.start_sidecar({**settings, "MESHQ_SERVICE": mesh.CALLER}) as sidecar:
        sidecar.wait_ready()
        yield sidecar


# --- draining ---------------------------------------------------------------------------------------------------------


def _measure_drain_baseline(
    group: str, case: str, queue: str, extra_args: Sequence[str], bench: BenchEnvironment
) -> Iterator[Sample]:
    with _purge_afterwards(bench):
        count = ["--count", str(bench.count)]
        _run_to_completion([BASELINE_MODULE, "fill", bench.url, queue, *count])
        with start_client(BASELINE_MODULE, "drain", bench.url, queue, *count, *extra_args) as process:
            sample = collect_sample(process, case, 1, {}, group)
        _check_empty(bench, queue)
    yield sample


def _fill_queue(common: Mapping[str, str], load: Sequence[str], bench: BenchEnvironment) -> None:
    """Fill a queue by sending HTTP requests to a sidecar. The sidecar then stops, so results stay in its queue."""
    with _start_sender(common) as sender:
        _run_to_completion(["benchmarks.http_load", str(sender.port), *load, "--durable", "--count", str(bench.count)])


def _measure_sdk_drain(bench: BenchEnvironment) -> Iterator[Sample]:
    common = _build_settings(bench)
    with _purge_afterwards(bench):
        _fill_queue(common, (EVENT_PATH, "--batch", str(BATCH_SIZE)), bench)
        receiver = {**common, "MESHQ_SERVICE": mesh.SERVICE}
        with mesh.start_sidecar(receiver) as sidecar:
            sidecar.wait_ready()
            count = str(bench.count)
            with Host.start_process(
                "benchmarks.sdk", "serve", sidecar.url, "--count", count, ready_line="ready"
            ) as app:
                sample = collect_sample(app, report.SDK_CASE, 1, {"sidecar": sidecar.pid}, "drain", role="app")
                _check_empty(bench, SUBSCRIPTION_QUEUE)
    yield sample


def _measure_drain(group: str, queue: str, load: Sequence[str], bench: BenchEnvironment) -> Iterator[Sample]:
    """Fill a queue through one sidecar, and measure draining it into the app through another."""
    common = _build_settings(bench)
    with _purge_afterwards(bench):
        _fill_queue(common, load, bench)
        sample = _measure_consumption(
            "mesh", group, queue, {**common, "MESHQ_SUBSCRIBE": f"bench:{EVENT}@1=/on/event"}, bench
        )
    yield sample


def _measure_external_drain(bench: BenchEnvironment) -> Iterator[Sample]:
    """Measure draining native AMQP messages, published with plain pika, from an external queue."""
    subscriptions = json.dumps([{"from": {"queue": EXTERNAL_QUEUE}, "path": "/on/event"}])
    with _purge_afterwards(bench):
        _run_to_completion([BASELINE_MODULE, "fill", bench.url, EXTERNAL_QUEUE, "--count", str(bench.count)])
        sample = _measure_consumption(
            report.EXTERNAL_QUEUE_CASE,
            "drain",
            EXTERNAL_QUEUE,
            {**_build_settings(bench), "MESHQ_SUBSCRIBE": subscriptions},
            bench,
        )
    yield sample


def _measure_consumption(
    case: str, group: str, queue: str, settings: Mapping[str, str], bench: BenchEnvironment
) -> Sample:
    port = free_port()
    with (
        Host.start_process("benchmarks.sink", str(port), str(bench.count), ready_line="ready") as app,
        mesh.start_sidecar({**settings, **mesh.app_settings(port)}) as sidecar,
    ):
        sample = collect_sample(app, case, 1, {"sidecar": sidecar.pid}, group, role="app")
    _check_empty(bench, queue)
    return sample


def _run_to_completion(command: Sequence[str]) -> None:
    run([executable, "-m", *command], check=True, timeout=300)


# --- the queues -------------------------------------------------------------------------------------------------------


@contextmanager
def _purge_afterwards(bench: BenchEnvironment) -> Iterator[None]:
    """Purge all benchmark queues on exit."""
    try:
        yield
    finally:
        with _open_channel(bench) as channel:
            for queue in QUEUES:
                channel.queue_purge(queue)


def _check_empty(bench: BenchEnvironment, queue: str) -> None:
    """Wait until the queue is empty. Messages that a stopped consumer had not acknowledged would be requeued."""
    with _open_channel(bench) as channel:
        wait_until(
            lambda: channel.queue_declare(queue, passive=True).method.message_count == 0,
            f"{queue} empty after the drain",
        )


@contextmanager
def _open_channel(bench: BenchEnvironment) -> Iterator["pika.adapters.blocking_connection.BlockingChannel"]:
    connection = pika.BlockingConnection(pika.URLParameters(bench.url))
    try:
        yield connection.channel()
    finally:
        connection.close()


CASES = (
    Case("durable", "baseline", _measure_durable_baseline),
    Case("durable", "mesh", _measure_durable_calls),
    Case("batch", "baseline", _measure_batch_baseline),
    Case("batch", FULL_WINDOW_CASE, _measure_full_window),
    Case("batch", "mesh", _measure_batches),
    Case("drain", "baseline", partial(_measure_drain_baseline, "drain", "baseline", SUBSCRIPTION_QUEUE, ())),
    Case(
        "drain",
        BATCHED_ACKS_CASE,
        partial(
            _measure_drain_baseline, "drain", BATCHED_ACKS_CASE, SUBSCRIPTION_QUEUE, ("--ack-every", str(ACK_EVERY))
        ),
    ),
    Case("batch", report.SDK_CASE, _measure_sdk_batches),
    Case("drain", report.SDK_CASE, _measure_sdk_drain),
    Case(
        "drain", "mesh", partial(_measure_drain, "drain", SUBSCRIPTION_QUEUE, (EVENT_PATH, "--batch", str(BATCH_SIZE)))
    ),
    Case("drain", report.EXTERNAL_QUEUE_CASE, _measure_external_drain),
    Case(
        "results",
        "baseline",
        partial(_measure_drain_baseline, "results", "baseline", WORK_QUEUE, ("--results", RESULTS_QUEUE)),
    ),
    Case(
        "results",
        "mesh",
        partial(_measure_drain, "results", WORK_QUEUE, (CALL_PATH, "--concurrency", str(CONCURRENCY))),
    ),
)

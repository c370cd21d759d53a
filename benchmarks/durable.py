"""Benchmarks of durable messages: accepting them singly and in batches, and draining a backlog into an app.

All cases use one virtual host whose queues are purged after each measurement, so the baseline (plain pika) and the mesh use
the same three-member quorum queues with the same arguments. The baseline publishes only `BODY`: the envelope counts as
overhead of the mesh.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from subprocess import run

import pika

from benchmarks import mesh
from benchmarks.measure import Host, Sample, collect_sample, python_command, run_client, wait_until
from benchmarks.rounds import MESH, PIKA, SDK, BenchEnvironment, Case, Measurement, Workload
from benchmarks.vhosts import new_vhost, wait_for_replicas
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
BASELINE_MODULE = "benchmarks.baseline_durable"

CALL_LOAD = (CALL_PATH, "--durable", f"--concurrency={CONCURRENCY}")
EVENT_LOAD = (EVENT_PATH, f"--batch={BATCH_SIZE}")
"""The path and the options for benchmarks.http_load."""


@cache
def _create_vhost(bench: BenchEnvironment) -> str:
    """Create the virtual host with all benchmark queues, once, and return its URL."""
    vhost, url = bench.stack.enter_context(new_vhost(bench.cluster))
    declared = shared_topology() + service_topology(TOPIC) + results_topology(mesh.CALLER)
    declared += subscription_topology(SUBSCRIPTION_QUEUE, event_bindings(SUBSCRIPTION_QUEUE, topic_name(EVENT, 1)))
    declared += Topology(queues=(QueueSpec(EXTERNAL_QUEUE, (("x-queue-type", "quorum"),)),))
    bench.cluster.management.import_definitions(vhost, topology_definitions(declared, vhost))
    wait_for_replicas(bench.cluster, url, QUEUES)
    return url


def _build_case(label: str, measure: Callable[[BenchEnvironment, Mapping[str, str]], Sample]) -> Case:
    """Return a case that calls `measure` with the settings of a mesh whose queues, registry and store are empty."""

    def measure_and_purge(bench: BenchEnvironment, url: str) -> Sample:
        registry_url = bench.registry.new_database()
        sample = measure(bench, mesh.mesh_settings(url, registry_url))
        bench.registry.release_database(registry_url)
        with _open_channel(url) as channel:
            for queue in QUEUES:
                channel.queue_purge(queue)
        return sample

    def prepare(bench: BenchEnvironment) -> Measurement:
        return partial(measure_and_purge, bench, _create_vhost(bench))

    return Case(label, prepare)


@contextmanager
def _open_channel(url: str) -> Iterator["pika.adapters.blocking_connection.BlockingChannel"]:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        yield connection.channel()


# --- accepting --------------------------------------------------------------------------------------------------------


def _start_sender(settings: Mapping[str, str]) -> AbstractContextManager[mesh.SidecarProcess]:
    """Start a sidecar that only sends. Its messages have no consumer."""
    return mesh.start_ready_sidecar({**settings, "MESHQ_SERVICE": mesh.CALLER})


def _http_load_command(sidecar: mesh.SidecarProcess, load: Sequence[str], limit: str) -> Sequence[str]:
    path, *options = load
    return python_command("benchmarks.http_load", path, str(sidecar.port), *options, limit)


def _publish_with_pika(arguments: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    url = settings["MESHQ_BROKER_URL"]
    return run_client(python_command(BASELINE_MODULE, "publish", url, *arguments, f"--seconds={bench.seconds}"), {})


def _publish_over_http(load: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    with _start_sender(settings) as sidecar:
        return run_client(_http_load_command(sidecar, load, f"--seconds={bench.seconds}"), {"sidecars": [sidecar.pid]})


def _publish_with_sdk(bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    with _start_sender(settings) as sidecar:
        options = (f"--batch={BATCH_SIZE}", f"--seconds={bench.seconds}")
        return run_client(
            python_command("benchmarks.sdk", "publish", sidecar.url, *options), {"sidecars": [sidecar.pid]}
        )


# --- draining ---------------------------------------------------------------------------------------------------------


def _fill_with_pika(queue: str, bench: BenchEnvironment, settings: Mapping[str, str]) -> None:
    command = python_command(BASELINE_MODULE, "fill", settings["MESHQ_BROKER_URL"], queue, f"--count={bench.count}")
    run(command, check=True, timeout=300)


def _fill_over_http(load: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]) -> None:
    """Fill a queue through a sidecar. The sidecar then stops, so results stay in its queue."""
    with _start_sender(settings) as sender:
        run(_http_load_command(sender, load, f"--count={bench.count}"), check=True, timeout=300)


def _check_empty(queue: str, settings: Mapping[str, str]) -> None:
    """Wait until the queue is empty. Messages that a stopped consumer had not acknowledged would be requeued."""
    with _open_channel(settings["MESHQ_BROKER_URL"]) as channel:
        wait_until(
            lambda: channel.queue_declare(queue, passive=True).method.message_count == 0,
            f"{queue} empty after the drain",
        )


def _drain_with_pika(
    queue: str, options: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]
) -> Sample:
    _fill_with_pika(queue, bench, settings)
    url = settings["MESHQ_BROKER_URL"]
    sample = run_client(python_command(BASELINE_MODULE, "drain", url, queue, f"--count={bench.count}", *options), {})
    _check_empty(queue, settings)
    return sample


def _drain_into_http_app(
    queue: str, subscriptions: str, bench: BenchEnvironment, settings: Mapping[str, str]
) -> Sample:
    port = free_port()
    with (
        Host.start_process(python_command("benchmarks.sink", str(port), str(bench.count)), "ready") as app,
        mesh.start_sidecar({**settings, **mesh.app_settings(port), "MESHQ_SUBSCRIBE": subscriptions}) as sidecar,
    ):
        sample = collect_sample(app, {"sidecars": [sidecar.pid]})
    _check_empty(queue, settings)
    return sample


def _drain_mesh_queue(queue: str, load: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    _fill_over_http(load, bench, settings)
    return _drain_into_http_app(queue, f"bench:{EVENT}@1=/on/event", bench, settings)


def _drain_external_queue(bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    _fill_with_pika(EXTERNAL_QUEUE, bench, settings)
    subscriptions = json.dumps([{"from": {"queue": EXTERNAL_QUEUE}, "path": "/on/event"}])
    return _drain_into_http_app(EXTERNAL_QUEUE, subscriptions, bench, settings)


def _drain_into_sdk_app(bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    bench = replace(bench, count=bench.count // 4)  # the full backlog would add a minute to every run
    _fill_over_http(EVENT_LOAD, bench, settings)
    with (
        ExitStack() as outlives_sidecar,
        mesh.start_ready_sidecar({**settings, "MESHQ_SERVICE": mesh.SERVICE}) as sidecar,
    ):
        command = python_command("benchmarks.sdk", "serve", sidecar.url, mesh.SERVICE, f"--count={bench.count}")
        app = outlives_sidecar.enter_context(Host.start_process(command, "ready"))
        sample = collect_sample(app, {"sidecars": [sidecar.pid]})
    _check_empty(SUBSCRIPTION_QUEUE, settings)
    return sample


_DRAIN_EVENTS = _build_case("meshq", partial(_drain_mesh_queue, SUBSCRIPTION_QUEUE, EVENT_LOAD))
WORKLOADS = (
    Workload(
        "drain",
        "Draining a backlog",
        {
            PIKA: _build_case("Plain pika", partial(_drain_with_pika, SUBSCRIPTION_QUEUE, ())),
            MESH: _DRAIN_EVENTS,
            SDK: _build_case("meshq, SDK handler", _drain_into_sdk_app),
        },
        {MESH: 0.58, SDK: 0.8},
    ),
    Workload(
        "durable",
        "Accepting jobs",
        {
            PIKA: _build_case("Plain pika", partial(_publish_with_pika, (WORK_QUEUE, f"--concurrency={CONCURRENCY}"))),
            MESH: _build_case("meshq", partial(_publish_over_http, CALL_LOAD)),
        },
        {MESH: 0.6},
    ),
    Workload(
        "batch",
        f"Publishing events in batches of {BATCH_SIZE}",
        {
            PIKA: _build_case(
                "Plain pika",
                partial(_publish_with_pika, (SUBSCRIPTION_QUEUE, "--concurrency=1", f"--batch={BATCH_SIZE}")),
            ),
            MESH: _build_case("meshq", partial(_publish_over_http, EVENT_LOAD)),
            SDK: _build_case("meshq, SDK", _publish_with_sdk),
        },
    ),
    Workload(
        "results",
        "Draining jobs, with a result for each",
        {
            PIKA: _build_case("Plain pika", partial(_drain_with_pika, WORK_QUEUE, ("--results", RESULTS_QUEUE))),
            MESH: _build_case("meshq", partial(_drain_mesh_queue, WORK_QUEUE, CALL_LOAD)),
        },
    ),
    Workload(
        "external",
        "Draining native AMQP messages from an external queue",
        {MESH: _DRAIN_EVENTS, "queue": _build_case("meshq, external queue", _drain_external_queue)},
        {"queue": 1.0},
    ),
)

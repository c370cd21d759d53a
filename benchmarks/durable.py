"""Benchmarks of durable messages: accepting jobs, a job's time to its result, and draining a backlog into an app.

A job returns its body, in every system. Except for the workload `ordered`, all cases of a revision use one virtual host
whose queues are purged after each measurement, so plain pika and the mesh use the same three-member quorum queues with the
same arguments. pika publishes only `BODY`: the envelope counts as overhead of the mesh.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial
from subprocess import Popen, run

import pika
import redis

from benchmarks import mesh
from benchmarks.fastapi_app import JOB_PATH
from benchmarks.http_load import KEY_COUNT
from benchmarks.measure import BODY, Host, Sample, collect_sample, python_command, run_client, wait_until
from benchmarks.rounds import (
    BULLMQ,
    CELERY,
    DRAMATIQ,
    MESH,
    PIKA,
    SDK,
    TASKIQ,
    BenchEnvironment,
    Case,
    Measurement,
    Workload,
)
from benchmarks.vhosts import new_vhost, wait_for_replicas
from meshq.core.acl.definitions import topology_definitions
from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    event_bindings,
    results_topology,
    service_topology,
    shared_topology,
    subscription_topology,
)
from tests.support import ROOT
from tests.support.servers.processes import free_port, is_listening

EVENT = "bench.happened"
TOPIC = topic_name(mesh.SERVICE, 1)
WORK_QUEUE = topology.work_queue(TOPIC)
SUBSCRIPTION_QUEUE = topology.subscription_queue(mesh.SERVICE, "bench", topic_name(EVENT, 1))
RESULTS_QUEUE = topology.results_queue(mesh.CALLER)
QUEUES = (WORK_QUEUE, SUBSCRIPTION_QUEUE, RESULTS_QUEUE)
FRAMEWORK_PACKAGES = ROOT / "build" / "peers"
FRAMEWORKS = {DRAMATIQ: "Dramatiq", CELERY: "Celery", TASKIQ: "Taskiq", BULLMQ: "BullMQ"}

CALL_PATH = f"/v1/call/{mesh.SERVICE}@1{JOB_PATH}"
EVENT_PATH = f"/v1/publish/{EVENT}"
CONCURRENCY = 32
BATCH_SIZE = 100
JOB_BACKLOG_DIVISOR = 2
"""Jobs are slower than events, so their backlog is shorter."""
CELERY_BACKLOG_DIVISOR = 8
"""With the others' backlog, Celery would take as long as all of them together."""
LIVE_EVENTS_DIVISOR = 4
BASELINE_MODULE = "benchmarks.baseline_durable"

CALL_LOAD = (CALL_PATH, "--durable", f"--concurrency={CONCURRENCY}")
BACKLOG_LOAD = (CALL_PATH, "--durable", "--concurrency=256")
EVENT_LOAD = (EVENT_PATH, f"--batch={BATCH_SIZE}")
"""The path and the options for benchmarks.http_load."""


@cache
def _create_vhost(bench: BenchEnvironment) -> str:
    """Create the virtual host with all benchmark queues, once, and return its URL."""
    vhost, url = bench.stack.enter_context(new_vhost(bench.cluster))
    declared = shared_topology() + service_topology(TOPIC) + results_topology(mesh.CALLER)
    declared += subscription_topology(SUBSCRIPTION_QUEUE, event_bindings(SUBSCRIPTION_QUEUE, topic_name(EVENT, 1)))
    bench.cluster.management.import_definitions(vhost, topology_definitions(declared, vhost))
    wait_for_replicas(bench.cluster, url, QUEUES)
    return url


def _build_case(label: str, measure: Callable[[BenchEnvironment, Mapping[str, str]], Sample]) -> Case:
    """Return a case that calls `measure` with the settings of a mesh whose queues, registry and store are empty."""

    def measure_and_purge(bench: BenchEnvironment, url: str) -> Sample:
        registry_url = bench.registry.new_database()
        sample = measure(bench, bench.get_mesh_settings(url, registry_url))
        bench.registry.release_database(registry_url)
        with _open_channel(url) as channel:
            for queue in QUEUES:
                channel.queue_purge(queue)
        return sample

    def prepare(bench: BenchEnvironment) -> Measurement:
        return partial(measure_and_purge, bench, _create_vhost(bench))

    return Case(label, prepare, has_revisions=label.startswith("meshq"))


@contextmanager
def _open_channel(url: str) -> Iterator[pika.adapters.blocking_connection.BlockingChannel]:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        yield connection.channel()


# --- accepting --------------------------------------------------------------------------------------------------------


def _start_sender(settings: Mapping[str, str]) -> AbstractContextManager[mesh.SidecarProcess]:
    """Start a sidecar that only sends. Its messages have no consumer."""
    return mesh.start_ready_sidecar({**settings, "MESHQ_SERVICE": mesh.CALLER})


def _http_load_command(sidecar: mesh.SidecarProcess, load: Sequence[str], limit: str) -> Sequence[str]:
    path, *options = load
    return python_command("benchmarks.http_load", path, str(sidecar.port), *options, limit)


def _publish_with_pika(arguments: Sequence[str], bench: BenchEnvironment, _: Mapping[str, str]) -> Sample:
    url = _create_vhost(bench)
    return run_client(
        python_command(BASELINE_MODULE, "publish", url, *arguments, f"--seconds={bench.seconds}"), {"redis": []}
    )


def _publish_over_http(load: Sequence[str], bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    with _start_sender(settings) as sidecar:
        return run_client(_http_load_command(sidecar, load, f"--seconds={bench.seconds}"), {"sidecars": [sidecar.pid]})


# --- other task queues ------------------------------------------------------------------------------------------------


def build_framework_command(framework: str, broker_url: str, redis_url: str, *variables: str) -> Sequence[str]:
    """Return the command that runs the job on a framework, without its arguments. `variables` are NAME=VALUE."""
    env = (f"FRAMEWORK={framework}", f"BROKER_URL={broker_url}", f"REDIS_URL={redis_url}", *variables)
    if framework == BULLMQ:
        env += (f"NODE_PATH={ROOT}/build/bullmq/node_modules", f"BODY={BODY.decode()}")
        return ("env", *env, "node", str(ROOT / "benchmarks/bullmq/peer.js"))
    return ("env", *env, f"PYTHONPATH={FRAMEWORK_PACKAGES}", *python_command("benchmarks.job_frameworks"))


def _run_framework(framework: str, action: str, bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    command = build_framework_command(framework, _create_vhost(bench), bench.get_plain_redis_url(settings))
    count = bench.count // (CELERY_BACKLOG_DIVISOR if framework == CELERY else JOB_BACKLOG_DIVISOR)
    arguments = (action, str(count if action == "drain" else bench.seconds))
    if framework in (TASKIQ, BULLMQ):
        return run_client((*command, *arguments), {"broker": []})
    sample = run_client((*command, *arguments), {})
    with _open_channel(_create_vhost(bench)) as channel:
        channel.queue_delete(framework)
    return sample


def _build_framework_cases(action: str) -> dict[str, Case]:
    return {name: _build_case(label, partial(_run_framework, name, action)) for name, label in FRAMEWORKS.items()}


# --- meshq's workers --------------------------------------------------------------------------------------------------

Worker = tuple[Popen[str], mesh.SidecarProcess]
"""An app and its sidecar. Each function below starts the pair, and the app prints its result after `count` messages."""
StartWorker = Callable[[BenchEnvironment, Mapping[str, str], int], AbstractContextManager[Worker]]


@contextmanager
def _start_fastapi_worker(_: BenchEnvironment, settings: Mapping[str, str], count: int) -> Iterator[Worker]:
    port = free_port()
    with Host.start_process(python_command("benchmarks.fastapi_app", str(port), str(count))) as app:
        wait_until(partial(is_listening, port), "uvicorn")
        with mesh.start_sidecar({**settings, **mesh.app_settings(port)}) as sidecar:
            yield app, sidecar


@contextmanager
def _start_sdk_worker(bench: BenchEnvironment, settings: Mapping[str, str], count: int) -> Iterator[Worker]:
    with (
        ExitStack() as outlives_sidecar,
        mesh.start_ready_sidecar({**settings, "MESHQ_SERVICE": mesh.SERVICE}) as sidecar,
    ):
        command = bench.sdk_command("benchmarks.sdk", "serve", sidecar.url, mesh.SERVICE, f"--count={count}")
        yield outlives_sidecar.enter_context(Host.start_process(command, "ready")), sidecar


@contextmanager
def _start_sink(_: BenchEnvironment, settings: Mapping[str, str], count: int, mode: str = "shared") -> Iterator[Worker]:
    port, subscription = free_port(), {"MESHQ_SUBSCRIBE": f"bench:{EVENT}@1=/on/event:{mode}"}
    with (
        Host.start_process(python_command("benchmarks.sink", str(port), str(count), str(sys.maxsize)), "ready") as app,
        mesh.start_sidecar({**settings, **mesh.app_settings(port), **subscription}) as sidecar,
    ):
        yield app, sidecar


def _build_worker_cases(
    measure: Callable[[StartWorker, BenchEnvironment, Mapping[str, str]], Sample],
) -> dict[str, Case]:
    return {
        MESH: _build_case("meshq, HTTP worker", partial(measure, _start_fastapi_worker)),
        SDK: _build_case("meshq, SDK worker", partial(measure, _start_sdk_worker)),
    }


# --- from submission to result ----------------------------------------------------------------------------------------


def _await_results(start_worker: StartWorker, bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    with _start_sender(settings) as sender, start_worker(bench, settings, 0) as (app, worker):
        command = bench.sdk_command("benchmarks.sdk", "send", sender.url, mesh.SERVICE, f"--seconds={bench.seconds}")
        return run_client(command, {"sidecars": [sender.pid, worker.pid], "apps": [app.pid]})


# --- draining ---------------------------------------------------------------------------------------------------------


def _is_empty(channel: pika.adapters.blocking_connection.BlockingChannel, queue: str) -> bool:
    return bool(channel.queue_declare(queue, passive=True).method.message_count == 0)


def _wait_until_empty(queue: str, bench: BenchEnvironment) -> None:
    """Messages that a stopped consumer had not acknowledged would be requeued."""
    with _open_channel(_create_vhost(bench)) as channel:
        wait_until(partial(_is_empty, channel, queue), f"{queue} empty after the drain")


def _drain_with_pika(queue: str, options: Sequence[str], bench: BenchEnvironment, _: Mapping[str, str]) -> Sample:
    url, count = _create_vhost(bench), f"--count={bench.count // (JOB_BACKLOG_DIVISOR if queue == WORK_QUEUE else 1)}"
    run(python_command(BASELINE_MODULE, "fill", url, queue, count), check=True, timeout=300)
    sample = run_client(python_command(BASELINE_MODULE, "drain", url, queue, count, *options), {"redis": []})
    _wait_until_empty(queue, bench)
    return sample


def _drain_jobs(start_worker: StartWorker, bench: BenchEnvironment, settings: Mapping[str, str]) -> Sample:
    """The measurement lasts until Redis has the last result."""
    count = bench.count // JOB_BACKLOG_DIVISOR
    with _start_sender(settings) as sender, redis.Redis.from_url(bench.get_plain_redis_url(settings)) as store:

        def has_all_results() -> bool:
            return bool(store.eval("return #redis.call('KEYS', '*:result')", 0) >= count)

        run(_http_load_command(sender, BACKLOG_LOAD, f"--count={count}"), check=True, timeout=300)
        with start_worker(bench, settings, count) as (app, worker):
            pids = {"sidecars": [sender.pid, worker.pid]}
            sample = collect_sample(app, pids, partial(wait_until, has_all_results, "all results stored"))
    _wait_until_empty(WORK_QUEUE, bench)
    return sample


def _drain_events(
    start_worker: StartWorker, divisor: int, bench: BenchEnvironment, settings: Mapping[str, str]
) -> Sample:
    count = BATCH_SIZE * -(-bench.count // divisor // BATCH_SIZE)
    with _start_sender(settings) as sender:
        run(_http_load_command(sender, EVENT_LOAD, f"--count={count}"), check=True, timeout=300)
    with start_worker(bench, settings, count) as (app, worker):
        sample = collect_sample(app, {"sidecars": [worker.pid]})
    _wait_until_empty(SUBSCRIPTION_QUEUE, bench)
    return sample


# --- ordered events ---------------------------------------------------------------------------------------------------


def _prepare_live_events(mode: str, options: Sequence[str], bench: BenchEnvironment) -> Measurement:
    """The subscriber runs throughout, because an instance takes seconds to acquire the partitions of ordered events."""
    settings, count = bench.stack.enter_context(mesh.new_mesh(bench)), bench.count // LIVE_EVENTS_DIVISOR
    app, subscriber = bench.stack.enter_context(_start_sink(bench, settings, count, mode))
    subscriber.wait_ready()
    sender = bench.stack.enter_context(_start_sender(settings))
    load = (EVENT_PATH, "--durable", f"--concurrency={CONCURRENCY}", *options)

    def measure() -> Sample:
        with Host.start_process(_http_load_command(sender, load, f"--count={count}")):
            return collect_sample(app, {"sidecars": [sender.pid, subscriber.pid]})

    return measure


WORKLOADS = (
    Workload(
        "accept",
        "Accepting jobs",
        {
            PIKA: _build_case("Plain pika", partial(_publish_with_pika, (WORK_QUEUE, f"--concurrency={CONCURRENCY}"))),
            MESH: _build_case("meshq", partial(_publish_over_http, CALL_LOAD)),
            **_build_framework_cases("send"),
        },
    ),
    Workload(
        "result",
        "One job at a time, from submission to result",
        _build_framework_cases("result") | _build_worker_cases(_await_results),
    ),
    Workload(
        "jobs",
        "Draining jobs, with results",
        {
            **_build_framework_cases("drain"),
            **_build_worker_cases(_drain_jobs),
            PIKA: _build_case("Plain pika", partial(_drain_with_pika, WORK_QUEUE, ("--results", RESULTS_QUEUE))),
        },
    ),
    Workload(
        "events",
        "Draining events",
        {
            PIKA: _build_case("Plain pika", partial(_drain_with_pika, SUBSCRIPTION_QUEUE, ())),
            MESH: _build_case("meshq", partial(_drain_events, _start_sink, 1)),
            # The full backlog would add a minute to every run.
            SDK: _build_case("meshq, SDK handler", partial(_drain_events, _start_sdk_worker, 4)),
        },
    ),
    Workload(
        "ordered",
        "Ordered events, while they are published",
        {
            MESH: Case("meshq, plain events", partial(_prepare_live_events, "shared", ()), has_revisions=True),
            "keys": Case(
                f"meshq, ordered events with {KEY_COUNT} keys",
                partial(_prepare_live_events, "ordered", ("--header=Meshq-Key: {key}",)),
                has_revisions=True,
            ),
        },
    ),
)

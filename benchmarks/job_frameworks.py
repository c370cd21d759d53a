"""The benchmark's job, which returns its body, on three Python task queues. All store results in Redis.

Celery and Dramatiq have a quorum queue, confirms and late acknowledgements. Taskiq has a Redis stream, and acknowledges a
job once its result is saved.

Usage: `python -m benchmarks.job_frameworks send SECONDS`, `result SECONDS`, `drain COUNT`, `submit LOG COUNT DUE_AT` or
`work LOG`, with the variables FRAMEWORK, BROKER_URL and REDIS_URL, and HAS_DELAYS for delayed jobs. `submit` and `work` serve
the backlog suite, whose jobs have no result and do not run on Taskiq. Each framework has one worker process per core.
Celery and Dramatiq prefetch about 500 messages, as a meshq sidecar does.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from importlib import import_module
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

from benchmarks.job_log import RECORD, JobLog
from benchmarks.measure import BODY, Host, print_result, repeat_calls, run_closed_loop

FRAMEWORK, BROKER_URL, REDIS_URL = (os.environ[name] for name in ("FRAMEWORK", "BROKER_URL", "REDIS_URL"))
HAS_DELAYS = "HAS_DELAYS" in os.environ
MODULE = "benchmarks.job_frameworks"
VALUE = json.loads(BODY)
CONCURRENCY = 32
PREFETCH_PER_WORKER = 500 // (os.cpu_count() or 1)
DRAIN_TIMEOUT_SECONDS = 300.0
TASKIQ_POLL_SECONDS = 0.001
"""Taskiq polls for a result, by default every 0.2 s."""
OMITS_RESULT = "OMITS_RESULT" in os.environ

_starts = JobLog(os.environ.get("START_LOG", os.devnull))


def job(value: dict[str, Any] | None) -> object:
    if value is not None:
        _starts.append(value["id"])
    return OMITS_RESULT or value


if FRAMEWORK == "celery":
    app = import_module("celery").Celery(broker=BROKER_URL, backend=REDIS_URL)
    app.conf.update(
        task_default_queue=FRAMEWORK,
        task_default_queue_type="quorum",
        # With a direct exchange, a delayed job would wait in a worker instead of in the broker.
        task_default_exchange_type="topic" if HAS_DELAYS else "direct",
        task_acks_late=True,
        broker_transport_options={"confirm_publish": True},
        broker_pool_limit=CONCURRENCY,
        worker_prefetch_multiplier=PREFETCH_PER_WORKER,
        worker_enable_remote_control=False,
    )
    task = app.task(name="job")(job)
    send = task.delay
    worker = ["celery", "--quiet", "-A", MODULE, "worker", "--without-mingle", "--without-gossip"]
elif FRAMEWORK == "taskiq":
    taskiq_redis = import_module("taskiq_redis")
    broker = taskiq_redis.RedisStreamBroker(REDIS_URL, consumer_id="0")  # the workers start with the oldest job
    broker.with_result_backend(taskiq_redis.RedisAsyncResultBackend(REDIS_URL))

    @broker.task(task_name="job")
    async def task(value: dict[str, Any]) -> object:
        return job(value)

    worker = ["taskiq", "worker", f"{MODULE}:broker", f"--workers={os.cpu_count()}", "--log-level=WARNING"]
else:
    os.environ["dramatiq_queue_prefetch"] = str(PREFETCH_PER_WORKER)  # noqa: SIM112 - Dramatiq's spelling
    dramatiq, results = import_module("dramatiq"), import_module("dramatiq.results")
    broker = import_module("dramatiq.brokers.rabbitmq").RabbitmqBroker(url=BROKER_URL, confirm_delivery=True)
    _get_arguments: Any = broker._build_queue_arguments
    broker._build_queue_arguments = lambda name: _get_arguments(name) | {"x-queue-type": "quorum"}
    backend = import_module("dramatiq.results.backends").RedisBackend(url=REDIS_URL)
    broker.add_middleware(results.Results(backend=backend, store_results=True))
    dramatiq.set_broker(broker)
    task = dramatiq.actor(job, queue_name=FRAMEWORK)
    send = task.send
    worker = ["dramatiq", MODULE]


def _send_delayed(value: object, seconds: float) -> None:
    if FRAMEWORK == "celery":
        task.apply_async((value,), countdown=seconds)
    else:
        task.send_with_options(args=(value,), delay=round(1000 * seconds))


async def _run_job(value: object) -> object:
    """Send a job, and return its result. Celery and Dramatiq block the event loop, which has nothing else to do."""
    if FRAMEWORK == "taskiq":
        sent = await task.kiq(value)
        return (await sent.wait_result(TASKIQ_POLL_SECONDS, DRAIN_TIMEOUT_SECONDS)).return_value
    if FRAMEWORK == "celery":
        return send(value).get(timeout=DRAIN_TIMEOUT_SECONDS)
    return send(value).get_result(block=True, timeout=round(1000 * DRAIN_TIMEOUT_SECONDS))


@asynccontextmanager
async def _open_sender() -> AsyncIterator[Callable[[], Awaitable[Any]]]:
    """Yield a function that sends one job, and that `CONCURRENCY` tasks can call at a time."""
    if FRAMEWORK == "taskiq":
        await broker.startup()
        yield lambda: task.kiq(VALUE)
        await broker.shutdown()
    else:
        with ThreadPoolExecutor(CONCURRENCY) as threads:
            yield lambda: asyncio.wrap_future(threads.submit(send, VALUE))


async def send_for(seconds: float) -> None:
    async with _open_sender() as send_one:
        await run_closed_loop([send_one] * CONCURRENCY, seconds)


async def _fill(count: int) -> None:
    async with _open_sender() as send_one:
        await repeat_calls([send_one] * CONCURRENCY, count)


def drain(count: int) -> None:
    asyncio.run(_fill(count))
    with NamedTemporaryFile() as counter, _run_workers(counter.name) as group:
        first_count, started_at, cpu = _wait_for_jobs(Path(counter.name), 1, group)
        print("measuring", flush=True)
        _, ended_at, end_cpu = _wait_for_jobs(Path(counter.name), count, group)
        print_result(count - first_count, 0, ended_at - started_at, end_cpu - cpu, None, None)


async def await_results(seconds: float) -> None:
    """Send one job at a time. The result counts only this process's CPU time, and not that of the workers."""

    async def send_one() -> None:
        if await _run_job(VALUE) != VALUE:
            raise RuntimeError("the result differs from the request")

    with _run_workers(os.devnull):
        await send_one()  # waits for the workers to start
        await run_closed_loop([send_one], seconds)


def submit(accepted: JobLog, count: int, due_at: float) -> None:
    """Send numbered jobs. With HAS_DELAYS, they are all due at the Unix time `due_at`."""

    def send_share(first: int) -> None:
        for number in range(first, count, CONCURRENCY):
            value = VALUE | {"id": number}
            if HAS_DELAYS:
                _send_delayed(value, max(1, due_at - time.time()))
            else:
                send(value)
            accepted.append(number)

    with ThreadPoolExecutor(CONCURRENCY) as threads:
        list(threads.map(send_share, range(CONCURRENCY)))


def work(start_log: str) -> None:
    """Run the workers until this process is terminated, and print their process group."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    os.environ["OMITS_RESULT"] = "1"
    with _run_workers(start_log) as group:
        if HAS_DELAYS:
            asyncio.run(_run_job(None))  # Celery's workers declare its delay queues when they start
        print(group, flush=True)
        signal.pause()


@contextmanager
def _run_workers(start_log: str) -> Iterator[int]:
    """Yield the workers' process group. They record each job in the `JobLog` at `start_log`."""
    env = os.environ | {"START_LOG": start_log}
    command = [sys.executable, "-m", *worker]
    process = subprocess.Popen(command, env=env, stdout=sys.stderr, stderr=subprocess.DEVNULL, process_group=0)
    try:
        yield process.pid
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _wait_for_jobs(counter: Path, count: int, group: int) -> tuple[int, float, float]:
    """Return the number of finished jobs, the time, and the CPU seconds of the workers' process group."""
    deadline = time.perf_counter() + DRAIN_TIMEOUT_SECONDS
    while (finished := counter.stat().st_size // RECORD.size) < count:
        if time.perf_counter() > deadline:
            raise TimeoutError(f"{FRAMEWORK} has finished only {finished} of {count} jobs")
        time.sleep(0.01)
    return finished, time.perf_counter(), sum(map(Host.cpu_seconds, Host.group_pids(group)))


if __name__ == "__main__":
    if sys.argv[1] == "send":
        asyncio.run(send_for(float(sys.argv[2])))
    elif sys.argv[1] == "result":
        asyncio.run(await_results(float(sys.argv[2])))
    elif sys.argv[1] == "submit":
        submit(JobLog(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]))
    elif sys.argv[1] == "work":
        work(sys.argv[2])
    else:
        drain(int(sys.argv[2]))

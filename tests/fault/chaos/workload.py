"""The services and the load of the chaos test.

- `orders` receives calls, events, and plain, ordered, limited, child, waiting and cancelled jobs. It has a traffic
  split: the stable release has two healthy instances and one that always returns 500, and the canary has one instance.
- `reports` runs jobs of 45 s.
- `shared`, `fast` and `peers` receive the same calls, through the shared queue, the fast path and peer connections.
"""

import http.client
import json
import random
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle

from redis import Redis

from meshq.core.jobs.allowances import JobLimit
from meshq.core.jobs.record import JobState
from meshq.core.jobs.results import decode_result
from meshq.core.names import Version
from meshq.core.registry.route_policy import Policy, Subset
from meshq.redis.store_prelude import RESULT_SUFFIX
from meshq.store.jobs.layout import decode_job_record
from tests.fault.chaos.history import FINAL_STATES, Attempt, Cancellation, Request, Sender, Signal
from tests.fault.support.deployment import Deployment, wait_seconds
from tests.support.processes.pods import SidecarProcess, http_request
from tests.support.registries import put_policies
from tests.support.servers.processes import LOOPBACK
from tests.support.servers.redis_sets import SentinelDeployment

APP_TIMEOUT_SECONDS = {"orders": 5, "shared": 5, "fast": 5, "peers": 5, "reports": 60}
DRAIN_TIMEOUT_SECONDS = 25
"""The default, so a drain interrupts some of the long jobs."""
RETRY_DELAYS_SECONDS = (1, 5, 30, 30)
"""The default five attempts. Only the last delay is shorter, so that a run need not wait two minutes for it."""
CLIENT_TIMEOUT_SECONDS = 60
"""Longer than any call's deadline."""
CANCELLED_JOB_DELAY_SECONDS = 15
"""Longer than a failover, so that a job runs if the failover loses its cancellation."""
SIGNAL_TIMEOUT_SECONDS = 90
"""Longer than one fault may delay a signal and then its job, so that a lost wake shows."""
SIGNAL_RETRY_SECONDS = 45
CALL_SERVICES = ("shared", "fast", "peers")
STABLE = Subset(Version(1, 0, 0), labels=(), weight=90)
CANARY = Subset(Version(1, 0, 1), labels=(), weight=10)
WORK_LIMIT = JobLimit(path="/sleep/0.2", concurrency=1)
PARENT_LIMIT = JobLimit(path="/parent", concurrency=2)
CANARY_POD = "orders-canary"
FAILING_POD = "orders-failing"
SHOP_POD = "shop-main"
OTHER_SHOP_PODS = ("shop-a", "shop-b", "shop-c")
CALLER_POD = "caller-main"


def build_settings(service: str) -> dict[str, str]:
    delays = ",".join(f"{seconds}s" for seconds in RETRY_DELAYS_SECONDS)
    return {
        "app_timeout": f"{APP_TIMEOUT_SECONDS[service]}s",
        "drain_timeout": f"{DRAIN_TIMEOUT_SECONDS}s",
        "retry": f"{len(RETRY_DELAYS_SECONDS) + 1}:{delays}",
    }


class Workload:
    """Starts the pods, sends the load, and records what the clients and apps observe."""

    def __init__(self, deployment: Deployment, redis: SentinelDeployment) -> None:
        mesh = deployment.mesh
        self._redis = redis
        self.requests: list[Request] = []
        self.job_states: dict[str, str] = {}

        policy = Policy("orders", split=(STABLE, CANARY), limits=(WORK_LIMIT, PARENT_LIMIT))
        put_policies(mesh.registry_url, "default", policy)
        pods = {
            "orders-1": deployment.one,
            "orders-2": deployment.two,
            CANARY_POD: deployment.start_pod(instance="canary", service_version=str(CANARY.version)),
            FAILING_POD: deployment.start_pod(instance="failing"),
        }
        for number in (1, 2):
            pods[f"reports-{number}"] = mesh.pod("reports", app_concurrency="16", **build_settings("reports"))
            for service in CALL_SERVICES:
                pods[f"{service}-{number}"] = mesh.pod(service, **build_settings(service))
        self.apps = {name: pod.app for name, pod in pods.items()}
        self.sidecars = {name: pod.sidecar for name, pod in pods.items()}
        self.sidecars[SHOP_POD] = deployment.shop
        self.sidecars[CALLER_POD] = mesh.sidecar("caller")
        for name in OTHER_SHOP_PODS:
            self.sidecars[name] = mesh.sidecar("shop")

        for sidecar in self.sidecars.values():
            sidecar.wait_ready()
        deployment.shop.wait_for_instances("orders", count=4)
        for service in CALL_SERVICES:
            self.sidecars[CALLER_POD].wait_for_instances(service, count=2)
        self.senders = _list_senders({pod.app.port: pod.sidecar.port for pod in pods.values()})

    @contextmanager
    def running(self) -> Iterator[None]:
        """Send at fixed rates, so that a stall does not reduce the load. Only ordered senders wait for each response."""
        stopped = threading.Event()

        def send(sender: Sender) -> None:
            sidecar = self.sidecars[sender.pod]
            request = _send_request(sender, sidecar)
            if sender.cancels and request.accepted_count:
                request = request._replace(cancellation=_cancel_job(request.message_id, sidecar))
            if sender.signal_after_seconds is not None and request.accepted_count:
                wait_seconds(sender.signal_after_seconds)
                instances = [self.sidecars[name] for name in self.apps if name.startswith(f"{sender.service}-")]
                request = request._replace(signal=_signal_job(request, instances))
            self.requests.append(request)

        def run(sender: Sender) -> None:
            futures = []
            with ThreadPoolExecutor(max_workers=1000) as request_threads:
                while not stopped.wait(sender.interval):
                    futures.append(request_threads.submit(send, sender))
                    if sender.is_ordered:
                        futures[-1].result()
            for future in futures:
                future.result()

        with ThreadPoolExecutor(len(self.senders)) as sender_threads:
            results = sender_threads.map(run, self.senders)
            try:
                yield
            finally:
                stopped.set()
            list(results)

    def read_attempts(self) -> list[Attempt]:
        pods = {app.port: name for name, app in self.apps.items()}
        runs = [run for service in APP_TIMEOUT_SECONDS for run in self.apps[f"{service}-1"].runs()]
        return [
            Attempt(
                request_id=run.x_id,
                message_id=run.message_id,
                pod=pods[run.app_port],
                started_at=run.started_at,
                ended_at=run.ended_at,
                has_succeeded=run.has_succeeded,
                **run.steps,
            )
            for run in sorted(runs, key=lambda run: run.started_at)
        ]

    def collect_results(self, *, then_flush: bool = False) -> None:
        """Read the jobs' outcomes from Redis in bulk, because polling each status URL is slower than the load.

        `then_flush` deletes Redis's data in the same transaction, so that this loss hides no job that was stuck.
        """
        message_ids = self._list_unfinished_jobs()
        services = {request.message_id: request.sender.service for request in self.requests}
        with Redis.from_url(self._redis.master.url) as client:
            pipeline = client.pipeline(transaction=then_flush)
            for message_id in message_ids:
                key = f"meshq:default:job:{{{services[message_id]}/shop}}:{message_id}"
                pipeline.mget(key, key + RESULT_SUFFIX)
            if then_flush:
                pipeline.flushall()
            for message_id, (record, result) in zip(message_ids, pipeline.execute(), strict=False):
                if result is not None:
                    self.job_states[message_id] = "failed" if decode_result(result).failure_reason else "done"
                elif record is not None and decode_job_record(record).state == JobState.CANCELLED:
                    self.job_states[message_id] = "failed"

    def poll_unfinished_jobs(self) -> None:
        for message_id in self._list_unfinished_jobs():
            response = http_request(self.sidecars[SHOP_POD].port, f"/v1/jobs/{message_id}/result")
            self.job_states[message_id] = response.headers.get("Meshq-Request-Status", str(response.status))

    def _list_unfinished_jobs(self) -> list[str]:
        jobs = [request for request in self.requests if request.sender.kind == "job" and request.accepted_count]
        return [job.message_id for job in jobs if self.job_states.get(job.message_id) not in FINAL_STATES]


def _list_senders(sidecar_ports: Mapping[int, int]) -> Sequence[Sender]:
    """Two cores must keep up with this load, or the run measures a backlog. `sidecar_ports` is by the app's port."""
    child_urls = {app: f"http://{LOOPBACK}:{sidecar}/v1/call/orders/work" for app, sidecar in sidecar_ports.items()}
    orders = "/v1/call/orders"
    respond_async = ("Prefer", "respond-async")
    job = Sender(
        name="job",
        kind="job",
        pod=SHOP_POD,
        service="orders",
        path=f"{orders}/work",
        interval=0.25,
        headers=(respond_async,),
    )
    event = job._replace(name="event", kind="event", path="/v1/publish/payments.settled", headers=())
    batch = event._replace(headers=(("Content-Type", "application/cloudevents-batch+json"),), body=b"[{},{},{},{},{}]")
    call = job._replace(kind="call", pod=CALLER_POD, headers=(("Meshq-Timeout", "30s"),))
    limited = job._replace(path=orders + WORK_LIMIT.path, interval=2, concurrency=WORK_LIMIT.concurrency)
    parent = job._replace(path=orders + PARENT_LIMIT.path, interval=2, concurrency=PARENT_LIMIT.concurrency)
    key_headers = (*call.headers, ("Idempotency-Key", "{id}"))
    cancelled = job._replace(name="cancelled job", interval=1, cancels=True)
    addresses = {app: f"{LOOPBACK}:{sidecar}" for app, sidecar in sidecar_ports.items()}
    signalled = job._replace(
        path=f"{orders}/approval/{SIGNAL_TIMEOUT_SECONDS}s",
        interval=1,
        body=json.dumps(addresses).encode(),
        wait_seconds=SIGNAL_TIMEOUT_SECONDS,
    )
    senders = [
        job,
        job._replace(name="versioned job", path=f"{orders}@1/work"),
        job._replace(name="slow job", path=f"{orders}/sleep/1", interval=0.5),
        job._replace(name="long job", service="reports", path="/v1/call/reports/sleep/45", interval=6),
        job._replace(name="ordered job", interval=0.5, headers=(respond_async, ("Meshq-Key", SHOP_POD))),
        limited._replace(name="limited job"),
        limited._replace(name="competing limited job"),
        parent._replace(name="parent job", body=json.dumps(child_urls).encode()),
        cancelled,
        cancelled._replace(name="cancelled delayed job", interval=0.5, delay_seconds=CANCELLED_JOB_DELAY_SECONDS),
        signalled._replace(name="signalled job", signal_after_seconds=4),
        signalled._replace(name="job with an early signal", interval=2, signal_after_seconds=0),
        signalled._replace(name="job without a signal", path=f"{orders}/approval/10s", interval=2, wait_seconds=10),
        event,
        event._replace(
            name="ordered event", path="/v1/publish/payments.booked", interval=0.5, headers=(("Meshq-Key", "account"),)
        ),
        call._replace(
            name="keyed call", service="fast", path="/v1/call/fast/work/{id}", interval=1, headers=key_headers
        ),
    ]
    for pod in OTHER_SHOP_PODS:
        senders += [
            job._replace(name=f"job of {pod}", pod=pod, interval=1),
            job._replace(
                name=f"ordered job of {pod}", pod=pod, interval=1, headers=(respond_async, ("Meshq-Key", pod))
            ),
            batch._replace(name=f"batch of {pod}", pod=pod, interval=1),
            call._replace(name=f"call of {pod}", pod=pod, interval=0.5),
        ]
    for service in CALL_SERVICES:
        post = call._replace(name=f"POST to {service}", service=service, path=f"/v1/call/{service}/work/{{id}}")
        senders += [post, post._replace(name=f"GET to {service}", method="GET")]
    return senders


def _send_request(sender: Sender, sidecar: SidecarProcess) -> Request:
    request_id = uuid.uuid4().hex[:16]
    path = sender.path.format(id=request_id)
    headers = {name: value.format(id=request_id) for name, value in sender.headers}
    headers["X-Id"] = request_id
    if sender.delay_seconds:
        headers["Meshq-Delay"] = f"{sender.delay_seconds}s"
    sent_at = time.monotonic()
    try:
        response = http_request(sidecar.port, path, sender.method, headers, sender.body, timeout=CLIENT_TIMEOUT_SECONDS)
    except (OSError, http.client.HTTPException) as error:
        return Request(request_id, sender, sent_at, time.monotonic(), error="no-response", detail=repr(error))

    request = Request(request_id, sender, sent_at, time.monotonic())
    if response.code and (accepted_count := response.body.count(b'"accepted"')):
        return request._replace(error="partly-rejected", detail=response.body.decode(), accepted_count=accepted_count)
    if response.code:
        return request._replace(error=response.code, detail=response.detail)
    if response.status != (200 if sender.kind == "call" else 202):
        return request._replace(error=str(response.status))
    if sender.kind == "call":
        return request
    if "Meshq-Message-Id" in response.headers:
        return request._replace(message_id=response.headers["Meshq-Message-Id"], accepted_count=1)
    return request._replace(accepted_count=len(json.loads(sender.body)))


def _signal_job(job: Request, instances: Sequence[SidecarProcess]) -> Signal:
    sent_at = time.monotonic()
    path = f"/v1/jobs/{job.message_id}/values/approval"
    statuses = []
    for sidecar in cycle(random.sample(instances, len(instances))):
        try:
            response = http_request(
                sidecar.port, path, "PUT", {"Meshq-Api": "1"}, json.dumps(job.id).encode(), timeout=10
            )
            statuses.append(response.status)
        except OSError, http.client.HTTPException:
            statuses.append(0)
        if statuses[-1] not in (0, 503) or time.monotonic() > sent_at + SIGNAL_RETRY_SECONDS:
            break
        wait_seconds(0.5)
    return Signal(sent_at, time.monotonic(), tuple(statuses))


def _cancel_job(job_id: str, sidecar: SidecarProcess) -> Cancellation:
    sent_at = time.monotonic()
    try:
        response = http_request(
            sidecar.port, f"/v1/jobs/{job_id}", "DELETE", {"Meshq-Api": "1"}, timeout=CLIENT_TIMEOUT_SECONDS
        )
    except OSError, http.client.HTTPException:
        return Cancellation(sent_at, time.monotonic(), status=0)
    return Cancellation(sent_at, time.monotonic(), response.status)

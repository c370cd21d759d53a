"""A model of Kubernetes, as far as the mesh depends on it: Deployments, KEDA, and a Service with its capture table."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.errors import ProblemError
from meshq.core.registry.capture import TABLE_PREFIX, CaptureCaller, CaptureTable, Endpoint, ServicePort
from meshq.interfaces import RegistryUnavailableError
from meshq.runtime.tasks import wait_for_event
from meshq.scaling.keda import KedaScaler
from meshq_sidecar.capture.listener import Capture
from tests.simulation.history import NEVER, PERIOD_NAMES, History, Period, Replica
from tests.simulation.scenario import DRAIN_SECONDS
from tests.support.harness import Harness, Pod
from tests.support.harness.capture import CLUSTER_IP, ORDERS, WEB, CaptureRules
from tests.support.harness.grpc import GrpcApp

SCHEDULING_SECONDS = 2.0
APP_STARTUP_SECONDS = 1.0
KEDA_POLL_SECONDS = 15.0
RESYNC_SECONDS = 5.0
GRACE_PERIOD_SECONDS = 30.0
WORK_PORT = 8000


class Cluster:
    """The state that the workload, the operator and the faults share."""

    def __init__(self, harness: Harness, history: History) -> None:
        self.harness = harness
        self.history = history
        self.scenario = history.scenario
        self.namespace = self.scenario.namespace
        self.deployments: dict[str, Deployment] = {}
        self.policy: dict[str, Any] = {}
        """The route policy of `work`."""
        self.release_lock = asyncio.Lock()
        """Held during a rollout, because a pipeline deploys one release at a time."""
        self.node_lock = asyncio.Lock()
        """Held while Redis's primary or its node is replaced, because Redis has only one primary at a time."""
        self.job_lock = asyncio.Lock()
        """Held during the first submission of a job, so that the jobs with one key have a defined order."""
        self.autoscaler: asyncio.Task[None] | None = None

    def qualify(self, service: str) -> str:
        return f"{service}.{self.namespace}" if self.namespace else service

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run `work` in the background. Its exception fails the run."""

        def report_exception(task: asyncio.Task[Any]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self.harness.exceptions.append(error)

        task = self.harness.spawn(work)
        task.add_done_callback(report_exception)
        return task

    @contextmanager
    def record_period(
        self, name: str, replica: Replica | None = None, *, cause: Period | None = None
    ) -> Iterator[Period]:
        assert name in PERIOD_NAMES, f"add {name!r} to PERIOD_NAMES"
        period = Period(name, self.history.now, replica=replica, cause=cause)
        subject = f"{name} of {replica.name}" if replica else name
        self.history.periods.append(period)
        self.history.log(f"* {subject} begins")
        yield period
        period.ended_at = self.history.now
        self.history.log(f"* {subject} ends")

    def list_ready(self, *services: str) -> list[Member]:
        return [member for each in self.deployments.values() if each.service in services for member in each.ready]

    async def wait_for_ready(self, *services: str) -> list[Member]:
        return self.list_ready(*services) or await self.harness.until(lambda: self.list_ready(*services))


@dataclass(eq=False)
class Member:
    """A running pod of a Deployment: `pod` is its sidecar and HTTP app, and `replica` is its record in the history."""

    deployment: Deployment
    replica: Replica
    pod: Pod
    grpc_app: GrpcApp
    ip: str
    startup: asyncio.Task[None] = field(init=False)

    async def start_app(self) -> None:
        await self.pod.app.start(self.ip)
        await self.grpc_app.server.listen(self.ip, self.grpc_app.port, self.grpc_app.handler)

    def stop_app(self) -> None:
        self.pod.app.stop()
        self.grpc_app.server.stop_listening()
        self.pod.harness.network.reset(self.grpc_app.port)

    async def shut_down_app(self) -> None:
        """Run both preStop hooks, and let the app finish its open requests. A native sidecar gets SIGTERM after that."""
        history = self.deployment.cluster.history
        with suppress(ConnectionError):  # the sidecar may still be starting
            await self.pod.api("POST /v1/self/drain")
            await self.pod.admin(f"GET /drained?timeout={DRAIN_SECONDS}s")
        history.log(f"* {self.replica.name} stops accepting connections")
        self.replica.app_stopping_at = history.now
        self.grpc_app.server.stop_listening()
        self.grpc_app.server.drain_connections()
        while history.now < self.replica.stopping_at + GRACE_PERIOD_SECONDS:
            self.pod.app.stop_accepting()
            is_idle = all(attempt.replica is not self.replica for attempt in history.list_open(history.now))
            await asyncio.sleep(0.1)
            if is_idle:
                break
        self.stop_app()


@dataclass(eq=False, kw_only=True)
class Deployment:
    """Keeps `desired` pods of `version` running. A rollout has `maxSurge: 1` and `maxUnavailable: 0`."""

    cluster: Cluster
    name: str
    service: str
    install_app: Callable[[Member], None]
    settings: dict[str, str] = field(default_factory=dict)
    version: str = "1.0.0"
    desired: int = 1
    members: list[Member] = field(default_factory=list, init=False)
    """The pods that are not terminating."""
    on_change: Callable[[], None] = lambda: None

    def apply(self) -> None:
        self.cluster.deployments[self.name] = self
        self._reconcile()

    @property
    def ready(self) -> list[Member]:
        return [member for member in self.members if member.replica.ready_at < NEVER]

    def scale(self, desired: int) -> None:
        if desired != self.desired:
            self.cluster.history.log(f"* {self.name} scales from {self.desired} to {desired}")
            self.desired = desired
            self._reconcile()

    async def roll_out(self, version: str) -> None:
        self.version = version
        self._reconcile()
        await self.wait_until_available()

    async def wait_until_available(self) -> None:
        await self.cluster.harness.until(lambda: len(self.ready) == len(self.members))

    def delete(self, member: Member) -> None:
        if member in self.members:
            self._terminate(member)
            self._reconcile()

    async def kill(self, member: Member, rescheduling_seconds: float) -> None:
        member.replica.was_killed = True
        self._remove(member)
        self._stop_app(member)
        await member.pod.kill()
        await asyncio.sleep(rescheduling_seconds)
        self._reconcile()

    def _reconcile(self) -> None:
        def get_value(member: Member) -> tuple[bool, bool]:
            return member.replica.version == self.version, member in self.ready

        while len(self.members) > self.desired:
            surplus = min(reversed(self.members), key=get_value)
            if surplus in self.ready and len(self.ready) <= self.desired:
                break
            self._terminate(surplus)
        has_old_pods = any(member.replica.version != self.version for member in self.members)
        while len(self.members) < self.desired + has_old_pods:
            self._create()

    def _create(self) -> None:
        harness = self.cluster.harness
        history = self.cluster.history
        grpc_app = GrpcApp(harness.network.new_port())
        has_own_ip = self.service == "work" and self.cluster.scenario.has("ingress")
        ip = f"10.244.0.{len(history.replicas) + 1}" if has_own_ip else "127.0.0.1"
        app_port = WORK_PORT if has_own_ip else harness.network.new_port()
        settings = {
            "MESHQ_NAMESPACE": self.cluster.namespace,
            "MESHQ_WORKLOAD": self.name,
            "MESHQ_LABELS": f"app={self.service}",
            "MESHQ_APP_PORT": str(app_port),
            "MESHQ_APP_GRPC_PORT": str(grpc_app.port),
            "MESHQ_POD_PORTS": f"http={app_port}",
            "MESHQ_CAPTURE": "disabled",
        }
        if has_own_ip:
            settings |= {"MESHQ_POD_IPS": ip, "MESHQ_CAPTURE": ""}
        pod = harness.create(self.service, self.version, **settings | self.settings)
        pod.app.port = app_port
        member = Member(self, Replica(pod.instance, self.service, self.version, history.now), pod, grpc_app, ip)
        self.install_app(member)
        member.startup = self.cluster.spawn(self._start(member))
        self.members.append(member)
        history.replicas.append(member.replica)
        self.on_change()

    async def _start(self, member: Member) -> None:
        history = self.cluster.history
        await asyncio.sleep(SCHEDULING_SECONDS * (0.5 + self.cluster.scenario.get_random(member.replica.name).random()))
        await member.pod.start()
        await asyncio.sleep(APP_STARTUP_SECONDS)
        await member.start_app()
        while not await member.pod.is_ready():
            await asyncio.sleep(1)
        member.replica.ready_at = history.now
        history.log(f"* {member.replica.name} is ready, with version {member.replica.version}")
        self.on_change()
        self._reconcile()

    def _remove(self, member: Member) -> None:
        self.members.remove(member)
        member.startup.cancel()
        member.replica.stopping_at = self.cluster.history.now
        self.on_change()

    def _terminate(self, member: Member) -> None:
        async def shut_down() -> None:
            if self.cluster.scenario.has("ingress"):
                await member.shut_down_app()
            if member.pod.running:
                await member.pod.terminate()
            while member.pod.app.in_flight:  # the sidecar does not wait for calls that have passed through
                await asyncio.sleep(0.1)
            self._stop_app(member)

        self.cluster.history.log(f"* {member.replica.name} gets SIGTERM")
        self._remove(member)
        self.cluster.spawn(shut_down())

    def _stop_app(self, member: Member) -> None:
        member.stop_app()
        member.replica.gone_at = self.cluster.history.now
        self.cluster.history.log(f"* {member.replica.name} is gone")
        self.on_change()


async def run_autoscaler(cluster: Cluster) -> None:
    """Run the real `meshq signals`, and act on it as KEDA does with the ScaledObject of `meshq scale manifest`."""
    deployment = cluster.deployments["work"]
    sampler = cluster.harness.sampler()
    scaler = KedaScaler(sampler)
    trigger = {"service": "work"}

    async def poll() -> None:
        was_inactive = False
        while True:
            await asyncio.sleep(KEDA_POLL_SECONDS)
            with suppress(ProblemError):
                desired = scaler.get_desired_replicas(trigger, cluster.namespace)
                # The last replica stays until the second inactive result (`cooldownPeriod`).
                deployment.scale(desired if desired or was_inactive else min(1, deployment.desired))
                was_inactive = not desired

    async def follow_activity() -> None:
        async for is_active in scaler.watch_activity(trigger, cluster.namespace):
            if is_active and not deployment.desired:
                deployment.scale(1)

    await asyncio.gather(sampler.run(), poll(), follow_activity())


async def run_services(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    """Stand in for kube-proxy, the capture rules of `web` and `work`, and the controller that writes their table."""
    orders = cluster.deployments.get("orders")
    rng = cluster.scenario.get_random("kube-proxy")
    registry = cluster.harness.connect_registry()
    name = f"{TABLE_PREFIX}a_{cluster.namespace}"
    has_changed = asyncio.Event()
    if orders:
        orders.on_change = has_changed.set
    callers = [WEB]
    if cluster.scenario.has("ingress"):
        callers.append(CaptureCaller(service=f"work_{cluster.namespace}", direct_ports=(WORK_PORT,)))

    def resolve(endpoint: Endpoint) -> Endpoint:
        if endpoint[0] == CLUSTER_IP and orders and orders.ready:
            return "127.0.0.1", rng.choice(orders.ready).pod.app.port
        return endpoint

    async def open_capture(capture: Capture, open_port: Any = Capture.open) -> None:
        if not capture._settings.pod_ips:  # all pods share the loopback address, whose capture port `web` needs
            await open_port(capture)

    patch.setattr(Capture, "open", open_capture)
    CaptureRules(patch, resolve).has_rules = True
    while True:
        has_changed.clear()
        table = CaptureTable(ports=(_describe_orders(cluster),) if orders else (), callers=tuple(callers))
        try:
            if (await registry.snapshot()).capture_tables.get(name) != table:
                await registry.put_capture_table(name, table)
            await wait_for_event(has_changed, timeout=RESYNC_SECONDS)
        except RegistryUnavailableError:
            await asyncio.sleep(1)


def _describe_orders(cluster: Cluster) -> ServicePort:
    pods = [each for each in cluster.history.replicas if each.service == "orders" and each.gone_at == NEVER]
    ready = frozenset(member.replica.name for member in cluster.list_ready("orders"))
    return replace(
        ORDERS,
        ready=ready,
        unready=frozenset(pod.name for pod in pods) - ready,
        terminating=frozenset(pod.name for pod in pods if pod.stopping_at < NEVER) - ready,
        is_pod_coming=not ready,
        is_strict=cluster.scenario.has("strict"),
    )

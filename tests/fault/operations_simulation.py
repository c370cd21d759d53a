"""Simulates the operation of a mesh on the harness: real sidecars and the real autoscaler, in virtual time.

Kubernetes and KEDA are modelled as far as they matter here. A Deployment is rolled out with the default surge, pods
take time to start, and KEDA does what the ScaledObject from `meshq scale manifest` specifies.
"""

import asyncio
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from meshq.core.errors import ProblemError
from meshq.core.protocol.topology import parse_queue_name
from meshq.scaling.keda import KedaScaler
from tests.support.harness import AppRequest, Harness, Pod, Response
from tests.support.operations import Event, Week

CONCURRENCY = 2
SERVICE_SECONDS = 10.0
"""An application's time for one request, without the calls that it makes."""
SCHEDULING_SECONDS, APP_STARTUP_SECONDS = 3.0, 5.0
NODES = 3
RESCHEDULING_SECONDS = 60.0
"""The time until the pods of a lost node are started elsewhere."""
DEPENDENCIES = {"orders": "billing", "reports": "orders"}
"""Service to the service that its application calls for each request."""
CALL_HEADERS = {"Meshq-Timeout": "120s"}

MAX_DISCOVERY_SECONDS = 15.0
"""The time within which a ready instance must take a waiting call."""
MAX_STALL_SECONDS = 120.0
"""The same for durable messages, which may first have to be moved out of the queue of an ended major version."""
REPLICA_TOLERANCE = 2
BURST_DEVIATIONS = 2
"""Poisson standard deviations by which the replicas may exceed the load, because the autoscaler prepares for bursts."""
MIN_LOAD_SAMPLES, MAX_LOAD_SAMPLES = 24, 200
"""Samples, 5 s apart, whose lowest load the replicas must carry, and whose highest load they may be kept for."""


@dataclass(eq=False)
class Replica:
    pod: Pod
    version: str
    node: int
    startup: "asyncio.Task[None]" = field(init=False)
    ready: bool = False
    """The result of the readiness probe. Applications never fail here, so probing stops at the first success."""


class Deployment:
    """The Deployment of one service, and its ScaledObject, which names no version."""

    def __init__(self, simulation: "Simulation", service: str) -> None:
        self.service = service
        self.versions = ["1.0.0"]
        """The rollout history; the last entry is the desired version."""
        self.desired = 1
        self.replicas: list[Replica] = []
        self._simulation = simulation
        self._harness = simulation.harness
        self._reschedule_times: list[float] = []
        self._was_inactive = False

    def deploy(self, change: str) -> None:
        major, minor, _ = (int(part) for part in self.versions[-1].split("."))
        if change == "rolled back" and len(self.versions) > 1:
            self.versions.pop()
        else:
            self.versions.append(f"{major + 1}.0.0" if change == "next major" else f"{major}.{minor + 1}.0")

    async def reconcile(self) -> None:
        """One pass of the Deployment controller, with `maxSurge` and `maxUnavailable` of 25%."""
        for replica in self.replicas:
            if not replica.ready and replica.startup.done():
                replica.ready = (await replica.pod.status())["state"] == "ready"
        self._reschedule_times = [at for at in self._reschedule_times if at > self._harness.now]
        schedulable = self.desired - len(self._reschedule_times)
        new = [replica for replica in self.replicas if replica.version == self.versions[-1]]
        old = [replica for replica in self.replicas if replica not in new]
        surge = math.ceil(self.desired / 4) if old else 0
        for _ in range(min(schedulable - len(new), schedulable + surge - len(self.replicas))):
            self._create_replica()
        for replica in sorted(old, key=lambda replica: replica.ready):
            if not replica.ready or sum(each.ready for each in self.replicas) > self.desired - self.desired // 4:
                self._remove(replica).terminate()
        if not old:
            for replica in sorted(new, key=lambda replica: replica.ready)[: max(0, len(new) - self.desired)]:
                self._remove(replica).terminate()

    def lose_node(self, node: int) -> None:
        for replica in [replica for replica in self.replicas if replica.node == node]:
            self._reschedule_times.append(self._harness.now + RESCHEDULING_SECONDS)
            self._harness.spawn(self._remove(replica).kill())

    def poll_scaler(self, scaler: KedaScaler) -> None:
        """KEDA's poll. It scales to zero only after two consecutive inactive results (`cooldownPeriod`)."""
        try:
            desired = scaler.get_desired_replicas({"service": self.service})
        except ProblemError:
            return
        self._scale(desired or (0 if self._was_inactive else min(1, self.desired)))
        self._was_inactive = not desired

    async def follow_activity(self, scaler: KedaScaler) -> None:
        """KEDA's `external-push` stream, which scales from zero."""
        async for active in scaler.watch_activity({"service": self.service}):
            if active and not self.desired:
                self._scale(1)

    def _scale(self, desired: int) -> None:
        if desired != self.desired:
            self._simulation.log(f"{self.service}: {self.desired} -> {desired} replicas")
            self.desired = desired

    def _create_replica(self) -> None:
        settings = {"MESHQ_APP_CONCURRENCY": str(CONCURRENCY), "MESHQ_WORKLOAD": self.service}
        if self.service == "orders":
            settings["MESHQ_WAIT_FOR"] = "billing"
        pod = self._harness.create(self.service, self.versions[-1], **settings)  # type: ignore[arg-type]
        pod.app.handler = lambda request: self._harness.spawn(self._handle(pod, request))
        nodes = [replica.node for replica in self.replicas]
        replica = Replica(pod, self.versions[-1], min(range(NODES), key=nodes.count))
        replica.startup = self._harness.spawn(self._start(pod))
        self.replicas.append(replica)
        self._simulation.pod_count += 1

    def _remove(self, replica: Replica) -> Pod:
        self.replicas.remove(replica)
        replica.startup.cancel()
        return replica.pod

    async def _start(self, pod: Pod) -> None:
        await asyncio.sleep(SCHEDULING_SECONDS)
        await pod.start()
        await asyncio.sleep(APP_STARTUP_SECONDS)
        await pod.app.start()

    async def _handle(self, pod: Pod, request: AppRequest) -> None:
        dependency = DEPENDENCIES.get(self.service)
        status = await self._simulation.call(pod, dependency) if dependency else 200
        await asyncio.sleep(SERVICE_SECONDS)
        request.respond(status)


class Invariants:
    """Checks the mesh's guarantees, and reports violations to the simulation."""

    def __init__(self, simulation: "Simulation") -> None:
        self._simulation = simulation
        self._harness = simulation.harness
        self._ready_since: dict[str, float] = {}
        """Service to the time since which it has had a ready instance."""
        self._free_since: dict[str, float] = {}
        """The same for a ready instance with free capacity."""
        self._loads = {service: deque([0], MAX_LOAD_SAMPLES) for service in simulation.deployments}
        self._misscaled = set[str]()
        self._progress: dict[str, tuple[float | None, float]] = {}
        """Queue to its count of settled messages, and the time of its last progress."""

    def observe_availability(self, deployment: Deployment) -> None:
        """A service that calls another one is available only while that one is."""
        service = deployment.service
        ready = [replica.pod for replica in deployment.replicas if replica.ready]
        has_dependency = service not in DEPENDENCIES or DEPENDENCIES[service] in self._ready_since
        is_free = any(len(pod.app.in_flight) < CONCURRENCY for pod in ready)
        for since, holds in ((self._ready_since, bool(ready)), (self._free_since, is_free)):
            if has_dependency and holds:
                since.setdefault(service, self._harness.now)
            else:
                since.pop(service, None)

    def check_response(self, service: str, sent_at: float, response: Response) -> None:
        """No call fails while an instance is ready, and none times out while an instance has free capacity."""
        since = (self._free_since if response.error == "deadline" else self._ready_since).get(service, math.inf)
        now = self._harness.now
        if response.error and (since <= sent_at or now - since > MAX_DISCOVERY_SECONDS):
            self._simulation.report_violation(
                f"{service} has been available for {now - since:.0f} s, but a call failed: {response.body!r}"
            )

    def check_queues(self, *, during_outage: bool) -> None:
        """No queue stalls, and the replica counts stay close to what the load explains."""
        hub, now = self._harness.hub, self._harness.now
        loads = dict.fromkeys(self._loads, 0)
        for queue in hub.stats(hub.queue_names):
            name = parse_queue_name(queue.queue)
            if name is None or name.topic is None or name.kind not in ("call", "work"):
                continue
            service = name.topic.partition(".")[0]
            loads[service] = loads.get(service, 0) + (queue.ready or 0) + (queue.in_flight or 0)
            done, since = self._progress.get(queue.queue, (None, now))
            if not queue.ready or queue.dequeued_total != done or during_outage:
                self._progress[queue.queue] = queue.dequeued_total, now
            elif now - since > MAX_STALL_SECONDS:
                self._simulation.report_violation(f"{queue.ready} messages are stalled in {queue.queue}")
                self._progress[queue.queue] = done, now
        for service, deployment in self._simulation.deployments.items():
            # A call leaves its queue when an instance claims it, and most calls never enter one.
            running = [request for replica in deployment.replicas for request in replica.pod.app.in_flight]
            calls = sum("Meshq-Durable" not in request.headers for request in running)
            self._check_replicas(deployment, loads[service] + calls)

    def _check_replicas(self, deployment: Deployment, load: int) -> None:
        service, history = deployment.service, self._loads[deployment.service]
        history.append(load)
        lowest, peak = min(list(history)[-MIN_LOAD_SAMPLES:]) / CONCURRENCY, max(history)
        highest = math.ceil((peak + BURST_DEVIATIONS * math.sqrt(peak)) / CONCURRENCY)
        if lowest - REPLICA_TOLERANCE <= deployment.desired <= highest + REPLICA_TOLERANCE:
            self._misscaled.discard(service)
        elif service not in self._misscaled:
            self._misscaled.add(service)
            self._simulation.report_violation(
                f"{service} has {deployment.desired} replicas, but its load explains {lowest:g} to {highest}"
            )


class Simulation:
    def __init__(self, harness: Harness, services: Sequence[str]) -> None:
        self.harness = harness
        self.timeline: list[str] = []
        self.violations: list[int] = []
        """Positions in `timeline`."""
        self.call_count = self.pod_count = 0
        self.deployments = {service: Deployment(self, service) for service in services}
        self._invariants = Invariants(self)
        self._began = harness.now
        self._outage_ends = 0.0
        self._autoscaler_tasks: list[asyncio.Task[None]] = []

    def log(self, message: str) -> None:
        self.timeline.append(f"{self.harness.now - self._began:8.0f} s: {message}")

    def report_violation(self, message: str) -> None:
        self.violations.append(len(self.timeline))
        self.log(f"VIOLATION: {message}")

    async def run(self, week: Week) -> None:
        gateway = await self.harness.start_client("gateway")
        self._restart_autoscaler()
        events, chance = deque(week.events), Random(str(week)).random
        for second in range(int(len(week.peaks) * week.day_seconds)):
            while events and events[0].at <= second:
                self._apply(events.popleft())
            if chance() < week.load(second) * CONCURRENCY / (2 * SERVICE_SECONDS):
                self.harness.spawn(self.call(gateway, "orders"))
            if chance() < 1 / 600:
                self.harness.spawn(self.call(gateway, "reports", Prefer="respond-async"))
            for deployment in self.deployments.values():
                await deployment.reconcile()
                self._invariants.observe_availability(deployment)
                if second % 15 == 0:
                    deployment.poll_scaler(self._scaler)
            if second % 5 == 0:
                self._invariants.check_queues(during_outage=self.harness.now < self._outage_ends)
            await asyncio.sleep(1)

    async def call(self, caller: Pod, service: str, **headers: str) -> int:
        """Call a service, check the response, and return its status."""
        sent_at = self.harness.now
        try:
            response = await caller.call(service, headers=CALL_HEADERS | headers)
        except ConnectionError:  # the caller's own sidecar has exited
            return 502
        # A sidecar that started during a registry outage knows no services yet.
        if caller.running and caller.revision >= 0:
            self.call_count += 1
            self._invariants.check_response(service, sent_at, response)
        return response.status

    def _apply(self, event: Event) -> None:
        deployment = self.deployments[event.service]
        match event.kind:
            case "node lost":
                for each in self.deployments.values():
                    each.lose_node(int(event.at) % NODES)
            case "registry away" | "statistics away":
                outage = self.harness.faults.outage("registry" if event.kind == "registry away" else "statistics")
                asyncio.get_running_loop().call_later(event.duration, outage.end)
                self._outage_ends = max(self._outage_ends, self.harness.now + event.duration)
            case "registry empty":
                self.harness.faults.lose_registry_data()
            case "signals restarted":
                self._restart_autoscaler()
            case change:
                deployment.deploy(change)
        self.log(f"{event.kind}: {event.duration:.0f} s; {event.service} {deployment.versions[-1]}")

    def _restart_autoscaler(self) -> None:
        for task in self._autoscaler_tasks:
            task.cancel()
        sampler = self.harness.sampler()

        async def run_sampler() -> None:
            await asyncio.sleep(0.5)  # between the simulation's steps, so that no evaluation is cancelled as it starts
            await sampler.run()

        self._scaler = KedaScaler(sampler)
        streams = (deployment.follow_activity(self._scaler) for deployment in self.deployments.values())
        self._autoscaler_tasks = [self.harness.spawn(work) for work in (run_sampler(), *streams)]

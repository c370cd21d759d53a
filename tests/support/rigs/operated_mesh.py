"""A mesh in virtual time that is operated: real sidecars and the real `meshq signals`, on the embedded broker and registry. Kubernetes, KEDA
and the apps are played, as far as they matter here: a Deployment is rolled out with its usual surge, pods take time to start, and KEDA
does what the ScaledObject of `meshq scale manifest` says."""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any
from unittest.mock import patch

from meshq.adapters.clock import ManualClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.call import Call, Durable
from meshq.core.errors import Refused
from meshq.core.http import HttpResponse, header
from meshq.core.instances import State
from meshq.core.selectors import parse_address
from meshq.core.topology import read_name
from meshq.ports import Exchange, QueueStats, RegistryAway
from meshq.scaling.keda import KedaScaler
from meshq.scaling.sampler import Sampler
from meshq.settings import load
from meshq.tasks import Tasks
from meshq.testing.memory import End, MemoryServer, NoNames
from meshq_sidecar.api.listening import Listening
from meshq_sidecar.app import Sidecar
from tests.support.operations import Event, Week
from tests.support.registries import EmbeddedRegistryHub
from tests.support.virtual_time import pass_time, run

SLOTS, TAKES = 2, 10.0
"""Requests at once, and seconds that an app takes for one beside what it asks others."""
SCHEDULED, STARTS = 3.0, 5.0
"""Seconds until a pod's sidecar begins, and from then until its app listens."""
NODES = 3
REPLACED = 60.0
"""Seconds after which the pods of a lost node are started elsewhere."""
KNOWN_WITHIN = 15.0
"""Seconds after which an instance that is ready should have taken a call that waits."""
MOVED_WITHIN = 120.0
"""The same of durable messages, which may have to be moved out of the queue of a major that has ended."""
EXPLAINED = 2
"""Replicas that there may be more or fewer than the load explains."""
DEVIATIONS = 2
"""Of a Poisson process, by which a moment's load may be above the mean: a burst is prepared for, and a week has thousands of looks."""
RECENT, REMEMBERED = 24, 200
"""Looks, one every 5 s, whose least load must be carried, and whose most load may still be prepared for."""
ASKS = {"orders": "billing", "reports": "orders"}
"""Service -> whom its app asks for each of its requests."""
TIMEOUT = 120.0
"""Seconds that each call waits."""


class Line:
    """The registry, as one process reaches it."""

    def __init__(self, world: "World") -> None:
        self.cut = False
        self._world = world
        self._registry = world.registry.connect()

    def __getattr__(self, name: str) -> Any:
        asked = getattr(self._registry, name)

        async def ask(*given: Any) -> Any:
            self._check(name)
            answer = await asked(*given)
            self._check(name)
            return answer

        return ask

    def _check(self, name: str) -> None:
        if name not in ("open", "close") and (self.cut or "registry" in self._world.away):
            raise RegistryAway("the registry is away")


class Pod:
    """`version` "": it only calls out."""

    def __init__(self, world: "World", service: str, version: str = "", node: int = 0) -> None:
        self.version = version
        self.gone = False
        self._world = world
        self._service = service
        world.made += 1
        self.node, self._port = node, world.made
        self._app = MemoryServer(2**20)
        self._line = Line(world)
        self._broker = world.hub.connect(service)
        own = {"MESHQ_APP_PORT": str(self._port), "MESHQ_APP_CONCURRENCY": str(SLOTS), "MESHQ_WORKLOAD": service}
        needs = {"MESHQ_WAIT_FOR": "billing"} if service == "orders" else {}
        common = {
            "MESHQ_SERVICE": service,
            "MESHQ_SERVICE_VERSION": version or "1.0.0",
            "MESHQ_INSTANCE": f"{service}-{world.made}",
            "MESHQ_BROKER_URL": "embedded:",
            "MESHQ_REGISTRY_URL": "embedded:",
        }
        self.sidecar = Sidecar(
            load(common | (own | needs if version else {})),
            self._broker,
            self._line,  # type: ignore[arg-type]
            world.store,
            world.clock,
            listening=Listening(MemoryServer(2**20), MemoryServer(1), NoNames()),
        )

    @property
    def ready(self) -> bool:
        return not self.gone and self.sidecar.registration.instance.state is State.READY

    def start(self) -> None:
        self._starting = asyncio.get_running_loop().create_task(self._start())

    async def _start(self) -> None:
        await pass_time(SCHEDULED)
        await self.sidecar.start()
        await pass_time(STARTS)
        self._world.apps[self._port] = self._app
        await self._app.listen("", self._port, self._handle)

    async def end(self) -> None:
        """SIGTERM."""
        self._starting.cancel()
        await self.sidecar.drain()
        self.gone = True
        await self.sidecar.stop()
        self._world.apps.pop(self._port, None)

    async def lose(self) -> None:
        """Its machine is gone: nobody hears of it any more."""
        self._starting.cancel()
        self.gone = self._line.cut = True
        self._broker.drop("its machine is gone")
        self._world.apps.pop(self._port, None)
        await self.sidecar.stop()

    def ask(self, service: str, done: Callable[[HttpResponse], None], durable: Durable | None = None) -> None:
        """As its app does."""
        address, headers = parse_address(service), [(b"Host", b"mesh")]
        call = Call(address, "GET", b"/", headers, None, int(TIMEOUT * 1000), None, True, durable=durable)
        asked_at = self._world.now

        def answered(response: HttpResponse) -> None:
            # One that began while the registry was away knows of nobody yet.
            if not self.gone and self.sidecar.pictures.pictured:
                self._world.judge_answer(service, asked_at, response)
            done(response)

        self.sidecar.caller.call(call, answered)

    def _handle(self, exchange: Exchange) -> None:
        def answer(response: HttpResponse) -> None:
            asyncio.get_running_loop().call_later(TAKES, exchange.respond, HttpResponse(response.status, [], b""))

        if (asked := ASKS.get(self._service)) is None:
            answer(HttpResponse(200, [], b""))
        else:
            self.ask(asked, answer)


class Deployment:
    """Of one service, with its ScaledObject, which names no version."""

    def __init__(self, world: "World", service: str) -> None:
        self.service = service
        self.versions = ["1.0.0"]
        """That were deployed; the last one is."""
        self.replicas = 1
        self.pods: list[Pod] = []
        self.missing: list[float] = []
        """Until when those of lost nodes are not replaced."""
        self._world = world
        self._idle = False

    def deploy(self, how: str) -> None:
        major, minor, _ = (int(part) for part in self.versions[-1].split("."))
        if how == "rolled back" and len(self.versions) > 1:
            self.versions.pop()
        else:
            self.versions.append(f"{major + 1}.0.0" if how == "next major" else f"{major}.{minor + 1}.0")

    def reconcile(self) -> None:
        """What Kubernetes does, with a surge of a quarter and a quarter that may be missing."""
        version = self.versions[-1]
        self.missing = [at for at in self.missing if at > self._world.now]
        new = [pod for pod in self.pods if pod.version == version]
        old = sorted((pod for pod in self.pods if pod.version != version), key=lambda pod: pod.ready)
        most = self.replicas + (math.ceil(self.replicas / 4) if old else 0) - len(self.missing)
        for _ in range(min(self.replicas - len(self.missing) - len(new), most - len(self.pods))):
            there = [pod.node for pod in self.pods]
            pod = Pod(self._world, self.service, version, min(range(NODES), key=there.count))
            pod.start()
            self.pods.append(pod)
        least = self.replicas - self.replicas // 4
        for pod in old:
            if not pod.ready or sum(each.ready for each in self.pods) > least:
                self._end(pod)
        if not old:
            for pod in sorted(new, key=lambda pod: pod.ready)[: max(0, len(new) - self.replicas)]:
                self._end(pod)

    def _end(self, pod: Pod) -> None:
        self.pods.remove(pod)
        self._world.tasks.start(pod.end(), f"end a pod of {self.service}")

    def lose(self, node: int) -> None:
        for pod in [pod for pod in self.pods if pod.node == node]:
            self.pods.remove(pod)
            self.missing.append(self._world.now + REPLACED)
            self._world.tasks.start(pod.lose(), f"lose a pod of {self.service}")

    def scale(self, replicas: int) -> None:
        if replicas != self.replicas:
            self._world.say(f"{self.service}: {self.replicas} -> {replicas} replicas")
            self.replicas = replicas

    def look(self, scaler: KedaScaler) -> None:
        """What KEDA does every 15 s: its HPA from one replica on, itself to zero, once it was told so twice (cooldownPeriod)."""
        try:
            wanted = scaler.desired({"service": self.service})
        except Refused:
            return
        self.scale(wanted or (0 if self._idle else min(1, self.replicas)))
        self._idle = not wanted

    async def follow(self, scaler: KedaScaler) -> None:
        """What it is told from zero."""
        async for active in scaler.activity({"service": self.service}):
            if active and not self.replicas:
                self.scale(1)


class World:
    def __init__(self, clock: ManualClock, services: Sequence[str]) -> None:
        self.clock = clock
        self.hub = EmbeddedHub(None, clock)
        self.registry = EmbeddedRegistryHub(clock, chance=Random(0))
        self.store = EmbeddedStore(clock)
        self.apps: dict[int, MemoryServer] = {}
        """By port."""
        self.away: set[str] = set()
        """Of `registry` and `statistics`."""
        self.made = 0
        self.tasks = Tasks()
        self.deployments = {service: Deployment(self, service) for service in services}
        self.asked = 0
        self.story: list[str] = []
        """What befell it, and which promises were broken."""
        self.broken = 0
        self._signals = Tasks()
        self._began = clock.monotonic()
        self._serving: dict[str, float] = {}
        """Service -> since when it has had an instance that is ready."""
        self._with_room: dict[str, float] = {}
        """The same of one that works on less than it may."""
        self._there = {service: deque[float]([0.0], REMEMBERED) for service in services}
        """Messages that there were, at each look."""
        self._far = set[str]()
        """Services whose replicas are far from what the load explains."""
        self._stuck: dict[str, tuple[float, float]] = {}
        """Queue with messages -> what had left it when something left it last, and when that was."""

    @property
    def now(self) -> float:
        """Seconds since the beginning."""
        return self.clock.monotonic() - self._began

    def say(self, what: str) -> None:
        self.story.append(f"{self.now:8.0f} s: {what}")

    def break_promise(self, what: str) -> None:
        self.broken += 1
        self.say(f"BROKEN: {what}")

    async def live(self, week: Week) -> None:
        loop: Any = asyncio.get_running_loop()
        loop.create_connection = self._connect
        gateway = Pod(self, "gateway")
        await gateway.sidecar.start()
        self.restart_signals()
        events, seconds = list(week.events), len(week.peaks) * week.day
        chance = Random(str(week)).random
        second = 0
        while second < seconds:
            while events and events[0].at <= second:
                self.befall(events.pop(0))
            if chance() < week.load(second) * SLOTS / (2 * TAKES):
                gateway.ask("orders", lambda _: None)
            if chance() < 1 / 600:
                gateway.ask("reports", lambda _: None, Durable())
            for deployment in self.deployments.values():
                deployment.reconcile()
                self._look_who_serves(deployment)
                if second % 15 == 0:
                    deployment.look(self.scaler)
            if second % 5 == 0:
                self._judge()
            second += 1
            await pass_time(1)

    async def _connect(self, factory: Callable[[], Any], host: str, port: int, ssl: object = None) -> tuple[End, Any]:
        """Of a sidecar to its app."""
        if port not in self.apps:
            raise ConnectionRefusedError("the app does not listen")
        protocol = factory()
        return self.apps[port].connect(protocol), protocol

    # --- what befalls it ------------------------------------------------------------------------------------------------------

    def befall(self, event: Event) -> None:
        deployment = self.deployments[event.service]
        match event.what:
            case "node lost":
                for each in self.deployments.values():
                    each.lose(int(event.at) % NODES)
            case "registry away" | "statistics away":
                self.away.add(event.what.removesuffix(" away"))
                asyncio.get_running_loop().call_later(event.lasts, self.away.discard, event.what.removesuffix(" away"))
            case "registry empty":
                self.registry.clear()
            case "signals restarted":
                self.restart_signals()
            case how:
                deployment.deploy(how)
        self.say(f"{event.what}: {event.lasts:.0f} s; {event.service} {deployment.versions[-1]}")

    def restart_signals(self) -> None:
        self.tasks.start(self._signals.close(), "end meshq signals")
        self._signals = Tasks()
        sampler = Sampler(self._queues, Line(self), self.clock)  # type: ignore[arg-type]
        self.scaler = KedaScaler(sampler)
        self._signals.start(sampler.run(), "meshq signals")
        for deployment in self.deployments.values():
            self._signals.start(deployment.follow(self.scaler), "KEDA")

    async def _queues(self) -> list[QueueStats]:
        if "statistics" in self.away:
            raise OSError("the broker's statistics are away")
        return self.hub.stats(self.hub.queue_names)

    # --- the promises ---------------------------------------------------------------------------------------------------------

    def judge_answer(self, service: str, asked_at: float, response: HttpResponse) -> None:
        """No call fails while an instance that may serve it is ready, and none waits in vain while one has room."""
        self.asked += 1
        code = header(response.headers, b"meshq-error")
        since = (self._with_room if code == b"deadline" else self._serving).get(service, math.inf)
        if code and (since <= asked_at or self.now - since > KNOWN_WITHIN):
            self.break_promise(
                f"{service} was ready from {since:.0f} s on, and a call of {asked_at:.0f} s failed: {response}"
            )

    def _look_who_serves(self, deployment: Deployment) -> None:
        """One whose app asks another service serves while that one does."""
        service = deployment.service
        ready = [pod for pod in deployment.pods if pod.ready]
        able = ASKS.get(service, service) in (service, *self._serving)
        room = any(pod.sidecar.in_flight < SLOTS for pod in ready)
        for since, now_so in ((self._serving, bool(ready)), (self._with_room, room)):
            if able and now_so:
                since.setdefault(service, self.now)
            else:
                since.pop(service, None)

    def _judge(self) -> None:
        """Nothing waits for a service that nobody wakes; replicas stay near to what the load explains."""
        there = dict.fromkeys(self.deployments, 0)
        for queue in self.hub.stats(self.hub.queue_names):
            name = read_name(queue.queue)
            if name is None or name.topic is None or name.kind not in ("call", "work"):
                continue
            service = name.topic.partition(".")[0]
            there[service] = there.get(service, 0) + (queue.ready or 0) + (queue.in_flight or 0)
            left, since = self._stuck.get(queue.queue, (-1.0, 0.0))
            if not queue.ready or queue.done != left or self.away:
                self._stuck[queue.queue] = queue.done or 0.0, self.now
            elif self.now - since > MOVED_WITHIN:
                self.break_promise(f"{queue.ready} messages wait in {queue.queue}, and nobody comes")
                self._stuck[queue.queue] = left, self.now
        for service, deployment in self.deployments.items():
            loads = self._there[service]
            loads.append(there[service])
            least, most = min(list(loads)[-RECENT:]) / SLOTS, max(loads)
            most = math.ceil((most + DEVIATIONS * math.sqrt(most)) / SLOTS)
            near = least - EXPLAINED <= deployment.replicas <= most + EXPLAINED
            if not near and service not in self._far:
                self.break_promise(
                    f"{service} has {deployment.replicas} replicas, the load explains {least:g} to {most}"
                )
            (self._far.discard if near else self._far.add)(service)


def lived(week: Week, services: Sequence[str]) -> World:
    """The same for the same week."""
    clock = ManualClock()
    random.seed(str(week))
    world = World(clock, services)

    async def story() -> None:
        await world.live(week)

    with (
        patch("os.urandom", random.randbytes),
        patch("meshq.adapters.http.client.accepted", return_value=True),  # the kernel knows of no connection in here
    ):
        run(clock, story())
    return world

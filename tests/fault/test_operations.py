"""Some operations, drawn from a seed, with real processes: `meshq signals` scales Deployments, whose pods are sidecars, while majors replace
each other, pods are lost, and Redis and the broker's statistics are away. Every call is answered. `make operations SECONDS=600 SEED=7` is the
long run, after a week in virtual time (tests/fault/test_operations_simulated.py)."""

import os
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.fault.management_proxy import fronted
from tests.support.fakes.http_node import Told
from tests.support.fakes.kube_api import KubeApi, serving
from tests.support.operations import EVENTS_A_DAY, SEED, drawn
from tests.support.policies import parse_policy
from tests.support.processes.pods import Pod, ProcessMesh, Sidecar, mesh
from tests.support.processes.signals import in_a_thread
from tests.support.registries import put_policies
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisServer

SECONDS = float(os.environ.get("OPERATIONS_SECONDS") or 40)
"""Of real time, with real processes."""
SCALE = {"min": 0, "max": 5, "wait": "1s", "lead": "1s", "idle": "3s", "stabilization": "3s"}
MOST = 3
"""Replicas that there may be where the load keeps less than one busy."""
TOLD = 60
"""Lines of what happened before."""


class Shop:
    """Deployments of `orders`, one for each major, and of `billing`, for which it waits: a Kubernetes API that is played, and its pods as
    processes."""

    deployments = {"orders-v1": "orders.v1", "orders-v2": "orders.v2", "billing": "billing.v1"}  # noqa: RUF012

    def __init__(self, found: ProcessMesh, redis: RedisServer, chance: random.Random) -> None:
        self.api = KubeApi()
        self.story: list[str] = []
        self.answers = Counter[int]()
        self.mesh = found
        self._redis = redis
        self._chance = chance
        self._pods: dict[int, tuple[str, str, Pod]] = {}
        """By the id of the API's object: Deployment, name, and what runs."""
        self._ending: list[Pod] = []
        self._began = time.monotonic()
        self.current = 1
        for name in self.deployments:
            self.api.add(name, 0)

    def say(self, what: str) -> None:
        self.story.append(f"{time.monotonic() - self._began:6.1f} s: {what}")

    def live(self, seconds: float) -> None:
        """The pods that the API has begin, the others end."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            there = {
                id(pod): (name, ident)
                for name in self.deployments
                for ident, pod in [*self.api.deployments[name].pods.items()]
            }
            for key in self._pods.keys() - there.keys():
                _, ident, pod = self._pods.pop(key)
                self.say(f"{ident} ends")
                pod.sidecar.terminate()
                self._ending.append(pod)
            for key in there.keys() - self._pods.keys():
                self._start(key, *there[key])
            for pod in [pod for pod in self._ending if not pod.sidecar.running]:
                pod.app.kill()
                self._ending.remove(pod)
            replicas = {name: self.api.deployments[name].replicas for name in self.deployments}
            assert max(replicas.values()) <= MOST, self.told(f"the load explains one replica of each, not {replicas}")
            threading.Event().wait(0.1)

    def _start(self, key: int, name: str, ident: str) -> None:
        self.say(f"{ident} begins")
        service, _, major = self.deployments[name].partition(".v")
        own = {"wait_for": "billing"} if service == "orders" else {}
        instance = f"{ident}-{len(self.story):06}"
        pod = self.mesh.pod(service, instance=instance, workload=name, service_version=f"{major}.0.0", **own)
        self._pods[key] = name, ident, pod

    def told(self, why: str) -> str:
        return "\n".join([why, f"SEED={SEED}", *self.story[-TOLD:]])

    @contextmanager
    def load(self, caller: Sidecar) -> Iterator[None]:
        """Calls by day; at night there are none."""
        over = threading.Event()

        def call() -> None:
            while not over.wait(0.1):
                if (time.monotonic() - self._began) % 20 < 12:
                    answer = caller.call("orders", headers={"Meshq-Timeout": "60s"}, timeout=90)
                    self.answers[answer.status] += 1
                    if answer.status != 200:
                        self.say(f"a call was answered {answer.status} {answer.body!r}")

        thread = threading.Thread(target=call)
        thread.start()
        try:
            yield
        finally:
            over.set()
            while thread.is_alive():
                self.live(0.1)

    def make_current(self, major: int, least: int = 0) -> None:
        """As an operator who deploys it, or goes back to it."""
        self.current = major
        if not self.api.deployments[f"orders-v{major}"].replicas:
            self.api.resize(f"orders-v{major}", 1)
        scale = SCALE | {"min": least}
        orders, billing = {"scale": scale, "current": major}, {"scale": scale}
        put_policies(self._redis.url, "default", parse_policy("orders", orders), parse_policy("billing", billing))

    def lose_a_pod(self) -> None:
        """With its machine; the ReplicaSet makes another."""
        if self._pods:
            name, ident, pod = self._pods.pop(self._chance.choice(sorted(self._pods)))
            pod.kill()
            self.api.deployments[name].pods.pop(ident, None)
            self.api.resize(name, self.api.deployments[name].replicas)


@pytest.mark.long
@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.timeout(SECONDS * 3 + 900)
def test_real_processes_answer_every_call_meanwhile(
    rabbitmq: Cluster, broker_url: str, fault_redis: RedisServer, tmp_path: Path
) -> None:
    print(f"operations: SEED={SEED} SECONDS={SECONDS:g}")
    with ExitStack() as stack:
        front, management_url = stack.enter_context(fronted(rabbitmq))
        shop = Shop(
            stack.enter_context(mesh(broker_url, fault_redis.url, tmp_path / "mesh")), fault_redis, random.Random(SEED)
        )
        access = stack.enter_context(serving(shop.api, tmp_path))
        environment = {
            "MESHQ_BROKER_URL": broker_url,
            "MESHQ_REGISTRY_URL": fault_redis.url,
            "MESHQ_MANAGEMENT_URL": management_url,
            "MESHQ_SIGNALS_DIRECT": ",".join(f"shop/{name}={topic}" for name, topic in shop.deployments.items()),
        }
        signals = stack.enter_context(ExitStack())
        signals.enter_context(in_a_thread(environment, access))
        gateway = shop.mesh.sidecar("gateway").wait_ready()
        shop.api.resize("billing", 1)
        shop.make_current(1, least=1)  # nobody calls yet, so a pod that starts slowly would be put to sleep
        gateway.wait(
            lambda: shop.live(0.5) or [each for each in gateway.instances("orders") if each["state"] == "ready"],
            "orders",
        )
        shop.make_current(1)
        with shop.load(gateway):
            for event in drawn(SEED, 1, SECONDS, 1).events:
                shop.say(event.what)
                match event.what:
                    case "node lost":
                        shop.lose_a_pod()
                    case "registry away":
                        fault_redis.pause()
                        shop.live(event.lasts)
                        fault_redis.resume()
                    case "registry empty":
                        fault_redis.kill()
                        fault_redis.start()
                    case "statistics away":
                        front.told = Told(b"{}", 500)
                        shop.live(event.lasts)
                        front.well()
                    case "signals restarted":
                        signals.close()
                        signals.enter_context(in_a_thread(environment, access))
                    case _:
                        shop.make_current(3 - shop.current)
                shop.live(SECONDS / EVENTS_A_DAY - event.lasts)
        print(f"operations: answers {dict(shop.answers)}")
        assert set(shop.answers) == {200}, shop.told("calls failed")

"""Two honest services call each other while a third one, which neither lets call it, says to the broker and to Redis whatever it can
(hostile.py). `make hostile SECONDS=3600 SEED=7` is the long run. A failure prints the seed, which draws the same again."""

import http.client
import os
import random
import threading
import uuid
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from urllib.parse import quote

import pytest
import redis

from meshq.core.names import OPERATOR
from meshq.core.protocol import topology
from meshq.core.registry.route_policy import Policy
from tests.fault.deployment import lasting
from tests.fault.hostile import NAME, OfBroker, OfRedis
from tests.support.processes.pods import Pod, mesh
from tests.support.registries import put_policies
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisServer
from tests.support.users import RedisUsers, broker_users

SECONDS = float(os.environ.get("HOSTILE_SECONDS") or (60 if os.environ.get("CI") else 15))
SEED = int(os.environ.get("HOSTILE_SEED") or random.randrange(10**6))
MESH = "default"
BETWEEN = 0.05
MOST_MEMORY = 256 * 2**20
"""What examples/kubernetes/pod.yaml gives a sidecar."""

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(SECONDS * 2 + 900)]


WAYS: tuple[Mapping[str, str], ...] = ({}, {"Idempotency-Key": ""}, {"Prefer": "respond-async, wait=60"})
"""How a call can be made whose answer comes with it."""


class Caller:
    """Calls a service again and again, and expects its own words back."""

    def __init__(self, pod: Pod, service: str) -> None:
        self.asked: set[str] = set()
        self.wrong: list[str] = []
        self._pod = pod
        self._service = service
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._over.set()
        self._thread.join()

    def _run(self) -> None:
        for way in cycle(WAYS):
            if self._over.wait(BETWEEN):
                return
            ident = uuid.uuid4().hex
            self.asked.add(ident)
            headers = {"X-Id": ident} | {name: value or ident for name, value in way.items()}
            try:
                answer = self._pod.sidecar.call(self._service, "/", "POST", headers, ident.encode())
            except (OSError, http.client.HTTPException) as error:
                self.wrong.append(repr(error))
                continue
            if (answer.status, answer.body) != (200, ident.encode()):
                self.wrong.append(f"{way}: {answer.status} {answer.body[:300]!r}, not {ident}")


@pytest.mark.long
def test_a_hostile_service(fault_cluster: Cluster, vhost: str, fault_redis: RedisServer, tmp_path: Path) -> None:
    print(f"hostile: SEED={SEED} SECONDS={SECONDS:g}")
    for node in (
        fault_cluster.nodes
    ):  # as in broker-config; RabbitMQ takes gigabytes for a moment to log tables that are malformed
        node.ctl("set_vm_memory_high_watermark", "0.4")
    services = {name: {"calls": "*", "publishes": "*", "subscribes": "*"} for name in ("orders", "shop", NAME)}
    at_broker = broker_users(fault_cluster, vhost, services, alone=True)
    at_redis = RedisUsers(fault_redis.url, *services, mesh=MESH)
    allowed = (Policy(one, allow=frozenset({other})) for one, other in (("orders", "shop"), ("shop", "orders")))
    put_policies(at_redis.of(OPERATOR), MESH, *allowed)
    with redis.Redis.from_url(fault_redis.url, decode_responses=True) as admin:
        known = admin.command().values()
        commands = [name for each in known for name in (each["name"], *(sub[0] for sub in each["subcommands"]))]
        functions = [each[1] for library in admin.function_list() for each in library[5]]
        admin.acl_setuser("default", enabled=False)  # anybody is this user who gives no name, or says RESET

    with mesh(fault_cluster.url(vhost), fault_redis.url, tmp_path / "mesh") as found:
        pods = {
            service: found.pod(
                service,
                broker_url=fault_cluster.url(vhost, *at_broker[service]),
                registry_url=at_redis.of(service),
            )
            for service in ("orders", "shop")
        }
        for pod in pods.values():
            pod.app.wait_ready()
            pod.sidecar.wait_ready()
        for service, other in (("orders", "shop"), ("shop", "orders")):
            pods[service].sidecar.wait(lambda s=service, o=other: pods[s].sidecar.instances(o), f"{other} known")  # type: ignore[misc]
        callers = {"orders": Caller(pods["shop"], "orders"), "shop": Caller(pods["orders"], "shop")}
        bound = fault_cluster.management.request("GET", f"bindings/{quote(vhost, safe='')}")
        replies = [each["routing_key"] for each in bound if each["source"] == topology.REPLIES]
        intruders = (
            OfBroker(SEED, fault_cluster.addresses[0], vhost, at_broker[NAME].password, sorted(replies)),
            OfRedis(SEED, at_redis.of(NAME), MESH, commands, functions),
        )
        with ExitStack() as running:
            for each in (*callers.values(), *intruders):
                each.start()
                running.callback(each.stop)
            lasting(SECONDS)
            wait_for(lambda: not any(each.unsaid for each in intruders), SECONDS + 240, "all said that there is to say")

        print(f"hostile: {[(dict(each.said.most_common(9)), dict(each.heard.most_common(9))) for each in intruders]}")
        peaks = {service: pod.sidecar.peak() // 2**20 for service, pod in pods.items()}
        print(f"hostile: {[len(caller.asked) for caller in callers.values()]} honest calls, MiB at most {peaks}")
        assert sum(pod.sidecar.metric("dead_lettered_total") for pod in pods.values()) > 0, "nothing of it arrived"
        for service, caller in callers.items():
            assert caller.wrong == []
            reached = {record.headers.get("x-id", record.path) for record in pods[service].app.handled()}
            assert reached <= caller.asked, "somebody else got through"
        assert max(peaks.values()) * 2**20 < MOST_MEMORY

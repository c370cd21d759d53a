"""Injects the faults of the chaos test, and records where and when each was in effect."""

import random
import signal
import subprocess
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from math import inf

from redis import OutOfMemoryError, Redis

from tests.fault.chaos.history import BROKER_INTERRUPTIONS, REDIS_FAULTS, Fault, Level
from tests.fault.chaos.workload import CANARY_POD, FAILING_POD, SHOP_POD, Workload
from tests.fault.peer_to_peer.faults import PEER_FAULTS, peer_fault, random_peer_faults
from tests.fault.support.deployment import wait_seconds
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster, Node
from tests.support.servers.redis_sets import SentinelDeployment

NODE_FAULTS = {
    "node-drain": ("pod-drain", "redis-drain", "broker-drain"),
    "node-loss": ("pod-kill", "redis-power-loss", "broker-power-loss"),
}
"""A node has one pod of each receiving service, the Redis primary with its Sentinel, and one broker node."""
PLANNED_EVENTS = {"node-drain", "pod-drain", "broker-drain"}
SINGLE_BROKER_FAULTS = ("broker-drain", "broker-kill", "broker-freeze", "broker-cut", "channel-kill")
WORSE_BROKER_FAULTS = ("majority-freeze", "slow-confirms", "broker-alarm")
SINGLE_OTHER_FAULTS = (
    "pod-drain",
    "sidecar-kill",
    "sidecar-freeze",
    "sender-kill",
    "app-kill",
    "app-error",
    "app-hang",
    "redis-kill",
    "redis-freeze",
    "redis-replica-loss",
)
WORSE_OTHER_FAULTS = ("redis-outage", "redis-flush", "redis-replacement", "redis-full")

SINGLE_FAULT_SECONDS = (50, 60)
"""Longer than meshq may take to detect a fault, plus the time that work may wait without one."""
OVERLAPPING_FAULT_SECONDS = (1, 10)
PAUSE_SECONDS = 15
"""The time without any fault after a single one."""
REDIS_MEMORY_BYTES = 128 * 2**20
BALLAST_BYTES = 40 * 2**20


class ChaosMonkey:
    def __init__(self, workload: Workload, cluster: Cluster, redis: SentinelDeployment, seed: int) -> None:
        self._workload = workload
        self._cluster = cluster
        self._redis = redis
        self._seed = seed
        self._random = random.Random(seed)
        self._peer_sidecars = [workload.sidecars["peers-1"], workload.sidecars["peers-2"]]
        self.faults: list[Fault] = []

    def break_failing_instance(self) -> None:
        self.faults.append(Fault("app-error", level="one fault", since=time.monotonic(), until=inf, pods={FAILING_POD}))
        self._workload.apps[FAILING_POD].set_mode("500")

    def run_single_faults(self, until: float) -> None:
        """Inject at least one long fault, and let the mesh recover from each. Those of a whole node come first."""
        names = [*SINGLE_BROKER_FAULTS, *SINGLE_OTHER_FAULTS, "peer-cut"]
        for name in cycle(self._shuffle(NODE_FAULTS) + self._shuffle(names)):
            level = "planned" if name in PLANNED_EVENTS else "one fault"
            self._run_round([name], level, seconds=self._random.uniform(*SINGLE_FAULT_SECONDS))
            wait_seconds(PAUSE_SECONDS)
            if time.monotonic() >= until:
                return

    def run_overlapping_faults(self, until: float) -> None:
        """Inject at least one pair of faults, without a pause. The first is a worse fault even on its own."""
        self._random.seed(self._seed)  # the number of single faults depends on the machine's speed
        broker_names = self._shuffle(WORSE_BROKER_FAULTS) + self._shuffle(SINGLE_BROKER_FAULTS)
        other_names = self._shuffle(WORSE_OTHER_FAULTS + SINGLE_OTHER_FAULTS)
        with random_peer_faults(self._peer_sidecars, seed=self._seed):
            for names in zip(cycle(other_names), cycle(broker_names)):
                self._run_round(names, level="worse", seconds=self._random.uniform(*OVERLAPPING_FAULT_SECONDS))
                if time.monotonic() >= until:
                    return

    def _shuffle(self, names: Collection[str]) -> list[str]:
        return self._random.sample(list(names), len(names))

    def _run_round(self, names: Sequence[str], level: Level, seconds: float) -> None:
        self._workload.collect_results()
        suffix = self._random.choice(("-1", "-2"))
        pods = [name for name in self._workload.apps if name.endswith(suffix)]
        if names[0] not in NODE_FAULTS and self._random.random() < 0.2:
            pods = [CANARY_POD]
        # Clients do not return to a node that has failed, so a random node often has none.
        node = max(self._cluster.nodes, key=lambda node: len(self._list_clients(node)))
        broker_clients = self._list_clients(node)
        kinds = [kind for name in names for kind in NODE_FAULTS.get(name, [name])]
        since = time.monotonic()
        print(f"chaos: at {since:.1f}, for {seconds:.0f} s: {' and '.join(names)} ({level})")

        with ExitStack() as stack:
            for kind in kinds:
                if kind in REDIS_FAULTS:
                    undo = stack.enter_context(self._record(kind, level, pods=()))
                    self._inject_redis_fault(kind, undo)
                elif kind in BROKER_INTERRUPTIONS or kind == "broker-alarm":
                    undo = stack.enter_context(self._record(kind, level, broker_clients))
                    self._inject_broker_fault(kind, node, undo)
                elif kind == "peer-cut":
                    undo = stack.enter_context(self._record(kind, level, pods=["peers-1", "peers-2"]))
                    undo.enter_context(peer_fault(self._peer_sidecars, self._random.choice(list(PEER_FAULTS))))
                elif kind == "sender-kill":
                    undo = stack.enter_context(self._record("sidecar-kill", level, [SHOP_POD]))
                    self._inject_pod_fault("sidecar-kill", [SHOP_POD], undo)
                else:
                    undo = stack.enter_context(self._record(kind, level, pods))
                    self._inject_pod_fault(kind, pods, undo)
            wait_seconds(max(0, since + seconds - time.monotonic()))
        self._cluster.wait_healthy()

    @contextmanager
    def _record(self, kind: str, level: Level, pods: Collection[str]) -> Iterator[ExitStack]:
        """Yield a stack for the steps that undo a fault, and record the fault when they have run."""
        since = time.monotonic()
        try:
            with ExitStack() as undo:
                yield undo
        finally:
            self.faults.append(Fault(kind, level, since, time.monotonic(), pods))

    def _list_clients(self, node: Node) -> list[str]:
        command = ["ss", "--tcp", "--numeric", "--processes", "state", "established", f"dport = :{node.amqp_port}"]
        sockets = subprocess.check_output(command, text=True)
        return [name for name, sidecar in self._workload.sidecars.items() if f"pid={sidecar.pid}," in sockets]

    def _inject_pod_fault(self, kind: str, pods: Sequence[str], undo: ExitStack) -> None:
        error_mode = self._random.choice(("garbage", "half", "503"))
        for pod in pods:
            undo.callback(self._workload.sidecars[pod].wait_ready)
        for pod in pods:
            sidecar = self._workload.sidecars[pod]
            app = self._workload.apps.get(pod)
            match kind:
                case "pod-drain":
                    sidecar.terminate()
                    undo.callback(sidecar.start)
                    undo.callback(sidecar.wait_exit)
                case "pod-kill":
                    sidecar.kill()
                    app.kill()
                    undo.callback(sidecar.start)
                    undo.callback(app.start)
                case "sidecar-kill":
                    sidecar.kill()
                    undo.callback(sidecar.start)
                case "sidecar-freeze":
                    sidecar.terminate(signal.SIGSTOP)
                    undo.callback(sidecar.terminate, signal.SIGCONT)
                case "app-kill":
                    app.kill()
                    undo.callback(app.wait_ready)
                    undo.callback(app.start)
                case "app-error":
                    app.set_mode(error_mode)
                    undo.callback(app.set_mode, "healthy")
                case "app-hang":
                    app.set_mode("slow")
                    undo.callback(app.set_mode, "healthy")

    def _inject_broker_fault(self, kind: str, node: Node, undo: ExitStack) -> None:
        undo.callback(node.wait_ready)
        undo.callback(node.start)
        match kind:
            case "broker-drain":
                node.rabbitmqctl("eval", "rabbit_maintenance:drain().")  # as the chart's preStop hook does
                node.stop()
            case "broker-kill":
                node.kill()
            case "broker-freeze":
                node.pause()
                undo.callback(node.resume)
            case "broker-cut":
                node.isolate()
                undo.callback(node.reconnect)
            case "broker-power-loss":
                # The firewall recognizes a live process's packets. Killing the node now would close its connections.
                node.isolate()
                node.pause()
                undo.callback(node.reconnect)
                undo.callback(node.kill)
            case "channel-kill":
                node.rabbitmqctl("eval", "[exit(P, kill) || P <- rabbit_channel:list_local()].")
            case "majority-freeze":
                for member in self._cluster.nodes[:2]:
                    member.pause()
                    undo.callback(member.resume)
            case "slow-confirms":
                # Longer than the confirm timeout. Connections and heartbeats continue.
                node.rabbitmqctl(
                    "eval",
                    "Channels = rabbit_channel:list(), [catch sys:suspend(P) || P <- Channels], timer:sleep(5500), "
                    "[catch sys:resume(P) || P <- Channels].",
                )
            case "broker-alarm":
                # The node ends the alarm itself, because starting `rabbitmqctl` again can take long on a busy machine.
                node.rabbitmqctl(
                    "eval",
                    "Limit = rabbit_disk_monitor:get_disk_free_limit(), "
                    "rabbit_disk_monitor:set_disk_free_limit(1 bsl 60), "
                    "timer:sleep(6000), rabbit_disk_monitor:set_disk_free_limit(Limit).",
                )

    def _inject_redis_fault(self, kind: str, undo: ExitStack) -> None:
        """A lost or drained pod stays down until `undo` runs."""
        redis = self._redis
        server = redis.replica if kind == "redis-replica-loss" else redis.master
        pod = (server.process, redis.get_sentinel(server).process)
        undo.callback(redis.restore)
        match kind:
            case "redis-drain":
                redis.hand_over()
                for process in pod:
                    process.stop()
            case "redis-kill":
                for process in pod:
                    process.kill()
            case "redis-power-loss" | "redis-replica-loss":
                for process in pod:
                    process.pause()  # a lost machine closes no connection
                    undo.callback(process.kill)
            case "redis-freeze":  # it resumes at the worst moment, when only one replica has left it
                replicas = redis.replicas
                server.process.pause()
                with ExitStack() as stack:
                    stack.callback(server.process.resume)
                    wait_for(lambda: any(map(redis.is_master, replicas)), 60, "a promotion", poll=0.01)
            case "redis-outage":
                redis.kill_all()
            case "redis-flush":
                self._workload.collect_results(then_flush=True)
            case "redis-replacement":
                self._workload.collect_results(then_flush=True)
                redis.kill_all()
            case "redis-full":
                client = undo.enter_context(Redis.from_url(server.url, socket_timeout=60))
                client.config_set("maxmemory", REDIS_MEMORY_BYTES)  # less to fill
                keys = [f"ballast:{number}" for number in range(REDIS_MEMORY_BYTES // BALLAST_BYTES + 1)]
                undo.callback(client.delete, *keys)
                with suppress(OutOfMemoryError):
                    for key in keys:
                        client.setrange(key, BALLAST_BYTES, value="x")

"""What goes wrong. Each function injects one fault, and returns when it has ended."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple

from meshq.core.jobs.result_room import ResultClass
from meshq.core.names import get_topic_service
from meshq.interfaces import PublishOutcome, StoreUnavailableError
from tests.simulation.analysis import DETECTION_SECONDS, PROPAGATION_SECONDS
from tests.simulation.apps import install_client
from tests.simulation.cluster import Cluster, Deployment, Member, run_autoscaler
from tests.simulation.history import NEVER, Message, Period
from tests.simulation.operations import Action, draw_duration, list_instances
from tests.simulation.scenario import (
    BROKER_DETECTION_SECONDS,
    OVERLOAD_CALL_SECONDS,
    OVERLOAD_TIMEOUT_SECONDS,
    RESULT_BYTES,
    RESULT_ROOM_SECONDS,
    SLOTS,
)
from tests.simulation.workload import plan_call, send

OVERLOAD_FACTOR = 3
OVERLOAD_SECONDS = 40.0
BROKEN_SECONDS = 60.0
IDLE_PODS = 3
BROKER_RECONNECTION_SECONDS = 0.5
HANDOVER_SECONDS = (1.0, 5.0)
"""The shortest and the longest pause of a Redis primary that hands over to a replica."""
ELECTION_SECONDS = (4.0, 10.0)
"""The shortest and the longest time until a replica replaces a lost primary."""
MAX_PRIMARY_LAG_SECONDS = 3.0
"""The time after that within which all processes use the new primary."""


def _choose_server(cluster: Cluster, rng: Random) -> Member | None:
    members = cluster.list_ready("work", "orders")
    return rng.choice(members) if members else None


# --- pods and apps ----------------------------------------------------------------------------------------------------


async def kill_server(cluster: Cluster, rng: Random) -> None:
    if member := _choose_server(cluster, rng):
        with cluster.record_period("kill", member.replica):
            await member.deployment.kill(member, rescheduling_seconds=draw_duration(rng))


async def kill_client(cluster: Cluster, _: Random) -> None:
    for member in cluster.list_ready("front"):
        with cluster.record_period("kill-client", member.replica):
            await member.deployment.kill(member, rescheduling_seconds=0)


async def restart_selected_pod(cluster: Cluster, rng: Random) -> None:
    """Restart the only pod of a version, while jobs that select it are waiting."""
    work = cluster.deployments["work"]
    async with cluster.release_lock:
        if "hotfix" in cluster.deployments:
            return
        hotfix = replace(work, name="hotfix", version=work.version.removesuffix(".0") + ".1", desired=1)
        hotfix.apply()
        await hotfix.wait_until_available()
        for number in range(2 * SLOTS):
            await send(
                cluster, Message(name=f"selected{number}", kind="job", seconds=3, tenant="c", version=hotfix.version)
            )
        hotfix.scale(0)
        await asyncio.sleep(draw_duration(rng))
        hotfix.scale(1)
        await asyncio.sleep(15)
        hotfix.scale(0)


async def crash_app(cluster: Cluster, rng: Random) -> None:
    member = _choose_server(cluster, rng)
    if member and not cluster.history.had({"app-crash"}, since=cluster.history.now):
        with cluster.record_period("app-crash", member.replica):
            member.stop_app()
            await asyncio.sleep(rng.choice((1, 10)))
            if member.replica.gone_at == NEVER:
                await member.start_app()


async def break_instance(name: str, cluster: Cluster, rng: Random) -> None:
    """Let apps fail or hang while they pass their health checks, under enough load for the mesh to notice."""
    workers = cluster.list_ready("work")
    if not workers or cluster.history.had({name}):
        return
    with ExitStack() as periods:
        for member in rng.sample(workers, rng.randint(1, 2) if len(workers) > 2 else 1):
            periods.enter_context(cluster.record_period(name, member.replica))
        async with asyncio.TaskGroup() as requests:
            for number in range(int(BROKEN_SECONDS)):
                if cluster.scenario.has("calls"):
                    requests.create_task(send(cluster, plan_call(cluster, f"{name}-call{number}", "call")))
                if cluster.scenario.has("jobs") and number < 30:
                    job = Message(name=f"{name}-job{number}", kind="job", seconds=12, tenant=f"t{number}")
                    requests.create_task(send(cluster, job))
                await asyncio.sleep(1)
            if cluster.scenario.has("defaults"):  # a hung call would prolong the fault by ten minutes
                periods.close()


async def fail_dependency(cluster: Cluster, rng: Random) -> None:
    """Let all apps respond with 503."""
    with cluster.record_period("failing-dependency"):
        await asyncio.sleep(draw_duration(rng))


async def overload(cluster: Cluster, rng: Random) -> None:
    """Make calls at `OVERLOAD_FACTOR` times the rate that `work` can serve, or nearly fill its default slots."""
    if cluster.history.had({"overload"}):
        return
    slots = min(cluster.scenario.slots, SLOTS)
    replicas = max(1, len(cluster.list_ready("work")), cluster.deployments["work"].desired)  # some may be restarting
    rate = OVERLOAD_FACTOR * replicas * slots / OVERLOAD_CALL_SECONDS
    async with asyncio.TaskGroup() as calls:
        with cluster.record_period("overload"):
            for number in range(round(rate * OVERLOAD_SECONDS)):
                call = plan_call(cluster, f"overload{number}", "grpc" if cluster.scenario.has("grpc") else "call")
                call.seconds = OVERLOAD_CALL_SECONDS
                call.timeout = OVERLOAD_TIMEOUT_SECONDS
                call.has_default_timeout = False
                call.stream_seconds = 0
                calls.create_task(send(cluster, call))
                await asyncio.sleep(rng.expovariate(rate))


async def restart_autoscaler(cluster: Cluster, rng: Random) -> None:
    if autoscaler := cluster.autoscaler:
        with cluster.record_period("autoscaler-restart"):
            autoscaler.cancel()
            cluster.autoscaler = None
            await asyncio.sleep(draw_duration(rng))
            cluster.autoscaler = cluster.spawn(run_autoscaler(cluster))


async def disturb_peer_connections(cluster: Cluster, rng: Random) -> None:
    """Cut and stall connections. Stalled messages arrive after later ones that have crossed the broker."""
    network = cluster.harness.network
    for _ in range(4):
        await asyncio.sleep(rng.uniform(0, 5))
        if member := _choose_server(cluster, rng):
            port = member.pod.peer_port
            inbound, outbound = rng.choice(((True, True), (True, False), (False, True)))
            stall = network.stall(port, inbound=inbound, outbound=outbound)
            with cluster.record_period("peer-stall", member.replica), stall:
                await asyncio.sleep(rng.choice((0, 0.3, 1.5, 5, 15)))
                if rng.random() < 0.5:
                    with cluster.record_period("peer-cut", member.replica):
                        network.reset(port)


# --- the broker -------------------------------------------------------------------------------------------------------


async def lose_broker(cluster: Cluster, rng: Random) -> None:
    with cluster.record_period("broker-outage"), cluster.harness.faults.outage("broker"):
        await asyncio.sleep(draw_duration(rng))


async def cut_broker_connection(cluster: Cluster, rng: Random) -> None:
    member = rng.choice(await cluster.wait_for_ready("work", "orders", "front", "web"))
    with cluster.record_period("broker-cut", member.replica), cluster.harness.faults.outage("broker", member.pod):
        await asyncio.sleep(draw_duration(rng))


async def raise_broker_alarm(cluster: Cluster, rng: Random) -> None:
    with cluster.record_period("broker-alarm"), cluster.harness.faults.broker_alarm():
        await asyncio.sleep(draw_duration(rng))


async def freeze_broker(cluster: Cluster, rng: Random) -> None:
    """Stall all messages, for less than the time after which the sidecars would reconnect."""
    with cluster.record_period("broker-freeze"), cluster.harness.faults.delay_messages():
        await asyncio.sleep(rng.choice((0.5, 2, 5)))


async def delay_confirms(cluster: Cluster, rng: Random) -> None:
    with cluster.record_period("slow-confirms"), cluster.harness.faults.hold_confirms():
        await asyncio.sleep(draw_duration(rng))


async def change_queue_leader(cluster: Cluster, _: Random) -> None:
    """Nack some publishes. Of those, the new leader has some and lacks others."""
    faults = cluster.harness.faults
    with (
        cluster.record_period("nack"),
        faults.fail_publishes(PublishOutcome.UNKNOWN, times=2),
        faults.lose_confirms(times=5),
    ):
        await asyncio.sleep(10)


async def lose_statistics(cluster: Cluster, rng: Random) -> None:
    with cluster.record_period("statistics-outage"), cluster.harness.faults.outage("statistics"):
        await asyncio.sleep(draw_duration(rng))


# --- Redis ------------------------------------------------------------------------------------------------------------


async def restart_redis(cluster: Cluster, rng: Random) -> None:
    """Stop a Redis that has no replica, and start it again with its data."""
    faults = cluster.harness.faults
    with (
        cluster.record_period("redis-outage"),
        cluster.record_period("redis-stop"),  # a full Redis is an outage too, but can still be read
        faults.outage("store"),
        faults.outage("registry"),
    ):
        await asyncio.sleep(draw_duration(rng))
        faults.restart_redis()


async def fill_redis(cluster: Cluster, rng: Random) -> None:
    """Let other data take Redis's memory. For jobs, that is an outage, and so a worse fault."""
    with cluster.record_period("redis-outage"), cluster.harness.faults.fill_redis(0.95):
        await asyncio.sleep(draw_duration(rng))


async def fill_result_quota(cluster: Cluster, rng: Random) -> None:
    """Let other results use up the quota of each caller of `work`, except for a few of this run's. That is no fault."""
    seconds = draw_duration(rng)
    store = cluster.harness.store
    service = get_topic_service(cluster.history.get_topic("1"))
    with cluster.record_period("result-quota"):
        for caller in (service.replace("work", "front"), service):
            with suppress(StoreUnavailableError):
                size = (
                    await store.result_quota.measure_room(service, caller, ResultClass.LARGE)
                    - rng.randrange(4) * RESULT_BYTES
                )
                await store.result_quota.reserve_result(service, caller, size, round(1000 * seconds), ResultClass.LARGE)
        await asyncio.sleep(seconds + RESULT_ROOM_SECONDS)


async def cut_redis_connection(cluster: Cluster, rng: Random) -> None:
    if member := _choose_server(cluster, rng):
        with cluster.record_period("redis-cut", member.replica), cluster.harness.faults.partition_redis(member.pod):
            await asyncio.sleep(draw_duration(rng))


async def reset_redis_connections(cluster: Cluster, rng: Random) -> None:
    """Interrupt one pod's operations between their scripts, and lose the replies of scripts that have run."""
    member = rng.choice(await cluster.wait_for_ready("work", "orders", "front"))
    with (
        cluster.record_period("redis-cut", member.replica),
        cluster.harness.faults.reset_redis_connections(member.pod, rng),
    ):
        await asyncio.sleep(draw_duration(rng))


async def slow_redis_down(cluster: Cluster, rng: Random) -> None:
    with cluster.record_period("slow-redis"), cluster.harness.faults.latency("redis", seconds=0.2):
        await asyncio.sleep(draw_duration(rng))


async def flush_redis(cluster: Cluster, _: Random) -> None:
    with cluster.record_period("redis-flush"):
        cluster.harness.faults.lose_store_data()
        cluster.harness.faults.lose_registry_data()


async def roll_redis_back(cluster: Cluster, rng: Random) -> None:
    """Lose the latest writes, as a Redis does that acknowledges them before a replica or a disk has them."""
    with cluster.record_period("redis-rollback"), cluster.harness.faults.stop_replication():
        await asyncio.sleep(rng.choice((0.2, 1, 5)))


async def hand_redis_over(cluster: Cluster, rng: Random) -> None:
    """Stop the primary of a replicated Redis, as a rollout does."""
    async with cluster.node_lock:
        await _hand_primary_over(cluster, rng, cause=None)


async def fail_redis_over(cluster: Cluster, rng: Random) -> None:
    """Let the primary of a replicated Redis crash, or cut it off."""
    async with cluster.node_lock:
        await _lose_primary(cluster, rng, cause=None, is_silent=rng.random() < 0.7)


async def _hand_primary_over(cluster: Cluster, rng: Random, cause: Period | None) -> None:
    with cluster.record_period("redis-handover", cause=cause), cluster.harness.faults.pause_redis():
        await asyncio.sleep(rng.uniform(*HANDOVER_SECONDS))


async def _lose_primary(cluster: Cluster, rng: Random, cause: Period | None, *, is_silent: bool) -> None:
    seconds = rng.uniform(*ELECTION_SECONDS)
    loss = cluster.harness.faults.lose_redis_primary(
        rng, election_seconds=seconds, max_lag_seconds=MAX_PRIMARY_LAG_SECONDS, is_silent=is_silent
    )
    with cluster.record_period("redis-failover", cause=cause), loss:
        await asyncio.sleep(seconds + MAX_PRIMARY_LAG_SECONDS)


# --- nodes ------------------------------------------------------------------------------------------------------------


class Node(NamedTuple):
    """The machine that runs Redis's primary and one of the broker's nodes."""

    pods: list[Member]
    broker_clients: list[Member]
    """The pods on other machines that are connected to its broker node."""


@asynccontextmanager
async def _use_node(cluster: Cluster, rng: Random) -> AsyncIterator[Node]:
    """Put half of the servers' pods on the node, and fill it up with those of an idle service."""
    async with cluster.node_lock:
        idle = Deployment(cluster=cluster, name="idle", service="idle", install_app=install_client, desired=IDLE_PODS)
        idle.apply()
        await idle.wait_until_available()
        servers = cluster.list_ready("work", "orders")
        pods = idle.ready + rng.sample(servers, (len(servers) + 1) // 2)
        others = [member for member in cluster.list_ready("work", "orders", "front", "web") if member not in pods]
        idle.desired = 0  # replacements would only slow the run down
        yield Node(pods, broker_clients=[member for member in others if rng.random() < 0.5])


async def _change_broker_node(cluster: Cluster, member: Member, cause: Period, silent_seconds: float) -> None:
    faults = cluster.harness.faults
    with cluster.record_period("broker-cut", member.replica, cause=cause):
        with faults.lose_messages(member.pod):
            await asyncio.sleep(silent_seconds)
        with faults.outage("broker", member.pod):
            await asyncio.sleep(BROKER_RECONNECTION_SECONDS)


async def drain_node(cluster: Cluster, rng: Random) -> None:
    """`kubectl drain`: the pods get SIGTERM, the broker node closes its connections, and Redis's primary hands over."""
    async with _use_node(cluster, rng) as node:
        with cluster.record_period("node-drain") as drain:
            for member in node.pods:
                member.deployment.delete(member)
            await asyncio.gather(
                _hand_primary_over(cluster, rng, cause=drain),
                *[_change_broker_node(cluster, member, drain, silent_seconds=0) for member in node.broker_clients],
            )


async def lose_node(cluster: Cluster, rng: Random) -> None:
    """The machine stops responding. Its pods start again elsewhere, and Redis fails over."""
    seconds = rng.choice((15, 35, 60))

    async def lose_pod(member: Member) -> None:
        with cluster.record_period("kill", member.replica, cause=loss):
            await member.deployment.kill(member, rescheduling_seconds=seconds)

    async with _use_node(cluster, rng) as node:
        with cluster.record_period("node-loss") as loss:
            await asyncio.gather(
                _lose_primary(cluster, rng, cause=loss, is_silent=True),
                *map(lose_pod, node.pods),
                *[_change_broker_node(cluster, each, loss, BROKER_DETECTION_SECONDS) for each in node.broker_clients],
            )
        await asyncio.sleep(DETECTION_SECONDS + PROPAGATION_SECONDS)
        await list_instances(cluster)


FAULTS: dict[str, Action] = {
    "kill": kill_server,
    "kill-client": kill_client,
    "selected-pod-restart": restart_selected_pod,
    "app-crash": crash_app,
    "failing-instance": partial(break_instance, "failing-instance"),
    "hanging-instance": partial(break_instance, "hanging-instance"),
    "failing-dependency": fail_dependency,
    "overload": overload,
    "autoscaler-restart": restart_autoscaler,
    "peer-faults": disturb_peer_connections,
    "broker-outage": lose_broker,
    "broker-cut": cut_broker_connection,
    "broker-alarm": raise_broker_alarm,
    "broker-freeze": freeze_broker,
    "slow-confirms": delay_confirms,
    "nack": change_queue_leader,
    "statistics-outage": lose_statistics,
    "redis-outage": restart_redis,
    "redis-full": fill_redis,
    "result-quota": fill_result_quota,
    "redis-cut": cut_redis_connection,
    "redis-resets": reset_redis_connections,
    "slow-redis": slow_redis_down,
    "redis-flush": flush_redis,
    "redis-rollback": roll_redis_back,
    "redis-handover": hand_redis_over,
    "redis-failover": fail_redis_over,
    "node-drain": drain_node,
    "node-loss": lose_node,
}
PLANNED_FAULTS = {
    "selected-pod-restart",
    "overload",
    "autoscaler-restart",
    "redis-handover",
    "node-drain",
    "result-quota",
}
WORSE_FAULTS = {"broker-alarm", "redis-outage", "redis-full", "redis-flush", "redis-rollback"}
"""Each of these is worse than one fault, even on its own (docs/concepts/delivery-guarantees.md)."""

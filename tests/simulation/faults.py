"""What goes wrong. Each function injects one fault, and returns when it has ended."""

import asyncio
from dataclasses import replace
from functools import partial
from random import Random

from meshq.interfaces import PublishOutcome
from tests.simulation.cluster import Cluster, Member, run_autoscaler
from tests.simulation.history import NEVER, Message
from tests.simulation.operations import Action, draw_duration
from tests.simulation.scenario import SLOTS
from tests.simulation.workload import plan_call, send

OVERLOAD_FACTOR = 3
OVERLOAD_SECONDS = 40.0
OVERLOAD_CALL_SECONDS = 4.0
OVERLOAD_TIMEOUT_SECONDS = 10.0
BROKEN_SECONDS = 60.0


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
    """Let one app fail or hang while it passes its health checks, under enough load for the mesh to notice."""
    workers = cluster.list_ready("work")
    if not workers or cluster.history.had({name}):
        return
    with cluster.record_period(name, rng.choice(workers).replica):
        async with asyncio.TaskGroup() as requests:
            for number in range(int(BROKEN_SECONDS)):
                if cluster.scenario.has("calls"):
                    requests.create_task(send(cluster, plan_call(cluster, f"{name}-call{number}", "call")))
                if cluster.scenario.has("jobs") and number < 30:
                    job = Message(name=f"{name}-job{number}", kind="job", seconds=12, tenant=f"t{number}")
                    requests.create_task(send(cluster, job))
                await asyncio.sleep(1)


async def fail_dependency(cluster: Cluster, rng: Random) -> None:
    """Let all apps respond with 503."""
    with cluster.record_period("failing-dependency"):
        await asyncio.sleep(draw_duration(rng))


async def overload(cluster: Cluster, rng: Random) -> None:
    """Make calls at `OVERLOAD_FACTOR` times the rate that `work` can serve."""
    if cluster.history.had({"overload"}):
        return
    rate = OVERLOAD_FACTOR * max(1, len(cluster.list_ready("work"))) * SLOTS / OVERLOAD_CALL_SECONDS
    async with asyncio.TaskGroup() as calls:
        with cluster.record_period("overload"):
            for number in range(round(rate * OVERLOAD_SECONDS)):
                call = plan_call(cluster, f"overload{number}", "grpc" if cluster.scenario.has("grpc") else "call")
                call.seconds = OVERLOAD_CALL_SECONDS
                call.timeout = OVERLOAD_TIMEOUT_SECONDS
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


async def stop_redis(cluster: Cluster, rng: Random) -> None:
    faults = cluster.harness.faults
    with cluster.record_period("redis-outage"), faults.outage("store"), faults.outage("registry"):
        await asyncio.sleep(draw_duration(rng))


async def cut_redis_connection(cluster: Cluster, rng: Random) -> None:
    faults = cluster.harness.faults
    if member := _choose_server(cluster, rng):
        with (
            cluster.record_period("redis-cut", member.replica),
            faults.outage("store", member.pod),
            faults.outage("registry", member.pod),
        ):
            await asyncio.sleep(draw_duration(rng))


async def slow_redis_down(cluster: Cluster, rng: Random) -> None:
    faults = cluster.harness.faults
    with (
        cluster.record_period("slow-redis"),
        faults.latency("store", seconds=0.4),
        faults.latency("registry", seconds=0.4),
    ):
        await asyncio.sleep(draw_duration(rng))


async def flush_redis(cluster: Cluster, _: Random) -> None:
    with cluster.record_period("redis-flush"):
        cluster.harness.faults.lose_store_data()
        cluster.harness.faults.lose_registry_data()


async def fail_redis_over(cluster: Cluster, rng: Random) -> None:
    """Promote a replica that lacks the latest writes."""
    with cluster.record_period("redis-failover"), cluster.harness.faults.stop_replication():
        await asyncio.sleep(rng.choice((0.2, 1, 5)))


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
    "redis-outage": stop_redis,
    "redis-cut": cut_redis_connection,
    "slow-redis": slow_redis_down,
    "redis-flush": flush_redis,
    "redis-failover": fail_redis_over,
}

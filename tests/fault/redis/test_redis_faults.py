"""The Redis registry and store under failures: restarts, failover to a lagging replica, and connection resets."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest
import redis.asyncio

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceLoad, InstanceState, Snapshot
from meshq.interfaces import KeyState, RegistryPermissionError, RegistryUnavailableError, StoreUnavailableError
from meshq.redis.remote import RemoteRedis
from meshq.redis.sentinel import REPORT_TTL_SECONDS
from meshq.registry.redis.registry import RedisRegistry
from meshq.store.client import RedisStore
from tests.fault.support.proxy import proxies
from tests.support.servers.processes import LOOPBACK, wait_for
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.redis_sets import (
    PASSWORD,
    RedisNode,
    SentinelDeployment,
    key_slot,
    persistent_redis,
    redis_cluster,
    redis_sentinel,
)

pytestmark = [pytest.mark.redis, pytest.mark.uvloop]


TTL_MS = 1500
LONG_TTL_MS = 60_000
"""The timeout for each test. Most take a few seconds."""


def instance(instance_id: str, state: InstanceState = InstanceState.READY, ttl_ms: int = 0) -> Instance:
    return Instance("orders", instance_id, parse_version("2.3.1"), (2,), state, ttl_ms=ttl_ms)


def states(snapshot: Snapshot) -> dict[str, InstanceState]:
    return {i.id: i.state for service in snapshot.services.values() for i in service.instances}


@asynccontextmanager
async def registries(url: str, count: int = 2) -> AsyncIterator[list[RedisRegistry]]:
    async with AsyncExitStack() as stack:
        made = [RedisRegistry(RemoteRedis(url), "test", ttl_ms=TTL_MS) for _ in range(count)]
        for registry in made:
            stack.push_async_callback(registry.close)
        yield made


async def retry_until_available[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry a call while Redis is unavailable, as its callers must, and return the result."""
    never = asyncio.Event()
    while True:
        with suppress(RegistryUnavailableError, StoreUnavailableError):
            return await call()
        with suppress(TimeoutError):
            await asyncio.wait_for(never.wait(), 0.05)


async def collect_snapshots(reader: RedisRegistry, until: Callable[[Snapshot], object]) -> list[Snapshot]:
    """Return every snapshot that a watcher sees, up to the first that satisfies `until`."""
    snapshots = [await retry_until_available(reader.snapshot)]
    while not until(snapshots[-1]):
        revision = snapshots[-1].revision
        await retry_until_available(lambda revision=revision: reader.wait_for_change(revision, 10))  # type: ignore[misc]
        snapshots.append(await retry_until_available(reader.snapshot))
    return snapshots


async def pass_time(server: RedisDatabases, ttls: float) -> None:
    """Wait by blocking on an empty list in another Redis."""
    async with redis.asyncio.Redis.from_url(server.url, protocol=2, socket_timeout=None) as client:
        await client.blpop(["nothing comes here"], timeout=ttls * TTL_MS / 1000)


@pytest.fixture
def persistent_node() -> Iterator[RedisNode]:
    """A Redis whose data survives a kill."""
    with persistent_redis() as node:
        yield node


@pytest.mark.long  # it must keep up with leases of 1.5 s; unit/registry/redis/test_expiry.py has the same rule
@pytest.mark.parametrize("count", [2, 20])
async def test_only_instances_that_stop_heartbeating_are_evicted_after_a_redis_restart(
    persistent_node: RedisNode, redis_server: RedisDatabases, count: int
) -> None:
    async with registries(persistent_node.url) as (owner, reader):
        generations = {f"i{n}": await owner.register(instance(f"i{n}")) for n in range(count)}
        before = await reader.snapshot()
        persistent_node.kill()
        await pass_time(redis_server, 4)
        await asyncio.to_thread(persistent_node.start)
        back = await retry_until_available(owner.snapshot)
        assert states(back) == dict.fromkeys(generations, InstanceState.SUSPECT)
        assert back.epoch == before.epoch
        first = [
            retry_until_available(partial(owner.heartbeat, "orders", *each, InstanceLoad()))
            for each in generations.items()
        ]
        assert None not in await asyncio.gather(*first)
        assert states(await owner.snapshot()) == dict.fromkeys(generations, InstanceState.READY)
        # Instances that do not return are evicted.
        del generations["i0"]
        for _ in range(20):
            await pass_time(redis_server, 0.4)
            # Concurrently, like real processes: in sequence, a busy disk could make this take longer than a lease.
            heartbeats = [
                owner.heartbeat("orders", instance_id, generation, InstanceLoad())
                for instance_id, generation in generations.items()
            ]
            assert None not in await asyncio.gather(*heartbeats)
            if (seen := states(await reader.snapshot()))["i0"] is InstanceState.DOWN:
                break
        assert seen == {"i0": InstanceState.DOWN, **dict.fromkeys(generations, InstanceState.READY)}


async def test_no_instance_is_reported_as_down_during_a_redis_restart(
    persistent_node: RedisNode, redis_server: RedisDatabases
) -> None:
    async with registries(persistent_node.url) as (owner, reader):
        generations = {f"i{n}": await owner.register(instance(f"i{n}")) for n in range(2)}
        seen: list[Snapshot] = []

        async def watch() -> None:
            while True:
                seen.append(await retry_until_available(reader.snapshot))
                await retry_until_available(lambda: reader.wait_for_change(seen[-1].revision, 0.2))

        async def renew() -> None:
            for instance_id, generation in generations.items():
                assert await owner.heartbeat("orders", instance_id, generation, InstanceLoad()) is not None

        watching = asyncio.ensure_future(watch())
        persistent_node.kill()
        await pass_time(redis_server, 3)
        await asyncio.to_thread(persistent_node.start)
        await retry_until_available(renew)
        seen.append(await owner.snapshot())
        watching.cancel()
        assert states(seen[-1]).keys() == generations.keys()
        assert InstanceState.DOWN not in {state for snapshot in seen for state in states(snapshot).values()}


@pytest.mark.long  # the next two tests cover failover
async def test_instance_is_evicted_if_its_deregistration_is_lost_in_a_redis_failover(
    fault_sentinel: SentinelDeployment,
) -> None:
    async with registries(fault_sentinel.url) as (owner, reader):
        stays = await owner.register(instance("stays", InstanceState.STARTING, LONG_TTL_MS))
        ghost = await owner.register(instance("ghost"))
        fault_sentinel.wait_replicated()
        old, replica = fault_sentinel.master, fault_sentinel.replica
        replica.kill()
        # From here on, nothing that is written outlives the master.
        await owner.set_state("orders", "stays", stays, InstanceState.READY)
        await owner.deregister("orders", "ghost", ghost)
        late = await owner.register(instance("late", ttl_ms=LONG_TTL_MS))
        before = await reader.snapshot()
        assert states(before) == {"stays": InstanceState.READY, "late": InstanceState.READY}
        watch = asyncio.ensure_future(retry_until_available(lambda: reader.wait_for_change(before.revision, 60)))
        old.kill()
        await asyncio.to_thread(replica.start)
        await asyncio.to_thread(fault_sentinel.wait_failed_over, old)
        assert await watch != before.revision, "watchers are notified"
        after = await retry_until_available(reader.snapshot)
        assert after.epoch != before.epoch, "the loss shows"
        assert after.epoch.partition("-")[0] == before.epoch, "no data was lost"
        assert states(after).keys() == {"stays", "ghost"}
        assert states(after)["stays"] is InstanceState.STARTING
        # The owners detect the loss and write their data again.
        assert await retry_until_available(lambda: owner.heartbeat("orders", "stays", stays, InstanceLoad())) is None
        assert await retry_until_available(lambda: owner.heartbeat("orders", "late", late, InstanceLoad())) is None
        assert await owner.register(instance("stays", ttl_ms=LONG_TTL_MS)) > stays
        assert await owner.register(instance("late", ttl_ms=LONG_TTL_MS)) > late
        snapshots = await collect_snapshots(reader, lambda seen: states(seen).get("ghost") is InstanceState.DOWN)
        assert states(snapshots[-1]) == {
            "stays": InstanceState.READY,
            "late": InstanceState.READY,
            "ghost": InstanceState.DOWN,
        }
        lost = [
            state for snapshot in snapshots for instance_id, state in states(snapshot).items() if instance_id != "ghost"
        ]
        assert not {InstanceState.SUSPECT, InstanceState.DOWN} & set(lost), "no instance flapped"


async def test_store_keeps_idempotency_leases_across_sentinel_failover(fault_sentinel: SentinelDeployment) -> None:
    store = RedisStore(RemoteRedis(fault_sentinel.url), "test")
    try:
        await store.open()
        assert (
            await retry_until_available(
                lambda: store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "me", 600)
            )
        ).state is KeyState.NEW
        fault_sentinel.wait_replicated()
        old = fault_sentinel.master
        old.kill()
        with pytest.raises(StoreUnavailableError):
            await store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "you", 600)
        await asyncio.to_thread(fault_sentinel.wait_failed_over, old)
        assert (
            await retry_until_available(
                lambda: store.idempotency.acquire_key(IdempotencyKey("orders", "k", "d"), "you", 600)
            )
        ).state is KeyState.RUNNING
    finally:
        await store.close()


async def test_registry_switches_to_new_master_when_old_one_is_demoted(fault_sentinel: SentinelDeployment) -> None:
    async with registries(fault_sentinel.url) as (owner, reader):
        generation = await owner.register(instance("a", ttl_ms=LONG_TTL_MS))
        revision = (await reader.snapshot()).revision
        watch = asyncio.ensure_future(retry_until_available(lambda: reader.wait_for_change(revision, 60)))
        old = fault_sentinel.master
        fault_sentinel.wait_replicated()
        fault_sentinel.request_failover()
        await asyncio.to_thread(fault_sentinel.wait_failed_over, old)
        assert (
            await retry_until_available(lambda: owner.heartbeat("orders", "a", generation, InstanceLoad())) is not None
        )
        await retry_until_available(lambda: owner.set_state("orders", "a", generation, InstanceState.PAUSED))
        assert await watch > revision
        snapshots = await collect_snapshots(reader, lambda seen: states(seen) == {"a": InstanceState.PAUSED})
        assert {snapshot.epoch for snapshot in snapshots} == {snapshots[0].epoch}
        with fault_sentinel.master.client() as client:
            assert client.exists("mq:{test}:state"), "the new server is used"


@pytest.fixture
def replicated_redis() -> Iterator[SentinelDeployment]:
    with redis_sentinel(replica_count=2) as deployment:
        yield deployment


@asynccontextmanager
async def open_store(url: str) -> AsyncIterator[RedisStore]:
    store = RedisStore(RemoteRedis(url), "test")
    try:
        yield store
    finally:
        await store.close()


async def test_write_and_its_retry_are_accepted_only_once_a_replica_has_them(
    replicated_redis: SentinelDeployment,
) -> None:
    first_replica, second_replica = replicated_redis.replicas
    async with open_store(replicated_redis.url) as store, registries(replicated_redis.url, 1) as (registry,):
        first_replica.process.pause()
        assert await retry_until_available(lambda: store.leases.acquire_lease("before", "me", 600))

        second_replica.process.pause()
        with pytest.raises(StoreUnavailableError, match="only while one of its replicas is connected"):
            await store.leases.acquire_lease("during", "me", 600)
        with pytest.raises(RegistryUnavailableError):  # a read could return that write
            await registry.reports.get_callers("orders")

        first_replica.process.resume()
        assert not await retry_until_available(lambda: store.leases.acquire_lease("during", "you", 600))


@pytest.mark.long
async def test_clients_leave_a_replaced_primary_that_still_accepts_writes(replicated_redis: SentinelDeployment) -> None:
    old_primary = replicated_redis.master
    async with open_store(replicated_redis.url) as store:
        assert await retry_until_available(lambda: store.leases.acquire_lease("before", "me", 600))
        with old_primary.client() as client:  # it cannot be demoted
            client.execute_command("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
        replicated_redis.request_failover()
        await asyncio.to_thread(replicated_redis.wait_failed_over, old_primary)
        await asyncio.to_thread(wait_for, lambda: count_replicas(old_primary) == 0, 60, "the replicas to leave")

        assert await retry_until_available(lambda: store.leases.acquire_lease("after", "me", 600))

    with replicated_redis.master.client() as client:
        assert client.keys("*after*")


@pytest.mark.long
async def test_primary_that_resumes_during_its_failover_confirms_no_write() -> None:
    """The replica that was not promoted still follows the old primary for a moment, and acknowledges its writes."""
    with redis_sentinel(replica_count=2, down_after_ms=3000) as deployment:
        old_primary = deployment.master
        replicas = deployment.replicas
        accepted = []
        async with open_store(deployment.url) as store:
            await retry_until_available(lambda: store.leases.acquire_lease("before", "me", 600))
            old_primary.process.pause()
            await asyncio.to_thread(
                wait_for, lambda: any(map(deployment.is_master, replicas)), 60, "a promotion", poll=0.01
            )
            old_primary.process.resume()
            for number in range(20):
                name = f"lease-{number}"
                await retry_until_available(partial(store.leases.acquire_lease, name, "me", 600))
                accepted.append(name)
        await asyncio.to_thread(deployment.wait_failed_over, old_primary)

        async with open_store(deployment.url) as store:
            for name in accepted:
                assert not await retry_until_available(partial(store.leases.acquire_lease, name, "you", 600))


def count_replicas(server: RedisNode) -> int:
    with server.client() as client:
        return int(client.info("replication")["connected_slaves"])


@pytest.mark.long
async def test_replies_are_rejected_if_the_user_may_not_wait_for_a_replica(
    replicated_redis: SentinelDeployment,
) -> None:
    url = replicated_redis.url.replace(f":{PASSWORD}@", "limited:secret@")
    for denied_command in ("wait", "publish"):
        with replicated_redis.master.client() as client:
            client.execute_command("ACL", "SETUSER", "limited", "on", ">secret", "~*", "&*", "+@all")
            client.execute_command("ACL", "SETUSER", "limited", f"-{denied_command}")
        async with registries(url, 1) as (registry,):
            with pytest.raises(RegistryPermissionError, match=denied_command):
                await registry.snapshot()


@pytest.mark.long
async def test_without_a_majority_of_sentinels_every_replica_must_acknowledge(
    replicated_redis: SentinelDeployment,
) -> None:
    """The client may have been cut off together with the primary, and a missing replica may be its successor."""
    primary = replicated_redis.master
    replica = replicated_redis.replica
    async with registries(replicated_redis.url, 1) as (registry,):
        await registry.snapshot()
        for sentinel in replicated_redis.sentinels[1:]:
            sentinel.kill()
        with primary.client() as client:
            client.execute_command("CLIENT", "KILL", "TYPE", "normal")
        await asyncio.sleep(REPORT_TTL_SECONDS)
        await retry_until_available(lambda: registry.register(instance("a")))

        replica.kill()
        await asyncio.sleep(REPORT_TTL_SECONDS)
        with pytest.raises(RegistryUnavailableError, match="did not respond"):
            await registry.snapshot()


@pytest.mark.parametrize("back", [False, True], ids=["asked", "answered"])
async def test_registry_loses_no_change_when_connection_resets_at_any_byte(
    redis_url: str, redis_server: RedisDatabases, back: bool
) -> None:
    path = redis_url.rpartition("/")[2]
    with proxies([(redis_server.host, redis_server.port)]) as (proxy,):
        cut = f"redis://{LOOPBACK}:{proxy.port}/{path}"
        async with registries(cut, 1) as (owner,), registries(redis_url, 1) as (reader,):
            generation = await owner.register(instance("a", ttl_ms=LONG_TTL_MS))
            expected_state = InstanceState.READY
            for count in range(0, 124, 4) if back else range(0, 700, 23):
                proxy.reset_after(count, inbound=back)
                expected_state = InstanceState.PAUSED if expected_state is InstanceState.READY else InstanceState.READY
                revision = (await reader.snapshot()).revision
                await retry_until_available(lambda: owner.set_state("orders", "a", generation, expected_state))  # noqa: B023 - called immediately
                assert (
                    await retry_until_available(lambda: owner.heartbeat("orders", "a", generation, InstanceLoad()))
                    is not None
                )
                assert await reader.wait_for_change(revision, 60) > revision
                assert states(await reader.snapshot()) == {"a": expected_state}
        assert proxy.reset_count > 20


@pytest.mark.long  # starts a Redis Cluster of its own
async def test_registry_switches_to_new_slot_owner_when_cluster_master_hangs() -> None:
    """As when a master's host disappears and its replica takes over: no connection is refused or reset."""
    with redis_cluster() as cluster:
        silent = cluster.owner("mq:{test}:state")
        others = [node for node in cluster.nodes if node is not silent]
        async with registries(cluster.url, 1) as (registry,):
            assert (await registry.snapshot()).services == {}
            silent.process.pause()
            with pytest.raises(RegistryUnavailableError, match="did not respond"):
                await registry.snapshot()
            with others[0].client() as client:
                heir = client.execute_command("CLUSTER", "MYID")
            for node in others:
                with node.client() as client:
                    client.execute_command("CONFIG", "SET", "cluster-require-full-coverage", "no")
                    client.execute_command("CLUSTER", "SETSLOT", key_slot(b"mq:{test}:state"), "NODE", heir)
            assert (await retry_until_available(registry.snapshot)).services == {}

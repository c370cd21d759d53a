"""Smoke tests of the registry and store on each Redis topology, and topology-specific tests.

`make test-all SUITE=contract` also runs the full suites on Redis Cluster.
"""

import asyncio
import gc
import itertools
from collections.abc import Iterator
from contextlib import suppress

import pytest
import redis

from meshq import backends
from meshq.core.jobs.record import JobQuery
from meshq.core.jobs.updates import Accept
from meshq.core.names import OPERATOR_NAME
from meshq.core.registry.instances import InstanceLoad, InstanceState
from meshq.interfaces import (
    RegistryPermissionError,
    RegistryUnavailableError,
    Store,
    StoreUnavailableError,
)
from meshq.redis.remote import RemoteRedis
from meshq.redis.sentinel import SentinelClient
from meshq.redis.url import parse_redis_url
from meshq.registry.redis.administration import RedisServerAdmin, RedisUserAdmin
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from tests.contract.broker.backends import eventually
from tests.contract.registry.backends import get_only_instance, make_instance
from tests.contract.registry.operations import exercise_all_operations, open_registry_and_store
from tests.contract.store.backends import LONG_TTL_SECONDS
from tests.support.servers.find import dedicated_redis
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.redis_sets import MASTER, PASSWORD, RedisCluster, SentinelDeployment, TlsRedis, tls_redis
from tests.support.users import MESH, RedisUsers, operator_url

pytestmark = pytest.mark.redis


@pytest.fixture(scope="module")
def tls_server() -> Iterator[TlsRedis]:
    with tls_redis() as server:
        yield server


# --- restricted users -------------------------------------------------------------------------------------------------


async def test_control_plane_acl_allows_all_mesh_operations_but_denies_keys_outside_the_mesh(redis_url: str) -> None:
    async with open_registry_and_store(operator_url(redis_url)) as (registry, store):
        await exercise_all_operations(registry, store)
    with redis.Redis.from_url(operator_url(redis_url)) as other:
        for args in (
            ("GET", "other"),
            ("SET", "mq:{other}:state", 1),
            ("HGETALL", "mq:{testing:orders}:inst"),
            ("KEYS", "*"),
        ):
            with pytest.raises(redis.exceptions.NoPermissionError):
                other.execute_command(*args)
        for args in ("'GET', 'other'", "'KEYS', '*'"):
            code = f"#!lua name=mine\nredis.register_function('mine', function() return redis.call({args}) end)"
            other.execute_command("FUNCTION", "LOAD", "REPLACE", code)
            with pytest.raises(redis.exceptions.ResponseError, match=r"The user executing|ACL failure in script"):
                other.fcall("mine", 0)


async def test_operations_work_without_info_and_role_permissions(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.user_name(OPERATOR_NAME), "-info", "-role")
    async with open_registry_and_store(users.url_for(OPERATOR_NAME)) as (registry, store):
        await exercise_all_operations(registry, store)


async def test_missing_permission_is_named_in_error(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.user_name(OPERATOR_NAME), "resetkeys", "~elsewhere:*")
    async with open_registry_and_store(users.url_for(OPERATOR_NAME)) as (registry, store):
        with pytest.raises(
            RegistryUnavailableError,
            match=r"denied a command: .*[Nn]o permissions.*; the user lacks permissions .* that meshq needs",
        ):
            await registry.snapshot()
        with pytest.raises(
            StoreUnavailableError,
            match=r"denied a command: .*[Nn]o permissions.*; the user lacks permissions .* that meshq needs",
        ):
            await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)


async def test_command_denied_inside_a_function_is_reported_as_a_missing_permission(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.user_name(OPERATOR_NAME), "-zadd")
    async with open_registry_and_store(users.url_for(OPERATOR_NAME)) as (registry, _):
        with pytest.raises(RegistryPermissionError, match=r"ZADD.*meshq policy apply"):
            await registry.register(make_instance())


async def test_command_disabled_on_the_server_is_not_mistaken_for_corrupt_data() -> None:
    with dedicated_redis({"rename-command": 'HGETALL ""'}) as server:
        async with open_registry_and_store(server.url) as (registry, _):
            with pytest.raises(RegistryUnavailableError, match="HGETALL is unknown or disabled"):
                await registry.subscriptions.list_subscriptions(["orders"])


# --- Cluster ----------------------------------------------------------------------------------------------------------


async def test_registry_and_store_work_on_redis_cluster(redis_cluster: RedisCluster) -> None:
    redis_cluster.flush()
    users = RedisUsers(redis_cluster.url, servers=[node.url for node in redis_cluster.nodes])
    async with open_registry_and_store(users.url_for(OPERATOR_NAME)) as (registry, store):
        await exercise_all_operations(registry, store)
    filled = []
    for node in redis_cluster.nodes:
        with node.client() as client:
            filled.append(client.dbsize())
    assert all(filled), "every server has some"


async def test_forged_history_name_does_not_fail_listings_on_redis_cluster(redis_cluster: RedisCluster) -> None:
    redis_cluster.flush()
    histories_key = "meshq:test:{quota}:jobs"
    async with open_registry_and_store(redis_cluster.url) as (_, store):
        await store.jobs.update_jobs("orders", "shop", {"shop-1": Accept()})
        with redis_cluster.owner(histories_key).client() as client:
            client.hset(histories_key, "}/evil", "1")
        jobs, _ = await store.jobs.list_jobs(JobQuery(), now_ms=7)
    assert [job.id for job in jobs] == ["shop-1"]


async def test_registry_and_store_survive_slot_migration(redis_cluster: RedisCluster) -> None:
    redis_cluster.flush()
    async with open_registry_and_store(redis_cluster.url) as (registry, store):
        generation = await registry.register(make_instance())
        with redis_cluster.migrating_slot("meshq:test:claim:{orders}:new"):
            assert await store.leases.acquire_lease("new", "a", LONG_TTL_SECONDS)
            assert await store.leases.acquire_lease("new", "b", LONG_TTL_SECONDS) is False
        with (
            redis_cluster.migrating_slot("mq:{test:new}:inst"),
            pytest.raises(RegistryUnavailableError, match="is migrating the keys"),
        ):
            await registry.register(make_instance("a", service="new"))
        await registry.register(make_instance("a", service="new"))
        assert len((await registry.snapshot()).services) == 2
        for key in ("mq:{test:orders}:inst", "mq:{test}:state", "meshq:test:claim:{orders}:r"):
            with redis_cluster.migrating_slot(key):
                pass
            assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is not None
            await registry.set_state("orders", "a", generation, InstanceState.READY)
            assert await store.leases.acquire_lease(key, "a", LONG_TTL_SECONDS)
        assert len((await registry.snapshot()).services) == 2


async def test_registry_and_store_recover_after_cluster_node_failure(redis_cluster: RedisCluster) -> None:
    redis_cluster.flush()
    lost = redis_cluster.owner("mq:{test}:state")
    async with open_registry_and_store(redis_cluster.url) as (registry, store):
        await registry.register(make_instance())
        lost.kill()
        try:
            with pytest.raises(RegistryUnavailableError, match=r"Redis at the cluster at 127\.0\.0\.1:\d+, "):
                await registry.snapshot()
            with suppress(StoreUnavailableError):
                await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
        finally:
            await asyncio.to_thread(lost.start)
            await asyncio.to_thread(redis_cluster.wait_healthy)
        assert (await registry.snapshot()).revision == 0, "the mesh-wide keys were lost"
        await wait_for_store_recovery(store)


async def wait_for_store_recovery(store: Store) -> None:
    async def starts() -> bool:
        with suppress(StoreUnavailableError):
            return await store.leases.acquire_lease("again", "a", LONG_TTL_SECONDS)
        return False

    await eventually(starts)


# --- Sentinel -------------------------------------------------------------------------------------------------------------------


async def test_registry_and_store_work_through_sentinel(redis_sentinel: SentinelDeployment) -> None:
    redis_sentinel.flush()
    async with open_registry_and_store(redis_sentinel.url) as (registry, store):
        await exercise_all_operations(registry, store)


async def test_unreachable_sentinels_are_skipped(redis_sentinel: SentinelDeployment) -> None:
    url = redis_sentinel.url.replace("@", "@127.0.0.1:1,nowhere.invalid,")
    async with open_registry_and_store(url) as (registry, _):
        async with asyncio.timeout(20):
            await registry.snapshot()


async def test_process_keeps_one_connection_to_each_sentinel(redis_sentinel: SentinelDeployment) -> None:
    def count_clients() -> set[int]:
        return {sentinel.count_clients(last_command="sentinel|master") for sentinel in redis_sentinel.sentinels}

    async def has_clients(count: int) -> bool:
        return count_clients() == {count}

    redis_sentinel.flush()
    registry, store = backends.create_registry_and_store(redis_sentinel.url, MESH, SystemClock())
    try:
        await exercise_all_operations(registry, store)
        await eventually(lambda: has_clients(1))
    finally:
        await registry.close()
        await store.close()
    await eventually(lambda: has_clients(0))


async def test_cancelled_sentinel_query_leaks_no_connection(redis_sentinel: SentinelDeployment) -> None:
    """A leaked connection fails this test with a ResourceWarning, at the latest when the event loop closes."""

    async def list_servers() -> list[tuple[str, int]]:
        async with SentinelClient(parse_redis_url(redis_sentinel.url), tls=None) as sentinels:
            return await sentinels.list_servers()

    for iterations in itertools.count():
        query = asyncio.create_task(list_servers())
        for _ in range(iterations):
            await asyncio.sleep(0)
        cancelled = query.cancel()
        await asyncio.wait([query])
        if not cancelled:
            break
    assert query.result() == [("127.0.0.1", redis_sentinel.master.port), ("127.0.0.1", redis_sentinel.replica.port)]


async def test_cancelled_user_listing_leaks_no_connection(redis_url: str) -> None:
    """A leaked connection fails this test with a ResourceWarning."""
    admin = RedisUserAdmin(RemoteRedis(redis_url))
    await admin.discover_servers()
    for iterations in itertools.count():
        listing = asyncio.create_task(admin.run_on_servers(RedisServerAdmin.list_user_names))
        for _ in range(iterations):
            await asyncio.sleep(0)
        cancelled = listing.cancel()
        await asyncio.wait([listing])
        if not cancelled:
            break
    gc.collect()
    (names,) = listing.result().values()
    assert "default" in names


async def test_sentinel_login_falls_back_to_master_password(redis_sentinel: SentinelDeployment) -> None:
    watch = {
        "requirepass": PASSWORD,
        "sentinel monitor": f"other 127.0.0.1 {redis_sentinel.master.port} 1",
        "sentinel auth-pass": f"other {PASSWORD}",
    }
    sentinel = redis_sentinel.extra_sentinel(watch)
    await asyncio.to_thread(sentinel.start)
    try:
        async with open_registry_and_store(f"redis+sentinel://:{PASSWORD}@127.0.0.1:{sentinel.port}/other") as (
            registry,
            _,
        ):
            await registry.snapshot()
    finally:
        sentinel.kill()


# --- TLS ------------------------------------------------------------------------------------------------------------------------


async def test_tls_connections_survive_certificate_rotation(tls_server: TlsRedis) -> None:
    files = (tls_server.ca, tls_server.cert, tls_server.key)
    registry, store = backends.create_registry_and_store(tls_server.url, MESH, SystemClock(), files)
    try:
        await store.open()
        await registry.register(make_instance())
        await asyncio.to_thread(tls_server.rotate_certificates)
        generation = await registry.register(make_instance())
        assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is not None
        assert get_only_instance(await registry.snapshot()).state is InstanceState.READY
        await wait_for_store_recovery(store)
    finally:
        await registry.close()
        await store.close()


async def test_untrusted_certificate_error_suggests_setting_ca(tls_server: TlsRedis) -> None:
    async with open_registry_and_store(tls_server.url) as (registry, store):
        with pytest.raises(
            RegistryUnavailableError, match=r"has a certificate that meshq does not trust: .*; set MESHQ_TLS_CA"
        ):
            await registry.snapshot()
        with pytest.raises(
            StoreUnavailableError, match=r"has a certificate that meshq does not trust: .*; set MESHQ_TLS_CA"
        ):
            await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)


# --- error messages ---------------------------------------------------------------------------------------------------


async def get_register_error(url: str) -> str:
    registry = RedisRegistry(RemoteRedis(url), MESH)
    try:
        with pytest.raises(RegistryUnavailableError) as raised:
            await registry.register(make_instance())
        return str(raised.value)
    finally:
        await registry.close()


async def test_misconfigured_url_errors_name_the_cause(
    redis_server: RedisDatabases, redis_cluster: RedisCluster, redis_sentinel: SentinelDeployment, free_port: int
) -> None:
    address = f"{redis_server.host}:{redis_server.port}"
    cluster = redis_cluster.owner("meshq:test:claim:{orders}:r").port
    elsewhere = next(node.port for node in redis_cluster.nodes if node.port != cluster)
    assert "is not a cluster: use redis:// or redis+sentinel:// in MESHQ_REGISTRY_URL" in await get_register_error(
        f"redis+cluster://{address}"
    )
    assert "does that port expect TLS?" in await get_register_error(f"rediss://{address}")
    assert "does not accept connections" in await get_register_error(f"redis://127.0.0.1:{free_port}")
    assert "check MESHQ_REGISTRY_URL and the DNS" in await get_register_error("redis://nowhere.invalid")
    assert "does not accept connections" in await get_register_error(f"redis+cluster://127.0.0.1:{free_port}")
    assert "does not accept connections" in await get_register_error(f"redis+sentinel://127.0.0.1:{free_port}/mesh")
    assert "rejected the user or password" in await get_register_error(f"redis://me:wrong@{address}")
    replica = redis_sentinel.replica
    assert "is a replica" in await get_register_error(f"redis://:{PASSWORD}@127.0.0.1:{replica.port}")
    unknown_master_url = redis_sentinel.url.replace(f"/{MASTER}?", "/nobody?")
    assert "know no primary 'nobody'" in await get_register_error(unknown_master_url)
    assert "set sentinel_password" in await get_register_error(redis_sentinel.url.partition("?")[0])
    async with open_registry_and_store(f"redis://127.0.0.1:{elsewhere}") as (_, store):
        with pytest.raises(
            StoreUnavailableError, match=r"is a cluster node: use redis\+cluster:// in MESHQ_REGISTRY_URL"
        ):
            await store.leases.acquire_lease("orders", "a", LONG_TTL_SECONDS)

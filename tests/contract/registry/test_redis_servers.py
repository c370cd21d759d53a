"""One life of registry and store on each kind of Redis, and what only that kind can show. The whole suites run on all of them in
`make contract`."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest
import redis

from meshq.adapters import factory as choose
from meshq.adapters.clock import SystemClock
from meshq.adapters.redis.connection import Sentinels
from meshq.adapters.redis.registry import RedisRegistry
from meshq.adapters.redis.store import RedisStore
from meshq.adapters.redis.url import parse
from meshq.adapters.tls import Renewed
from meshq.core.delivery.idempotency import Key
from meshq.core.names import OPERATOR
from meshq.core.registry.instances import Load, State
from meshq.core.registry.load_reports import Report
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import (
    Announced,
    NotAllowed,
    Once,
    OnceState,
    Registry,
    RegistryAway,
    RequestRecord,
    Store,
    StoreAway,
)
from tests.contract.broker.backends import eventually
from tests.contract.registry.backends import PROMPTLY, instance, only, waiting
from tests.contract.store.backends import LONG, PATIENCE
from tests.support.servers.find import own_redis
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.redis_sets import MASTER, PASSWORD, RedisCluster, Sentinel, TlsRedis, tls_redis
from tests.support.users import MESH, RedisUsers, limited

pytestmark = pytest.mark.redis


@pytest.fixture(scope="module")
def secure() -> Iterator[TlsRedis]:
    with tls_redis() as server:
        yield server


@asynccontextmanager
async def both(url: str, tls: Renewed | None = None) -> AsyncIterator[tuple[RedisRegistry, RedisStore]]:
    registry, store = RedisRegistry(url, MESH, tls=tls), RedisStore(url, MESH, tls=tls, seconds=PATIENCE)
    try:
        yield registry, store
    finally:
        await registry.close()
        await store.close()


async def live(registry: Registry, store: Store) -> None:
    """Something of everything."""
    empty = (await registry.snapshot()).revision
    watch = await waiting(registry.changed(empty, 90))
    generation = await registry.register(instance())
    assert await asyncio.wait_for(watch, PROMPTLY) > empty
    for n in range(20):
        await registry.register(instance("a", service=f"service-{n}"))
    await registry.put_policy("orders", Policy("orders", fallback=(1,)))
    await registry.called("shop", ["orders.v2", "service-1.v2"])
    assert list(await registry.callers("orders")) == [(2, "shop")]
    assert await registry.pause("orders", "a", "by hand", None, None)
    after, _ = await registry.announced(Announced.WAKES, "", 0)
    assert await registry.renew("orders", "a", generation, Load(1, 2), Report(slots=2)) is not None
    assert [each.report for each in await registry.reports()] == [Report(slots=2)]
    await registry.announce(Announced.WAKES, ["stock.v1"])
    assert (await registry.announced(Announced.WAKES, after, 5))[1] == ("stock.v1",)
    picture = await registry.snapshot()
    assert (only(picture).state, only(picture).load) == (State.PAUSED, Load(1, 2))
    assert len(picture.services) == 21
    assert list(picture.policies) == ["orders"]
    await registry.deregister("orders", "a", generation)
    assert await registry.retire("orders", 2)
    for n in range(5):
        assert await store.once(Key(f"service-{n}", "k", "d"), "me", LONG) == Once(OnceState.NEW)
        await store.done(Key(f"service-{n}", "k", "d"), "me", b"yes", 200, LONG)
        assert await store.once(Key(f"service-{n}", "k", "d"), "you", LONG) == Once(OnceState.DONE, b"yes")
        await store.completed("shop", f"r{n}", f"service-{n}", b"result", 200)
        assert await store.request("shop", f"r{n}") == RequestRecord(b"result", f"service-{n}")


# --- users with few rights ------------------------------------------------------------------------------------------------------


async def test_a_user_with_the_rights_of_the_mesh_needs_no_more(redis_url: str) -> None:
    async with both(limited(redis_url)) as (registry, store):
        await live(registry, store)
    with redis.Redis.from_url(limited(redis_url)) as other:
        for words in (
            ("GET", "other"),
            ("SET", "mq:{other}:state", 1),
            ("HGETALL", "mq:{testing:orders}:inst"),
            ("KEYS", "*"),
        ):
            with pytest.raises(redis.exceptions.NoPermissionError):
                other.execute_command(*words)
        for words in ("'GET', 'other'", "'KEYS', '*'"):
            code = f"#!lua name=mine\nredis.register_function('mine', function() return redis.call({words}) end)"
            other.execute_command("FUNCTION", "LOAD", "REPLACE", code)
            with pytest.raises(redis.exceptions.ResponseError, match=r"The user executing|ACL failure in script"):
                other.fcall("mine", 0)


async def test_without_the_right_to_ask_for_the_server_all_else_works(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.name(OPERATOR), "-info", "-role")
    async with both(users.of(OPERATOR)) as (registry, store):
        await live(registry, store)


async def test_a_missing_right_is_named(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.name(OPERATOR), "resetkeys", "~elsewhere:*")
    async with both(users.of(OPERATOR)) as (registry, store):
        with pytest.raises(
            RegistryAway, match=r"refuses a command: .*[Nn]o permissions.*; give the user the rights that meshq needs"
        ):
            await registry.snapshot()
        with pytest.raises(
            StoreAway, match=r"refuses a command: .*[Nn]o permissions.*; give the user the rights that meshq needs"
        ):
            await store.start("orders", ["r"])


async def test_command_denied_inside_a_function_is_reported_as_a_missing_permission(redis_url: str) -> None:
    users = RedisUsers(redis_url)
    with redis.Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", users.name(OPERATOR), "-zadd")
    async with both(users.of(OPERATOR)) as (registry, _):
        with pytest.raises(NotAllowed, match=r"ZADD.*meshq policy apply"):
            await registry.register(instance())


async def test_command_disabled_on_the_server_is_not_mistaken_for_corrupt_data() -> None:
    with own_redis({"rename-command": 'HGETALL ""'}) as server:
        async with both(server.url) as (registry, _):
            with pytest.raises(RegistryAway, match="HGETALL is unknown or disabled"):
                await registry.subscriptions_of(["orders"])


# --- a cluster ------------------------------------------------------------------------------------------------------------------


async def test_a_cluster(redis_cluster: RedisCluster) -> None:
    redis_cluster.empty()
    users = RedisUsers(redis_cluster.url, servers=[node.url for node in redis_cluster.nodes])
    async with both(users.of(OPERATOR)) as (registry, store):
        await live(registry, store)
    filled = []
    for node in redis_cluster.nodes:
        with node.client() as client:
            filled.append(client.dbsize())
    assert all(filled), "every server has some"


async def test_slots_that_move_disturb_nobody(redis_cluster: RedisCluster) -> None:
    redis_cluster.empty()
    async with both(redis_cluster.url) as (registry, store):
        generation = await registry.register(instance())
        with redis_cluster.moving("meshq:test:claim:{orders}:new"):
            assert await store.start("orders", ["new"]) == [True]
            assert await store.cancel("orders", "new") is False
        with redis_cluster.moving("mq:{test:new}:inst"), pytest.raises(RegistryAway, match="is moving the keys"):
            await registry.register(instance("a", service="new"))
        await registry.register(instance("a", service="new"))
        assert len((await registry.snapshot()).services) == 2
        for key in ("mq:{test:orders}:inst", "mq:{test}:state", "meshq:test:claim:{orders}:r"):
            with redis_cluster.moving(key):
                pass
            assert await registry.renew("orders", "a", generation, Load()) is not None
            await registry.set_state("orders", "a", generation, State.READY)
            assert await store.start("orders", [key]) == [True]
        assert len((await registry.snapshot()).services) == 2


async def test_a_server_of_a_cluster_that_is_gone(redis_cluster: RedisCluster) -> None:
    redis_cluster.empty()
    lost = redis_cluster.owner("mq:{test}:state")
    async with both(redis_cluster.url) as (registry, store):
        await registry.register(instance())
        lost.kill()
        try:
            with pytest.raises(RegistryAway, match=r"Redis at the cluster at 127\.0\.0\.1:\d+, "):
                await registry.snapshot()
            with suppress(StoreAway):
                await store.start("orders", ["r"])
        finally:
            await asyncio.to_thread(lost.start)
            await asyncio.to_thread(redis_cluster.wait_whole)
        assert (await registry.snapshot()).revision == 0, "that server lost what the mesh as a whole was"
        await starts_again(store)


async def starts_again(store: Store) -> None:
    async def starts() -> bool:
        with suppress(StoreAway):
            return await store.start("orders", ["again"]) == [True]
        return False

    await eventually(starts)


# --- Sentinel -------------------------------------------------------------------------------------------------------------------


async def test_a_master_that_sentinels_name(redis_sentinel: Sentinel) -> None:
    redis_sentinel.empty()
    async with both(redis_sentinel.url) as (registry, store):
        await live(registry, store)


async def test_sentinels_that_are_gone_cost_nothing(redis_sentinel: Sentinel) -> None:
    url = redis_sentinel.url.replace("@", "@127.0.0.1:1,nowhere.invalid,")
    async with both(url) as (registry, _):
        async with asyncio.timeout(20):
            await registry.snapshot()


async def test_a_question_to_sentinels_that_is_cancelled_at_any_step_leaves_no_connection(
    redis_sentinel: Sentinel,
) -> None:
    """Slow Sentinels are cancelled whenever another has answered. A connection that stays open fails this test with a
    ResourceWarning, at the latest when the event loop closes."""
    sentinels = Sentinels(parse(redis_sentinel.url), PATIENCE, None)
    for turns in itertools.count():
        asking = asyncio.create_task(sentinels.discover_master(MASTER))
        for _ in range(turns):
            await asyncio.sleep(0)
        cancelled = asking.cancel()
        await asyncio.wait([asking])
        if not cancelled:
            break
    assert asking.result() == ("127.0.0.1", redis_sentinel.master.port)


async def test_one_password_for_all_need_be_given_once(redis_sentinel: Sentinel) -> None:
    watch = {
        "requirepass": PASSWORD,
        "sentinel monitor": f"other 127.0.0.1 {redis_sentinel.master.port} 1",
        "sentinel auth-pass": f"other {PASSWORD}",
    }
    sentinel = redis_sentinel.extra_sentinel(watch)
    await asyncio.to_thread(sentinel.start)
    try:
        async with both(f"redis+sentinel://:{PASSWORD}@127.0.0.1:{sentinel.port}/other") as (registry, _):
            await registry.snapshot()
    finally:
        sentinel.kill()


# --- TLS ------------------------------------------------------------------------------------------------------------------------


async def test_tls_with_certificates_that_are_renewed(secure: TlsRedis) -> None:
    files = (secure.ca, secure.cert, secure.key)
    registry = choose.registry(secure.url, MESH, SystemClock(), files)
    store = choose.store(secure.url, MESH, SystemClock(), files)
    try:
        await store.open()
        await registry.register(instance())
        await asyncio.to_thread(secure.renew_certificates)
        generation = await registry.register(instance())
        assert await registry.renew("orders", "a", generation, Load()) is not None
        assert only(await registry.snapshot()).state is State.READY
        await starts_again(store)
    finally:
        await registry.close()
        await store.close()


async def test_a_certificate_that_is_not_trusted(secure: TlsRedis) -> None:
    async with both(secure.url) as (registry, store):
        with pytest.raises(RegistryAway, match=r"has a certificate that meshq does not trust: .*; set MESHQ_TLS_CA"):
            await registry.snapshot()
        with pytest.raises(StoreAway, match=r"has a certificate that meshq does not trust: .*; set MESHQ_TLS_CA"):
            await store.start("orders", ["r"])


# --- what is wrong is said --------------------------------------------------------------------------------------------------------


async def refusal(url: str) -> str:
    registry = RedisRegistry(url, MESH)
    try:
        with pytest.raises(RegistryAway) as raised:
            await registry.register(instance())
        return str(raised.value)
    finally:
        await registry.close()


async def test_a_wrong_kind_of_server_is_named(
    redis_server: RedisDatabases, redis_cluster: RedisCluster, redis_sentinel: Sentinel, free_port: int
) -> None:
    plain = f"{redis_server.host}:{redis_server.port}"
    cluster = redis_cluster.owner("meshq:test:claim:{orders}:r").port
    elsewhere = next(node.port for node in redis_cluster.nodes if node.port != cluster)
    assert "is not a cluster: give MESHQ_REGISTRY_URL as redis://" in await refusal(f"redis+cluster://{plain}")
    assert "does that port expect TLS?" in await refusal(f"rediss://{plain}")
    assert "does not accept connections" in await refusal(f"redis://127.0.0.1:{free_port}")
    assert "check MESHQ_REGISTRY_URL and the DNS" in await refusal("redis://nowhere.invalid")
    assert "does not accept connections" in await refusal(f"redis+cluster://127.0.0.1:{free_port}")
    assert "does not accept connections" in await refusal(f"redis+sentinel://127.0.0.1:{free_port}/mesh")
    assert "refuses the user or the password" in await refusal(f"redis://me:wrong@{plain}")
    replica = redis_sentinel.replica
    assert "is a replica" in await refusal(f"redis://:{PASSWORD}@127.0.0.1:{replica.port}")
    nobody = redis_sentinel.url.replace(f"/{MASTER}?", "/nobody?")
    assert "know no running master 'nobody'" in await refusal(nobody)
    async with both(f"redis://127.0.0.1:{elsewhere}") as (_, store):
        with pytest.raises(StoreAway, match=r"is a server of a cluster: give MESHQ_REGISTRY_URL as redis\+cluster://"):
            await store.start("orders", ["r"])

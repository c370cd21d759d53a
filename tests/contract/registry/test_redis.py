"""Tests specific to the Redis registry: outages, lost functions, and records written by other clients."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgpack
import pytest

from meshq.core.registry.capture import TABLE_PREFIX, CaptureTable, ServicePort
from meshq.core.registry.instances import (
    DOWN_RETENTION_MS,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    Snapshot,
)
from meshq.core.registry.recovery import LostServiceData
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.scope import Scope
from meshq.interfaces import FencedError, Registry, RegistryUnavailableError
from meshq.redis.library import function_name
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.change_log import MAX_SCOPED_CHANGES
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.registry import RedisRegistry
from tests.contract.registry.backends import (
    DOWN_AFTER_TTLS,
    LONG_TTL_MS,
    TTL_MS,
    TTLS_PER_SECOND,
    WATCH_TIMEOUT_SECONDS,
    get_majors,
    get_only_instance,
    make_instance,
    start_watch,
)
from tests.contract.registry.redis_backends import RedisServersRegistryBackend
from tests.support.servers.redis import RedisServer
from tests.support.users import operator_url

pytestmark = pytest.mark.redis

INSTANCES_KEY = "mq:{test:orders}:inst"
LEASES_KEY = "mq:{test:orders}:lease"
EVICTED_KEY = "mq:{test:orders}:evicted"
SERVICE_INFO_KEY = "mq:{test:orders}:info"
STATE_KEY = "mq:{test}:state"
LOG_KEY = "mq:{test}:log"


@pytest.fixture
def backend(redis_url: str) -> RedisServersRegistryBackend:
    return RedisServersRegistryBackend(operator_url(redis_url), redis_url)


def get_instance_ids(snapshot: Snapshot) -> list[str]:
    return [i.id for i in snapshot.services["orders"].instances]


async def assert_unavailable(registry: Registry, generation: int) -> None:
    for call in (
        registry.register(make_instance()),
        registry.heartbeat("orders", "a", generation, InstanceLoad()),
        registry.set_state("orders", "a", generation, InstanceState.READY),
        registry.deregister("orders", "a", generation),
        registry.snapshot(),
        registry.wait_for_change(0, 90),
    ):
        with pytest.raises(RegistryUnavailableError, match=r"Redis at 127\.0\.0\.1:\d+ "):
            await asyncio.wait_for(call, WATCH_TIMEOUT_SECONDS)  # `wait_for_change` must not block for its 90 s


async def test_registry_fails_fast_while_redis_is_down_and_recovers(fault_redis: RedisServer) -> None:
    registry = RedisRegistry(RemoteRedis(fault_redis.url), "test", ttl_ms=10_000)
    try:
        generation = await registry.register(make_instance())
        watch = asyncio.ensure_future(registry.wait_for_change((await registry.snapshot()).revision, 90))
        await asyncio.to_thread(fault_redis.kill)
        with pytest.raises(RegistryUnavailableError):
            await asyncio.wait_for(watch, WATCH_TIMEOUT_SECONDS)
        await assert_unavailable(registry, generation)
        await asyncio.to_thread(fault_redis.start)
        assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is None, "Redis lost its data"
        assert (await registry.snapshot()).services == {}
        again = await registry.register(make_instance())
        assert again > generation
        assert get_instance_ids(await registry.snapshot()) == ["a"]
    finally:
        await registry.close()


async def test_broken_idle_connection_is_replaced_without_failing_a_call(fault_redis: RedisServer) -> None:
    registry = RedisRegistry(RemoteRedis(fault_redis.url), "test")
    try:
        await registry.register(make_instance())
        await asyncio.to_thread(fault_redis.stop)
        await asyncio.to_thread(fault_redis.start)
        assert await registry.register(make_instance()) > 0
    finally:
        await registry.close()


async def test_unresponsive_redis_raises_unavailable_error() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    server = await asyncio.start_server(silent, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    registry = RedisRegistry(RemoteRedis(f"redis://127.0.0.1:{port}"), "test")
    try:
        with pytest.raises(RegistryUnavailableError, match="did not respond within 2 s"):
            await asyncio.wait_for(registry.snapshot(), WATCH_TIMEOUT_SECONDS)
    finally:
        await registry.close()
        server.close()
        await server.wait_closed()


async def test_error_message_does_not_contain_password(fault_redis: RedisServer) -> None:
    registry = RedisRegistry(RemoteRedis(fault_redis.url.replace("redis://", "redis://me:tops3cret@")), "test")
    try:
        with pytest.raises(RegistryUnavailableError) as raised:
            await registry.snapshot()
        assert "tops3cret" not in str(raised.value)
    finally:
        await registry.close()


async def test_lua_functions_are_reloaded_after_function_flush(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    generation = await registry.register(make_instance())
    async with backend.redis() as client:
        for call in (
            lambda: registry.heartbeat("orders", "a", generation, InstanceLoad()),
            registry.snapshot,
            lambda: registry.set_state("orders", "a", generation, InstanceState.PAUSED),
            lambda: registry.register(make_instance("b")),
        ):
            await client.function_flush()
            await call()
    assert get_instance_ids(await registry.snapshot()) == ["a", "b"]


async def test_service_keys_share_a_hash_slot_and_meshes_are_isolated(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    await registry.register(make_instance())
    other = RedisRegistry(RemoteRedis(backend.servers[0]), "other")
    try:
        assert (await other.snapshot()).services == {}
    finally:
        await other.close()
    async with backend.redis() as client:
        keys = {key.decode() for key in await client.keys()}
    service = {f"mq:{{test:orders}}:{name}" for name in ("inst", "lease", "ready", "info")}
    assert keys == service | {f"mq:{{test}}:{name}" for name in ("state", "log", "services")} | {"mq:{other}:state"}


async def test_deregistration_deletes_all_keys_except_major_versions(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    generation = await registry.register(make_instance(metadata={"zone": "eu-1"}))
    await registry.pause("orders", "a", "own", 60_000, generation)
    await registry.deregister("orders", "a", generation)
    async with backend.redis() as client:
        keys = {key.decode() for key in await client.keys() if b"orders" in key}
    assert keys == {SERVICE_INFO_KEY}


async def test_retiring_last_major_deletes_all_service_keys(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    generation = await registry.register(make_instance())
    await registry.deregister("orders", "a", generation)
    assert await registry.retire("orders", 2)
    async with backend.redis() as client:
        assert not [key for key in await client.keys() if b"orders" in key]
        assert await client.smembers("mq:{test}:services") == set()


async def write_raw_record(client: Any, instance_id: str, record: bytes) -> None:
    """Write a record directly, as another application or another meshq version could."""
    await client.hset(INSTANCES_KEY, mapping={instance_id: record, f"{instance_id}:status": "1 ready 0 0 1 400 0 0"})
    await client.zadd(LEASES_KEY, {instance_id: 2**50})


VALID_RECORD = {
    "version": "2.0.0",
    "order": "x",
    "majors": [2],
    "address": "",
    "endpoints": {},
    "ttl": 0,
    "workload": "",
    "inbox": 0,
}


async def test_unreadable_records_are_skipped_and_logged_once(
    backend: RedisServersRegistryBackend, caplog: pytest.LogCaptureFixture
) -> None:
    registry = await backend.connect()
    await registry.register(make_instance())
    broken = [
        b"",
        b"\xc1",
        b"\x93" * 2000,
        msgpack.packb([1, 2]),
        msgpack.packb({}),
        *(msgpack.packb(VALID_RECORD | {name: -1.5}) for name in ("version", "majors", "address", "endpoints", "ttl")),
        msgpack.packb(VALID_RECORD | {"version": "two"}),
        msgpack.packb(VALID_RECORD | {"endpoints": {"a": 1}}),
    ]
    async with backend.redis() as client:
        for n, record in enumerate(broken):
            await write_raw_record(client, f"broken-{n}", record)
        await client.zadd(LEASES_KEY, {"no-record": 2**50})
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            assert get_instance_ids(await registry.snapshot()) == ["a"]
    assert len(caplog.records) == len(broken) + 1


async def test_unknown_record_fields_are_ignored(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    await registry.register(make_instance())
    async with backend.redis() as client:
        await write_raw_record(client, "later", msgpack.packb(VALID_RECORD | {"colour": "blue", "9": [1]}))
    assert get_instance_ids(await registry.snapshot()) == ["a", "later"]


async def test_corrupt_instance_record_does_not_break_heartbeat_state_change_or_deregistration(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    async with backend.redis() as client:
        await registry.register(make_instance())
        for record in (b"\xc1", msgpack.packb({}), msgpack.packb({"majors": [2]}), msgpack.packb([1])):
            await write_raw_record(client, "a", record)
            assert await registry.heartbeat("orders", "a", 1, InstanceLoad()) is not None
            await registry.set_state("orders", "a", 1, InstanceState.PAUSED)
            await registry.deregister("orders", "a", 1)
    assert (await registry.snapshot()).services["orders"].instances == ()


async def test_unreadable_policy_allows_only_operators_and_is_logged_once(
    backend: RedisServersRegistryBackend, caplog: pytest.LogCaptureFixture
) -> None:
    registry = await backend.connect()
    await registry.put_policy("orders", Policy("orders", fallback=(1,)))
    await registry.put_policy("billing", Policy("billing", fallback=(1,)))
    async with backend.redis() as client:
        for broken in ("{", "[" * 50_000, '{"allow": {"one": 1}}', "7"):
            caplog.clear()
            await client.set("mq:{test:orders}/policy", f"1 {broken}")
            with caplog.at_level(logging.WARNING):
                for _ in range(3):
                    policies = (await registry.snapshot()).policies
                    assert policies["orders"].allow == {"meshq-control"}
                    assert policies["billing"].allow is None
            (message,) = caplog.messages
            assert "the route policy is corrupt or has an unknown format" in message


async def test_capture_table_is_skipped_if_malformed_or_under_a_service_name(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    table = CaptureTable(ports=(), callers=())
    for name in ("orders", f"{TABLE_PREFIX}a_shop", f"{TABLE_PREFIX}a_broken"):
        await registry.put_capture_table(name, table)
    async with backend.redis() as client:
        await client.set(f"mq:{{test:{TABLE_PREFIX}a_broken}}/policy", b"1 " + msgpack.packb([[["orders", "x"]], []]))
    assert (await registry.snapshot()).capture_tables == {f"{TABLE_PREFIX}a_shop": table}


async def test_evicted_instance_is_eventually_deleted_but_its_operator_pause_is_kept(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    generation = await registry.register(make_instance())
    assert await registry.pause("orders", "a", "broken disk", None, None)
    snapshot = await backend.wait_for_snapshot(
        registry, lambda observed: get_only_instance(observed).state is InstanceState.DOWN, 2.5
    )
    async with backend.redis() as client:
        seconds, _ = await client.time()
        await client.zadd(EVICTED_KEY, {"a": seconds * 1000 - DOWN_RETENTION_MS - 1000})
        await client.hset(STATE_KEY, "sweep", seconds * 1000)
        assert await registry.wait_for_change(snapshot.revision, 60) > snapshot.revision
        assert (await registry.snapshot()).services["orders"].instances == ()
        assert await client.exists(INSTANCES_KEY, LEASES_KEY, EVICTED_KEY) == 0
    assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is None
    await registry.register(make_instance())
    assert get_only_instance(await registry.snapshot()).commands == OperatorCommands(Pause("broken disk"))


async def test_retired_major_version_does_not_reappear_when_its_evicted_instance_is_deleted(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    await registry.register(make_instance("a", "1.0.0"))
    await registry.register(make_instance("b", "2.0.0", ttl_ms=LONG_TTL_MS))
    await backend.wait_for_snapshot(
        registry,
        lambda observed: InstanceState.DOWN in {i.state for i in observed.services["orders"].instances},
        DOWN_AFTER_TTLS,
    )
    assert await registry.retire("orders", 1)
    snapshot = await registry.snapshot()
    async with backend.redis() as client:
        seconds, _ = await client.time()
        await client.zadd(EVICTED_KEY, {"a": seconds * 1000 - DOWN_RETENTION_MS - 1000})
        await client.hset(STATE_KEY, "sweep", seconds * 1000)
    assert await registry.wait_for_change(snapshot.revision, 60) > snapshot.revision
    after = await registry.snapshot()
    assert (get_instance_ids(after), get_majors(after)) == (["b"], {2: "2.0.0"})


async def test_fencing_token_and_revision_keep_increasing_when_the_redis_clock_goes_back(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    await registry.register(make_instance())
    future = 2**51
    async with backend.redis() as client:
        status = (await client.hget(INSTANCES_KEY, "a:status")).decode().split()
        await client.hset(INSTANCES_KEY, "a:status", " ".join([str(future), *status[1:]]))
        await client.hset(STATE_KEY, "rev", f"{future}-1")
    assert await registry.register(make_instance()) == future + 1
    assert (await registry.snapshot()).revision == future + 1


# --- change log -------------------------------------------------------------------------------------------------------


async def test_wait_for_change_works_when_change_log_is_newer_than_stored_revision(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    await registry.register(make_instance())
    async with backend.redis() as client:
        await client.hdel(STATE_KEY, "rev")
        await client.xadd(LOG_KEY, {"x": "y"}, id="9999999999999-0")
    lost = await registry.wait_for_change(1, 60)
    assert lost == 0
    await registry.register(make_instance("b"))
    assert await registry.wait_for_change(lost, 60) == (await registry.snapshot()).revision > 0
    async with backend.redis() as client:
        assert await client.xlen(LOG_KEY) == 1


async def count_full_reads(client: Any) -> int:
    """Return the number of full service reads since the previous call."""
    stats = await client.info("commandstats")
    await client.config_resetstat()
    # two ZRANGE calls per read: leases and evicted instances
    return int(stats.get("cmdstat_zrange", {}).get("calls", 0)) // 2


async def test_watcher_reads_only_changed_services(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    await owner.register(make_instance("a", service="billing", ttl_ms=60_000))
    await owner.register(make_instance("b", "2.5.0", ttl_ms=60_000))
    generation = await owner.register(make_instance("a", ttl_ms=60_000))
    before = await reader.snapshot()
    async with backend.redis() as client:
        await count_full_reads(client)
        await owner.set_state("orders", "a", generation, InstanceState.PAUSED)
        assert await reader.wait_for_change(before.revision, 60) > before.revision
        paused = await reader.snapshot()
        await owner.put_policy("orders", Policy("orders", fallback=(1,)))
        await owner.register(make_instance("c", service="new", ttl_ms=60_000))
        assert await reader.wait_for_change(paused.revision, 60) > paused.revision
        snapshot = await reader.snapshot()
        assert await count_full_reads(client) == 1, "only the one that is new"
        assert snapshot.services["billing"] is before.services["billing"]
        assert {i.id: i.state for i in paused.services["orders"].instances} == {
            "a": InstanceState.PAUSED,
            "b": InstanceState.READY,
        }
        assert get_majors(paused) == {2: "2.5.0"}
        assert list(snapshot.policies) == ["orders"]
        await owner.deregister("orders", "a", generation)
        assert await reader.wait_for_change(snapshot.revision, 60) > snapshot.revision
        after_removal = await reader.snapshot()
        assert get_instance_ids(after_removal) == ["b"]
        assert await count_full_reads(client) == 0
        assert replace(await reader.snapshot(), revision=0) == replace(after_removal, revision=0)
        assert await count_full_reads(client) == 3, "a client that does not watch reads everything"


async def test_gap_in_change_log_triggers_full_read(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance("a", ttl_ms=60_000))
    before = await reader.snapshot()
    await owner.deregister("orders", "a", generation)
    await owner.register(make_instance("b", service="billing", ttl_ms=60_000))
    async with backend.redis() as client:
        await client.xtrim(LOG_KEY, maxlen=1, approximate=False)
        await count_full_reads(client)
        assert await reader.wait_for_change(before.revision, 60) > before.revision
        snapshot = await reader.snapshot()
        assert await count_full_reads(client) == 2, "all of them"
    assert snapshot.services["orders"].instances == ()
    assert [i.id for i in snapshot.services["billing"].instances] == ["b"]


async def test_wait_for_change_returns_after_redis_loses_its_data(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    await owner.register(make_instance("a"))
    before = await reader.snapshot()
    assert before.epoch
    watch = await start_watch(reader.wait_for_change(before.revision, 90))
    await backend.lose_data()
    await owner.register(make_instance("b"))
    assert await asyncio.wait_for(watch, WATCH_TIMEOUT_SECONDS) != before.revision
    after = await reader.snapshot()
    assert after.epoch not in ("", before.epoch)
    assert get_instance_ids(after) == ["b"]


async def test_watcher_notifications_are_rate_limited_under_rapid_changes(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance("a", ttl_ms=60_000))
    started_at = asyncio.get_running_loop().time()
    notified = 0

    async def follow() -> None:
        nonlocal notified
        revision = (await reader.snapshot()).revision
        while True:
            new = await reader.wait_for_change(revision, 60)
            notified += new != revision
            revision = (await reader.snapshot()).revision

    following = asyncio.ensure_future(follow())
    states = (InstanceState.READY, InstanceState.UNHEALTHY)
    for n in range(1000):
        await owner.set_state("orders", "a", generation, states[(n + 1) % 2])
    seconds = asyncio.get_running_loop().time() - started_at
    following.cancel()
    await asyncio.wait([following])
    assert 1 <= notified <= 2 + 10 * seconds
    assert get_only_instance(await reader.snapshot()).state is states[0]


ORDERS_SCOPE = Scope(frozenset({"orders"}))


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SKIP_PAUSE_SECONDS", "BEHIND_PAUSE_SECONDS"):
        monkeypatch.setattr(f"meshq.registry.redis.watch.{name}", (0, 0))
    monkeypatch.setattr("meshq.registry.redis.watch.READ_PAUSE_FACTOR", 0)


@pytest.mark.usefixtures("no_pauses")
async def test_watch_skips_other_services_and_continues_after_a_reconnection(
    backend: RedisServersRegistryBackend,
) -> None:
    owner = await backend.connect()
    watch = (await backend.connect()).open_watch()
    await owner.register(make_instance("a", ttl_ms=60_000))
    await watch.snapshot(ORDERS_SCOPE)
    await owner.register(make_instance("x", service="billing", ttl_ms=60_000))
    assert not await watch.wait_for_change(timeout=0)

    await owner.register(make_instance("b", ttl_ms=60_000))
    assert await watch.wait_for_change(timeout=60)
    async with backend.redis() as client:
        await client.client_kill_filter(_type="normal")
        await count_full_reads(client)
        with suppress(RegistryUnavailableError):
            await watch.snapshot(ORDERS_SCOPE)
        snapshot = await watch.snapshot(ORDERS_SCOPE)
        assert await count_full_reads(client) == 0
    assert (list(snapshot.services), get_instance_ids(snapshot)) == (["orders"], ["a", "b"])


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("cause", ["trimmed", "behind", "flushed", "flushed and silent"])
async def test_watch_does_not_skip_over_a_gap_in_the_log(backend: RedisServersRegistryBackend, cause: str) -> None:
    owner = await backend.connect()
    watch = (await backend.connect()).open_watch()
    generation = await owner.register(make_instance("a", ttl_ms=60_000))
    await watch.snapshot(ORDERS_SCOPE)
    for _ in range(MAX_SCOPED_CHANGES if cause == "behind" else 0):
        await owner.put_policy("billing", None)
    await owner.deregister("orders", "a", generation)
    async with backend.redis() as client:
        if cause.startswith("flushed"):
            await client.flushdb()
        if cause != "flushed and silent":
            await owner.put_policy("billing", None)
        if cause == "trimmed":
            await client.xtrim(LOG_KEY, maxlen=1, approximate=False)

    assert await watch.wait_for_change(timeout=0)
    assert (await watch.snapshot(ORDERS_SCOPE)).get_instances("orders") == ()


@pytest.mark.usefixtures("no_pauses")
async def test_new_pod_in_a_capture_table_wakes_only_the_users_of_its_service(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()

    async def put_table(*ready: str) -> None:
        port = ServicePort(name="orders", port=80, service="orders_shop", ready=frozenset(ready))
        await registry.put_capture_table(f"{TABLE_PREFIX}a_shop", CaptureTable(ports=(port,), callers=()))

    await put_table("a")
    watches = {service: registry.open_watch() for service in ("orders_shop", "billing_shop")}
    for service, watch in watches.items():
        await watch.snapshot(Scope(frozenset({service}), table_prefix=TABLE_PREFIX))

    await put_table("a", "b")

    assert [await watch.wait_for_change(timeout=0) for watch in watches.values()] == [True, False]


async def test_restored_capture_table_has_endpoints_for_a_reader_that_kept_its_copy(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    name = f"{TABLE_PREFIX}a_shop"
    port = ServicePort(name="orders", port=80, service="orders_shop", ready=frozenset({"a"}))
    table = CaptureTable(ports=(port,), callers=())
    await registry.put_capture_table(name, table)
    watch = registry.open_watch()
    updated_ms = (await watch.snapshot(Scope(table_prefix=TABLE_PREFIX))).policy_updated_ms[name]
    await backend.lose_data()

    await registry.restore(name, LostServiceData(majors={}, capture_table=table, policy_updated_ms=updated_ms))

    snapshot = await watch.snapshot(Scope(frozenset({"orders_shop"}), table_prefix=TABLE_PREFIX))
    assert snapshot.capture_tables == {name: table}


# --- data loss in a failover ------------------------------------------------------------------------------------------


async def simulate_lost_writes(
    backend: RedisServersRegistryBackend, *, fields: dict[str, bytes | None], state: dict[bytes, bytes]
) -> None:
    """Restore earlier values, as after a failover to a replica that missed the latest writes."""
    async with backend.redis() as client:
        for field, content in fields.items():
            await (client.hdel(INSTANCES_KEY, field) if content is None else client.hset(INSTANCES_KEY, field, content))
        await client.delete(STATE_KEY)
        await client.hset(STATE_KEY, mapping=state)
        await client.xtrim(LOG_KEY, minid=(int(state[b"rev"].partition(b"-")[0]) + 1), approximate=False)


@pytest.mark.parametrize("lost_keys", ["*", "mq:{test}*", "mq:{test:orders}*", "mq:{test:asleep}*"])
async def test_all_readers_switch_to_the_same_new_epoch_after_redis_restores_older_data(
    backend: RedisServersRegistryBackend, lost_keys: str
) -> None:
    """Roll back either all keys (a restored backup) or those of one cluster node."""
    owner, readers = await backend.connect(), [await backend.connect(), await backend.connect()]
    await owner.register(make_instance("first", service="billing", ttl_ms=LONG_TTL_MS))
    async with backend.redis() as client:
        dumped = {key: await client.dump(key) for key in await client.keys(lost_keys)}
        generation = await owner.register(make_instance("a", service="asleep"))
        await owner.deregister("asleep", "a", generation)
        await owner.register(make_instance("b", ttl_ms=LONG_TTL_MS))
        (before,) = {(await reader.snapshot()).epoch for reader in readers}
        for key in await client.keys(lost_keys):
            await client.delete(key)
        for key, content in dumped.items():
            await client.restore(key, 0, content)
    await owner.register(make_instance("b", ttl_ms=LONG_TTL_MS))  # so the revision is above all earlier ones
    after = [(await reader.snapshot()).epoch for reader in (*readers, *readers)]
    assert len(set(after)) == 1
    assert after[0] != before
    assert after[0].partition("-")[0] == before


async def test_retiring_a_version_and_trimming_the_change_log_is_not_mistaken_for_data_loss(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    for instance_id in "ab":
        generation = await owner.register(make_instance(instance_id))
        before = await reader.snapshot()
        await owner.deregister("orders", instance_id, generation)
        assert await owner.retire("orders", 2)
        async with backend.redis() as client:
            await client.xtrim(LOG_KEY, maxlen=1, approximate=False)
        after = await reader.snapshot()
        assert (after.services, after.epoch) == ({}, before.epoch)


async def test_instance_must_reregister_when_redis_loses_its_state_change(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(state=InstanceState.STARTING, ttl_ms=60_000))
    async with backend.redis() as client:
        before = await client.hget(INSTANCES_KEY, "a:status")
    await owner.set_state("orders", "a", generation, InstanceState.READY)
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    async with backend.redis() as client:
        await client.hset(INSTANCES_KEY, "a:status", before)
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is None, "register again"
    again = await owner.register(make_instance(ttl_ms=60_000))
    assert again > generation
    assert get_only_instance(await reader.snapshot()).state is InstanceState.READY


async def test_operator_pause_lost_in_failover_is_restored_by_reregistration(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, operator = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(ttl_ms=60_000))
    async with backend.redis() as client:
        before = await client.hget(INSTANCES_KEY, "a:status")
        assert await operator.pause("orders", "a", "by hand", None, None)
        assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
        commands = get_only_instance(await owner.snapshot()).commands
        await client.hset(INSTANCES_KEY, "a:status", before)
        await client.hdel(INSTANCES_KEY, "a:commands")
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is None
    await owner.register(make_instance(commands=commands, ttl_ms=60_000))
    observed: Instance = get_only_instance(await operator.snapshot())
    assert (observed.state, observed.commands) == (InstanceState.PAUSED, commands)


async def test_instance_must_reregister_when_redis_reverts_to_its_previous_registration(
    backend: RedisServersRegistryBackend,
) -> None:
    registry = await backend.connect()
    await registry.register(make_instance(ttl_ms=60_000))
    async with backend.redis() as client:
        before = await client.hgetall(INSTANCES_KEY)
    generation = await registry.register(make_instance(ttl_ms=60_000))
    async with backend.redis() as client:
        await client.hset(INSTANCES_KEY, mapping=before)
    assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is None
    assert await registry.register(make_instance(ttl_ms=60_000)) > generation


async def test_heartbeat_restores_service_missing_from_service_list(backend: RedisServersRegistryBackend) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(ttl_ms=60_000))
    async with backend.redis() as client:
        await client.srem("mq:{test}:services", "orders")
    before = await reader.snapshot()
    assert before.services == {}
    watch = await start_watch(reader.wait_for_change(before.revision, 90))
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    assert await asyncio.wait_for(watch, WATCH_TIMEOUT_SECONDS) > before.revision
    assert get_instance_ids(await reader.snapshot()) == ["a"]


async def test_watchers_are_notified_when_a_partially_failed_state_change_is_retried(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(ttl_ms=60_000))
    before = await reader.snapshot()
    async with backend.redis() as client:
        dumped = await client.dump(STATE_KEY)
        await client.set(STATE_KEY, "in the way")
        with pytest.raises(RegistryUnavailableError):
            await owner.set_state("orders", "a", generation, InstanceState.PAUSED)
        await client.restore(STATE_KEY, 0, dumped, replace=True)
    assert (await reader.wait_for_change(before.revision, 0)) == before.revision, "no watcher was notified"
    await owner.set_state("orders", "a", generation, InstanceState.PAUSED)
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    assert await reader.wait_for_change(before.revision, 60) > before.revision
    assert get_only_instance(await reader.snapshot()).state is InstanceState.PAUSED


async def test_next_heartbeat_notifies_watchers_of_a_partially_failed_operator_pause(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, operator, reader = await backend.connect(), await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(ttl_ms=60_000))
    before = await reader.snapshot()
    async with backend.redis() as client:
        dumped = await client.dump(STATE_KEY)
        await client.set(STATE_KEY, "in the way")
        with pytest.raises(RegistryUnavailableError):
            await operator.pause("orders", "a", "", None, None)
        await client.restore(STATE_KEY, 0, dumped, replace=True)
    await operator.close()
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    notified = await reader.wait_for_change(before.revision, 60)
    assert notified > before.revision
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    assert await reader.wait_for_change(notified, 0) == notified, "once"


async def test_watchers_learn_of_an_expired_lease_even_if_the_lease_sweep_was_interrupted(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    await owner.register(make_instance(ttl_ms=5 * TTL_MS))
    before = await reader.snapshot()
    await backend.advance(5.1)
    async with backend.redis() as client:
        keys = RegistryKeys("test").service_and_policy_keys("orders")
        reply = await client.fcall(
            function_name("service/sweep"), len(keys), *keys, 2 * TTL_MS, DOWN_RETENTION_MS, 0, 999
        )
        assert msgpack.unpackb(reply)[0] == ["a"]
    assert await reader.wait_for_change(before.revision, 1) > before.revision
    notified = await reader.snapshot()
    assert get_only_instance(notified).state is InstanceState.SUSPECT
    assert await reader.wait_for_change(notified.revision, 0) == notified.revision, "once"


async def test_corrupt_service_data_does_not_block_lease_sweep_for_other_services(
    backend: RedisServersRegistryBackend, caplog: pytest.LogCaptureFixture
) -> None:
    owner, reader = await backend.connect(), await backend.connect()
    await owner.register(make_instance())
    await owner.register(make_instance("b", service="broken", majors=(), ttl_ms=LONG_TTL_MS))
    async with backend.redis() as client:
        await client.set("mq:{test:broken}:expiries", "not a sorted set")
        await write_raw_record(client, "x", msgpack.packb(VALID_RECORD | {"majors": ["x"]}))
        await client.zadd(LEASES_KEY, {"x": 1})
    with caplog.at_level(logging.WARNING):
        await backend.wait_for_snapshot(
            reader,
            lambda observed: [i.state for i in observed.services["orders"].instances] == [InstanceState.DOWN],
            DOWN_AFTER_TTLS + TTLS_PER_SECOND,
        )
    assert "broken}" in caplog.text


async def test_unreadable_caller_entries_are_skipped(backend: RedisServersRegistryBackend) -> None:
    """Every service can write to the callers hash."""
    registry = await backend.connect()
    await registry.reports.record_calls("shop", ["orders.v2"])
    async with backend.redis() as client:
        (now,) = await client.hvals("mq:{test:orders}:callers")
        garbage = ["x y", "2", "2 a>b", "99999999999 shop", b"\xff shop"]
        await client.hset("mq:{test:orders}:callers", mapping=dict.fromkeys(garbage, now))
        await client.hset("mq:{test:orders}:callers", "1 shop", "1e300")
        await client.set("mq:{test:broken}:callers", "not a hash")
    assert list(await registry.reports.get_callers("orders")) == [(2, "shop")]
    assert await registry.reports.get_callers("broken") == {}


async def test_duplicate_registration_by_the_same_process_does_not_fence_that_process(
    backend: RedisServersRegistryBackend,
) -> None:
    owner, other = await backend.connect(), await backend.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    await owner.register(make_instance(ttl_ms=LONG_TTL_MS))  # like a delayed registration whose reply was lost
    await owner.set_state("orders", "a", generation, InstanceState.PAUSED)
    assert await owner.heartbeat("orders", "a", generation, InstanceLoad()) is None, "register again"
    again = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await owner.heartbeat("orders", "a", again, InstanceLoad()) is not None
    await other.register(make_instance(ttl_ms=LONG_TTL_MS))
    with pytest.raises(FencedError):
        await owner.heartbeat("orders", "a", again, InstanceLoad())


async def test_cancelled_watch_leaves_registry_usable(backend: RedisServersRegistryBackend) -> None:
    registry = await backend.connect()
    for _ in range(20):
        watch = asyncio.ensure_future(registry.wait_for_change(0, 90))
        await asyncio.wait([watch], timeout=0.01)
        watch.cancel()
        with pytest.raises(asyncio.CancelledError):
            await watch
    await registry.register(make_instance())
    assert get_instance_ids(await registry.snapshot()) == ["a"]


def test_non_redis_url_scheme_is_rejected() -> None:
    with pytest.raises(ValueError, match="must start with a Redis scheme"):
        RedisRegistry(RemoteRedis("amqp://localhost"), "test")

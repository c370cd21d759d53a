"""Tests that the Redis ACLs from `meshq policy` let each service do its work without affecting other services.

The users are normal services, and `evil`, which has a service's ACL but sends arbitrary Redis commands.
"""

import logging
import time
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import msgpack
import pytest
import redis

from meshq.core.acl import permissions
from meshq.core.acl.permissions import REPLICATION_CHANNEL
from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.allowances import AllowanceAction, JobLimit, find_allowances
from meshq.core.jobs.delegations import Delegation
from meshq.core.jobs.output import AppendOutcome, OutputBatch, OutputPosition
from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Accept, Cancel, Discard, Keep, Replace, Report
from meshq.core.names import OPERATOR_NAME, InvalidNameError
from meshq.core.protocol.message import Uniqueness
from meshq.core.registry.capture import TABLE_PREFIX, CaptureTable, ServicePort
from meshq.core.registry.instances import CurrentVersionRecord, InstanceLoad, InstanceState
from meshq.core.registry.load_reports import LoadReport
from meshq.core.registry.overflows import Overflow
from meshq.core.registry.recovery import LostServiceData
from meshq.core.registry.retries import RetryBatch, RetryBucket
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.scope import Scope
from meshq.core.subscriptions.parser import parse_short_form
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.core.subscriptions.replay_spec import build_replay_spec
from meshq.interfaces import (
    BROADCAST_START,
    BroadcastChannel,
    KeyLookup,
    KeyState,
    RegistryPermissionError,
    RegistryUnavailableError,
    StoreUnavailableError,
)
from meshq.messaging.backpressure.full_backlogs import REPORT_SCOPE
from meshq.redis.library import function_name
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.registry import RedisRegistry
from meshq.store.client import RedisStore
from tests.contract.registry.backends import (
    DOWN_AFTER_TTLS,
    LONG_TTL_MS,
    TTL_MS,
    TTLS_PER_SECOND,
    WATCH_TIMEOUT_SECONDS,
    get_only_instance,
    make_instance,
)
from tests.contract.registry.redis_backends import RedisServersRegistryBackend
from tests.contract.store.backends import LONG_TTL_SECONDS, TIMEOUT_SECONDS, read_job, reserve
from tests.support.servers.redis import RedisDatabases
from tests.support.users import MESH, RedisUsers

KEY = IdempotencyKey("orders", "k", "d")
MIB = 2**20


class ServiceUsers(RedisUsers):
    @asynccontextmanager
    async def sidecar(self, name: str) -> AsyncIterator[tuple[RedisRegistry, RedisStore]]:
        registry = RedisRegistry(RemoteRedis(self.url_for(name)), MESH, ttl_ms=TTL_MS)
        store = RedisStore(RemoteRedis(self.url_for(name)), MESH, timeout=TIMEOUT_SECONDS)
        try:
            yield registry, store
        finally:
            await registry.close()
            await store.close()


async def retry_on_timeout[T](operation: Callable[[], Awaitable[T]]) -> T:
    """Retry an operation that times out. With large values, the 2 s timeout can be too short on a busy machine."""
    while True:
        try:
            return await operation()
        except RegistryUnavailableError as error:
            if "did not respond within" not in str(error):
                raise


@pytest.fixture(params=[pytest.param("redis_server", marks=pytest.mark.redis)])
def users(request: pytest.FixtureRequest) -> Iterator[ServiceUsers]:
    server: RedisDatabases = request.getfixturevalue(request.param)
    url = server.new_database()
    with redis.Redis.from_url(url) as admin:
        admin.function_flush()
    yield ServiceUsers(url, "orders", "shop", "evil")
    server.release_database(url)


PAID = SubscriptionRecord(2, parse_short_form("paid:payments.settled=/on/paid"), created_by_app=False)
(PAID_QUEUE,) = PAID.declaration.queues("orders")


async def test_service_acl_allows_all_sidecar_operations(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()
        async with users.sidecar("orders") as (registry, store), users.sidecar("shop") as (callers, callers_store):
            generation = await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
            await callers.register(make_instance("b", service="shop", ttl_ms=LONG_TTL_MS))
            await registry.set_metadata("orders", "a", generation, {"zone": "b"})
            assert list(await registry.sync_installation_ids("first", known_ids=())) == ["first"]
            assert set(await callers.sync_installation_ids("second", known_ids=["lost"])) == {"first", "lost"}
            await control.put_policy("orders", Policy("orders", fallback=(1,)))
            await registry.put_current_version("orders", CurrentVersionRecord(1, 2))
            await callers.reports.record_calls("shop", ["orders.v2"])
            assert await registry.pause("orders", "a", "its own", None, generation)
            assert await registry.resume("orders", "a", generation)
            assert (
                await registry.heartbeat("orders", "a", generation, InstanceLoad(1, 2), LoadReport(slots=2)) is not None
            )
            after, _ = await control.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, "", 0)
            await callers.broadcasts.broadcast(BroadcastChannel.ACTIVATIONS, ["orders.v2"])
            assert (await control.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, after, 5))[1] == (
                "orders.v2",
            )
            assert list(await control.reports.get_callers("orders")) == [(2, "shop")]
            assert [item.report for item in await control.reports.get_reports()] == [LoadReport(slots=2)]
            await registry.subscriptions.sync_subscriptions("orders", [PAID], instance="a")
            assert not await registry.subscriptions.withdraw_subscription("orders", PAID, instance="a")
            assert [item.subscription for item in await control.subscriptions.sync_subscriptions("orders")] == [
                PAID.subscription
            ]
            assert (await callers.snapshot()).services["orders"].subscriptions == (PAID.declaration,)
            await registry.subscriptions.change_filter("orders", before=None, after=PAID.declared_filter)
            assert (await callers.snapshot()).services["orders"].filters == (PAID.declared_filter,)
            assert await registry.subscriptions.remove_subscription("orders", PAID)
            assert (await callers.snapshot()).services["orders"].filters == ()
            assert (await callers.snapshot()).services["orders"].subscriptions == ()
            await registry.reports.put_replay_progress("orders", PAID_QUEUE, {"meshq.log.paid.v1": 7})
            assert len(await control.reports.get_reports()) == 2
            assert len(await registry.reports.get_reports()) == 2
            await control.broadcasts.broadcast(BroadcastChannel.SCALING_DECISIONS, ["[1]"])
            assert (await control.broadcasts.read_broadcasts(BroadcastChannel.SCALING_DECISIONS, BROADCAST_START, 0))[
                1
            ] == ("[1]",)
            await control.broadcasts.broadcast(BroadcastChannel.TAP_PERMITS, ["a"])
            assert (await registry.broadcasts.read_broadcasts(BroadcastChannel.TAP_PERMITS, BROADCAST_START, 0))[1] == (
                "a",
            )
            with pytest.raises(RegistryPermissionError):
                await registry.broadcasts.broadcast(BroadcastChannel.TAP_PERMITS, ["b"])
            observed = await callers.snapshot()
            assert (get_only_instance(observed).state, get_only_instance(observed).load, list(observed.policies)) == (
                InstanceState.READY,
                InstanceLoad(1, 2),
                ["orders"],
            )
            assert await control.pause("orders", "a", "an operator", None, None)
            assert get_only_instance(await callers.snapshot()).state is InstanceState.PAUSED

            assert await store.idempotency.acquire_key(KEY, "a", LONG_TTL_SECONDS) == KeyLookup(KeyState.NEW)
            await store.idempotency.complete_key(KEY, "a", b"yes", 200, LONG_TTL_SECONDS)
            assert await store.idempotency.acquire_key(KEY, "b", LONG_TTL_SECONDS) == KeyLookup(KeyState.DONE, b"yes")
            await store.job_data.put_job_checkpoint("orders", "r", b"8")
            assert await store.job_data.get_job_checkpoint("orders", "r") == b"8"
            await store.job_data.delete_job_checkpoint("orders", "r")
            await store.named_values.replace_value(f"attempts:{PAID_QUEUE}:forwarded:1", b"a", b"", LONG_TTL_SECONDS)
            await callers_store.signing_keys.add_signing_key("shop", b"key", LONG_TTL_SECONDS)
            assert await callers_store.signing_keys.list_signing_keys("shop") == {b"key"}
            await callers_store.jobs.update_jobs("orders", "shop", {"r": Accept()})
            assert await callers_store.jobs.list_callees("shop") == {"orders"}
            assert await reserve(store, "orders", "shop", 6)
            await store.jobs.update_jobs(
                "orders", "shop", {"r": Report(state=JobState.SUCCEEDED, instance="a", result=b"result")}
            )
            await callers_store.jobs.update_jobs("orders", "shop", {"r": Keep(result_ttl_ms=0)})
            assert await read_job(callers_store, "r") == (JobState.SUCCEEDED, b"result")
            assert await callers_store.jobs.update_jobs("orders", "shop", {"r2": Cancel(cancelled_by="caller")})
            assert await store.jobs.update_jobs(
                "orders", "shop", {"r2": Report(state=JobState.QUEUED, instance="a", lease_until_ms=1)}
            )
            replay = build_replay_spec(PAID.subscription, PAID_QUEUE, 2)
            assert await store.leases.acquire_lease(replay.lease_key, "a", LONG_TTL_SECONDS)
            for name in (
                replay.offset_key,
                replay.started_at_key,
                replay.start_position_key,
                "attempts:meshq.orders.v2.key.3:id",
            ):
                await store.named_values.put_offset(name, 7)
                assert await store.named_values.get_offset(name) == 7
            assert await store.limits.add_usage("orders", {"ann": LONG_TTL_SECONDS}) == {"ann": LONG_TTL_SECONDS}
            allowances = find_allowances([JobLimit(rate="1/h", concurrency=1)], b"/", "")
            assert await store.limits.use_allowances("orders", AllowanceAction.TAKE, allowances, "a") is None
            assert [job.id for job in (await callers_store.jobs.list_jobs(JobQuery(caller="shop"), 0)).jobs] == [
                "r2",
                "r",
            ]
            await registry.deregister("orders", "a", generation)


async def test_operator_scans_the_histories_of_other_services(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, operators_store), users.sidecar("shop") as (_, shop):
        await control.snapshot()  # loads the functions
        await shop.jobs.update_jobs("orders", "shop", {"a": Accept()})

        pages = operators_store.jobs.sample_jobs(JobQuery(), now_ms=0, max_jobs=9)

        assert [page.service async for page in pages if page.samples] == ["orders"]


async def test_service_counts_its_waiting_jobs_and_learns_of_cancelled_parents(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()  # loads the functions
    async with users.sidecar("shop") as (_, shop), users.sidecar("orders") as (_, orders):
        retry = Report(state=JobState.RETRYING, major=1, due_ms=9 * 10**12, has_children=True)
        await orders.jobs.update_jobs("orders", "shop", {"a": retry, "b": retry})
        await shop.jobs.update_jobs("orders", "shop", {"a": Cancel(cancelled_by="caller")})
        with redis.Redis.from_url(users.url_for("evil")) as evil:  # a history whose keys `orders` may not read
            evil.hset("meshq:test:{quota}:jobs", "orders", "0 99999999999999")

        assert [count.delayed for count in await orders.jobs.count_waiting_jobs(JobQuery(service="orders"), 0)] == [1]
        with pytest.raises(StoreUnavailableError):
            await shop.jobs.pop_cancelled_parents("orders", max_count=9)
        with redis.Redis.from_url(users.url_for("evil")) as evil, pytest.raises(redis.exceptions.NoPermissionError):
            evil.pexpire("meshq:test:cancelled:{orders}:parents", 0)
        assert await orders.jobs.pop_cancelled_parents("orders", max_count=9) == {("shop", "a")}


async def test_output_is_accessible_only_to_the_services_of_its_job_and_to_operators(users: ServiceUsers) -> None:
    async with (
        users.sidecar(OPERATOR_NAME) as (control, operator),
        users.sidecar("shop") as (_, shop),
        users.sidecar("orders") as (_, orders),
        users.sidecar("evil") as (_, evil),
    ):
        await control.snapshot()  # loads the functions
        await orders.jobs.update_jobs("orders", "shop", {"a": Report(state=JobState.RUNNING, lease_until_ms=1)})
        batch = OutputBatch([('""', "1")], key="1", acquired_ms=0)
        assert await orders.jobs.append_job_output("orders", "shop", "a", batch) is AppendOutcome.APPENDED
        await orders.jobs.update_jobs("orders", "shop", {"a": Report(state=JobState.SUCCEEDED)})

        for reader in (shop, operator):
            assert await reader.jobs.read_job_output("orders", "shop", "a", OutputPosition())
        with pytest.raises(StoreUnavailableError, match="denied a command"):
            await evil.jobs.read_job_output("orders", "shop", "a", OutputPosition())
        await shop.jobs.update_jobs("orders", "shop", {"a": Discard()})
        assert await shop.jobs.read_job_output("orders", "shop", "a", OutputPosition()) is None


async def test_delegation_is_accessible_only_to_its_two_services(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()  # loads the functions
    request = Delegation(state="requested")
    async with users.sidecar("shop") as (_, shop), users.sidecar("orders") as (_, orders):
        await shop.jobs.put_delegation("orders", "shop", "delegation:a", request)
        with pytest.raises(StoreUnavailableError):
            await shop.jobs.put_delegation("orders", "mail", "delegation:b", request)

        assert await orders.jobs.pop_cancelled_parents("orders", max_count=9) == {("shop", "delegation:a")}
        assert await orders.jobs.get_delegation("orders", "shop", "delegation:a") == request


async def test_unique_jobs_and_checkpoints_are_accessible_only_to_their_services(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()  # loads the functions
    async with users.sidecar("shop") as (_, shop), users.sidecar("orders") as (_, orders):
        unique_job = Replace(
            created_ms=round(time.time() * 1000), unique=Uniqueness(key="k"), max_postponement_ms=60_000
        )
        for job_id in ("a", "b"):
            await shop.jobs.update_jobs("orders", "shop", {job_id: unique_job})
        await orders.job_data.put_job_checkpoint("orders", "b", b"8")

        assert await read_job(shop, "a") == (JobState.CANCELLED, None)
        with pytest.raises(StoreUnavailableError, match="denied a command"):
            await shop.job_data.get_job_checkpoint("orders", "b")
        with redis.Redis.from_url(users.url) as admin, redis.Redis.from_url(users.url_for("evil")) as evil:
            keys = [*admin.scan_iter("*:unique:*"), *admin.scan_iter("*:checkpoint:*")]
            assert len(keys) == 3
            for command, key in product(("GET", "DEL"), keys):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    evil.execute_command(command, key)
            await orders.jobs.update_jobs("orders", "shop", {"b": Report(state=JobState.SUCCEEDED)})
            assert not admin.keys("*:unique:*")


async def test_service_registers_a_version_before_its_app_has_connected(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("orders") as (registry, _):
        await control.snapshot()  # loads the functions
        await registry.register(replace(make_instance(majors=(), ttl_ms=LONG_TTL_MS), pending_majors=(2,)))
        assert (await registry.snapshot()).services["orders"].unserved_majors == (2,)


async def test_service_can_evict_but_not_read_the_responses_of_another(
    users: ServiceUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.store.client.RetentionLimits", lambda: RetentionLimits(max_bytes=10_000))
    async with (
        users.sidecar(OPERATOR_NAME) as (control, _),
        users.sidecar("orders") as (_, orders),
        users.sidecar("shop") as (_, shop),
    ):
        await control.snapshot()  # loads the functions
        await orders.idempotency.complete_key(KEY._replace(origin="origin"), "a", bytes(6000), 200, LONG_TTL_SECONDS)
        with redis.Redis.from_url(users.url) as admin, redis.Redis.from_url(users.url_for("shop")) as other:
            (response_key,) = admin.scan_iter("*:response:*")
            for command in (("GET", response_key), ("SET", response_key, "forged")):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    other.execute_command(*command)  # type: ignore[no-untyped-call]

        await shop.idempotency.unpin_responses("origin")
        assert await reserve(shop, "shop", "front", 6000)

        assert await orders.idempotency.acquire_key(KEY, "b", LONG_TTL_SECONDS) == KeyLookup(
            KeyState.NOT_STORED, status=200
        )


async def test_service_acl_denies_access_to_other_services_data(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("orders") as (registry, store):
        await control.put_policy("orders", Policy("orders", allow=frozenset({"shop"})))
        await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
        await registry.subscriptions.sync_subscriptions("orders", [PAID])
        await store.idempotency.acquire_key(KEY, "a", LONG_TTL_SECONDS)
        await store.idempotency.complete_key(KEY, "a", b"CARD 4111", 200, LONG_TTL_SECONDS)
        await store.jobs.update_jobs("billing", "orders", {"r": Accept()})
        await store.jobs.update_jobs("billing", "orders", {"r": Report(state=JobState.SUCCEEDED, result=b"result")})
        await store.limits.add_usage("orders", {"ann": LONG_TTL_SECONDS})
    with redis.Redis.from_url(users.url) as admin, redis.Redis.from_url(users.url_for("evil")) as evil:
        orders_data = {key: admin.dump(key) for key in admin.scan_iter() if b"orders" in key and b"quota" not in key}
        assert len(orders_data) >= 7
        response_keys = [key for key in orders_data if key.startswith(b"meshq:")]
        assert len(response_keys) == 8
        forbidden_commands: list[tuple[Any, ...]] = [
            *((command, key) for key in response_keys for command in ("GET", "HGETALL", "DUMP")),
            *(("XREAD", "STREAMS", key, 0) for key in response_keys),
            *(("DEL", key) for key in orders_data),
            *(("SET", f"mq:{{test:{name}}}/policy", '9 {"allow":["evil"]}') for name in ("orders", "evil")),
            ("HSET", "mq:{test:orders}:info", "2", "9.9.9"),
            ("HSET", "mq:{test:postgres}:inst", "x", "y"),
            ("ZADD", "mq:{test:orders}:lease", 0, "a"),
            ("HSET", "mq:{test:orders}:paused", "a", "x"),
            ("SET", "meshq:test:dedup:{orders}:guessed", "d=200paid"),
            ("HSET", "meshq:test:usage:{quota}:orders:shop", "total", 2**28),
            ("DEL", "mq:{test}:services"),
            ("XADD", "mq:{test:}:decisions", "*", "topics", "[1]"),
            ("SREM", "mq:{test}:services", "orders"),
            *(("EVAL", code, 0) for code in ("while true do end", "return redis.call('KEYS', '*')")),
            ("SCRIPT", "LOAD", "return 1"),
            ("FUNCTION", "LOAD", "REPLACE", "#!lua name=x\nredis.register_function('x', function() end)"),
            *((command,) for command in ("FUNCTION FLUSH", "FLUSHALL", "SHUTDOWN", "MONITOR", "RANDOMKEY", "SAVE")),
            *(
                ("KEYS", "*"),
                ("SCAN", 0),
                ("CONFIG", "GET", "*"),
                ("ACL", "LIST"),
                ("CLIENT", "LIST"),
                ("SUBSCRIBE", "x"),
                ("PUBLISH", "__sentinel__:hello", "x"),  # the Sentinels exchange their configuration there
            ),
        ]
        keys = RegistryKeys(MESH).service_keys("orders")
        forbidden_commands += [
            ("FCALL", function_name(f"service/{name}"), len(keys), *keys, "a", "", "", "")
            for name in (
                "register",
                "put_policy",
                "put_current_version",
                "set_state",
                "evict",
                "sweep",
                "snapshot",
                "retire",
            )
        ]
        for forbidden_command in forbidden_commands:
            with pytest.raises(redis.exceptions.NoPermissionError):
                evil.execute_command(*forbidden_command)
        assert evil.publish(REPLICATION_CHANNEL, "") == evil.wait(0, 0) == 0
        assert {key: admin.dump(key) for key in orders_data} == orders_data
    async with users.sidecar("evil") as (registry, store):
        for name in ("orders", "evil"):
            with pytest.raises(RegistryPermissionError, match="denied a command"):
                await registry.put_policy(name, Policy(name, allow=frozenset({"evil"})))
            with pytest.raises(RegistryPermissionError, match="denied a command"):
                await registry.resume_service(name, "")
            with pytest.raises(RegistryPermissionError, match="denied a command"):
                await registry.put_purge(name, [f"meshq.{name}.v1.work"], purged_ms=1)
            with pytest.raises(RegistryPermissionError, match="denied a command"):
                await registry.restore(name, LostServiceData({}, Policy(name, allow=frozenset({"evil"})), 2**50))
        with pytest.raises(RegistryUnavailableError, match="denied a command"):
            await registry.register(make_instance(service="postgres"))
        with pytest.raises(StoreUnavailableError, match="denied a command"):
            await store.idempotency.acquire_key(KEY, "evil", LONG_TTL_SECONDS)
        assert (await registry.snapshot()).policies["orders"].allow == {"shop"}


async def test_expired_instances_are_evicted_by_the_control_plane_user_but_not_by_a_service_user(
    users: ServiceUsers,
) -> None:
    backend = RedisServersRegistryBackend(users.url, users.url)
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(make_instance())
        await backend.advance(DOWN_AFTER_TTLS + TTLS_PER_SECOND)
        for _ in range(3):
            assert get_only_instance(await registry.snapshot()).state is InstanceState.SUSPECT
        await backend.wait_for_snapshot(
            control, lambda observed: get_only_instance(observed).state is InstanceState.DOWN, DOWN_AFTER_TTLS
        )
        assert get_only_instance(await registry.snapshot()).state is InstanceState.DOWN


async def test_missing_lua_functions_are_reported_when_user_cannot_load_them(users: ServiceUsers) -> None:
    async with users.sidecar("orders") as (registry, store):
        with pytest.raises(
            RegistryUnavailableError,
            match="lacks the functions of this version of meshq: start `meshq control` of this version",
        ):
            await registry.register(make_instance())
        async with users.sidecar(OPERATOR_NAME) as (control, _):
            await control.snapshot()
        await registry.register(make_instance())
        assert await store.jobs.get_job("orders", "shop", "r") is None


async def test_corrupt_data_from_one_service_does_not_hide_other_services(
    users: ServiceUsers, caplog: pytest.LogCaptureFixture
) -> None:
    record = {
        "version": "2.0.0",
        "order": "x",
        "majors": [2],
        "address": "",
        "endpoints": {},
        "ttl": 0,
        "workload": "",
        "inbox": 0,
    }
    huge = "9" * 5000
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(make_instance(ttl_ms=LONG_TTL_MS))
        with redis.Redis.from_url(users.url_for("evil")) as evil:
            inst, lease, _, _, ends, about, unlogged, reports, _ = RegistryKeys(MESH).service_keys("evil")
            evil.sadd("mq:{test}:services", b"\xff\xfe", "Not a service", "a/b", "", "evil")
            evil.hset("mq:{test}:state", mapping={"rev": "soon", "epoch": b"\xff", "sweep": "inf", "lowered": huge})
            evil.xadd("mq:{test}:log", {b"\xff": b"\xff"})
            evil.hset(about, mapping={"returned": huge, huge: "1.0.0", b"\xff": "", "policy": '{"timeout": 1e999}'})
            for instance_id, status, ends_at in (
                (b"endless", "1 ready 0 0 1 400 0 0", "+inf"),
                (b"never", "1 ready 0 0 1 400 0 0", "-inf"),
                (b"no text \xff", "1 ready 0 0 1 400 0 0", "1"),
                (b"huge", f"{huge} ready 0 0 {huge} {huge} 0 0", "1"),
                (b"many", f"1 ready 0 0 {2**70} 400 0 0", "1"),
            ):
                evil.hset(inst, mapping={instance_id: msgpack.packb(record), instance_id + b":status": status})
                evil.zadd(lease, {instance_id: ends_at})
                evil.zadd(unlogged, {instance_id: "inf"})
            evil.zadd(ends, {b"\xff": 1})
            evil.set(reports, "in the way of giving them up")
        with caplog.at_level(logging.WARNING):
            for client in (control, registry):
                for _ in range(3):
                    assert "orders" in (await client.snapshot()).services
                assert await client.wait_for_change(1, 0) != 1
            generation = await control.register(make_instance("late", service="billing", ttl_ms=LONG_TTL_MS))
            await control.set_state("billing", "late", generation, InstanceState.PAUSED)
            for client in (control, registry):
                assert {"billing", "orders"} <= (await client.snapshot()).services.keys()
                await client.reports.get_reports()
        assert "services: b'\\xff\\xfe'" in caplog.text
        assert "(service=evil, field='huge')" in caplog.text


async def test_watcher_still_sees_other_services_after_one_service_writes_corrupt_data(users: ServiceUsers) -> None:
    """The incremental read covers only the hostile service, whose data is unreadable."""
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(make_instance(ttl_ms=LONG_TTL_MS))
        observed = (await registry.snapshot()).revision
        with redis.Redis.from_url(users.url_for("evil")) as evil:
            evil.set(RegistryKeys(MESH).service_keys("evil")[1], "no set of leases")
            evil.fcall(
                function_name("mesh/append_change"),
                3,
                *RegistryKeys(MESH).mesh_keys,
                "epoch",
                1,
                "register",
                "evil",
                -1,
                "",
            )
        assert await registry.wait_for_change(observed, WATCH_TIMEOUT_SECONDS) != observed
        assert "orders" in (await registry.snapshot()).services


async def test_flood_of_fake_service_names_does_not_hide_real_services(users: ServiceUsers) -> None:
    """With more fake names than a snapshot can list, known services stay visible and the fake names are removed."""
    keys = RegistryKeys(MESH)
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(make_instance(ttl_ms=LONG_TTL_MS))
        assert "orders" in (await registry.snapshot()).services
        with redis.Redis.from_url(users.url_for("evil")) as evil, redis.Redis.from_url(users.url) as admin:
            evil.sadd(keys.service_list_key, *(f"made-up-{n}" for n in range(50_000)))
            assert (await retry_on_timeout(registry.snapshot)).services.keys() == {"orders"}
            admin.spop(keys.service_list_key, 49_900)
            admin.sadd(keys.service_list_key, "orders")
            while admin.scard(keys.service_list_key) > 1:
                evil.hdel(keys.mesh_keys[0], "sweep")  # trigger a sweep now
                assert (await retry_on_timeout(control.snapshot)).services.keys() == {"orders"}


@pytest.mark.long  # a hostile service that writes 100 MB
async def test_oversized_data_from_one_service_does_not_exhaust_reader_memory(users: ServiceUsers) -> None:
    keys, large = RegistryKeys(MESH), b"x" * 20 * MIB
    inst, lease, _, _, _, about, unlogged, reports, _ = keys.service_keys("evil")
    many = dict.fromkeys(map(str, range(60_000)), 1)
    record = msgpack.packb(
        {
            "version": "2.0.0",
            "order": "x",
            "majors": [2],
            "address": "",
            "endpoints": {},
            "ttl": 0,
            "workload": "",
            "inbox": 0,
        }
    )
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(make_instance(ttl_ms=LONG_TTL_MS))

        async def read_all() -> None:
            for client in (control, registry):
                snapshot = await retry_on_timeout(client.snapshot)
                assert "orders" in snapshot.services
                await retry_on_timeout(partial(client.wait_for_change, snapshot.revision, 0.01))
            await retry_on_timeout(partial(registry.reports.record_calls, "shop", ["orders.v2"]))
            assert len(await retry_on_timeout(partial(control.reports.get_callers, "orders"))) == 1
            await retry_on_timeout(control.reports.get_reports)
            await retry_on_timeout(partial(control.broadcasts.read_broadcasts, BroadcastChannel.ACTIVATIONS, "", 0.01))

        with redis.Redis.from_url(users.url_for("evil")) as evil:
            evil.sadd(keys.service_list_key, "evil")
            evil.hset(about, "x", large)
            evil.hset(keys.mesh_keys[0], mapping={"epoch": large, "rev": large})
            evil.hset(reports, mapping=many)  # type: ignore[arg-type]
            evil.hset(keys.caller_keys("orders")[0], mapping=many)  # type: ignore[arg-type]
            evil.zadd(unlogged, many)
            for key in (keys.change_log_key, keys.broadcast_keys[BroadcastChannel.ACTIVATIONS]):
                evil.xadd(key, {"topics": large})
            tracemalloc.start()
            try:
                await read_all()
                evil.delete(about)
                evil.zadd(lease, {"a": 2**50})
                for value in ([[[[]]]] * 300_000, "x" * 1000):
                    metadata = msgpack.packb({"a": value})
                    evil.hset(inst, mapping={"a": record, "a:status": "1 ready 0 0 1 400 0 0", "a:meta": metadata})
                    await read_all()
                assert (await registry.snapshot()).services["evil"].instances
                assert tracemalloc.get_traced_memory()[1] < 15 * MIB
            finally:
                tracemalloc.stop()


@pytest.mark.long  # the watch pauses after the entry
async def test_watch_reads_a_capture_table_despite_a_forged_log_entry(users: ServiceUsers) -> None:
    name = f"{TABLE_PREFIX}a_shop"
    port = ServicePort(name="orders", port=80, service="orders_shop", ready=frozenset({"a"}))
    table = CaptureTable(ports=(port,), callers=())
    scope = Scope(frozenset({"orders_shop"}), table_prefix=TABLE_PREFIX)
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.snapshot()  # loads the functions
        watch = registry.open_watch()
        await watch.snapshot(scope)
        with redis.Redis.from_url(users.url_for("evil")) as evil:
            evil.xadd(RegistryKeys(MESH).change_log_key, {"subjects": b"\xff / _ a_b_c", "after": "0-0"}, f"{2**63}-0")
        assert not await watch.wait_for_change(timeout=0)

        await control.put_capture_table(name, table)

        assert await watch.wait_for_change(timeout=0)
        assert (await watch.snapshot(scope)).capture_tables == {name: table}


async def test_service_cannot_hide_its_route_policy_by_corrupting_its_data(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        await control.put_policy("evil", Policy("evil", allow=frozenset()))
        with redis.Redis.from_url(users.url_for("evil")) as evil:
            evil.set(RegistryKeys(MESH).service_keys("evil")[0], "not a hash")
        assert (await registry.snapshot()).policies["evil"].allow == frozenset()


@pytest.mark.long  # reads 8 MB
async def test_services_of_one_namespace_share_a_quota(users: ServiceUsers) -> None:
    sizes = {"small_evil": 10, "medium_evil": 3 * MIB // 2, "large_evil": 3 * MIB, "large_shop": 3 * MIB}
    async with users.sidecar(OPERATOR_NAME) as (control, _), users.sidecar("shop") as (registry, _):
        for name in sizes:
            await retry_on_timeout(partial(control.put_policy, name, Policy(name, allow=frozenset())))
        with redis.Redis.from_url(users.url) as admin:
            for name, size in sizes.items():
                admin.hset(RegistryKeys(MESH).service_keys(name)[5], mapping={"1": "1.0.0", "x": "x" * size})
        snapshot = await retry_on_timeout(registry.snapshot)
        assert (set(snapshot.services), set(snapshot.policies)) == (set(sizes) - {"large_evil"}, set(sizes))


def test_acl_rules_reject_invalid_service_names() -> None:
    for name in ("*", "orders}:*", "dead", ""):
        with pytest.raises(InvalidNameError):
            permissions.service_acl_rules(MESH, name)


async def test_service_reads_all_queue_depths_but_reports_only_its_own(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()  # loads the functions
    async with users.sidecar("orders") as (orders, store), users.sidecar("evil") as (evil, _):
        assert await store.leases.acquire_lease("depths:meshq.orders.v1", "orders-1", 600)
        await orders.reports.put_queue_depths("orders.v1", {"meshq.orders.v1.work": 7}, 600)

        for scope in ("orders.v1", "orders", "lost", REPORT_SCOPE):
            with pytest.raises(RegistryUnavailableError):
                await evil.reports.put_queue_depths(scope, {}, 600)
        assert await evil.reports.get_queue_depths("orders.v1") == {"meshq.orders.v1.work": 7}


async def test_service_reads_all_overflows_but_reports_only_its_own(users: ServiceUsers) -> None:
    overflow = Overflow(
        topic="billing.v1", caller="orders", instance="a", reply_to="", waiting_calls=7, oldest_seconds=1, expired=0
    )
    async with users.sidecar(OPERATOR_NAME) as (control, _):
        await control.snapshot()  # loads the functions
    async with users.sidecar("orders") as (orders, _), users.sidecar("evil") as (evil, _):
        await orders.reports.put_overflows("orders", "a", [overflow])

        with pytest.raises(RegistryUnavailableError):
            await evil.reports.put_overflows("orders", "b", [overflow])
        await evil.reports.put_overflows("evil", "b", [overflow])
        assert await evil.reports.get_overflows() == [overflow]
        own, forged = (RetryBucket(2**42, topic, "queue") for topic in ("evil.v1", "orders.v1"))
        for _ in range(2):  # a repeated batch counts once
            await evil.reports.add_retries("evil", RetryBatch(writer="a", sequence=1, counts={own: 1, forged: 1}))
        assert await evil.reports.get_retries(["evil", "orders"]) == {own: 1}

"""What the Redis users of `meshq policy` may do: their work, and nothing to anybody else. The users are services as sidecars are, and
`evil`, which has the rights of a service and speaks to Redis itself."""

import logging
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, TypeVar

import msgpack
import pytest
import redis

from meshq.adapters.redis.registry import RedisRegistry
from meshq.adapters.redis.scripts import Keys, function
from meshq.adapters.redis.store import RedisStore
from meshq.core.acl import permissions as rights
from meshq.core.delivery.idempotency import Key
from meshq.core.names import OPERATOR, BadName
from meshq.core.registry.instances import Current, Load, State
from meshq.core.registry.load_reports import Report
from meshq.core.registry.recovery import Lost
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.parser import parse_short
from meshq.core.subscriptions.records import Known
from meshq.interfaces import (
    BEGINNING,
    Announced,
    LastTry,
    NotAllowed,
    Once,
    OnceState,
    RegistryAway,
    RequestRecord,
    StoreAway,
)
from meshq_sidecar.subscriptions.replay import replay_of
from tests.contract.registry.backends import DOWN_WITHIN, LONG_MS, PROMPTLY, SECOND, TTL_MS, instance, only
from tests.contract.registry.redis_backends import RegistryOn
from tests.contract.store.backends import LONG, PATIENCE
from tests.support.servers.redis import RedisDatabases
from tests.support.users import MESH, RedisUsers

KEY = Key("orders", "k", "d")
MIB = 2**20
T = TypeVar("T")


class ServiceUsers(RedisUsers):
    @asynccontextmanager
    async def sidecar(self, name: str) -> AsyncIterator[tuple[RedisRegistry, RedisStore]]:
        registry = RedisRegistry(self.of(name), MESH, ttl_ms=TTL_MS)
        store = RedisStore(self.of(name), MESH, seconds=PATIENCE)
        try:
            yield registry, store
        finally:
            await registry.close()
            await store.close()


async def patiently(ask: Callable[[], Awaitable[T]]) -> T:
    """Redis copies large values here, and has two seconds for an answer, which may be few on a busy machine."""
    while True:
        try:
            return await ask()
        except RegistryAway as away:
            if "did not answer in" not in str(away):
                raise


@pytest.fixture(
    params=[pytest.param("redis_server", marks=pytest.mark.redis), pytest.param("redis8", marks=pytest.mark.docker)]
)
def users(request: pytest.FixtureRequest) -> Iterator[ServiceUsers]:
    server: RedisDatabases = request.getfixturevalue(request.param)
    url = server.new_database()
    with redis.Redis.from_url(url) as admin:
        admin.function_flush()
    yield ServiceUsers(url, "orders", "shop", "evil")
    server.empty(url)


PAID = Known(2, parse_short("paid:payments.settled=/on/paid"), by_app=False)
(PAID_QUEUE,) = PAID.declaration.queues("orders")


async def test_a_service_needs_no_more(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR) as (control, _):
        await control.snapshot()
        async with users.sidecar("orders") as (registry, store), users.sidecar("shop") as (callers, callers_store):
            generation = await registry.register(instance(ttl_ms=LONG_MS))
            await callers.register(instance("b", service="shop", ttl_ms=LONG_MS))
            await registry.describe("orders", "a", generation, {"zone": "b"})
            await control.put_policy("orders", Policy("orders", fallback=(1,)))
            await registry.keep_current("orders", Current(1, 2))
            await callers.called("shop", ["orders.v2"])
            assert await registry.pause("orders", "a", "its own", None, generation)
            assert await registry.resume("orders", "a", generation)
            assert await registry.renew("orders", "a", generation, Load(1, 2), Report(slots=2)) is not None
            after, _ = await control.announced(Announced.WAKES, "", 0)
            await callers.announce(Announced.WAKES, ["orders.v2"])
            assert (await control.announced(Announced.WAKES, after, 5))[1] == ("orders.v2",)
            assert list(await control.callers("orders")) == [(2, "shop")]
            assert [each.report for each in await control.reports()] == [Report(slots=2)]
            await registry.subscriptions("orders", [PAID])
            assert [each.subscription for each in await control.subscriptions("orders")] == [PAID.subscription]
            assert (await callers.snapshot()).services["orders"].subscriptions == (PAID.declaration,)
            assert await registry.unsubscribed("orders", PAID)
            assert (await callers.snapshot()).services["orders"].subscriptions == ()
            await registry.keep_copied("orders", PAID_QUEUE, {"meshq.log.paid.v1": 7})
            assert len(await control.reports()) == 2
            await control.announce(Announced.ANSWERS, ["[1]"])
            assert (await control.announced(Announced.ANSWERS, BEGINNING, 0))[1] == ("[1]",)
            await control.announce(Announced.PERMITS, ["a"])
            assert (await registry.announced(Announced.PERMITS, BEGINNING, 0))[1] == ("a",)
            with pytest.raises(NotAllowed):
                await registry.announce(Announced.PERMITS, ["b"])
            seen = await callers.snapshot()
            assert (only(seen).state, only(seen).load, list(seen.policies)) == (State.READY, Load(1, 2), ["orders"])
            assert await control.pause("orders", "a", "an operator", None, None)
            assert only(await callers.snapshot()).state is State.PAUSED

            assert await store.once(KEY, "a", LONG) == Once(OnceState.NEW)
            await store.done(KEY, "a", b"yes", 200, LONG)
            assert await store.once(KEY, "b", LONG) == Once(OnceState.DONE, b"yes")
            await callers_store.accepted("shop", "orders", ["r", "r2"], LONG)
            assert await store.start("orders", ["r"]) == [True]
            await store.tried("orders", "r", LastTry(1, 503, 7), LONG)
            assert await callers_store.last_try("orders", "r") == LastTry(1, 503, 7)
            assert await callers_store.cancel("orders", "r2")
            assert await store.start("orders", ["r2"]) == [False]
            await callers_store.completed("shop", "r", "orders", b"result", 200)
            assert await callers_store.request("shop", "r") == RequestRecord(b"result", "orders")
            replay = replay_of(PAID.subscription, PAID_QUEUE, 2)
            assert await store.lead(replay.name, "a", LONG)
            for name in (replay.name, replay.beginning, replay.start_key, "attempts:meshq.orders.v2.key.3:id"):
                await store.put_offset(name, 7)
                assert await store.offset(name) == 7
            assert await store.spend("orders", {"ann": LONG}) == {"ann": LONG}
            await registry.deregister("orders", "a", generation)


async def test_a_service_does_nothing_to_another(users: ServiceUsers) -> None:
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("orders") as (registry, store):
        await control.put_policy("orders", Policy("orders", allow=frozenset({"shop"})))
        await registry.register(instance(ttl_ms=LONG_MS))
        await registry.subscriptions("orders", [PAID])
        await store.once(KEY, "a", LONG)
        await store.done(KEY, "a", b"CARD 4111", 200, LONG)
        await store.accepted("orders", "shop", ["r"], LONG)
        await store.completed("orders", "r", "shop", b"result", 200)
        await store.spend("orders", {"ann": LONG})
    with redis.Redis.from_url(users.url) as admin, redis.Redis.from_url(users.of("evil")) as evil:
        theirs = {key: admin.dump(key) for key in admin.scan_iter() if b"orders" in key and b"room" not in key}
        assert len(theirs) >= 7
        answers = [key for key in theirs if key.startswith(b"meshq:") and b":claim:" not in key]
        assert len(answers) == 4
        doors: list[tuple[Any, ...]] = [
            *((command, key) for key in answers for command in ("GET", "HGETALL", "DUMP")),
            *(("DEL", key) for key in theirs if b":claim:" not in key),
            *(("SET", f"mq:{{test:{name}}}/policy", '9 {"allow":["evil"]}') for name in ("orders", "evil")),
            ("HSET", "mq:{test:orders}:about", "2", "9.9.9"),
            ("HSET", "mq:{test:postgres}:inst", "x", "y"),
            ("ZADD", "mq:{test:orders}:lease", 0, "a"),
            ("HSET", "mq:{test:orders}:paused", "a", "x"),
            ("SET", "meshq:test:once:{orders}:guessed", "d=200paid"),
            ("DEL", "mq:{test}:services"),
            ("XADD", "mq:{test:}:answers", "*", "topics", "[1]"),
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
            ),
        ]
        keys = Keys(MESH).service("orders")
        doors += [
            ("FCALL", function(f"service/{name}"), len(keys), *keys, "a", "", "", "")
            for name in (
                "register",
                "put_policy",
                "keep_current",
                "set_state",
                "give_up",
                "sweep",
                "snapshot",
                "retire",
            )
        ]
        for door in doors:
            with pytest.raises(redis.exceptions.NoPermissionError):
                evil.execute_command(*door)
        assert {key: admin.dump(key) for key in theirs} == theirs
    async with users.sidecar("evil") as (registry, store):
        for name in ("orders", "evil"):
            with pytest.raises(NotAllowed, match="refuses"):
                await registry.put_policy(name, Policy(name, allow=frozenset({"evil"})))
            with pytest.raises(NotAllowed, match="refuses"):
                await registry.put_back(name, Lost({}, Policy(name, allow=frozenset({"evil"})), 2**50))
        with pytest.raises(RegistryAway, match="refuses"):
            await registry.register(instance(service="postgres"))
        with pytest.raises(StoreAway, match="refuses"):
            await store.once(KEY, "evil", LONG)
        assert (await registry.snapshot()).policies["orders"].allow == {"shop"}


async def test_only_who_may_do_it_for_all_gives_up_instances(users: ServiceUsers) -> None:
    backend = RegistryOn(users.url, users.url)
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(instance())
        await backend.advance(DOWN_WITHIN + SECOND)
        for _ in range(3):
            assert only(await registry.snapshot()).state is State.SUSPECT
        assert only(await control.snapshot()).state is State.DOWN
        assert only(await registry.snapshot()).state is State.DOWN


async def test_functions_that_nobody_loaded_are_said_to_be_missing(users: ServiceUsers) -> None:
    async with users.sidecar("orders") as (registry, store):
        with pytest.raises(
            RegistryAway, match="lacks the functions of this version of meshq: start `meshq control` of this version"
        ):
            await registry.register(instance())
        async with users.sidecar(OPERATOR) as (control, _):
            await control.snapshot()
        await registry.register(instance())
        assert await store.start("orders", ["r"]) == [True]


async def test_nothing_that_a_service_writes_hides_the_others(
    users: ServiceUsers, caplog: pytest.LogCaptureFixture
) -> None:
    record = {"version": "2.0.0", "order": "x", "majors": [2], "address": "", "endpoints": {}, "ttl": 0}
    huge = "9" * 5000
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(instance(ttl_ms=LONG_MS))
        with redis.Redis.from_url(users.of("evil")) as evil:
            inst, lease, _, _, ends, about, unsaid, reports, _ = Keys(MESH).service("evil")
            evil.sadd("mq:{test}:services", b"\xff\xfe", "Not a service", "a/b", "", "evil")
            evil.hset("mq:{test}:state", mapping={"rev": "soon", "epoch": b"\xff", "sweep": "inf", "given": huge})
            evil.xadd("mq:{test}:log", {b"\xff": b"\xff"})
            evil.hset(about, mapping={"returned": huge, huge: "1.0.0", b"\xff": "", "policy": '{"timeout": 1e999}'})
            for ident, status, ends_at in (
                (b"endless", "1 ready 0 0 1 400 0", "+inf"),
                (b"never", "1 ready 0 0 1 400 0", "-inf"),
                (b"no text \xff", "1 ready 0 0 1 400 0", "1"),
                (b"huge", f"{huge} ready 0 0 {huge} {huge} 0", "1"),
                (b"many", f"1 ready 0 0 {2**70} 400 0", "1"),
            ):
                evil.hset(inst, mapping={ident: msgpack.packb(record), ident + b":status": status})
                evil.zadd(lease, {ident: ends_at})
                evil.zadd(unsaid, {ident: "inf"})
            evil.zadd(ends, {b"\xff": 1})
            evil.set(reports, "in the way of giving them up")
        with caplog.at_level(logging.WARNING):
            for client in (control, registry):
                for _ in range(3):
                    assert "orders" in (await client.snapshot()).services
                assert await client.changed(1, 0) != 1
            generation = await control.register(instance("late", service="billing", ttl_ms=LONG_MS))
            await control.set_state("billing", "late", generation, State.PAUSED)
            for client in (control, registry):
                assert {"billing", "orders"} <= (await client.snapshot()).services.keys()
                await client.reports()
        assert "services: b'\\xff\\xfe'" in caplog.text
        assert "record of evil huge cannot be read and is left out" in caplog.text


async def test_who_follows_the_mesh_sees_past_the_last_change(users: ServiceUsers) -> None:
    """Only what a hostile service changed is read again, and cannot be."""
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(instance(ttl_ms=LONG_MS))
        seen = (await registry.snapshot()).revision
        with redis.Redis.from_url(users.of("evil")) as evil:
            evil.set(Keys(MESH).service("evil")[1], "no set of leases")
            evil.fcall(function("mesh/note"), 3, *Keys(MESH).mesh, "epoch", 1, "register", "evil", -1, "")
        assert await registry.changed(seen, PROMPTLY) != seen
        assert "orders" in (await registry.snapshot()).services


async def test_names_of_nobody_hide_no_service(users: ServiceUsers) -> None:
    """More of them than a picture shows. Who knew a service goes on seeing it, and they are taken off the list."""
    keys = Keys(MESH)
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(instance(ttl_ms=LONG_MS))
        assert "orders" in (await registry.snapshot()).services
        with redis.Redis.from_url(users.of("evil")) as evil, redis.Redis.from_url(users.url) as admin:
            evil.sadd(keys.services, *(f"made-up-{n}" for n in range(50_000)))
            assert (await patiently(registry.snapshot)).services.keys() == {"orders"}
            admin.spop(keys.services, 49_900)
            admin.sadd(keys.services, "orders")
            while admin.scard(keys.services) > 1:
                evil.hdel(keys.mesh[0], "sweep")  # so that leases are looked at now
                assert (await patiently(control.snapshot)).services.keys() == {"orders"}


@pytest.mark.long  # a hostile peer that writes 100 MB
async def test_what_a_service_writes_takes_no_memory_of_others(users: ServiceUsers) -> None:
    keys, large = Keys(MESH), b"x" * 20 * MIB
    inst, lease, _, _, _, about, unsaid, reports, _ = keys.service("evil")
    many = dict.fromkeys(map(str, range(60_000)), 1)
    record = msgpack.packb({"version": "2.0.0", "order": "x", "majors": [2], "address": "", "ttl": 0})
    async with users.sidecar(OPERATOR) as (control, _), users.sidecar("shop") as (registry, _):
        await control.register(instance(ttl_ms=LONG_MS))

        async def read_all() -> None:
            for client in (control, registry):
                picture = await patiently(client.snapshot)
                assert "orders" in picture.services
                await patiently(partial(client.changed, picture.revision, 0.01))
            await patiently(partial(registry.called, "shop", ["orders.v2"]))
            assert len(await patiently(partial(control.callers, "orders"))) == 1
            await patiently(control.reports)
            await patiently(partial(control.announced, Announced.WAKES, "", 0.01))

        with redis.Redis.from_url(users.of("evil")) as evil:
            evil.sadd(keys.services, "evil")
            evil.hset(about, "x", large)
            evil.hset(keys.mesh[0], mapping={"epoch": large, "rev": large})
            evil.hset(reports, mapping=many)  # type: ignore[arg-type]
            evil.hset(keys.callers("orders")[0], mapping=many)  # type: ignore[arg-type]
            evil.zadd(unsaid, many)
            for key in (keys.log, keys.announced[Announced.WAKES]):
                evil.xadd(key, {"topics": large})
            tracemalloc.start()
            try:
                await read_all()
                evil.delete(about)
                evil.zadd(lease, {"a": 2**50})
                for n in range(20):  # each time something else
                    about_it = msgpack.packb({"a": f"{n:07d}" * 150_000})
                    evil.hset(inst, mapping={"a": record, "a:status": "1 ready 0 0 1 400 0", "a:meta": about_it})
                    await read_all()
                assert (await registry.snapshot()).services["evil"].instances
                assert tracemalloc.get_traced_memory()[1] < 15 * MIB
            finally:
                tracemalloc.stop()


def test_what_is_no_service_has_no_rights() -> None:
    for name in ("*", "orders}:*", "dead", ""):
        with pytest.raises(BadName):
            rights.service_rules(MESH, name)

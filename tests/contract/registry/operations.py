"""One of each registry and store operation, for testing a server's topology or restrictions."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.record import JobState
from meshq.core.jobs.updates import Accept
from meshq.core.registry.capture import TABLE_PREFIX, CaptureTable, ServicePort
from meshq.core.registry.instances import InstanceLoad, InstanceState
from meshq.core.registry.load_reports import LoadReport
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.scope import Scope
from meshq.interfaces import (
    BroadcastChannel,
    KeyLookup,
    KeyState,
    Registry,
    Store,
)
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.tls import ReloadingTlsContext
from meshq.store.client import RedisStore
from tests.contract.registry.backends import WATCH_TIMEOUT_SECONDS, get_only_instance, make_instance, start_watch
from tests.contract.store.backends import LONG_TTL_SECONDS, TIMEOUT_SECONDS, finish_job, read_job, reserve
from tests.support.users import MESH


@asynccontextmanager
async def open_registry_and_store(
    url: str, tls: ReloadingTlsContext | None = None
) -> AsyncIterator[tuple[RedisRegistry, RedisStore]]:
    endpoint = RemoteRedis(url, tls=tls)
    registry = RedisRegistry(endpoint, MESH)
    store = RedisStore(endpoint, MESH, timeout=TIMEOUT_SECONDS)
    try:
        yield registry, store
    finally:
        await registry.close()
        await store.close()


async def exercise_all_operations(registry: Registry, store: Store) -> None:
    """Run each kind of registry and store operation."""
    empty = (await registry.snapshot()).revision
    watch = await start_watch(registry.wait_for_change(empty, 90))
    generation = await registry.register(make_instance())
    assert await asyncio.wait_for(watch, WATCH_TIMEOUT_SECONDS) > empty
    for n in range(20):
        await registry.register(make_instance("a", service=f"service-{n}"))
    await registry.put_policy("orders", Policy("orders", fallback=(1,)))
    scope = Scope(frozenset({"orders_shop"}), table_prefix=TABLE_PREFIX)
    port = ServicePort(name="orders", port=80, service="orders_shop", ready=frozenset({"a"}))
    table = CaptureTable(ports=(port,), callers=())
    await registry.put_capture_table(f"{TABLE_PREFIX}a_shop", table)
    assert list((await registry.open_watch().snapshot(scope)).capture_tables.values()) == [table]
    await registry.reports.record_calls("shop", ["orders.v2", "service-1.v2"])
    assert list(await registry.reports.get_callers("orders")) == [(2, "shop")]
    assert await registry.pause("orders", "a", "by hand", None, None)
    after, _ = await registry.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, "", 0)
    assert await registry.heartbeat("orders", "a", generation, InstanceLoad(1, 2), LoadReport(slots=2)) is not None
    assert [item.report for item in await registry.reports.get_reports()] == [LoadReport(slots=2)]
    await registry.broadcasts.broadcast(BroadcastChannel.ACTIVATIONS, ["stock.v1"])
    assert (await registry.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, after, 5))[1] == ("stock.v1",)
    snapshot = await registry.snapshot()
    assert (get_only_instance(snapshot).state, get_only_instance(snapshot).load) == (
        InstanceState.PAUSED,
        InstanceLoad(1, 2),
    )
    assert len(snapshot.services) == 21
    assert list(snapshot.policies) == ["orders"]
    await registry.deregister("orders", "a", generation)
    assert await registry.retire("orders", 2)
    for n in range(5):
        assert await store.idempotency.acquire_key(
            IdempotencyKey(f"service-{n}", "k", "d"), "me", LONG_TTL_SECONDS
        ) == KeyLookup(KeyState.NEW)
        await store.idempotency.complete_key(
            IdempotencyKey(f"service-{n}", "k", "d"), "me", b"yes", 200, LONG_TTL_SECONDS
        )
        assert await store.idempotency.acquire_key(
            IdempotencyKey(f"service-{n}", "k", "d"), "you", LONG_TTL_SECONDS
        ) == KeyLookup(KeyState.DONE, b"yes")
        await store.jobs.update_jobs(f"service-{n}", "shop", {"r": Accept()})
        assert await reserve(store, f"service-{n}", "shop", 6)
        await finish_job(store, "r", b"result", service=f"service-{n}")
        assert await read_job(store, "r", service=f"service-{n}") == (JobState.SUCCEEDED, b"result")
    assert await store.jobs.trim_histories() == []

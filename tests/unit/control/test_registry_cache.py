"""The control API's cache of the registry: staleness, shared queries, and races between registrations."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from meshq.control.app import build_mesh
from meshq.control.errors import UnavailableError
from meshq.control.registration import deregister, register
from meshq.control.registry_cache import RegistryCache
from meshq.core.errors import Code, ProblemError
from meshq.core.names import Version
from meshq.core.registry.instances import Instance, InstanceState, Snapshot
from meshq.core.registry.recovery import REREGISTRATION_WINDOW_SECONDS
from meshq.core.registry.route_policy import Policy
from meshq.registry.redis.registry import RedisRegistry
from tests.support import control
from tests.support.harness import Harness


def connect(harness: Harness) -> tuple[RegistryCache, list[str]]:
    """Return a cache, and the list of its registry operations."""
    registry = harness.connect_registry()
    return RegistryCache(registry), registry.calls


async def change(harness: Harness) -> int:
    """Change the registry, and return its new revision. An empty registry has revision 0."""
    await harness.registry.put_policy("other", Policy("other"))
    return (await harness.registry.snapshot()).revision


async def test_last_snapshot_is_returned_as_stale_during_an_outage(harness: Harness) -> None:
    cache, _ = connect(harness)
    with harness.faults.outage("registry"), pytest.raises(UnavailableError, match="injected registry outage"):
        await cache.fetch()
    assert not (await cache.fetch()).stale

    with harness.faults.outage("registry"):
        assert (await cache.fetch()).stale
        with pytest.raises(UnavailableError):
            await cache.fetch_if_changed()
    assert not (await cache.fetch_if_changed()).stale


async def test_error_for_an_unconfigured_registry_names_the_environment_variable(harness: Harness) -> None:
    with pytest.raises(UnavailableError, match="MESHQ_REGISTRY_URL"):
        await RegistryCache(None).fetch()


async def test_snapshot_is_read_again_only_after_the_registry_changes(harness: Harness) -> None:
    cache, calls = connect(harness)
    for _ in range(3):
        assert (await cache.fetch_if_changed()).revision == 0
    assert calls.count("snapshot") == 1

    revision = await change(harness)
    assert ((await cache.fetch_if_changed()).revision, calls.count("snapshot")) == (revision, 2)


async def test_blocking_queries_share_one_registry_read_per_change(harness: Harness) -> None:
    cache, calls = connect(harness)
    queries = [harness.spawn(cache.wait_for_change(0, 600)) for _ in range(50)]
    await harness.settle()
    assert (await cache.wait_for_change(-1, 600)).revision == 0
    assert (any(query.done() for query in queries), calls.count("snapshot")) == (False, 1)

    revision = await change(harness)
    queries += [harness.spawn(cache.wait_for_change(0, 600)) for _ in range(50)]
    await harness.settle()

    assert {query.result().revision for query in queries} == {revision}
    assert calls.count("snapshot") == 2


async def test_blocking_query_returns_stale_data_only_if_the_registry_outage_outlasts_its_wait(
    harness: Harness,
) -> None:
    cache, _ = connect(harness)
    with harness.faults.outage("registry"), pytest.raises(UnavailableError):
        await cache.wait_for_change(0, 600)
    await cache.fetch_if_changed()

    with harness.faults.outage("registry"):
        for index, seconds in ((-1, 0), (0, 3)):
            started_at = harness.now
            assert ((await cache.wait_for_change(index, 3)).stale, harness.now - started_at) == (True, seconds)
        query = harness.spawn(cache.wait_for_change(0, 600))
        await asyncio.sleep(2.5)
    revision = await change(harness)
    await asyncio.sleep(1)

    assert (query.result().revision, query.result().stale) == (revision, False)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("read", [RegistryCache.fetch_if_changed, RegistryCache.fetch])
async def test_concurrent_reads_share_one_result_or_error(
    harness: Harness, read: Callable[[RegistryCache], Coroutine[Any, Any, Snapshot]], fails: bool
) -> None:
    """Otherwise each would wait for its own timeout, one after the other."""
    cache, calls = connect(harness)
    harness.faults.latency("registry", 1)
    first, *others, last = (harness.spawn(read(cache)) for _ in range(52))
    await harness.settle()
    first.cancel()
    last.cancel()
    if fails:
        harness.faults.outage("registry")

    results = await asyncio.gather(*others, return_exceptions=True)

    assert {type(result) for result in results} == {UnavailableError if fails else Snapshot}
    assert calls == ["snapshot"] * 2


async def test_concurrent_requests_share_one_read_of_the_load_reports(harness: Harness) -> None:
    registry = harness.connect_registry()
    mesh = build_mesh(None, registry, None, harness.clock)
    harness.faults.latency("registry", 1)

    assert await asyncio.gather(*(mesh.get_reports(60) for _ in range(50))) == [[]] * 50
    assert registry.calls == ["get_reports"]


async def test_blocking_queries_beyond_the_limit_are_rejected(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.control.registry_cache.MAX_BLOCKING_QUERIES", 3)
    cache, _ = connect(harness)
    index = 0

    for _ in range(2):  # the slots are free again after a change
        queries = [harness.spawn(cache.wait_for_change(index, 600)) for _ in range(3)]
        await harness.settle()
        with pytest.raises(ProblemError) as rejection:
            await cache.wait_for_change(index, 600)
        assert rejection.value.problem.code is Code.OVERLOADED
        assert (await cache.wait_for_change(-1, 600)).revision == index
        index = await change(harness)
        assert [snapshot.revision for snapshot in await asyncio.gather(*queries)] == [index] * 3


async def test_complete_snapshot_is_unavailable_after_registry_data_loss_or_during_an_outage(harness: Harness) -> None:
    await control.register(harness, "billing", "host-a")
    cache, _ = connect(harness)
    cache.start_polling()
    await harness.settle()
    assert list((await cache.fetch_complete()).services) == ["billing"]

    harness.faults.lose_registry_data()
    with pytest.raises(UnavailableError, match="lost data"):
        await cache.fetch_complete()
    with harness.faults.outage("registry"), pytest.raises(UnavailableError, match="registry is unavailable"):
        await cache.fetch_complete()
    await cache.close()


async def test_lost_version_is_restored_when_the_reregistration_window_ends(harness: Harness) -> None:
    await control.register(harness, "billing", "host-a")
    cache, _ = connect(harness)
    cache.start_polling()
    await harness.settle()
    harness.faults.lose_registry_data()
    await asyncio.sleep(4)
    await change(harness)  # this shifts the later polls

    await asyncio.sleep(REREGISTRATION_WINDOW_SECONDS - 2)

    assert "billing" in (await harness.registry.snapshot()).services
    await cache.close()


def container(state: InstanceState = InstanceState.READY) -> Instance:
    return Instance("orders", "pod-7", Version(1, 0, 0), (), state, ttl_ms=15_000)


def writes(calls: list[str]) -> list[str]:
    return [call for call in calls if call not in ("snapshot", "wait_for_change")]


def register_again_before(harness: Harness, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    """Make another control API replica re-register the container just before the next call of `method`."""
    operation = getattr(RedisRegistry, method)

    async def overtaken(*args: Any) -> Any:
        monkeypatch.setattr(RedisRegistry, method, operation)
        await harness.registry.register(container())
        return await operation(*args)

    monkeypatch.setattr(RedisRegistry, method, overtaken)


async def test_container_is_registered_again_if_its_heartbeat_races_with_another_registration(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, calls = connect(harness)
    await harness.registry.register(container())
    register_again_before(harness, monkeypatch, "heartbeat")

    assert not (await register(cache, container())).created
    await register(cache, container())

    assert writes(calls) == ["heartbeat", "register", "heartbeat"]


async def test_deregistration_is_retried_if_it_races_with_another_registration(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, _ = connect(harness)
    await harness.registry.register(container())
    register_again_before(harness, monkeypatch, "deregister")

    await deregister(cache, "orders", "pod-7")

    assert (await harness.registry.snapshot()).instance_count == 0


async def test_evicted_container_is_registered_again(harness: Harness) -> None:
    cache, calls = connect(harness)
    await harness.registry.register(container())
    await asyncio.sleep(15)
    await harness.registry.snapshot()  # sees the expired lease
    await asyncio.sleep(16)

    assert (await register(cache, container())).created
    assert writes(calls) == ["register"]


@pytest.mark.parametrize(
    "state",
    [
        InstanceState.READY,
        InstanceState.DRAINING,
        InstanceState.UNHEALTHY,
        InstanceState.STARTING,
        InstanceState.PAUSED,
    ],
)
async def test_late_heartbeat_before_eviction_stores_the_state_reported_by_the_container(
    harness: Harness, state: InstanceState
) -> None:
    cache, calls = connect(harness)
    await harness.registry.register(container())
    await asyncio.sleep(16)

    registered = await register(cache, container(state))

    assert (registered.created, registered.instance.state) == (False, state)
    assert writes(calls) == (["heartbeat"] if state is InstanceState.READY else ["heartbeat", "set_state"])


async def test_registration_fails_during_a_registry_outage(harness: Harness) -> None:
    harness.faults.outage("registry")

    with pytest.raises(UnavailableError):
        await register(connect(harness)[0], container())


async def test_metrics_report_a_registry_outage(harness: Harness) -> None:
    await harness.control("GET /v1/services")
    assert b"meshq_redis_up 1" in (await harness.control("GET /metrics")).body
    with harness.faults.outage("registry"):
        await harness.control("GET /v1/services")
        assert b"meshq_redis_up 0" in (await harness.control("GET /metrics")).body

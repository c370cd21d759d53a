"""Leader election between two server replicas that share an embedded store."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from meshq.interfaces import Store, StoreUnavailableError
from meshq.registry.embedded.store import EmbeddedStore
from meshq.runtime.clock import ManualClock
from meshq.runtime.tasks import BackgroundTasks
from meshq.scaling.leader_election import LEASE_RENEW_INTERVAL_SECONDS, LEASE_SECONDS, LeaderElection
from tests.support.virtual_time import pass_time

pytestmark = pytest.mark.virtual_time


class FlakyStore:
    """The lease operation of `interfaces.Store`, with outages that affect only one replica."""

    def __init__(self, store: Store) -> None:
        self.unavailable = False
        self._store = store

    async def acquire_lease(self, name: str, owner: str, seconds: float) -> bool:
        if self.unavailable:
            raise StoreUnavailableError("the store is away")
        return await self._store.acquire_lease(name, owner, seconds)


class Replica:
    def __init__(self, hub: EmbeddedStore, owner: str) -> None:
        self.store = FlakyStore(hub)
        self.election = LeaderElection(self.store, owner)  # type: ignore[arg-type]
        self._tasks = BackgroundTasks()

    def start(self) -> None:
        self._tasks.start(self.election.run(), "lead")

    async def stop(self) -> None:
        await self._tasks.close()


@asynccontextmanager
async def two_replicas(clock: ManualClock) -> AsyncIterator[tuple[Replica, Replica]]:
    hub = EmbeddedStore(clock)
    one, other = Replica(hub, "one"), Replica(hub, "other")
    one.start()
    await pass_time(0.1)
    other.start()
    try:
        await pass_time(0.1)
        yield one, other
    finally:
        await one.stop()
        await other.stop()


async def test_first_replica_acquires_and_keeps_lease(clock: ManualClock) -> None:
    async with two_replicas(clock) as (one, other):
        for _ in range(20):
            assert (one.election.is_leader, other.election.is_leader) == (True, False)
            await pass_time(LEASE_RENEW_INTERVAL_SECONDS)


def test_replica_is_not_leader_before_acquiring_lease() -> None:
    assert not LeaderElection(EmbeddedStore(ManualClock()), "one").is_leader


async def test_follower_takes_over_after_lease_of_stopped_leader_expires(clock: ManualClock) -> None:
    async with two_replicas(clock) as (one, other):
        await one.stop()
        await pass_time(LEASE_SECONDS - LEASE_RENEW_INTERVAL_SECONDS - 1.0)
        assert not other.election.is_leader
        await pass_time(2 * LEASE_RENEW_INTERVAL_SECONDS + 1.0)
        assert other.election.is_leader
        one.start()
        await pass_time(LEASE_RENEW_INTERVAL_SECONDS)
        assert (one.election.is_leader, other.election.is_leader) == (False, True), "the former leader stays a follower"


async def test_leader_steps_down_when_store_is_unavailable(
    clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "meshq.scaling"):
        async with two_replicas(clock) as (one, other):
            one.store.unavailable = True
            await pass_time(LEASE_RENEW_INTERVAL_SECONDS)
            assert (one.election.is_leader, other.election.is_leader) == (False, False)
            await pass_time(LEASE_SECONDS + LEASE_RENEW_INTERVAL_SECONDS)
            assert (one.election.is_leader, other.election.is_leader) == (False, True)
            one.store.unavailable = False
            await pass_time(LEASE_RENEW_INTERVAL_SECONDS)
            assert (one.election.is_leader, other.election.is_leader) == (False, True)
    assert [record.message for record in caplog.records] == [
        "one is now the leader",
        "failed to renew the leader lease: the store is away; stepping down",
        "one is no longer the leader",
        "other is now the leader",
    ]


async def test_two_replicas_never_lead_simultaneously(clock: ManualClock) -> None:
    """Each replica loses the store for a while, first in turn and then together."""
    async with two_replicas(clock) as (one, other):
        leaders = set()
        for second in range(600):
            one.store.unavailable = second % 97 < 30
            other.store.unavailable = second % 61 < 25
            await pass_time(1.0)
            assert not (one.election.is_leader and other.election.is_leader)
            leaders |= {each.election.owner for each in (one, other) if each.election.is_leader}
        assert leaders == {"one", "other"}

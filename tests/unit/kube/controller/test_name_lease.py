"""Only one of two clusters with the same name may use it."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from meshq.kube.controller.cluster import PENDING
from meshq.kube.controller.name_lease import NameLease
from tests.support.harness import Harness


async def test_second_cluster_gets_the_name_only_after_the_first_has_stopped(harness: Harness) -> None:
    users = AsyncMock()
    users.has_live_predecessor.return_value = False

    async def hold(cluster: Any) -> None:
        lease = NameLease(cluster, harness.store.leases, users, harness.clock, lambda _: None)
        while True:  # noqa: ASYNC110
            await asyncio.sleep(await lease.reconcile())

    first = SimpleNamespace(name="prod", id="1", name_failure=PENDING)
    second = SimpleNamespace(name="prod", id="2", name_failure=PENDING)
    leader = harness.spawn(hold(first))
    await asyncio.sleep(1)
    harness.spawn(hold(second))
    await asyncio.sleep(60)
    assert (second.name_failure.reason, second.name_failure.is_transient) == ("ClusterNameInUse", False)

    leader.cancel()
    await asyncio.sleep(42)  # the lease expires, and the second cluster notices first
    leader = harness.spawn(hold(first))
    await asyncio.sleep(30)
    assert [bool(cluster.name_failure) for cluster in (first, second)] == [False, True]

    leader.cancel()
    await asyncio.sleep(60)
    harness.spawn(hold(first))
    await asyncio.sleep(1)
    assert [bool(cluster.name_failure) for cluster in (first, second)] == [True, False]

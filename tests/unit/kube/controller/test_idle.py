"""The controller reconciles, and lists users, only when something may have changed."""

import asyncio
from typing import Any
from unittest.mock import create_autospec

from meshq.broker.rabbitmq.administration import BrokerAdmin
from meshq.core.registry.route_policy import Policy
from meshq.kube.access_policy import PasswordDeriver
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.controller.users import ServerUsers
from meshq.registry.redis.administration import RedisUserAdmin
from meshq.settings.control import load_control_settings
from tests.support.harness import Harness


async def test_shared_snapshot_notifies_only_of_a_change_a_recovery_or_data_loss(harness: Harness) -> None:
    notified_at: list[float] = []
    harness.spawn(SharedSnapshot(harness.connect_registry()).run(lambda: notified_at.append(harness.now)))
    await asyncio.sleep(60)
    assert len(notified_at) == 1

    await harness.registry.put_policy("orders", Policy("orders"))
    await asyncio.sleep(3)
    assert len(notified_at) == 2

    with harness.faults.outage("registry"):
        await asyncio.sleep(30)
    await asyncio.sleep(5)
    assert len(notified_at) == 3

    harness.faults.lose_registry_data()
    await asyncio.sleep(3)
    assert len(notified_at) == 4


async def test_users_are_listed_again_when_one_is_lost_adopted_or_removed() -> None:
    broker: Any = create_autospec(BrokerAdmin, instance=True)
    orders = {"name": "orders", "tags": []}
    broker.list_users.return_value = {"vhosts": ["/"], "users": [orders], "permissions": [], "topic_permissions": []}
    redis: Any = create_autospec(RedisUserAdmin, instance=True)
    redis.list_users.return_value = {"orders": ["on &meshq-controller:default:prod:1:uid"] * 2}
    urls = {"MESHQ_BROKER_URL": "amqp://admin:x@rabbitmq/default", "MESHQ_REGISTRY_URL": "redis://redis"}
    users = ServerUsers(load_control_settings(urls).server, broker, redis, PasswordDeriver(["s" * 32]), ca=None)

    async def count_listings(tags: list[str], is_on_replica: bool) -> int:
        broker.list_user_tags.return_value = {"orders": tags}
        redis.locate_users.return_value = {"orders": [True, is_on_replica]}
        await users.refresh(cluster_name="prod", cluster_id="1")
        return int(redis.list_users.call_count)

    assert await count_listings(tags=[], is_on_replica=True) == 1
    assert await count_listings(tags=[], is_on_replica=True) == 1
    assert await count_listings(tags=[], is_on_replica=False) == 2
    assert await count_listings(tags=["meshq"], is_on_replica=True) == 3
    await users.remove_obsolete_users({})  # another cluster then creates a Redis user with the same name
    assert await count_listings(tags=[], is_on_replica=True) == 4

"""The controller disconnects clients whose credentials or write permissions it has revoked."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from copy import deepcopy
from typing import Any

import pytest

from meshq.core.acl.definitions import IDENTITY_KEYS, DefinitionChange, Definitions
from meshq.core.acl.permissions import build_permissions
from meshq.kube.access.policy import PasswordDeriver
from meshq.kube.controller.cluster import Cluster
from meshq.kube.controller.deletions import DeletionLog
from meshq.kube.controller.provisioner import ControllerOptions, Provisioner
from meshq.kube.controller.redis_users import RedisUsers
from meshq.kube.controller.users import ServerUsers
from meshq.registry.redis.administration import UserRules
from meshq.runtime.clock import ManualClock
from meshq.settings.control import load_control_settings
from tests.support.fakes.kube_cluster import FakeCluster

ORDERS = "orders_shop"
ORDERS_REDIS_USER = f"default.{ORDERS}"


class FakeBrokerAdmin:
    """The users of a broker whose topology exists."""

    def __init__(self) -> None:
        self.definitions: Definitions = {kind: [] for kind in IDENTITY_KEYS} | {"vhosts": [{"name": "default"}]}
        self.disconnected: list[str] = []

    def list_users(self, vhost: str) -> Definitions:
        return deepcopy(self.definitions)

    def list_user_tags(self) -> dict[str, list[str]]:
        return {user["name"]: user["tags"] for user in self.definitions["users"]}

    def update_user(self, user: str, changes: Sequence[DefinitionChange]) -> None:
        for change in changes:
            items, keys = self.definitions[change.kind], IDENTITY_KEYS[change.kind]
            items[:] = [item for item in items if any(item[key] != change.item[key] for key in keys)] + [change.item]

    def delete_user(self, user: str) -> None:
        for items in self.definitions.values():
            items[:] = [item for item in items if user not in (item.get("name"), item.get("user"))]
        self.close_connections(user)

    def close_connections(self, user: str) -> None:
        self.disconnected.append(user)

    def diff(self, desired: Definitions) -> list[DefinitionChange]:
        return []

    def remove_bindings(self, vhost: str, exchange: str, is_denied: object) -> set[str]:
        return set()


class FakeRedisAdmin:
    """The users of a single Redis server. As in Redis, deleting a user disconnects it, and replacing it does not."""

    name = "redis"
    is_cluster = False

    def __init__(self) -> None:
        self.rules_by_user: dict[str, str] = {}
        self.disconnected: list[str] = []

    async def discover_servers(self) -> None:
        pass

    async def run_on_servers(self, operation: Callable[[Any], Awaitable[object]]) -> dict[str, object]:
        return {self.name: await operation(self)}

    async def list_user_names(self) -> set[str]:
        return set(self.rules_by_user)

    async def list_users(self) -> dict[str, str]:
        return dict(self.rules_by_user)

    async def update_users(self, *, put: UserRules, remove: Collection[str]) -> None:
        for user in remove:
            del self.rules_by_user[user]
            self.disconnected.append(user)
        self.rules_by_user |= {user: " ".join(rules) for user, rules in put.items()}

    def get_password_hashes(self, user: str) -> set[str]:
        return {rule for rule in self.rules_by_user[user].split() if rule.startswith("#")}


def create_users(broker: Any, redis: Any) -> ServerUsers:
    urls = {"MESHQ_BROKER_URL": "amqp://admin:x@rabbitmq/default", "MESHQ_REGISTRY_URL": "redis://redis"}
    settings = load_control_settings(urls).server
    return ServerUsers(settings, broker, RedisUsers(redis), PasswordDeriver(["s" * 32]), ca=None)


async def provision(kube: Any, users: ServerUsers) -> None:
    """Run the provisioner of a cluster named `prod` once."""
    cluster = Cluster(kube, kube, lambda _: None, name="prod")
    cluster.name_failure = None  # it holds the lease on its name
    for cache in cluster.caches:
        await cache.refresh()
    options = ControllerOptions("meshq", default_allow=True, gateway=False)
    await Provisioner(cluster, users, DeletionLog(cluster, "meshq", lambda: None), options, ManualClock()).reconcile()


@pytest.mark.parametrize(
    ("access", "disconnected"),
    [
        pytest.param({}, [], id="unchanged"),
        pytest.param({"may_call": []}, [ORDERS], id="topic write"),
        pytest.param({"replies_externally": True}, [ORDERS], id="exchange write"),
        pytest.param({"may_subscribe": []}, [], id="read"),
    ],
)
async def test_broker_user_is_disconnected_only_when_its_write_permissions_change(
    access: dict[str, Any], disconnected: list[str]
) -> None:
    broker = FakeBrokerAdmin()
    users = create_users(broker, FakeRedisAdmin())

    for permissions in (build_permissions(ORDERS), build_permissions(ORDERS, **access)):
        await users.refresh(cluster_name="prod", cluster_id="1")
        await users.put_broker_user(ORDERS, "uid", permissions)

    assert broker.disconnected == disconnected


@pytest.mark.parametrize("recreated", ["namespace", "cluster"])
async def test_recreated_namespace_gets_new_users_and_the_old_ones_are_disconnected(recreated: str) -> None:
    kube, broker, redis = FakeCluster(), FakeBrokerAdmin(), FakeRedisAdmin()
    users = create_users(broker, redis)
    kube.add_pod("shop", "orders")
    for _ in range(2):
        await provision(kube, users)
    old_hashes = redis.get_password_hashes(ORDERS_REDIS_USER)
    assert broker.disconnected == redis.disconnected == []

    if recreated == "cluster":
        kube, users = FakeCluster(), create_users(broker, redis)
    else:
        kube.delete_namespace("shop")
    kube.add_pod("shop", "orders")
    await provision(kube, users)

    assert (broker.disconnected, redis.disconnected) == ([ORDERS], [ORDERS_REDIS_USER])
    assert list(broker.list_user_tags()) == [ORDERS]
    assert redis.get_password_hashes(ORDERS_REDIS_USER).isdisjoint(old_hashes)


async def test_namespace_that_is_recreated_without_pods_loses_its_users() -> None:
    kube, broker, redis = FakeCluster(), FakeBrokerAdmin(), FakeRedisAdmin()
    users = create_users(broker, redis)
    kube.add_pod("shop", "orders")
    await provision(kube, users)
    kube.delete("pods", "shop", "orders")
    await provision(kube, users)
    assert (list(broker.list_user_tags()), list(redis.rules_by_user)) == ([ORDERS], [ORDERS_REDIS_USER])

    kube.delete_namespace("shop")
    kube.add_namespace("shop")
    await provision(kube, users)

    assert (broker.list_user_tags(), redis.rules_by_user) == ({}, {})

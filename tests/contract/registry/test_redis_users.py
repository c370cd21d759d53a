"""The controller's Redis users reach every server, including one that hangs, was down or is new."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from meshq.kube.controller.redis_users import RedisUsers
from meshq.registry.redis.administration import RedisServerAdmin, RedisUserAdmin, UserRules
from meshq.registry.redis.remote import RemoteRedis
from tests.support.servers import redis_sets
from tests.support.servers.find import redis_host
from tests.support.servers.processes import LOOPBACK, free_port, wait_for
from tests.support.servers.redis_sets import RedisNode, SentinelDeployment

pytestmark = pytest.mark.redis

OLD_USERS = {"mesh.kept": ("reset", "on", ">old", "+get", "+set"), "mesh.removed": ("reset", "on", ">old")}
NEW_USERS = {"mesh.kept": ("reset", "on", ">new", "+get"), "mesh.added": ("reset", "on", ">new")}


async def reconcile(users: RedisUsers, desired_users: UserRules) -> None:
    """Make the calls of one provisioning run."""
    await users.refresh(force=False)
    await users.remove(lambda user, _: user.startswith("mesh.") and user not in desired_users)
    await users.put(desired_users)


def list_users(node: RedisNode) -> list[str]:
    with node.client() as client:
        return [line for line in client.acl_list() if line.startswith("user mesh.")]


def count_writes(node: RedisNode) -> int:
    with node.client() as client:
        return int(client.info("commandstats")["cmdstat_acl|setuser"]["calls"])


@contextmanager
def paused(node: RedisNode) -> Iterator[None]:
    node.process.pause()
    try:
        yield
    finally:
        node.process.resume()


@pytest.fixture
def deployment() -> Iterator[SentinelDeployment]:
    with redis_sets.redis_sentinel(replica_count=2) as deployment:
        yield deployment


@pytest.mark.long
async def test_hanging_server_delays_one_run_and_gets_the_missed_changes_when_it_returns(
    deployment: SentinelDeployment, caplog: pytest.LogCaptureFixture
) -> None:
    users = RedisUsers(RedisUserAdmin(RemoteRedis(deployment.url)))
    primary = deployment.master
    healthy, absent = deployment.replicas
    has_returned = asyncio.Event()
    await reconcile(users, OLD_USERS)
    old_listing = list_users(absent)

    with paused(absent):
        await reconcile(users, NEW_USERS)
        write_count = count_writes(primary)
        retry = asyncio.create_task(users.retry_missed_servers(has_returned.set))
        for _ in range(3):
            await reconcile(users, NEW_USERS)
        assert not retry.done()  # it waits for the server, and the runs did not
        assert [line.split()[1] for line in list_users(primary)] == ["mesh.added", "mesh.kept"]
        assert list_users(healthy) == list_users(primary)
    await retry
    assert has_returned.is_set()
    assert list_users(absent) == old_listing
    await reconcile(users, NEW_USERS)

    assert list_users(absent) == list_users(primary)
    assert count_writes(primary) == write_count
    (warning,) = (record.message for record in caplog.records if record.levelname == "WARNING")
    assert f"{LOOPBACK}:{absent.port} did not respond" in warning
    assert "SENTINEL RESET mesh" in warning


async def test_replica_of_a_standalone_server_gets_the_users_when_it_joins_or_loses_one() -> None:
    ports = [free_port(), free_port()]
    with redis_host(ports) as host:
        primary = RedisNode(host, ports[0], {"repl-diskless-sync-delay": "0"})
        replica = RedisNode(host, ports[1], {"replicaof": f"{LOOPBACK} {primary.port}", "user mesh.removed": "on"})
        primary.start()
        users = RedisUsers(RedisUserAdmin(RemoteRedis(primary.url)))
        await reconcile(users, NEW_USERS)

        replica.start()
        with primary.client() as client:
            wait_for(lambda: client.info()["connected_slaves"], timeout=30, description="the replica")
        await reconcile(users, NEW_USERS)
        assert list_users(replica) == list_users(primary)

        with replica.client() as client:
            client.acl_deluser("mesh.kept")
        await reconcile(users, NEW_USERS)
        assert list_users(replica) == list_users(primary)

        primary.kill()
        with pytest.raises(OSError, match="does not accept connections"):
            await reconcile(users, NEW_USERS)


@pytest.mark.long
async def test_cluster_node_that_is_down_is_missed_although_it_comes_first_in_the_url() -> None:
    with redis_sets.redis_cluster() as cluster:
        absent, *others = cluster.nodes
        absent.kill()
        admin = RedisUserAdmin(RemoteRedis(cluster.url))

        await admin.discover_servers()
        names_by_server = await admin.run_on_servers(RedisServerAdmin.list_user_names)

    assert names_by_server == {f"{LOOPBACK}:{node.port}": {"default"} for node in others}
    assert list(admin.missed_servers) == [f"{LOOPBACK}:{absent.port}"]

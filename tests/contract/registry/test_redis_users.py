"""The controller's Redis users reach every server, including one that hangs or is new, and work behind Sentinel."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml
from redis import Redis

from meshq.kube.access.policy import PasswordDeriver
from meshq.kube.controller.redis_users import RedisUsers
from meshq.kube.controller.users import ServerUsers
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.administration import ANONYMOUS_SENTINEL_USER, RedisServerAdmin, RedisUserAdmin, UserRules
from meshq.settings.servers import ServerSettings
from meshq.store.client import RedisStore
from tests.support import ROOT
from tests.support.servers import redis_sets
from tests.support.servers.find import redis_host
from tests.support.servers.processes import LOOPBACK, free_port, wait_for
from tests.support.servers.redis_sets import PASSWORD, RedisNode, SentinelDeployment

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


@pytest.mark.long
async def test_service_needs_no_sentinel_password_once_anonymous_clients_may_ask_for_the_primary(
    deployment: SentinelDeployment,
) -> None:
    with pytest.raises(PermissionError, match="do not let anonymous clients") as denial:
        await RedisUserAdmin(RemoteRedis(deployment.url)).probe_users()
    assert ANONYMOUS_SENTINEL_USER in str(denial.value)
    assert ANONYMOUS_SENTINEL_USER in (ROOT / "docs/operate/redis.md").read_text()
    for sentinel in deployment.sentinels:
        with sentinel.client() as client:
            client.execute_command("ACL", "SETUSER", "admin", "on", ">of-admin", "~*", "&*", "+@all")
            client.execute_command("SENTINEL", "CONFIG", "SET", "sentinel-user", "admin")
            client.execute_command("SENTINEL", "CONFIG", "SET", "sentinel-pass", "of-admin")
            client.execute_command("ACL", "SETUSER", *ANONYMOUS_SENTINEL_USER.split()[1:])
    url = deployment.url.partition("?")[0] + "?sentinel_user=admin&sentinel_password=of-admin"
    admin = RedisUserAdmin(RemoteRedis(url))
    await admin.probe_users()

    redis_users = RedisUsers(admin)
    unused_broker: Any = None
    settings = ServerSettings("amqp://rabbit/default", url)
    users = ServerUsers(settings, unused_broker, redis_users, PasswordDeriver(["s" * 32]), ca=None)
    await redis_users.refresh(force=True)
    await users.put_redis_users({"orders_shop": "uid"})
    secret = users.build_secret_files("orders_shop", "uid")["sidecar.yaml"]

    assert "of-admin" not in secret
    assert PASSWORD not in secret
    service_redis = RemoteRedis(yaml.safe_load(secret)["registryUrl"])
    for redis in (RemoteRedis(url), service_redis):  # the administrator loads the functions
        store = RedisStore(redis, settings.mesh)
        try:
            assert await store.jobs.get_job("orders_shop", "orders_shop", job_id="unknown") is None
        finally:
            await store.close()


@pytest.mark.parametrize(("command", "has_hint"), [("acl", True), ("info", False)])
async def test_shared_login_hint_follows_the_denied_command_and_not_the_users_name(
    redis_url: str, command: str, has_hint: bool
) -> None:
    with Redis.from_url(redis_url) as client:
        client.execute_command("ACL", "SETUSER", "oracle", "on", ">secret", "+@all", f"-{command}")
        try:
            address = urlsplit(redis_url).netloc.rpartition("@")[2]
            admin = RedisUserAdmin(RemoteRedis(f"redis://oracle:secret@{address}"))
            with pytest.raises(PermissionError) as denial:
                await (admin.probe_users() if command == "acl" else admin.get_info())
        finally:
            client.acl_deluser("oracle")
    assert ("serviceRegistryUrl" in str(denial.value)) == has_hint

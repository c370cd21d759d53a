"""`meshq check` tries every Redis operation that a mesh needs, and leaves nothing behind."""

import pytest
import redis

from meshq.core.acl.permissions import REDIS_COMMANDS
from meshq.core.diagnostics.findings import CheckStatus, Finding
from meshq.redis.library import build_library
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.durability import check_durability
from meshq.registry.redis.probe import probe_redis
from tests.support.servers import redis_sets
from tests.support.servers.find import dedicated_redis
from tests.support.servers.redis import RedisServer
from tests.support.servers.redis_sets import RedisCluster, SentinelDeployment
from tests.support.users import MESH, operator_url

pytestmark = pytest.mark.redis


async def get_problems(url: str) -> list[Finding]:
    return [finding for finding in await probe_redis(RemoteRedis(url), MESH) if finding.status is not CheckStatus.OK]


def create_user(server_url: str, *rules: str) -> str:
    with redis.Redis.from_url(server_url) as admin:
        admin.execute_command("ACL", "SETUSER", "probe", "reset", "on", ">secret", "~*", "+@all", *rules)
    return server_url.replace("://", "://probe:secret@")


def list_keys_and_functions(url: str) -> list[object]:
    with redis.Redis.from_url(url) as admin:
        return [*admin.keys(), *admin.function_list()]


async def test_redis_check_passes_on_empty_server_and_leaves_no_data(fault_redis: RedisServer) -> None:
    assert await get_problems(fault_redis.url) == []
    (untested,) = await get_problems(operator_url(fault_redis.url))  # this user cannot delete a library
    assert untested.status is CheckStatus.WARNING
    (denied,) = await get_problems(create_user(fault_redis.url, "-function"))
    assert denied.status is CheckStatus.FAILED
    assert list_keys_and_functions(fault_redis.url) == []


async def test_redis_check_passes_for_control_plane_user_once_functions_are_loaded(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as admin:
        admin.function_load(build_library(), replace=True)
    assert await get_problems(operator_url(redis_url)) == []


@pytest.mark.long
async def test_redis_check_names_each_command_that_acl_denies(fault_redis: RedisServer) -> None:
    # The check reads INFO for the configuration. Connecting runs SELECT and ROLE where they are needed.
    for command in sorted(set(REDIS_COMMANDS) - {"info", "select", "role"}):
        (error,) = await get_problems(create_user(fault_redis.url, f"-{command}"))
        assert error.status is CheckStatus.FAILED
        assert f" {command.upper()} " in error.message
        assert list_keys_and_functions(fault_redis.url) == []


@pytest.mark.parametrize("denied", ["meshq:", "mq:{test:", "mq:{test}"])
async def test_redis_check_fails_when_acl_denies_a_key_prefix(redis_url: str, denied: str) -> None:
    allowed = (f"~{prefix}*" for prefix in ("meshq:", "mq:{test:", "mq:{test}") if prefix != denied)
    (error,) = await get_problems(create_user(redis_url, "resetkeys", *allowed))
    assert error.status is CheckStatus.FAILED


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"rename-command": 'XADD ""'}, "rename-command"),
        pytest.param({"rename-command": 'FUNCTION ""'}, "Redis 7 or later", marks=pytest.mark.long),
        pytest.param({"maxmemory": "1"}, "maxmemory", marks=pytest.mark.long),
        pytest.param({"min-replicas-to-write": "1"}, "NOREPLICAS", marks=pytest.mark.long),
    ],
)
async def test_redis_check_fails_and_suggests_fix_for_unusable_server(options: dict[str, str], remedy: str) -> None:
    with dedicated_redis(options) as server:
        (error,) = await get_problems(server.url)
    assert error.status is CheckStatus.FAILED
    assert remedy in error.hint


@pytest.mark.long
async def test_redis_check_warns_when_server_rejects_large_values() -> None:
    with dedicated_redis({"proto-max-bulk-len": "3mb"}) as server:  # room for the function library
        (warning,) = await get_problems(server.url)
    assert (warning.status, warning.message) == (CheckStatus.WARNING, "cannot transfer a value of 4 MiB")


@pytest.mark.long
async def test_redis_check_passes_on_cluster_and_sentinel(
    redis_cluster: RedisCluster, redis_sentinel: SentinelDeployment
) -> None:
    assert await get_problems(redis_cluster.url) == []
    assert await get_problems(redis_sentinel.url) == []


async def get_durability_warnings(url: str, connected_replicas: int = 0) -> list[str]:
    findings = await check_durability(RemoteRedis(url), {"connected_slaves": connected_replicas})
    return [f"{finding.message} {finding.hint}" for finding in findings if finding.status is CheckStatus.WARNING]


@pytest.mark.parametrize(
    ("url", "connected_replicas", "cause"),
    [("redis://r", 0, "no replica"), ("redis://r", 2, "behind a redis:// URL"), ("redis+cluster://r", 2, "Cluster")],
)
async def test_redis_without_sentinel_can_lose_writes(url: str, connected_replicas: int, cause: str) -> None:
    (warning,) = await get_durability_warnings(url, connected_replicas)
    assert cause in warning
    assert "Use Sentinel with two replicas" in warning


@pytest.mark.long
async def test_sentinel_with_one_replica_can_lose_writes(redis_sentinel: SentinelDeployment) -> None:
    (warning,) = await get_durability_warnings(redis_sentinel.url)
    assert "the Sentinels know 1 replica" in warning


@pytest.mark.long
async def test_sentinel_with_two_replicas_needs_permission_to_wait_equal_priorities_and_all_servers() -> None:
    with redis_sets.redis_sentinel(replica_count=2) as deployment:
        assert await get_durability_warnings(deployment.url) == []

        for rules in (["&*", "-wait"], ["resetchannels"]):
            create_user(deployment.master.url, *rules)
            (error,) = await get_problems(deployment.url.replace(f":{redis_sets.PASSWORD}@", "probe:secret@"))
            assert error.message == "cannot wait for a replica"
            assert "`+wait +publish &meshq:replication`" in error.hint

        replica = deployment.replica
        with replica.client() as client:
            client.config_set("replica-priority", 1)
        (warning,) = await get_durability_warnings(deployment.url)
        assert f"1 on 127.0.0.1:{replica.port}" in warning

        replica.kill()
        (warning,) = await get_durability_warnings(deployment.url)
        assert f"127.0.0.1:{replica.port} does not accept connections" in warning

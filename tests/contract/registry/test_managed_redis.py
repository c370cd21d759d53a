"""The documented rules of Amazon's and Google's Redis services, reproduced on a real server.

A provider blocks a command either with NOPERM, which an ACL rule reproduces, or as unknown, which `rename-command` does.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
import redis
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshq.core.diagnostics.findings import CheckStatus, Finding
from meshq.interfaces import BroadcastChannel, RegistryUnavailableError, StoreUnavailableError
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.administration import RedisUserAdmin
from meshq.registry.redis.probe import probe_redis
from meshq.runtime.tls import ReloadingTlsContext
from tests.contract.broker.backends import eventually
from tests.contract.registry.backends import make_instance
from tests.contract.registry.operations import exercise_all_operations, open_registry_and_store
from tests.contract.store.backends import LONG_TTL_SECONDS
from tests.support.servers.find import dedicated_redis, redis_host
from tests.support.servers.processes import LOOPBACK, free_port
from tests.support.servers.redis import RedisServer
from tests.support.servers.redis_sets import RedisCluster
from tests.support.users import MESH

pytestmark = pytest.mark.redis

_BLOCKED_EVERYWHERE = "bgrewriteaof bgsave config debug migrate replicaof save shutdown slaveof sync psync"
_AMAZON = (
    f"{_BLOCKED_EVERYWHERE} acl|setuser acl|deluser acl|load acl|save cluster|setslot cluster|forget cluster|links"
)
BLOCKED_COMMANDS = {
    "ElastiCache": _AMAZON,
    "MemoryDB": f"{_AMAZON} module",
    "Memorystore for Redis": f"{_BLOCKED_EVERYWHERE} acl client cluster command lastsave monitor object",
    "Memorystore for Redis Cluster or Valkey": f"{_BLOCKED_EVERYWHERE} acl client|pause module move swapdb xsetid",
}
CLUSTER_PRODUCTS = ("ElastiCache", "MemoryDB", "Memorystore for Redis Cluster or Valkey")
SERVER_PRODUCTS = ("ElastiCache", "Memorystore for Redis", "Memorystore for Redis Cluster or Valkey")
BLOCKED_ON_SERVERLESS = "acl config fcall fcall_ro function keys memory object wait"


def create_login(url: str, denied_commands: str, *, servers: Iterable[str] = (), user: str = "managed") -> str:
    """Return `url` with a user that may run all other commands."""
    rules = ("reset", "on", ">secret", "~*", "&*", "+@all", *(f"-{name}" for name in denied_commands.split()))
    for server in servers or [url]:
        with redis.Redis.from_url(server) as admin:
            admin.execute_command("ACL", "SETUSER", user, *rules)
    return url.replace("://", f"://{user}:secret@")


@contextmanager
def redis_without(commands: str) -> Iterator[RedisServer]:
    with dedicated_redis({f"rename-command {name}": '""' for name in commands.split()}) as server:
        yield server


async def get_problems(url: str) -> list[Finding]:
    return [finding for finding in await probe_redis(RemoteRedis(url), MESH) if finding.status is not CheckStatus.OK]


async def assert_works_with_a_shared_login(url: str) -> None:
    assert await get_problems(url) == []
    async with open_registry_and_store(url) as (registry, store):
        await exercise_all_operations(registry, store)
    admin = RedisUserAdmin(RemoteRedis(url))
    info, _ = await admin.get_info()
    assert "maxmemory_policy" in info
    with pytest.raises(PermissionError, match=r"denied a command: ACL SETUSER; .* serviceRegistryUrl"):
        await admin.probe_users()


@pytest.mark.parametrize("product", SERVER_PRODUCTS)
async def test_product_works_with_a_shared_login(fault_redis: RedisServer, product: str) -> None:
    await assert_works_with_a_shared_login(create_login(fault_redis.url, BLOCKED_COMMANDS[product]))


@pytest.mark.parametrize("product", CLUSTER_PRODUCTS)
async def test_product_in_cluster_mode_works_with_a_shared_login(redis_cluster: RedisCluster, product: str) -> None:
    redis_cluster.flush()
    servers = [node.url for node in redis_cluster.nodes]
    await assert_works_with_a_shared_login(create_login(redis_cluster.url, BLOCKED_COMMANDS[product], servers=servers))


async def test_server_that_hides_its_blocked_commands_works_with_a_shared_login() -> None:
    with redis_without(BLOCKED_COMMANDS["Memorystore for Redis"]) as server:
        await assert_works_with_a_shared_login(server.url)


async def test_server_without_functions_is_rejected_by_name_and_cause() -> None:
    message = "has no Redis functions .* ElastiCache Serverless"
    with redis_without(BLOCKED_ON_SERVERLESS) as server:
        (finding,) = await get_problems(server.url)
        assert finding.status is CheckStatus.FAILED
        assert "ElastiCache Serverless" in finding.hint
        async with open_registry_and_store(server.url) as (registry, store):
            with pytest.raises(RegistryUnavailableError, match=message):
                await registry.register(make_instance())
            with pytest.raises(StoreUnavailableError, match=message):
                await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)


async def test_server_without_streams_is_rejected_by_name_and_cause() -> None:
    with redis_without("xadd xrange xread xrevrange") as server:
        (finding,) = await get_problems(server.url)
        assert finding.status is CheckStatus.FAILED
        assert "MemoryDB Multi-Region" in finding.hint
        async with open_registry_and_store(server.url) as (registry, _):
            with pytest.raises(RegistryUnavailableError, match=r"lacks a command .* MemoryDB Multi-Region"):
                await registry.broadcasts.broadcast(BroadcastChannel.ACTIVATIONS, ["orders.v1"])


async def test_default_eviction_policy_is_reported_although_redis_was_down_at_the_start(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def has_warned() -> bool:
        return "evicts keys when it is full (maxmemory-policy=volatile-lru)" in caplog.text

    with dedicated_redis({"maxmemory-policy": "volatile-lru"}) as server:
        server.kill()
        async with open_registry_and_store(server.url) as (_, store):
            await store.open()
            await asyncio.to_thread(server.start)
            await eventually(has_warned)


async def test_login_without_info_and_role_works_and_gets_warnings(
    fault_redis: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    """Both are in `@dangerous`, which the access strings of ElastiCache and MemoryDB users often exclude."""
    url = create_login(fault_redis.url, "@dangerous")

    findings = await probe_redis(RemoteRedis(url), MESH, commands_only=True)
    async with open_registry_and_store(url) as (registry, store):
        await store.open()
        await exercise_all_operations(registry, store)

    warnings = [finding.message for finding in findings if finding.status is CheckStatus.WARNING]
    assert warnings == ["cannot run INFO", "cannot run ROLE"]
    assert "denies INFO" in caplog.text


async def test_store_recovers_from_a_failover_without_role() -> None:
    """The primary endpoint of a managed server leads to a replica for a moment."""
    with redis_without("role") as server, redis.Redis.from_url(server.url) as admin:
        async with open_registry_and_store(server.url) as (_, store):

            async def can_write() -> bool:
                try:
                    await store.leases.acquire_lease("r", "a", LONG_TTL_SECONDS)
                except StoreUnavailableError:
                    return False
                return True

            assert await can_write()
            admin.replicaof(LOOPBACK, free_port())
            assert not await can_write()
            admin.replicaof("NO", "ONE")
            await eventually(can_write)


async def test_user_name_does_not_change_the_advice_for_a_denied_command(fault_redis: RedisServer) -> None:
    admin = RedisUserAdmin(RemoteRedis(create_login(fault_redis.url, "info", user="oracle")))  # it contains "acl"
    with pytest.raises(PermissionError, match=r"denied a command: INFO$"):
        await admin.get_info()


def issue_files_without_key_identifiers() -> dict[str, bytes]:
    """Return a server's TLS files, by their option in redis.conf. trustme would add the identifiers."""
    ca_key, server_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    ca_name = x509.Name.from_rfc4514_string("CN=provider")
    now = datetime.now(UTC)

    def issue(subject: x509.Name, key: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            ca_name, subject, key.public_key(), x509.random_serial_number(), now - timedelta(1), now + timedelta(1)
        )
        certificate = builder.add_extension(extension, critical=True).sign(ca_key, hashes.SHA256())
        return certificate.public_bytes(serialization.Encoding.PEM)

    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address(LOOPBACK))])
    return {
        "tls-ca-cert-file": issue(ca_name, ca_key, x509.BasicConstraints(ca=True, path_length=0)),
        "tls-cert-file": issue(x509.Name.from_rfc4514_string(f"CN={LOOPBACK}"), server_key, address),
        "tls-key-file": server_key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
    }


async def test_memorystore_certificate_is_accepted_only_from_its_ca_and_for_its_address(tmp_path: Path) -> None:
    files = issue_files_without_key_identifiers()
    (tmp_path / "ca.crt").write_bytes(files["tls-ca-cert-file"])
    (tmp_path / "other.crt").write_bytes(issue_files_without_key_identifiers()["tls-ca-cert-file"])
    port, tls_port = free_port(), free_port()
    options = {"tls-port": str(tls_port), "tls-auth-clients": "no"} | {name: name for name in files}

    async def register(host: str, ca: str) -> None:
        tls = ReloadingTlsContext((tmp_path / ca, None, None))
        async with open_registry_and_store(f"rediss://{host}:{tls_port}", tls) as (registry, _):
            await registry.register(make_instance())

    with redis_host([port, tls_port]) as host:
        RedisServer(host, port, options, files).start()
        await register(LOOPBACK, "ca.crt")
        for address, ca in ((LOOPBACK, "other.crt"), ("localhost", "ca.crt")):
            with pytest.raises(RegistryUnavailableError, match="has a certificate that meshq does not trust"):
                await register(address, ca)

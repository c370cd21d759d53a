"""Registry helpers for tests without the harness."""

import asyncio

from meshq.core.registry.instances import LEASE_TTL_MS
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import Clock, RegistryUnavailableError
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.store.client import RedisStore
from tests.support.servers.processes import wait_for


def put_policies(url: str, mesh: str, *policies: Policy) -> None:
    """Store route policies as an operator would, retrying if Redis times out, for example on a busy machine."""

    async def put() -> None:
        registry = RedisRegistry(RemoteRedis(url), mesh)
        try:
            for policy in policies:
                await registry.put_policy(policy.service, policy)
        finally:
            await registry.close()

    def try_put() -> bool:
        try:
            asyncio.run(put())
        except RegistryUnavailableError:
            return False
        return True

    wait_for(try_put, 60, "the route policies are put")


def create_registry(clock: Clock, *, ttl_ms: int = LEASE_TTL_MS) -> RedisRegistry:
    """Return a registry client of a new embedded Redis."""
    return RedisRegistry(EmbeddedRedis(clock), mesh="default", ttl_ms=ttl_ms)


def create_store(clock: Clock) -> RedisStore:
    """Return a store client of a new embedded Redis."""
    return RedisStore(EmbeddedRedis(clock), mesh="default")

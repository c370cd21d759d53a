"""Registry and store backends for every supported Redis topology.

On a single server, the clients use only the ACL that `meshq policy` grants, so the suites also prove that it is
sufficient.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest
import redis
import redis.asyncio

from meshq.redis.library import build_library
from tests.contract.registry.backends import TTL_MS, RedisBackend
from tests.contract.store.backends import RedisStoreBackend
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.redis_sets import RedisCluster, SentinelDeployment
from tests.support.users import operator_url

_library = cache(build_library)


class RedisServersMixin:
    """Clients connect to `url`. Tests inspect the data through `servers`, the URLs of all servers that hold keys."""

    url: str
    servers: tuple[str, ...]

    def redis(self, server: str = "") -> Any:
        return redis.asyncio.Redis.from_url(server or self.servers[0], protocol=2, socket_timeout=None)


class RedisServersRegistryBackend(RedisServersMixin, RedisBackend):
    def __init__(self, url: str, *servers: str) -> None:
        RedisBackend.__init__(self, url)
        self.servers = servers

    async def advance(self, ttls: float) -> None:
        await _wait(self.redis(), ttls * TTL_MS / 1000)

    async def lose_data(self) -> None:
        for server in self.servers:
            async with self.redis(server) as client:
                await client.flushdb()


class FastForwardRegistry(RedisServersRegistryBackend):
    """Skips time instead of waiting for it: the Lua functions are reloaded with an offset to Redis's clock.

    The registry takes all its times from that clock. `make test-all` runs the same tests on Redis Cluster in real time.
    """

    _READ_CLOCK = "local TIME = checked_call('TIME')"
    _offset_ms = 0

    async def advance(self, ttls: float) -> None:
        self._offset_ms += round(ttls * TTL_MS)
        source = _library()
        assert self._READ_CLOCK in source
        await self._load(
            source.replace(self._READ_CLOCK, f"{self._READ_CLOCK} TIME[2] = TIME[2] + {self._offset_ms}000")
        )

    async def close(self) -> None:
        await super().close()
        if self._offset_ms:
            await self._load(_library())

    async def _load(self, source: str) -> None:
        async with self.redis() as client:
            await client.function_load(source, replace=True)


class RedisServersStoreBackend(RedisServersMixin, RedisStoreBackend):
    def __init__(self, url: str, *servers: str) -> None:
        RedisStoreBackend.__init__(self, url)
        self.servers = servers

    async def advance(self, seconds: float) -> None:
        await _wait(self.redis(), seconds)


async def _wait(client: Any, seconds: float) -> None:
    """Block on an empty list, so that the wait is measured by Redis's own clock."""
    async with client:
        for n in range(100):
            try:
                await client.blpop([f"nothing comes here {n}"], timeout=seconds)
            except redis.ResponseError:  # another cluster node owns the key
                continue
            return


@contextmanager
def redis_backend[Backend: (RedisServersRegistryBackend, RedisServersStoreBackend)](
    request: pytest.FixtureRequest, topology: str, backend: type[Backend]
) -> Iterator[Backend]:
    """Yield a backend on an empty Redis. `topology` is "redis", "redis cluster" or "redis sentinel"."""
    if topology == "redis cluster":
        cluster: RedisCluster = request.getfixturevalue("redis_cluster")
        cluster.flush()
        yield backend(cluster.url, *(node.url for node in cluster.nodes))
    elif topology == "redis sentinel":
        sentinel: SentinelDeployment = request.getfixturevalue("redis_sentinel")
        sentinel.flush()
        yield backend(sentinel.url, sentinel.master.url)
    else:
        server: RedisDatabases = request.getfixturevalue("redis_server")
        url = server.new_database()
        yield backend(operator_url(url), url)
        server.release_database(url)

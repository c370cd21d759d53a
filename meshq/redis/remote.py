"""The `RedisEndpoint` for a Redis on the network: a standalone server, a Sentinel-managed primary or a cluster."""

from meshq.redis.connection import (
    ClusterConnection,
    RedisConnection,
    ServerConnection,
    TlsContextFactory,
    create_pool,
)
from meshq.redis.errors import describe_redis_error
from meshq.redis.sentinel import PrimaryConnection, SentinelClient
from meshq.redis.url import Password, RedisKind, parse_redis_url


class RemoteRedis:
    """A `RedisEndpoint` on the network. A process needs only one, so that its clients share the Sentinel connections.

    Args:
        url: Redis URL (see `parse_redis_url`).
        tls: Returns the TLS context for a `rediss` URL. By default, the system's CAs are trusted.
        password: Overrides the password in the URL.

    Raises:
        ValueError: The URL is invalid.
    """

    is_remote = True

    def __init__(self, url: str, *, tls: TlsContextFactory | None = None, password: Password | None = None) -> None:
        self.url = parse_redis_url(url, password)
        self.tls = tls
        self.location = self.url.location
        self.sentinels = SentinelClient(self.url, tls) if self.url.kind is RedisKind.SENTINEL else None

    def connect(self, timeout: float, *, single_connection: bool = False) -> RedisConnection:
        if self.sentinels is not None:
            return PrimaryConnection(self.sentinels, self.url, timeout, self.tls, single_connection)
        if self.url.kind is RedisKind.CLUSTER:
            return ClusterConnection(self.url, timeout, self.tls, single_connection)
        return ServerConnection(create_pool(self.url.hosts[0], self.url, timeout, self.tls), single_connection)

    def describe_error(self, error: BaseException, timeout: float) -> str:
        return describe_redis_error(error, self.url, timeout)

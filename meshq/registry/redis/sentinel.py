"""Connections to a Redis primary that Sentinel manages.

Redis replicates asynchronously, and a replaced primary continues to accept writes until it learns of its successor. So a
reply counts only once a replica has the data, and every round trip goes to the primary that the Sentinels last reported.

A process polls each Sentinel over one connection, so a failover costs the Sentinels no TLS handshakes, and only the first
call waits for them.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any, NamedTuple, Self

from redis.asyncio.connection import ConnectionPool
from redis.exceptions import AuthenticationError, ConnectionError, NoPermissionError, ResponseError

from meshq.core.acl.permissions import REPLICATION_CHANNEL
from meshq.registry.redis.connection import (
    DynamicTlsConnection,
    RedisCommand,
    ServerConnection,
    TlsContextFactory,
    build_pool_options,
    create_pool,
    gather_fastest_results,
)
from meshq.registry.redis.errors import REDIS_ERRORS, PrimaryNotFoundError, SentinelLoginError, is_generic_error
from meshq.registry.redis.records import pairs_to_dict
from meshq.registry.redis.url import Address, RedisUrl
from meshq.runtime.tasks import BackgroundTasks, wait_for_event

POLL_INTERVAL_SECONDS = 5.0
MIN_POLL_INTERVAL_SECONDS = 1.0
"""The interval while round trips to the primary fail."""
SENTINEL_TIMEOUT_SECONDS = 5.0
"""Timeout of one query. It is long, because a new TLS handshake would only add to the load of a slow Sentinel."""
SLOW_SENTINEL_WAIT_SECONDS = 0.1
"""How long to wait for the other Sentinels after the first reply, which may come from an outdated one."""
MIN_REPLICAS_FOR_WAIT = 2
"""With fewer replicas, waiting for one would let the loss of a single server stop the mesh."""

_DOWN_FLAGS = frozenset({b"s_down", b"o_down", b"failover_in_progress"})
"""During a failover, its leader already reports the new epoch, but still with the old address."""
_WAIT_FOR_REPLICA = (
    # WAIT covers only what precedes the connection's last replicated command. A read, or a retry that changes nothing,
    # has none, but can return data that no replica has yet. PUBLISH is replicated, and works when Redis is full.
    RedisCommand(key="", args=("PUBLISH", REPLICATION_CHANNEL, "")),
    RedisCommand(key="", args=("WAIT", 1, 0)),
)


class Primary(NamedTuple):
    """A Sentinel's view of the primary."""

    address: Address
    epoch: int
    """The version of the Sentinels' configuration, which every failover increases."""
    is_up: bool
    """False if the Sentinel cannot reach this server, or is replacing it."""
    replica_count: int
    """Includes the replicas that are down."""


class SentinelClient:
    """Follows the primary for all connections of a process.

    It polls the Sentinels while it has a user: an open `PrimaryConnection`, or an `async with` block.

    Args:
        url: A `redis+sentinel` URL.
        tls: Returns the TLS context for a `rediss` URL. By default, the system's CAs are trusted.
    """

    def __init__(self, url: RedisUrl, tls: TlsContextFactory | None) -> None:
        self._url = url
        self._get_tls_context = tls
        self._user_count = 0
        self._poller: _Poller | None = None

    async def __aenter__(self) -> Self:
        self.add_user()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.remove_user()

    def add_user(self) -> None:
        self._user_count += 1

    async def remove_user(self) -> None:
        self._user_count -= 1
        poller = self._poller
        if self._user_count == 0 and poller is not None:
            self._poller = None
            await poller.close()

    async def get_primary(self) -> Primary:
        """Return the newest primary that a Sentinel reports, or the last known one while no Sentinel responds.

        If no Sentinel has responded yet, the error of one of them is raised.

        Raises:
            PrimaryNotFoundError: The Sentinels do not know the URL's name.
            SentinelLoginError: The Sentinels reject the credentials, or deny the query.
        """
        return await self._get_poller().get_primary()

    def poll_soon(self) -> None:
        """Shorten the wait for the next poll, because the primary may have been replaced."""
        if self._poller is not None:
            for sentinel in self._poller.sentinels:
                sentinel.poll_requested.set()

    async def list_servers(self) -> list[Address]:
        """Return the primary, and then every other server that a Sentinel knows, including those that are down.

        It raises the same errors as `get_primary`.
        """
        poller = self._get_poller()
        primary = await poller.get_primary()
        queries = [sentinel.list_servers() for sentinel in poller.sentinels]
        replies = await gather_fastest_results(queries, SLOW_SENTINEL_WAIT_SECONDS)
        other_servers = {address for reply in replies for address in reply} - {primary.address}
        return [primary.address, *sorted(other_servers)]

    def _get_poller(self) -> "_Poller":
        if self._user_count == 0:
            raise ConnectionError("the connection is closed")
        if self._poller is None:
            self._poller = _Poller([_Sentinel(host, self._url, self._get_tls_context) for host in self._url.hosts])
        return self._poller


class _Sentinel:
    """The connection to one Sentinel."""

    def __init__(self, address: Address, url: RedisUrl, tls: TlsContextFactory | None) -> None:
        self._name = url.master
        self.poll_requested = asyncio.Event()
        logins = [replace(url, user=url.sentinel_user, password=url.sentinel_password, db=0)]
        if url.password and not url.sentinel_password:
            logins.append(replace(url, db=0))
        pools = [create_pool(address, login, SENTINEL_TIMEOUT_SECONDS, tls) for login in logins]
        self._connections = [ServerConnection(pool, single_connection=True) for pool in pools]
        """One for each login to try, the last accepted first. Only that one stays open."""

    async def fetch_primary(self) -> Primary:
        state = pairs_to_dict(await self._query("MASTER"))
        return Primary(
            address=_parse_address(state),
            epoch=int(state[b"config-epoch"]),
            is_up=_DOWN_FLAGS.isdisjoint(state[b"flags"].split(b",")),
            replica_count=int(state[b"num-slaves"]),
        )

    async def list_servers(self) -> list[Address]:
        primary = await self.fetch_primary()
        replicas = await self._query("REPLICAS")
        return [primary.address, *(_parse_address(pairs_to_dict(replica)) for replica in replicas)]

    async def close(self) -> None:
        async with AsyncExitStack() as stack:  # it continues after a cancellation
            for connection in self._connections:
                stack.push_async_callback(connection.close)

    async def _query(self, subcommand: str) -> Any:
        async with asyncio.timeout(SENTINEL_TIMEOUT_SECONDS):
            reply = await self._execute(subcommand)
            # Tell an unknown name from a server that is not a Sentinel: only a Sentinel replies nil.
            if is_generic_error(reply) and await self._execute("GET-MASTER-ADDR-BY-NAME") is None:
                raise PrimaryNotFoundError(
                    f"the Sentinels know no primary {self._name!r}: check the name in the URL's path"
                )
        if isinstance(reply, NoPermissionError):
            raise SentinelLoginError(f"they deny SENTINEL {subcommand}")
        if isinstance(reply, ResponseError):
            raise reply
        return reply

    async def _execute(self, subcommand: str) -> Any:
        command = RedisCommand(key="", args=("SENTINEL", subcommand, self._name))
        for connection in tuple(self._connections):
            with suppress(AuthenticationError):
                (reply,) = await connection.execute([command])
                self._connections.remove(connection)
                self._connections.insert(0, connection)
                return reply
        raise SentinelLoginError(f"they accept no login in the URL for SENTINEL {subcommand}")


def _parse_address(state: dict[bytes, bytes]) -> Address:
    return state[b"ip"].decode(), int(state[b"port"])


class _Poller:
    """Polls each Sentinel independently, so that an unreachable one delays nothing. It starts when it is created."""

    def __init__(self, sentinels: Sequence[_Sentinel]) -> None:
        self.sentinels = sentinels
        self._replies: dict[_Sentinel, Primary | Exception] = {}
        """The outcome of each Sentinel's latest query."""
        self._primary: Primary | None = None
        self._has_first_replies = asyncio.Event()
        self._tasks = BackgroundTasks()
        for sentinel in sentinels:
            self._tasks.start(self._poll(sentinel), "poll a Redis Sentinel")

    async def get_primary(self) -> Primary:
        await self._has_first_replies.wait()
        if self._primary is not None:
            return self._primary
        errors = [reply for reply in self._replies.values() if isinstance(reply, Exception)]
        # A Sentinel that has responded explains more than one that is unreachable.
        error = max(errors, key=lambda error: isinstance(error, PrimaryNotFoundError | SentinelLoginError))
        raise error.with_traceback(None)

    async def close(self) -> None:
        async with AsyncExitStack() as stack:
            for sentinel in self.sentinels:
                stack.push_async_callback(sentinel.close)
            await self._tasks.close()

    async def _poll(self, sentinel: _Sentinel) -> None:
        while True:
            sentinel.poll_requested.clear()
            try:
                self._replies[sentinel] = await sentinel.fetch_primary()
            except REDIS_ERRORS as error:
                self._replies[sentinel] = error
            primaries = [reply for reply in self._replies.values() if isinstance(reply, Primary)]
            self._primary = max(primaries, key=_rank_primary, default=self._primary)
            if len(self._replies) == len(self.sentinels):
                self._has_first_replies.set()
            elif primaries and not self._has_first_replies.is_set():
                await asyncio.sleep(SLOW_SENTINEL_WAIT_SECONDS)
                self._has_first_replies.set()
            await asyncio.sleep(MIN_POLL_INTERVAL_SECONDS)
            if self._primary is not None and self._primary.is_up:
                await wait_for_event(sentinel.poll_requested, POLL_INTERVAL_SECONDS - MIN_POLL_INTERVAL_SECONDS)


def _rank_primary(primary: Primary) -> tuple[int, bool, int]:
    """A Sentinel that is cut off from the servers reports an old epoch, or a healthy primary as down."""
    return primary.epoch, primary.is_up, primary.replica_count


class PrimaryConnection(ServerConnection):
    """A `RedisConnection` to the current primary. With at least two replicas, its replies survive a failover.

    A primary that has lost its replicas never responds, so the caller's timeout ends the call.
    """

    def __init__(
        self,
        sentinels: SentinelClient,
        url: RedisUrl,
        timeout: float,
        tls: TlsContextFactory | None,
        single_connection: bool,
    ) -> None:
        options = build_pool_options(url, timeout, tls)
        super().__init__(
            ConnectionPool(connection_class=_FollowingConnection, sentinels=sentinels, **options), single_connection
        )
        self._sentinels = sentinels
        self._is_closed = False
        sentinels.add_user()

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        try:
            return await self._execute_and_wait(commands)
        except BaseException:  # including the cancellation by a timeout
            self._sentinels.poll_soon()
            raise

    async def _execute_and_wait(self, commands: Sequence[RedisCommand]) -> list[Any]:
        primary = await self._sentinels.get_primary()
        if primary.replica_count < MIN_REPLICAS_FOR_WAIT:
            return await super().execute(commands)
        *replies, publish_reply, wait_reply = await super().execute([*commands, *_WAIT_FOR_REPLICA])
        for reply in (publish_reply, wait_reply):
            if isinstance(reply, Exception):
                raise reply
        return replies

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            if not self._is_closed:
                self._is_closed = True
                await self._sentinels.remove_user()


class _FollowingConnection(DynamicTlsConnection):
    """A pooled connection that moves to the current primary. The pool calls `connect` before each use."""

    def __init__(self, *, sentinels: SentinelClient, **kwargs: Any) -> None:
        self._sentinels = sentinels
        super().__init__(**kwargs)

    async def connect(self) -> None:
        primary = await self._sentinels.get_primary()
        if primary.address != (self.host, self.port):
            await self.disconnect()
            self.host, self.port = primary.address
        # An open connection stays in use, because the fault may be the Sentinels' own.
        if not (primary.is_up or self.is_connected):
            raise PrimaryNotFoundError("the Sentinels report that the primary is down, and have not replaced it yet")
        await super().connect()  # type: ignore[no-untyped-call]

    async def on_connect_check_health(self, check_health: bool = True) -> None:
        """Run the connection handshake, and verify the server's role, because the Sentinels' view may be outdated."""
        await super().on_connect_check_health(check_health)
        await self.send_command("ROLE", check_health=False)
        try:
            role = await self.read_response()
        except NoPermissionError:
            return
        if role[0] != b"master":
            raise ConnectionError("the primary reported by the Sentinels has become a replica")

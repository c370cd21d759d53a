"""Connections to a Redis primary that Sentinel manages.

Redis replicates asynchronously, and a replaced primary continues to accept writes until it learns of its successor. So a
reply counts only if a replica has the data, and the Sentinels are not replacing the server that has sent it.
docs/internals/registry.md#failover explains why both are needed.

A process keeps one connection to each Sentinel, and queries them about once a second at most. A failover therefore costs
the Sentinels no TLS handshakes, and little additional load.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Self

from redis.asyncio.connection import ConnectionPool
from redis.exceptions import AuthenticationError, ConnectionError, NoPermissionError, ResponseError

from meshq.core.acl.permissions import REPLICATION_CHANNEL
from meshq.redis.connection import (
    DynamicTlsConnection,
    RedisCommand,
    ServerConnection,
    TlsContextFactory,
    build_pool_options,
    create_pool,
    gather_fastest_results,
    pairs_to_dict,
)
from meshq.redis.errors import (
    REDIS_ERRORS,
    PrimaryNotFoundError,
    ReplicaWaitDeniedError,
    SentinelLoginError,
    is_command_unavailable,
    is_generic_error,
)
from meshq.redis.url import Address, RedisUrl
from meshq.runtime.tasks import BackgroundTasks

REPORT_TTL_SECONDS = 1.0
"""How long the Sentinels' reports stay valid. It must be shorter than their `down-after-milliseconds`."""
SENTINEL_TIMEOUT_SECONDS = 5.0
"""Timeout of one query. It is long, because a new TLS handshake would only add to the load of a slow Sentinel."""
SLOW_SENTINEL_WAIT_SECONDS = 0.1
"""How long to wait for the other Sentinels after the first reply, which may come from an outdated one."""
MIN_REPLICAS_FOR_WAIT = 2
"""With fewer replicas, waiting for one would let the loss of a single server stop the mesh."""

_FAILOVER_FLAGS = frozenset({b"o_down", b"failover_in_progress"})
_FAILOVER_MESSAGE = "the Sentinels are replacing the primary"


class Primary(NamedTuple):
    """A Sentinel's view of the primary."""

    address: Address
    epoch: int
    """The version of the Sentinels' configuration, which every failover increases."""
    is_up: bool
    """False if the Sentinels agree that this server is down, or one of them is replacing it."""
    replica_count: int
    """Includes the replicas that are down."""


class SentinelClient:
    """Follows the primary for all connections of a process.

    Its connections stay open while it has a user: an open `PrimaryConnection`, or an `async with` block.

    Args:
        url: A `redis+sentinel` URL.
        tls: Returns the TLS context for a `rediss` URL. By default, the system's CAs are trusted.
    """

    def __init__(self, url: RedisUrl, tls: TlsContextFactory | None) -> None:
        self._url = url
        self._get_tls_context = tls
        self._user_count = 0
        self._session: _Session | None = None

    async def __aenter__(self) -> Self:
        self.add_user()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.remove_user()

    def add_user(self) -> None:
        self._user_count += 1

    async def remove_user(self) -> None:
        self._user_count -= 1
        session = self._session
        if self._user_count == 0 and session is not None:
            self._session = None
            await session.close()

    async def get_primary(self) -> Primary:
        """Return the newest primary that a Sentinel reports, or the last known one while no Sentinel responds.

        If no Sentinel has responded yet, the error of one of them is raised.

        Raises:
            PrimaryNotFoundError: The Sentinels do not know the URL's name.
            SentinelLoginError: The Sentinels reject the credentials, or deny the query.
        """
        session = self._get_session()
        if asyncio.get_running_loop().time() >= session.refreshed_at + REPORT_TTL_SECONDS:
            await session.refresh()
        if session.primary is None:
            raise session.get_error()
        return session.primary

    async def get_usable_primary(self, *, accepts_old_report: bool) -> Primary:
        """Like `get_primary`, but also raise `PrimaryNotFoundError` during a failover."""
        primary = self._get_session().primary
        if not (accepts_old_report and primary is not None and primary.is_up):
            primary = await self.get_primary()
        if not primary.is_up:
            raise PrimaryNotFoundError(_FAILOVER_MESSAGE)
        return primary

    async def confirm_primary(self, address: Address, prove_by_replicas: Callable[[], Awaitable[None]]) -> None:
        """Raise `PrimaryNotFoundError` unless the server that has just replied is still the primary.

        Only a report from after a reply counts. An earlier one can be from the moment before a hanging primary was
        found to be down.

        Args:
            address: The server.
            prove_by_replicas: Returns once no replica can have been promoted. It is needed if only a minority of the
                Sentinels responds, which may have been cut off together with the server.
        """
        session = self._get_session()
        now = asyncio.get_running_loop().time()
        if now < session.confirmed_at + REPORT_TTL_SECONDS:
            session.require_primary(address)
            return
        response_count = await session.refresh()
        session.require_primary(address)
        if not session.is_majority(response_count):
            await prove_by_replicas()
        session.confirmed_at = now

    async def list_servers(self) -> list[Address]:
        """Return the primary, and then every other server that a Sentinel knows, including those that are down.

        It raises the same errors as `get_primary`.
        """
        primary = await self.get_primary()
        queries = [sentinel.list_servers() for sentinel in self._get_session().sentinels]
        replies = await gather_fastest_results(queries, SLOW_SENTINEL_WAIT_SECONDS)
        other_servers = {address for reply in replies for address in reply} - {primary.address}
        return [primary.address, *sorted(other_servers)]

    def _get_session(self) -> _Session:
        if self._user_count == 0:
            raise ConnectionError("the connection is closed")
        if self._session is None:
            self._session = _Session([_Sentinel(host, self._url, self._get_tls_context) for host in self._url.hosts])
        return self._session


class _Sentinel:
    """The connection to one Sentinel."""

    def __init__(self, address: Address, url: RedisUrl, tls: TlsContextFactory | None) -> None:
        self._name = url.master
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
            is_up=_FAILOVER_FLAGS.isdisjoint(state[b"flags"].split(b",")),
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


class _Session:
    """The connections to all Sentinels, and their latest reports. Times are those of the event loop."""

    def __init__(self, sentinels: Sequence[_Sentinel]) -> None:
        self.sentinels = sentinels
        self.primary: Primary | None = None
        self.refreshed_at = -math.inf
        self.confirmed_at = -math.inf
        """The time of the latest reply from the primary that a refresh has confirmed."""
        self._reports: dict[_Sentinel, Primary] = {}
        self._errors: dict[_Sentinel, Exception] = {}
        """The Sentinels whose latest query has failed. They have no report."""
        self._queries: dict[_Sentinel, asyncio.Task[None]] = {}
        """The queries in progress. They outlast their callers, because a cancellation would close the connection."""
        self._tasks = BackgroundTasks()

    async def refresh(self) -> int:
        """Query all Sentinels, and return the number of new reports.

        Once a primary is known, it waits only for the Sentinels that have responded the last time.
        """
        for sentinel in self.sentinels:
            if sentinel not in self._queries:
                self._queries[sentinel] = self._tasks.start(self._query(sentinel), "query a Redis Sentinel")
        awaited = {
            task: each for each, task in self._queries.items() if self.primary is None or each not in self._errors
        }
        pending = set(awaited)
        timeout = None
        while pending:
            done, pending = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            if any(awaited[task] in self._reports for task in done):
                timeout = SLOW_SENTINEL_WAIT_SECONDS
        self.refreshed_at = asyncio.get_running_loop().time()
        return sum(task.done() and sentinel in self._reports for task, sentinel in awaited.items())

    def is_majority(self, count: int) -> bool:
        return 2 * count > len(self.sentinels)

    def require_primary(self, address: Address) -> None:
        if self.primary is None or self.primary.address != address or not self.primary.is_up:
            raise PrimaryNotFoundError(_FAILOVER_MESSAGE)

    def get_error(self) -> Exception:
        """Return why no primary is known. A Sentinel that has responded explains more than one that is unreachable."""
        errors = list(self._errors.values()) or [ConnectionError("the connection is closed")]
        error = max(errors, key=lambda error: isinstance(error, PrimaryNotFoundError | SentinelLoginError))
        return error.with_traceback(None)

    async def close(self) -> None:
        async with AsyncExitStack() as stack:
            for sentinel in self.sentinels:
                stack.push_async_callback(sentinel.close)
            await self._tasks.close()

    async def _query(self, sentinel: _Sentinel) -> None:
        try:
            self._reports[sentinel] = await sentinel.fetch_primary()
            self._errors.pop(sentinel, None)
        except REDIS_ERRORS as error:
            self._errors[sentinel] = error
            self._reports.pop(sentinel, None)
        finally:
            del self._queries[sentinel]
        if not self._reports:
            return
        primary = _merge_reports(list(self._reports.values()))
        # A minority with an older epoch has been cut off. A majority has been reinstalled.
        if self.primary is None or primary.epoch >= self.primary.epoch or self.is_majority(len(self._reports)):
            self.primary = primary


def _merge_reports(reports: Sequence[Primary]) -> Primary:
    # The leader of a failover reports the new epoch with the old address, until all replicas follow the new primary.
    newest = max(reports, key=lambda report: (report.epoch, report.is_up))
    # Until it has promoted a replica, only the leader knows of a failover.
    is_up = all(each.is_up for each in reports if (each.epoch, each.address) == (newest.epoch, newest.address))
    return newest._replace(is_up=is_up, replica_count=max(report.replica_count for report in reports))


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
        primary = await self._sentinels.get_usable_primary(accepts_old_report=True)
        required_count = 1 if primary.replica_count >= MIN_REPLICAS_FOR_WAIT else 0
        replies, acknowledged_count = await self._execute_and_wait(commands, required_count)
        if required_count == 0 or acknowledged_count < primary.replica_count:  # a replica may have been promoted
            await self._sentinels.confirm_primary(primary.address, partial(self._wait_for_all_replicas, primary))
        return replies

    async def _wait_for_all_replicas(self, primary: Primary) -> None:
        if primary.replica_count >= MIN_REPLICAS_FOR_WAIT:
            await self._execute_and_wait((), primary.replica_count)

    async def _execute_and_wait(self, commands: Sequence[RedisCommand], replica_count: int) -> tuple[list[Any], int]:
        """Return the replies once `replica_count` replicas have the data, and the number of those that have it."""
        if replica_count == 0:
            return await super().execute(commands), 0
        # WAIT covers only what precedes the connection's last replicated command. A read, or a retry that changes
        # nothing, has none, but can return data that no replica has. PUBLISH is replicated, even when Redis is full.
        publish = RedisCommand(key="", args=("PUBLISH", REPLICATION_CHANNEL, ""))
        wait = RedisCommand(key="", args=("WAIT", replica_count, 0))
        *replies, publish_reply, wait_reply = await super().execute([*commands, publish, wait])
        for reply in (publish_reply, wait_reply):
            if is_command_unavailable(reply):
                raise ReplicaWaitDeniedError(str(reply))
            if isinstance(reply, Exception):
                raise reply
        if wait_reply < replica_count:  # after CLIENT UNBLOCK
            raise ConnectionError("the replicas have not acknowledged the commands")
        return replies, wait_reply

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
        # A timeout closes the connection, so the next attempt gets a current report.
        primary = await self._sentinels.get_usable_primary(accepts_old_report=self.is_connected)
        if primary.address != (self.host, self.port):
            await self.disconnect()
            self.host, self.port = primary.address
        await super().connect()  # type: ignore[no-untyped-call]

    async def on_connect_check_health(self, check_health: bool = True) -> None:
        """Run the connection handshake, and verify the server's role, because the Sentinels' view may be outdated."""
        await super().on_connect_check_health(check_health)
        await self.send_command("ROLE", check_health=False)
        try:
            role = await self.read_response()
        except ResponseError as error:
            if is_command_unavailable(error):  # `meshq check` warns about that
                return
            raise
        if role[0] != b"master":
            raise ConnectionError("the primary reported by the Sentinels has become a replica")

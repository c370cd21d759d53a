"""Connections to Redis: to one server, to the master that Sentinels name, or to a cluster.

Connections are made on demand. The caller sets the timeout, because blocking reads need longer than others, and the
caller retries, not the library. If a connection broke while idle, it is replaced before its next use.

Sentinels: they are asked for the master at every new connection. A master that becomes a replica closes its
connections, so this also follows failovers. All Sentinels are asked at once, so dead ones cost no time.

Cluster: the slot map comes from the servers. A MOVED answer updates it, and it is fetched again after a failure."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, TypeVar

from redis._parsers import _AsyncRESP2Parser
from redis.asyncio import Redis
from redis.asyncio.connection import Connection, ConnectionPool
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import MasterNotFoundError, SentinelConnectionPool, SentinelManagedConnection
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.credentials import CredentialProvider
from redis.exceptions import (
    AskError,
    AuthenticationError,
    ClusterDownError,
    ConnectionError,
    MovedError,
    NoPermissionError,
    ReadOnlyError,
    RedisError,
    ResponseError,
    TryAgainError,
)

from meshq.adapters.redis.url import (
    CONNECTION_ERRORS,
    REDIS_ERRORS,
    Address,
    NotAClusterError,
    Password,
    RedisKind,
    RedisUrl,
    is_generic_error,
)

TlsContextFactory = Callable[[], ssl.SSLContext]
"""Returns the context for the next connection. Certificates may be renewed at any time."""
MAX_CONNECTIONS = 100
"""The limit for each server."""
MAX_REPLY_BYTES = 16 * 1024 * 1024
"""Most bytes of one answer."""
MAX_REPLY_PARTS = 100_000
"""Most lines and strings in one answer: a few times what meshq ever asks for."""


class RedisCommand(NamedTuple):
    key: str
    """One of the command's keys. In a cluster it decides which server gets the command."""
    args: Sequence[Any]


class RedisConnection(Protocol):
    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        """Send the commands together, and return their answers in order. If Redis refuses a command, its answer is a
        ResponseError. Raises the errors in url.LOST if a server is away, and ReadOnlyError."""

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        """Send one command to every master. The answers are ignored; later commands show whether it worked."""

    async def check_health(self) -> None:
        """Return if all needed servers answer. Raises the same errors as `ask`."""

    async def close_idle(self) -> None:
        """Close idle connections."""

    async def close(self) -> None: ...


def connect(
    url: RedisUrl, timeout: float, tls: TlsContextFactory | None = None, *, single_connection: bool = False
) -> RedisConnection:
    """One attempt to connect may take `timeout`. `single_connection`: at most one connection to each server, so calls wait for
    each other. Without `tls`, the system's authorities are trusted."""
    match url.kind:
        case RedisKind.SENTINEL:
            options = _build_pool_options(url, timeout, tls) | {"connection_class": _MasterConnection}
            pool = SentinelConnectionPool(url.master, SentinelClient(url, timeout, tls), **options)  # type: ignore[no-untyped-call]
            return ServerConnection(pool, single_connection)
        case RedisKind.CLUSTER:
            return ClusterConnection(url, timeout, tls, single_connection)
        case RedisKind.SERVER:
            return ServerConnection(create_pool(url.hosts[0], url, timeout, tls), single_connection)


class ServerConnection:
    """A RedisConnection to the pool's one server."""

    def __init__(self, pool: ConnectionPool, single_connection: bool = False) -> None:
        self._redis = Redis.from_pool(pool)
        self._semaphore = asyncio.Semaphore(1 if single_connection else MAX_CONNECTIONS)
        self._is_demoted = False
        """The server has answered as a replica, and has not been seen as a master since."""

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with self._semaphore:
            pipe = self._redis.pipeline(transaction=False)
            for command in commands:
                pipe.execute_command(*command.args)
            replies: list[Any] = await pipe.execute(raise_on_error=False)
        for reply in replies:
            if isinstance(reply, ReadOnlyError):  # the master has changed: the name may resolve to another server now
                self._is_demoted = True
                await self.close_idle()
                raise reply
        return replies

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        await self.execute([RedisCommand("", args)])

    async def check_health(self) -> None:
        (reply,) = await self.execute([RedisCommand("", ("ROLE" if self._is_demoted else "PING",))])
        if isinstance(reply, ResponseError):
            raise reply
        if self._is_demoted and reply[0] != b"master":
            await self.close_idle()
            raise ReadOnlyError("it is a replica")
        self._is_demoted = False

    async def get_slot_ranges(self) -> Any:
        """The reply to CLUSTER SLOTS. Raises NotAClusterError, and the same errors as `check_health`."""
        (ranges,) = await self.execute([RedisCommand("", ("CLUSTER", "SLOTS"))])
        if isinstance(ranges, Exception):
            raise NotAClusterError(str(ranges)) if is_generic_error(ranges) else ranges
        return ranges

    async def close_idle(self) -> None:
        await self._redis.connection_pool.disconnect(inuse_connections=False)

    async def close(self) -> None:
        await self._redis.aclose()


class _DynamicTlsConnection(Connection):
    """Gets a TLS context each time it connects. Without `tls` the connection is plain."""

    def __init__(self, *, tls: TlsContextFactory | None, **kwargs: Any) -> None:
        self._tls = tls
        super().__init__(**kwargs)

    def _connection_arguments(self) -> Mapping[str, Any]:
        return {**super()._connection_arguments(), "ssl": self._tls and self._tls()}

    async def send_packed_command(self, command: bytes | str | Iterable[bytes], check_health: bool = True) -> None:
        try:
            await super().send_packed_command(command, check_health)
        except (
            RuntimeError
        ) as error:  # uvloop raises this, not an OSError, if the server has just closed the connection
            raise ConnectionError("the connection is closed") from error


class ReplyTooLargeError(RedisError):
    """An answer is larger than anything meshq writes, so another program wrote the data. The connection closes, because
    the rest of the answer is not read."""


class BoundedParser(_AsyncRESP2Parser):
    """redis-py's parser, with a limit on the size of answers."""

    async def _read(self, length: int) -> bytes:
        if self._pos + length > MAX_REPLY_BYTES or len(self._chunks) > MAX_REPLY_PARTS:
            raise ReplyTooLargeError(f"an answer has more than {MAX_REPLY_BYTES} bytes, or {MAX_REPLY_PARTS} parts")
        data: bytes = await super()._read(length)
        return data


def create_pool(address: Address, url: RedisUrl, timeout: float, tls: TlsContextFactory | None) -> ConnectionPool:
    """Connections to `address`, with the login and the database of `url`."""
    host, port = address
    return ConnectionPool(
        connection_class=_DynamicTlsConnection, host=host, port=port, **_build_pool_options(url, timeout, tls)
    )


class RotatingCredentialProvider(CredentialProvider):
    def __init__(self, user: str, password: Callable[[], str]) -> None:
        self._user = user
        self._password = password

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        return (self._user, self._password()) if self._user else (self._password(),)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        return self.get_credentials()


def _build_pool_options(url: RedisUrl, timeout: float, tls: TlsContextFactory | None) -> dict[str, Any]:
    static_credentials = {"username": url.user or None, "password": url.password or None}
    return {
        **(
            {"credential_provider": RotatingCredentialProvider(url.user, url.password)}
            if callable(url.password)
            else static_credentials
        ),
        "tls": (tls or ssl.create_default_context) if url.tls else None,
        "db": url.db,
        "protocol": 2,
        "parser_class": BoundedParser,
        "socket_timeout": None,
        "socket_connect_timeout": timeout,
        "retry": Retry(NoBackoff(), 0),
        "driver_info": None,  # otherwise every new connection sends one more command, with the library's name
    }


T = TypeVar("T")


async def gather_responsive(requests: Iterable[Awaitable[T]], grace_seconds: float) -> list[T]:
    """The first answer, and further ones until none comes for `grace_seconds` seconds. If all fail, raises the last error."""
    tasks = [asyncio.ensure_future(task) for task in requests]
    replies: list[T] = []
    last_error: Exception = ConnectionError("no server is known")
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                for completed in asyncio.as_completed(tasks):
                    try:
                        replies.append(await completed)
                    except REDIS_ERRORS as error:
                        last_error = error
                    if replies:
                        timeout.reschedule(asyncio.get_running_loop().time() + grace_seconds)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    if not replies:
        raise last_error
    return replies


CLUSTER_SLOTS = 16384
MAX_REDIRECTS = 5
"""Most redirections of one command. Keys move slot by slot, and rarely."""
CONNECT_TIMEOUT_FRACTION = 0.5
"""The share of the timeout that each server gets for connecting. If its host is gone, the call still has time to
notice."""
SLOT_MIGRATION_DELAY_SECONDS = 0.05
"""Pause while a slot moves. Meanwhile Redis refuses scripts on several keys if some of them do not exist."""


@dataclass(slots=True)
class _RoutedCommand:
    """A command on its way through a cluster."""

    command: RedisCommand
    server: Address
    asking: bool = False
    """The command was redirected, but its slot was not (ASK)."""
    reply: Any = None


_ASKING = RedisCommand("", ("ASKING",))


class ClusterConnection:
    """A RedisConnection to all servers of a cluster."""

    def __init__(self, url: RedisUrl, timeout: float, tls: TlsContextFactory | None, single_connection: bool) -> None:
        self._url = url
        self._timeout = timeout
        self._tls = tls
        self._single_connection = single_connection
        self._servers: dict[Address, ServerConnection] = {}
        self._slots: list[Address | None] = []
        """The server of each slot; [] if unknown."""
        self._slots_lock = asyncio.Lock()

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        try:
            return await self._execute_with_redirects(commands)
        except BaseException:  # also after a cancellation: the silent server may have been replaced
            self._slots = []
            raise

    async def _execute_with_redirects(self, commands: Sequence[RedisCommand]) -> list[Any]:
        slots = await self._get_slot_map()
        pending = routed = [_RoutedCommand(command, _find_server(slots, command)) for command in commands]
        for _ in range(MAX_REDIRECTS):
            batches: dict[Address, list[_RoutedCommand]] = {}
            for item in pending:
                batches.setdefault(item.server, []).append(item)
            await _gather_then_raise(self._execute_on_server(address, batch) for address, batch in batches.items())
            pending = [item for item in pending if isinstance(item.reply, AskError | TryAgainError)]
            if not pending:
                break
            if any(isinstance(item.reply, TryAgainError) for item in pending):
                await asyncio.sleep(SLOT_MIGRATION_DELAY_SECONDS)
            for item in pending:
                self._redirect(item)
        return [item.reply for item in routed]

    async def _execute_on_server(self, address: Address, batch: list[_RoutedCommand]) -> None:
        commands = [
            command for item in batch for command in ((_ASKING, item.command) if item.asking else (item.command,))
        ]
        replies = iter(await self._get_server(address).execute(commands))
        for item in batch:
            if item.asking:
                next(replies)
            item.reply = next(replies)
            if isinstance(item.reply, CONNECTION_ERRORS):
                raise item.reply

    def _redirect(self, routed: _RoutedCommand) -> None:
        """While a slot moves, both servers may have the key. After TRYAGAIN the command goes to the same server."""
        error = routed.reply
        if isinstance(error, AskError):  # MovedError is an AskError
            routed.server, routed.asking = (error.host, error.port), not isinstance(error, MovedError)
        if isinstance(error, MovedError) and self._slots:
            self._slots[error.slot_id] = routed.server

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        masters = await self._get_masters()
        await asyncio.gather(*(master.execute_on_masters(args) for master in masters), return_exceptions=True)

    async def check_health(self) -> None:
        self._slots = []
        await _gather_then_raise(master.check_health() for master in await self._get_masters())

    async def close_idle(self) -> None:
        for server in self._servers.values():
            await server.close_idle()

    async def close(self) -> None:
        for server in self._servers.values():
            await server.close()

    async def _get_slot_map(self) -> list[Address | None]:
        async with self._slots_lock:
            if not self._slots:
                addresses = dict.fromkeys((*self._url.hosts, *self._servers))
                self._slots = (await gather_responsive(map(self._fetch_slot_map, addresses), 0))[0]
                for address in self._servers.keys() - {*self._url.hosts, *self._slots}:
                    await self._servers.pop(address).close()
            return self._slots

    async def _fetch_slot_map(self, address: Address) -> list[Address | None]:
        ranges = await self._get_server(address).get_slot_ranges()
        slots: list[Address | None] = [None] * CLUSTER_SLOTS
        for first, last, (host, port, *_), *_ in ranges:
            hostname = host.decode() if host else ""
            owner = (hostname if hostname not in ("", "?") else address[0], int(port))
            slots[first : last + 1] = [owner] * (last + 1 - first)
        return slots

    async def _get_masters(self) -> list[ServerConnection]:
        return [self._get_server(address) for address in set(await self._get_slot_map()) if address is not None]

    def _get_server(self, address: Address) -> ServerConnection:
        if address not in self._servers:
            pool = create_pool(address, self._url, CONNECT_TIMEOUT_FRACTION * self._timeout, self._tls)
            self._servers[address] = ServerConnection(pool, self._single_connection)
        return self._servers[address]


def _find_server(slots: list[Address | None], command: RedisCommand) -> Address:
    address = slots[key_slot(command.key.encode())]
    if address is None:
        raise ClusterDownError("no server of the cluster holds some of the keys")
    return address


async def _gather_then_raise(awaitables: Iterable[Awaitable[None]]) -> None:
    """Wait for all, even if some fail. Then raise the first error."""
    for error in await asyncio.gather(*awaitables, return_exceptions=True):
        if error is not None:
            raise error


SENTINEL_GRACE_SECONDS = 0.1
"""Seconds to wait for the other Sentinels after the first answer. The one that knows the latest failover wins."""


class _MasterConnection(SentinelManagedConnection, _DynamicTlsConnection):
    async def on_connect_check_health(self, check_health: bool = True) -> None:
        """Also check that the server is a master: a Sentinel that was cut off may name a former one."""
        await super().on_connect_check_health(check_health)
        await self.send_command("ROLE", check_health=False)
        try:
            role = await self.read_response()
        except NoPermissionError:
            return
        if role[0] != b"master":
            raise ConnectionError("the Sentinels name a server that has become a replica")


class SentinelClient:
    """The Sentinels, behind the interface that redis-py's pool expects."""

    def __init__(self, url: RedisUrl, timeout: float, tls: TlsContextFactory | None) -> None:
        self._url = url
        self._timeout = timeout
        self._tls = tls

    async def discover_master(self, name: str) -> Address:
        """Raises MasterNotFoundError, or the last error if no Sentinel answers."""
        requests = [self._query_sentinel(host, name) for host in self._url.hosts]
        states = [reply for reply in await gather_responsive(requests, SENTINEL_GRACE_SECONDS) if reply is not None]
        if not states:
            raise MasterNotFoundError(
                f"the Sentinels know no running master {name!r}: check the name after the / of the URL"
            )
        latest = max(states, key=lambda state: int(state[b"config-epoch"]))
        return latest[b"ip"].decode(), int(latest[b"port"])

    async def _query_sentinel(self, host: Address, name: str) -> dict[bytes, bytes] | None:
        """None if this Sentinel knows of no running master."""
        url = self._url
        try:
            return await self._fetch_master_state(host, name, url.sentinel_user, url.sentinel_password)
        except AuthenticationError:
            if url.sentinel_password or not url.password:
                raise
            return await self._fetch_master_state(host, name, url.user, url.password)

    async def _fetch_master_state(
        self, host: Address, name: str, user: str, password: Password
    ) -> dict[bytes, bytes] | None:
        sentinel_url = replace(self._url, user=user, password=password, db=0)
        # Not `async with Redis`: a cancellation at the end of that block leaves its connection open.
        connection = create_pool(host, sentinel_url, self._timeout, self._tls).make_connection()  # type: ignore[no-untyped-call]
        try:
            await connection.send_command("SENTINEL", "MASTER", name)
            reply: list[Any] = await connection.read_response()
        except ResponseError as error:
            if is_generic_error(error):
                # A Sentinel replies nil to this for an unknown name. Any other server fails again.
                await connection.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
                if await connection.read_response() is None:
                    return None
            raise
        finally:
            await connection.disconnect()
        state = dict(zip(reply[::2], reply[1::2], strict=True))
        flags = state[b"flags"].split(b",")
        return None if b"s_down" in flags or b"o_down" in flags else state

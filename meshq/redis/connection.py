"""Connections to a standalone Redis server or a Redis cluster. The module `sentinel` builds on them.

Connections are opened on demand, and one that broke while idle is replaced before its next use. Timeouts and retries
are left to the caller, because blocking reads need longer timeouts than other commands.

Cluster: the slot map is fetched from the servers, updated by MOVED redirects, and fetched again after a failure.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from redis._parsers import _AsyncRESP2Parser
from redis.asyncio import Redis
from redis.asyncio.connection import Connection, ConnectionPool
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.credentials import CredentialProvider
from redis.exceptions import (
    AskError,
    ClusterDownError,
    ConnectionError,
    MovedError,
    ReadOnlyError,
    RedisError,
    ResponseError,
    TryAgainError,
)

from meshq.redis.errors import (
    CONNECTION_ERRORS,
    REDIS_ERRORS,
    NotAClusterError,
    is_command_unavailable,
    is_generic_error,
)
from meshq.redis.url import Address, RedisUrl
from meshq.runtime import tcp

TlsContextFactory = Callable[[], ssl.SSLContext]
"""Returns the TLS context for a new connection, so that certificates can be rotated at any time."""
MAX_CONNECTIONS = 100
"""Maximum number of connections to each server."""
MAX_REPLY_BYTES = 16 * 1024 * 1024
MAX_REPLY_ELEMENTS = 100_000
"""Maximum number of lines and strings in one Redis reply. Valid replies have several times fewer."""


class RedisCommand(NamedTuple):
    """A Redis command, with the key that is used to route it."""

    key: str
    """One of the command's keys. In a cluster, it selects the server. It is "" if any server will do."""
    args: Sequence[Any]


class RedisConnection(Protocol):
    """A connection to Redis that hides whether it is standalone, Sentinel-managed or a cluster."""

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        """Send the commands as a pipeline, and return their replies in order.

        The reply to a rejected command is a `ResponseError` instance. If a server is unavailable, this method raises
        one of `errors.CONNECTION_ERRORS`. If the server is a replica, it raises `ReadOnlyError`.
        """

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        """Send one command to every master, ignoring the replies. Later commands reveal whether it succeeded."""

    async def check_health(self) -> None:
        """Check that all required servers respond. Raise the same errors as `execute` if one does not."""

    async def close(self) -> None: ...


class RedisEndpoint(Protocol):
    """A Redis that clients can connect to."""

    location: str
    """Names the server in messages, without credentials."""
    is_remote: bool
    """False for a server in this process. It cannot hang or serve a whole cluster, so clients neither time out nor
    pace their reads.
    """

    def connect(self, timeout: float, *, single_connection: bool = False) -> RedisConnection:
        """Create a connection. No network I/O happens until the first command.

        Args:
            timeout: Timeout for one connection attempt, in seconds.
            single_connection: Open at most one connection to each server, so that calls run one after another.
        """

    def describe_error(self, error: BaseException, timeout: float) -> str:
        """Return a message for a call that failed, and whose timeout was `timeout` seconds."""


def limit_call(endpoint: RedisEndpoint, seconds: float) -> AbstractAsyncContextManager[object]:
    """Return a context that raises `TimeoutError` if a remote server takes longer than `seconds`."""
    return asyncio.timeout(seconds) if endpoint.is_remote else nullcontext()


class ServerConnection:
    """A `RedisConnection` to a single server."""

    def __init__(self, pool: ConnectionPool, single_connection: bool = False) -> None:
        self._redis = Redis.from_pool(pool)
        self._semaphore = asyncio.Semaphore(1 if single_connection else MAX_CONNECTIONS)
        self._is_demoted = False
        """Whether the server has replied READONLY and has not been confirmed as a master since."""

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with self._semaphore:
            pipeline = self._redis.pipeline(transaction=False)
            for command in commands:
                pipeline.execute_command(*command.args)
            replies: list[Any] = await pipeline.execute(raise_on_error=False)
        for reply in replies:
            if isinstance(reply, ReadOnlyError):  # failover: the host name may now resolve to the new master
                self._is_demoted = True
                await self.close_idle()
                raise reply
        return replies

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        await self.execute([RedisCommand(key="", args=args)])

    async def check_health(self) -> None:
        (reply,) = await self.execute([RedisCommand(key="", args=("ROLE" if self._is_demoted else "PING",))])
        if self._is_demoted and is_command_unavailable(reply):
            pass  # without ROLE, only the next write can reveal a replica
        elif isinstance(reply, ResponseError):
            raise reply
        elif self._is_demoted and reply[0] != b"master":
            await self.close_idle()
            raise ReadOnlyError("the Redis server is a replica")
        self._is_demoted = False

    async def get_slot_ranges(self) -> Any:
        """Return the reply to CLUSTER SLOTS. Raise `NotAClusterError` if the server is not in cluster mode."""
        (slot_ranges,) = await self.execute([RedisCommand(key="", args=("CLUSTER", "SLOTS"))])
        if isinstance(slot_ranges, Exception):
            raise NotAClusterError(str(slot_ranges)) if is_generic_error(slot_ranges) else slot_ranges
        return slot_ranges

    async def close_idle(self) -> None:
        await self._redis.connection_pool.disconnect(inuse_connections=False)

    async def close(self) -> None:
        await close_client(self._redis)


async def close_client(client: Redis) -> None:
    """Close the client's connections, even if the task is cancelled meanwhile.

    Use this instead of `aclose` and `async with Redis`. Both yield before they close anything, so a cancellation or a
    timeout at that moment leaks the connections.
    """
    try:
        await client.aclose()
    except asyncio.CancelledError:
        with suppress(*REDIS_ERRORS):
            await client.aclose()
        raise


class DynamicTlsConnection(Connection):
    """A connection that fetches a fresh TLS context each time it connects.

    It waits neither for unresponsive DNS when it connects, nor for a dead server when it closes.
    It is unencrypted if `tls` is None.
    """

    def __init__(self, *, tls: TlsContextFactory | None, **kwargs: Any) -> None:
        self._tls = tls
        self._ip = ""
        super().__init__(**kwargs)

    async def _connect(self) -> None:
        async with asyncio.timeout(self.socket_connect_timeout):
            *other_ips, last_ip = await tcp.resolve(self.host)
            for ip in other_ips:
                with suppress(OSError):
                    return await self._connect_to(ip)
            return await self._connect_to(last_ip)

    async def _connect_to(self, ip: str) -> None:
        self._ip = ip
        await super()._connect()  # type: ignore[no-untyped-call]

    def _connection_arguments(self) -> Mapping[str, Any]:
        tls_arguments = {"ssl": self._tls(), "server_hostname": self.host} if self._tls else {}
        return {"host": self._ip, "port": self.port, **tls_arguments}

    async def disconnect(self, *args: Any, **kwargs: Any) -> None:
        # An orderly close would first wait for the server to read the unsent data and to end the TLS session.
        if self._writer is not None:
            self._writer.transport.abort()
        await super().disconnect(*args, **kwargs)

    async def send_packed_command(self, command: bytes | str | Iterable[bytes], check_health: bool = True) -> None:
        try:
            await super().send_packed_command(command, check_health)
        except RuntimeError as error:
            # uvloop raises RuntimeError rather than OSError if the server has just closed the connection.
            raise ConnectionError("the connection is closed") from error


class ReplyTooLargeError(RedisError):
    """A Redis reply is larger than any data that meshq writes, so another application must have written it.

    The connection is closed, because the rest of the reply is not read.
    """


class BoundedParser(_AsyncRESP2Parser):
    """redis-py's RESP2 parser, with a limit on the reply size."""

    async def _read(self, length: int) -> bytes:
        if self._pos + length > MAX_REPLY_BYTES or len(self._chunks) > MAX_REPLY_ELEMENTS:
            raise ReplyTooLargeError(f"a Redis reply exceeds {MAX_REPLY_BYTES} bytes or {MAX_REPLY_ELEMENTS} parts")
        data: bytes = await super()._read(length)
        return data


def create_pool(address: Address, url: RedisUrl, timeout: float, tls: TlsContextFactory | None) -> ConnectionPool:
    """Create a connection pool for `address`, with the credentials and database of `url`."""
    host, port = address
    return ConnectionPool(
        connection_class=DynamicTlsConnection, host=host, port=port, **build_pool_options(url, timeout, tls)
    )


class RotatingCredentialProvider(CredentialProvider):
    """Fetches the current password for each new connection, so that it can be rotated."""

    def __init__(self, user: str, password: Callable[[], str]) -> None:
        self._user = user
        self._get_password = password

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        return (self._user, self._get_password()) if self._user else (self._get_password(),)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        return self.get_credentials()


def build_pool_options(url: RedisUrl, timeout: float, tls: TlsContextFactory | None) -> dict[str, Any]:
    credentials: dict[str, Any]
    if callable(url.password):
        credentials = {"credential_provider": RotatingCredentialProvider(url.user, url.password)}
    else:
        credentials = {"username": url.user or None, "password": url.password or None}
    return {
        **credentials,
        "tls": (tls or ssl.create_default_context) if url.tls else None,
        "db": url.db,
        "protocol": 2,
        "parser_class": BoundedParser,
        "socket_timeout": None,
        "socket_connect_timeout": timeout,
        "retry": Retry(NoBackoff(), retries=0),
        "driver_info": None,  # avoids an extra command per connection that reports the library name
    }


async def gather_fastest_results[T](requests: Iterable[Awaitable[T]], grace_seconds: float) -> list[T]:
    """Run the requests concurrently, and return the results of those that succeed promptly.

    After the first success, waiting stops as soon as no further request completes within `grace_seconds`. If all
    requests fail, the last error is raised.
    """
    tasks = [asyncio.ensure_future(task) for task in requests]
    replies: list[T] = []
    last_error: Exception = ConnectionError("no server address is known")
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                for next_result in asyncio.as_completed(tasks):
                    try:
                        replies.append(await next_result)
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
"""Maximum number of attempts for a command that Redis Cluster redirects. Keys migrate rarely, a slot at a time."""
CONNECT_TIMEOUT_FRACTION = 0.5
"""Fraction of the call timeout allowed for connecting to a cluster node, so that a dead host is detected early."""
SLOT_MIGRATION_DELAY_SECONDS = 0.05
"""Delay before retrying after TRYAGAIN. During a slot migration, Redis rejects multi-key calls with missing keys."""


@dataclass(slots=True)
class _RoutedCommand:
    """A command, the cluster node that it is routed to, and its latest reply."""

    command: RedisCommand
    server: Address
    needs_asking_command: bool = False
    """Whether to send ASKING before the command, because Redis redirected it with ASK rather than MOVED."""
    reply: Any = None


_ASKING_COMMAND = RedisCommand(key="", args=("ASKING",))


class ClusterConnection:
    """A `RedisConnection` that routes each command to the cluster node that owns its key."""

    def __init__(self, url: RedisUrl, timeout: float, tls: TlsContextFactory | None, single_connection: bool) -> None:
        self._url = url
        self._timeout = timeout
        self._get_tls_context = tls
        self._single_connection = single_connection
        self._servers: dict[Address, ServerConnection] = {}
        self._slot_owners: list[Address | None] = []
        """The owner of each hash slot. Empty if the slot map must be fetched."""
        self._slot_map_lock = asyncio.Lock()

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        try:
            return await self._execute_with_redirects(commands)
        except BaseException:  # including cancellation: an unresponsive node may have been replaced
            self._slot_owners = []
            raise

    async def _execute_with_redirects(self, commands: Sequence[RedisCommand]) -> list[Any]:
        slot_owners = await self._get_slot_map()
        routed_commands = [_RoutedCommand(command, _find_server(slot_owners, command)) for command in commands]
        pending_commands = routed_commands
        for _ in range(MAX_REDIRECTS):
            batches: dict[Address, list[_RoutedCommand]] = {}
            for item in pending_commands:
                batches.setdefault(item.server, []).append(item)
            await _gather_then_raise(self._execute_on_server(address, batch) for address, batch in batches.items())
            # In redis-py, AskError includes MovedError.
            pending_commands = [item for item in pending_commands if isinstance(item.reply, AskError | TryAgainError)]
            if not pending_commands:
                break
            if any(isinstance(item.reply, TryAgainError) for item in pending_commands):
                await asyncio.sleep(SLOT_MIGRATION_DELAY_SECONDS)
            for item in pending_commands:
                self._redirect(item)
        return [item.reply for item in routed_commands]

    async def _execute_on_server(self, address: Address, batch: list[_RoutedCommand]) -> None:
        commands = []
        for item in batch:
            if item.needs_asking_command:
                commands.append(_ASKING_COMMAND)
            commands.append(item.command)
        replies = iter(await self._get_server(address).execute(commands))
        for item in batch:
            if item.needs_asking_command:
                next(replies)
            item.reply = next(replies)
            if isinstance(item.reply, CONNECTION_ERRORS):
                raise item.reply

    def _redirect(self, routed_command: _RoutedCommand) -> None:
        """Apply an ASK or MOVED redirect. After TRYAGAIN, the command is retried on the same node."""
        error = routed_command.reply
        if isinstance(error, AskError):  # MovedError is an AskError
            routed_command.server = (error.host, error.port)
            routed_command.needs_asking_command = not isinstance(error, MovedError)
        if isinstance(error, MovedError) and self._slot_owners:
            self._slot_owners[error.slot_id] = routed_command.server

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        masters = await self._get_masters()
        await asyncio.gather(*(master.execute_on_masters(args) for master in masters), return_exceptions=True)

    async def check_health(self) -> None:
        self._slot_owners = []
        await _gather_then_raise(master.check_health() for master in await self._get_masters())

    async def close(self) -> None:
        for server in self._servers.values():
            await server.close()

    async def _get_slot_map(self) -> list[Address | None]:
        async with self._slot_map_lock:
            if not self._slot_owners:
                addresses = dict.fromkeys((*self._url.hosts, *self._servers))
                slot_maps = await gather_fastest_results(map(self._fetch_slot_map, addresses), grace_seconds=0)
                self._slot_owners = slot_maps[0]
                obsolete_addresses = self._servers.keys() - {*self._url.hosts, *self._slot_owners}
                for address in obsolete_addresses:
                    await self._servers.pop(address).close()
            return self._slot_owners

    async def _fetch_slot_map(self, address: Address) -> list[Address | None]:
        slot_ranges = await self._get_server(address).get_slot_ranges()
        seed_host, _ = address
        slot_owners: list[Address | None] = [None] * CLUSTER_SLOTS
        for first_slot, last_slot, master, *_replicas in slot_ranges:
            host, port, *_ = master
            owner = (parse_node_host(host, seed_host), int(port))
            slot_owners[first_slot : last_slot + 1] = [owner] * (last_slot + 1 - first_slot)
        return slot_owners

    async def _get_masters(self) -> list[ServerConnection]:
        return [self._get_server(address) for address in set(await self._get_slot_map()) if address is not None]

    def _get_server(self, address: Address) -> ServerConnection:
        if address not in self._servers:
            pool = create_pool(address, self._url, CONNECT_TIMEOUT_FRACTION * self._timeout, self._get_tls_context)
            self._servers[address] = ServerConnection(pool, self._single_connection)
        return self._servers[address]


def parse_node_host(endpoint: bytes | None, seed_host: str) -> str:
    """Return the host that a cluster node announces or, if it announces none, the host that was asked."""
    return endpoint.decode() if endpoint and endpoint != b"?" else seed_host


def _find_server(slot_owners: list[Address | None], command: RedisCommand) -> Address:
    address = slot_owners[key_slot(command.key.encode())]
    if address is None:
        raise ClusterDownError("the hash slot of a key is not served by any cluster node")
    return address


async def _gather_then_raise(awaitables: Iterable[Awaitable[None]]) -> None:
    """Wait for all awaitables, even if some fail, and then raise the first error."""
    for error in await asyncio.gather(*awaitables, return_exceptions=True):
        if error is not None:
            raise error


def pairs_to_dict(fields_and_values: Sequence[bytes]) -> dict[bytes, bytes]:
    """Convert a flat Redis reply, such as that of HGETALL, in which fields and values alternate."""
    return dict(zip(fields_and_values[::2], fields_and_values[1::2], strict=True))

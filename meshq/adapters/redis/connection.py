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
    FAILURES,
    LOST,
    Address,
    NotAClusterError,
    Password,
    RedisKind,
    RedisUrl,
    is_generic_error,
)

Tls = Callable[[], ssl.SSLContext]
"""Returns the context for the next connection. Certificates may be renewed at any time."""
MOST_CONNECTIONS = 100
"""The limit for each server."""
MOST_ANSWER = 16 * 1024 * 1024
"""Most bytes of one answer."""
MOST_PARTS = 100_000
"""Most lines and strings in one answer: a few times what meshq ever asks for."""


class RedisCommand(NamedTuple):
    key: str
    """One of the command's keys. In a cluster it decides which server gets the command."""
    words: Sequence[Any]


class RedisConnection(Protocol):
    async def ask(self, commands: Sequence[RedisCommand]) -> list[Any]:
        """Send the commands together, and return their answers in order. If Redis refuses a command, its answer is a
        ResponseError. Raises the errors in url.LOST if a server is away, and ReadOnlyError."""

    async def tell_all(self, words: Sequence[Any]) -> None:
        """Send one command to every master. The answers are ignored; later commands show whether it worked."""

    async def check(self) -> None:
        """Return if all needed servers answer. Raises the same errors as `ask`."""

    async def rest(self) -> None:
        """Close idle connections."""

    async def close(self) -> None: ...


def connect(url: RedisUrl, seconds: float, tls: Tls | None = None, *, single: bool = False) -> RedisConnection:
    """One attempt to connect may take `seconds`. `single`: at most one connection to each server, so calls wait for
    each other. Without `tls`, the system's authorities are trusted."""
    match url.kind:
        case RedisKind.SENTINEL:
            options = _options(url, seconds, tls) | {"connection_class": _MasterConnection}
            return ServerLink(SentinelConnectionPool(url.master, Sentinels(url, seconds, tls), **options), single)  # type: ignore[no-untyped-call]
        case RedisKind.CLUSTER:
            return ClusterLink(url, seconds, tls, single)
        case RedisKind.SERVER:
            return ServerLink(server_pool(url.hosts[0], url, seconds, tls), single)


class ServerLink:
    """A RedisConnection to the pool's one server."""

    def __init__(self, pool: ConnectionPool, single: bool = False) -> None:
        self._redis = Redis.from_pool(pool)
        self._turn = asyncio.Semaphore(1 if single else MOST_CONNECTIONS)
        self._demoted = False
        """The server has answered as a replica, and has not been seen as a master since."""

    async def ask(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with self._turn:
            pipe = self._redis.pipeline(transaction=False)
            for command in commands:
                pipe.execute_command(*command.words)
            answers: list[Any] = await pipe.execute(raise_on_error=False)
        for answer in answers:
            if isinstance(answer, ReadOnlyError):  # the master has changed: the name may resolve to another server now
                self._demoted = True
                await self.rest()
                raise answer
        return answers

    async def tell_all(self, words: Sequence[Any]) -> None:
        await self.ask([RedisCommand("", words)])

    async def check(self) -> None:
        (answer,) = await self.ask([RedisCommand("", ("ROLE" if self._demoted else "PING",))])
        if isinstance(answer, ResponseError):
            raise answer
        if self._demoted and answer[0] != b"master":
            await self.rest()
            raise ReadOnlyError("it is a replica")
        self._demoted = False

    async def slot_ranges(self) -> Any:
        """The reply to CLUSTER SLOTS. Raises NotAClusterError, and the same errors as `check`."""
        (ranges,) = await self.ask([RedisCommand("", ("CLUSTER", "SLOTS"))])
        if isinstance(ranges, Exception):
            raise NotAClusterError(str(ranges)) if is_generic_error(ranges) else ranges
        return ranges

    async def rest(self) -> None:
        await self._redis.connection_pool.disconnect(inuse_connections=False)

    async def close(self) -> None:
        await self._redis.aclose()


class _RenewedConnection(Connection):
    """Gets a TLS context each time it connects. Without `tls` the connection is plain."""

    def __init__(self, *, tls: Tls | None, **more: Any) -> None:
        self._tls = tls
        super().__init__(**more)

    def _connection_arguments(self) -> Mapping[str, Any]:
        return {**super()._connection_arguments(), "ssl": self._tls and self._tls()}

    async def send_packed_command(self, command: bytes | str | Iterable[bytes], check_health: bool = True) -> None:
        try:
            await super().send_packed_command(command, check_health)
        except (
            RuntimeError
        ) as error:  # uvloop raises this, not an OSError, if the server has just closed the connection
            raise ConnectionError("the connection is closed") from error


class TooLarge(RedisError):
    """An answer is larger than anything meshq writes, so another program wrote the data. The connection closes, because
    the rest of the answer is not read."""


class BoundedParser(_AsyncRESP2Parser):
    """redis-py's parser, with a limit on the size of answers."""

    async def _read(self, length: int) -> bytes:
        if self._pos + length > MOST_ANSWER or len(self._chunks) > MOST_PARTS:
            raise TooLarge(f"an answer has more than {MOST_ANSWER} bytes, or {MOST_PARTS} parts")
        answer: bytes = await super()._read(length)
        return answer


def server_pool(address: Address, url: RedisUrl, seconds: float, tls: Tls | None) -> ConnectionPool:
    """Connections to `address`, with the login and the database of `url`."""
    host, port = address
    return ConnectionPool(connection_class=_RenewedConnection, host=host, port=port, **_options(url, seconds, tls))


class RenewedLogin(CredentialProvider):
    def __init__(self, user: str, password: Callable[[], str]) -> None:
        self._user = user
        self._password = password

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        return (self._user, self._password()) if self._user else (self._password(),)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        return self.get_credentials()


def _options(url: RedisUrl, seconds: float, tls: Tls | None) -> dict[str, Any]:
    fixed = {"username": url.user or None, "password": url.password or None}
    return {
        **({"credential_provider": RenewedLogin(url.user, url.password)} if callable(url.password) else fixed),
        "tls": (tls or ssl.create_default_context) if url.tls else None,
        "db": url.db,
        "protocol": 2,
        "parser_class": BoundedParser,
        "socket_timeout": None,
        "socket_connect_timeout": seconds,
        "retry": Retry(NoBackoff(), 0),
        "driver_info": None,  # otherwise every new connection sends one more command, with the library's name
    }


T = TypeVar("T")


async def ask_all(asks: Iterable[Awaitable[T]], grace: float) -> list[T]:
    """The first answer, and further ones until none comes for `grace` seconds. If all fail, raises the last error."""
    running = [asyncio.ensure_future(ask) for ask in asks]
    answers: list[T] = []
    failure: Exception = ConnectionError("no server is known")
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as patience:
                for answer in asyncio.as_completed(running):
                    try:
                        answers.append(await answer)
                    except FAILURES as error:
                        failure = error
                    if answers:
                        patience.reschedule(asyncio.get_running_loop().time() + grace)
    finally:
        for ask in running:
            ask.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    if not answers:
        raise failure
    return answers


SLOTS = 16384
MOST_MOVES = 5
"""Most redirections of one command. Keys move slot by slot, and rarely."""
CONNECT_SHARE = 0.5
"""The share of the timeout that each server gets for connecting. If its host is gone, the call still has time to
notice."""
MOVE_SECONDS = 0.05
"""Pause while a slot moves. Meanwhile Redis refuses scripts on several keys if some of them do not exist."""


@dataclass(slots=True)
class _Routed:
    """A command on its way through a cluster."""

    command: RedisCommand
    server: Address
    asking: bool = False
    """The command was redirected, but its slot was not (ASK)."""
    answer: Any = None


_ASKING = RedisCommand("", ("ASKING",))


class ClusterLink:
    """A RedisConnection to all servers of a cluster."""

    def __init__(self, url: RedisUrl, seconds: float, tls: Tls | None, single: bool) -> None:
        self._url = url
        self._seconds = seconds
        self._tls = tls
        self._single = single
        self._servers: dict[Address, ServerLink] = {}
        self._slots: list[Address | None] = []
        """The server of each slot; [] if unknown."""
        self._asking = asyncio.Lock()

    async def ask(self, commands: Sequence[RedisCommand]) -> list[Any]:
        try:
            return await self._ask(commands)
        except BaseException:  # also after a cancellation: the silent server may have been replaced
            self._slots = []
            raise

    async def _ask(self, commands: Sequence[RedisCommand]) -> list[Any]:
        slots = await self._learn()
        todo = routed = [_Routed(command, _server_of(slots, command)) for command in commands]
        for _ in range(MOST_MOVES):
            shares: dict[Address, list[_Routed]] = {}
            for each in todo:
                shares.setdefault(each.server, []).append(each)
            await _finish_all(self._ask_one(address, share) for address, share in shares.items())
            todo = [each for each in todo if isinstance(each.answer, AskError | TryAgainError)]
            if not todo:
                break
            if any(isinstance(each.answer, TryAgainError) for each in todo):
                await asyncio.sleep(MOVE_SECONDS)
            for each in todo:
                self._redirect(each)
        return [each.answer for each in routed]

    async def _ask_one(self, address: Address, share: list[_Routed]) -> None:
        sent = [command for each in share for command in ((_ASKING, each.command) if each.asking else (each.command,))]
        answers = iter(await self._server(address).ask(sent))
        for each in share:
            if each.asking:
                next(answers)
            each.answer = next(answers)
            if isinstance(each.answer, LOST):
                raise each.answer

    def _redirect(self, routed: _Routed) -> None:
        """While a slot moves, both servers may have the key. After TRYAGAIN the command goes to the same server."""
        error = routed.answer
        if isinstance(error, AskError):  # MovedError is an AskError
            routed.server, routed.asking = (error.host, error.port), not isinstance(error, MovedError)
        if isinstance(error, MovedError) and self._slots:
            self._slots[error.slot_id] = routed.server

    async def tell_all(self, words: Sequence[Any]) -> None:
        masters = await self._masters()
        await asyncio.gather(*(master.tell_all(words) for master in masters), return_exceptions=True)

    async def check(self) -> None:
        self._slots = []
        await _finish_all(master.check() for master in await self._masters())

    async def rest(self) -> None:
        for server in self._servers.values():
            await server.rest()

    async def close(self) -> None:
        for server in self._servers.values():
            await server.close()

    async def _learn(self) -> list[Address | None]:
        async with self._asking:
            if not self._slots:
                known = dict.fromkeys((*self._url.hosts, *self._servers))
                self._slots = (await ask_all(map(self._map, known), 0))[0]
                for address in self._servers.keys() - {*self._url.hosts, *self._slots}:
                    await self._servers.pop(address).close()
            return self._slots

    async def _map(self, address: Address) -> list[Address | None]:
        ranges = await self._server(address).slot_ranges()
        slots: list[Address | None] = [None] * SLOTS
        for first, last, (host, port, *_), *_ in ranges:
            named = host.decode() if host else ""
            has = (named if named not in ("", "?") else address[0], int(port))
            slots[first : last + 1] = [has] * (last + 1 - first)
        return slots

    async def _masters(self) -> list[ServerLink]:
        return [self._server(address) for address in set(await self._learn()) if address is not None]

    def _server(self, address: Address) -> ServerLink:
        if address not in self._servers:
            pool = server_pool(address, self._url, CONNECT_SHARE * self._seconds, self._tls)
            self._servers[address] = ServerLink(pool, self._single)
        return self._servers[address]


def _server_of(slots: list[Address | None], command: RedisCommand) -> Address:
    address = slots[key_slot(command.key.encode())]
    if address is None:
        raise ClusterDownError("no server of the cluster holds some of the keys")
    return address


async def _finish_all(work: Iterable[Awaitable[None]]) -> None:
    """Wait for all, even if some fail. Then raise the first error."""
    for error in await asyncio.gather(*work, return_exceptions=True):
        if error is not None:
            raise error


GRACE = 0.1
"""Seconds to wait for the other Sentinels after the first answer. The one that knows the latest failover wins."""


class _MasterConnection(SentinelManagedConnection, _RenewedConnection):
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


class Sentinels:
    """The Sentinels, behind the interface that redis-py's pool expects."""

    def __init__(self, url: RedisUrl, seconds: float, tls: Tls | None) -> None:
        self._url = url
        self._seconds = seconds
        self._tls = tls

    async def discover_master(self, name: str) -> Address:
        """Raises MasterNotFoundError, or the last error if no Sentinel answers."""
        asks = [self._ask(host, name) for host in self._url.hosts]
        known = [answer for answer in await ask_all(asks, GRACE) if answer is not None]
        if not known:
            raise MasterNotFoundError(
                f"the Sentinels know no running master {name!r}: check the name after the / of the URL"
            )
        latest = max(known, key=lambda state: int(state[b"config-epoch"]))
        return latest[b"ip"].decode(), int(latest[b"port"])

    async def _ask(self, host: Address, name: str) -> dict[bytes, bytes] | None:
        """None if this Sentinel knows of no running master."""
        url = self._url
        try:
            return await self._state(host, name, url.sentinel_user, url.sentinel_password)
        except AuthenticationError:
            if url.sentinel_password or not url.password:
                raise
            return await self._state(host, name, url.user, url.password)

    async def _state(self, host: Address, name: str, user: str, password: Password) -> dict[bytes, bytes] | None:
        login = replace(self._url, user=user, password=password, db=0)
        # Not `async with Redis`: a cancellation at the end of that block leaves its connection open.
        connection = server_pool(host, login, self._seconds, self._tls).make_connection()  # type: ignore[no-untyped-call]
        try:
            await connection.send_command("SENTINEL", "MASTER", name)
            flat: list[Any] = await connection.read_response()
        except ResponseError as error:
            if is_generic_error(error):
                # A Sentinel replies nil to this for an unknown name. Any other server fails again.
                await connection.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
                if await connection.read_response() is None:
                    return None
            raise
        finally:
            await connection.disconnect()
        state = dict(zip(flat[::2], flat[1::2], strict=True))
        flags = state[b"flags"].split(b",")
        return None if b"s_down" in flags or b"o_down" in flags else state

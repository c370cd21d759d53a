"""Manages Redis users and their ACL rules. Redis does not replicate users, so every change goes to every server."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, ClusterDownError, NoPermissionError, ResponseError

from meshq.core.acl.definitions import CONTROLLER_MARKER_PREFIX
from meshq.redis.connection import (
    RedisCommand,
    ServerConnection,
    TlsContextFactory,
    close_client,
    create_pool,
    gather_fastest_results,
    pairs_to_dict,
    parse_node_host,
)
from meshq.redis.errors import (
    REDIS_ERRORS,
    NotAClusterError,
    SentinelLoginError,
    describe_redis_error,
    is_command_unavailable,
    is_generic_error,
)
from meshq.redis.remote import RemoteRedis
from meshq.redis.sentinel import SentinelClient
from meshq.redis.url import SHARED_LOGIN_VARIABLE, Address, RedisKind, RedisUrl

OPERATION_TIMEOUT_SECONDS = 5.0
"""Timeout for one operation on one server, including the connection."""

TEMPORARY_USER_PREFIX = "meshq-draft:"
ANONYMOUS_SENTINEL_USER = (
    "user default on nopass -@all +ping +sentinel|master +sentinel|get-master-addr-by-name +sentinel|replicas"
)
"""The line in sentinel.conf with which clients without the Sentinels' password can only look up the servers."""
_SHARED_LOGIN_HINT = (
    f"if Redis cannot have a user per service, set {SHARED_LOGIN_VARIABLE} (the Helm value serviceRegistryUrl) to one "
    "login for all sidecars"
)

UserRules = Mapping[str, tuple[str, ...]]
"""User name to its rules, in the format of ACL SETUSER."""


class _CommandDeniedError(ResponseError):
    """The server lacks an administrative command, or the user may not run it."""


class UserDifference(NamedTuple):
    """A user that must be added, changed or removed."""

    change: Literal["add", "change", "remove"]
    user: str


class RedisServerAdmin:
    """One primary or replica. Each operation opens its own connection.

    The methods raise `OSError`, with a message that suggests a fix, if the server is unavailable or rejects a command.
    It is a `PermissionError` if the user of `url` may not manage users.
    """

    def __init__(self, address: Address, url: RedisUrl, tls: TlsContextFactory | None) -> None:
        self._url = replace(url, kind=RedisKind.SERVER, hosts=(address,))
        self._get_tls_context = tls
        self.name = self._url.location

    async def list_user_names(self) -> set[str]:
        (names,) = await self._execute(("ACL", "USERS"))
        return {name.decode() for name in names}

    async def list_users(self) -> dict[str, str]:
        """Return the ACL rules of each user, in the server's normalised form."""
        (lines,) = await self._execute(("ACL", "LIST"))
        return _parse_users(lines)

    async def diff_users(self, desired_users: UserRules, prefix: str) -> list[UserDifference]:
        """Compare the server's users with the desired users.

        Redis normalises ACL rules, and each version does so differently. This method therefore creates temporary,
        disabled users with the desired rules and compares the ACL LIST output for both.

        Args:
            desired_users: At least one user.
            prefix: Only users whose names start with this prefix are reported for removal, except for those of
                `meshq controller`.
        """
        drafts = {user: self._name_temporary_user(user) for user in desired_users}
        *_, lines, _ = await self._execute(
            *(("ACL", "SETUSER", drafts[user], *rules, "off") for user, rules in desired_users.items()),
            ("ACL", "LIST"),
            ("ACL", "DELUSER", *drafts.values()),
        )
        actual_users = _parse_users(lines)
        changes = []
        for user, draft in drafts.items():
            expected_rules = actual_users[draft].replace("off", "on", 1)
            if user not in actual_users:
                changes.append(UserDifference("add", user))
            elif actual_users[user] != expected_rules:
                changes.append(UserDifference("change", user))
        obsolete_users = (
            user
            for user, rules in actual_users.items()
            if user.startswith(prefix) and user not in desired_users and CONTROLLER_MARKER_PREFIX not in rules
        )
        return changes + [UserDifference("remove", user) for user in obsolete_users]

    async def update_users(self, *, put: UserRules, remove: Collection[str]) -> bool:
        """Delete the users in `remove`, which closes their connections, and then create or replace those in `put`.

        Returns:
            Whether the server saved its ACL file, so that the change survives a restart.
        """
        async with self._open_client() as client:
            removals = [("ACL", "DELUSER", user) for user in remove]
            await _run_pipeline(client, *removals, *(("ACL", "SETUSER", user, *rules) for user, rules in put.items()))
            try:
                await _run_pipeline(client, ("ACL", "SAVE"))
            except ResponseError:  # usually, no file is configured
                return False
        return True

    async def probe_users(self) -> None:
        """Create and delete a disabled user."""
        user = self._name_temporary_user("check")
        await self._execute(("ACL", "SETUSER", user, "off"), ("ACL", "DELUSER", user))

    async def get_info(self) -> dict[str, Any]:
        """Return the fields of INFO."""
        (info,) = await self._execute(("INFO",))
        return dict(info)

    async def accepts_anonymous_clients(self) -> bool:
        async with self._open_client(replace(self._url, user="", password="", db=0)) as client:
            try:
                await client.ping()
            except AuthenticationError, ResponseError:
                return False
        return True

    def _name_temporary_user(self, user: str) -> str:
        """The Sentinels can know one server by two addresses, whose concurrent operations must not share a user."""
        return f"{TEMPORARY_USER_PREFIX}{self.name}:{user}"

    async def _execute(self, *commands: tuple[str, ...]) -> list[Any]:
        async with self._open_client() as client:
            return await _run_pipeline(client, *commands)

    @asynccontextmanager
    async def _open_client(self, url: RedisUrl | None = None) -> AsyncIterator[Redis]:
        """Yield a client with the credentials of `url`, by default the administrator's."""
        pool = create_pool(self._url.hosts[0], url or self._url, OPERATION_TIMEOUT_SECONDS, self._get_tls_context)
        client = Redis.from_pool(pool)
        async with _limit_time_and_translate_errors(self._url):
            try:
                yield client
            finally:
                await close_client(client)


class RedisUserAdmin:
    """Runs operations on all servers independently, and records the servers that it has missed.

    A server on which an operation fails is missed. Later operations skip it, so that it delays only one of them,
    until `retry_missed_servers` reaches it. The methods raise the same errors as those of `RedisServerAdmin`.

    Args:
        redis: The servers. The user of its URL must be an administrator.
    """

    def __init__(self, redis: RemoteRedis) -> None:
        self._url = redis.url
        self._get_tls_context = redis.tls
        self._sentinels = redis.sentinels
        self._servers: dict[str, RedisServerAdmin] = {}
        """All servers by name, including the missed ones."""
        self._selected_servers: list[RedisServerAdmin] = []
        self.missed_servers: dict[str, str] = {}
        """The error message of each missed server, by its name."""

    @property
    def is_cluster(self) -> bool:
        return self._url.kind is RedisKind.CLUSTER

    @property
    def removal_hint(self) -> str:
        """Says how to remove a server that is permanently gone from the list of servers."""
        match self._url.kind:
            case RedisKind.SENTINEL:
                return f"if a server is permanently gone, run `SENTINEL RESET {self._url.master}` on each Sentinel"
            case RedisKind.CLUSTER:
                return "if a server is permanently gone, run `CLUSTER FORGET` with its ID on each node"
            case RedisKind.SERVER:
                return "a replica must be reachable at the address that the primary lists in `INFO replication`"

    async def discover_servers(self) -> None:
        """Select the servers for `run_on_servers`: all that are not missed.

        The Sentinels and a cluster also list servers that are down. A standalone primary lists only connected replicas.
        """
        servers = map(self._create_server, await self._list_addresses())
        self._servers = {server.name: server for server in servers}
        self.missed_servers = {name: error for name, error in self.missed_servers.items() if name in self._servers}
        if self.missed_servers.keys() == self._servers.keys():
            self.missed_servers = {}
        self._selected_servers = [server for name, server in self._servers.items() if name not in self.missed_servers]

    async def run_on_servers[T](self, operation: Callable[[RedisServerAdmin], Awaitable[T]]) -> dict[str, T]:
        """Run `operation` concurrently on the selected servers, and return the results by server name.

        If it fails on all of them, the first server's error is raised, and none counts as missed.
        """
        results, errors = await _run_concurrently(operation, self._selected_servers)
        if errors and not results:
            raise next(iter(errors.values()))
        self.missed_servers |= {name: str(error) for name, error in errors.items()}
        self._selected_servers = [server for server in self._selected_servers if server.name in results]
        return results

    async def retry_missed_servers(self) -> list[str]:
        """Return the missed servers that respond again. The next `discover_servers` selects them."""
        servers = [self._servers[name] for name in self.missed_servers]
        results, _ = await _run_concurrently(RedisServerAdmin.list_user_names, servers)
        self.missed_servers = {name: error for name, error in self.missed_servers.items() if name not in results}
        return list(results)

    async def get_info(self) -> tuple[dict[str, Any], bool]:
        """Return a primary's INFO fields, and whether it accepts clients without a password."""
        primary = self._create_server(await self._find_primary())
        return await primary.get_info(), await primary.accepts_anonymous_clients()

    async def probe_users(self) -> None:
        """Raise `OSError` unless users can be created on every server, and such a user can find the primary."""
        await self.discover_servers()
        await self.run_on_servers(RedisServerAdmin.probe_users)
        if self.missed_servers:
            raise OSError("\n".join([*self.missed_servers.values(), self.removal_hint]))
        if self._url.kind is not RedisKind.SENTINEL:
            return
        anonymous_url = replace(self._url, user="", password="", sentinel_user="", sentinel_password="")
        async with _limit_time_and_translate_errors(self._url):
            with suppress(SentinelLoginError):
                async with SentinelClient(anonymous_url, self._get_tls_context) as sentinels:
                    await sentinels.get_primary()
                return
        raise PermissionError(
            "the Sentinels do not let anonymous clients ask for the primary, and sidecars do not receive their password: "
            f"give them the ACL rule `{ANONYMOUS_SENTINEL_USER}` (docs/operate/redis.md); {_SHARED_LOGIN_HINT}"
        )

    def _create_server(self, address: Address) -> RedisServerAdmin:
        return RedisServerAdmin(address, self._url, self._get_tls_context)

    async def _find_primary(self) -> Address:
        async with _limit_time_and_translate_errors(self._url):
            if self._sentinels is not None:
                async with self._sentinels:
                    return (await self._sentinels.get_primary()).address
            if self.is_cluster:
                return await self._ask_any_seed(_fetch_slot_owner)
        return self._url.hosts[0]

    async def _list_addresses(self) -> list[Address]:
        if self._url.kind is RedisKind.SERVER:
            primary = self._url.hosts[0]
            info = await self._create_server(primary).get_info()
            replicas = [value for name, value in info.items() if re.fullmatch(r"slave\d+", name)]
            return [primary, *((replica["ip"], int(replica["port"])) for replica in replicas)]
        async with _limit_time_and_translate_errors(self._url):
            if self._sentinels is None:
                return await self._ask_any_seed(self._fetch_cluster_nodes)
            async with self._sentinels:
                return await self._sentinels.list_servers()

    async def _ask_any_seed[T](self, query: Callable[[ServerConnection, str], Awaitable[T]]) -> T:
        """Run `query` with a connection to each host in the URL and its name, and return the first result."""

        async def ask(seed: Address) -> T:
            pool = create_pool(seed, self._url, OPERATION_TIMEOUT_SECONDS, self._get_tls_context)
            connection = ServerConnection(pool)
            host, _ = seed
            try:
                return await query(connection, host)
            finally:
                await connection.close()

        results = await gather_fastest_results(map(ask, self._url.hosts), grace_seconds=0)
        return results[0]

    async def _fetch_cluster_nodes(self, connection: ServerConnection, seed_host: str) -> list[Address]:
        """Unlike CLUSTER SLOTS, CLUSTER SHARDS includes failed nodes, and primaries without slots."""
        args = ("CLUSTER", "SHARDS")
        (shards,) = await connection.execute([RedisCommand(key="", args=args)])
        _raise_if_denied(args, shards)
        if isinstance(shards, Exception):
            raise NotAClusterError(str(shards)) if is_generic_error(shards) else shards
        nodes_by_shard: list[Any] = [pairs_to_dict(shard)[b"nodes"] for shard in shards]
        nodes = [pairs_to_dict(node) for shard_nodes in nodes_by_shard for node in shard_nodes]
        port_field = b"tls-port" if self._url.tls else b"port"
        # Behind a TLS proxy, a node has no TLS port. Once another node has taken its address, it has no port at all.
        return sorted(
            (parse_node_host(node[b"endpoint"], seed_host), int(port))
            for node in nodes
            if (port := node.get(port_field) or node.get(b"port"))
        )


async def _fetch_slot_owner(connection: ServerConnection, seed_host: str) -> Address:
    for _first_slot, _last_slot, (host, port, *_), *_replicas in await connection.get_slot_ranges():
        return parse_node_host(host, seed_host), int(port)
    raise ClusterDownError("no cluster node serves a hash slot")


async def _run_concurrently[T](
    operation: Callable[[RedisServerAdmin], Awaitable[T]], servers: Collection[RedisServerAdmin]
) -> tuple[dict[str, T], dict[str, OSError]]:
    """Return the results and the errors by server name, both in the order of `servers`."""
    outcomes = await asyncio.gather(*map(operation, servers), return_exceptions=True)
    results = {}
    errors = {}
    for server, outcome in zip(servers, outcomes, strict=True):
        if isinstance(outcome, OSError):
            errors[server.name] = outcome
        elif isinstance(outcome, BaseException):
            raise outcome
        else:
            results[server.name] = outcome
    return results, errors


@asynccontextmanager
async def _limit_time_and_translate_errors(url: RedisUrl) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(OPERATION_TIMEOUT_SECONDS):
            yield
    except _CommandDeniedError as error:
        raise PermissionError(f"Redis at {url.location} {error}") from error
    except NoPermissionError as error:  # while finding the servers
        raise PermissionError(f"Redis at {url.location} denied a command: {error}") from error
    except REDIS_ERRORS as error:
        raise OSError(describe_redis_error(error, url, OPERATION_TIMEOUT_SECONDS)) from error


async def _run_pipeline(client: Redis, *commands: tuple[str, ...]) -> list[Any]:
    """Run the commands in one round trip, and raise the first error."""
    pipeline = client.pipeline(transaction=False)
    for args in commands:
        pipeline.execute_command(*args)
    # redis-py would add the command to the error message, including its password hashes.
    replies: list[Any] = await pipeline.execute(raise_on_error=False)
    for args, reply in zip(commands, replies, strict=True):
        _raise_if_denied(args, reply)
        if isinstance(reply, Exception):
            raise reply
    return replies


def _raise_if_denied(args: tuple[str, ...], reply: object) -> None:
    """Name the command without quoting the reply, which can include password hashes."""
    if is_command_unavailable(reply):
        hint = f"; {_SHARED_LOGIN_HINT}" if args[0] == "ACL" else ""  # managed servers block at least its changes
        raise _CommandDeniedError(f"denied a command: {' '.join(args[:2])}{hint}")


def _parse_users(acl_lines: list[bytes]) -> dict[str, str]:
    """Parse the reply to ACL LIST, in which each line is `user <name> <rules>`."""
    return {name: rules for _, name, rules in (line.decode().split(" ", 2) for line in acl_lines)}

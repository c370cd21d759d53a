"""Manages Redis users and their ACL rules. Redis does not replicate users, so every change goes to every server."""

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, NoPermissionError, ResponseError

from meshq.core.acl.definitions import CONTROLLER_MARKER_PREFIX
from meshq.core.names import format_host_port
from meshq.registry.redis.connection import ServerConnection, close_client, create_pool
from meshq.registry.redis.errors import REDIS_ERRORS, SentinelLoginError, describe_error
from meshq.registry.redis.remote import RemoteRedis
from meshq.registry.redis.sentinel import SentinelClient
from meshq.registry.redis.url import SHARED_LOGIN_VARIABLE, Address, RedisKind, RedisUrl
from meshq.runtime.tasks import TimeLimit

OPERATION_TIMEOUT_SECONDS = 10.0
"""Timeout for a whole operation, across all servers."""

TEMPORARY_USER_PREFIX = "meshq-draft:"
_SHARED_LOGIN_HINT = (
    f"if Redis cannot have a user per service, set {SHARED_LOGIN_VARIABLE} (the Helm value serviceRegistryUrl) to one "
    "login for all sidecars"
)


class UserDifference(NamedTuple):
    """A user that must be added, changed or removed on one server."""

    change: Literal["add", "change", "remove"]
    server: str
    user: str


class RedisUserAdmin:
    """Reads and updates Redis users on all servers.

    The methods raise `OSError`, with a message that suggests a fix, if Redis is unavailable or rejects a command.

    Args:
        redis: The servers. The user of its URL must be an administrator.
    """

    def __init__(self, redis: RemoteRedis) -> None:
        self._url = redis.url
        self._get_tls_context = redis.tls
        self._sentinels = redis.sentinels

    @property
    def is_cluster(self) -> bool:
        return self._url.kind is RedisKind.CLUSTER

    async def diff_users(self, desired_users: Mapping[str, tuple[str, ...]], prefix: str) -> list[UserDifference]:
        """Compare the users on every server with the desired users.

        Args:
            desired_users: User name to its rules, in the format of ACL SETUSER.
            prefix: Only users whose names start with this prefix are reported for removal, except for those of
                `meshq controller`.
        """
        differences: list[UserDifference] = []
        async with self._limit_time_and_translate_errors():
            for address in await self._discover_servers():
                async with self._open_client(address) as client:
                    differences += await _diff_server_users(client, format_host_port(*address), desired_users, prefix)
        return differences

    async def list_users(self) -> dict[str, list[str]]:
        """Return the ACL rules of each user on each server, with "" for a server that lacks the user.

        Raises:
            PermissionError: This client's user may not manage users.
        """
        users_by_server = []
        async with self._limit_time_and_translate_errors():
            for address in await self._discover_servers():
                async with self._open_client(address) as client:
                    users_by_server.append(await _list_server_users(client))
        names = {name for users in users_by_server for name in users}
        return {name: [users.get(name, "") for users in users_by_server] for name in names}

    async def locate_users(self) -> dict[str, list[bool]]:
        """Return whether each user exists on each server, in the order of `list_users`."""
        names_by_server = []
        async with self._limit_time_and_translate_errors():
            for address in await self._discover_servers():
                async with self._open_client(address) as client:
                    names_by_server.append({name.decode() for name in await _execute(client, "ACL", "USERS")})
        all_names = {name for names in names_by_server for name in names}
        return {name: [name in names for names in names_by_server] for name in all_names}

    async def get_info(self) -> tuple[dict[str, Any], bool]:
        """Return the master's INFO fields, and whether it accepts clients without a password."""
        async with self._limit_time_and_translate_errors():
            master = (await self._discover_servers())[0]
            async with self._open_client(master) as client:
                server_info: dict[str, Any] = await client.info()
            anonymous_url = replace(self._url, user="", password="", db=0)
            async with self._open_client(master, anonymous_url) as anonymous_client:
                try:
                    await anonymous_client.ping()
                except (AuthenticationError, ResponseError):
                    return server_info, False
            return server_info, True

    async def probe_users(self) -> None:
        """Raise `OSError` unless users can be created on every server, and such a user can find the master."""
        user = f"{TEMPORARY_USER_PREFIX}check"
        async with self._limit_time_and_translate_errors():
            for address in await self._discover_servers():
                async with self._open_client(address) as client:
                    await _execute(client, "ACL", "SETUSER", user, "off")
                    await _execute(client, "ACL", "DELUSER", user)
            if self._url.kind is not RedisKind.SENTINEL:
                return
            anonymous_url = replace(self._url, user="", password="", sentinel_user="", sentinel_password="")
            with suppress(SentinelLoginError):
                async with SentinelClient(anonymous_url, self._get_tls_context) as sentinels:
                    await sentinels.get_primary()
                return
        raise PermissionError(f"the Sentinels require a password, which sidecars do not receive; {_SHARED_LOGIN_HINT}")

    async def put_users(self, desired_users: Mapping[str, tuple[str, ...]]) -> bool:
        """Create or update users on every server.

        Returns:
            Whether every server saved its ACL file, so that the change survives a restart.
        """
        return await self._apply_acl_commands([("SETUSER", user, *rules) for user, rules in desired_users.items()])

    async def remove_users(self, users: list[str]) -> bool:
        """Delete users from every server, and return whether the change survives a restart."""
        return await self._apply_acl_commands([("DELUSER", *users)])

    async def _apply_acl_commands(self, commands: list[tuple[str, ...]]) -> bool:
        save_results = []
        async with self._limit_time_and_translate_errors():
            for address in await self._discover_servers():
                async with self._open_client(address) as client:
                    for args in commands:
                        await _execute(client, "ACL", *args)
                    save_results.append(await _save_acl_file(client))
        return all(save_results)

    @asynccontextmanager
    async def _limit_time_and_translate_errors(self) -> AsyncIterator[None]:
        try:
            async with TimeLimit(OPERATION_TIMEOUT_SECONDS):
                yield
        except REDIS_ERRORS as error:
            # Managed servers hide the ACL command, or its subcommands that change users.
            if isinstance(error, NoPermissionError) or re.search("unknown (sub)?command", str(error).lower()):
                cause, _, _ = str(error).partition(", with args")  # the arguments can include password hashes
                hint = f"; {_SHARED_LOGIN_HINT}" if "acl" in cause.lower() else ""
                raise PermissionError(f"Redis at {self._url.location} denied a command: {cause}{hint}") from error
            raise OSError(describe_error(error, self._url, OPERATION_TIMEOUT_SECONDS)) from error

    @asynccontextmanager
    async def _open_client(self, address: Address, url: RedisUrl | None = None) -> AsyncIterator[Redis]:
        """Yield a client with the credentials of `url`, by default the administrator's."""
        pool = create_pool(address, url or self._url, OPERATION_TIMEOUT_SECONDS, self._get_tls_context)
        client = Redis.from_pool(pool)
        try:
            yield client
        finally:
            await close_client(client)

    async def _discover_servers(self) -> list[Address]:
        """Return the addresses of the servers that hold data. Outside a cluster, the master comes first."""
        if self.is_cluster:
            return await self._discover_slot_owners()
        master = self._url.hosts[0]
        if self._sentinels is not None:
            async with self._sentinels:
                master = (await self._sentinels.get_primary()).address
        async with self._open_client(master) as client:
            replication_info = (await _execute(client, "INFO", "replication")).items()
        replicas = [value for name, value in replication_info if name.startswith("slave") and isinstance(value, dict)]
        return [master] + [(replica["ip"], int(replica["port"])) for replica in replicas]

    async def _discover_slot_owners(self) -> list[Address]:
        """Return the cluster's masters that own hash slots, and their replicas, according to the URL's first host.

        CLUSTER SLOTS omits a master without slots, so its users are not managed until it has some.
        """
        connection = ServerConnection(
            create_pool(self._url.hosts[0], self._url, OPERATION_TIMEOUT_SECONDS, self._get_tls_context)
        )
        try:
            slot_ranges = await connection.get_slot_ranges()
        finally:
            await connection.close()
        nodes = [node for _first_slot, _last_slot, *owners in slot_ranges for node in owners]
        return list(dict.fromkeys((host.decode(), int(port)) for host, port, *_ in nodes))


async def _diff_server_users(
    client: Redis, server: str, desired_users: Mapping[str, tuple[str, ...]], prefix: str
) -> list[UserDifference]:
    """Compare the users on one server with the desired users.

    Redis normalises ACL rules, and each version does so differently. This function therefore creates temporary,
    disabled users with the desired rules and compares the ACL LIST output for both.
    """
    temporary_users = {f"{TEMPORARY_USER_PREFIX}{user}": rules for user, rules in desired_users.items()}
    try:
        for temporary_user, rules in temporary_users.items():
            await _execute(client, "ACL", "SETUSER", temporary_user, *rules, "off")
        actual_users = await _list_server_users(client)
    finally:
        await _execute(client, "ACL", "DELUSER", *temporary_users)
    changes = []
    for user in desired_users:
        disabled_rules = actual_users[f"{TEMPORARY_USER_PREFIX}{user}"]
        expected_rules = disabled_rules.replace("off", "on", 1)
        if user not in actual_users:
            changes.append(UserDifference("add", server, user))
        elif actual_users[user] != expected_rules:
            changes.append(UserDifference("change", server, user))
    obsolete_users = (
        user
        for user, rules in actual_users.items()
        if user.startswith(prefix) and user not in desired_users and CONTROLLER_MARKER_PREFIX not in rules
    )
    return changes + [UserDifference("remove", server, user) for user in obsolete_users]


async def _list_server_users(client: Redis) -> dict[str, str]:
    acl_lines = await _execute(client, "ACL", "LIST")  # each line is `user <name> <rules>`
    return {name: rules for _, name, rules in (line.decode().split(" ", 2) for line in acl_lines)}


async def _save_acl_file(client: Redis) -> bool:
    """Save the users to the server's ACL file. Return False on failure, such as when no file is configured."""
    try:
        await _execute(client, "ACL", "SAVE")
    except ResponseError:
        return False
    return True


async def _execute(client: Redis, *args: str) -> Any:
    return await client.execute_command(*args)  # type: ignore[no-untyped-call]

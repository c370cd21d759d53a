"""Manages Redis users and their ACL rules. Redis does not replicate users, so every change goes to every server."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, ResponseError

from meshq.adapters.redis.connection import SentinelClient, ServerConnection, TlsContextFactory, create_pool
from meshq.adapters.redis.url import REDIS_ERRORS, Address, RedisKind, describe_error, parse_redis_url
from meshq.core.names import format_host_port

OPERATION_TIMEOUT_SECONDS = 10.0
"""The timeout of a whole operation."""

DRAFT_USER_PREFIX = "meshq-draft:"


class UserDifference(NamedTuple):
    change: Literal["add", "change", "remove"]
    server: str
    user: str


class RedisUserAdmin:
    """The user in the URL must be an administrator. An invalid URL raises ValueError. The methods raise OSError, which
    says what to do."""

    def __init__(self, url: str, tls: TlsContextFactory | None = None) -> None:
        self._url = parse_redis_url(url)
        self._tls = tls

    @property
    def is_cluster(self) -> bool:
        return self._url.kind is RedisKind.CLUSTER

    async def diff_users(self, desired_users: Mapping[str, tuple[str, ...]], prefix: str) -> list[UserDifference]:
        """`desired_users` has the rules of each user, as for ACL SETUSER. Only users whose names begin with `prefix` are ever
        removed."""
        differences: list[UserDifference] = []
        async with self._operation_timeout():
            for address in await self._discover_servers():
                async with self._create_client(address) as client:
                    differences += await _diff_server_users(client, format_host_port(*address), desired_users, prefix)
        return differences

    async def get_info(self) -> tuple[dict[str, Any], bool]:
        """A master's INFO, and whether Redis accepts clients without a password."""
        async with self._operation_timeout():
            master = (await self._discover_servers())[0]
            async with self._create_client(master) as client:
                server_info: dict[str, Any] = await client.info()
            anonymous_url = replace(self._url, user="", password="", db=0)
            async with Redis.from_pool(
                create_pool(master, anonymous_url, OPERATION_TIMEOUT_SECONDS, self._tls)
            ) as anonymous_client:
                try:
                    await anonymous_client.ping()
                except (AuthenticationError, ResponseError):
                    return server_info, False
            return server_info, True

    async def put_users(self, desired_users: Mapping[str, tuple[str, ...]]) -> bool:
        """Returns whether every server will still know the users after a restart."""
        return await self._apply_acl_commands([("SETUSER", user, *rules) for user, rules in desired_users.items()])

    async def remove_users(self, users: list[str]) -> bool:
        """Returns the same as `put_users`."""
        return await self._apply_acl_commands([("DELUSER", *users)])

    async def _apply_acl_commands(self, commands: list[tuple[str, ...]]) -> bool:
        saved = []
        async with self._operation_timeout():
            for address in await self._discover_servers():
                async with self._create_client(address) as client:
                    for args in commands:
                        await _execute(client, "ACL", *args)
                    saved.append(await _save_acl_file(client))
        return all(saved)

    @asynccontextmanager
    async def _operation_timeout(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(OPERATION_TIMEOUT_SECONDS):
                yield
        except REDIS_ERRORS as error:
            raise OSError(describe_error(error, self._url, OPERATION_TIMEOUT_SECONDS)) from error

    def _create_client(self, address: Address) -> Redis:
        return Redis.from_pool(create_pool(address, self._url, OPERATION_TIMEOUT_SECONDS, self._tls))

    async def _discover_servers(self) -> list[Address]:
        """All servers, masters first."""
        if self.is_cluster:
            return await self._discover_cluster_nodes()
        master = self._url.hosts[0]
        if self._url.kind is RedisKind.SENTINEL:
            master = await SentinelClient(self._url, OPERATION_TIMEOUT_SECONDS, self._tls).discover_master(
                self._url.master
            )
        async with self._create_client(master) as client:
            replication_info = (await _execute(client, "INFO", "replication")).items()
        replicas = [value for name, value in replication_info if name.startswith("slave") and isinstance(value, dict)]
        return [master, *((replica["ip"], int(replica["port"])) for replica in replicas)]

    async def _discover_cluster_nodes(self) -> list[Address]:
        """Every server of a cluster knows the others."""
        connection = ServerConnection(create_pool(self._url.hosts[0], self._url, OPERATION_TIMEOUT_SECONDS, self._tls))
        try:
            ranges = await connection.get_slot_ranges()
        finally:
            await connection.close()
        return list(
            dict.fromkeys((server[0].decode(), int(server[1])) for _, _, *servers in ranges for server in servers)
        )


async def _diff_server_users(
    client: Redis, server: str, desired_users: Mapping[str, tuple[str, ...]], prefix: str
) -> list[UserDifference]:
    """Redis normalises rules, differently in each version. So this creates draft users with the wanted rules and
    compares Redis's listings of both."""
    drafts = {f"{DRAFT_USER_PREFIX}{user}": rules for user, rules in desired_users.items()}
    try:
        for draft, rules in drafts.items():
            await _execute(client, "ACL", "SETUSER", draft, *rules, "off")
        acl_lines = await _execute(client, "ACL", "LIST")
    finally:
        await _execute(client, "ACL", "DELUSER", *drafts)
    actual_users = {name: rules for _, name, rules in (line.decode().split(" ", 2) for line in acl_lines)}
    changes = [
        UserDifference("change" if user in actual_users else "add", server, user)
        for user in desired_users
        if actual_users.get(user) != actual_users[f"{DRAFT_USER_PREFIX}{user}"].replace("off", "on", 1)
    ]
    obsolete_users = (user for user in actual_users if user.startswith(prefix) and user not in desired_users)
    return [*changes, *(UserDifference("remove", server, user) for user in obsolete_users)]


async def _save_acl_file(client: Redis) -> bool:
    """Save the users to the server's ACL file. Returns False if that fails, as when there is no such file."""
    try:
        await _execute(client, "ACL", "SAVE")
    except ResponseError:
        return False
    return True


async def _execute(client: Redis, *args: str) -> Any:
    return await client.execute_command(*args)  # type: ignore[no-untyped-call]

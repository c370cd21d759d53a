"""Manages Redis users and their ACL rules. Redis does not replicate users, so every change goes to every server."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, ResponseError

from meshq.adapters.redis.connection import Sentinels, ServerLink, Tls, server_pool
from meshq.adapters.redis.url import FAILURES, Address, RedisKind, explain, parse
from meshq.core.names import show_server

SECONDS = 10.0
"""The timeout of a whole operation."""

DRAFT = "meshq-draft:"


class UserDifference(NamedTuple):
    change: Literal["add", "change", "remove"]
    server: str
    user: str


class RedisAdministration:
    """The user in the URL must be an administrator. An invalid URL raises ValueError. The methods raise OSError, which
    says what to do."""

    def __init__(self, url: str, tls: Tls | None = None) -> None:
        self._url = parse(url)
        self._tls = tls

    @property
    def is_cluster(self) -> bool:
        return self._url.kind is RedisKind.CLUSTER

    async def differences(self, wanted: Mapping[str, tuple[str, ...]], prefix: str) -> list[UserDifference]:
        """`wanted` has the rules of each user, as for ACL SETUSER. Only users whose names begin with `prefix` are ever
        removed."""
        found: list[UserDifference] = []
        async with self._patiently():
            for address in await self._servers():
                async with self._client(address) as client:
                    found += await _differences(client, show_server(*address), wanted, prefix)
        return found

    async def info(self) -> tuple[dict[str, Any], bool]:
        """A master's INFO, and whether Redis accepts clients without a password."""
        async with self._patiently():
            master = (await self._servers())[0]
            async with self._client(master) as client:
                said: dict[str, Any] = await client.info()
            no_login = replace(self._url, user="", password="", db=0)
            async with Redis.from_pool(server_pool(master, no_login, SECONDS, self._tls)) as stranger:
                try:
                    await stranger.ping()
                except (AuthenticationError, ResponseError):
                    return said, False
            return said, True

    async def put(self, wanted: Mapping[str, tuple[str, ...]]) -> bool:
        """Returns whether every server will still know the users after a restart."""
        return await self._change([("SETUSER", user, *rules) for user, rules in wanted.items()])

    async def remove(self, users: list[str]) -> bool:
        """Returns the same as `put`."""
        return await self._change([("DELUSER", *users)])

    async def _change(self, commands: list[tuple[str, ...]]) -> bool:
        saved = []
        async with self._patiently():
            for address in await self._servers():
                async with self._client(address) as client:
                    for words in commands:
                        await _ask(client, "ACL", *words)
                    saved.append(await _saved(client))
        return all(saved)

    @asynccontextmanager
    async def _patiently(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(SECONDS):
                yield
        except FAILURES as error:
            raise OSError(explain(error, self._url, SECONDS)) from error

    def _client(self, address: Address) -> Redis:
        return Redis.from_pool(server_pool(address, self._url, SECONDS, self._tls))

    async def _servers(self) -> list[Address]:
        """All servers, masters first."""
        if self.is_cluster:
            return await self._cluster()
        master = self._url.hosts[0]
        if self._url.kind is RedisKind.SENTINEL:
            master = await Sentinels(self._url, SECONDS, self._tls).discover_master(self._url.master)
        async with self._client(master) as client:
            said = (await _ask(client, "INFO", "replication")).items()
        replicas = [value for name, value in said if name.startswith("slave") and isinstance(value, dict)]
        return [master, *((each["ip"], int(each["port"])) for each in replicas)]

    async def _cluster(self) -> list[Address]:
        """Every server of a cluster knows the others."""
        link = ServerLink(server_pool(self._url.hosts[0], self._url, SECONDS, self._tls))
        try:
            ranges = await link.slot_ranges()
        finally:
            await link.close()
        return list(
            dict.fromkeys((server[0].decode(), int(server[1])) for _, _, *servers in ranges for server in servers)
        )


async def _differences(
    client: Redis, at: str, wanted: Mapping[str, tuple[str, ...]], prefix: str
) -> list[UserDifference]:
    """Redis normalises rules, differently in each version. So this creates draft users with the wanted rules and
    compares Redis's listings of both."""
    drafts = {f"{DRAFT}{user}": rules for user, rules in wanted.items()}
    try:
        for draft, rules in drafts.items():
            await _ask(client, "ACL", "SETUSER", draft, *rules, "off")
        listed = await _ask(client, "ACL", "LIST")
    finally:
        await _ask(client, "ACL", "DELUSER", *drafts)
    found = {name: rules for _, name, rules in (line.decode().split(" ", 2) for line in listed)}
    different = [
        UserDifference("change" if user in found else "add", at, user)
        for user in wanted
        if found.get(user) != found[f"{DRAFT}{user}"].replace("off", "on", 1)
    ]
    gone = (user for user in found if user.startswith(prefix) and user not in wanted)
    return [*different, *(UserDifference("remove", at, user) for user in gone)]


async def _saved(client: Redis) -> bool:
    """Save the users to the server's ACL file. Returns False if that fails, as when there is no such file."""
    try:
        await _ask(client, "ACL", "SAVE")
    except ResponseError:
        return False
    return True


async def _ask(client: Redis, *words: str) -> Any:
    return await client.execute_command(*words)  # type: ignore[no-untyped-call]

"""Tests each Redis operation that a mesh depends on, for `meshq check`.

The probe uses randomly named keys under the mesh's prefixes, so the same ACL rules apply and a running mesh is not
affected. Each key is deleted in the round trip that writes it. If meshq's function library is not loaded yet, the probe
loads and deletes a copy under another name, because a sidecar could start using the real one at any time.
"""

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgpack
from redis.exceptions import NoPermissionError, RedisError, ResponseError

from meshq.core.diagnostics.findings import CheckStatus, Finding, abbreviate_list, ok_finding
from meshq.redis.connection import RedisCommand, RedisConnection
from meshq.redis.errors import (
    REDIS_ERRORS,
    FunctionsUnsupportedError,
    ReplicaWaitDeniedError,
    describe_redis_error,
    is_generic_error,
    is_unknown_command,
)
from meshq.redis.library import build_library, function_name, library_name
from meshq.redis.remote import RemoteRedis
from meshq.redis.url import RedisUrl

TIMEOUT_SECONDS = 10.0
LARGE_VALUE_BYTES = 4 * 2**20
"""Size of the test value that is sent to Redis. It equals the default of MESHQ_MAX_BODY."""
KEY_PLACEHOLDER = "<key>"
TEST_COMMANDS = (
    "PING",
    "TIME",
    "SET <key> 1 PX 60000; GET <key>; MGET <key>; GETRANGE <key> 0 1; EXISTS <key>; PEXPIRE <key> 60000",
    "HSET <key> a 1; HSETNX <key> b 1; HDEL <key> a",
    "HGET <key> a; HMGET <key> a; HGETALL <key>; HKEYS <key>; HLEN <key>; HEXISTS <key> a",
    "SADD <key> a; SISMEMBER <key> a; SRANDMEMBER <key> 1; SREM <key> a; SPOP <key> 1",
    "ZADD <key> 1 a; ZSCORE <key> a; ZCARD <key>; ZREM <key> a",
    "ZRANGE <key> 0 1; ZRANGEBYSCORE <key> 0 1; ZRANGEBYLEX <key> - +",
    "ZLEXCOUNT <key> - +; ZREMRANGEBYLEX <key> - +",
    "XADD <key> MAXLEN ~ 1 * a 1; XRANGE <key> - +; XREVRANGE <key> + -; XREAD BLOCK 1 STREAMS <key> 0",
)
"""Sample uses of the commands that meshq's ACL rules allow. The test key is deleted after each line."""
OPTIONAL_COMMANDS = {
    "INFO": "shrink its data before Redis is full, or detect evicted idempotency keys",
    "ROLE": "verify that a server is the primary after a failover",
}
"""The commands without which meshq still runs, and what it then cannot do."""
_SERVER_HINT = "meshq needs Redis 7 or later, or Valkey, with these commands enabled (see rename-command in redis.conf)"


async def probe_redis(redis: RemoteRedis, mesh: str, *, commands_only: bool = False) -> list[Finding]:
    """Test the Redis commands, Lua functions and value size that meshq needs, and return the findings.

    With `commands_only`, the functions and the value size are not tested.

    Raises:
        OSError: Redis is unavailable, is a replica, or rejects the login.
    """
    connection = redis.connect(TIMEOUT_SECONDS, single_connection=True)
    checker = _RedisChecker(connection, redis.url, mesh)
    try:
        findings = [await checker.check_commands()]
        if findings[0].status is CheckStatus.OK:
            findings += await checker.check_optional_commands()
            if not commands_only:
                findings += [*await checker.check_functions(), await checker.check_large_value()]
        return findings
    except ReplicaWaitDeniedError as error:
        return [Finding(CheckStatus.FAILED, "cannot wait for a replica", redis.describe_error(error, TIMEOUT_SECONDS))]
    except REDIS_ERRORS as error:
        raise OSError(redis.describe_error(error, TIMEOUT_SECONDS)) from error
    finally:
        await connection.close()


def _build_test_commands(key: str) -> list[RedisCommand]:
    commands = []
    for line in TEST_COMMANDS:
        commands += [RedisCommand(key, text.replace(KEY_PLACEHOLDER, key).split()) for text in line.split(";")]
        commands.append(RedisCommand(key, ("DEL", key)))
    return commands


class _RedisChecker:
    def __init__(self, connection: RedisConnection, url: RedisUrl, mesh: str) -> None:
        self._connection = connection
        self._url = url
        self._random_name = f"check_{secrets.token_hex(4)}"
        self._store_key = f"meshq:{mesh}:offset:{{{self._random_name}}}"
        self._test_keys = (
            f"mq:{{{mesh}}}:{self._random_name}",
            f"mq:{{{mesh}:{self._random_name}}}:key",
            self._store_key,
        )
        """One test key for each of meshq's key prefixes: mesh-wide records, a service's records, and the store."""

    async def check_commands(self) -> Finding:
        # Check that the keys can be deleted before writing to them.
        errors = await self._collect_errors([RedisCommand(key, ("DEL", key)) for key in self._test_keys])
        if not errors:
            commands = [command for key in self._test_keys for command in _build_test_commands(key)]
            errors = await self._collect_errors(commands)
        return self._build_finding("run every command on the mesh's keys", errors)

    async def check_optional_commands(self) -> list[Finding]:
        errors = await self._collect_errors([RedisCommand(self._store_key, (name,)) for name in OPTIONAL_COMMANDS])
        return [
            Finding(CheckStatus.WARNING, f"cannot run {name}", f"allow it: meshq cannot otherwise {purpose}")
            for name, purpose in OPTIONAL_COMMANDS.items()
            if name in errors
        ]

    async def check_functions(self) -> list[Finding]:
        errors = await self._call_functions(library_name())
        if missing_commands := [name for name, error in errors.items() if is_unknown_command(error)]:
            unsupported_errors = dict.fromkeys(missing_commands, FunctionsUnsupportedError())
            return [self._build_finding("run meshq's functions", unsupported_errors)]
        # These test only the permissions. Neither can succeed, because the library is empty and the name is unknown.
        load_reply, delete_reply = await self._execute(
            [self._function_command("LOAD", argument=""), self._function_command("DELETE", self._random_name)]
        )
        denial_findings = []
        if isinstance(load_reply, NoPermissionError):
            denial_findings.append(self._build_finding("load meshq's functions", {"FUNCTION LOAD": load_reply}))
        # meshq's functions never return the generic code ERR (lua/errors.lua), so it means that they are missing.
        is_library_loaded = not any(map(is_generic_error, errors.values()))
        if is_library_loaded:  # FUNCTION LOAD is then needed only to upgrade
            warnings = [finding._replace(status=CheckStatus.WARNING) for finding in denial_findings]
            return [self._build_finding("run meshq's functions", errors), *warnings]
        if denial_findings:
            return denial_findings
        if isinstance(delete_reply, NoPermissionError):
            hint = "the functions are not loaded, and this user cannot delete a test copy: run as a Redis administrator"
            return [Finding(CheckStatus.WARNING, "meshq's functions were not tested", hint)]
        return [await self._check_library_copy()]

    async def _check_library_copy(self) -> Finding:
        library = build_library().replace(library_name(), self._random_name)
        try:
            errors = await self._collect_errors([self._function_command("LOAD", library)])
            if not errors:
                errors = await self._call_functions(self._random_name)
            return self._build_finding("load and run meshq's functions", errors)
        finally:
            await self._execute([self._function_command("DELETE", self._random_name)])

    async def check_large_value(self) -> Finding:
        """Check that Redis accepts a value as large as a stored response. If not, Redis closes the connection."""
        operation = f"transfer a value of {LARGE_VALUE_BYTES // 2**20} MiB"
        with suppress(*REDIS_ERRORS):
            if not await self._collect_errors([RedisCommand(self._store_key, ("PING", bytes(LARGE_VALUE_BYTES)))]):
                return ok_finding(f"can {operation}")
        hint = "raise proto-max-bulk-len and client-query-buffer-limit in redis.conf, or lower MESHQ_MAX_BODY"
        return Finding(CheckStatus.WARNING, f"cannot {operation}", hint)

    def _function_command(self, subcommand: str, argument: str) -> RedisCommand:
        """Build a FUNCTION command that is routed to the same server as `_call_functions`."""
        return RedisCommand(self._store_key, ("FUNCTION", subcommand, argument))

    async def _call_functions(self, prefix: str) -> dict[str, RedisError]:
        key = self._store_key
        write_function = function_name("store/add_usage").replace(library_name(), prefix)
        get_function = function_name("store/get").replace(library_name(), prefix)
        usage_ms = 60_000  # an arbitrary amount for the rate-limit bucket that `add_usage` writes
        return await self._collect_errors(
            [
                RedisCommand(key, ("FCALL", write_function, 1, key, msgpack.packb([usage_ms]))),
                RedisCommand(key, ("FCALL_RO", get_function, 1, key, msgpack.packb([]))),
                RedisCommand(key, ("DEL", key)),
            ]
        )

    async def _collect_errors(self, commands: Sequence[RedisCommand]) -> dict[str, RedisError]:
        """Run the commands in one round trip, and return the errors by command name."""
        replies = zip(commands, await self._execute(commands), strict=True)
        return {command.args[0]: reply for command, reply in replies if isinstance(reply, ResponseError)}

    async def _execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await self._connection.execute(commands)

    def _build_finding(self, operation: str, errors: Mapping[str, RedisError]) -> Finding:
        if not errors:
            return ok_finding(f"can {operation}")
        first_error = next(iter(errors.values()))
        hint = describe_redis_error(first_error, self._url, TIMEOUT_SECONDS)
        if is_generic_error(first_error):
            hint = f"{hint.rstrip()}; {_SERVER_HINT}"
        elif isinstance(first_error, NoPermissionError):
            hint += "; `meshq check` needs the permissions of an administrator or of meshq-control"
        return Finding(CheckStatus.FAILED, f"cannot {operation}: {abbreviate_list(errors, max_items=10)} failed", hint)

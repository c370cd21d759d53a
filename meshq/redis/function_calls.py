"""Calls the library's Lua functions. If the library is missing, the first user with the permission loads it."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgpack
from redis.exceptions import NoPermissionError, RedisError

from meshq.redis.connection import (
    RedisCommand,
    RedisConnection,
)
from meshq.redis.errors import (
    FunctionMissingError,
    FunctionsUnsupportedError,
    is_generic_error,
    is_unknown_command,
)
from meshq.redis.library import READ_ONLY_FUNCTIONS, build_library, function_name

CALL_TIMEOUT_SECONDS = 2.0
"""Timeout for one registry call, and for a health check."""
MAX_BLOCKING_READ_SECONDS = 2.5
"""Maximum duration of one blocking read, so that a dead connection is detected quickly.

A sidecar's long poll of 5 s takes exactly two reads.
"""


class FunctionCall(NamedTuple):
    """A call to a Lua function. All keys must be in the same hash slot."""

    name: str
    """The group and the name of the script, such as `store/get`."""
    keys: Sequence[str]
    args: Sequence[Any]


async def call_functions(connection: RedisConnection, calls: Sequence[FunctionCall]) -> list[Any]:
    """Call the functions in one round trip, loading the library and retrying if Redis does not have it.

    Replies and errors are as for `RedisConnection.execute`.
    """
    commands = [build_fcall(call) for call in calls]
    replies = await connection.execute(commands)
    # No function returns the generic code ERR, so it means that the function did not run.
    unexecuted_indexes = [index for index, reply in enumerate(replies) if is_generic_error(reply)]
    if not unexecuted_indexes:
        return replies
    if any(map(is_unknown_command, replies)):
        return [FunctionsUnsupportedError(str(reply)) if is_unknown_command(reply) else reply for reply in replies]
    is_missing, can_load = await _check_library(connection, {commands[index].key for index in unexecuted_indexes})
    if is_missing and can_load:
        await connection.execute_on_masters(("FUNCTION", "LOAD", build_library()))
    # Retry even if this process did not load the library: another process may just have loaded it.
    retry_replies = await connection.execute([commands[index] for index in unexecuted_indexes])
    for index, reply in zip(unexecuted_indexes, retry_replies, strict=True):
        replies[index] = FunctionMissingError(str(reply)) if is_missing and is_generic_error(reply) else reply
    return replies


async def _check_library(connection: RedisConnection, keys: set[str]) -> tuple[bool, bool]:
    """Return whether the library is missing on a server that owns one of `keys`, and whether the user can load it.

    The permission is tested with an empty library, because the real one is large and thousands of sidecars can find it
    missing at the same time.
    """
    no_op_args = ("FCALL_RO", function_name("store/get"), 0, msgpack.packb([]))
    load_command = RedisCommand(next(iter(keys)), ("FUNCTION", "LOAD", ""))
    no_op_commands = [RedisCommand(key, no_op_args) for key in keys]
    *call_replies, load_reply = await connection.execute([*no_op_commands, load_command])
    is_missing = any(isinstance(reply, RedisError) for reply in call_replies)
    can_load = not isinstance(load_reply, NoPermissionError)
    return is_missing, can_load


def build_fcall(call: FunctionCall) -> RedisCommand:
    command_name = "FCALL_RO" if call.name in READ_ONLY_FUNCTIONS else "FCALL"
    keys = map(str.encode, call.keys)  # several times faster than redis-py's encoder
    return RedisCommand(call.keys[0], (command_name, function_name(call.name), len(call.keys), *keys, *call.args))

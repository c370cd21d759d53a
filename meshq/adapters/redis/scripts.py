"""Runs the functions in lua/, and names the registry's keys.

Redis keeps the functions beside its data, in one library for each version of their code. So users without the right to
load code can run them. If the library is missing, the first user with that right loads it.

Every call has a time limit. Every failure is a RegistryUnavailableError that says what to do.

In a cluster, keys with the same {...} are on one server, and one function can use only those:

    mq:{<mesh>:<service>}:...   the records of one service: lua/service/common.lua
    mq:{<mesh>:<service>}/...   the same, for records that only operators write (core/acl/permissions.py)
    mq:{<mesh>}:...             the mesh as a whole: lua/mesh/common.lua"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Hashable, Iterable, Iterator, Sequence
from functools import cache
from importlib.resources import files
from typing import Any, NamedTuple

import msgpack
from redis.exceptions import NoPermissionError, RedisError

from meshq.adapters.redis.connection import RedisCommand, RedisConnection, ReplyTooLargeError
from meshq.adapters.redis.url import (
    REDIS_ERRORS,
    FunctionMissingError,
    RedisUrl,
    describe_error,
    is_data_error,
    is_generic_error,
)
from meshq.core.names import validate_service_name
from meshq.interfaces import BroadcastChannel, RegistryPermissionError, RegistryUnavailableError

log = logging.getLogger(__name__)
PRELUDE_FILES = {"mesh": "common", "service": "common", "store": "common"}
"""Folder -> the file that is prepended to each of its functions."""
READ_ONLY_FUNCTIONS = frozenset(
    ("service/snapshot", "service/read_instances", "service/reports", "store/get_request", "store/get"),
)
"""These functions cannot write. Users who may only read can run them."""
ALLOW_OOM_FUNCTIONS = frozenset(
    (
        "mesh/read_changes",
        "mesh/append_change",
        "mesh/finish_sweep",
        "mesh/new_epoch",
        "service/heartbeat",
        "service/mark_reported",
        "service/deregister",
        "store/release_key",
    ),
)
"""These functions need almost no memory, or free some. So they also run when Redis is full."""


class FunctionCall(NamedTuple):
    """All keys share one hash slot."""

    name: str
    """lua/<name>.lua"""
    keys: Sequence[str]
    args: Sequence[Any]


def build_library() -> str:
    """The library, as FUNCTION LOAD expects it."""
    return f"#!lua name={library_name()}\n{_read_error_prelude()}" + "".join(
        f"redis.register_function{{function_name='{function_name(name)}', flags={{{_get_flags(name)}}},"
        f" callback=with_error_codes(function(KEYS, ARGV)\n{source}end)}}\n"
        for name, source in _read_sources()
    )


@cache
def function_name(name: str) -> str:
    """The name by which Redis knows lua/<name>.lua."""
    return f"{library_name()}_{name.replace('/', '_')}"


def _get_flags(name: str) -> str:
    return "'no-writes'" if name in READ_ONLY_FUNCTIONS else "'allow-oom'" if name in ALLOW_OOM_FUNCTIONS else ""


@cache
def library_name() -> str:
    """The name of the library, which changes with its code. It is also the prefix of each function name."""
    text = _read_error_prelude() + "".join(f"{name} {_get_flags(name)}\n{source}" for name, source in _read_sources())
    return f"meshq_{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def _read_error_prelude() -> str:
    return (files(__package__) / "lua" / "errors.lua").read_text("utf-8")


def _read_sources() -> Iterator[tuple[str, str]]:
    for group, prelude_name in PRELUDE_FILES.items():
        folder = files(__package__) / "lua" / group
        sources = {file.name.removesuffix(".lua"): file.read_text("utf-8") for file in folder.iterdir()}
        prelude = sources.pop(prelude_name)
        for name, source in sorted(sources.items()):
            yield f"{group}/{name}", (prelude + source).replace("redis.call(", "checked_call(")


async def call_functions(connection: RedisConnection, calls: Sequence[FunctionCall]) -> list[Any]:
    """Call all functions in one round trip, or in a few if Redis does not know them yet. Answers and errors are those
    of `RedisConnection.execute`."""
    commands = [_build_fcall(call) for call in calls]
    replies = await connection.execute(commands)
    not_run = [n for n, reply in enumerate(replies) if is_generic_error(reply)]  # see lua/errors.lua
    if not not_run:
        return replies
    is_missing, can_load = await _probe_library(connection, {commands[n].key for n in not_run})
    if is_missing and can_load:
        await connection.execute_on_masters(("FUNCTION", "LOAD", build_library()))
    # Also if this process did not load the library: another one may just have.
    for n, reply in zip(not_run, await connection.execute([commands[n] for n in not_run]), strict=True):
        replies[n] = FunctionMissingError(str(reply)) if is_missing and is_generic_error(reply) else reply
    return replies


async def _probe_library(connection: RedisConnection, keys: set[str]) -> tuple[bool, bool]:
    """Whether a server of these keys lacks the library, and whether the user may load it.

    The permission is probed with an empty library: the real one is large, and thousands of sidecars may find it missing.
    """
    no_op = ("FCALL_RO", function_name("store/get"), 0, msgpack.packb([]))
    load = RedisCommand(next(iter(keys)), ("FUNCTION", "LOAD", ""))
    *call_replies, load_reply = await connection.execute([*(RedisCommand(key, no_op) for key in keys), load])
    return any(isinstance(reply, RedisError) for reply in call_replies), not isinstance(load_reply, NoPermissionError)


def _build_fcall(call: FunctionCall) -> RedisCommand:
    command_name = "FCALL_RO" if call.name in READ_ONLY_FUNCTIONS else "FCALL"
    return RedisCommand(call.keys[0], (command_name, function_name(call.name), len(call.keys), *call.keys, *call.args))


CALL_TIMEOUT_SECONDS = 2.0
"""The longest that one call waits for Redis."""
MAX_BLOCK_SECONDS = 2.0
"""The longest blocking read, so that a dead connection is noticed soon."""
MAX_BATCH_SIZE = 1000
"""Most functions in one round trip."""
MAX_LOGGED_ERRORS = 1000
"""Most faults that one `LogDeduplicator` remembers."""
MAX_LOGGED_BYTES = 100
"""Most bytes of foreign data in a log line."""


class UnreadableReplyError(RegistryUnavailableError):
    """The answer is larger than anything that meshq writes. It is ignored; otherwise the program that wrote the data
    could block all readers."""


_REGISTRY_ERRORS: dict[type[Exception], type[RegistryUnavailableError]] = {
    ReplyTooLargeError: UnreadableReplyError,
    NoPermissionError: RegistryPermissionError,
}


class LogDeduplicator:
    """Remembers unreadable data in Redis, so that each fault is logged once."""

    def __init__(self) -> None:
        self._seen: set[Hashable] = set()

    def is_new(self, *error_key: Hashable) -> bool:
        """True only the first time for each fault. Always False once MAX_REMEMBERED faults are known."""
        if error_key in self._seen or len(self._seen) >= MAX_LOGGED_ERRORS:
            return False
        self._seen.add(error_key)
        return True


class ScriptRunner:
    def __init__(self, url: RedisUrl, connection: RedisConnection) -> None:
        self._url = url
        self._logged = LogDeduplicator()
        self.connection = connection

    async def run(self, name: str, keys: Sequence[str], args: Sequence[Any]) -> Any:
        return (await self.run_all([FunctionCall(name, keys, args)]))[0]

    async def run_all(self, calls: Sequence[FunctionCall]) -> list[Any]:
        """Run all functions in one round trip."""
        return (
            await self._run_with_timeout(CALL_TIMEOUT_SECONDS, call_functions(self.connection, calls)) if calls else []
        )

    async def run_skipping_invalid(self, calls: Sequence[FunctionCall]) -> list[Any]:
        """Like `run_all`, but the answer is None if a function failed because of the data in its keys. Calls go in
        batches of LOT, each with its own timeout."""
        replies: list[Any] = []
        for start in range(0, len(calls), MAX_BATCH_SIZE):
            replies += await self._run_with_timeout(
                CALL_TIMEOUT_SECONDS, self._run_batch(calls[start : start + MAX_BATCH_SIZE])
            )
        return replies

    async def _run_batch(self, calls: Sequence[FunctionCall]) -> list[Any]:
        replies = await call_functions(self.connection, calls)
        for n, (call, reply) in enumerate(zip(calls, replies, strict=True)):
            if is_data_error(reply):
                self._warn_foreign_data(call.keys[0])
                replies[n] = None
        return replies

    def filter_valid_subjects(self, subjects: Iterable[bytes], key: str) -> Iterator[str]:
        """Yield the words that start with a service name, as all words under `key` should. Log and skip the others."""
        for subject in subjects:
            try:
                text = subject.decode()
                validate_service_name(text.partition("/")[0])
            except ValueError:
                self._warn_foreign_data(f"{key}: {subject[:MAX_LOGGED_BYTES]!r}")
            else:
                yield text

    def _warn_foreign_data(self, location: str) -> None:
        if self._logged.is_new(location):
            log.warning("Redis holds something at %s that meshq did not write; it is left alone", location)

    async def execute(self, command: RedisCommand) -> Any:
        return (await self._run_with_timeout(CALL_TIMEOUT_SECONDS, self.connection.execute([command])))[0]

    async def read_stream(self, stream: str, after: str, max_entries: int, timeout: float) -> Any:
        """At most `max_entries` entries after the id `after`. Redis waits for the first one, at most `timeout` and at most
        MAX_BLOCK_SECONDS."""
        block_ms = max(1, round(min(timeout, MAX_BLOCK_SECONDS) * 1000))
        command = RedisCommand(stream, ("XREAD", "COUNT", max_entries, "BLOCK", block_ms, "STREAMS", stream, after))
        (reply,) = await self._run_with_timeout(
            block_ms / 1000 + CALL_TIMEOUT_SECONDS, self.connection.execute([command])
        )
        return reply[0][1] if reply else []

    async def _run_with_timeout(self, timeout: float, operation: Awaitable[list[Any]]) -> list[Any]:
        try:
            async with asyncio.timeout(timeout):
                replies = await operation
            for reply in replies:
                if isinstance(reply, RedisError):
                    raise reply
        except REDIS_ERRORS as error:
            raise _REGISTRY_ERRORS.get(type(error), RegistryUnavailableError)(
                describe_error(error, self._url, timeout)
            ) from error
        return replies


class RegistryKeys:
    def __init__(self, mesh: str) -> None:
        self._mesh = mesh
        self.mesh = [f"mq:{{{mesh}}}:{name}" for name in ("state", "log", "services")]
        self.log = self.mesh[1]
        self.services = self.mesh[2]
        self.leases = f"mq:{{{mesh}:}}:lease"
        """A lease key of no service. lua/mesh/read_changes.lua tests the user's rights on it."""
        self.broadcasts = {
            BroadcastChannel.ACTIVATIONS: f"mq:{{{mesh}}}:wakes",
            BroadcastChannel.SCALING_DECISIONS: f"mq:{{{mesh}:}}:answers",
            BroadcastChannel.TAP_PERMITS: f"mq:{{{mesh}:}}:permits",
        }
        """Streams that registry.py uses directly, without a function. Services may write only to the first."""

    def service(self, service: str) -> list[str]:
        names = ("inst", "lease", "gone", "ready", "ends", "about", "unsaid", "reports", "paused")
        return [f"mq:{{{self._mesh}:{service}}}:{name}" for name in names]

    def with_policy(self, service: str) -> list[str]:
        return [*self.service(service), f"mq:{{{self._mesh}:{service}}}/policy"]

    def callers(self, service: str) -> list[str]:
        return [f"mq:{{{self._mesh}:{service}}}:callers"]

    def subscriptions(self, service: str) -> list[str]:
        return [*self.service(service), f"mq:{{{self._mesh}:{service}}}:subscriptions"]


def mark_reported_call(keys: RegistryKeys, service: str, until_ms: int, instances: Sequence[str]) -> FunctionCall:
    """The call that marks these instances' changes up to `until_ms` as logged; "" stands for the whole service."""
    return FunctionCall("service/mark_reported", keys.service(service), (until_ms, *instances))

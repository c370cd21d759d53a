"""The embedded Redis server.

fakeredis cannot take its place: it lacks Lua's `cmsgpack`, follows the system clock, and has no persistence.
"""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Self

from redis._parsers.helpers import parse_info, parse_stream_list
from redis.exceptions import ResponseError

from meshq.interfaces import Clock
from meshq.redis.connection import RedisCommand
from meshq.redis.embedded.functions import load_library
from meshq.redis.embedded.keyspace import COMMANDS, Keyspace
from meshq.redis.embedded.storage import KeyspaceFile
from meshq.runtime.tasks import wait_for_event

_PARSERS: dict[bytes, Any] = {b"INFO": parse_info, b"XRANGE": parse_stream_list, b"XREVRANGE": parse_stream_list}
"""How redis-py converts the replies of the commands that meshq sends."""
_INFO_KEY = "embedded:info"


class EmbeddedRedis:
    """A `RedisEndpoint` in this process, for the clients on one event loop. It is also their `RedisConnection`.

    Args:
        clock: The server's clock, for timestamps and expiry.
        path: An SQLite file that persists the data. As with Redis's `appendfsync always`, a command returns only when
            its changes are on disk. All data is also held in memory.

    Raises:
        StorageUnavailableError: The file is locked by another process or cannot be used.
    """

    location = "embedded:"
    is_remote = False

    def __init__(self, clock: Clock, path: Path | None = None) -> None:
        self.keyspace = Keyspace()
        self.keyspace.on_change = self._on_change
        self._clock = clock
        self._file = None if path is None else KeyspaceFile(path, self.keyspace)
        self._stream_events: dict[bytes, asyncio.Event] = {}
        """For each stream that a client has waited for, an event that its next change sets."""

    def connect(self, timeout: float, *, single_connection: bool = False) -> Self:
        return self

    def describe_error(self, error: BaseException, timeout: float) -> str:
        return f"the embedded registry failed: {error}"

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        name, *args = commands[0].args
        if name == "XREAD":  # it blocks, and is always the first
            streams = await self._read_stream(*args)
            return [streams, *await self.execute(commands[1:])] if commands[1:] else [streams]
        self.keyspace.set_time(self._clock.mesh_ms())
        change_count = 0 if self._file is None else self._file.change_count
        replies = [self._run_command(command.args) for command in commands]
        if self._file is not None and self._file.change_count != change_count:
            await self._file.sync()
        return replies

    def execute_nowait(self, *args: object) -> Any:
        """Run one command that does not block, and return its reply without waiting for the disk."""
        self.keyspace.set_time(self._clock.mesh_ms())
        return self._run_command(args)

    def get_created_ms(self) -> int:
        """Return the mesh time of the first call to this method, which the file keeps across restarts."""
        self.execute_nowait("HSETNX", _INFO_KEY, "created", self._clock.mesh_ms())
        return int(self.execute_nowait("HGET", _INFO_KEY, "created"))

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        await self.execute([RedisCommand(key="", args=args)])

    async def check_health(self) -> None:
        if self._file is not None:
            await self._file.sync()

    async def close(self) -> None:
        """Do nothing, because other clients may still use the server."""

    async def shutdown(self) -> None:
        """Write all changes and close the file. Close the clients first."""
        if self._file is not None:
            await self._file.close()

    def _run_command(self, command: Sequence[Any]) -> Any:
        name, *args = [arg if type(arg) is bytes else str(arg).encode() for arg in command]
        if name in (b"FCALL", b"FCALL_RO"):
            function, key_count, *args = args
            return load_library().call(self.keyspace, function, args[: int(key_count)], args[int(key_count) :])
        try:
            reply = COMMANDS[name](self.keyspace, *args)
        except ResponseError as error:
            return error
        return _PARSERS[name](reply) if name in _PARSERS else reply

    async def _read_stream(self, *args: Any) -> Any:
        """Run `XREAD COUNT <count> BLOCK <milliseconds> STREAMS <key> <ID>`."""
        _, count, _, block_ms, _, name, after = args
        key = name.encode()
        after_id = b"%d-%d" % self.keyspace.get_last_stream_id(key) if after == "$" else after.encode()
        query = (b"XRANGE", key, b"(" + after_id, b"+", b"COUNT", count)
        entries = self._run_command(query)
        if not entries and await wait_for_event(self._stream_events.setdefault(key, asyncio.Event()), block_ms / 1000):
            entries = self._run_command(query)
        if isinstance(entries, ResponseError):
            return entries
        return [[key, entries]] if entries else []

    def _on_change(self, key: bytes, items: Iterable[bytes]) -> None:
        if key in self._stream_events:
            self._stream_events.pop(key).set()
        if self._file is not None:
            self._file.record_change(key, items)

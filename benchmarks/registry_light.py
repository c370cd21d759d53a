"""Optimisations that let one process run thousands of registry adapters.

The adapter itself is unchanged, and Redis receives the same commands and returns the same replies. There are two
differences:

- Connections are a minimal RESP client, because redis-py's use several times as much CPU.
- A service's data is decoded once per process and shared, because real sidecars decode on their own machines.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, cast
from urllib.parse import urlsplit

from redis.exceptions import ResponseError

from meshq.core.registry.instances import Snapshot
from meshq.registry.redis import snapshot
from meshq.registry.redis.connection import RedisCommand
from meshq.registry.redis.registry import RedisRegistry
from meshq.registry.redis.snapshot import ServiceDecoder, ServiceSnapshot

DECODE_CACHE_TTL_SECONDS = 30.0
"""How long decoded data is shared between readers.

Load reports and heartbeat times can be this stale. The measurement is unaffected: it uses the snapshot's revision,
which is not cached here.
"""
MAX_DECODE_CACHE_ENTRIES = 10_000


# --- a connection -----------------------------------------------------------------------------------------------------


class IncompleteReplyError(Exception):
    """The rest of the reply has not arrived yet."""


def parse_reply(data: bytes, offset: int) -> tuple[Any, int]:
    """Parse the RESP2 reply at `offset`.

    Returns:
        The reply and the offset of the next one. An error reply is returned as a `ResponseError`.

    Raises:
        IncompleteReplyError: `data` ends before the reply does.
    """
    end = data.find(b"\r\n", offset)
    if end < 0:
        raise IncompleteReplyError
    kind, payload, next_offset = data[offset], data[offset + 1 : end], end + 2
    if kind == ord("$"):
        length = int(payload)
        if length < 0:
            return None, next_offset
        if len(data) < next_offset + length + 2:
            raise IncompleteReplyError
        return data[next_offset : next_offset + length], next_offset + length + 2
    if kind == ord(":"):
        return int(payload), next_offset
    if kind == ord("*"):
        if int(payload) < 0:
            return None, next_offset
        items = []
        for _ in range(int(payload)):
            item, next_offset = parse_reply(data, next_offset)
            items.append(item)
        return items, next_offset
    if kind == ord("-"):
        message = payload.decode()
        return ResponseError(message, status_code=message.partition(" ")[0]), next_offset
    return payload, next_offset


def encode_command(args: Sequence[Any]) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(
        [
            _encode_text(arg)
            if isinstance(arg, str)
            else _encode_bulk_string(arg if isinstance(arg, bytes) else str(arg).encode())
            for arg in args
        ]
    )


@lru_cache(maxsize=50_000)
def _encode_text(arg: str) -> bytes:
    """Encode a string argument. Cached, because keys, script digests and names recur."""
    return _encode_bulk_string(arg.encode())


def _encode_bulk_string(arg: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(arg), arg)


class RespConnection(asyncio.Protocol):
    """A pipelined Redis connection: commands are sent immediately, and replies arrive in order."""

    def __init__(self) -> None:
        self.is_open = True
        self._received = b""
        self._pending: deque[tuple[int, list[Any], asyncio.Future[list[Any]]]] = deque()
        """For each pending pipeline: the expected reply count, the replies so far, and the caller's future."""

    @property
    def is_idle(self) -> bool:
        return not self._pending

    def execute(self, commands: Sequence[RedisCommand]) -> asyncio.Future[list[Any]]:
        future: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._pending.append((len(commands), [], future))
        self._transport.write(b"".join(encode_command(command.args) for command in commands))
        return future

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        offset = 0
        try:
            while self._pending:
                count, replies, future = self._pending[0]
                while len(replies) < count:
                    reply, offset = parse_reply(self._received, offset)
                    replies.append(reply)
                self._pending.popleft()
                if not future.done():
                    future.set_result(replies)
        except IncompleteReplyError:
            pass
        self._received = self._received[offset:]

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        pending, self._pending = self._pending, deque()
        for _, _, future in pending:
            if not future.done():
                future.set_exception(ConnectionError("closed"))


class LightRedisConnection:
    """Replaces the adapter's Redis connection with a single `RespConnection`."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._address = parts.hostname, parts.port
        self._connection: RespConnection | None = None
        self._opening = asyncio.Lock()

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with self._opening:
            if self._connection is None or not self._connection.is_open:
                _, self._connection = await asyncio.get_running_loop().create_connection(RespConnection, *self._address)
        return await self._connection.execute(commands)

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        await self.execute([RedisCommand("", args)])

    async def check_health(self) -> None:
        await self.execute([RedisCommand("", ("PING",))])

    async def close_idle(self) -> None:
        connection = self._connection
        if connection is not None and connection.is_idle:
            self._connection = None
            connection.close()

    async def close(self) -> None:
        await self.close_idle()


# --- shared decoder ---


class CachingServiceDecoder(ServiceDecoder):
    """A decoder that shares its results between all snapshot readers in this process."""

    def __init__(self) -> None:
        super().__init__()
        self._decoded: dict[
            tuple[str, int, tuple[str, ...] | None], tuple[float, ServiceSnapshot | None, ServiceSnapshot]
        ] = {}
        """Maps (service, id of the previous state, instances read) to (decode time, previous state, result)."""

    def decode(
        self,
        name: str,
        packed_reply: bytes,
        previous_snapshot: ServiceSnapshot | None,
        instance_ids: Sequence[str] | None,
    ) -> ServiceSnapshot:
        now, cache_key = (
            time.monotonic(),
            (name, 0 if instance_ids is None else id(previous_snapshot), instance_ids and tuple(instance_ids)),
        )
        cached = self._decoded.get(cache_key)
        if cached is not None and now < cached[0] + DECODE_CACHE_TTL_SECONDS:
            return cached[2]
        if len(self._decoded) >= MAX_DECODE_CACHE_ENTRIES:
            self._decoded.clear()
        part = super().decode(name, packed_reply, previous_snapshot, instance_ids)
        self._decoded[cache_key] = now, previous_snapshot, part
        return part


class RegistryFactory:
    """Creates the registry adapters of one process. With `light`, they use `LightRedisConnection` connections."""

    def __init__(self, url: str, mesh: str, light: bool) -> None:
        self._url = url
        self._mesh = mesh
        self._light = light
        self._decoder = CachingServiceDecoder()
        self._template = self.create_registry()

    def create_registry(self) -> RedisRegistry:
        registry = RedisRegistry(self._url, self._mesh)
        if self._light:
            registry._script_runner.connection, registry._blocking_runner.connection = (
                LightRedisConnection(self._url),
                LightRedisConnection(self._url),
            )
        registry._snapshot_reader._decoder = self._decoder
        return registry

    async def load_snapshot(self) -> None:
        """Read one snapshot for all adapters, so that they do not each need an initial full read."""
        self._snapshot: Snapshot = await self._template.snapshot()

    def seed_snapshot(self, registry: RedisRegistry) -> int:
        """Give an adapter the shared snapshot, as if it had read it at a random earlier time. Return the revision."""
        source, target = self._template._snapshot_reader, registry._snapshot_reader
        target._last_state, target._services, target._snapshot = source._last_state, source._services, source._snapshot
        full_read_interval = snapshot.get_full_read_interval(self._snapshot)
        target._last_full_read_at = asyncio.get_running_loop().time() - random.uniform(0, full_read_interval)
        return self._snapshot.revision

    async def close(self) -> None:
        await self._template.close()

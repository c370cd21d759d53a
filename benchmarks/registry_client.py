"""A minimal Redis client, with which one process can run thousands of registry adapters.

Redis receives the same commands as from redis-py, which needs several times as much CPU.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, cast
from urllib.parse import urlsplit

from redis.exceptions import ResponseError

from meshq.redis.connection import RedisCommand, pairs_to_dict


@dataclass
class Network:
    """The path between all pods and Redis."""

    url: str
    slowdown: int
    """The factor by which the pods' clock is slower than Redis's."""
    is_up: bool = True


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

    def __init__(self, network: Network) -> None:
        self._network = network
        parts = urlsplit(network.url)
        self._address = parts.hostname, parts.port
        self._connection: RespConnection | None = None
        self._opening = asyncio.Lock()

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        if not self._network.is_up:
            raise ConnectionRefusedError
        async with self._opening:
            if self._connection is None or not self._connection.is_open:
                _, self._connection = await asyncio.get_running_loop().create_connection(RespConnection, *self._address)
        if commands[0].args[0] != "XREAD":
            return await self._connection.execute(commands)
        args = list(commands[0].args)
        args[args.index("BLOCK") + 1] *= self._network.slowdown
        (streams,) = await self._connection.execute([commands[0]._replace(args=args)])
        if not streams:
            return [None]
        ((name, entries),) = streams
        return [[(name, [(entry_id, pairs_to_dict(fields)) for entry_id, fields in entries])]]

    async def execute_on_masters(self, args: Sequence[Any]) -> None:
        await self.execute([RedisCommand("", args)])

    async def check_health(self) -> None:
        await self.execute([RedisCommand("", ("PING",))])

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

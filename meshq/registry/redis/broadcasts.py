"""Relays broadcasts to any number of readers, through one Redis stream for each channel."""

import asyncio
from collections.abc import Mapping, Sequence

from meshq.interfaces import BROADCAST_START, MAX_RETAINED_BROADCASTS, BroadcastChannel
from meshq.redis.connection import RedisCommand
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.scripts import ScriptRunner, UnreadableReplyError

MAX_ENTRIES_PER_STREAM_READ = 1000
NEW_ENTRIES_STREAM_ID = "$"
"""The stream id that makes XREAD return only new entries."""
STREAM_NODE_ENTRIES = 100
"""Approximate trimming removes only whole nodes of this size, so a shorter stream must be trimmed exactly."""
MAX_BROADCAST_BYTES = 2**20
"""The part of one stream read that is decoded. Every service can write to the stream of activations."""
_MESSAGES_FIELD = b"topics"
"""The field of a broadcast's stream entry that holds its messages, separated by spaces."""


class RedisBroadcasts:
    """Redis implementation of `interfaces.RegistryBroadcasts`."""

    def __init__(self, scripts: ScriptRunner, blocking_scripts: ScriptRunner, keys: RegistryKeys) -> None:
        self._script_runner = scripts
        self._blocking_runner = blocking_scripts
        self._keys = keys

    async def broadcast(self, channel: BroadcastChannel, messages: Sequence[str]) -> None:
        """Append the messages to the channel's stream as one entry.

        The entry ID, assigned by Redis, serves as the read position. Long streams are trimmed approximately, so they
        can exceed their limit by a few entries.
        """
        key = self._keys.broadcast_keys[channel]
        max_entries = MAX_RETAINED_BROADCASTS[channel]
        trim_args = ("MAXLEN", "=" if max_entries < STREAM_NODE_ENTRIES else "~", max_entries)
        await self._script_runner.execute(
            RedisCommand(key, ("XADD", key, *trim_args, "*", _MESSAGES_FIELD, " ".join(messages)))
        )

    async def read_broadcasts(self, channel: BroadcastChannel, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        key = self._keys.broadcast_keys[channel]
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        after = after or await self._get_last_entry_id(key)
        while True:
            try:
                entries = await self._blocking_runner.read_stream(
                    key, after, MAX_ENTRIES_PER_STREAM_READ, deadline - clock()
                )
            except UnreadableReplyError:
                return NEW_ENTRIES_STREAM_ID, ()
            if entries:
                last_entry_id, _ = entries[-1]
                return last_entry_id.decode(), _extract_messages(entries)
            if clock() >= deadline:
                return after, ()

    async def _get_last_entry_id(self, key: str) -> str:
        try:
            entries = await self._script_runner.execute(RedisCommand(key, ("XREVRANGE", key, "+", "-", "COUNT", 1)))
        except UnreadableReplyError:
            return NEW_ENTRIES_STREAM_ID
        return entries[0][0].decode() if entries else BROADCAST_START


def _extract_messages(entries: Sequence[tuple[bytes, Mapping[bytes, bytes]]]) -> tuple[str, ...]:
    joined_messages = b" ".join(fields.get(_MESSAGES_FIELD, b"") for _, fields in entries)[:MAX_BROADCAST_BYTES]
    return tuple(dict.fromkeys(joined_messages.decode(errors="replace").split()))

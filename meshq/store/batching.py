"""Batches calls to Redis functions into shared round trips.

One round trip is in flight at a time. It carries all calls made in one event-loop iteration or during the previous
round trip, so batches grow with load. Calls to the same function on the same hash slot are merged into one call with
several items (store/lua/common.lua).

Calls on the same key take effect in order, except while Redis has not loaded the functions yet. A call waits for at
most two round trips, the previous one and its own, so each gets half of the timeout.

After a failed round trip, Redis is marked unavailable. Calls then fail immediately until a background ping succeeds,
so that messages are not delayed by connection attempts.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import msgpack
from msgspec import Struct
from redis.exceptions import OutOfMemoryError

from meshq.core.backoff import iter_backoff
from meshq.interfaces import StoreDataError, StoreFullError, StoreUnavailableError
from meshq.redis.connection import ClusterConnection, RedisCommand, RedisEndpoint, limit_call
from meshq.redis.errors import REDIS_ERRORS, is_data_error
from meshq.redis.function_calls import CALL_TIMEOUT_SECONDS, FunctionCall, call_functions
from meshq.redis.memory_warnings import find_memory_warnings
from meshq.runtime.tasks import BackgroundTasks

log = logging.getLogger(__name__)

MAX_PENDING_BYTES = 32 * 1024 * 1024
"""Maximum total size of queued calls. A 1 Gbit/s network transfers this much in under half a second."""
MAX_ITEMS_PER_CALL = 1000
"""Maximum number of items in a merged call; a single larger call is not split.

A function blocks all other Redis clients while it runs. 1,000 items take about 5 ms.
"""
MIN_PING_INTERVAL_SECONDS = 0.1
"""The first delay between health checks while Redis is unavailable. It then doubles."""
MAX_PING_INTERVAL_SECONDS = 1.0
CLOSED_MESSAGE = "the store is closed"
FULL_MESSAGE = "Redis is full and rejects writes: raise its maxmemory"
ESTIMATED_KEY_BYTES = 100
"""Estimated size of one key together with its small arguments."""
_NO_GROUP = -1
"""Precedes the index of every group."""

FunctionCaller = Callable[[str, str, Sequence[str], Sequence[Any]], Awaitable[list[Any]]]
"""Calls a function as `RedisBatcher.call` does."""


class _PendingCall(Struct, kw_only=True, eq=False):
    script: str
    hash_tag: str
    item_count: int
    keys: Sequence[str]
    args: Sequence[Any]
    after_key: str
    reply_future: asyncio.Future[list[Any]]


class RedisBatcher:
    """Sends the store's function calls to Redis in batches, over one connection per server.

    Args:
        endpoint: The Redis server.
        timeout: Time allowed for one call, including its wait for the previous batch, in seconds.
    """

    def __init__(self, endpoint: RedisEndpoint, timeout: float) -> None:
        self._endpoint = endpoint
        self._round_trip_timeout = timeout / 2
        self._ping_timeout = max(self._round_trip_timeout, CALL_TIMEOUT_SECONDS)
        """No call waits for a ping. It reconnects, which with Sentinel takes two DNS lookups and TLS handshakes."""
        self._connection = endpoint.connect(self._ping_timeout, single_connection=True)
        self.keeps_order_across_slots = not isinstance(self._connection, ClusterConnection)
        self._pending_calls: list[_PendingCall] = []
        self._pending_bytes = 0
        self._is_flushing = False
        self._closed = False
        self._has_checked_memory = False
        self._unavailable_reason = ""
        """The reason why Redis is marked unavailable, or "" if it is not."""
        self._tasks = BackgroundTasks()

    async def open(self) -> None:
        """Check that Redis is available, so that the first call does not have to wait for a timeout."""
        error_message = await self._ping()
        if error_message:
            self._mark_unavailable(error_message)
        else:
            await self._check_memory_settings()

    async def _check_memory_settings(self) -> None:
        """Warn, once, if Redis evicts keys, as most managed servers do by default, or hides how full it is."""
        if self._has_checked_memory:
            return
        commands = [RedisCommand(key="", args=("INFO", section)) for section in ("memory", "stats")]
        with suppress(*REDIS_ERRORS):
            async with limit_call(self._endpoint, self._round_trip_timeout):
                sections = await self._connection.execute(commands)
            self._has_checked_memory = True
            info = {name: value for fields in sections if isinstance(fields, dict) for name, value in fields.items()}
            for warning in find_memory_warnings(info):
                log.warning("Redis at %s %s", self._endpoint.location, warning)

    async def close(self) -> None:
        self._closed = True
        await self._tasks.close()
        self._fail_calls(self._pending_calls, CLOSED_MESSAGE)
        await self._connection.close()

    def call(
        self,
        script: str,
        hash_tag: str,
        keys: Sequence[str],
        args: Sequence[Any] = (),
        item_count: int = 1,
        *,
        after_key: str = "",
    ) -> asyncio.Future[list[Any]]:
        """Queue a function call for the next batch.

        Args:
            script: Name of a script in store/lua/, without the extension.
            hash_tag: The hash tag that all `keys` share.
            keys: The keys of all items, concatenated.
            args: The arguments of all items, concatenated.
            item_count: Number of items in the call.
            after_key: A key in another hash slot whose earlier calls must run first. It needs `keeps_order_across_slots`.

        Returns:
            A future with one reply per item. It raises `StoreUnavailableError` if the call fails.

        Raises:
            StoreUnavailableError: Redis is marked unavailable, the queue is full, or the batcher is closed.
        """
        if self._unavailable_reason or self._closed:
            raise StoreUnavailableError(self._unavailable_reason or CLOSED_MESSAGE)
        size = ESTIMATED_KEY_BYTES * len(keys) + sum([len(arg) for arg in args if type(arg) is bytes])
        if self._pending_calls and self._pending_bytes + size > MAX_PENDING_BYTES:
            raise StoreUnavailableError(
                f"the write queue for Redis at {self._endpoint.location} is full ({self._pending_bytes} bytes are waiting)"
            )
        reply: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._pending_calls.append(
            _PendingCall(
                script=script,
                hash_tag=hash_tag,
                item_count=item_count,
                keys=keys,
                args=args,
                after_key=after_key,
                reply_future=reply,
            )
        )
        self._pending_bytes += size
        if not self._is_flushing:
            self._is_flushing = True
            self._tasks.start(self._flush(), "send a batch to the store")
        return reply

    async def _flush(self) -> None:
        try:
            while self._pending_calls:
                await self._send_batch(self._take_pending_calls())
        finally:
            self._is_flushing = False

    def _take_pending_calls(self) -> list[_PendingCall]:
        calls = self._pending_calls
        self._pending_calls = []
        self._pending_bytes = 0
        return calls

    async def _send_batch(self, calls: list[_PendingCall]) -> None:
        groups = _group_calls(calls)
        try:
            async with limit_call(self._endpoint, self._round_trip_timeout):
                replies = await call_functions(self._connection, [_build_function_call(group) for group in groups])
        except REDIS_ERRORS as error:
            self._mark_unavailable(self._describe_error(error))
            self._fail_calls(calls + self._take_pending_calls(), self._unavailable_reason)
            return
        except asyncio.CancelledError:
            self._fail_calls(calls, CLOSED_MESSAGE)
            raise
        for group, reply in zip(groups, replies, strict=True):
            if isinstance(reply, Exception):
                self._fail_calls(group, self._describe_error(reply), _get_error_type(reply))
            else:
                _distribute_replies(group, msgpack.unpackb(reply, raw=True))

    def _fail_calls(
        self, calls: list[_PendingCall], reason: str, error_type: type[Exception] = StoreUnavailableError
    ) -> None:
        for call in calls:
            if not call.reply_future.done():
                call.reply_future.set_exception(error_type(reason))

    def _describe_error(self, error: BaseException) -> str:
        return self._endpoint.describe_error(error, self._round_trip_timeout)

    def _mark_unavailable(self, reason: str) -> None:
        was_unavailable = bool(self._unavailable_reason)
        self._unavailable_reason = reason
        if was_unavailable:
            return
        log.warning("the store is unavailable: %s; retrying", reason)
        self._tasks.start(self._ping_until_available(), "wait for the store")

    async def _ping_until_available(self) -> None:
        delays = iter_backoff(MIN_PING_INTERVAL_SECONDS, MAX_PING_INTERVAL_SECONDS)
        while self._unavailable_reason:
            await asyncio.sleep(next(delays))
            self._unavailable_reason = await self._ping()
        log.info("the store is available again (Redis at %s)", self._endpoint.location)
        await self._check_memory_settings()

    async def _ping(self) -> str:
        """Run a health check, and return the error message, or "" if Redis is available."""
        try:
            async with limit_call(self._endpoint, self._ping_timeout):
                await self._connection.check_health()
        except REDIS_ERRORS as error:
            return self._endpoint.describe_error(error, self._ping_timeout)
        return ""


def to_ms(seconds: float) -> int:
    """Convert a time to live, for which Redis rejects 0."""
    return max(1, round(seconds * 1000))


def _get_error_type(reply: Exception) -> type[StoreUnavailableError]:
    if isinstance(reply, OutOfMemoryError):
        return StoreFullError
    return StoreDataError if is_data_error(reply) else StoreUnavailableError


def _build_function_call(group: list[_PendingCall]) -> FunctionCall:
    keys = [key for call in group for key in call.keys]
    args = msgpack.packb([arg for call in group for arg in call.args], use_bin_type=False)
    name = f"store/{group[0].script}"
    distinct_keys = dict.fromkeys(keys)
    if len(distinct_keys) == len(keys):
        return FunctionCall(name, keys, (args,))
    # redis-py encodes each key in Python, so keys that the items share, such as quota counters, are sent only once.
    # A second argument restores the list: [a, b, a] is sent as the keys [a, b] and the positions [1, 2, 1].
    positions = {key: position for position, key in enumerate(distinct_keys, start=1)}
    return FunctionCall(name, list(distinct_keys), (args, msgpack.packb([positions[key] for key in keys])))


def _group_calls(calls: list[_PendingCall]) -> list[list[_PendingCall]]:
    """Group the calls so that each group can be sent as one function call.

    Groups are ordered by their first call. A call joins an earlier group only if no later group uses any of its keys,
    which preserves the order of calls on each key.
    """
    groups: list[list[_PendingCall]] = []
    item_counts: list[int] = []  # of each group
    # The index of the latest group for each (script, hash tag), and of the latest group that uses each Redis key.
    last_group_by_script: dict[tuple[str, str], int] = {}
    last_group_by_key: dict[str, int] = {}
    for call in calls:
        group_index = last_group_by_script.get((call.script, call.hash_tag), _NO_GROUP)
        can_join = group_index != _NO_GROUP and item_counts[group_index] + call.item_count <= MAX_ITEMS_PER_CALL
        has_later_groups = group_index < len(groups) - 1
        if can_join and has_later_groups:
            can_join = all(last_group_by_key.get(key, _NO_GROUP) <= group_index for key in (*call.keys, call.after_key))
        if not can_join:
            group_index = len(groups)
            groups.append([])
            item_counts.append(0)
            last_group_by_script[call.script, call.hash_tag] = group_index
        groups[group_index].append(call)
        item_counts[group_index] += call.item_count
        for key in call.keys:
            last_group_by_key[key] = group_index
    return groups


def _distribute_replies(group: list[_PendingCall], replies: list[Any]) -> None:
    offset = 0
    for call in group:
        if not call.reply_future.done():
            call.reply_future.set_result(replies[offset : offset + call.item_count])
        offset += call.item_count

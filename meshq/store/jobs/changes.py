"""Waits for changes to jobs, on connections that do not delay other calls (docs/internals/jobs.md#notifications)."""

from contextlib import suppress
from typing import Any

import msgpack

from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES
from meshq.core.jobs.record import JobChanges, JobRecord
from meshq.interfaces import StoreDataError, StoreUnavailableError
from meshq.redis.connection import RedisCommand, RedisEndpoint, limit_call
from meshq.redis.errors import REDIS_ERRORS
from meshq.redis.function_calls import MAX_BLOCKING_READ_SECONDS, FunctionCall, build_fcall
from meshq.redis.store_prelude import MAX_CHANGE_ENTRIES, RESULT_SUFFIX
from meshq.store.jobs.layout import HistoryKeys, decode_job_record

_BLOCK_MS = round(MAX_BLOCKING_READ_SECONDS * 1000)
_RESULT_ARGS = (msgpack.packb([LARGE_RESPONSE_BYTES]),)


class RedisJobChanges:
    """Implements `JobStore.wait_for_job_changes`. `timeout` is the store's, in seconds."""

    def __init__(self, endpoint: RedisEndpoint, timeout: float, keys: HistoryKeys) -> None:
        self._endpoint = endpoint
        self._timeout = MAX_BLOCKING_READ_SECONDS + timeout
        self._connection = endpoint.connect(timeout)
        self._keys = keys

    async def close(self) -> None:
        await self._connection.close()

    async def wait(
        self, service: str, caller: str, cursor: str, *, outcomes_only: bool, awaited_id: str = ""
    ) -> JobChanges:
        key = self._keys.get_changes_key(service, caller, outcomes_only=outcomes_only)
        args = ("XREAD", "COUNT", MAX_CHANGE_ENTRIES, "BLOCK", _BLOCK_MS, "STREAMS", key, cursor or "0-0")
        commands = [RedisCommand(key, args)]
        if awaited_id:  # Redis runs a connection's next command as soon as the blocking one has ended
            record_key = self._keys.get_record_key(service, caller, awaited_id)
            keys = (record_key, record_key + RESULT_SUFFIX)
            commands.append(build_fcall(FunctionCall("store/get_result", keys, _RESULT_ARGS)))
        try:
            async with limit_call(self._endpoint, self._timeout):
                streams, *job_replies = await self._connection.execute(commands)
            if isinstance(streams, Exception):
                raise streams
        except REDIS_ERRORS as error:
            raise StoreUnavailableError(self._endpoint.describe_error(error, self._timeout)) from error
        tags: list[str] = []
        for _, entries in streams or ():
            for entry_id, fields in entries:
                tags += fields.get(b"tags", b"").decode("latin-1").split()
                cursor = entry_id.decode()
        return JobChanges(tags, cursor, _decode_finished(job_replies[0]) if job_replies else None)


def _decode_finished(reply: Any) -> tuple[JobRecord, bytes | None] | None:
    """Return None after any failure, which the waiter's own read then reports."""
    if isinstance(reply, bytes):
        (values,) = msgpack.unpackb(reply, raw=True)
        with suppress(StoreDataError):
            if isinstance(values, list) and values[0] and (record := decode_job_record(values[0])).is_finished:
                return record, values[1] or None
    return None

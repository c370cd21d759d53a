"""The checkpoints and values that handlers keep between the attempts of a job.

Keys, all prefixed with `meshq:<mesh>:`, and the scripts in lua/ that describe them:

    checkpoint:{<callee>}:job:<id>, :index  a job's checkpoint, and the index of all (put_job_checkpoint.lua)
    checkpoint:{<callee>}:values:<id>       a job's values, and the copy of its message (use_job_values.lua)
    checkpoint:{<callee>}:data-loss         a mark that waiting jobs may lack their records
"""

import msgspec

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.values import MAX_TIMER_SECONDS, MAX_VALUES_BYTES, ValuesCommand, ValuesReply, ValuesStatus
from meshq.interfaces import StoreFullError
from meshq.store.batching import FULL_MESSAGE, RedisBatcher, to_ms


class RedisJobDataStore:
    """Implements `interfaces.JobDataStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str, retention: RetentionLimits) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix
        self._retention = retention

    async def put_job_checkpoint(self, service: str, job_id: str, content: bytes) -> None:
        keys = self._get_checkpoint_keys(service, job_id)
        args = (content, to_ms(self._retention.finished_job_ttl), self._retention.max_checkpoints)
        if await self._batcher.call("put_job_checkpoint", service, keys, args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def get_job_checkpoint(self, service: str, job_id: str) -> bytes | None:
        key, _ = self._get_checkpoint_keys(service, job_id)
        (content,) = await self._batcher.call("get", service, [key])
        return bytes(content) if content else None

    async def delete_job_checkpoint(self, service: str, job_id: str) -> None:
        await self._batcher.call("delete_job_checkpoint", service, self._get_checkpoint_keys(service, job_id))

    async def use_job_values(self, service: str, job_id: str, command: ValuesCommand) -> ValuesReply:
        keys = [f"{self._key_prefix}:checkpoint:{{{service}}}:values:{job_id}"]  # every service's user may write it
        table = msgspec.to_builtins(command, builtin_types=(bytes,))
        args = (table, MAX_VALUES_BYTES, to_ms(self._retention.unfinished_job_ttl))
        ((status, items, copy),) = await self._batcher.call("use_job_values", service, keys, args)
        if status == b"full":
            raise StoreFullError(FULL_MESSAGE)
        texts = [item.decode(errors="replace") for item in items]
        return ValuesReply(ValuesStatus(status.decode()), dict(zip(texts[::2], texts[1::2], strict=True)), copy or b"")

    async def mark_data_loss(self, service: str) -> None:
        args = (b"1", to_ms(MAX_TIMER_SECONDS))
        if await self._batcher.call("put", service, [self._get_data_loss_key(service)], args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def has_lost_data(self, service: str) -> bool:
        return await self._batcher.call("get", service, [self._get_data_loss_key(service)]) != [False]

    def _get_data_loss_key(self, service: str) -> str:
        return f"{self._key_prefix}:checkpoint:{{{service}}}:data-loss"

    def _get_checkpoint_keys(self, service: str, job_id: str) -> list[str]:
        prefix = f"{self._key_prefix}:checkpoint:{{{service}}}"
        return [f"{prefix}:job:{job_id}", f"{prefix}:index"]

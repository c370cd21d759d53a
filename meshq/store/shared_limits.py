"""The rate and concurrency limits that the instances of a service share.

Keys, all prefixed with `meshq:<mesh>:`, and the scripts in lua/ that describe them:

    rate:{<service>}:<name>               a rate-limit bucket: the time at which it is empty (add_usage.lua)
    rate:{<service>}:jobs:buckets, :idle  the buckets of the service's job limits (use_allowances.lua)
    rate:{<service>}:jobs:freed           the allowances that the dispatcher should try again
"""

from collections.abc import Mapping, Sequence

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.formats import StoredFormat
from meshq.core.jobs.allowances import Allowance, AllowanceAction, Refusal
from meshq.store.batching import RedisBatcher


class RedisLimitStore:
    """Implements `interfaces.LimitStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str, retention: RetentionLimits) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix
        self._retention = retention

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        if not usage_seconds:
            return {}
        keys = [f"{self._key_prefix}:rate:{{{service}}}:{name}" for name in usage_seconds]
        bucket_levels_ms = await self._batcher.call(
            "add_usage", service, keys, [usage * 1000 for usage in usage_seconds.values()], len(keys)
        )
        return {name: ms / 1000 for name, ms in zip(usage_seconds, bucket_levels_ms, strict=True)}

    async def use_allowances(
        self,
        service: str,
        action: AllowanceAction,
        allowances: Sequence[Allowance],
        permit: str = "",
        depth: int = 0,
        reservation: str = "",
    ) -> Refusal | None:
        keys = [f"{self._key_prefix}:rate:{{{service}}}:jobs:{name}" for name in ("buckets", "idle", "freed")]
        limit = self._retention.max_limit_buckets
        rows = [(allowance.name, allowance.interval_ms, allowance.concurrency) for allowance in allowances]
        args = (action.value, rows, permit, depth, reservation, limit)
        (refusal,) = await self._batcher.call("use_allowances", service, keys, args)
        if not refusal:
            return None
        name, wait_ms, *unreadable = refusal
        reason = StoredFormat.LIMIT_BUCKET.explain(unreadable[0]) if unreadable else ""
        return Refusal(allowance=name.decode(), wait_ms=wait_ms, unreadable_reason=reason)

    async def pop_freed_allowances(self, service: str) -> set[str]:
        keys = [f"{self._key_prefix}:rate:{{{service}}}:jobs:freed"]
        (names,) = await self._batcher.call("pop_freed_allowances", service, keys, ())
        return {name.decode() for name in names}

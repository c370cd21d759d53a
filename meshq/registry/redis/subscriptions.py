"""Stores which event subscriptions each service has, and when an instance last reported them."""

from collections.abc import Sequence
from typing import NamedTuple

import msgpack

from meshq.core.registry.instances import DOWN_RETENTION_MS
from meshq.core.subscriptions.filters import DeclaredFilter
from meshq.core.subscriptions.records import ORPHANED_AFTER_MS, SubscriptionRecord
from meshq.redis.function_calls import FunctionCall
from meshq.registry.redis import records
from meshq.registry.redis.change_log import ChangeLog
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.quota import read_within_quota
from meshq.registry.redis.scripts import ScriptRunner


class _SubscriptionsReply(NamedTuple):
    """The reply of lua/service/subscriptions.lua."""

    now_ms: int
    was_removed: int
    fields_and_values: list[bytes]
    has_unlogged_change: int


class RedisSubscriptions:
    """Redis implementation of `interfaces.RegistrySubscriptions`."""

    def __init__(self, scripts: ScriptRunner, keys: RegistryKeys, change_log: ChangeLog) -> None:
        self._script_runner = scripts
        self._keys = keys
        self._change_log = change_log

    async def sync_subscriptions(
        self, service: str, reported: Sequence[SubscriptionRecord] = (), *, instance: str = ""
    ) -> Sequence[SubscriptionRecord]:
        args = [part for record in reported for part in (record.record_key, records.encode_subscription(record))]
        reply = await self._update_subscriptions(service, instance=instance, reported=args)
        return list(records.decode_subscriptions(reply.fields_and_values, reply.now_ms))

    async def list_subscriptions(self, services: Sequence[str]) -> Sequence[Sequence[SubscriptionRecord]]:
        calls = {
            name: FunctionCall("service/read_subscriptions", self._keys.subscription_keys(name), args=())
            for name in services
        }
        replies = await read_within_quota(self._script_runner, calls)
        subscriptions: list[list[SubscriptionRecord]] = []
        for name in services:
            if name in replies:
                now_ms, fields_and_values = msgpack.unpackb(replies[name], raw=True)
                subscriptions.append(list(records.decode_subscriptions(fields_and_values, now_ms)))
            else:  # its data is invalid or exceeds the quota
                subscriptions.append([])
        return subscriptions

    async def withdraw_subscription(self, service: str, record: SubscriptionRecord, *, instance: str) -> bool:
        keys = self._keys.subscriber_keys(service)
        args = (instance, record.record_key, ORPHANED_AFTER_MS)
        return bool(await self._script_runner.run("service/withdraw_subscription", keys, args))

    async def remove_subscription(self, service: str, record: SubscriptionRecord) -> bool:
        reply = await self._update_subscriptions(service, removed_key=record.record_key)
        return bool(reply.was_removed)

    async def change_filter(self, service: str, before: DeclaredFilter | None, after: DeclaredFilter | None) -> None:
        declared = before or after
        assert declared is not None
        keys = self._keys.service_keys(service)
        args = (declared.key, records.encode_filter_state(before), records.encode_filter_state(after))
        now_ms, has_unlogged_change = await self._script_runner.run("service/change_filter", keys, args)
        if has_unlogged_change:
            await self._change_log.log_service_data_change("subscriptions", service, now_ms)

    async def _update_subscriptions(
        self, service: str, *, removed_key: str = "", instance: str = "", reported: Sequence[str] = ()
    ) -> _SubscriptionsReply:
        keys = self._keys.subscriber_keys(service)
        args = (removed_key, instance, DOWN_RETENTION_MS, *reported)
        reply = _SubscriptionsReply._make(await self._script_runner.run("service/subscriptions", keys, args))
        if reply.has_unlogged_change:
            await self._change_log.log_service_data_change("subscriptions", service, reply.now_ms)
        return reply

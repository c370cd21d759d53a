"""Writes this service's current major version to the registry.

The *current* major version receives the calls that specify no version. Unless the route policy pins a version or has
weights, the version that receives the first such call becomes current.
"""

from collections.abc import Callable

from meshq.core.names import parse_topic
from meshq.core.registry.current_version import get_first_call_record, get_record_update, is_pinned_or_recorded
from meshq.core.registry.instances import (
    EMPTY_SNAPSHOT,
    CurrentVersionRecord,
    Snapshot,
)
from meshq.interfaces import Registry


class CurrentVersionWriter:
    """Keeps the registry's record of this service's current major version up to date.

    Callers do not wait for the record. One instance writes a change immediately, and the others write it with their
    next heartbeat if it is still out of date. `request_sync` is called when this instance should `flush` immediately.
    The rules are in `meshq.core.registry.current_version`.
    """

    def __init__(self, registry: Registry, service: str, instance: str, request_sync: Callable[[], None]) -> None:
        self._registry = registry
        self._service = service
        self._instance = instance
        self._request_sync = request_sync
        self._snapshot = EMPTY_SNAPSHOT
        self._first_called_major: int | None = None
        """The major version that received the first call that specified no version.

        None if there has been no such call, or if the registry already records a current major version.
        """
        self._is_current_version_decided = False

    def on_snapshot(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        service = snapshot.services.get(self._service)
        if service is None:
            return
        policy = snapshot.get_policy(self._service)
        self._is_current_version_decided = bool(policy.weights) or is_pinned_or_recorded(service, policy.current)
        if self._is_current_version_decided:
            self._first_called_major = None
        is_leader = service.first_ready_instance_id() == self._instance
        if is_leader and self._get_pending_record() is not None:
            self._request_sync()

    def on_unversioned_call(self, topic: str) -> None:
        """Record that a call that specified no version arrived for `topic`, which may make that version current."""
        if not self._is_current_version_decided and self._first_called_major is None:
            _, self._first_called_major = parse_topic(topic)
            self._request_sync()

    async def flush(self) -> None:
        """Write this service's current major version to the registry, if the registry's record is out of date.

        Raises:
            RegistryUnavailableError: The write failed.
        """
        record = self._get_pending_record()
        if record is not None:
            await self._registry.put_current_version(self._service, record)

    def _get_pending_record(self) -> CurrentVersionRecord | None:
        service = self._snapshot.services.get(self._service)
        if service is None or self._snapshot.stale:
            return None
        pinned_major = self._snapshot.get_policy(self._service).current
        record = get_record_update(service, pinned_major)
        if record is None and self._first_called_major is not None:
            record = get_first_call_record(service, pinned_major, self._first_called_major)
        return record

"""Writes the records of instances: registrations, heartbeats and updates.

A *generation* is the fencing token of one registration. Together with a random process ID, it lets a script reject the
writes of a process whose instance ID another process has registered since.
"""

import random
from typing import NamedTuple

from meshq.core.bounded_dict import BoundedDict
from meshq.core.registry.instances import PAUSE_RETENTION_MS, HeartbeatAck, Instance, InstanceLoad
from meshq.core.registry.load_reports import LoadReport, encode_report
from meshq.interfaces import FencedError
from meshq.registry.redis import records
from meshq.registry.redis.change_log import format_subject
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.leases import LeaseSweeper
from meshq.registry.redis.scripts import ScriptRunner

MAX_TRACKED_INSTANCES = 10_000
"""Maximum number of instances whose write counts are tracked. The least recently updated one is dropped first."""


class _RegistrationKey(NamedTuple):
    service: str
    instance: str
    generation: int


class _UpdateReply(NamedTuple):
    """The reply of `update_instance` in lua/service/common.lua."""

    ownership: bytes
    """`ok`, `unknown` (the instance must register again) or `fenced` (another process has registered its ID)."""
    now_ms: int
    has_unlogged_change: int
    write_count: int
    next_expiry_ms: int


class InstanceWriter:
    """Writes instance records, and keeps the state of the registrations that this process has made.

    `interfaces.Registry` documents `register`, `heartbeat` and `deregister`.

    Args:
        scripts: Runs the Lua functions.
        keys: The mesh's key names.
        sweeper: Runs the lease sweep, if a heartbeat finds that it is due.
        default_lease_ttl_ms: Lease TTL for instances that do not set their own.
    """

    def __init__(
        self, scripts: ScriptRunner, keys: RegistryKeys, sweeper: LeaseSweeper, default_lease_ttl_ms: int
    ) -> None:
        self._script_runner = scripts
        self._keys = keys
        self._sweeper = sweeper
        self._change_log = sweeper.change_log
        self._default_lease_ttl_ms = default_lease_ttl_ms
        self._write_counts: BoundedDict[_RegistrationKey, int] = BoundedDict(MAX_TRACKED_INSTANCES)
        """Write counts of this process's instances.

        A lower count in Redis means that writes were lost in a failover or crash.
        """
        self._process_id = f"{random.getrandbits(64):016x}"
        """Identifies this process in its registrations."""

    async def register(self, instance: Instance) -> int:
        args = (
            instance.id,
            records.encode_instance(instance, self._process_id),
            records.encode_metadata(instance.metadata),
            instance.state.value,
            records.encode_load(instance.load),
            instance.ttl_ms or self._default_lease_ttl_ms,
            records.encode_pause(instance.pause),
            records.encode_pause(instance.commands.pause),
        )
        keys = self._keys.service_keys(instance.service)
        reply: tuple[int, int] = await self._script_runner.run("service/register", keys, args)
        generation, next_expiry_ms = reply
        self._clear_write_counts(instance.service, instance.id)
        await self._change_log.append_change("register", format_subject(instance.service, instance.id), next_expiry_ms)
        return generation

    async def heartbeat(
        self, service: str, instance: str, generation: int, load: InstanceLoad, report: LoadReport | None = None
    ) -> HeartbeatAck | None:
        registration_key = _RegistrationKey(service, instance, generation)
        args = (
            instance,
            self._owner_token(generation),
            records.encode_load(load),
            self._write_counts.get(registration_key, 0),
            b"" if report is None else encode_report(report),
        )
        keys = self._keys.service_keys(service)
        reply = _UpdateReply._make(await self._script_runner.run("service/heartbeat", keys, args))
        if reply.ownership != b"ok":
            self._write_counts.pop(registration_key, None)
            _raise_if_fenced(reply.ownership, service, instance)
            return None
        self._record_write_count(registration_key, reply.write_count)
        if reply.has_unlogged_change:
            revision = await self._log_change("heartbeat", service, instance, reply)
        else:
            revision = (await self._sweeper.read_changes(service)).revision
        return HeartbeatAck(reply.now_ms, revision)

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        await self.update("deregister", service, instance, generation, PAUSE_RETENTION_MS)
        self._clear_write_counts(service, instance)

    async def update(self, script: str, service: str, instance: str, generation: int | None, *args: object) -> bool:
        """Run a script that updates one instance, and return whether the instance is registered.

        Args:
            script: The name of a script in lua/service/.
            service: The service name.
            instance: The instance ID.
            generation: The fencing token from `register`; None for an operator's command.
            *args: The script's own arguments.

        Raises:
            FencedError: Another process has registered the same instance ID.
        """
        script_args = (instance, self._owner_token(generation), *args)
        keys = self._keys.service_keys(service)
        reply = _UpdateReply._make(await self._script_runner.run(f"service/{script}", keys, script_args))
        _raise_if_fenced(reply.ownership, service, instance)
        is_registered = reply.ownership == b"ok"
        if is_registered and generation is not None:
            self._record_write_count(_RegistrationKey(service, instance, generation), reply.write_count)
        if reply.has_unlogged_change:
            await self._log_change(script, service, instance, reply)
        return is_registered

    async def _log_change(self, script: str, service: str, instance: str, reply: _UpdateReply) -> int:
        """Append a change to the change log, and return the new revision."""
        revision = await self._change_log.append_change(script, format_subject(service, instance), reply.next_expiry_ms)
        await self._change_log.mark_logged(service, reply.now_ms, instance)
        return revision

    def _owner_token(self, generation: int | None) -> str:
        """Return the value by which a script checks that this process owns a registration; "" for an operator."""
        return "" if generation is None else f"{generation} {self._process_id}"

    def _record_write_count(self, registration_key: _RegistrationKey, write_count: int) -> None:
        self._write_counts[registration_key] = max(write_count, self._write_counts.get(registration_key, 0))

    def _clear_write_counts(self, service: str, instance: str) -> None:
        for key in list(self._write_counts):
            if key.service == service and key.instance == instance:
                del self._write_counts[key]


def _raise_if_fenced(ownership_status: bytes, service: str, instance: str) -> None:
    if ownership_status == b"fenced":
        raise FencedError(f"instance {instance!r} of {service!r} was registered again by another process")

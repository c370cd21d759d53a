"""Registers this instance, sends heartbeats, and reports each change immediately.

The sidecar is the source of truth for its instance. If the registry loses the instance, the sidecar registers it again
with its state, its own pause and the operator commands. Registration runs in the background, with one registry request
at a time.

Each registration gets a *generation* number. If another process registers with the same instance ID, the registry
rejects the older generation. This process is then *fenced*: it stops its heartbeats and consumes no more messages.
"""

import asyncio
import copy
import logging
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from meshq.core.backoff import iter_backoff
from meshq.core.registry.instances import (
    HEARTBEAT_INTERVAL_SECONDS,
    ConsumerStatus,
    Instance,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    Snapshot,
)
from meshq.core.registry.load_reports import LoadReport
from meshq.interfaces import Clock, FencedError, Registry, RegistryPermissionError, RegistryUnavailableError
from meshq.messaging.discovery.topic_usage import TopicUsage
from meshq.runtime.tasks import wait_for_event
from meshq_sidecar.membership.current_version import CurrentVersionWriter
from meshq_sidecar.membership.pause import ActivePause
from meshq_sidecar.membership.registry_errors import describe_registry_error
from meshq_sidecar.membership.throttle import TokenBucket

logger = logging.getLogger(__name__)

MIN_BACKOFF_SECONDS = 0.5
"""The first delay while the registry is unavailable. It doubles, and has a jitter of 50 % in each direction."""
MAX_BACKOFF_SECONDS = 4.0
"""Below the heartbeat interval, so that every instance re-registers within two heartbeats."""
REGISTRATIONS_PER_SECOND = 1.0
"""Rate limit on registration requests, in case the registry repeatedly loses this instance's record."""
REGISTRATION_BURST = 2


class _ReportedValues(NamedTuple):
    """The values that can change without a new registration, as the registry last received them."""

    state: InstanceState
    pause: ActivePause | None
    metadata: Mapping[str, str]
    consumer_status: ConsumerStatus = ConsumerStatus()


@dataclass(eq=False)
class Registration:
    """This instance's record in the registry, kept alive by heartbeats.

    Attributes:
        get_load: Returns the current load for each heartbeat.
        build_load_report: Returns the load report for each heartbeat.
        topic_usage: The topics that this service has sent messages to.
        current_version_writer: Flushed after each heartbeat.
        on_fenced: Called when another process has registered with the same instance id.
    """

    registry: Registry
    clock: Clock
    instance: Instance
    """This instance's record as it should be in the registry.

    It excludes any pause, which is sent separately as a remaining duration.
    """
    get_load: Callable[[], InstanceLoad]
    build_load_report: Callable[[], LoadReport]
    topic_usage: TopicUsage
    current_version_writer: CurrentVersionWriter
    on_fenced: Callable[[], None]

    def __post_init__(self) -> None:
        self.error = "no connection to the registry yet"
        """Why the last registration or heartbeat failed; "" if it succeeded."""
        self.fenced = False
        self.generation: int | None = None
        """The number that the registry assigned to this registration, for fencing; None while unregistered."""
        self.was_registered = False
        self.on_registered: Callable[[], object] = lambda: None
        """Called after the first registration, and after each later one, as when the registry has lost its data."""
        self.state_changed_at = self.clock.monotonic()
        """Monotonic time at which `instance.state` last changed, in seconds."""
        self._pause: ActivePause | None = None
        self._reported = _ReportedValues(self.instance.state, pause=None, metadata=self.instance.metadata)
        self._instance_at_registration = self.instance
        self._rolled_back_record: Instance | None = None
        self._is_policy_lost = False
        self._sync_requested = asyncio.Event()
        self._request_lock = asyncio.Lock()
        self._is_deregistering = False
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._registration_rate_limiter = TokenBucket(REGISTRATIONS_PER_SECOND, REGISTRATION_BURST)

    def set_address(self, address: str, endpoints: Mapping[str, str]) -> None:
        """Set the advertised address and endpoints. Must be called before the first registration."""
        self.instance = replace(self.instance, address=address, endpoints=endpoints)

    def set_majors(self, majors: tuple[int, ...]) -> None:
        self._update_instance(replace(self.instance, majors=majors, pending_majors=()))

    def set_state(self, state: InstanceState) -> None:
        if state is not self.instance.state:
            self.state_changed_at = self.clock.monotonic()
            self._update_instance(replace(self.instance, state=state))

    def set_metadata(self, metadata: Mapping[str, str]) -> None:
        self._update_instance(replace(self.instance, metadata=metadata))

    def set_consumer_status(self, status: ConsumerStatus) -> None:
        """Set all fields except `direct_ports`."""
        status = copy.replace(status, direct_ports=self.instance.consumer_status.direct_ports)
        if status != self.instance.consumer_status:
            self._update_instance(replace(self.instance, consumer_status=status))

    def set_direct_ports(self, ports: tuple[int, ...]) -> None:
        status = copy.replace(self.instance.consumer_status, direct_ports=ports)
        self._update_instance(replace(self.instance, consumer_status=status))

    def set_pause(self, pause: ActivePause | None) -> None:
        if pause != self._pause:
            self._pause = pause
            self._sync_requested.set()

    def set_commands(self, commands: OperatorCommands) -> None:
        """Remember an operator's latest pause and drain commands, to restore them if the registry loses its data."""
        self.instance = replace(self.instance, commands=commands)

    def set_holds_policy(self, holds_policy: bool, allow_updated_ms: int, *, is_lost: bool) -> None:
        """Record whether this process has its service's route policy and an `allow` list, for the next registration.

        If the registry has lost that policy (`is_lost`), announce this at once, so that new instances wait for the
        policy instead of running without it.
        """
        has_other_list = allow_updated_ms != self.instance.allow_updated_ms
        self.instance = replace(self.instance, holds_policy=holds_policy, allow_updated_ms=allow_updated_ms)
        if is_lost and (has_other_list or not self._is_policy_lost):
            self.request_sync()
        self._is_policy_lost = is_lost

    def on_data_loss(self, snapshot: Snapshot) -> None:
        """Repeat the changes that a failover has undone. Heartbeats would keep the outdated record alive for ever."""
        service = snapshot.services.get(self.instance.service)
        for record in service.instances if service else ():
            if record.id == self.instance.id:
                self._rolled_back_record = record
                self.request_sync()

    def _update_instance(self, instance: Instance) -> None:
        if instance != self.instance:
            self.instance = instance
            self._sync_requested.set()

    async def run(self) -> None:
        """Register, send heartbeats and report changes, until cancelled, fenced or deregistered."""
        self._heartbeat_task = asyncio.current_task()
        delays = iter_backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while not self._is_deregistering:
            self._sync_requested.clear()
            try:
                async with self._request_lock:
                    await self._sync_with_registry()
                self._set_error("")
                delays = iter_backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
            except FencedError:
                self.error = (
                    f"another process has since registered as {self.instance.id}, "
                    "so this process has stopped consuming: "
                    "give each process its own MESHQ_INSTANCE, or leave it unset"
                )
                logger.error("%s", self.error)
                self.fenced = True
                self.on_fenced()
                return
            except Exception as error:  # noqa: BLE001 - no error may stop the heartbeats
                self._set_error(describe_registry_error(error, self.error))
                await asyncio.sleep(next(delays) * random.uniform(0.5, 1.5))
                continue
            await wait_for_event(self._sync_requested, HEARTBEAT_INTERVAL_SECONDS * random.uniform(0.9, 1.1))

    def request_sync(self) -> None:
        self._sync_requested.set()

    async def deregister(self) -> None:
        """Wait for any pending registry request, then deregister, however long the registry is unavailable.

        The instance never registers again, even if this call is cancelled.
        """
        self._is_deregistering = True
        try:
            async with self._request_lock:
                await self._deregister()
        finally:
            if self._heartbeat_task is not None:
                self._heartbeat_task.cancel()

    async def _deregister(self) -> None:
        while self.generation is not None and not self.fenced:
            if await self._try_deregister(self.generation):
                self.generation = None
            else:
                await asyncio.sleep(MIN_BACKOFF_SECONDS)

    async def _try_deregister(self, generation: int) -> bool:
        """Return False if the request should be retried."""
        try:
            await self.registry.deregister(self.instance.service, self.instance.id, generation)
        except Exception as error:  # noqa: BLE001 - the process is exiting, and its lease will expire
            if str(error) != self.error:
                logger.info("failed to deregister this instance from the registry: %s", error)
            self.error = str(error)
            return isinstance(error, RegistryPermissionError) or not isinstance(error, RegistryUnavailableError)
        return True

    async def _sync_with_registry(self) -> None:
        generation = self.generation
        registered = self._instance_at_registration
        has_announced_policy = registered.holds_policy and registered.allow_updated_ms == self.instance.allow_updated_ms
        must_announce_policy = self._is_policy_lost and not has_announced_policy
        have_majors_changed = registered.majors != self.instance.majors
        if generation is None or have_majors_changed or must_announce_policy:
            await asyncio.sleep(self._registration_rate_limiter.reserve(self.clock.monotonic()))
            if self._is_deregistering:  # `deregister` may have been called during the sleep
                return
            generation = await self._register()
        record = self._rolled_back_record
        self._rolled_back_record = None
        if record is not None and record.generation == generation:
            pause = None if record.pause is None else ActivePause(record.pause.reason, ends_at=None)
            self._reported = _ReportedValues(record.state, pause, record.metadata, record.consumer_status)
        await self._push_changes(generation)
        instance = self.instance
        heartbeat = await self.registry.heartbeat(
            instance.service, instance.id, generation, self.get_load(), self.build_load_report()
        )
        if heartbeat is None:  # the registry lost its data or evicted this instance: register again immediately
            self.generation = None
            self._sync_requested.set()
            return
        self.clock.synchronize(heartbeat.now_ms)
        now = self.clock.monotonic()
        topics = self.topic_usage.get_due_topics(now)
        if topics:
            await self.registry.reports.record_calls(self.instance.service, topics)
            self.topic_usage.mark_reported(topics, now)
        await self.current_version_writer.flush()

    async def _register(self) -> int:
        instance = self.instance
        pause = self._pause
        # The registry's clock determines when the pause expires, so `_push_changes` sends the remaining duration.
        record = replace(instance, load=self.get_load(), pause=None if pause is None else Pause(pause.reason))
        generation = await self.registry.register(record)
        self.generation = generation
        self._instance_at_registration = instance
        self.was_registered = True
        indefinite_pause = None if pause is None else ActivePause(pause.reason, ends_at=None)
        self._reported = _ReportedValues(instance.state, indefinite_pause, instance.metadata)
        self.on_registered()
        return generation

    async def _push_changes(self, generation: int) -> None:
        registry = self.registry
        instance = self.instance
        pause = self._pause
        if self._reported.state is not instance.state:
            await registry.set_state(instance.service, instance.id, generation, instance.state)
        if self._reported.pause != pause:
            if pause is None:
                await registry.resume(instance.service, instance.id, generation)
            else:
                remaining_ms = None
                if pause.ends_at is not None:
                    remaining_ms = max(1, round((pause.ends_at - self.clock.monotonic()) * 1000))
                await registry.pause(instance.service, instance.id, pause.reason, remaining_ms, generation)
        if self._reported.metadata != instance.metadata:
            await registry.set_metadata(instance.service, instance.id, generation, instance.metadata)
        if self._reported.consumer_status != instance.consumer_status:
            await registry.set_consumer_status(instance.service, instance.id, generation, instance.consumer_status)
        self._reported = _ReportedValues(instance.state, pause, instance.metadata, instance.consumer_status)

    def _set_error(self, error: str) -> None:
        if error and error != self.error:
            logger.warning("registration failed: %s" if self.generation is None else "heartbeat failed: %s", error)
        self.error = error

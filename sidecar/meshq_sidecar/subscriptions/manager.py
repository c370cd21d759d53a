"""Creates, replaces and deletes this app's subscriptions.

A subscription belongs to the service. All instances of all major versions that declare it share its queues, and
`meshq.core.subscriptions.routing` determines which of them this instance consumes. If an instance deletes a
subscription that no other instance or major version declares, the subscription receives no more events. A subscription
created through the API lasts as long as this sidecar. Its queue remains, so the app receives the missed events when it
subscribes again.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.protocol.declarations import Topology, dead_letter_topology, subscription_topology
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.subscriptions import declarations
from meshq.core.subscriptions.filter_routing import FilterRouter, get_announcement
from meshq.core.subscriptions.model import Subscription, SubscriptionMode, build_subscription_topology
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.core.subscriptions.replay_spec import ReplaySpec
from meshq.interfaces import Broker, BrokerState, Clock, Registry, RegistryUnavailableError, Store
from meshq.messaging.discovery.directory import SnapshotSource
from meshq.messaging.publisher import Publisher
from meshq.runtime.tasks import run_with_timeout, wait_for_event
from meshq_sidecar.inbound.consumers.manager import DurableConsumers
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.subscriptions import views
from meshq_sidecar.subscriptions.active import (
    BROKER_TIMEOUT_SECONDS,
    ActiveSubscription,
    build_queue_source,
    undeclare_all,
)
from meshq_sidecar.subscriptions.filter_declarer import FilterDeclarer
from meshq_sidecar.subscriptions.filter_queues import FilterQueues
from meshq_sidecar.subscriptions.reconciler import QueueReconciler
from meshq_sidecar.subscriptions.replay import ReplayCopier
from meshq_sidecar.subscriptions.replay_position import OffsetCache
from meshq_sidecar.subscriptions.undeclared_filters import OwnFilters

logger = logging.getLogger(__name__)

MAX_SUBSCRIPTIONS = 200
POLL_INTERVAL_SECONDS = 5.0
"""Interval between checks for waiting events in queues of a removed filter, or of a major version without instances."""
SNAPSHOT_TIMEOUT_SECONDS = 2.0
"""Maximum time that a subscription change waits for an up-to-date registry snapshot.

The snapshot is needed to detect conflicts with the subscriptions of other major versions.
"""


class SubscriptionConflictError(Exception):
    """The subscription conflicts with another one or with the broker's state. The message includes the fix."""


@dataclass(eq=False)
class SubscriptionManager:
    """Creates, updates and deletes this instance's subscriptions, and consumes their queues.

    Call `open` with the configured subscriptions, then `run` until `close`. Every new registry snapshot must be passed
    to `on_snapshot`.

    Attributes:
        rng: Returns a random number between 0 and 1, for splitting events between major versions.
    """

    broker: Broker
    publisher: Publisher
    registry: Registry
    store: Store
    clock: Clock
    consumers: DurableConsumers
    snapshot_source: SnapshotSource
    identity: InstanceIdentity
    rng: Callable[[], float]
    offset_cache: OffsetCache | None

    def __post_init__(self) -> None:
        self.service = self.identity.service
        self.major = self.identity.version.major
        self.topic = names.topic_name(self.service, self.major)
        self._active: dict[str, ActiveSubscription] = {}
        self._blocked: dict[str, tuple[Subscription, str]] = {}
        """Configured subscriptions that conflict with another major version's, each with its error message."""
        self._reconcile_needed = asyncio.Event()
        self._reconciler = QueueReconciler(
            self.broker, self.clock, self.snapshot_source, self.identity, self._reconcile_needed.set
        )
        self.filter_declarer = FilterDeclarer(
            self.registry, self.clock, self.snapshot_source, self.identity, self._list_filters
        )
        self._snapshot_changed = asyncio.Event()
        self._change_lock = asyncio.Lock()
        """Serializes subscription changes, because each change takes several broker requests."""
        self.broker.on_state_change(self._on_broker_state)

    def __len__(self) -> int:
        return len(self._active)

    async def open(self, subscriptions: Iterable[Subscription]) -> None:
        """Create the configured subscriptions.

        Failures are not raised. They are reported in `broker.state` or in the `error` property.
        """
        async with self._change_lock:
            await self._start_configured_and_reconcile(subscriptions)

    async def close(self) -> None:
        """Stop all subscriptions. Their queues remain on the broker."""
        await asyncio.gather(*(active.stop() for active in self._active.values()))

    def on_snapshot(self, _: Snapshot) -> None:
        self._reconcile_needed.set()
        self._snapshot_changed.set()
        self.filter_declarer.changed_event.set()

    async def run(self) -> None:
        """Reconcile the queues whenever the route policy or the service's major versions change, until cancelled."""
        while True:
            has_filter_work = any(active.filter_queues.needs_polling for active in self._active.values())
            timeout = POLL_INTERVAL_SECONDS if self._reconciler.needs_polling or has_filter_work else None
            await wait_for_event(self._reconcile_needed, timeout)
            self._reconcile_needed.clear()
            async with self._change_lock:
                blocked_subscriptions = [subscription for subscription, _ in self._blocked.values()]
                await self._start_configured_and_reconcile(blocked_subscriptions)
            await self._reconciler.update_stopped_versions(tuple(self._active.values()))
            await self._reconciler.clean_up_filter_queues(tuple(self._active.values()))

    @property
    def service_record(self) -> ServiceRecord:
        return self._reconciler.service_record

    @property
    def error(self) -> str:
        """Description of the subscriptions whose mode conflicts with another major version's; "" if there are none."""
        errors = [error for _, error in self._blocked.values()]
        # Versions that start simultaneously miss each other's declarations. The higher one then reports the conflict.
        for active in self._active.values():
            conflict = declarations.find_mode_conflict(self.service_record, active.declaration, below_major=self.major)
            if conflict:
                errors.append(conflict)
        return "; ".join(errors)

    def list_records(self) -> list[SubscriptionRecord]:
        return [active.record for active in self._active.values()]

    def _list_filters(self) -> OwnFilters:
        return _select_shared_filters(self._active.values())

    def _on_subscriptions_changed(self) -> None:
        self.consumers.announce_filters(map(get_announcement, self._list_filters()))
        self.filter_declarer.changed_event.set()

    @property
    def external_queues(self) -> list[str]:
        """The external queues (not managed by meshq) that this instance is consuming."""
        queues = (active.subscription.external_queue for active in self._active.values())
        return [queue for queue in queues if queue and self._is_consumed(queue)]

    def list_as_json(self) -> list[dict[str, Any]]:
        return [views.as_json(self._active[name], self.broker.state) for name in sorted(self._active)]

    def get_as_json(self, name: str) -> dict[str, Any] | None:
        return views.as_json(self._active[name], self.broker.state) if name in self._active else None

    async def put(self, subscription: Subscription) -> tuple[SubscriptionRecord | None, dict[str, Any]]:
        """Create the subscription, or replace the one with the same name.

        Waits until the broker has declared its queues and bindings. If the broker is unavailable, they are declared
        later.

        Returns:
            The previous subscription with this name, if any, and the JSON form of the new one.

        Raises:
            SubscriptionConflictError: The subscription conflicts with an existing one or with the broker's state.
            ProblemError: There are too many subscriptions, or a broker permission is missing.
        """
        async with self._change_lock:
            previous = self._active.get(subscription.name)
            if previous is not None and previous.subscription == subscription:
                return previous.record, views.as_json(previous, self.broker.state)
            await self._sync_with_registry()
            self._validate_put(subscription, previous)
            active = self._build(subscription, created_by_app=previous is None or previous.record.created_by_app)
            if previous is not None and previous.topology == active.topology:
                confirmed = True
                active.version_queues = previous.version_queues
                active.filter_queues.router.queue_filter_ids = previous.filter_queues.router.queue_filter_ids
                await previous.stop()
            else:
                confirmed = await self._declare(active)
                if previous is not None:
                    await self._remove(previous)
            self._blocked.pop(subscription.name, None)
            await self._start_and_reconcile([active])
            await self._sync_with_registry(active.record)
            self._reconcile_needed.set()
            previous_record = None if previous is None else previous.record
            return previous_record, views.as_json(active, self.broker.state, confirmed=confirmed)

    async def delete(self, name: str) -> SubscriptionRecord | None:
        """Delete the subscription from this instance, and from the broker unless another instance declares it.

        Its queues are removed only if they are empty and no other instance consumes them.

        Returns:
            The deleted subscription, or None if there was none.

        Raises:
            ProblemError: The broker is unavailable.
        """
        async with self._change_lock:
            active = self._active.get(name)
            if active is None:
                return None
            await self._sync_with_registry()
            if reason := views.describe_outage(self.broker.state):
                raise problem_error(
                    Code.UNAVAILABLE, f"the subscription cannot be removed from the broker now: {reason}"
                )
            await self._remove(active)
            return active.record

    async def may_be_declared_by_sibling(self, record: SubscriptionRecord) -> bool:
        """Withdraw this instance's report of a subscription, and return whether another of its version may have it.

        That includes the instances of a workload that is restarting or at zero.
        """
        try:
            is_reported = await self.registry.subscriptions.withdraw_subscription(
                self.service, record, instance=self.identity.instance
            )
        except RegistryUnavailableError:  # if none has it, it becomes an orphan
            if self.service not in self.snapshot_source.snapshot.services:
                return True  # nothing is known about other instances, or about major versions without instances
            instances = self.service_record.get_instances(self.major)
            is_reported = any(each.id != self.identity.instance for each in instances)
        absent_workloads = declarations.list_absent_workloads(self.service_record, record.declaration)
        return is_reported or bool(absent_workloads - {self.identity.workload})

    async def consume_orphan(self, subscription: Subscription) -> None:
        """Unbind an orphaned subscription, and deliver the events that remain in its queues to the app."""
        bindings = build_subscription_topology(subscription, self.service, self.major).bindings
        if await undeclare_all(self.broker, [Topology(bindings=bindings)]):
            orphan = SubscriptionRecord(self.major, subscription, created_by_app=True).declared_filter
            queues = declarations.get_queues(self.service_record, orphan.subscription)
            router = FilterRouter.for_orphan(orphan, self.service_record)
            for stats in await self.broker.stats(queues):
                retry_binding = Topology(bindings=subscription_topology(stats.queue).bindings)
                await self._declare_again(retry_binding)
                self.broker.forget_topology(retry_binding)
                self.consumers.add(build_queue_source(subscription, self.identity, stats.queue, router))

    def stop_consuming_orphan(self, subscription: Subscription) -> None:
        """Stop the consumers that `consume_orphan` started, except on queues that an active subscription uses."""
        for queue in declarations.get_queues(self.service_record, subscription.to_declaration(self.major)):
            if not self._is_consumed(queue):
                self.consumers.remove(queue)

    async def redeclare(self, record_keys: Collection[str]) -> None:
        """Declare some of this instance's subscriptions again, in case another instance has removed them."""
        async with self._change_lock:
            subscriptions = [active for active in self._active.values() if active.record.record_key in record_keys]
            await asyncio.gather(*(self._declare_again(active.topology) for active in subscriptions))

    async def restore_orphan(self, subscription: Subscription) -> None:
        """Declare an orphan that this instance removed while another instance was declaring it."""
        if subscription.mode is SubscriptionMode.BROADCAST:  # its queues are exclusive, so none was removed
            return
        topology = build_subscription_topology(subscription, self.service, self.major)
        async with self._change_lock:
            await self._declare_again(topology)
            if all(active.topology != topology for active in self._active.values()):
                self.broker.forget_topology(topology)

    async def _declare_again(self, topology: Topology) -> None:
        self.broker.forget_topology(topology)  # `declare` skips the parts that it has already declared
        await run_with_timeout(self.broker.declare(topology), BROKER_TIMEOUT_SECONDS)

    def _is_consumed(self, queue: str) -> bool:
        return any(queue in active.consumed_queues for active in self._active.values())

    async def _start_configured_and_reconcile(self, subscriptions: Iterable[Subscription]) -> None:
        """Start the configured subscriptions that have no conflict, and reconcile all queues."""
        created = []
        for subscription in subscriptions:
            if error := self._find_blocking_conflict(subscription):
                if subscription.name not in self._blocked:
                    logger.error("%s", error)
                self._blocked[subscription.name] = subscription, error
            else:
                self._blocked.pop(subscription.name, None)
                created.append(self._build(subscription, created_by_app=False))
        topologies = [active.topology for active in created]
        if created:
            topologies.insert(0, dead_letter_topology(self.topic))
        # Declare each topology separately, so that it can be withdrawn separately, but concurrently to save round
        # trips. There is no timeout, because an instance that became ready before its bindings would miss events.
        await asyncio.gather(*map(self.broker.declare, topologies))
        await self._start_and_reconcile(created)

    def _build(self, subscription: Subscription, *, created_by_app: bool) -> ActiveSubscription:
        record = SubscriptionRecord(self.major, subscription, created_by_app, workload=self.identity.workload)
        router = FilterRouter(record.declared_filter, self.service, lambda: self.snapshot_source.snapshot)
        filter_queues = FilterQueues(self.service, router, self.broker, self.registry, self.clock, self.consumers)
        return ActiveSubscription(record, self.identity, self.broker, self.consumers, self.rng, filter_queues)

    async def _start_and_reconcile(self, subscriptions: Collection[ActiveSubscription]) -> None:
        for active in subscriptions:
            self._active[active.subscription.name] = active
            active.start(self._create_copier)
        if subscriptions:
            self._on_subscriptions_changed()
            await self.filter_declarer.declare(_select_shared_filters(subscriptions))
        await self._reconciler.reconcile(tuple(self._active.values()))

    def _create_copier(self, replay_spec: ReplaySpec) -> ReplayCopier:
        on_progress = partial(self.registry.reports.put_replay_progress, self.service)
        return ReplayCopier(
            publisher=self.publisher,
            leases=self.store.leases,
            named_values=self.store.named_values,
            clock=self.clock,
            replay_spec=replay_spec,
            lease_owner=self.identity.instance,
            on_progress=on_progress,
            cache=self.offset_cache,
        )

    async def _remove(self, active: ActiveSubscription) -> None:
        await active.stop()
        del self._active[active.subscription.name]
        self._on_subscriptions_changed()
        shares_queues = active.subscription.mode is not SubscriptionMode.BROADCAST
        if shares_queues and await self.may_be_declared_by_sibling(active.record):
            active.forget(self.service_record)
            return
        await active.undeclare(lambda: self.service_record)
        if shares_queues and await self.may_be_declared_by_sibling(active.record):  # it has subscribed meanwhile
            await self._declare_again(active.topology)
            active.forget(self.service_record)

    async def _sync_with_registry(self, *own_records: SubscriptionRecord) -> None:
        """Report subscriptions to the registry, then wait until the snapshot includes other versions' subscriptions.

        Snapshots lag behind the registry. Without this, a DELETE could unbind the queue of another version's new
        subscription, and a PUT could miss a conflict with it.
        """
        if self.snapshot_source.snapshot.stale:
            return
        with suppress(RegistryUnavailableError, TimeoutError):
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_SECONDS):
                records = await self.registry.subscriptions.sync_subscriptions(
                    self.service, own_records, instance=self.identity.instance
                )
                registered = {record.declaration for record in records}
                while not declarations.is_up_to_date(self.service_record, registered, self.major):
                    self._snapshot_changed.clear()
                    await self._snapshot_changed.wait()

    def _validate_put(self, subscription: Subscription, previous: ActiveSubscription | None) -> None:
        if previous is None and len(self._active) >= MAX_SUBSCRIPTIONS:
            raise problem_error(
                Code.OVERLOADED,
                f"this instance already has the maximum of {MAX_SUBSCRIPTIONS} subscriptions: delete some",
            )
        if previous is not None and previous.subscription.mode is not subscription.mode:
            raise SubscriptionConflictError(
                f"subscription {subscription.name} is {previous.subscription.mode.value}, and its mode cannot be "
                f"changed to {subscription.mode.value}: delete the subscription first, or choose another name"
            )
        if error := self._find_blocking_conflict(subscription):
            raise SubscriptionConflictError(error)

    def _find_blocking_conflict(self, subscription: Subscription) -> str:
        return declarations.find_blocking_conflict(self.service_record, subscription.to_declaration(self.major))

    async def _declare(self, active: ActiveSubscription) -> bool:
        """Declare the subscription's queues and bindings, and return whether the broker responded in time.

        On an error, they are removed again, unless the queues already existed: another release may be using those.

        Raises:
            SubscriptionConflictError: The broker rejected the topology, or the external queue cannot be consumed.
            ProblemError: A broker permission is missing.
        """
        queue_existed = bool(await self.broker.stats(active.queues[:1]))
        confirmed = await run_with_timeout(self.broker.declare(active.topology), BROKER_TIMEOUT_SECONDS)
        error = views.describe_rejection(active, self.broker.state)
        if not error:
            error = await self._find_external_queue_error(active)
        if not error:
            return confirmed
        if queue_existed:
            self.broker.forget_topology(active.topology)
        else:
            await active.undeclare(lambda: self.service_record)
        if "(ACCESS_REFUSED - " in error:  # the start of the quoted reply; the bare code could be part of a name
            raise problem_error(Code.DENIED, error)
        raise SubscriptionConflictError(error)

    async def _find_external_queue_error(self, active: ActiveSubscription) -> str:
        """Return why the subscription's external queue cannot be consumed, or ""."""
        queue = active.subscription.external_queue
        if not queue:
            return ""
        others = (other for name, other in self._active.items() if name != active.subscription.name)
        if any(other.subscription.external_queue == queue for other in others):
            return f"another subscription of this app already consumes the queue {queue!r}"
        if not self.broker.state.can_consume or await self.broker.stats([queue]):
            return ""
        return f"there is no queue {queue!r} in the virtual host of MESHQ_BROKER_URL: its owner must declare it"

    def _on_broker_state(self, _: BrokerState) -> None:
        for active in self._active.values():
            if active.replay_copier is not None:
                active.replay_copier.on_broker_state()


def _select_shared_filters(subscriptions: Iterable[ActiveSubscription]) -> OwnFilters:
    """Return the filters that other instances must know. In `broadcast` mode, each instance gets every event."""
    shared = (active for active in subscriptions if active.subscription.mode is not SubscriptionMode.BROADCAST)
    return {active.filter_queues.router.own: active.queue_id for active in shared}

"""Reconciles this app's subscriptions with the queues and consumers on the broker.

A subscription belongs to the service. All instances of all major versions that declare it share its queues, and
`meshq.core.subscriptions.routing` determines which of them this instance consumes. If an instance deletes a
subscription that no other major version declares, the subscription receives no more events. A subscription created
through the API lasts as long as this sidecar. Its queue remains, so the app receives the missed events when it
subscribes again.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any

from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.interop.amqp_mapping import PathTemplate
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Topology, dead_letter_topology, subscription_topology
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.subscriptions.model import (
    ExternalSource,
    Subscription,
    SubscriptionDeclaration,
    SubscriptionMode,
    build_subscription_topology,
    compile_filter,
    get_deduplication_scope,
)
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.core.subscriptions.routing import EventRoutes, EventSplitter, StoppedVersions, majors_with_instances
from meshq.interfaces import Broker, BrokerState, Clock, Registry, RegistryUnavailableError, Store
from meshq.messaging.sender import SnapshotSource
from meshq.tasks import BackgroundTasks, run_with_timeout, wait_for_event
from meshq_sidecar.inbound.durable.consumers import DurableConsumers
from meshq_sidecar.inbound.identity import InstanceIdentity
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.subscriptions.replay import ReplayCopier
from meshq_sidecar.subscriptions.replay_spec import build_replay_spec

logger = logging.getLogger(__name__)

MAX_SUBSCRIPTIONS = 200
BROKER_TIMEOUT_SECONDS = 10.0
"""Time to wait for the broker to declare or remove a subscription. After that, the work continues in the background."""
POLL_INTERVAL_SECONDS = 5.0
"""Interval between checks for waiting events in queues that are assigned to a major version without instances."""
SNAPSHOT_TIMEOUT_SECONDS = 2.0
"""Maximum time that a subscription change waits for an up-to-date registry snapshot.

The snapshot is needed to detect conflicts with the subscriptions of other major versions.
"""


class SubscriptionConflictError(Exception):
    """The subscription conflicts with another one or with the broker's state. The message includes the fix."""


@dataclass
class _ActiveSubscription:
    subscription: Subscription
    declaration: SubscriptionDeclaration
    topology: Topology
    queues: list[str]
    """The mesh queues that receive the subscription's new events."""
    created_by_app: bool
    event_splitter: EventSplitter | None
    per_version_queues: list[str] = field(default_factory=list)
    consumed_queues: set[str] = field(default_factory=set)
    replay_copier: ReplayCopier | None = None
    tasks: BackgroundTasks = field(default_factory=BackgroundTasks)


@dataclass(eq=False)
class SubscriptionManager:
    """Creates, updates and deletes this instance's subscriptions, and consumes their queues.

    Call `open` with the configured subscriptions, then `run` until `close`. Every new registry snapshot must be passed
    to `on_snapshot`.

    Attributes:
        rng: Returns a random number between 0 and 1, for splitting events between major versions.
    """

    broker: Broker
    registry: Registry
    store: Store
    clock: Clock
    consumers: DurableConsumers
    snapshot_source: SnapshotSource
    identity: InstanceIdentity
    rng: Callable[[], float]

    def __post_init__(self) -> None:
        self.service, self.major = self.identity.service, self.identity.version.major
        self.topic = names.topic_name(self.service, self.major)
        self._active_subscriptions: dict[str, _ActiveSubscription] = {}
        self._blocked_subscriptions: dict[str, tuple[Subscription, str]] = {}
        """Configured subscriptions that conflict with another major version's, each with its error message."""
        self._stopped_versions = StoppedVersions()
        self._reconcile_needed = asyncio.Event()
        self._snapshot_changed = asyncio.Event()
        self._change_lock = asyncio.Lock()
        """Serializes subscription changes, because each change takes several broker requests."""
        self.broker.on_state_change(self._on_broker_state)

    def __len__(self) -> int:
        return len(self._active_subscriptions)

    async def open(self, subscriptions: Iterable[Subscription]) -> None:
        """Create the configured subscriptions.

        Failures are not raised. They are reported in `broker.state` or in the `error` property.
        """
        async with self._change_lock:
            await self._start_subscriptions(subscriptions)

    async def close(self) -> None:
        """Stop copying event logs for `replay` subscriptions, and release their leases to other instances.

        The subscriptions' consumers are not stopped here, because draining stops them.
        """
        await asyncio.gather(*map(_stop_replay_copier, self._active_subscriptions.values()))

    def on_snapshot(self, _: Snapshot) -> None:
        self._reconcile_needed.set()
        self._snapshot_changed.set()

    async def run(self) -> None:
        """Reconcile the queues whenever the route policy or the service's major versions change, until cancelled."""
        is_polling = True
        while True:
            await wait_for_event(self._reconcile_needed, POLL_INTERVAL_SECONDS if is_polling else None)
            self._reconcile_needed.clear()
            async with self._change_lock:
                if self._blocked_subscriptions:
                    await self._start_subscriptions(
                        [subscription for subscription, _ in self._blocked_subscriptions.values()]
                    )
                await self._reconcile_queues()
            is_polling = await self._detect_stopped_versions()

    @property
    def error(self) -> str:
        """Description of the subscriptions whose mode conflicts with another major version's; "" if there are none."""
        # Versions that start simultaneously miss each other's declarations. The higher one then reports the conflict.
        startup_race_conflicts = (
            self._find_mode_conflict(active_subscription.declaration, below_major=self.major)
            for active_subscription in self._active_subscriptions.values()
        )
        return "; ".join(
            filter(None, [*(error for _, error in self._blocked_subscriptions.values()), *startup_race_conflicts])
        )

    def list_records(self) -> list[SubscriptionRecord]:
        return [self._to_record(active_subscription) for active_subscription in self._active_subscriptions.values()]

    @property
    def external_queues(self) -> list[str]:
        """The external queues (not managed by meshq) that this instance is consuming."""
        active_subscriptions = self._active_subscriptions.values()
        return [
            active_subscription.subscription.external_queue
            for active_subscription in active_subscriptions
            if active_subscription.subscription.external_queue in active_subscription.consumed_queues
        ]

    def list_as_json(self) -> list[dict[str, Any]]:
        return [self._to_json(self._active_subscriptions[name]) for name in sorted(self._active_subscriptions)]

    def get_as_json(self, name: str) -> dict[str, Any] | None:
        active_subscription = self._active_subscriptions.get(name)
        return None if active_subscription is None else self._to_json(active_subscription)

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
            previous_subscription = self._active_subscriptions.get(subscription.name)
            if previous_subscription is not None and previous_subscription.subscription == subscription:
                return self._to_record(previous_subscription), self._to_json(previous_subscription)
            await self._sync_with_registry()
            self._validate_put(subscription, previous_subscription)
            active_subscription = self._build_active_subscription(
                subscription, created_by_app=previous_subscription is None or previous_subscription.created_by_app
            )
            is_declared = await self._declare(active_subscription, previous_subscription)
            if previous_subscription is not None:
                await self._deactivate(previous_subscription, active_subscription)
            self._blocked_subscriptions.pop(subscription.name, None)
            self._activate(active_subscription)
            await self._reconcile_queues()
            await self._sync_with_registry(self._to_record(active_subscription))
            self._reconcile_needed.set()
            return None if previous_subscription is None else self._to_record(previous_subscription), self._to_json(
                active_subscription, confirmed=is_declared
            )

    async def delete(self, name: str) -> SubscriptionRecord | None:
        """Delete the subscription from this instance, and from the broker unless another major version declares it.

        Its queues are removed only if they are empty and no other instance consumes them.

        Returns:
            The deleted subscription, or None if there was none.

        Raises:
            ProblemError: The broker is unavailable.
        """
        async with self._change_lock:
            active_subscription = self._active_subscriptions.get(name)
            if active_subscription is None:
                return None
            await self._sync_with_registry()
            if reason := self._get_unavailable_reason():
                raise problem_error(
                    Code.UNAVAILABLE, f"the subscription cannot be removed from the broker now: {reason}"
                )
            await self._deactivate(active_subscription, None)
            return self._to_record(active_subscription)

    def is_declared_by_other_version(self, declaration: SubscriptionDeclaration) -> bool:
        """Return whether another major version of this service declares a subscription with the same queues."""
        queues = declaration.queues(self.service)
        return any(
            other_declaration.queues(self.service) == queues
            for other_declaration in self._get_other_version_declarations(declaration)
        )

    def get_queues(self, declaration: SubscriptionDeclaration) -> list[str]:
        """Return all durable queues that may hold events for this subscription."""
        return declaration.queues(self.service) + declaration.version_queues(
            self.service, self._get_service_record().majors
        )

    async def consume_orphan(self, subscription: Subscription) -> None:
        """Unbind an orphaned subscription, and deliver the events that remain in its queues to the app."""
        bindings = build_subscription_topology(subscription, self.service, self.major).bindings
        if await run_with_timeout(self.broker.undeclare(Topology(bindings=bindings)), BROKER_TIMEOUT_SECONDS):
            for stats in await self.broker.stats(self.get_queues(subscription.to_declaration(self.major))):
                self.consumers.add(self._build_queue_source(subscription, stats.queue))

    def release_orphan(self, subscription: Subscription) -> None:
        """Stop the consumers that `consume_orphan` started, except on queues that an active subscription uses."""
        for queue in self.get_queues(subscription.to_declaration(self.major)):
            if not any(
                queue in active_subscription.consumed_queues
                for active_subscription in self._active_subscriptions.values()
            ):
                self.consumers.remove(queue)

    # --- creating and deleting subscriptions---------------------------------------------------------------------------

    async def _start_subscriptions(self, subscriptions: Iterable[Subscription]) -> None:
        created_subscriptions = []
        for subscription in subscriptions:
            if not (error := self._find_blocking_conflict(subscription)):
                self._blocked_subscriptions.pop(subscription.name, None)
                created_subscriptions.append(self._build_active_subscription(subscription, created_by_app=False))
                continue
            if subscription.name not in self._blocked_subscriptions:
                logger.error("%s", error)
            self._blocked_subscriptions[subscription.name] = subscription, error
        topologies = [
            *([dead_letter_topology(self.topic)] if created_subscriptions else []),
            *(active_subscription.topology for active_subscription in created_subscriptions),
        ]
        # Declare each topology separately, so that it can be withdrawn separately, but concurrently to save round
        # trips. There is no timeout, because an instance that became ready before its bindings would miss events.
        await asyncio.gather(*map(self.broker.declare, topologies))
        for active_subscription in created_subscriptions:
            self._activate(active_subscription)
        await self._reconcile_queues()

    async def _sync_with_registry(self, *own_records: SubscriptionRecord) -> None:
        """Report subscriptions to the registry, then wait until the snapshot includes other versions' subscriptions.

        Snapshots lag behind the registry. Without this, a DELETE could unbind the queue of another version's new
        subscription, and a PUT could miss a conflict with it.
        """
        if self.snapshot_source.snapshot.stale:
            return
        with suppress(RegistryUnavailableError, TimeoutError):
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_SECONDS):
                records = await self.registry.sync_subscriptions(self.service, own_records)
                while not self._snapshot_has_declarations({record.declaration for record in records}):
                    self._snapshot_changed.clear()
                    await self._snapshot_changed.wait()

    def _snapshot_has_declarations(self, declarations: set[SubscriptionDeclaration]) -> bool:
        service = self._get_service_record()
        # After a loss of registry data, only snapshots still have the declarations of versions without instances.
        removed_declarations = {
            declaration
            for declaration in set(service.subscriptions) - declarations
            if declaration.major in majors_with_instances(service)
        }
        return all(
            declaration.major == self.major
            for declaration in removed_declarations | declarations.difference(service.subscriptions)
        )

    def _validate_put(self, subscription: Subscription, previous_subscription: _ActiveSubscription | None) -> None:
        if previous_subscription is None and len(self._active_subscriptions) >= MAX_SUBSCRIPTIONS:
            raise problem_error(
                Code.OVERLOADED,
                f"this instance already has the maximum of {MAX_SUBSCRIPTIONS} subscriptions: delete some",
            )
        if previous_subscription is not None and previous_subscription.subscription.mode is not subscription.mode:
            raise SubscriptionConflictError(
                f"subscription {subscription.name} is {previous_subscription.subscription.mode.value}, and its mode cannot be "
                f"changed to {subscription.mode.value}: delete the subscription first, or choose another name"
            )
        if error := self._find_blocking_conflict(subscription):
            raise SubscriptionConflictError(error)

    def _find_blocking_conflict(self, subscription: Subscription) -> str:
        own_declaration = subscription.to_declaration(self.major)
        return (
            ""
            if own_declaration in self._get_service_record().subscriptions
            else self._find_mode_conflict(own_declaration)
        )

    def _find_mode_conflict(self, own_declaration: SubscriptionDeclaration, below_major: float = inf) -> str:
        """Return an error message if another major version declares another mode for this subscription, otherwise "".

        Each subscription mode has its own queues, so a subscription with two modes would receive every event twice.
        """
        conflicting_declarations = (
            declaration
            for declaration in self._get_other_version_declarations(own_declaration)
            if declaration.mode is not own_declaration.mode and declaration.major < below_major
        )
        if (other_declaration := next(conflicting_declarations, None)) is None:
            return ""
        return (
            f"subscription {own_declaration.name} is {other_declaration.mode.value} in "
            f"{self.service}@{other_declaration.major}, so it cannot be {own_declaration.mode.value} in "
            f"{names.format_topic(self.topic)}: use the same mode or another name, or first run `meshq retire {self.service}@{other_declaration.major}`"
        )

    def _get_other_version_declarations(
        self, own_declaration: SubscriptionDeclaration
    ) -> list[SubscriptionDeclaration]:
        service = self._get_service_record()
        other_declarations = (
            declaration
            for declaration in service.subscriptions
            if declaration.major != own_declaration.major and declaration.major in service.majors
        )
        return [declaration for declaration in other_declarations if declaration.is_same_subscription(own_declaration)]

    def _build_active_subscription(self, subscription: Subscription, *, created_by_app: bool) -> _ActiveSubscription:
        instance, declaration = self.identity.instance, subscription.to_declaration(self.major)
        declared_topology = build_subscription_topology(subscription, self.service, self.major, instance)
        queues = [queue.name for queue in declared_topology.queues]
        event_splitter = EventSplitter(queues[0], self.major, self.rng) if declaration.has_traffic_split else None
        return _ActiveSubscription(subscription, declaration, declared_topology, queues, created_by_app, event_splitter)

    async def _declare(
        self, active_subscription: _ActiveSubscription, previous_subscription: _ActiveSubscription | None
    ) -> bool:
        """Declare the subscription's queues and bindings, and return whether the broker responded in time.

        On an error, the queues and bindings are undeclared again.

        Raises:
            SubscriptionConflictError: The broker rejected the topology, or the external queue cannot be consumed.
            ProblemError: A broker permission is missing.
        """
        if previous_subscription is not None and previous_subscription.topology == active_subscription.topology:
            return True
        is_declared = await run_with_timeout(self.broker.declare(active_subscription.topology), BROKER_TIMEOUT_SECONDS)
        if rejection := self._get_broker_rejection(active_subscription) or await self._check_external_queue(
            active_subscription
        ):
            await self._undeclare_topology(active_subscription)
            raise (
                problem_error(Code.DENIED, rejection)
                if "ACCESS_REFUSED" in rejection
                else SubscriptionConflictError(rejection)
            )
        return is_declared

    def _activate(self, active_subscription: _ActiveSubscription) -> None:
        subscription = active_subscription.subscription
        self._active_subscriptions[subscription.name] = active_subscription
        if subscription.mode is SubscriptionMode.REPLAY:
            replay_spec = build_replay_spec(subscription, active_subscription.queues[0], self.major)
            on_progress = partial(self.registry.put_replay_progress, self.service)
            active_subscription.replay_copier = ReplayCopier(
                self.broker, self.store, self.clock, replay_spec, self.identity.instance, on_progress
            )
            active_subscription.tasks.start(
                active_subscription.replay_copier.run(), f"copy the event log for {subscription.name}"
            )

    async def _deactivate(
        self, active_subscription: _ActiveSubscription, new_subscription: _ActiveSubscription | None
    ) -> None:
        """Stop consuming a subscription, and undeclare its queues and bindings unless `new_subscription` uses them."""
        await _stop_replay_copier(active_subscription)
        for queue in active_subscription.consumed_queues:
            self.consumers.remove(queue)
        if new_subscription is not None and new_subscription.topology == active_subscription.topology:
            new_subscription.per_version_queues = active_subscription.per_version_queues
            return
        del self._active_subscriptions[active_subscription.subscription.name]
        if active_subscription.replay_copier is not None and not self.is_declared_by_other_version(
            active_subscription.declaration
        ):
            await active_subscription.replay_copier.clear_position()
        await self._undeclare_topology(active_subscription)

    async def _undeclare_topology(self, active_subscription: _ActiveSubscription) -> None:
        topologies = [active_subscription.topology, *map(subscription_topology, active_subscription.per_version_queues)]
        if self.is_declared_by_other_version(active_subscription.declaration):
            for partial_topology in topologies:
                self.broker.forget_topology(partial_topology)
        else:
            await run_with_timeout(asyncio.gather(*map(self.broker.undeclare, topologies)), BROKER_TIMEOUT_SECONDS)

    # --- choosing the queues to consume -------------------------------------------------------------------------------

    def _get_service_record(self) -> ServiceRecord:
        """Return this service's record from the latest snapshot, adding this instance's version if it is missing."""
        service = self.snapshot_source.snapshot.services.get(self.service) or ServiceRecord(self.service, {})
        return replace(service, majors={self.major: self.identity.version, **service.majors})

    def _build_routes(self) -> EventRoutes:
        service, own_declarations = (
            self._get_service_record(),
            (active_subscription.declaration for active_subscription in self._active_subscriptions.values()),
        )
        service = replace(service, subscriptions=(*service.subscriptions, *own_declarations))
        return EventRoutes(
            service, self.snapshot_source.snapshot.get_policy(self.service), self._stopped_versions.majors
        )

    async def _reconcile_queues(self) -> None:
        """Bring the subscriptions' queues and consumers in line with the service's major versions.

        This declares the per-version queues of new major versions, consumes the queues assigned to this instance's
        version, and removes the queues of retired versions.
        """
        if not self._active_subscriptions:
            return
        service = self._get_service_record()
        majors = sorted(service.majors) if len(service.majors) > 1 else []
        missing_queues = [
            (active_subscription, queue)
            for active_subscription in self._active_subscriptions.values()
            for queue in active_subscription.declaration.version_queues(self.service, majors)
            if queue not in active_subscription.per_version_queues
        ]
        if missing_queues:
            declare_future = asyncio.gather(
                *(self.broker.declare(subscription_topology(queue)) for _, queue in missing_queues)
            )
            # Do not continue before the queues exist: events could be forwarded to a missing queue.
            if not await run_with_timeout(declare_future, BROKER_TIMEOUT_SECONDS):
                self._reconcile_needed.set()
                return
            for active_subscription, queue in missing_queues:
                active_subscription.per_version_queues.append(queue)
            await self._reconcile_queues()  # the snapshot may have changed meanwhile
            return
        self._stopped_versions.discard_running_versions(service)
        routes, retired_topologies = self._build_routes(), []
        for active_subscription in self._active_subscriptions.values():
            valid_queues = active_subscription.declaration.version_queues(self.service, service.majors)
            retired_topologies += [
                subscription_topology(queue)
                for queue in active_subscription.per_version_queues
                if queue not in valid_queues
            ]
            active_subscription.per_version_queues = [
                queue for queue in active_subscription.per_version_queues if queue in valid_queues
            ]
            self._consume_assigned_queues(active_subscription, routes)
        await run_with_timeout(asyncio.gather(*map(self.broker.undeclare, retired_topologies)), BROKER_TIMEOUT_SECONDS)

    def _consume_assigned_queues(self, active_subscription: _ActiveSubscription, routes: EventRoutes) -> None:
        subscription, main_queue = active_subscription.subscription, active_subscription.queues[0]
        if active_subscription.event_splitter is not None:
            active_subscription.event_splitter.set_weights(
                routes.consumers(main_queue), self.snapshot_source.snapshot.get_policy(self.service).sticky
            )
        assigned_queues = [
            queue
            for queue in active_subscription.queues + active_subscription.per_version_queues
            if subscription.mode is SubscriptionMode.BROADCAST or self.major in routes.consumers(queue)
        ]
        if subscription.external_queue and main_queue in assigned_queues:
            assigned_queues.append(subscription.external_queue)
        for queue in active_subscription.consumed_queues.difference(assigned_queues):
            self.consumers.remove(queue)
        for queue in assigned_queues:
            if queue not in active_subscription.consumed_queues:
                self.consumers.add(self._build_queue_source(subscription, queue, active_subscription.event_splitter))
        active_subscription.consumed_queues = set(assigned_queues)

    def _build_queue_source(
        self, subscription: Subscription, queue: str, event_splitter: EventSplitter | None = None
    ) -> QueueSource:
        path, ordered = subscription.path.encode(), subscription.mode is SubscriptionMode.ORDERED
        subscriber = get_deduplication_scope(subscription, self.identity.instance)
        source = QueueSource(
            queue, self.topic, path, compile_filter(subscription), ordered, subscriber, event_splitter=event_splitter
        )
        source = source._replace(
            exclusive=subscription.mode is SubscriptionMode.EXCLUSIVE, timeout=subscription.timeout
        )
        if isinstance(subscription.events, ExternalSource):
            source = source._replace(
                path=None,
                path_template=PathTemplate(subscription.path),
                method=subscription.method,
                sends_replies=subscription.sends_replies,
                holds_celery_tasks=subscription.celery,
                dead_letter_destination=subscription.dead_letters,
            )
        subscription_queue = topology.subscription_queue(self.service, subscription.name, subscription.source)
        if queue == subscription.external_queue:
            return source._replace(retry_queue=subscription_queue)
        if (
            parsed_queue_name := topology.parse_subscription_queue(queue)
        ) is not None and parsed_queue_name.major is not None:
            return source._replace(event_splitter=None, forwarded_from_queue=subscription_queue)
        return source

    async def _detect_stopped_versions(self) -> bool:
        """Detect major versions that have queued events but no instances.

        Returns:
            Whether any queue is assigned to another version without instances, in which case polling must continue.
        """
        if not self._active_subscriptions:
            return False
        routes = self._build_routes()
        absent_majors_by_queue = {
            queue: majors
            for active_subscription in self._active_subscriptions.values()
            for queue in active_subscription.queues + active_subscription.per_version_queues
            if (majors := routes.absent_consumers(queue) - self._stopped_versions.majors - {self.major})
        }
        queues_with_backlog = (
            [stats.queue for stats in await self.broker.stats(list(absent_majors_by_queue)) if stats.ready]
            if absent_majors_by_queue
            else []
        )
        previously_stopped_majors = self._stopped_versions.majors
        self._stopped_versions.update(
            self._get_service_record(),
            {major for queue in queues_with_backlog for major in absent_majors_by_queue[queue]},
            self.clock.monotonic(),
        )
        for major in self._stopped_versions.majors - previously_stopped_majors:
            logger.warning(
                "no instance of %s has started to handle its queued events; "
                "other versions will consume them where the route policy allows",
                f"{self.service}@{major}",
            )
            self._reconcile_needed.set()
        return bool(absent_majors_by_queue)

    # --- status -------------------------------------------------------------------------------------------------------

    def _to_record(self, active_subscription: _ActiveSubscription) -> SubscriptionRecord:
        return SubscriptionRecord(self.major, active_subscription.subscription, active_subscription.created_by_app)

    async def _check_external_queue(self, active_subscription: _ActiveSubscription) -> str:
        """Return why the subscription's external queue cannot be consumed, or ""."""
        queue = active_subscription.subscription.external_queue
        if not queue:
            return ""
        other_subscriptions = (
            other_subscription
            for name, other_subscription in self._active_subscriptions.items()
            if name != active_subscription.subscription.name
        )
        if any(other_subscription.subscription.external_queue == queue for other_subscription in other_subscriptions):
            return f"another subscription of this app already consumes the queue {queue!r}"
        if not self.broker.state.can_consume or await self.broker.stats([queue]):
            return ""
        return f"there is no queue {queue!r} in the virtual host of MESHQ_BROKER_URL: its owner must declare it"

    def _get_broker_rejection(self, active_subscription: _ActiveSubscription) -> str:
        """Return the broker's error if it mentions one of the subscription's queues, otherwise ""."""
        state, queues = (
            self.broker.state,
            filter(None, [*active_subscription.queues, active_subscription.subscription.external_queue]),
        )
        mentions_queue = any(re.search(rf"(?<![\w.-]){re.escape(queue)}(?!\.?[\w-])", state.error) for queue in queues)
        return state.error if state.can_consume and mentions_queue else ""

    def _to_json(self, active_subscription: _ActiveSubscription, *, confirmed: bool = True) -> dict[str, Any]:
        """Return the subscription as JSON for the API. If it is pending, the `detail` field gives the reason."""
        pending_reason = (
            self._get_unavailable_reason()
            or self._get_broker_rejection(active_subscription)
            or ("" if confirmed else "the broker has not responded yet")
        )
        body = active_subscription.subscription.as_json()
        body |= {"state": "pending", "detail": pending_reason} if pending_reason else {"state": "active"}
        if active_subscription.replay_copier is not None:
            body["replay"] = active_subscription.replay_copier.status
        return body

    def _get_unavailable_reason(self) -> str:
        """Return why the broker is unavailable, or "" if it is available."""
        state = self.broker.state
        return "" if state.can_consume else state.error or "the connection to the broker is not ready"

    def _on_broker_state(self, _: BrokerState) -> None:
        for active_subscription in self._active_subscriptions.values():
            if active_subscription.replay_copier is not None:
                active_subscription.replay_copier.on_broker_state()


async def _stop_replay_copier(active_subscription: _ActiveSubscription) -> None:
    await active_subscription.tasks.close()
    if active_subscription.replay_copier is not None:
        await active_subscription.replay_copier.release_lease()

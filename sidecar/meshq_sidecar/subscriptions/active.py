"""One subscription of this instance: its queues on the broker, its consumers and its stream replay.

New events arrive in the subscription's *main queue*. If several major versions of the service share them, an
`EventSplitter` forwards each other version's share to its *version queue*. `EventRoutes` decides which version consumes
which queue. *Split queues* divide one version's share further, for a canary (see `inbound.routing.releases`).
A *filter queue* holds the events that other instances have forwarded to one filter (see `filter_queues`).
An *external queue* is not managed by meshq, so its messages are retried through the main queue.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

from meshq.core.names import topic_name
from meshq.core.protocol.declarations import Topology, subscription_topology
from meshq.core.protocol.topology import parse_subscription_queue, split_queues, subscription_queue, version_queue
from meshq.core.registry.instances import ServiceRecord
from meshq.core.subscriptions.declarations import get_filters, is_declared_by_other_version
from meshq.core.subscriptions.filter_routing import FilterRouter
from meshq.core.subscriptions.model import (
    ExternalSource,
    Subscription,
    SubscriptionMode,
    build_subscription_topology,
    get_deduplication_scope,
)
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.core.subscriptions.replay_spec import ReplaySpec, build_replay_spec
from meshq.core.subscriptions.routing import EventRoutes, EventSplitter
from meshq.interfaces import Broker
from meshq.messaging.interop.formats import create_format
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.inbound.consumers.manager import DurableConsumers
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.routing.other_instances import get_queue_id
from meshq_sidecar.subscriptions.filter_queues import FilterQueues
from meshq_sidecar.subscriptions.replay import ReplayCopier

BROKER_TIMEOUT_SECONDS = 10.0
"""Time to wait for the broker to declare or remove a subscription. After that, the work continues in the background."""


@dataclass(eq=False)
class ActiveSubscription:
    """A subscription that this instance declares.

    Its consumers and stream replay last from `start` to `stop`. Its queues outlive the instance, until `undeclare`.
    """

    record: SubscriptionRecord
    identity: InstanceIdentity
    broker: Broker
    consumers: DurableConsumers
    rng: Callable[[], float]
    filter_queues: FilterQueues

    def __post_init__(self) -> None:
        self.subscription = self.record.subscription
        self.declaration = self.record.declaration
        identity = self.identity
        major = self.record.major
        self.topology = build_subscription_topology(self.subscription, identity.service, major, identity.instance)
        self.queues = tuple(queue.name for queue in self.topology.queues)
        """The mesh queues that receive the subscription's new events."""
        self.queue_id = get_queue_id(
            build_queue_source(self.subscription, identity, self._main_queue, filter_router=None)
        )
        """The subscription's entry in `ConsumerStatus.queue_ids`."""
        self.version_queues: tuple[str, ...] = ()
        """The declared queues that hold one major version's share of the events."""
        self.consumed_queues: frozenset[str] = frozenset()
        self.replay_copier: ReplayCopier | None = None
        self._splitter = (
            EventSplitter(self._main_queue, major, self.rng) if self.declaration.has_traffic_split else None
        )
        self._exit_stack = AsyncExitStack()

    @property
    def _main_queue(self) -> str:
        return self.queues[0]

    def start(self, create_copier: Callable[[ReplaySpec], ReplayCopier]) -> None:
        self._exit_stack.callback(self._cancel_consumers)
        if self.subscription.mode is SubscriptionMode.REPLAY:
            self.replay_copier = create_copier(
                build_replay_spec(self.subscription, self._main_queue, self.record.major)
            )
            self._exit_stack.push_async_callback(self.replay_copier.release_lease)
            tasks = BackgroundTasks()
            self._exit_stack.push_async_callback(tasks.close)
            tasks.start(self.replay_copier.run(), f"copy the event log for {self.subscription.name}")

    async def stop(self) -> None:
        await self._exit_stack.aclose()

    async def undeclare(self, get_service: Callable[[], ServiceRecord]) -> None:
        """Remove the queues, bindings and replay position, unless another major version uses them."""
        if self.replay_copier is not None and not is_declared_by_other_version(get_service(), self.declaration):
            await self.replay_copier.clear_position()
        service = get_service()  # the snapshot may have changed meanwhile
        if is_declared_by_other_version(service, self.declaration):
            self.forget(service)
        else:
            await undeclare_all(self.broker, self._list_topologies(service))

    def forget(self, service: ServiceRecord) -> None:
        """Stop maintaining the queues and bindings, but leave them on the broker for other instances."""
        for topology in self._list_topologies(service):
            self.broker.forget_topology(topology)

    def _list_topologies(self, service: ServiceRecord) -> list[Topology]:
        forwarded_queues = self.declaration.forwarded_queues(self.identity.service, service.majors)
        other_queues = {*self.version_queues, *forwarded_queues}
        filter_ids = {declared.id for declared in get_filters(service, self.declaration)}
        filter_topologies = self.filter_queues.list_topologies(filter_ids | self.filter_queues.router.queue_filter_ids)
        return [self.topology, *map(subscription_topology, other_queues), *filter_topologies]

    def consume_assigned_queues(self, routes: EventRoutes, sticky: str) -> None:
        if self._splitter is not None:
            self._splitter.set_weights(routes.consumers(self._main_queue), sticky)
        is_broadcast = self.subscription.mode is SubscriptionMode.BROADCAST  # each instance has its own queue
        queues = [
            queue
            for queue in (*self.queues, *self.version_queues, *self.filter_queues.list_consumable())
            if is_broadcast or self.record.major in routes.consumers(queue)
        ]
        if self.subscription.external_queue and self._main_queue in queues:
            queues.append(self.subscription.external_queue)
        self._consume_only(queues)

    def _cancel_consumers(self) -> None:
        self._consume_only(queues=())

    def _consume_only(self, queues: Sequence[str]) -> None:
        for queue in self.consumed_queues.difference(queues):
            self.consumers.remove(queue)
        for queue in queues:
            if queue not in self.consumed_queues:
                router = self.filter_queues.router
                self.consumers.add(build_queue_source(self.subscription, self.identity, queue, router, self._splitter))
        self.consumed_queues = frozenset(queues)


async def undeclare_all(broker: Broker, topologies: Iterable[Topology]) -> bool:
    """Undeclare the topologies concurrently, and return whether the broker responded in time."""
    return await run_with_timeout(asyncio.gather(*map(broker.undeclare, topologies)), BROKER_TIMEOUT_SECONDS)


def build_queue_source(
    subscription: Subscription,
    identity: InstanceIdentity,
    queue: str,
    filter_router: FilterRouter | None,
    event_splitter: EventSplitter | None = None,
) -> QueueSource:
    """Return the rules for consuming one of the subscription's queues: an external, version, filter or main queue."""
    source = QueueSource(
        queue,
        topic_name(identity.service, identity.version.major),
        path=subscription.path.encode(),
        filter_router=filter_router,
        ordered=subscription.mode is SubscriptionMode.ORDERED,
        exclusive=subscription.mode is SubscriptionMode.EXCLUSIVE,
        subscriber=get_deduplication_scope(subscription, identity.instance),
        event_splitter=event_splitter,
        timeout=subscription.timeout,
    )
    if isinstance(subscription.events, ExternalSource):
        source = source._replace(path=None, format=create_format(subscription))
    else:
        source = source._replace(event_pattern=subscription.source, event_namespace=subscription.events.namespace)
    main_queue = subscription_queue(identity.service, subscription.name, subscription.source)
    if queue == subscription.external_queue:
        return source._replace(retry_queue=main_queue)
    parsed_name = parse_subscription_queue(queue)
    if parsed_name is not None and parsed_name.filter_id:
        return source._replace(
            event_splitter=None, forwarded_from_queue=parsed_name.main_queue, filter_id=parsed_name.filter_id
        )
    if parsed_name is not None and parsed_name.major is not None:  # a version queue
        return source._replace(event_splitter=None, forwarded_from_queue=main_queue, split_queues=split_queues(queue))
    if event_splitter is not None:
        return source._replace(split_queues=split_queues(version_queue(queue, identity.version.major)))
    return source

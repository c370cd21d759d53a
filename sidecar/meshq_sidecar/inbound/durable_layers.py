"""Gives each layer of jobs and events its dependencies. `stacks` puts the layers in order."""

from functools import partial

from meshq.messaging.durable.body_store import BodyStore
from meshq_sidecar.inbound.admission.admit import admit
from meshq_sidecar.inbound.components import SharedComponents
from meshq_sidecar.inbound.delivery.consume import consume
from meshq_sidecar.inbound.events.external_messages import ExternalMessages
from meshq_sidecar.inbound.events.filters import EventFilters
from meshq_sidecar.inbound.events.forwarded_keys import ForwardedKeys
from meshq_sidecar.inbound.events.subscription_layers import split
from meshq_sidecar.inbound.idempotency.deduplicate_messages import MessageDeduplicator
from meshq_sidecar.inbound.idempotency.unpin_responses import unpin_responses
from meshq_sidecar.inbound.job_components import JobComponents
from meshq_sidecar.inbound.jobs.callbacks import forward_callback
from meshq_sidecar.inbound.layers.authorize import authorize
from meshq_sidecar.inbound.layers.bodies import StoredBodies
from meshq_sidecar.inbound.layers.deadline import Deadlines
from meshq_sidecar.inbound.layers.decide import Decider
from meshq_sidecar.inbound.layers.purge import Purges
from meshq_sidecar.inbound.layers.unreadable import UnreadableDataWait
from meshq_sidecar.inbound.ordering.retries import OrderedRetries
from meshq_sidecar.inbound.redis_outages.wait_for_store import wait_for_store
from meshq_sidecar.inbound.telemetry.observe import observe, trace


class DurableLayers:
    """The layers that are not part of `JobComponents`. All durable queues share them."""

    def __init__(
        self, shared: SharedComponents, jobs: JobComponents, body_store: BodyStore, max_stream_body: int
    ) -> None:
        service = shared.identity.service
        self.consume = partial(consume, shared.settlement, jobs.tracker.record_outcome)
        self.forward_callback = partial(forward_callback, service)
        self.unpin_responses = partial(unpin_responses, shared.store.idempotency, service, shared.tasks)
        self.observe = partial(observe, shared.telemetry)
        self.trace = partial(trace, shared.tracer) if shared.tracer else None
        self.wait_for_store = partial(wait_for_store, shared.metrics, shared.outages, shared.counters)
        self.authorize = partial(authorize, shared.policy)
        self.admit = partial(admit, shared.policy, shared.admission, shared.rng)
        self.split = partial(split, shared.metrics)
        self.route = shared.releases.route
        self.deliver = shared.app_client.deliver
        self.decide = Decider(
            clock=shared.clock,
            policy=shared.policy,
            releases=shared.releases,
            admission=shared.admission,
            app_client=shared.app_client,
            has_app_died=shared.has_app_died,
            rng=shared.rng,
        ).decide
        deduplicator = MessageDeduplicator(admission=shared.admission, idempotency_guard=shared.idempotency_guard)
        self.deduplicate = partial(deduplicator.deduplicate, jobs.limiter.free_reservation)
        self.bodies = StoredBodies(
            body_store,
            max_stream_body,
            clock=shared.clock,
            named_values=shared.store.named_values,
            service=service,
            verifies_callers=shared.verifies_callers,
            policy=shared.policy,
            admission=shared.admission,
        )
        self.purges = Purges(clock=shared.clock, metrics=shared.metrics, policy=shared.policy, jobs=jobs.tracker)
        self.deadlines = Deadlines(clock=shared.clock, jobs=jobs.tracker)
        self.wait_until_readable = UnreadableDataWait(
            metrics=shared.metrics,
            job_store=shared.store.jobs,
            service=service,
            policy=shared.policy,
            unreadable_data=shared.unreadable_data,
            counters=shared.counters,
            purges=self.purges,
            deadlines=self.deadlines,
            jobs=jobs.tracker,
        ).wait_until_readable
        self.forwarded_keys = ForwardedKeys(
            broker=shared.broker,
            clock=shared.clock,
            named_values=shared.store.named_values,
            unreadable_data=shared.unreadable_data,
            settlement=shared.settlement,
        )
        self.apply_filters = EventFilters(metrics=shared.metrics, forwarded_keys=self.forwarded_keys).apply_filters
        self.translate = ExternalMessages(
            broker=shared.broker, clock=shared.clock, settlement=shared.settlement
        ).translate
        self.create_ordered_retries = partial(
            OrderedRetries,
            clock=shared.clock,
            metrics=shared.metrics,
            named_values=shared.store.named_values,
            policy=shared.policy,
            admission=shared.admission,
            retry_records=shared.retry_records,
            outages=shared.outages,
            unreadable_data=shared.unreadable_data,
            tasks=shared.tasks,
            purges=self.purges,
        )

"""The layers through which a message passes, in order. Calls have one stack, and so does each durable queue."""

from collections.abc import Callable
from functools import partial

from meshq.core.protocol.message import Request
from meshq.messaging.handler import stack
from meshq_sidecar.inbound.calls import layers as calls
from meshq_sidecar.inbound.calls.deduplicate import DeduplicateCalls
from meshq_sidecar.inbound.calls.ports import check_port
from meshq_sidecar.inbound.consume import consume
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.layers import external, ordering, subscription
from meshq_sidecar.inbound.layers.admit import admit, check_deadline, commit
from meshq_sidecar.inbound.layers.authorize import authorize
from meshq_sidecar.inbound.layers.bodies import StoredBodies
from meshq_sidecar.inbound.layers.decide import decide
from meshq_sidecar.inbound.layers.deduplicate import deduplicate
from meshq_sidecar.inbound.layers.jobs import JobTracker
from meshq_sidecar.inbound.layers.limits import JobLimiter
from meshq_sidecar.inbound.layers.observe import observe, trace
from meshq_sidecar.inbound.message import Serve
from meshq_sidecar.inbound.queue_source import QueueSource


def build_call_stack(context: InboundContext, list_running: Callable[[], list[Request]]) -> Serve:
    return stack(
        partial(observe, context),
        partial(calls.decide, context),
        # The remaining layers can reject a call by raising `ProblemError`.
        partial(authorize, context),
        DeduplicateCalls(context),
        calls.IsolatePoisonRequests(context, list_running),
        partial(calls.admit, context),
        partial(check_port, context),
        partial(trace, context.tracer) if context.tracer else None,
        to=context.app_client.deliver,
    )


def build_stack(
    context: InboundContext, jobs: JobTracker, limiter: JobLimiter, bodies: StoredBodies, source: QueueSource
) -> Serve:
    return stack(
        bodies.delete_when_finished if bodies.is_enabled else None,
        jobs.hold if source.holds_calls else None,
        partial(consume, context.settlement, jobs.record_outcome),
        # The remaining layers run once per attempt.
        partial(observe, context),
        jobs.watch if source.holds_calls else None,
        partial(subscription.split, context, source.event_splitter) if source.event_splitter else None,
        context.releases.route if source.split_queue else None,
        partial(external.unwrap, source.format) if source.format else None,
        subscription.limit_deliveries if source.enforces_delivery_limit else None,
        partial(subscription.apply_filter, context, source.message_filter) if source.message_filter else None,
        partial(external.translate, context, source.format) if source.format else None,
        partial(ordering.resume_attempts, context) if source.ordered else None,
        context.releases.route if source.ordered and source.holds_calls else None,  # after the backoff
        partial(decide, context),
        # The remaining layers can reject a message by raising `ProblemError`.
        None if source.holds_results else partial(authorize, context),
        limiter.wait_for_turn if source.holds_calls else None,
        partial(deduplicate, context),
        partial(admit, context),
        partial(check_deadline, context),
        limiter.enforce if source.holds_calls else None,
        jobs.claim if source.holds_calls else None,
        commit,
        partial(ordering.count_attempt, context) if source.ordered else None,
        partial(trace, context.tracer) if context.tracer else None,
        bodies.load_body,
        partial(check_deadline, context) if source.holds_calls or bodies.is_enabled else None,  # a store may be slow
        bodies.store_response if bodies.is_enabled else None,
        to=context.app_client.deliver,
    )

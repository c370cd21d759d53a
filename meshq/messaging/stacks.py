"""The layers through which an app's calls, jobs and events pass, in order."""

from collections.abc import Awaitable
from functools import partial

from meshq.core.http import HttpResponse
from meshq.messaging.calls.caller import RequestReplyClient
from meshq.messaging.durable.bodies import StoreLargeBody
from meshq.messaging.durable.layers import ActivateSubscribers, RecordJob, publish, record_job, resend_unroutable
from meshq.messaging.durable.queue_lookup import RequireQueue
from meshq.messaging.durable.send import DurableSender
from meshq.messaging.durable.submit import JobSubmitter, check_job
from meshq.messaging.handler import Layer, stack
from meshq.messaging.message import Acceptance, DurableMessage, OutboundCall, SendCall, SendDurable
from meshq.messaging.mirror import MirrorJob, mirror_call
from meshq.messaging.queue_depths import GetQueueStats
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks


def build_call_stack(
    sender: Sender,
    client: RequestReplyClient,
    durable_sender: DurableSender,
    tasks: BackgroundTasks,
    get_queue_stats: GetQueueStats,
    record: RecordJob | None,
    divert_to_workers: Layer[OutboundCall, HttpResponse] | None = None,
    adopt_children: Layer[OutboundCall, HttpResponse] | None = None,
) -> SendCall:
    """Return the handler for request-reply calls and jobs."""
    require_queue = RequireQueue(get_queue_stats, sender.clock)
    publish_job: SendDurable = stack(
        require_queue,
        StoreLargeBody(sender) if sender.claim_check.is_enabled else None,
        MirrorJob(sender, require_queue, tasks),
        None if record is None else partial(record_job, record),
        partial(resend_unroutable, sender),
        to=partial(publish, durable_sender),
    )
    send_job = stack(
        adopt_children,
        partial(check_job, sender),
        divert_to_workers,
        sender.record_demand,
        to=JobSubmitter(sender, publish_job, client, tasks).submit,
    )
    send_call = stack(
        divert_to_workers,
        sender.record_demand,
        partial(mirror_call, sender),
        to=client.call,
    )

    def by_kind(message: OutboundCall) -> Awaitable[HttpResponse]:
        return send_call(message) if message.call.durable is None else send_job(message)

    return by_kind


def build_event_stack(
    sender: Sender, durable_sender: DurableSender, divert_to_sinks: Layer[DurableMessage, Acceptance] | None = None
) -> SendDurable:
    return stack(
        divert_to_sinks,
        ActivateSubscribers(sender),
        StoreLargeBody(sender) if sender.claim_check.is_enabled else None,
        to=partial(publish, durable_sender),
    )

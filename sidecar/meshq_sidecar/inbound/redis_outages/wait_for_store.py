"""Lets a job or an event wait if a lower layer needs Redis to decide whether it may start.

Those layers read an idempotency key, a limit or a job's record. They do not handle an outage themselves, but raise
`StoreUnavailableError`, which also frees the message's slot.
"""

import asyncio
from contextlib import suppress

from meshq.core.delivery.decisions import Forward, RetryAfterDelay
from meshq.interfaces import Metrics, StoreFullError, StoreUnavailableError
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker

STORE_RETRY_SECONDS = 1
"""How long a message stays in an instance that lacks Redis or finds it full, before another instance gets a chance."""


async def wait_for_store(
    metrics: Metrics, outages: OutageTracker, counters: InboundCounters, inner: Serve, message: Message
) -> Attempt:
    """Try twice, and then move the message to the end of its queue, which counts as neither an attempt nor a delivery.

    The pause lets a message keep its position through a reconnection. It also occupies the prefetch, which limits how
    fast a backlog circulates.
    """
    message.handle.lacks_store = False
    try:
        return await inner(message)
    except StoreFullError:
        pass
    except StoreUnavailableError as error:  # a sidecar that missed the outage would take over a live holder's job
        outages.on_failure(error)
    metrics.count("store_unavailable")
    if message.source.ordered:  # it must stay in its queue, so its consumer hands the whole partition over
        message.handle.lacks_store = True
        return Attempt(message.request, RetryAfterDelay(message.request, STORE_RETRY_SECONDS))
    await asyncio.sleep(STORE_RETRY_SECONDS)
    with suppress(StoreUnavailableError):
        return await inner(message)
    if message.source.holds_jobs:  # otherwise the autoscaler would count the job as a new arrival
        counters.record_requeue(message.source.topic)
    return Attempt(message.request, Forward(queue=""))

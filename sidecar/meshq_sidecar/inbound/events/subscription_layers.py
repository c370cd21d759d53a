"""The layers that apply only to a subscription's queues.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
These layers can end an event early, by returning a decision without calling `inner`.
"""

from collections.abc import Awaitable

from meshq.core.delivery.decisions import Forward, SendToDeadLetters
from meshq.core.protocol import dead_letters
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.subscriptions.routing import EventSplitter
from meshq.interfaces import Metrics
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, end_early


async def split(metrics: Metrics, splitter: EventSplitter, inner: Serve, message: Message) -> Attempt:
    """Forward an event that the route policy assigns to another major version."""
    other_version_queue = splitter.pick(message.request.headers)
    if other_version_queue:
        metrics.count("event_forwarded")
        return Attempt(message.request, Forward(other_version_queue))
    return await inner(message)


def limit_deliveries(inner: Serve, message: Message) -> Awaitable[Attempt]:
    """Dead-letter a message that keeps crashing its consumers. A subscription's queue does not do that itself."""
    delivery = message.handle.delivery
    if delivery.redelivered and (delivery.delivery_count or 0) >= DELIVERY_LIMIT:
        detail = f"the message was delivered {DELIVERY_LIMIT} times without an outcome"
        return end_early(Attempt(message.request, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail)))
    return inner(message)

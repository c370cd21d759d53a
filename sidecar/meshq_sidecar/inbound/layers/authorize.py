"""Rejects a message whose sender is not allowed, or whose body is too large."""

from collections.abc import Awaitable

from meshq.core.errors import ProblemError
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.routing.policy import InboundPolicy


def authorize(policy: InboundPolicy, inner: Serve, message: Message) -> Awaitable[Attempt]:
    if problem := policy.check(message.request, message.sender, message.source):
        raise ProblemError(problem)
    return inner(message)

"""Reports each attempt to the sidecar's telemetry.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from msgspec.structs import replace

from meshq.core.delivery.decisions import RetryAfterDelay
from meshq.interfaces import Tracer
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.telemetry.attempts import AttemptRecord, Telemetry


async def observe(telemetry: Telemetry, inner: Serve, message: Message) -> Attempt:
    """Report the finished attempt, which also ends the span that `trace` has started under the same key."""
    attempt = await inner(message)
    record = AttemptRecord(
        span_key=message.call or message.handle,
        request=message.request if attempt.request.waiting_result else attempt.request,
        source=message.source,
        delivery_queue=message.handle.delivery.queue,
        sender=message.sender,
        received_at=message.received_at,
        started_at=attempt.started_at,
        duration_seconds=attempt.duration_seconds,
        child_waits=attempt.child_waits,
        outcome=attempt.outcome,
        decision=attempt.app_decision,
        served_by=attempt.served_by,
        upload=None if message.call is None else message.body_stream,
        is_abandoned=message.call is not None and message.call.cancelled_at is not None,
    )
    telemetry.emit(record)
    return attempt


async def trace(tracer: Tracer, inner: Serve, message: Message) -> Attempt:
    """Start the attempt's span, and pass its context to the app. The attempt's record ends the span."""
    span_key = message.call or message.handle  # any object that all copies of this `Message` share
    request = tracer.start_attempt(span_key, message.request, message.source.topic, message.received_at)
    attempt = await inner(replace(message, request=request))
    # Restore the request without this span's trace context, so that a retry does not become the span's child.
    attempt.request = message.request
    if isinstance(attempt.decision, RetryAfterDelay):
        attempt.decision = attempt.decision._replace(request=message.request)
    return attempt

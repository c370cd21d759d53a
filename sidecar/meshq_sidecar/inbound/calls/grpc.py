"""The two rules that apply only to a gRPC call while the app has it.

- The app's `grpc-timeout` is reduced by the time that the call has already spent in the mesh.
- An idle stream frees its slot (one of the app's concurrent requests), so that it does not block other calls.

A call with a streamed request body (an *upload*) is idle once no more data arrives. A *watch*, a server stream that
waits for its first message, looks like a slow unary call, and can only be guessed from its duration.
"""

import asyncio

from msgspec.structs import replace

from meshq.core.grpc import parse_timeout_ms
from meshq.core.protocol.call import MAX_TIMEOUT_MS
from meshq.core.streams import STREAM_DELAY_SECONDS, BodyStream
from meshq_sidecar.inbound.calls.call import InboundCall
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.message import Attempt, Message, Serve

WATCH_AFTER_SECONDS = 5.0
"""After this time, a call without a deadline or a response counts as a server stream that waits for its first message."""


async def run_grpc_call(context: InboundContext, inner: Serve, message: Message, remaining_ms: int | None) -> Attempt:
    """Deduct the wait from `grpc-timeout`, and free the slot of a stream that is idle before its response has begun."""
    request = message.request
    call = message.call
    upload = message.body_stream
    timeout_ms = parse_timeout_ms(request.headers)
    if remaining_ms is not None and timeout_ms and timeout_ms <= MAX_TIMEOUT_MS:
        headers = [(name, value) for name, value in request.headers if name != b"grpc-timeout"]
        headers.append((b"grpc-timeout", b"%dm" % remaining_ms))  # "m" is gRPC's unit for milliseconds
        message = replace(message, request=replace(request, headers=headers))
    # A wrong guess exceeds the concurrency limit, so guess only if the app has not asked for that limit.
    may_be_watch = context.admission.is_default_call_limit and timeout_ms is None
    if call is None or (upload is None and not may_be_watch):
        return await inner(message)
    idle_task = context.tasks.start(_free_slot_when_idle(context, call, upload, message.source.topic), "watch a stream")
    try:
        attempt = await inner(message)
    finally:
        idle_task.cancel()
    if call.idle_since is not None and attempt.started_at is not None:
        attempt.duration_seconds = call.idle_since - attempt.started_at
    return attempt


async def _free_slot_when_idle(
    context: InboundContext, call: InboundCall, upload: BodyStream | None, topic: str
) -> None:
    """Once the call is idle, count it as an open stream instead of a running request, until cancelled.

    A gRPC server sends its headers only with its first message, for which a stream may wait for hours.
    """
    if upload is None:
        await asyncio.sleep(WATCH_AFTER_SECONDS)
    elif not await _wait_until_idle(upload):
        return
    call.idle_since = context.clock.monotonic()
    context.add_open_stream(topic)
    call.place.leave()
    try:
        await asyncio.Event().wait()
    finally:
        context.remove_open_stream(topic)


async def _wait_until_idle(upload: BodyStream) -> bool:
    """Wait until the app has read all data and no more arrives. Return False if the upload ends first."""
    previous_bytes = None
    while not (upload.is_starved and upload.written_bytes == previous_bytes):
        if upload.is_closed:
            return False
        previous_bytes = upload.written_bytes
        await asyncio.sleep(STREAM_DELAY_SECONDS)
    return True

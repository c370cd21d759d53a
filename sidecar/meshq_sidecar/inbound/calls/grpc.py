"""The two rules that apply only to a gRPC call while the app has it."""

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
    if remaining_ms is not None and 0 < (parse_timeout_ms(request.headers) or 0) <= MAX_TIMEOUT_MS:
        headers = [header for header in request.headers if header[0] != b"grpc-timeout"]
        message = replace(
            message, request=replace(request, headers=[*headers, (b"grpc-timeout", b"%dm" % remaining_ms)])
        )
    may_be_watch = context.admission.is_default_call_limit and parse_timeout_ms(request.headers) is None
    if call is None or (upload is None and not may_be_watch):
        return await inner(message)
    watcher = context.tasks.start(_free_slot_when_idle(context, call, upload, message.source.topic), "watch a stream")
    try:
        attempt = await inner(message)
    finally:
        watcher.cancel()
    if call.idle_since is not None and attempt.started_at is not None:
        attempt.duration_seconds = call.idle_since - attempt.started_at
    return attempt


async def _free_slot_when_idle(
    context: InboundContext, call: InboundCall, upload: BodyStream | None, topic: str
) -> None:
    """A gRPC server sends its headers only with its first message, for which a stream may wait for hours."""
    received_bytes = -1
    if upload is None:
        await asyncio.sleep(WATCH_AFTER_SECONDS)
    while upload is not None and not (upload.is_starved and upload.written_bytes == received_bytes):
        if upload.is_closed:
            return
        received_bytes = upload.written_bytes
        await asyncio.sleep(STREAM_DELAY_SECONDS)
    call.idle_since = context.clock.monotonic()
    context.add_open_streams(topic, count=1)
    call.place.leave()
    try:
        await asyncio.Event().wait()
    finally:
        context.add_open_streams(topic, -1)

"""The two rules that apply only to a gRPC call while the app has it.

- The app's `grpc-timeout` is reduced by the time that the call has already spent in the mesh.
- An idle stream frees its slot (one of the app's concurrent requests), so that it does not block other calls.

A call with a streamed request body is idle once no more data arrives. A server stream that waits for its first
message, such as a watch, looks like a slow unary call, and can only be guessed from its duration.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.http.grpc import parse_timeout_ms
from meshq.core.http.streams import STREAM_DELAY_SECONDS, BodyStream
from meshq.core.protocol.call import MAX_TIMEOUT_MS
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve

WATCH_AFTER_SECONDS = 5.0
"""After this time, a call without a deadline or a response counts as a server stream that waits for its first message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GrpcCalls:
    """Runs the gRPC calls."""

    clock: Clock
    admission: Admission
    tasks: BackgroundTasks

    async def run_grpc_call(self, inner: Serve, message: Message, remaining_ms: int | None) -> Attempt:
        """Deduct the wait from `grpc-timeout`, and free the slot of a stream that is idle before its response has begun."""
        call = message.call
        upload = message.body_stream
        has_timeout = parse_timeout_ms(message.request.headers) is not None
        message = deduct_wait(message, remaining_ms)
        # A wrong guess exceeds the concurrency limit, so guess only if the app has not asked for that limit.
        may_be_watch = self.admission.is_default_call_limit and not has_timeout
        if call is None or (upload is None and not may_be_watch):
            return await inner(message)
        return await self._run_freeing_idle_slot(inner, message, call)

    async def _run_freeing_idle_slot(self, inner: Serve, message: Message, call: InboundCall) -> Attempt:
        """Run the call. Once it is idle, count it as an open stream instead of a running request.

        A gRPC server sends its headers only with its first message, for which a stream may wait for hours.
        """
        loop = asyncio.get_running_loop()
        topic = message.source.topic
        is_open_stream = False

        def free_slot() -> None:
            nonlocal is_open_stream
            is_open_stream = True
            call.idle_since = self.clock.monotonic()
            self.admission.add_open_stream(topic)
            call.place.leave()

        idle_wait: asyncio.TimerHandle | asyncio.Task[None]
        if message.body_stream is None:
            idle_wait = loop.call_later(WATCH_AFTER_SECONDS, free_slot)
        else:
            idle_wait = self.tasks.start(_call_when_idle(message.body_stream, free_slot), "watch a stream")
        try:
            attempt = await inner(message)
        finally:
            idle_wait.cancel()
            if is_open_stream:
                # A streamed response must be counted first, or a waiting call could take its place.
                loop.call_soon(self.admission.remove_open_stream, topic)
        if call.idle_since is not None and attempt.started_at is not None:
            attempt.duration_seconds = call.idle_since - attempt.started_at
        return attempt


def deduct_wait(message: Message, remaining_ms: int | None) -> Message:
    """Return the call with a `grpc-timeout` of the time that remains."""
    request = message.request
    timeout_ms = parse_timeout_ms(request.headers)
    if remaining_ms is None or not timeout_ms or timeout_ms > MAX_TIMEOUT_MS:
        return message
    headers = [(name, value) for name, value in request.headers if name != b"grpc-timeout"]
    headers.append((b"grpc-timeout", b"%dm" % remaining_ms))  # "m" is gRPC's unit for milliseconds
    return replace(message, request=replace(request, headers=headers))


async def _call_when_idle(upload: BodyStream, callback: Callable[[], None]) -> None:
    """Call `callback` once the app has read all data and no more arrives, unless the upload ends first."""
    previous_bytes = None
    while not (upload.is_starved and upload.written_bytes == previous_bytes):
        if upload.is_closed:
            return
        previous_bytes = upload.written_bytes
        await asyncio.sleep(STREAM_DELAY_SECONDS)
    callback()

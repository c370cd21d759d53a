"""Traffic mirroring, as configured by a route policy's `mirror`.

A mirrored request has its own ID, the `mirrored` flag and no reply address. It is sent once; if that fails, it is
dropped and counted. It therefore never delays the original call and never uses the spool. A request-reply call is
mirrored after it is sent, with the same deadline. A job is mirrored once it is accepted.
"""

import asyncio
from collections.abc import Awaitable

from msgspec.structs import replace

from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.levels import get_lowest_level
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import call_destination, work_destination
from meshq.interfaces import Publication, PublishOutcome
from meshq.messaging.durable.queue_lookup import RequireQueue
from meshq.messaging.message import (
    Acceptance,
    DurableMessage,
    OutboundCall,
    SendCall,
    SendDurable,
    build_call_request,
    get_timeout_ms,
)
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks


def mirror_call(sender: Sender, inner: SendCall, message: OutboundCall) -> Awaitable[HttpResponse]:
    """Pass a call to `inner`, the next handler, and then mirror it if it has a `mirror_topic`."""
    response = inner(message)
    if message.mirror_topic:
        send_mirrored_call(sender, message)
    return response


def send_mirrored_call(sender: Sender, message: OutboundCall) -> None:
    """Send a copy of a request-reply call to its `mirror_topic`, after the batch that contains the original."""
    call = message.call
    now_ms = sender.clock.mesh_ms()
    destination = call_destination(message.mirror_topic)
    is_expired = call.deadline_ms is not None and call.deadline_ms <= now_ms
    must_wait = call.capture is not None and call.capture.may_start is not None and not call.capture.may_start()
    # A stream can be read only once.
    if (
        call.stream is not None
        or is_expired
        or must_wait
        or sender.check_destination(call.address.service, destination)
    ):
        _count_outcome(sender, is_sent=False)
        return
    timeout_ms = get_timeout_ms(message, now_ms)
    request = build_call_request(message, sender.service, now_ms, timeout_ms, number=0)
    if not (call.timeout_ms or message.route.timeout_ms or call.external):
        request = replace(request, deadline_ms=call.deadline_ms)  # as for the original, the default is no deadline
    copy = build_mirror_request(request, sender.random_bytes(16).hex())
    publication = Publication(
        exchange=destination.exchange,
        routing_key=destination.key,
        body=encode(copy),
        message_id=copy.id,
        kind="call",
        expiration_ms=timeout_ms,
        priority=call.priority,
    )
    asyncio.get_running_loop().call_soon(lambda: _count_outcome(sender, is_sent=sender.broker.send(publication)))


class MirrorJob:
    """A layer that sends a copy of an accepted job to its `mirror_topic`, with the same delay."""

    def __init__(self, sender: Sender, queue_lookup: RequireQueue, tasks: BackgroundTasks) -> None:
        self._sender = sender
        self._queue_lookup = queue_lookup
        self._tasks = tasks

    def __call__(self, inner: SendDurable, message: DurableMessage) -> Awaitable[Acceptance]:
        return self._send_and_copy(inner, message) if message.mirror_topic else inner(message)

    async def _send_and_copy(self, inner: SendDurable, message: DurableMessage) -> Acceptance:
        acceptance = await inner(message)
        if acceptance is not Acceptance.UNROUTABLE:
            self._tasks.start(self._send_copy(message), "mirror a job")
        return acceptance

    async def _send_copy(self, message: DurableMessage) -> None:
        sender = self._sender
        topic = message.mirror_topic
        delay = message.request.durable_options.delay_seconds
        copy = build_mirror_request(message.request, sender.random_bytes(16).hex())
        destination = work_destination(topic, copy.key, delay)
        can_send = sender.check_destination(message.service, destination) is None
        if can_send and delay:  # the broker confirms a delayed job even if its final queue is missing
            can_send = await self._queue_lookup.exists(topic, copy.key)
        if not can_send:
            _count_outcome(sender, is_sent=False)
            return
        publication = Publication(
            exchange=destination.exchange,
            routing_key=destination.key,
            body=encode(copy),
            message_id=copy.id,
            kind="call",
            priority=get_lowest_level(message.priority),  # a copy takes no tenant's place
        )
        outcome = await sender.publisher.publish_once(publication)
        _count_outcome(sender, is_sent=outcome is PublishOutcome.CONFIRMED)


def _count_outcome(sender: Sender, is_sent: bool) -> None:
    sender.metrics.count("mirrored" if is_sent else "mirror_dropped")


DURABLE_MIRROR_TTL_MS = 60_000
"""Time to live of the mirrored copy of a job that has no deadline."""


def build_mirror_request(request: Request, message_id: str) -> Request:
    """Return a copy of a new request for mirroring, with nothing that leads back to its caller."""
    copy = replace(
        request,
        id=message_id,
        mirrored=True,
        selector="",
        unversioned=False,
        key_generated=False,  # the response is discarded, so a copy is never reprocessed to obtain it
        key_origin="",
    )
    if not request.is_durable:
        return copy.with_delivery(needs_grant=False, accepts_stream=False)
    if request.deadline_ms is None:
        ttl_ms = request.durable_options.delay_seconds * 1000 + DURABLE_MIRROR_TTL_MS
        copy = replace(copy, deadline_ms=request.durable_options.accepted_ms + ttl_ms, remaining_ms=ttl_ms)
    return copy.with_delivery(callback=b"", reply_copy_to="", submission="", proof="")

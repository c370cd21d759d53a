"""Traffic mirroring, as configured by a route policy's `mirror`.

A mirrored request has its own ID, the `mirrored` flag and no reply address. It is sent once; if that fails, it is
dropped and counted. It therefore never delays the original call and never uses the spool. A request-reply call is
mirrored after it is sent, with the same deadline. A durable call is mirrored once it is accepted.
"""

from functools import partial

from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode_request
from meshq.core.protocol.topology import Destination, call_destination, work_destination
from meshq.interfaces import Publication, PublishOutcome
from meshq.messaging.queue_lookup import DurableQueueLookup
from meshq.messaging.sender import Sender


class TrafficMirror:
    """Sends best-effort copies of calls to a mirror topic."""

    def __init__(self, sender: Sender, queue_lookup: DurableQueueLookup) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._queue_lookup = queue_lookup

    def mirror_request_reply(self, topic: str, service: str, request: Request, priority: int | None) -> None:
        """Send a copy of a request-reply call to `topic`.

        Call this method only after the event-loop iteration in which the original call is sent.
        """
        destination = call_destination(topic, request.key)
        if self._sender.check_destination(service, destination) is not None:
            self._count_mirror_outcome(sent=False)
            return
        mirror_request = build_mirror_request(request, self._sender.random_bytes(16).hex())
        publication = Publication(
            destination.exchange,
            destination.key,
            encode_request(mirror_request),
            mirror_request.id,
            "call",
            "",
            mirror_request.remaining_ms,
            priority,
        )
        self._count_mirror_outcome(self._broker.send(publication))

    def mirror_durable(self, topic: str, service: str, request: Request, delay: int, priority: int | None) -> None:
        """Mirror a durable `request` to `topic`, with the same `delay` in seconds."""
        destination = work_destination(topic, request.key, delay)
        mirror_request = build_mirror_request(request, self._sender.random_bytes(16).hex(), delay)
        if self._sender.check_destination(service, destination) is not None:
            self._count_mirror_outcome(sent=False)
        elif delay:
            self._queue_lookup.check_exists(
                topic, request.key, partial(self._publish, destination, mirror_request, priority)
            )
        else:
            self._publish(destination, mirror_request, priority)

    def _publish(
        self, destination: Destination, mirror_request: Request, priority: int | None, queue_exists: bool = True
    ) -> None:
        if queue_exists:
            publication = Publication(
                destination.exchange,
                destination.key,
                encode_request(mirror_request),
                mirror_request.id,
                "call",
                priority=priority,
            )
            self._broker.publish(publication, self._on_published)
        else:
            self._count_mirror_outcome(sent=False)

    def _on_published(self, outcome: PublishOutcome) -> None:
        self._count_mirror_outcome(outcome is PublishOutcome.CONFIRMED)

    def _count_mirror_outcome(self, sent: bool) -> None:
        self._sender.metrics.count("mirrored" if sent else "mirror_dropped")


DURABLE_MIRROR_TTL_MS = 60_000
"""Time to live of the mirrored copy of a durable call that has no deadline."""


def build_mirror_request(request: Request, message_id: str, delay: int = 0) -> Request:
    """Return a copy of `request` for mirroring, without a reply address.

    Args:
        request: The original request.
        message_id: The ID of the copy.
        delay: The delay of a durable call, in seconds. It extends the copy's time to live.
    """
    deadline_ms, remaining_ms = request.deadline_ms, request.remaining_ms
    if request.accepted_ms is not None and deadline_ms is None:
        remaining_ms = delay * 1000 + DURABLE_MIRROR_TTL_MS
        deadline_ms = request.accepted_ms + remaining_ms
    return request._replace(
        id=message_id, selector="", attempt=1, selector_misses=0, crash_count=0, verified_caller="", callback=b"",
        reply_copy_to="", mirrored=True, unversioned=False,
        deadline_ms=deadline_ms, remaining_ms=remaining_ms,
        key_generated=False,  # the response is discarded, so a copy is never reprocessed to obtain it
    )  # fmt: skip

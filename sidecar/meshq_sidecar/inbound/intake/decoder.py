"""Decodes the deliveries from durable queues, and disposes of those that cannot be decoded.

A delivery holds one request, or the result of a job with a callback. A delivery in a newer wire format is wrapped
in an *envelope* that names its original sender, and returns to the queue later (see `version_skew`). An
envelope fails the first decoding, because it is no request, and is then unwrapped and decoded again.
"""

import logging
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.jobs.results import Result
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.message import AttemptKey, CarriedValues, Request
from meshq.core.protocol.message_codec import CONTENT_TYPE, UnsupportedWireVersionError
from meshq.core.protocol.topology import parse_published_event
from meshq.core.protocol.wire import DecodeError
from meshq.core.selectors import Selector
from meshq.core.subscriptions.routing import matches_binding_pattern
from meshq.interfaces import Broker, Clock, Delivery
from meshq.messaging.interop.deliveries import get_stable_message_id
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.delivery.parser import decode_delivery, get_only_record, parse_request
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.delivery.version_skew import MAX_DEFERRAL_MS, unwrap_delivery
from meshq_sidecar.inbound.intake.senders import SenderCheck
from meshq_sidecar.inbound.routing.policy import InboundPolicy

logger = logging.getLogger(__name__)


class DecodedRequest(NamedTuple):
    """A request with its parsed version selector."""

    request: Request
    selector: Selector | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Decoder:
    """Decodes the deliveries to this service."""

    broker: Broker
    clock: Clock
    service: str
    verifies_callers: bool
    policy: InboundPolicy
    settlement: Settlement
    senders: SenderCheck

    def decode_or_settle(
        self, source: QueueSource, delivery: Delivery, can_accept: bool
    ) -> DecodedRequest | Result | None:
        """Return the delivery's request or job result.

        An undecodable delivery is deferred or dead-lettered, and None is returned. It is requeued instead if `can_accept`
        is False, which means that the consumer has unsubscribed or is out of memory.
        """
        if source.subscriber and _is_other_event(source.event_pattern, *delivery.published_to):
            delivery.user_id = ""
        has_external_publishers = source.format is not None
        if has_external_publishers and not self._may_hold_records(source, delivery):
            delivery.content_type = ""  # the body is then treated as an opaque payload
        try:
            return self._decode(source, delivery)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            if not can_accept:
                delivery.requeue()
                return None
            deferred_since_ms = unwrap_delivery(delivery) if self._may_be_envelope(delivery) else None
            if deferred_since_ms is None:  # not an envelope
                self._settle_undecodable(source, delivery, error, deferred_since_ms=None)
                return None
        # `delivery` now holds the message that was inside the envelope.
        try:
            return self._decode(source, delivery)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._settle_undecodable(source, delivery, error, deferred_since_ms)
            return None

    def normalize_request(self, delivery: Delivery, request: Request) -> Request:
        """Return the request as a durable one, without the state that only this service may set."""
        if not request.is_durable:  # it is from an external client, which may send identical messages
            request = request.to_durable(self.clock.mesh_ms()).with_delivery(may_recur=True)
            if delivery.message_id:  # otherwise it keeps its random ID, which an identical message does not share
                request = replace(request, id=get_stable_message_id(request))
        if request.durable_options.held is not None and delivery.user_id != self.broker.user:
            request = request.with_delivery(held=None)  # a caller must not jump the line by posing as the dispatcher
        if request.durable_options.values is not None and not self._is_own(delivery):
            request = request.with_delivery(values=CarriedValues())  # nor forge the result of a step
        return request

    def build_message(
        self, source: QueueSource, handle: DeliveryHandle, request: Request, selector: Selector | None
    ) -> Message:
        sender = self.senders.identify(handle.delivery, request.caller, request.verified_caller)
        reply_to = "" if request.event or request.mirrored else sender.authorize_reply_to(handle.delivery.reply_to)
        return Message(
            request=request,
            selector=selector,
            sender=sender,
            source=source,
            handle=handle,
            received_at=self.clock.monotonic(),
            reply_to=reply_to,
        )

    def _may_hold_records(self, source: QueueSource, delivery: Delivery) -> bool:
        """Return whether a delivery in a queue for external clients may be decoded as meshq's wire format.

        External clients can send any bytes, and a forged record could invoke any method and path of the app.
        """
        return not source.external_queue and delivery.user_id != "" and self._is_own(delivery)

    def _may_be_envelope(self, delivery: Delivery) -> bool:
        # Trust only this service's own envelopes: another user's could name any sender.
        return delivery.user_id == self.broker.user and delivery.content_type == CONTENT_TYPE

    def _is_own(self, delivery: Delivery) -> bool:
        """Return whether this service or an operator published the delivery. With a shared broker user, assume so."""
        return not self.verifies_callers or delivery.user_id in (self.service, OPERATOR_NAME)

    def _decode(self, source: QueueSource, delivery: Delivery) -> DecodedRequest | Result:
        record = get_only_record(decode_delivery(delivery, source))
        if source.holds_results and isinstance(record, Result):
            return record
        if (source.holds_results or source.holds_callbacks) and not self._is_own(delivery):  # a forged callback
            raise DecodeError(f"unexpected {type(record).__name__} from user {delivery.user_id!r} in the results queue")
        request, selector = parse_request(record, source)
        if request.waiting_result and not self._is_own(delivery):
            raise DecodeError(
                f"the job's result comes from user {delivery.user_id!r}: replay it if that is this service's"
            )
        if not request.target.isascii():  # it would become an invalid job
            raise DecodeError("the path has non-ASCII bytes, which a durable message may not have")
        return DecodedRequest(request, selector)

    def _settle_undecodable(
        self, source: QueueSource, delivery: Delivery, error: Exception, deferred_since_ms: int | None
    ) -> None:
        """Defer a permitted message with a newer wire version for an upgraded instance, and dead-letter any other."""
        now_ms = self.clock.mesh_ms()
        since_ms = now_ms if deferred_since_ms is None else min(deferred_since_ms, now_ms)
        if isinstance(error, UnsupportedWireVersionError):
            rejection = self.policy.check_publisher(delivery.user_id) if source.holds_jobs else None
            if rejection is not None:
                error = DecodeError(f"{error}; {rejection.detail}")
            elif (
                not source.ordered and now_ms < since_ms + MAX_DEFERRAL_MS
            ):  # later messages would overtake an ordered one
                if deferred_since_ms is None:
                    logger.error(
                        "deferring a message from queue %s until a newer sidecar can decode it: %s", source.queue, error
                    )
                self.settlement.defer_unsupported_version(delivery, source, str(error), since_ms)
                return
        self.settlement.dead_letter_undecodable(delivery, source, error)


def get_attempt_key(request: Request) -> AttemptKey:
    """Return the key that a decoded request shares with its redeliveries, even if its ID is random."""
    if request.is_durable:
        return request.attempt_key
    return replace(request.to_durable(now_ms=0), id=get_stable_message_id(request)).attempt_key


@lru_cache(maxsize=1024)
def _is_other_event(pattern: str, exchange: str, routing_key: str) -> bool:
    """Return whether a message was published as an event that the subscription does not match.

    It was then routed by a `CC` or `BCC` header, for which RabbitMQ 3.10 checks no permission.
    """
    event_topic = parse_published_event(exchange, routing_key)
    return event_topic is not None and not matches_binding_pattern(pattern, event_topic)

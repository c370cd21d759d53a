"""Decodes deliveries from durable queues, and passes each message on as a request or a result.

A message with a newer wire version is deferred (see version_skew.py), and any other undecodable message is
dead-lettered. A message that exceeds the intake memory budget is requeued.
"""

import logging
from contextlib import suppress
from typing import Protocol

from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.message import ErrorReply, Message, Request, Response
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError, UnsupportedWireVersionError
from meshq.core.selectors import Selector
from meshq.interfaces import Delivery
from meshq_sidecar.inbound.batch_delivery import share_delivery
from meshq_sidecar.inbound.durable.consumers import QueueConsumer
from meshq_sidecar.inbound.intake_budget import BODY_COPIES_IN_MEMORY, RESULT_COPIES_IN_MEMORY
from meshq_sidecar.inbound.message_parser import decode_delivery, parse_request
from meshq_sidecar.inbound.pipeline import InboundContext
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.version_skew import MAX_DEFERRAL_MS, unwrap_delivery

logger = logging.getLogger(__name__)


class DeliveryHandler(Protocol):
    """Receiver of decoded messages, implemented by `DurablePipeline`."""

    def on_request(
        self, consumer: QueueConsumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> None: ...
    def on_result(self, consumer: QueueConsumer, delivery: Delivery, message: Response | ErrorReply) -> None: ...
    def requeue_unstarted(
        self, consumer: QueueConsumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> None:
        """Return an unstarted message to its queue."""


class DeliveryDecoder:
    """Turns each delivery from a durable queue into calls to a `DeliveryHandler`."""

    def __init__(self, context: InboundContext, handler: DeliveryHandler) -> None:
        self._broker = context.broker
        self._clock = context.clock
        self._service = context.identity.service
        self._inbound_policy = context.policy
        self._settler = context.settler
        self._verifies_callers = context.verifies_callers
        self._handler = handler

    def on_delivery(self, consumer: QueueConsumer, delivery: Delivery) -> None:
        source = consumer.source
        delivery.queue = source.retry_queue or source.forwarded_from_queue or delivery.queue
        if source.path_template is not None and not self._is_trusted_publisher(source, delivery.user_id):
            delivery.content_type = ""
        # If there is no subscription, the message was already in transit when the consumer was cancelled.
        body_copy_count = RESULT_COPIES_IN_MEMORY if source.holds_results else BODY_COPIES_IN_MEMORY
        if consumer.subscription is None or not consumer.intake_budget.try_reserve(delivery, body_copy_count):
            self._requeue_unstarted(consumer, delivery)
            return
        try:
            self._decode_and_dispatch(consumer, delivery)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._on_undecodable(consumer, delivery, error)

    def _is_trusted_publisher(self, source: QueueSource, user: str) -> bool:
        """Return whether `user` may publish in meshq's wire format to a subscription for external AMQP clients.

        External AMQP clients can send arbitrary bytes, and a forged message in that format could invoke any method and
        path of the app.
        """
        if source.retry_queue or not user:
            return False
        return not self._verifies_callers or user in (self._service, OPERATOR_NAME)

    def _decode_and_dispatch(self, consumer: QueueConsumer, delivery: Delivery) -> None:
        source = consumer.source
        decoded_messages = [
            self._parse_results_queue_message(message, delivery, source)
            if source.holds_results
            else parse_request(message, source)
            for message in decode_delivery(delivery, source)
        ]
        shared_delivery = share_delivery(delivery, len(decoded_messages))
        for message, selector in decoded_messages:
            if isinstance(message, Request):
                self._handler.on_request(consumer, shared_delivery, message, selector)
            else:
                self._handler.on_result(consumer, shared_delivery, message)

    def _on_undecodable(self, consumer: QueueConsumer, delivery: Delivery, error: Exception) -> None:
        """Defer or dead-letter a message that could not be decoded.

        A message with a newer wire version is deferred for an upgraded instance, provided that its sender may call this
        service. All others are dead-lettered. Ordered queues never defer, because later messages would overtake the
        deferred one.
        """
        source, now_ms = consumer.source, self._clock.mesh_ms()
        # Trust only this service's own envelopes: another user's could name any sender.
        is_own_envelope = delivery.user_id == self._broker.user and delivery.content_type == CONTENT_TYPE
        first_deferred_ms = unwrap_delivery(delivery) if is_own_envelope else None
        deferred_since_ms = now_ms if first_deferred_ms is None else min(first_deferred_ms, now_ms)
        if first_deferred_ms is not None:
            try:
                self._decode_and_dispatch(consumer, delivery)
                return
            except Exception as inner_error:  # noqa: BLE001 - as above
                error = inner_error
        if isinstance(error, UnsupportedWireVersionError) and source.holds_calls:
            rejection = self._inbound_policy.check_publisher(delivery.user_id)
            if rejection is not None:
                error = DecodeError(f"{error}; {rejection.detail}")
        if (
            isinstance(error, UnsupportedWireVersionError)
            and not source.ordered
            and now_ms < deferred_since_ms + MAX_DEFERRAL_MS
        ):
            if first_deferred_ms is None:
                logger.error(
                    "deferring a message from queue %s until a newer sidecar can decode it: %s", source.queue, error
                )
            self._settler.defer_unsupported_version(delivery, source.topic, str(error), deferred_since_ms)
        else:
            self._settler.dead_letter_undecodable(delivery, source, error)

    def _requeue_unstarted(self, consumer: QueueConsumer, delivery: Delivery) -> None:
        """Return an unstarted message to its queue.

        A durable message is requeued. A request-reply call is republished instead, because the `redelivered` flag would
        imply that it may have started.
        """
        source = consumer.source
        if source.ordered and source.holds_calls:
            with suppress(DecodeError):  # the next instance dead-letters it
                (request, selector), *extra_messages = [
                    parse_request(message, source) for message in decode_delivery(delivery, source)
                ]
                if request.key and not (request.durable or extra_messages):
                    self._handler.requeue_unstarted(consumer, delivery, request, selector)
                    return
        if source.retry_queue and delivery.delivery_count:
            with suppress(ValueError):  # the next instance dead-letters it; only meshq sends batches
                (message,) = decode_delivery(delivery, source)
                request, selector = parse_request(message, source)
                self._handler.requeue_unstarted(consumer, delivery, request, selector)
                return
        delivery.requeue()

    def _parse_results_queue_message(
        self, message: Message, delivery: Delivery, source: QueueSource
    ) -> tuple[Request | Response | ErrorReply, Selector | None]:
        """Parse a message from the results queue: a result, or a callback request that is being retried or replayed.

        Raises:
            DecodeError: The message is an invalid request, or a request that another service published.
        """
        if isinstance(message, Response | ErrorReply):
            return message, None
        if self._verifies_callers and delivery.user_id not in (self._service, OPERATOR_NAME):
            raise DecodeError(
                f"unexpected {type(message).__name__} from user {delivery.user_id!r} in the results queue"
            )
        return parse_request(message, source)

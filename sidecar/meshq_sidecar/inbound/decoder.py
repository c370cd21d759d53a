"""Reads the deliveries of durable queues, and hands each message on as a request or a result. An unreadable message
waits for a later version of this sidecar (later.py), or is dead. A message without room goes back to its queue."""

import logging
from contextlib import suppress
from typing import Protocol

from meshq.core.names import OPERATOR
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Fault, LaterVersion, Message, Request, Response
from meshq.core.selectors import Selector
from meshq.interfaces import Delivery
from meshq_sidecar.inbound.consumers import Consumer
from meshq_sidecar.inbound.job import COPIES, COPIES_OF_RESULT, Source, asked, read, shared
from meshq_sidecar.inbound.pipeline import Common
from meshq_sidecar.inbound.version_skew import LONGEST_MS, unwrap

logger = logging.getLogger(__name__)


class DeliveryHandler(Protocol):
    """Implemented by durable.DurableMessages."""

    def on_request(
        self, consumer: Consumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> None: ...
    def on_result(self, consumer: Consumer, delivery: Delivery, message: Response | Fault) -> None: ...
    def turn_back(self, consumer: Consumer, delivery: Delivery, request: Request, selector: Selector | None) -> None:
        """Return a message that has not started."""


class Deliveries:
    def __init__(self, common: Common, handler: DeliveryHandler) -> None:
        self._broker = common.broker
        self._clock = common.clock
        self._service = common.identity.service
        self._policy = common.policy
        self._settler = common.settler
        self._proves = common.proves
        self._handler = handler

    def take(self, consumer: Consumer, delivery: Delivery) -> None:
        source = consumer.source
        delivery.queue = source.own_queue or source.forwarded_from or delivery.queue
        if source.template is not None and not self._is_of_the_mesh(source, delivery.user_id):
            delivery.content_type = ""
        # Without a subscription, the message was already on its way when the consumer was cancelled.
        copies = COPIES_OF_RESULT if source.results else COPIES
        if consumer.subscription is None or not consumer.intake.take(delivery, copies):
            self._turn_back(consumer, delivery)
            return
        try:
            self._take_all(consumer, delivery)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._on_unread(consumer, delivery, error)

    def _is_of_the_mesh(self, source: Source, user: str) -> bool:
        """Whether `user` may have sent a record of the mesh to a subscription for clients without meshq. Such clients
        may send any bytes, and a record could ask the app for any method and path."""
        if source.own_queue or not user:
            return False
        return not self._proves or user in (self._service, OPERATOR)

    def _take_all(self, consumer: Consumer, delivery: Delivery) -> None:
        source = consumer.source
        found = [
            self._among_results(message, delivery, source) if source.results else asked(message, source)
            for message in read(delivery, source)
        ]
        settled = shared(delivery, len(found))
        for message, selector in found:
            if isinstance(message, Request):
                self._handler.on_request(consumer, settled, message, selector)
            else:
                self._handler.on_result(consumer, settled, message)

    def _on_unread(self, consumer: Consumer, delivery: Delivery, error: Exception) -> None:
        """A message of a later wire version waits for an instance that can read it, if its sender may call this
        service. Any other unreadable message is dead. In an ordered queue both kinds are dead, because other messages
        would overtake a waiting one."""
        source, now_ms = consumer.source, self._clock.mesh_ms()
        # Another user's envelope could name any sender.
        is_own = delivery.user_id == self._broker.user and delivery.content_type == CONTENT_TYPE
        wrapped_ms = unwrap(delivery) if is_own else None
        since_ms = now_ms if wrapped_ms is None else min(wrapped_ms, now_ms)
        if wrapped_ms is not None:
            try:
                self._take_all(consumer, delivery)
                return
            except Exception as inner:  # noqa: BLE001 - as above
                error = inner
        if isinstance(error, LaterVersion) and source.calls:
            refusal = self._policy.refusal_unread(delivery.user_id)
            if refusal is not None:
                error = DecodeError(f"{error}; {refusal.detail}")
        if isinstance(error, LaterVersion) and not source.ordered and now_ms < since_ms + LONGEST_MS:
            if wrapped_ms is None:
                logger.error("a message of %s waits for a later version of this sidecar: %s", source.queue, error)
            self._settler.put_off(delivery, source.topic, str(error), since_ms)
        else:
            self._settler.bury_unread(delivery, source, error)

    def _turn_back(self, consumer: Consumer, delivery: Delivery) -> None:
        """A durable message is requeued. A waited call is sent to its queue again, because a requeue would mean that it
        may have started."""
        source = consumer.source
        if source.ordered and source.calls:
            with suppress(DecodeError):  # the next instance buries it
                (request, selector), *others = [asked(message, source) for message in read(delivery, source)]
                if request.key and not (request.durable or others):
                    self._handler.turn_back(consumer, delivery, request, selector)
                    return
        if source.own_queue and delivery.deliveries:
            with suppress(ValueError):  # the next instance buries it; only meshq sends packs
                (message,) = read(delivery, source)
                request, selector = asked(message, source)
                self._handler.turn_back(consumer, delivery, request, selector)
                return
        delivery.requeue()

    def _among_results(
        self, message: Message, delivery: Delivery, source: Source
    ) -> tuple[Request | Response | Fault, Selector | None]:
        """The queue of results also holds callbacks that are tried again. Raises DecodeError."""
        if isinstance(message, Response | Fault):
            return message, None
        if self._proves and delivery.user_id != self._service:
            raise DecodeError(f"a {type(message).__name__} of {delivery.user_id!r} lies in the queue for results")
        return asked(message, source)

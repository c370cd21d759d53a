"""The layers for messages from external AMQP clients, whose conventions a `Format` describes.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.delivery.decisions import Completion, Forward, SendToDeadLetters, decide_after_rejection
from meshq.core.errors import Problem, ProblemError
from meshq.core.http.messages import HttpResponse
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import Request
from meshq.core.traffic.message_size import response_too_large
from meshq.interfaces import Broker, Clock, PublishOutcome
from meshq.interfaces.format import Format
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.delivery.settlement import Settlement


async def unwrap(message_format: Format, inner: Serve, message: Message) -> Attempt:
    """Extract the request from the client's own message format, or dead-letter a malformed message."""
    request, error = message_format.unwrap(message.request)
    if error:
        return Attempt(request, SendToDeadLetters(dead_letters.UNDECODABLE, error))
    return await inner(replace(message, request=request))


@dataclass(frozen=True, slots=True, kw_only=True)
class ExternalMessages:
    """The layer `translate`."""

    broker: Broker
    clock: Clock
    settlement: Settlement

    async def translate(self, message_format: Format, inner: Serve, message: Message) -> Attempt:
        """Give the message its method and path, and send the app's response to a client that waits for it."""
        try:
            request = message_format.route(message.request)
        except ProblemError as error:
            return Attempt(message.request, decide_after_rejection(message.request, error.problem))
        if delay_seconds := message_format.get_delay_seconds(request, self.clock.mesh_ms()):
            # The message is not due yet. An empty `queue` returns it to its own queue after the delay.
            return Attempt(request, Forward(queue="", delay_seconds=delay_seconds))
        attempt = await inner(replace(message, request=request))
        response = attempt.decision.response if isinstance(attempt.decision, Completion) else attempt.outcome
        if not isinstance(response, HttpResponse | Problem):
            return attempt
        # Such a client receives error responses too. But some publishers set `reply_to` without consuming replies, so the
        # retry policy's decision stands unless the reply is delivered.
        if await self._try_reply(message_format, message, request, response):
            attempt.decision = Completion(response)
        return attempt

    async def _try_reply(
        self,
        message_format: Format,
        message: Message,
        request: Request,
        response: HttpResponse | Problem,
    ) -> bool:
        """Return whether the client expects a reply, and the broker has confirmed it."""
        reply = message_format.encode_reply(request, message.handle.delivery.reply_to, response)
        if reply is None:
            return False
        message.handle.activate()  # a pause or a drain must not requeue the message while its reply is published
        outcome = await self.settlement.publish_reply(reply)
        if outcome is PublishOutcome.TOO_LARGE and isinstance(response, HttpResponse):
            problem = response_too_large(len(response.body), self.broker.max_message_bytes or 0)
            return await self._try_reply(message_format, message, request, problem)
        return outcome is PublishOutcome.CONFIRMED

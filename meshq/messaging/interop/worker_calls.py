"""The life of a request-reply call to an external AMQP worker: publish once, and await the reply or the deadline.

A sidecar asks the caller before it starts a queued call, but an external worker starts whatever it receives. The call
is therefore never resent, because it might run twice, and it cannot be cancelled. Its reply waits in a replicated queue
while the caller changes its broker node.
"""

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Any

from meshq.core.backoff import iter_backoff
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.messages import HttpResponse
from meshq.core.protocol.declarations import worker_reply_topology
from meshq.core.protocol.topology import reply_queue
from meshq.core.protocol.wire import DecodeError
from meshq.core.traffic.message_size import request_too_large
from meshq.core.traffic.sinks import ExternalWorker
from meshq.interfaces import Delivery, Publication
from meshq.messaging.calls import error_responses
from meshq.messaging.calls.inbox import Inbox
from meshq.messaging.calls.outbox import Outbox
from meshq.messaging.calls.pending import DEADLINE_PASSED, AwaitedCall, NativeReply, Signal
from meshq.messaging.interop.amqp_mapping import ConversionError, to_http_response
from meshq.messaging.interop.celery import decode_task_result
from meshq.messaging.interop.publications import explain_unroutable_worker_call
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks

REPLY_PREFETCH = 256
FIRST_QUEUE_CHECK_SECONDS = 0.25
MAX_QUEUE_CHECK_SECONDS = 2.0


class WorkerClient:
    """Sends calls to external workers, whose replies may have at most `max_reply_bytes`."""

    def __init__(
        self, sender: Sender, inbox: Inbox, outbox: Outbox, tasks: BackgroundTasks, max_reply_bytes: int
    ) -> None:
        self._sender = sender
        self._calls = inbox.external_calls
        self._outbox = outbox
        self._tasks = tasks
        self._max_reply_bytes = max_reply_bytes
        self._reply_queue = reply_queue(sender.service, sender.instance, suffix=f"workers-{sender.inbox}")
        self._opening: asyncio.Task[None] | None = None
        self._has_reply_queue = False

    def call(self, call: AwaitedCall, worker: ExternalWorker, properties: dict[str, Any]) -> Awaitable[HttpResponse]:
        """Admit a call, and return its coroutine, which must be awaited. Both can raise `ProblemError`."""
        if problem := self._calls.admit(call):
            raise ProblemError(problem)
        if self._opening is None:  # a service that only sends jobs needs no queue
            self._opening = self._tasks.start(self._open_reply_queue(), "open the queue for workers' replies")
        return self._run(call, worker, properties)

    async def _open_reply_queue(self) -> None:
        """Start to consume replies, and wake the calls once the queue exists. An earlier reply would be dropped."""
        broker = self._sender.broker
        await broker.declare(worker_reply_topology(self._reply_queue))
        broker.subscribe(self._reply_queue, REPLY_PREFETCH, self._on_reply)
        delays = iter_backoff(FIRST_QUEUE_CHECK_SECONDS, MAX_QUEUE_CHECK_SECONDS)
        while not await self._is_declared():  # noqa: ASYNC110 - without a connection, `declare` returns at once
            await asyncio.sleep(next(delays))
        self._has_reply_queue = True
        for call in self._calls:
            call.post(Signal.BROKER_CHANGED)

    async def _is_declared(self) -> bool:
        return any(stats.ready is not None for stats in await self._sender.broker.stats([self._reply_queue]))

    def _on_reply(self, delivery: Delivery) -> None:
        """The sender is not authenticated, because only a client that received the call can know its random ID."""
        delivery.ack()
        call = self._calls.get(delivery.correlation_id)
        if call is None:
            self._sender.metrics.count("late_reply")
        else:
            call.post(NativeReply(delivery))

    async def _run(self, call: AwaitedCall, worker: ExternalWorker, properties: dict[str, Any]) -> HttpResponse:
        build_publication = partial(self._build_publication, call, properties)
        try:
            while not (self._has_reply_queue and self._outbox.try_publish(call, build_publication)):
                event = await call.receive()  # the call is woken when it should try again
                if isinstance(event, Problem):
                    raise ProblemError(event)
            return await self._await_reply(call, worker)
        except ProblemError as error:
            if error.problem is not DEADLINE_PASSED:
                raise
            return error_responses.explain_worker_timeout(call, self._sender).as_response()
        finally:
            self._outbox.forget(call)
            self._calls.release(call)

    def _build_publication(self, call: AwaitedCall, properties: dict[str, Any], remaining_ms: int) -> Publication:
        broker = self._sender.broker
        if broker.max_message_bytes is not None and len(call.encoded_message) > broker.max_message_bytes:
            raise ProblemError(request_too_large(len(call.encoded_message), broker.max_message_bytes))
        return Publication(
            exchange=call.destination.exchange,
            routing_key=call.destination.key,
            body=call.encoded_message,
            message_id=call.id,
            kind="call",
            reply_to=self._reply_queue,
            expiration_ms=remaining_ms,
            priority=call.app_request.priority,
            native_properties=properties | {"correlation_id": call.id},
        )

    async def _await_reply(self, call: AwaitedCall, worker: ExternalWorker) -> HttpResponse:
        response = None
        while response is None:
            match event := await call.receive():
                case NativeReply(delivery):
                    response = self._decode_reply(worker, delivery)
                case Problem():
                    raise ProblemError(event)
                case Signal.UNROUTABLE:
                    self._sender.metrics.count("unroutable")
                    exchange, routing_key, _ = call.destination
                    raise ProblemError(explain_unroutable_worker_call(worker.service, exchange, routing_key))
        return response

    def _decode_reply(self, worker: ExternalWorker, delivery: Delivery) -> HttpResponse | None:
        """Return None for an intermediate reply, after which the final one is still to come."""
        size = len(delivery.body)
        if size > self._max_reply_bytes:
            reason = f"the reply has {size} bytes, and the limit is {self._max_reply_bytes} (MESHQ_MAX_BODY)"
            return _invalid_reply_response(worker, reason)
        try:
            if worker.celery:
                return decode_task_result(delivery.body)
            return to_http_response(delivery.properties(), delivery.body)
        except (DecodeError, ConversionError) as error:
            return _invalid_reply_response(worker, str(error))


def _invalid_reply_response(worker: ExternalWorker, reason: str) -> HttpResponse:
    return Problem(Code.BAD_GATEWAY, f"{worker.service} replied, but {reason}", retryable=False).as_response()

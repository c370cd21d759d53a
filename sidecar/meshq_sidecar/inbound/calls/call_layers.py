"""The layers that only request-reply calls have.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
`inbound.stacks` gives the layers' order. Three values describe how a call ends:

- The *outcome* (`Attempt.outcome`) is what came back from the app: a response or a transport failure.
- `InboundCall.early_decision` comes from outside the layers: the caller has cancelled the call, or this
  instance has stopped taking calls. If the call has not started, its task is cancelled too.
- The *decision* (`Attempt.decision`) is what `CallReceiver` must do: reply, drop the call, or return it to its caller
  for another instance. `NOT_READY` is such a return.

A call arrives with a *place*: either a slot (one of the app's concurrent requests) or a position in the line for a
slot.
"""

import asyncio
from dataclasses import dataclass

from meshq.core.delivery.decisions import (
    NOT_READY,
    CallDecision,
    CancelRequest,
    StartAttempt,
    decide_after_call,
    decide_before_call,
)
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.grpc import GRPC
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.http.streams import BodyStream
from meshq.interfaces import Clock
from meshq.messaging.calls.streams import BODY_TOO_LARGE_ERROR
from meshq_sidecar.inbound.admission.call_line import MAX_SLOT_WAIT_SECONDS
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.calls.grpc import GrpcCalls
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.routing.policy import InboundPolicy


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLayers:
    """The layers `decide` and `admit`."""

    clock: Clock
    identity: InstanceIdentity
    policy: InboundPolicy
    admission: Admission
    grpc: GrpcCalls

    async def decide(self, inner: Serve, message: Message) -> Attempt:
        """Make sure that the attempt has a decision, derived from a `ProblemError`, `early_decision` or the outcome."""
        call = message.call
        request = message.request
        assert call is not None
        attempt = None
        if self.admission.stop_reason:
            call.interrupt(NOT_READY)
        if not call.is_interrupted:
            task = asyncio.current_task()
            assert task is not None
            call.task = task  # lets `call.interrupt` cancel the waits in the lower layers
            try:
                attempt = await inner(message)
            except ProblemError as error:
                return Attempt(request, error.problem)
            except asyncio.CancelledError:
                # Absorb only the cancellation by `InboundCall.interrupt`. Any other is the sidecar's shutdown.
                if call.early_decision is None or task.uncancel() > 0:
                    raise
            finally:
                call.task = None
        if attempt is None:  # interrupted before the app received the call
            return Attempt(request, call.early_decision, started_at=self.clock.monotonic())
        outcome = attempt.outcome
        if attempt.decision is not None or outcome is None:  # a lower layer has decided
            return attempt
        if isinstance(outcome, HttpResponse):
            attempt.decision = outcome
        elif call.is_interrupted:  # the caller has cancelled the running call, and needs no error
            attempt.decision = CancelRequest()
        else:
            attempt.decision = self._decide_after_failure(message, outcome)
        return attempt

    def _decide_after_failure(self, message: Message, failure: RequestFailure) -> CallDecision:
        upload = message.body_stream
        if upload is not None and upload.error:  # the app is not to blame
            return explain_broken_upload(self.policy, upload)
        can_resend = upload is None or not upload.is_started
        retry_policy = self.policy.get_retry_policy(message.request, message.source.path)
        return decide_after_call(message.request, failure, retry_policy.attempts, can_resend)

    async def admit(self, inner: Serve, message: Message) -> Attempt:
        """Start the call once it has a slot, unless it has expired or is for another version."""
        call = message.call
        request = message.request
        clock = self.clock
        assert call is not None
        with call.place as place:
            if not place.has_slot and not await place.acquire_slot(MAX_SLOT_WAIT_SECONDS):
                return Attempt(request, NOT_READY, started_at=clock.monotonic())
            remaining_ms = message.get_remaining_ms(self.clock)
            decision = decide_before_call(request, message.selector, self.identity.version, remaining_ms)
            if not isinstance(decision, StartAttempt):
                return Attempt(request, decision, started_at=clock.monotonic())
            call.started_at = clock.monotonic()
            if request.protocol == GRPC:
                attempt = await self.grpc.run_grpc_call(inner, message, remaining_ms)
            else:
                attempt = await inner(message)
            response = attempt.outcome
            if isinstance(response, HttpResponse):
                self.admission.call_memory.reserve_response(message.handle.delivery, response)
                if response.stream is not None:
                    call.response_stream = response.stream
                    self._count_as_open_stream(message.source.topic, response.stream)
            return attempt

    def _count_as_open_stream(self, topic: str, body: BodyStream) -> None:
        self.admission.add_open_stream(topic)
        body.add_done_callback(lambda _: self.admission.remove_open_stream(topic))


def explain_broken_upload(policy: InboundPolicy, upload: BodyStream) -> Problem:
    is_too_large = upload.error == BODY_TOO_LARGE_ERROR
    return policy.stream_too_large if is_too_large else Problem(Code.BAD_REQUEST, upload.error)

"""The layers that only request-reply calls have.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
`inbound.stacks` gives the layers' order. Three values describe how a call ends:

- The *outcome* (`Attempt.outcome`) is what came back from the app: a response or a transport failure.
- An *interruption* (`InboundCall.interruption`) comes from outside the layers: the caller has cancelled the call, or
  this instance has stopped taking calls. If the call has not started, its task is cancelled too.
- The *decision* (`Attempt.decision`) is what `CallReceiver` must do: reply, drop the call, or release it, which returns
  it to its caller for another instance. `NOT_READY` is such a release.

A call arrives with a *place*: either a slot (one of the app's concurrent requests) or a position in the line for a
slot.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from meshq.core.delivery.decisions import (
    NOT_READY,
    CallDecision,
    CancelRequest,
    StartAttempt,
    decide_after_call,
    decide_before_call,
)
from meshq.core.delivery.poison_requests import PoisonRequestDetector
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.grpc import GRPC
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.core.protocol.message import Request
from meshq.core.streams import BodyStream
from meshq.messaging.calls.streams import BODY_TOO_LARGE_ERROR
from meshq.runtime.tasks import wait_for_event
from meshq_sidecar.inbound.admission.call_line import MAX_WAIT_SECONDS
from meshq_sidecar.inbound.calls.grpc import run_grpc_call
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.message import Attempt, Message, Serve

logger = logging.getLogger(__name__)

SUSPECT_DELAY_SECONDS = 0.25
"""How long a suspected poison request waits for the app to be idle, and then at most delays the next one."""
SUSPECT_POLL_SECONDS = 0.05


async def decide(context: InboundContext, inner: Serve, message: Message) -> Attempt:
    """Make sure that the attempt has a decision, derived from a `ProblemError`, an interruption or the outcome."""
    call = message.call
    request = message.request
    assert call is not None
    attempt = None
    if context.admission.stop_reason:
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
            # Absorb only the interruption's own cancellation. Any other is the sidecar's shutdown.
            if call.interruption is None or task.uncancel() > 0:
                raise
        finally:
            call.task = None
    if attempt is None:  # interrupted before the app received the call
        return Attempt(request, call.interruption, started_at=context.clock.monotonic())
    outcome = attempt.outcome
    if attempt.decision is not None or outcome is None:  # a lower layer has decided
        return attempt
    if isinstance(outcome, HttpResponse):
        attempt.decision = outcome
    elif call.is_interrupted:  # the caller has cancelled the running call, and needs no error
        attempt.decision = CancelRequest()
    else:
        attempt.decision = _decide_after_failure(context, message, outcome)
    return attempt


def _decide_after_failure(context: InboundContext, message: Message, failure: RequestFailure) -> CallDecision:
    upload = message.body_stream
    if upload is not None and upload.error:  # the app is not to blame
        return explain_broken_upload(context, upload)
    can_resend = upload is None or not upload.is_started
    return decide_after_call(message.request, failure, context.policy.retry_policy.attempts, can_resend)


def explain_broken_upload(context: InboundContext, upload: BodyStream) -> Problem:
    is_too_large = upload.error == BODY_TOO_LARGE_ERROR
    return context.policy.stream_too_large if is_too_large else Problem(Code.BAD_REQUEST, upload.error)


async def admit(context: InboundContext, inner: Serve, message: Message) -> Attempt:
    """Start the call once it has a slot, unless it has expired or is for another version."""
    call = message.call
    request = message.request
    clock = context.clock
    assert call is not None
    with call.place as place:
        if not place.has_slot and not await place.acquire_slot(MAX_WAIT_SECONDS):
            return Attempt(request, NOT_READY, started_at=clock.monotonic())
        remaining_ms = context.get_remaining_ms(request, message.received_at)
        decision = decide_before_call(request, message.selector, context.identity.version, remaining_ms)
        if not isinstance(decision, StartAttempt):
            return Attempt(request, decision, started_at=clock.monotonic())
        call.started_at = clock.monotonic()
        if request.protocol == GRPC:
            attempt = await run_grpc_call(context, inner, message, remaining_ms)
        else:
            attempt = await inner(message)
        response = attempt.outcome
        if isinstance(response, HttpResponse):
            context.admission.memory.reserve_response(message.lease.delivery, response)
            if response.stream is not None:
                call.response_stream = response.stream
                _count_as_open_stream(context, message.source.topic, response.stream)
        return attempt


def _count_as_open_stream(context: InboundContext, topic: str, body: BodyStream) -> None:
    context.add_open_stream(topic)
    body.add_done_callback(lambda _: context.remove_open_stream(topic))


class IsolatePoisonRequests:
    """A layer that separates the requests that have crashed the app from all others, and finally blocks them.

    A *suspect* is a call with the same method and path as a request that was running during a recent crash of the app.
    A normal response clears the suspicion. `PoisonRequestDetector` keeps that history, and decides when to block.

    Args:
        context: The dependencies of inbound delivery.
        list_running: Returns the calls that the app is handling.
    """

    def __init__(self, context: InboundContext, list_running: Callable[[], list[Request]]) -> None:
        self._context = context
        self._clock = context.clock
        self._list_running = list_running
        self._detector = PoisonRequestDetector()
        self._last_suspect_at = 0.0
        """When the latest suspect started; 0 once the app has responded to it."""
        self._waiting_suspects: dict[asyncio.Event, None] = {}
        """The events that wake the waiting suspects, oldest first."""

    def __call__(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        has_recent_crash = self._detector.has_recent_crash(self._clock.monotonic())
        if has_recent_crash and self._detector.get_crash_count(message.request) > 0:
            return self._run_suspect(inner, message)
        return self._run(inner, message)

    async def _run(self, inner: Serve, message: Message) -> Attempt:
        """Run a call, and report its response or a possible crash to the detector."""
        attempt = await inner(message)
        outcome = attempt.outcome
        if isinstance(outcome, HttpResponse):
            self._detector.record_response(message.request)
        elif isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_BROKEN:
            in_flight = self._context.app_client.last_reset_burst.in_flight_count
            self._context.tasks.start(self._record_if_crash(message.request, in_flight), "check the app")
        return attempt

    async def _record_if_crash(self, request: Request, in_flight: int) -> None:
        """Record a crash if the app has died. A broken connection is no proof: many apps reject requests that way."""
        if not await self._context.has_app_died():
            return
        seconds = self._detector.record_crash(request, in_flight, self._clock.monotonic())
        if seconds is not None:
            logger.warning(
                "poison request detected: the app crashes on every %s %s; blocking it for %g s",
                request.method,
                request.target.partition(b"?")[0].decode("latin-1"),
                seconds,
            )

    async def _run_suspect(self, inner: Serve, message: Message) -> Attempt:
        request = message.request
        await self._wait_for_turn(message)
        now = self._clock.monotonic()
        if block_reason := self._detector.get_block_reason(request, now):
            return Attempt(request, Problem(Code.BAD_GATEWAY, block_reason, retryable=False), started_at=now)
        if not self._detector.get_crash_count(request):
            return await self._run(inner, message)
        self._last_suspect_at = now
        attempt = await self._run(inner, message)
        if isinstance(attempt.outcome, HttpResponse) and self._last_suspect_at == now:
            # A crash can leave hundreds of suspects, so they follow each other at the app's own speed.
            self._last_suspect_at = 0.0
            if self._waiting_suspects:
                next(iter(self._waiting_suspects)).set()
        return attempt

    async def _wait_for_turn(self, message: Message) -> None:
        """Poll until the suspect is cleared, blocked or allowed to start."""
        request = message.request
        arrived_at = self._clock.monotonic()
        assert message.call is not None
        wakeup = asyncio.Event()
        self._waiting_suspects[wakeup] = None
        try:
            while self._detector.get_crash_count(request):
                block_reason = self._detector.get_block_reason(request, self._clock.monotonic())
                if block_reason or self._may_start_suspect(request, arrived_at):
                    return
                # Free the place, so that other calls can use it during the wait. Only the first `leave` has an effect,
                # and `admit` rejoins the line when the suspect starts.
                message.call.place.leave()
                await wait_for_event(wakeup, SUSPECT_POLL_SECONDS)
                wakeup.clear()
        finally:
            del self._waiting_suspects[wakeup]

    def _may_start_suspect(self, request: Request, arrived_at: float) -> bool:
        """Return whether the app is idle and has responded since its crash, or the suspect has waited long enough.

        A suspect should run alone, because a crash then harms no other call and identifies its cause.
        """
        running = self._list_running()
        if not (running or self._detector.is_app_suspect):
            return True
        crashes_on_this_path = self._detector.get_crash_count(request)
        has_waited = self._clock.monotonic() - max(arrived_at, self._last_suspect_at) >= SUSPECT_DELAY_SECONDS
        # `other.crash_count` travels with one call, and counts the crashes that hit its own attempts on any instance.
        # Such a call is on its last attempt, so a suspect whose path has crashed this app more often must wait for it.
        endangers_retry = any(0 < other.crash_count < crashes_on_this_path for other in running)
        return has_waited and not endangers_retry

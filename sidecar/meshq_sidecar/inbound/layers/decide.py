"""Applies the retry policy to jobs, events and callbacks.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`. The
attempt's *outcome* is the app's response or the transport failure. Its *decision* is what happens to the message, such
as a retry or a dead letter.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import (
    Completion,
    Requeue,
    RetryAfterDelay,
    SendToDeadLetters,
    decide_after_durable,
    decide_after_rejection,
    reject_wait,
)
from meshq.core.errors import ProblemError
from meshq.core.http.messages import FailureKind, HttpResponse, RequestFailure, get_header
from meshq.core.protocol.topology import parse_subscription_name
from meshq.interfaces import Clock
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.admission.prefetch_size import SLOW_JOB_SECONDS
from meshq_sidecar.inbound.app_io.app_client import AppClient
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.routing.releases import ReleaseRouter

_WAIT_REFUSAL = (
    "only a job without an ordering key can wait, and no event, callback or message from an external client: let this "
    "handler send such a job"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Decider:
    """The layer `decide`."""

    clock: Clock
    policy: InboundPolicy
    releases: ReleaseRouter
    admission: Admission
    app_client: AppClient
    has_app_died: Callable[[], Awaitable[bool]]
    rng: Callable[[], float]

    async def decide(self, inner: Serve, message: Message) -> Attempt:
        """Turn the app's response, or a lower layer's `ProblemError`, into the decision on how to settle the message."""
        try:
            attempt = await inner(message)
        except ProblemError as error:
            return Attempt(message.request, decide_after_rejection(message.request, error.problem))
        outcome = attempt.outcome
        if attempt.decision is not None or outcome is None:  # a lower layer has decided
            return attempt
        if isinstance(outcome, HttpResponse) and is_completed(outcome.status):
            attempt.decision = Completion(outcome)
            return attempt
        if self.admission.is_draining and await self._is_cut_short(outcome):
            attempt.decision = Requeue()
            attempt.is_interrupted = True
            return attempt
        if _may_lack_path(message, outcome) and (retry := self.releases.retry_elsewhere(message, attempt.request)):
            attempt.decision = retry
            return attempt
        if isinstance(outcome, RequestFailure):
            outcome = _suggest_write_timeout(outcome, attempt.duration_seconds)
        is_shared_failure = await self.app_client.has_process_crashed(outcome)
        policy = self.policy.get_retry_policy(message.request, message.source.path)
        now_ms = self.clock.mesh_ms()
        decision = decide_after_durable(
            request=attempt.request,
            outcome=outcome,
            retry_policy=policy,
            jitter=self.rng(),
            now_ms=now_ms,
            shared_failure=is_shared_failure,
        )
        if isinstance(decision, RetryAfterDelay) and decision.wait is not None and not message.can_wait:
            decision = reject_wait(_WAIT_REFUSAL)
        attempt.decision = _explain_404(message, decision) if isinstance(decision, SendToDeadLetters) else decision
        return attempt

    async def _is_cut_short(self, outcome: HttpResponse | RequestFailure) -> bool:
        """Return whether the app or the sidecar may have ended an attempt only because it is stopping."""
        if isinstance(outcome, RequestFailure):
            return outcome.kind in (FailureKind.CONNECTION_BROKEN, FailureKind.CANCELLED)
        if outcome.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return False
        # uvicorn returns 500 for a cancelled handler, and nginx 502 for a lost worker. Without meshq's preStop hook, only a
        # probe shows that the app is stopping.
        return self.admission.is_app_stopping or await self.has_app_died()


def _may_lack_path(message: Message, outcome: HttpResponse | RequestFailure) -> bool:
    """Return whether a job or a callback has got a 404 that may come from the app's router. A handler can mark its own."""
    is_job = message.source.holds_jobs and message.request.is_job
    if not ((is_job or message.source.holds_callbacks) and isinstance(outcome, HttpResponse)):
        return False
    names = (b"meshq-retry", b"meshq-retry-state")
    return outcome.status == HTTPStatus.NOT_FOUND and not any(get_header(outcome.headers, name) for name in names)


def _suggest_write_timeout(failure: RequestFailure, seconds: float) -> RequestFailure:
    if failure.kind is not FailureKind.CONNECTION_BROKEN or seconds < SLOW_JOB_SECONDS:
        return failure
    hint = (
        f"after {seconds:.0f} s: unless it has crashed, raise its HTTP server's own timeout, such as Go's WriteTimeout"
    )
    return failure._replace(detail=f"{failure.detail} {hint}")


def _explain_404(message: Message, decision: SendToDeadLetters) -> SendToDeadLetters:
    path = message.source.path
    subscription = parse_subscription_name(message.handle.delivery.queue)
    if path is None or subscription is None or decision.status != HTTPStatus.NOT_FOUND:
        return decision
    _, name = subscription
    return decision._replace(
        detail=f"the app returned 404 for {path.decode('latin-1')}, the path of subscription {name}: "
        "correct the path, or delete the subscription"
    )

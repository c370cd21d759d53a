"""The path of every message to the app: received, admitted, waiting for room, at the app, settled.

Waited calls (waited.py) and durable messages (durable.py) share it. They differ in which message is next when there is
room, and in how a message is settled: a waited call is answered, while a durable message is acknowledged only after the
broker has confirmed everything that follows from it."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from meshq.core.delivery.decisions import StartAttempt, get_remaining_ms
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.diagnostics.journal import Journal, matches_id
from meshq.core.errors import Problem
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.core.selectors import Selector
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Tracer
from meshq.messaging.sender import UNVERIFIED_CALLER_KEY
from meshq_sidecar.inbound.app_client import AppClient
from meshq_sidecar.inbound.idempotency import ClaimAcquired, ClaimResult, IdempotencyGuard, StoredResponse
from meshq_sidecar.inbound.job import (
    InboundPolicy,
    InstanceIdentity,
    IntakeBudget,
    Job,
    SenderIdentity,
    identify_sender,
)
from meshq_sidecar.inbound.settlement import Settler

JobT = TypeVar("JobT", bound=Job)
DecisionT = TypeVar("DecisionT")


class InboundContext(NamedTuple):
    broker: Broker
    clock: Clock
    metrics: Metrics
    identity: InstanceIdentity
    policy: InboundPolicy
    """Who may call, and how often a message is tried."""
    intake: IntakeBudget
    app: AppClient
    idempotency: IdempotencyGuard
    settler: Settler
    journal: Journal
    tracer: Tracer | None

    @property
    def verifies_callers(self) -> bool:
        """Whether every service has a broker user of its own name, so that the broker proves who sent a message."""
        return self.broker.user == self.identity.service


class InboundPipeline(ABC, Generic[JobT, DecisionT]):
    """J is the type of the jobs, D that of core/delivery/decisions.py's decisions about them."""

    def __init__(self, context: InboundContext) -> None:
        self._broker = context.broker
        self._clock = context.clock
        self._metrics = context.metrics
        self._identity = context.identity
        self._policy = context.policy
        self._intake = context.intake
        self._app = context.app
        self._idempotency = context.idempotency
        self._settler = context.settler
        self._journal = context.journal
        self._tracer = context.tracer
        self._served_by = str(context.identity)
        self._verifies_callers = context.verifies_callers
        self._awaiting_claim: set[JobT] = set()
        """Jobs that wait for the store's verdict on their idempotency key."""
        self._running: set[JobT] = set()
        self._on_idle: Callable[[], None] | None = None

    @property
    def in_flight(self) -> int:
        return len(self._running)

    @property
    def in_flight_requests(self) -> Iterator[Request]:
        return (job.request for job in self._running)

    def find(self, message_id: str) -> Iterator[tuple[JobT, bool]]:
        """The jobs whose id matches `message_id` (core/diagnostics/journal.py), and whether each is at the app."""
        for started, jobs in ((True, self._running), (False, self._unstarted_jobs)):
            yield from ((job, started) for job in jobs if matches_id(job.request.id, message_id))

    @property
    @abstractmethod
    def _unstarted_jobs(self) -> Iterable[JobT]: ...

    def _identify_sender(self, request: Request, delivery: Delivery) -> SenderIdentity:
        sender = identify_sender(request, delivery.user_id, self._identity.service, self._verifies_callers)
        if (
            self._verifies_callers
            and not sender.verified
            and self._settler.find_denial(REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY) is not None
        ):
            return sender._replace(accepts_replies=False)
        return sender

    # --- admitted -----------------------------------------------------------------------------------------------------------

    def _check_admission(self, job: JobT) -> Problem | None:
        rejection = self._policy.check_caller(job.sender) if job.source.holds_calls else None
        return rejection or self._intake.check_body_size(job.request)

    # --- waiting for room ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def _enqueue(self, job: JobT) -> None:
        """Begin the job as soon as there is room, which may be now."""

    @abstractmethod
    def _pop_next_job(self) -> JobT | None:
        """Take the next of the waiting jobs that may begin."""

    def _dispatch_next(self) -> bool:
        job = self._pop_next_job()
        if job is not None:
            self._dispatch(job)
        self.notify_if_idle()
        return job is not None

    def _dispatch(self, job: JobT) -> None:
        if not job.delivery.can_settle:
            self._abandon(job)
            return
        decision = self._decide_start(job, job.selector)
        if not isinstance(decision, StartAttempt):
            self._record_attempt(job, None, decision)
            self._settle(job, decision)
        elif job.claim_token is None and should_deduplicate(job.request):
            self._awaiting_claim.add(job)
            on_result, is_needed = partial(self._on_claim_result, job), lambda: job in self._awaiting_claim
            self._idempotency.claim(
                job.request, job.source.topic, job.sender.idempotency_scope, on_result, job.source.subscriber, is_needed
            )
        else:
            self._send_to_app(job)

    @abstractmethod
    def _decide_start(self, job: JobT, selector: Selector | None) -> StartAttempt | DecisionT:
        """Whether the job may start."""

    def _remaining_ms(self, job: JobT) -> int | None:
        if job.request.remaining_ms is None and job.request.deadline_ms is None:
            return None
        queued_ms = int((self._clock.monotonic() - job.received_at) * 1000)
        return get_remaining_ms(job.request, self._clock.mesh_ms(), self._clock.is_synchronized, queued_ms)

    @abstractmethod
    def _abandon(self, job: JobT) -> None:
        """The job has not started and its connection is lost, so the broker has the message again."""

    def _on_claim_result(self, job: JobT, result: ClaimResult) -> None:
        """The store has said whether a message with this idempotency key was handled before."""
        self._awaiting_claim.discard(job)
        match result:
            case ClaimAcquired(token, retry_state):
                job.claim_token = token
                if retry_state:
                    job.request = job.request._replace(retry_state=retry_state)
                self._enqueue(job)
            case StoredResponse(response, served_by):
                now, description = self._clock.monotonic(), f"{served_by} had answered it"
                self._journal.record_event(job.request.id, now, "repeated", job.source.topic, description)
                self._intake.reserve_response(job.delivery, response)
                self._respond(job, response, served_by)
            case problem:
                self._reject(job, problem)

    # --- at the app ---------------------------------------------------------------------------------------------------------

    def _send_to_app(self, job: JobT) -> None:
        self._running.add(job)
        job.started_at = self._clock.monotonic()
        request = job.request
        if self._tracer is not None:
            request = self._tracer.start_attempt(job, request, job.source.topic, job.received_at)
        self._app.send(request, job.source, job.sender, partial(self._on_outcome, job))

    def _on_outcome(self, job: JobT, outcome: HttpResponse | RequestFailure) -> None:
        self._intake.reserve_response(job.delivery, outcome)
        self._complete_attempt(job, outcome, self._decide_settlement(job, outcome))

    @abstractmethod
    def _decide_settlement(self, job: JobT, outcome: HttpResponse | RequestFailure) -> DecisionT:
        """Count the app's outcome, and return core/delivery/decisions.py's decision about it."""

    def _record_attempt(self, job: JobT, outcome: HttpResponse | RequestFailure | None, decision: DecisionT) -> None:
        now = self._clock.monotonic()
        started_at = now if outcome is None else job.started_at
        self._journal.record_attempt(job.request, job.source.topic, job.received_at, started_at, now, outcome, decision)
        if self._tracer is not None and outcome is not None:
            self._tracer.end_attempt(job, job.request, job.source.topic, outcome, decision)

    def _complete_attempt(self, job: JobT, outcome: HttpResponse | RequestFailure, decision: DecisionT) -> None:
        self._record_attempt(job, outcome, decision)
        token, job.claim_token = job.claim_token, None
        if token is not None and outcome.status is not None:
            # The answer is stored before it is sent, so that a call repeated after it finds the answer.
            self._idempotency.complete(token, outcome, partial(self._finish_running, job, decision))
            return
        if token is not None:
            self._idempotency.release(token)
        self._finish_running(job, decision)

    def _finish_running(self, job: JobT, decision: DecisionT) -> None:
        self._running.discard(job)
        self._settle(job, decision)
        self.notify_if_idle()

    # --- settled ------------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _settle(self, job: JobT, decision: DecisionT) -> None: ...
    @abstractmethod
    def _respond(self, job: JobT, response: HttpResponse, served_by: str) -> None:
        """Repeat the answer that `served_by` gave to an earlier message with this idempotency key."""

    @abstractmethod
    def _reject(self, job: JobT, problem: Problem) -> None:
        """Settle the message without asking the app."""

    def _release_claim(self, job: JobT) -> None:
        if job.claim_token is not None:
            self._idempotency.release(job.claim_token)
            job.claim_token = None

    def call_when_idle(self, callback: Callable[[], None]) -> None:
        """Call back once nothing runs and everything is settled; at once if that is so already."""
        self._on_idle = callback
        self.notify_if_idle()

    def notify_if_idle(self) -> None:
        if self._on_idle is not None and self._is_idle:
            callback, self._on_idle = self._on_idle, None
            callback()

    @property
    @abstractmethod
    def _is_idle(self) -> bool: ...

"""The base pipeline, with the stages of every message: received, admitted, queued, in flight, settled.

`RequestReplyPipeline` and `DurablePipeline` extend it. They differ in which message gets the next free slot, and in how
a message is settled. A request-reply call is acknowledged once its reply is sent. A durable message is acknowledged
only after the broker has confirmed its result, retry or dead letter.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from meshq.core.delivery.decisions import StartAttempt, get_remaining_ms
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.delivery.timeouts import DEFAULT_APP_TIMEOUT_SECONDS
from meshq.core.diagnostics.journal import Journal, matches_id
from meshq.core.errors import Problem
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.core.registry.request_stats import StatsRecorder
from meshq.core.selectors import Selector
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Tracer
from meshq.messaging.denial_cache import UNVERIFIED_CALLER_KEY
from meshq.messaging.publisher import Publisher
from meshq.messaging.sender import SnapshotSource
from meshq.tasks import noop
from meshq_sidecar.inbound.app_client import AppClient
from meshq_sidecar.inbound.golden_metrics import record_request
from meshq_sidecar.inbound.idempotency import ClaimAcquired, ClaimResult, IdempotencyGuard, StoredResponse
from meshq_sidecar.inbound.identity import InstanceIdentity, SenderIdentity, identify_sender
from meshq_sidecar.inbound.intake_budget import IntakeBudget
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.route_policy import InboundPolicy
from meshq_sidecar.inbound.settlement import Settler

JobT = TypeVar("JobT", bound=Job)
DecisionT = TypeVar("DecisionT")


class InboundContext(NamedTuple):
    """The dependencies that both inbound pipelines share."""

    broker: Broker
    publisher: Publisher
    clock: Clock
    metrics: Metrics
    identity: InstanceIdentity
    policy: InboundPolicy
    """This service's route policy, which defines the allowed callers and the retry policy."""
    intake_budget: IntakeBudget
    app_client: AppClient
    idempotency_guard: IdempotencyGuard
    settler: Settler
    journal: Journal
    stats_recorder: StatsRecorder
    tracer: Tracer | None
    snapshots: SnapshotSource
    inbox: int
    """This instance's `Instance.inbox`."""

    @property
    def verifies_callers(self) -> bool:
        """Whether each service has a broker user with its own name, so that the broker authenticates senders."""
        return self.broker.user == self.identity.service


class InboundPipeline(ABC, Generic[JobT, DecisionT]):
    """Base class that moves a job through admission, deduplication, the app and settlement.

    `JobT` is the job type, and `DecisionT` is the union of the settlement decisions that apply to it (see
    `meshq.core.delivery.decisions`).
    """

    def __init__(self, context: InboundContext) -> None:
        self._broker = context.broker
        self._clock = context.clock
        self._metrics = context.metrics
        self._identity = context.identity
        self._policy = context.policy
        self._intake_budget = context.intake_budget
        self._app_client = context.app_client
        self._idempotency_guard = context.idempotency_guard
        self._settler = context.settler
        self._journal = context.journal
        self._stats_recorder = context.stats_recorder
        self._tracer = context.tracer
        self._served_by = str(context.identity)
        self._verifies_callers = context.verifies_callers
        self._jobs_awaiting_idempotency_claim: set[JobT] = set()
        """Jobs that are waiting to claim their idempotency key."""
        self._running_jobs: set[JobT] = set()
        self._on_idle: Callable[[], None] | None = None

    @property
    def in_flight(self) -> int:
        return len(self._running_jobs)

    @property
    def in_flight_requests(self) -> Iterator[Request]:
        return (job.request for job in self._running_jobs)

    def find(self, message_id: str) -> Iterator[tuple[JobT, bool]]:
        """Yield each job that matches `message_id` (see `matches_id`), with a flag for whether it is in flight."""
        for started, jobs in ((True, self._running_jobs), (False, self._unstarted_jobs)):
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

    # --- admitted -----------------------------------------------------------------------------------------------------

    def _check_admission(self, job: JobT) -> Problem | None:
        rejection = self._policy.check_caller(job.sender) if job.source.holds_calls else None
        return rejection or self._intake_budget.check_body_size(job.request)

    # --- waiting for capacity -----------------------------------------------------------------------------------------

    @abstractmethod
    def _enqueue(self, job: JobT) -> None:
        """Start the job now if there is capacity, otherwise queue it."""

    @abstractmethod
    def _pop_next_job(self) -> JobT | None:
        """Remove and return the next queued job that can start, if any."""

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
        decision = self._decide_whether_to_start(job, job.selector)
        if not isinstance(decision, StartAttempt):
            self._record_attempt(job, None, decision)
            self._settle(job, decision)
        elif job.idempotency_claim is None and should_deduplicate(job.request):
            self._jobs_awaiting_idempotency_claim.add(job)
            on_result, is_claim_needed = (
                partial(self._on_claim_result, job),
                lambda: job in self._jobs_awaiting_idempotency_claim,
            )
            self._idempotency_guard.claim(
                job.request,
                job.source.topic,
                job.sender.idempotency_scope,
                on_result,
                job.source.subscriber,
                is_claim_needed,
                job.request.durable
                and self._app_client.get_timeout(job.request, job.source) > DEFAULT_APP_TIMEOUT_SECONDS,
            )
        else:
            self._send_to_app(job)

    @abstractmethod
    def _decide_whether_to_start(self, job: JobT, selector: Selector | None) -> StartAttempt | DecisionT:
        """Return `StartAttempt` if the job may start now, otherwise the decision on how to settle it unprocessed."""

    def _get_remaining_ms(self, job: JobT) -> int | None:
        if job.request.remaining_ms is None and job.request.deadline_ms is None:
            return None
        queued_ms = int((self._clock.monotonic() - job.received_at) * 1000)
        return get_remaining_ms(job.request, self._clock.mesh_ms(), self._clock.is_synchronized, queued_ms)

    @abstractmethod
    def _abandon(self, job: JobT) -> None:
        """Drop an unstarted job whose broker connection was lost. The broker has already requeued its message."""

    def _on_claim_result(self, job: JobT, result: ClaimResult) -> None:
        """Continue processing a job once the attempt to claim its idempotency key has a result."""
        self._jobs_awaiting_idempotency_claim.discard(job)
        match result:
            case ClaimAcquired(token, retry_state):
                job.idempotency_claim = token
                if retry_state:
                    job.request = job.request._replace(retry_state=retry_state)
                self._enqueue(job)
            case StoredResponse(response, served_by):
                now, description = self._clock.monotonic(), f"{served_by} had already responded"
                self._journal.record_event(job.request.id, now, "repeated", job.source.topic, description)
                self._intake_budget.reserve_response(job.delivery, response)
                self._respond(job, response, served_by)
            case problem:
                self._reject(job, problem)

    # --- in flight ----------------------------------------------------------------------------------------------------

    def _send_to_app(self, job: JobT) -> None:
        self._running_jobs.add(job)
        job.started_at = self._clock.monotonic()
        request = job.request
        if self._tracer is not None:
            request = self._tracer.start_attempt(job, request, job.source.topic, job.received_at)
        self._send_request(job, request)

    def _send_request(self, job: JobT, request: Request) -> None:
        job.cancel_request = self._app_client.send(
            request,
            job.source,
            job.sender,
            partial(self._on_outcome, job),
            stream=job.request_body,
            accepts_stream=job.accepts_stream,
        )

    def _on_outcome(self, job: JobT, outcome: HttpResponse | RequestFailure) -> None:
        job.cancel_request = noop
        self._intake_budget.reserve_response(job.delivery, outcome)
        self._complete_attempt(job, outcome, self._decide_settlement(job, outcome))

    @abstractmethod
    def _decide_settlement(self, job: JobT, outcome: HttpResponse | RequestFailure) -> DecisionT:
        """Record the app's outcome in the counters, and decide how to settle the job."""

    def _record_attempt(self, job: JobT, outcome: HttpResponse | RequestFailure | None, decision: DecisionT) -> None:
        now = self._clock.monotonic()
        started_at = now if outcome is None else job.started_at
        self._journal.record_attempt(job.request, job.source.topic, job.received_at, started_at, now, outcome, decision)
        record_request(self._stats_recorder, self._clock, job, outcome, decision)
        if self._tracer is not None and outcome is not None:
            self._tracer.end_attempt(job, job.request, job.source.topic, outcome, decision)

    def _complete_attempt(self, job: JobT, outcome: HttpResponse | RequestFailure, decision: DecisionT) -> None:
        self._record_attempt(job, outcome, decision)
        token, job.idempotency_claim = job.idempotency_claim, None
        if token is not None and outcome.status is not None:
            # Store the response before sending it, so that a later retry of the call finds it.
            self._idempotency_guard.complete(token, outcome, partial(self._finish_running_job, job, decision))
            return
        if token is not None:
            self._idempotency_guard.release(token)
        self._finish_running_job(job, decision)

    def _finish_running_job(self, job: JobT, decision: DecisionT) -> None:
        self._running_jobs.discard(job)
        self._settle(job, decision)
        self.notify_if_idle()

    # --- settled ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _settle(self, job: JobT, decision: DecisionT) -> None: ...
    @abstractmethod
    def _respond(self, job: JobT, response: HttpResponse, served_by: str) -> None:
        """Respond with the response that instance `served_by` stored earlier for the same idempotency key."""

    @abstractmethod
    def _reject(self, job: JobT, problem: Problem) -> None:
        """Settle the job with an error, without sending it to the app."""

    def _release_idempotency_claim(self, job: JobT) -> None:
        if job.idempotency_claim is not None:
            self._idempotency_guard.release(job.idempotency_claim)
            job.idempotency_claim = None

    def call_when_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` once no job is in flight or unsettled, immediately if that is already the case."""
        self._on_idle = callback
        self.notify_if_idle()

    def notify_if_idle(self) -> None:
        if self._on_idle is not None and self._is_idle:
            callback, self._on_idle = self._on_idle, None
            callback()

    @property
    @abstractmethod
    def _is_idle(self) -> bool: ...

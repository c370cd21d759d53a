"""The path of every message to the app: received, admitted, waiting for room, at the app, settled.

Waited calls (waited.py) and durable messages (durable.py) share it. They differ in which message is next when there is
room, and in how a message is settled: a waited call is answered, while a durable message is acknowledged only after the
broker has confirmed everything that follows from it."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from meshq.core.delivery.decisions import Start, time_left_ms
from meshq.core.delivery.idempotency import counts
from meshq.core.diagnostics.journal import Journal, is_meant
from meshq.core.errors import Problem
from meshq.core.http import Failed, HttpResponse
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import REPLIES
from meshq.core.selectors import Selector
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Spans
from meshq.messaging.sender import UNPROVED
from meshq_sidecar.inbound.app_client import LocalApp
from meshq_sidecar.inbound.idempotency import Answer, Handle, OncePerKey, Verdict
from meshq_sidecar.inbound.job import Identity, Intake, Job, Origin, OwnPolicy, sender_of
from meshq_sidecar.inbound.settlement import Settler

J = TypeVar("J", bound=Job)
D = TypeVar("D")


class Common(NamedTuple):
    broker: Broker
    clock: Clock
    metrics: Metrics
    identity: Identity
    policy: OwnPolicy
    """Who may call, and how often a message is tried."""
    intake: Intake
    app: LocalApp
    once: OncePerKey
    settler: Settler
    journal: Journal
    spans: Spans | None

    @property
    def proves(self) -> bool:
        """Whether every service has a broker user of its own name, so that the broker proves who sent a message."""
        return self.broker.user == self.identity.service


class Handling(ABC, Generic[J, D]):
    """J is the type of the jobs, D that of core/delivery/decisions.py's decisions about them."""

    def __init__(self, common: Common) -> None:
        self._broker = common.broker
        self._clock = common.clock
        self._metrics = common.metrics
        self._identity = common.identity
        self._policy = common.policy
        self._intake = common.intake
        self._app = common.app
        self._once = common.once
        self._settler = common.settler
        self._journal = common.journal
        self._spans = common.spans
        self._served_by = str(common.identity)
        self._proves = common.proves
        self._asking: set[J] = set()
        """Jobs that wait for the store's verdict on their idempotency key."""
        self._running: set[J] = set()
        self._on_idle: Callable[[], None] | None = None

    @property
    def in_flight(self) -> int:
        return len(self._running)

    @property
    def at_hand(self) -> Iterator[Request]:
        return (job.request for job in self._running)

    def find(self, ident: str) -> Iterator[tuple[J, bool]]:
        """The jobs whose id matches `ident` (core/diagnostics/journal.py), and whether each is at the app."""
        for started, jobs in ((True, self._running), (False, self._not_started)):
            yield from ((job, started) for job in jobs if is_meant(job.request.id, ident))

    @property
    @abstractmethod
    def _not_started(self) -> Iterable[J]: ...

    def _sender(self, request: Request, delivery: Delivery) -> Origin:
        sender = sender_of(request, delivery.user_id, self._identity.service, self._proves)
        if self._proves and not sender.proved and self._settler.denial(REPLIES, UNPROVED) is not None:
            return sender._replace(answered=False)
        return sender

    # --- admitted -----------------------------------------------------------------------------------------------------------

    def _refusal(self, job: J) -> Problem | None:
        refusal = self._policy.refusal(job.sender) if job.source.calls else None
        return refusal or self._intake.too_large(job.request)

    # --- waiting for room ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def _wait(self, job: J) -> None:
        """Begin the job as soon as there is room, which may be now."""

    @abstractmethod
    def _next(self) -> J | None:
        """Take the next of the waiting jobs that may begin."""

    def _pull(self) -> bool:
        job = self._next()
        if job is not None:
            self._begin(job)
        self.check_idle()
        return job is not None

    def _begin(self, job: J) -> None:
        if not job.delivery.live:
            self._let_go(job)
            return
        decision = self._before(job, job.selector)
        if not isinstance(decision, Start):
            self._record(job, None, decision)
            self._settle(job, decision)
        elif job.token is None and counts(job.request):
            self._asking.add(job)
            verdict, wanted = partial(self._on_verdict, job), lambda: job in self._asking
            self._once.begin(job.request, job.source.topic, job.sender.scope, verdict, job.source.reader, wanted)
        else:
            self._start(job)

    @abstractmethod
    def _before(self, job: J, selector: Selector | None) -> Start | D:
        """Whether the job may start."""

    def _left_ms(self, job: J) -> int | None:
        if job.request.left_ms is None and job.request.deadline_ms is None:
            return None
        waited_ms = int((self._clock.monotonic() - job.received) * 1000)
        return time_left_ms(job.request, self._clock.mesh_ms(), self._clock.synchronised, waited_ms)

    @abstractmethod
    def _let_go(self, job: J) -> None:
        """The job has not started and its connection is lost, so the broker has the message again."""

    def _on_verdict(self, job: J, verdict: Verdict) -> None:
        """The store has said whether a message with this idempotency key was handled before."""
        self._asking.discard(job)
        match verdict:
            case Handle(token, left):
                job.token = token
                if left:
                    job.request = job.request._replace(again=left)
                self._wait(job)
            case Answer(response, served_by):
                now, said = self._clock.monotonic(), f"{served_by} had answered it"
                self._journal.fact(job.request.id, now, "repeated", job.source.topic, said)
                self._intake.answered(job.delivery, response)
                self._answer(job, response, served_by)
            case problem:
                self._refuse(job, problem)

    # --- at the app ---------------------------------------------------------------------------------------------------------

    def _start(self, job: J) -> None:
        self._running.add(job)
        job.since = self._clock.monotonic()
        request = job.request
        if self._spans is not None:
            request = self._spans.start(job, request, job.source.topic, job.received)
        self._app.ask(request, job.source, job.sender, partial(self._on_outcome, job))

    def _on_outcome(self, job: J, outcome: HttpResponse | Failed) -> None:
        self._intake.answered(job.delivery, outcome)
        self._conclude(job, outcome, self._after(job, outcome))

    @abstractmethod
    def _after(self, job: J, outcome: HttpResponse | Failed) -> D:
        """Count the app's outcome, and return core/delivery/decisions.py's decision about it."""

    def _record(self, job: J, outcome: HttpResponse | Failed | None, decision: D) -> None:
        now = self._clock.monotonic()
        at = now if outcome is None else job.since
        self._journal.tried(job.request, job.source.topic, job.received, at, now, outcome, decision)
        if self._spans is not None and outcome is not None:
            self._spans.tried(job, job.request, job.source.topic, outcome, decision)

    def _conclude(self, job: J, outcome: HttpResponse | Failed, decision: D) -> None:
        self._record(job, outcome, decision)
        token, job.token = job.token, None
        if token is not None and outcome.status is not None:
            # The answer is stored before it is sent, so that a call repeated after it finds the answer.
            self._once.finish(token, outcome, partial(self._leave_app, job, decision))
            return
        if token is not None:
            self._once.release(token)
        self._leave_app(job, decision)

    def _leave_app(self, job: J, decision: D) -> None:
        self._running.discard(job)
        self._settle(job, decision)
        self.check_idle()

    # --- settled ------------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _settle(self, job: J, decision: D) -> None: ...
    @abstractmethod
    def _answer(self, job: J, response: HttpResponse, served_by: str) -> None:
        """Repeat the answer that `served_by` gave to an earlier message with this idempotency key."""

    @abstractmethod
    def _refuse(self, job: J, problem: Problem) -> None:
        """Settle the message without asking the app."""

    def _release(self, job: J) -> None:
        if job.token is not None:
            self._once.release(job.token)
            job.token = None

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call back once nothing runs and everything is settled; at once if that is so already."""
        self._on_idle = callback
        self.check_idle()

    def check_idle(self) -> None:
        if self._on_idle is not None and self._idle:
            callback, self._on_idle = self._on_idle, None
            callback()

    @property
    @abstractmethod
    def _idle(self) -> bool: ...

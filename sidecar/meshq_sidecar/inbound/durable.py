"""Durable messages: accepted calls, events, and results of this service's own calls.

A message that has not started can be returned at any time, without counting an attempt. docs/architecture.md,
"Settling", says how a message leaves its queue. An ordered message that is tried again keeps its place, and the
messages with the same key wait behind it."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from itertools import chain

from meshq.core.delivery import results
from meshq.core.delivery.decisions import (
    Again,
    Bury,
    Done,
    Lanes,
    PutBack,
    Start,
    before_work,
    left_by,
    settle_work,
)
from meshq.core.errors import Code, Problem
from meshq.core.http import Failed, Failure, HttpResponse, carry_response
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import CORRELATION, MOST_BYTES, STATUS, Lacking, fit, properties
from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol import topology
from meshq.core.protocol.message import CONTENT_TYPE, Fault, Request, Response
from meshq.core.protocol.topology import BACKSTOP_DELIVERIES, subscription_of
from meshq.core.selectors import Selector
from meshq.core.traffic.adaptive_concurrency import Pace
from meshq.core.traffic.limits import answer_too_large, less
from meshq.core.traffic.sinks import as_dead_letter, in_words
from meshq.interfaces import Delivery, Publication, Store, StoreAway
from meshq.tasks import Tasks, Timers
from meshq_sidecar.inbound.app_client import TOGETHER, BreakOff
from meshq_sidecar.inbound.attempts import Attempts
from meshq_sidecar.inbound.consumers import Consumer, DurableJob, DurableQueues
from meshq_sidecar.inbound.decoder import Deliveries
from meshq_sidecar.inbound.job import alone, open_envelope, stable_id
from meshq_sidecar.inbound.pipeline import Common, Handling
from meshq_sidecar.inbound.request_reply import IncomingCalls
from meshq_sidecar.inbound.settlement import Move, by_id

LAST_RESULTS = 2.0
"""Seconds to store the last results when the sidecar stops. Results that the store does not take by then are
returned."""
NOT_NOW_SECONDS = 5
"""Seconds that a message waits if it cannot begin now, such as a callback to an app that is not ready."""
OFTEN = BACKSTOP_DELIVERIES // 2
"""Deliveries after which a message is returned as a copy, because before RabbitMQ 4.3 a requeue counts toward the
broker's limit. The limit of a queue that belongs to others is unknown, so there the threshold is one delivery."""

Decision = Done | Again | Bury | PutBack
TakeResult = Callable[[Response | Fault, str, Callable[[Request | None], None]], None]
"""Stores a result. The arguments are the result, its sender according to the broker, and a callback that gets the
request to the app, if one is due."""


class DurableMessages(Handling[DurableJob, Decision]):
    """`calls` handles waited calls with an ordering key, which come among the durable messages. `chance` returns
    numbers from 0 to 1."""

    def __init__(
        self,
        common: Common,
        calls: IncomingCalls,
        store: Store,
        take_result: TakeResult,
        pace: Pace,
        prefetch: int,
        chance: Callable[[], float],
    ) -> None:
        super().__init__(common)
        self.deliveries = Deliveries(common, self)
        self.queues = DurableQueues(
            self._broker, self._metrics, self._intake, prefetch, self.deliveries.take, self.put_back
        )
        self._calls = calls
        self._store = store
        self._take_result = take_result
        self._pace = pace
        self._chance = chance
        self._unasked: list[DurableJob] = []
        """Durable calls of this turn of the event loop that may have been cancelled."""
        self._waiting: deque[DurableJob] = deque()
        self._suspects: deque[DurableJob] = deque()
        """Jobs that were at the app when it broke off. They are tried one at a time, to find the one that breaks it."""
        self._suspect: DurableJob | None = None
        """The suspect that is at the app."""
        self._storing: set[_Result] = set()
        self._timers = Timers()
        self._tasks = Tasks()
        self._attempts = Attempts(store, self._tasks, self._clock, self._identity.service)
        self._settler.emptied = self.check_idle
        self._app.gate.pull(self._pull, self._waiting, self._suspects)

    def stop(self) -> None:
        self.queues.stop()
        if self._storing:
            self._timers.later(LAST_RESULTS, self._give_back_results)

    async def close(self) -> None:
        """Messages that are not settled stay in their queues."""
        self.queues.close()
        self._settler.close()
        self._timers.close()
        await self._tasks.close()

    @property
    def learned(self) -> int | None:
        return self._pace.learned

    # --- received -----------------------------------------------------------------------------------------------------------

    def on_request(self, consumer: Consumer, delivery: Delivery, request: Request, selector: Selector | None) -> None:
        source = consumer.source
        received = request
        request, decode_error = open_envelope(received, source)
        request = self._as_durable(request)
        if delivery.redelivered:
            self._metrics.count("redelivered")
            if self._goes_on(consumer, delivery, request):
                return
        job = self._job(consumer, delivery, request, selector)
        job.decode_error = decode_error
        if delivery.redelivered and source.limits_deliveries and (delivery.deliveries or 0) >= BACKSTOP_DELIVERIES:
            why = f"it was delivered {BACKSTOP_DELIVERIES} times without an outcome"
            self._bury(job, Bury(dead.DELIVERY_LIMIT, why))
        elif source.split is not None and (version_queue := source.split.pick(request.headers)):
            self._metrics.count("event_forwarded")
            self._copy(
                job, self._as_durable(received), 0, version_queue
            )  # each version has its own envelope and filter
        elif source.accepts is not None and not decode_error and not source.accepts(request):
            self._metrics.count("event_filtered")
            delivery.ack()
        else:
            consumer.unstarted[job] = None
            if job.lanes is None or job.lanes.arrive(request.key, job):
                self._admit(job)

    def _as_durable(self, request: Request) -> Request:
        """Make a durable request of a message from a publisher without meshq, who waits for no answer."""
        if request.durable or request.key:
            return request
        return request._replace(id=stable_id(request), accepted_ms=self._clock.mesh_ms())

    def _job(self, consumer: Consumer, delivery: Delivery, request: Request, selector: Selector | None) -> DurableJob:
        sender, now = self._sender(request, delivery), self._clock.monotonic()
        return DurableJob(
            consumer.source, delivery, request, selector, sender, now, consumer=consumer, lanes=consumer.lanes
        )

    def _goes_on(self, consumer: Consumer, delivery: Delivery, request: Request) -> bool:
        """Whether the message is already here: on its way out, at the app, or waiting. It then goes on with the new
        delivery."""
        which = request.which
        if self._settler.goes_on(which, delivery):
            return True
        if not request.durable:  # `calls` knows whether a waited call had begun
            return False
        for job in chain(self._running, consumer.unstarted):
            if job.which == which and job.came_as(delivery):  # a handover redelivers hundreds, so this must be cheap
                job.delivery = delivery
                return True
        return False

    # --- results ------------------------------------------------------------------------------------------------------------

    def on_result(self, consumer: Consumer, delivery: Delivery, message: Response | Fault) -> None:
        if delivery.redelivered and self._settler.goes_on(by_id(message.id), delivery):
            return
        result = _Result(consumer, delivery, message)
        self._storing.add(result)
        self._take_result(message, delivery.user_id, partial(self._on_stored, result))

    def _on_stored(self, result: "_Result", callback: Request | None) -> None:
        if result not in self._storing:  # it was returned meanwhile
            return
        self._storing.discard(result)
        consumer, delivery, message = result.consumer, result.delivery, result.message
        said = str(message.status) if isinstance(message, Response) else message.code.value
        self._journal.fact(message.id, self._clock.monotonic(), "result", consumer.source.topic, said)
        if self._spans is not None and message.trace:
            self._spans.happened(
                [(b"traceparent", message.trace.encode())], "result", consumer.source.topic, message.id
            )
        if callback is None:
            self._settler.end(Move(by_id(message.id), delivery))
        elif delivery.live and not (delivery.redelivered and self._goes_on(consumer, delivery, callback)):
            job = self._job(consumer, delivery, callback, None)
            if consumer.subscription is None:
                self._try_later(job)
            else:
                consumer.unstarted[job] = None
                self._wait(job)
        self.check_idle()

    def _give_back_results(self) -> None:
        """The store is away: requeue the results, for another instance or the next start of this one."""
        storing, self._storing = self._storing, set()
        for result in storing:
            result.delivery.requeue()
        self.check_idle()

    # --- admitted -----------------------------------------------------------------------------------------------------------

    def _admit(self, job: DurableJob) -> None:
        """Let in a job that has no earlier message with its key before it."""
        if job.dropped or job.consumer.stopping:  # if the consumer stops, it returns the job
            return
        request = job.request
        if not request.durable:
            job.begin()
            job.ended = partial(self._over, job)
            self._calls.take(job)
        elif job.decode_error:
            self._bury(job, Bury(dead.UNDECODABLE, job.decode_error))
        elif (refusal := self._refusal(job) or self._find_path(job)) is not None:
            self._refuse(job, refusal)
        elif job.source.celery and (seconds := celery.too_early(request.headers, self._clock.mesh_ms())):
            self._copy(job, job.request, seconds)  # even from an ordered queue: its key must not wait for it
        elif request.event or request.attempt > 1 or request.mirrored or not job.reply_to:
            self._wait(job)
        else:
            if not self._unasked:
                asyncio.get_running_loop().call_soon(self._ask_whether_cancelled)
            self._unasked.append(job)

    def _find_path(self, job: DurableJob) -> Problem | None:
        """Fill the template of a subscription that has one. Returns a problem if the message lacks a value for it."""
        source, request = job.source, job.request
        if source.template is not None:
            try:
                job.request = request._replace(method=source.method, target=source.template.fill(request.headers))
            except Lacking as lacking:
                return Problem(Code.BAD_REQUEST, str(lacking))
        return None

    def _ask_whether_cancelled(self) -> None:
        jobs, self._unasked = self._unasked, []
        self._tasks.start(self._start_those_not_cancelled(jobs), "ask which durable calls were cancelled")

    async def _start_those_not_cancelled(self, jobs: list[DurableJob]) -> None:
        try:
            go_on = await self._store.start(self._identity.service, [job.request.id for job in jobs])
        except StoreAway:  # messages do not wait for the store
            go_on = [True] * len(jobs)
        for job, go in zip(jobs, go_on, strict=True):
            if job.dropped:
                continue
            if go:
                self._wait(job)
            else:
                self._metrics.count("cancelled")
                self._settler.end(self._move(job))

    # --- waiting for room ---------------------------------------------------------------------------------------------------

    def _wait(self, job: DurableJob) -> None:
        waiting = self._suspects if job.request.broke else self._waiting
        first = not waiting and (waiting is self._waiting or self._suspect is None)
        room = self._app.gate.free and first and self._pace.lets_begin and self.queues.lets_begin
        if room or not self.queues.app_takes:  # if the app takes nothing, `_begin` sends the job elsewhere
            self._begin(job)
        else:
            waiting.append(job)

    def _next(self) -> DurableJob | None:
        while self._pace.lets_begin and self.queues.lets_begin:
            waiting = self._suspects if self._suspects and self._suspect is None else self._waiting
            if not waiting:
                break
            job = waiting.popleft()
            if not job.dropped:
                return job
        return None

    def _begin(self, job: DurableJob) -> None:
        if job.consumer.stopping:
            return
        delivery = job.delivery
        if not self.queues.app_takes and delivery.live:  # only for callbacks
            self._try_later(job)
        elif job.lanes is not None and delivery.redelivered and job.taken_over is not delivery and delivery.live:
            job.taken_over = delivery
            self._tasks.start(self._take_over(job), "ask how often a message was tried")
        else:
            super()._begin(job)

    async def _take_over(self, job: DurableJob) -> None:
        """Another instance may have tried the message: continue its count of attempts."""
        begun = await self._attempts.begun(job)
        if job.dropped:
            return
        job.request = job.request._replace(attempt=max(job.request.attempt, begun + 1))
        if begun < max(BACKSTOP_DELIVERIES, self._policy.retry.attempts):
            self._wait(job)
        elif not job.consumer.stopping:
            why = f"its instance was lost each time: {begun} attempts have no outcome"
            self._bury(job, Bury(dead.DELIVERY_LIMIT, why))

    def _before(self, job: DurableJob, selector: Selector | None) -> Start | Again | Bury:
        return before_work(job.request, selector, self._identity.version, self._left_ms(job))

    # --- at the app ---------------------------------------------------------------------------------------------------------

    def _start(self, job: DurableJob) -> None:
        job.begin()
        if job.lanes is not None:
            self._attempts.note(job, job.request.attempt)
        if job.request.broke:
            self._suspect = job
        self.queues.begins()
        self._pace.begin()
        job.there = self._app.gate.in_flight + 1
        super()._start(job)

    def _on_outcome(self, job: DurableJob, outcome: HttpResponse | Failed) -> None:
        if isinstance(outcome, HttpResponse):
            self._pace.end(job.there, self._clock.monotonic() - job.since)
        elif outcome.failure is Failure.TIMEOUT:
            self._pace.end(job.there, None)
        else:
            self._pace.stop()
        if self._suspect is job:
            self._suspect = None
        break_off = self._app.break_off
        if isinstance(outcome, Failed) and outcome.failure is Failure.BROKEN and break_off.there > 1:
            # In a moment it is known whether other requests broke off too.
            self._timers.later(TOGETHER, self._on_broken, job, outcome, break_off)
        else:
            super()._on_outcome(job, outcome)
        self.queues.ended(outcome)

    def _on_broken(self, job: DurableJob, outcome: Failed, break_off: BreakOff) -> None:
        self._conclude(job, outcome, self._after(job, outcome, cut_off=break_off.of_many))

    def _after(self, job: DurableJob, outcome: HttpResponse | Failed, *, cut_off: bool = False) -> Decision:
        # A success needs no policy, and a client without meshq gets any answer, errors too.
        if isinstance(outcome, HttpResponse) and (outcome.status < 400 or job.plain_reply_to):
            return Done(outcome)
        return self._judge(job, outcome, cut_off=cut_off)

    def _judge(self, job: DurableJob, outcome: HttpResponse | Failed, *, cut_off: bool = False) -> Decision:
        now_ms = self._clock.mesh_ms()
        decision = settle_work(job.request, outcome, self._policy.retry, self._chance(), now_ms, cut_off)
        match decision:
            case Again():
                self._app.counts.failed(job.source.topic, outcome)
                self._attempts.failed(job, outcome, decision, self._pace.at_once)
                if job.lanes is None:  # an ordered message keeps its place, where the scaling counts it
                    self._app.counts.comes_back(job.source.topic, self._clock.monotonic() + decision.delay)
            case Bury():
                self._app.counts.failed(job.source.topic, outcome)
                return _of_subscription(job, decision)
        return decision

    # --- settled ------------------------------------------------------------------------------------------------------------

    def _settle(self, job: DurableJob, decision: Decision) -> None:
        match decision:
            case Done():
                self._answer(job, decision.answer)
            case Again():
                self._again(job, decision)
            case Bury():
                self._bury(job, decision)
            case PutBack() if job.lanes is not None:  # until the probe finds that the app is not ready
                self._attempts.note(job, job.request.attempt - 1)
                self._again_here(job, Again(job.request, 1))
            case PutBack():
                self.put_back(job)

    def _answer(self, job: DurableJob, answer: HttpResponse | Problem, served_by: str = "") -> None:
        if job.plain_reply_to:
            move = self._move(job)
            if isinstance(answer, HttpResponse):
                move.less = partial(self._too_large, job, len(answer.body))
                if answer.status >= HTTPStatus.BAD_REQUEST:
                    move.ended = partial(self._on_heard, job, answer)
                    move.unheard = partial(self._on_unheard, job, move, answer)
            self._settler.publish_all(move, self._plain_answer(job, answer))
            return
        if not job.asks_for_result:
            self._settler.end(self._move(job))
            return
        record = results.done(job.request, answer, served_by or self._served_by)
        self._settler.finish(self._move(job), job.reply_to, record)
        self._answer_at_once(job, record)

    def _on_heard(self, job: DurableJob, error: HttpResponse) -> None:
        self._app.counts.answered(job.source.topic, error)
        self._over(job)

    def _on_unheard(self, job: DurableJob, move: Move, error: HttpResponse) -> None:
        """No client got the error, so treat the message like one without `reply_to`: some publishers always set it."""
        job.delivery = move.delivery
        self._settle(job, self._judge(job, error))

    def _refuse(self, job: DurableJob, problem: Problem) -> None:
        match problem.code:
            case Code.UNAVAILABLE:
                self._try_later(job)
            case Code.ANSWER_NOT_KEPT:
                self._answer(job, problem)
            case code:
                self._bury(job, Bury(code.value, problem.detail))

    def _again(self, job: DurableJob, decision: Again) -> None:
        self._metrics.count("retried")
        if job.lanes is None:
            self._copy(job, decision.request, decision.delay)
        else:
            self._again_here(job, decision)

    def _try_later(self, job: DurableJob) -> None:
        """The job cannot begin now, through no fault of its own."""
        self._again(job, Again(job.request, NOT_NOW_SECONDS))

    def _again_here(self, job: DurableJob, decision: Again) -> None:
        job.request = decision.request
        job.end()
        job.consumer.unstarted = {job: None, **job.consumer.unstarted}
        if job.consumer.stopping:
            self.queues.still(job.consumer)
        else:
            self._timers.later(decision.delay, self._try_again_here, job)

    def _try_again_here(self, job: DurableJob) -> None:
        if not job.dropped:
            self._wait(job)

    def _bury(self, job: DurableJob, why: Bury) -> None:
        request = job.request
        if why.answer is not None:  # for the first attempt after a replay
            request = request._replace(again=left_by(why.answer) or request.again)
        said = f"{why.reason}: {why.detail}"
        self._journal.fact(request.id, self._clock.monotonic(), "dead", job.source.topic, said)
        if self._spans is not None:
            self._spans.happened(request.headers, "dead", job.source.topic, request.id, said)
        if request.mirrored:
            self._metrics.count(f"mirror_failed:{why.reason}")
            self._settler.end(self._move(job))
            return
        if job.reply_to and not request.event:
            record = results.failed(request, why, self._served_by)
            replies = [Publication(topology.REPLIES, job.reply_to, record, request.id, "result")]
            self._answer_at_once(job, record)
        else:
            replies = self._native_failures(job, Problem(Code.BAD_GATEWAY, why.detail))
        attempts = request.attempt if why.reason in (dead.REJECTED, dead.ATTEMPTS) else request.attempt - 1
        move = self._move(job)
        place = job.source.dead_letters
        if place and (plain := as_dead_letter(request, place, why.reason, why.detail, why.status, attempts)):
            key, encoded, body = plain
            move.plain_letter = Publication(
                place.exchange, key, body, request.id, "dead", plain={}, encoded_properties=encoded
            )
            self._journal.fact(
                request.id, self._clock.monotonic(), "left", job.source.topic, in_words(place.exchange, key)
            )
        self._settler.bury(move, why, attempts, job.sender, replies, request)

    def _native_failures(self, job: DurableJob, problem: Problem) -> list[Publication]:
        """Return the replies that report a dead letter to the external client that waits for it, if any."""
        replies = [self._plain_answer(job, problem)] if job.plain_reply_to else []
        if job.source.celery and job.native_reply_queue:
            replies += [self._plain_answer(job, problem, ident) for ident in celery.chained_task_ids(job.request.body)]
        return replies

    def turn_back(self, consumer: Consumer, delivery: Delivery, request: Request, selector: Selector | None) -> None:
        """Return a message that came and must not start here."""
        self.put_back(self._job(consumer, delivery, self._as_durable(request), selector))

    def put_back(self, job: DurableJob) -> None:
        """Return a job that has not started. Any instance may get it."""
        job.leave()
        job.end()
        job.dropped = True
        self._asking.discard(job)
        self._release(job)
        delivery = job.delivery
        if not job.request.durable:
            # The call goes to the end of the queue. Its caller still waits, so no later message relies on the order.
            self._calls.turn_back(job)
            return
        self._metrics.count("given_back:not-ready")
        if not delivery.live:
            return
        often = 1 if job.source.own_queue else OFTEN
        if job.lanes is None and (
            not alone(delivery) or (delivery.redelivered and (delivery.deliveries or 0) >= often)
        ):
            self._copy(job, job.request, 0)
        else:
            delivery.requeue()

    def _copy(self, job: DurableJob, request: Request, delay: int, queue: str = "") -> None:
        """Send the job as `request` to `queue`, by default its own, after `delay` seconds."""
        request = request._replace(proved_caller=job.sender.proved_name)
        self._settler.again(self._move(job), request, delay, queue or job.delivery.queue)

    def _move(self, job: DurableJob) -> Move:
        job.begin()
        if job.lanes is not None and job.source.template is not None:
            self._attempts.note(job, 0)  # the client's next message may be identical, and must start at attempt 1
        return Move(job.which, job.delivery, job.source.topic, partial(self._over, job))

    def _plain_answer(self, job: DurableJob, answer: HttpResponse | Problem, task_id: str = "") -> Publication:
        """Build the reply to an external client. `task_id` addresses it to another task of the same Celery chain."""
        if isinstance(answer, Problem):
            answer = answer.as_response()
        if job.source.celery:
            answer = celery.result(task_id or celery.task_id(job.request.headers), answer)
        own = carry_response(answer.headers, keep_length=False)
        if not fit(own):
            detail = f"the app answered {answer.status}, with more than the {MOST_BYTES} bytes of fields that a plain message has"
            return self._plain_answer(job, Problem(Code.BAD_GATEWAY, detail))
        correlation = [field for field in job.request.headers if field[0].lower() == CORRELATION]
        told = properties([*own, *correlation])
        if task_id:
            told["correlation_id"] = task_id
        told["headers"][STATUS] = answer.status
        if told.get("content_type") == CONTENT_TYPE:  # a waiting sidecar would read the body as a record of the mesh
            told["content_type"] = "application/octet-stream"
        return Publication("", job.native_reply_queue, answer.body, job.request.id, "answer", plain=told)

    def _too_large(self, job: DurableJob, size: int) -> Publication:
        return self._plain_answer(job, answer_too_large(size, self._broker.largest or 0))

    def _answer_at_once(self, job: DurableJob, record: bytes) -> None:
        """Also tell a caller who waits for a while (`Prefer: wait`)."""
        answer_to = job.sender.own(job.request.answer_to)
        if answer_to and self._settler.denial(topology.REPLIES, answer_to) is None:
            largest = self._broker.largest
            if largest is not None and len(record) > largest:
                record = less(record, largest)
            self._broker.send(Publication(topology.REPLIES, answer_to, record, job.request.id, "reply"))

    def _let_go(self, job: DurableJob) -> None:
        job.leave()
        self._over(job)

    def _over(self, job: DurableJob) -> None:
        """The job is settled, or the broker has its message again."""
        job.end()
        self._release(job)
        if job.lanes is not None:
            self._next_of_key(job, job.lanes)

    def _next_of_key(self, job: DurableJob, lanes: Lanes[DurableJob]) -> None:
        consumer = job.consumer
        if consumer.lanes is not lanes:  # the queue was given up meanwhile
            return
        following = lanes.leave(job.request.key)
        while following is not None and not following.delivery.live:
            # Drop all lost deliveries in this turn: one redelivered in between would end up behind later ones.
            following.leave()
            if not following.request.durable:  # `calls` must learn that it had not started
                self._calls.take(following)
            following = lanes.leave(job.request.key)
        if consumer.stopping:
            self.queues.still(consumer)
        elif following is not None:
            # In a new turn of the loop: a key may have hundreds of jobs that end as soon as they begin.
            asyncio.get_running_loop().call_soon(self._admit, following)

    @property
    def _not_started(self) -> Iterable[DurableJob]:
        return chain.from_iterable(consumer.unstarted for consumer in self.queues.consumers.values())

    @property
    def _idle(self) -> bool:
        return not (self._running or self._storing) and self._settler.idle


@dataclass(eq=False)
class _Result:
    consumer: Consumer
    delivery: Delivery
    message: Response | Fault


def _of_subscription(job: DurableJob, why: Bury) -> Bury:
    """A 404 means that the path of the subscription is wrong, not the event."""
    path, of = job.source.path, subscription_of(job.delivery.queue)
    if path is None or of is None or why.status != HTTPStatus.NOT_FOUND:
        return why
    return why._replace(
        detail=f"the app has no path {path.decode('latin-1')} (404), which subscription {of[1]} names: correct the path, or delete the subscription"
    )

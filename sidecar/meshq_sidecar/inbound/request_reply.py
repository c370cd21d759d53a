"""Waited calls: the caller waits for the answer, which is sent before the call is acknowledged (core/delivery/decisions.py says
why, and what happens to a call that comes twice).

When the connection is lost, the broker delivers unacknowledged calls again, to any instance. So a call whose delivery
is no longer `live` is dropped unless it runs already. A call that comes again while it runs here, or after it ran here,
is recognised by its id.

Nobody waits for the answer to a mirrored call. If it fails, it is counted and never tried again."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable
from functools import partial

from meshq.core.delivery.decisions import Bury, Crashers, Drop, GiveBack, Reason, Start, before_call, settle_call
from meshq.core.errors import TABLE, Code, Problem
from meshq.core.http import Failed, Failure, HttpResponse, carry_response
from meshq.core.protocol import topology
from meshq.core.protocol.message import Fault, LaterVersion, Request, Response, encode_fault, encode_response, is_id
from meshq.core.selectors import Selector
from meshq.interfaces import ConsumerHandle, Delivery
from meshq_sidecar.inbound.job import Job, Origin, Recent, Source, asked, read, shared
from meshq_sidecar.inbound.pipeline import Common, Handling
from meshq_sidecar.inbound.reply_batcher import Replies
from meshq_sidecar.inbound.settlement import Move, give_back

logger = logging.getLogger(__name__)

OTHERS_FIRST = 0.25
"""Seconds between two calls that may have broken the app, during which other calls go first."""

Decision = HttpResponse | Problem | GiveBack | Drop


class IncomingCalls(Handling[Job, Decision]):
    """Waited calls to `topics`. `prefetch` is the most calls that are fetched at once from each queue."""

    def __init__(self, common: Common, topics: tuple[str, ...], prefetch: int) -> None:
        super().__init__(common)
        self._sources = [Source(topology.call_queue(topic), topic) for topic in topics]
        self._prefetch = prefetch
        self._ready = False
        self._subscriptions: list[ConsumerHandle] = []
        self._waiting: deque[Job] = deque()
        self._crashers = Crashers()
        self._others_first: asyncio.TimerHandle | None = None
        """While this timer runs, calls that may have broken the app let others go first."""
        self._replies = Replies(self._broker, self._clock, self._metrics, self.check_idle, self._settler.denial)
        self._answered = Recent(self._clock)
        self._unstarted = Recent(self._clock)
        """Deliveries that were lost with their connection before they started. The broker counts them all the same."""
        self._broker.on_state(self._replies.on_state)
        self._app.gate.pull(self._pull, self._waiting)

    @property
    def consuming(self) -> int:
        return len(self._subscriptions)

    # --- when to take calls -------------------------------------------------------------------------------------------------

    def resume(self) -> None:
        if not self._ready:
            self._let_others_first()
        self._ready = True
        self._consume()

    def pause(self) -> None:
        """Take no more calls and give back those that have not started. Running calls go on. Idempotent."""
        self._ready = False
        self._stop()

    def set_prefetch(self, prefetch: int) -> None:
        """Set the most calls fetched at once from each queue; 0 fetches none. Fetched calls stay if the new prefetch
        has room for them."""
        self._prefetch = prefetch
        if not prefetch:
            self._stop()
        elif self._subscriptions:
            self._cancel()
            self._give_back_beyond(prefetch * len(self._sources))
        self._consume()

    def follow_intake(self) -> None:
        """While the intake is full, the consumers stay: RabbitMQ marks the calls on their way to a cancelled consumer
        as redelivered, and a call with that mark may be refused. So new calls go back as copies, until the prefetch is
        used up."""
        self._consume()

    def give_back(self, before: float) -> None:
        """Give back the calls that came before this time of the monotonic clock and have not started."""
        for job in [job for job in self._waiting if job.received < before]:
            self._waiting.remove(job)
            self._return(job)

    def _consume(self) -> None:
        if self._ready and self._prefetch and not self._subscriptions and not self._intake.full:
            self._subscriptions = [
                self._broker.subscribe(source.queue, self._prefetch, partial(self._on_delivery, source))
                for source in self._sources
            ]

    def _cancel(self) -> None:
        subscriptions, self._subscriptions = self._subscriptions, []
        for subscription in subscriptions:
            subscription.cancel()

    def _stop(self) -> None:
        self._cancel()
        unstarted = *self._waiting, *self._asking
        self._waiting.clear()
        self._asking.clear()
        for job in unstarted:
            self._return(job)

    def _give_back_beyond(self, most: int) -> None:
        """Give back the latest calls. Those that came among durable messages (`ended`) stay, because their queue has
        its own prefetch."""
        room = most - len(self._running) - len(self._asking)
        waiting = list(self._waiting)
        self._waiting.clear()
        for job in waiting:
            if job.ended is not None or room > 0:
                room -= job.ended is None
                self._waiting.append(job)
            else:
                self._return(job)

    # --- received -----------------------------------------------------------------------------------------------------------

    def _on_delivery(self, source: Source, delivery: Delivery) -> None:
        try:
            self._take_all(source, delivery)
        except LaterVersion as later:
            self._refuse_unread(source, delivery, later)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._settler.bury_unread(delivery, source, error)

    def _take_all(self, source: Source, delivery: Delivery) -> None:
        requests = [asked(message, source) for message in read(delivery, source)]
        taken = bool(self._subscriptions) and self._intake.take(delivery)
        if self._subscriptions and not taken:
            delivery = self._intake.put_off(delivery)
        settled = shared(delivery, len(requests))
        for request, selector in requests:
            sender = self._sender(request, delivery)
            job = Job(source, settled, request, selector, sender, self._clock.monotonic())
            if taken:
                self.take(job)
            else:  # it was on its way when this sidecar stopped taking calls, or there is no room
                self.turn_back(job)

    def _refuse_unread(self, source: Source, delivery: Delivery, later: LaterVersion) -> None:
        """The caller waits, so it gets the error now."""
        reply_to, ident = delivery.reply_to, delivery.message_id
        if self._proves:
            reply_to = Origin(delivery.user_id, True).own(reply_to)
        if not reply_to or not is_id(ident):
            self._settler.bury_unread(delivery, source, later)
            return
        self._metrics.count("later_version")
        detail = f"an instance of {self._identity.service} has an older version of meshq, which cannot read this call: upgrade its sidecar"
        fault = Fault(ident, Code.UNAVAILABLE, detail, True, self._served_by)
        self._replies.put(ident, encode_fault(fault), reply_to, delivery)

    def take(self, job: Job) -> None:
        """Admit a call. Calls with an ordering key, which come among the durable messages, enter here too."""
        self._count_lost(job)
        if not job.delivery.live:
            self._let_go(job)
            return
        if job.delivery.redelivered:
            self._metrics.count("redelivered")
            if self._came_before(job):
                return
        refusal = self._refusal(job)
        if refusal is None:
            self._wait(job)
        else:  # the call may have started while it was still allowed, and its caller must hear that instead
            decision = self._before(job, None)
            self._refuse(job, decision if isinstance(decision, Problem) else refusal)

    def turn_back(self, job: Job) -> None:
        """Return a call that came but must not start here."""
        self._count_lost(job)
        if not (job.delivery.redelivered and self._came_before(job)):
            self._return(job)

    def _count_lost(self, job: Job) -> None:
        """Count the lost receivers that may have started the call. The first loss proves little, because RabbitMQ also
        counts calls on their way to a cancelled consumer. Each further one was an attempt, and the call itself may be
        the cause. A copy starts without the broker's count, so it carries the count itself."""
        delivery = job.delivery
        if not delivery.redelivered:
            return
        count, unstarted = delivery.deliveries or 0, self._unstarted.get(job.which)
        lost = job.lost = max(count, 1) if unstarted is None or count < unstarted else count - unstarted
        if lost > 1:
            request = job.request
            job.request = request._replace(attempt=request.attempt + lost, broke=request.broke + lost)

    def _came_before(self, job: Job) -> bool:
        """Whether this call runs here or was answered here, and was delivered again after a lost connection."""
        for running in self._running:
            if running.which == job.which:
                if running.delivery.live:  # the sender repeated the call, and gets the same answer
                    job.delivery.ack()
                else:
                    running.delivery = job.delivery
                self._end(job)
                return True
        if self._answered.get(job.which) is not None:
            job.delivery.ack()
            self._end(job)
            return True
        return False

    # --- waiting for room ---------------------------------------------------------------------------------------------------

    def _wait(self, job: Job) -> None:
        if self._app.gate.free and not self._waiting and not self._is_suspect(job):
            self._begin(job)
        else:
            self._waiting.append(job)
            self._app.gate.fill()

    def _is_suspect(self, job: Job) -> bool:
        return self._crashers.any(self._clock.monotonic()) and self._crashers.suspicion(job.request) > 0

    def _next(self) -> Job | None:
        job = self._choose()
        if job is not None:
            self._waiting.remove(job)
        return job

    def _choose(self) -> Job | None:
        """Choose the next waiting call. One that may have broken the app goes last, and only when the app is idle: then
        a crash harms no other call, and shows which call caused it. On a busy app it goes after OTHERS_FIRST, but not
        beside a less suspect call on its last try."""
        if not self._crashers.any(self._clock.monotonic()):
            return self._waiting[0]
        suspicions = [self._crashers.suspicion(job.request) for job in self._waiting]
        if not any(suspicions):
            return self._waiting[0]
        least = min(filter(None, suspicions))
        if self._others_first is None and any(0 < job.request.broke < least for job in self._running):
            self._let_others_first()
        if self._others_first is not None:
            if 0 in suspicions:
                return self._waiting[suspicions.index(0)]
            if self._app.gate.in_flight or self._crashers.unproved:
                return None
        self._let_others_first()
        return self._waiting[suspicions.index(least)]

    def _let_others_first(self) -> None:
        if self._others_first is not None:
            self._others_first.cancel()
        self._others_first = asyncio.get_running_loop().call_later(OTHERS_FIRST, self._try_suspects)

    def _try_suspects(self) -> None:
        self._others_first = None
        self._app.gate.fill()

    def _before(self, job: Job, selector: Selector | None) -> Start | Drop | Problem | GiveBack:
        return before_call(job.request, job.lost > 0, selector, self._identity.version, self._left_ms(job))

    # --- at the app ---------------------------------------------------------------------------------------------------------

    def _start(self, job: Job) -> None:
        now = self._clock.monotonic()
        if self._crashers.any(now) and (why := self._crashers.keeps_out(job.request, now)):
            self._refuse(job, Problem(Code.BAD_GATEWAY, why, retryable=False))
        else:
            super()._start(job)

    def _after(self, job: Job, outcome: HttpResponse | Failed) -> HttpResponse | Problem | GiveBack:
        self._note(job.request, outcome)
        decision = settle_call(job.request, outcome, self._policy.retry.attempts)
        if isinstance(decision, HttpResponse):
            self._app.counts.answered(job.source.topic, decision)
        elif isinstance(decision, Problem) or decision.reason is Reason.REPEAT:
            self._app.counts.failed(job.source.topic, outcome)
        return decision

    def _note(self, request: Request, outcome: HttpResponse | Failed) -> None:
        if isinstance(outcome, HttpResponse):
            self._crashers.answered(request)
        elif outcome.failure is Failure.BROKEN:
            self._let_others_first()
            seconds = self._crashers.broke(request, self._app.break_off.there, self._clock.monotonic())
            if seconds is not None:
                logger.warning(
                    "the app breaks off whenever it gets %s %s: the sidecar holds such requests back for %g s",
                    request.method, request.target.partition(b"?")[0].decode("latin-1"), seconds,
                )  # fmt: skip

    # --- settled ------------------------------------------------------------------------------------------------------------

    def _settle(self, job: Job, decision: Decision) -> None:
        match decision:
            case HttpResponse():
                self._answer(job, decision)
            case Problem():
                self._refuse(job, decision)
            case GiveBack():
                self._give_back(job, decision)
            case Drop():
                self._metrics.count("expired")
                self._finish(job)

    def _answer(self, job: Job, response: HttpResponse, served_by: str = "") -> None:
        request = job.request
        keep_length = request.method == "HEAD" or response.status == 304
        headers = carry_response(response.headers, keep_length)
        message = Response(
            request.id, response.status, headers, response.body, served_by or self._served_by, request.attempt
        )
        self._reply(job, encode_response(message))

    def _refuse(self, job: Job, problem: Problem) -> None:
        """Answer with an error of the mesh."""
        request = job.request
        if request.mirrored:
            self._metrics.count(f"mirror_failed:{problem.code.value}")
            self._finish(job)
        elif job.reply_to:
            retryable = TABLE[problem.code].retryable if problem.retryable is None else problem.retryable
            self._reply(job, encode_fault(Fault(request.id, problem.code, problem.detail, retryable, self._served_by)))
        else:  # nobody can be told, so the call must not vanish
            move = Move(job.which, job.delivery, job.source.topic)
            self._settler.bury(move, Bury(problem.code.value, problem.detail), 0, job.sender, (), request)
            self._end(job)

    def _reply(self, job: Job, body: bytes) -> None:
        if not job.reply_to or job.request.mirrored:  # nobody wants the answer
            self._finish(job)
            return
        self._answered.put(job.which)
        self._replies.put(job.request.id, body, job.reply_to, job.delivery)
        self._end(job)

    def _finish(self, job: Job) -> None:
        self._answered.put(job.which)
        job.delivery.ack()
        self._end(job)

    def _return(self, job: Job) -> None:
        """Give the call back unstarted. Refuse it instead if an earlier receiver may have started it, because a copy
        would hide that."""
        decision = self._before(job, None)
        if isinstance(decision, Problem) and job.delivery.live:
            self._refuse(job, decision)
        else:
            self._give_back(job, GiveBack(job.request, Reason.NOT_READY))

    def _give_back(self, job: Job, back: GiveBack) -> None:
        self._metrics.count(f"given_back:{back.reason.value}")
        if not job.delivery.live:
            self._let_go(job)
            return
        copy = back.request._replace(left_ms=self._left_ms(job), proved_caller=job.sender.proved_name)
        if give_back(self._broker, job.source.topic, job.delivery, copy):
            self._app.counts.returned(job.source.topic)
            self._end(job)
        else:
            detail = "an instance had no room for the call and could not return it; the call was not started"
            self._refuse(job, Problem(Code.UNAVAILABLE, detail))

    def _let_go(self, job: Job) -> None:
        count = job.delivery.deliveries
        if count is not None:
            self._unstarted.put(job.which, count + 1 - job.lost)
        self._end(job)

    def _end(self, job: Job) -> None:
        """The delivery is settled, or replaced by another."""
        self._release(job)
        ended, job.ended = job.ended, None
        if ended is not None:
            ended()

    @property
    def _not_started(self) -> Iterable[Job]:
        return (*self._waiting, *self._asking)

    @property
    def _idle(self) -> bool:
        return not (self._running or self._waiting or self._asking) and self._replies.idle

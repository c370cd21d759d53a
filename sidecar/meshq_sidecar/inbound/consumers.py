"""Decides which queues of durable messages are consumed. The app must be ready, working, and have room. Results of the
service's own calls need no app, so their queue is always consumed.

When the circuit is half open, one message is tried. Every queue is consumed with a prefetch of 1; the first message
goes to the app, and the others wait for its outcome."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from meshq.core.delivery.decisions import Breaker, Circuit, Lanes, unwell
from meshq.core.http import Failed, HttpResponse
from meshq.core.interop.celery import wants_result
from meshq.core.protocol.topology import PREFIX, read_name
from meshq.interfaces import Broker, ConsumerHandle, Delivery, Metrics
from meshq.tasks import Timers
from meshq_sidecar.inbound.capacity import prefetch_of
from meshq_sidecar.inbound.job import Intake, Job, Source, content_of

logger = logging.getLogger(__name__)


class Consumer:
    def __init__(self, source: Source, intake: Intake) -> None:
        self.source = source
        self.intake = intake
        self.subscription: ConsumerHandle | None = None
        self.lanes: Lanes[DurableJob] | None = Lanes() if source.ordered else None
        self.unstarted: dict[DurableJob, None] = {}
        """In the order in which they came."""
        self.begun = 0
        """Jobs at the app, or on their way out of the queue."""
        self.stopping = False
        """This ordered queue is given up as soon as none of its jobs is running. Until then nothing more begins here,
        and no other instance may continue its keys."""


@dataclass(slots=True, eq=False)
class DurableJob(Job):
    consumer: Consumer = field(kw_only=True)
    lanes: "Lanes[DurableJob] | None" = field(kw_only=True)
    """The consumer's lanes at the time when the job came."""
    taken_over: Delivery | None = None
    """The delivery for which the store was asked about earlier attempts."""
    begun: bool = False
    """Whether the job is at the app, or on its way out of its queue."""
    dropped: bool = False
    """Whether the job was returned to the broker."""
    there: int = 0
    """The number of messages at the app when this job started, itself included."""
    decode_error: str = ""
    """Why the app must not receive this native message, which is dead-lettered instead."""

    @property
    def asks_for_result(self) -> bool:
        return bool(self.reply_to) and not (self.request.event or self.request.mirrored)

    @property
    def plain_reply_to(self) -> str:
        """The queue in which a client without meshq waits for the answer, if any."""
        return "" if self.source.celery and not wants_result(self.request.headers) else self.native_reply_queue

    @property
    def native_reply_queue(self) -> str:
        """The `reply_to` of a native message, if this service may reply to it. Among the mesh's own queues only a reply
        queue is accepted: this service may have rights on the others that the client lacks."""
        if self.source.template is None or not self.source.answers:
            return ""
        reply_to = self.delivery.reply_to
        if not reply_to.startswith(PREFIX):
            return reply_to
        name = read_name(reply_to)
        return reply_to if name is not None and name.kind == "reply" else ""

    def leave(self) -> None:
        """Take the job off the list of those that can be returned."""
        self.consumer.unstarted.pop(self, None)

    def begin(self) -> None:
        """The job goes to the app or out of its queue, and can no longer be returned."""
        self.consumer.unstarted.pop(self, None)
        if not self.begun:
            self.begun = True
            self.consumer.begun += 1

    def end(self) -> None:
        if self.begun:
            self.begun = False
            self.consumer.begun -= 1

    def came_as(self, delivery: Delivery) -> bool:
        """Whether `delivery`, whose message has this job's `which`, repeats one whose connection was lost."""
        was = self.delivery
        same = (was.queue, was.reply_to) == (delivery.queue, delivery.reply_to)
        return same and not was.live and content_of(was) == content_of(delivery)


class DurableQueues:
    """`prefetch` applies to each queue. `take` gets each delivery. `put_back` returns a job that has not started."""

    def __init__(
        self,
        broker: Broker,
        metrics: Metrics,
        intake: Intake,
        prefetch: int,
        take: Callable[[Consumer, Delivery], None],
        put_back: Callable[[DurableJob], None],
    ) -> None:
        self.consumers: dict[str, Consumer] = {}
        self.breaker = Breaker()
        self._broker = broker
        self._metrics = metrics
        self._prefetch = prefetch
        self._lasting_prefetch = prefetch_of(prefetch, 0.0)
        """The prefetch of queues that keep their subscription: results need no app, and no other instance can take the
        messages of an ordered or exclusive queue."""
        self._intake = intake
        self._results = Intake(intake.most // 2, intake.max_body)
        """Results have their own intake: they wait for the store, and must not stop other messages while it is away."""
        self._results.changed = self.follow_intake
        self._take = take
        self._put_back = put_back
        self._ready = False
        self._stopped = False
        self._tried = False
        """The circuit is half open, and its one message is at the app."""
        self._timers = Timers()

    @property
    def consuming(self) -> int:
        return sum(consumer.subscription is not None for consumer in self.consumers.values())

    @property
    def app_takes(self) -> bool:
        return self._ready and self._prefetch > 0 and self.breaker.circuit is not Circuit.OPEN

    @property
    def lets_begin(self) -> bool:
        """Whether the circuit lets one more message go to the app."""
        return not self._tried or self.breaker.circuit is not Circuit.HALF_OPEN

    def add(self, source: Source) -> None:
        """Consume a queue while the app takes messages. Replaces an earlier source of that queue."""
        self.remove(source.queue)
        self.consumers[source.queue] = Consumer(source, self._results if source.results else self._intake)
        self._consume()

    def remove(self, queue: str) -> None:
        consumer = self.consumers.pop(queue, None)
        if consumer is not None:
            self._stop(consumer)

    def resume(self) -> None:
        """The app is ready. Idempotent."""
        self._ready = True
        self._consume()

    def pause(self) -> None:
        """The app is not ready: return the messages that have not started. Idempotent."""
        self._ready = False
        self._stop_all_but_results()

    def stop(self) -> None:
        self._stopped = True
        self.pause()
        for consumer in self.consumers.values():
            self._stop(consumer)

    def close(self) -> None:
        self._timers.close()

    def set_prefetch(self, prefetch: int) -> None:
        """With 0 only results are consumed. Fetched messages stay if the new prefetch has room for them."""
        self._prefetch = prefetch
        for consumer in self.consumers.values():
            if consumer.source.results:
                if not prefetch:  # callbacks, which need the app
                    self._put_back_beyond(consumer, 0)
            elif not prefetch:
                self._stop(consumer)
            elif consumer.lanes is None and not consumer.source.exclusive:
                self._subscribe_anew(consumer)
        self._consume()

    def follow_intake(self) -> None:
        """Cancel the consumers whose intake is full, and start those whose intake has room. An ordered queue is given
        up as a whole, because messages that were returned must not be overtaken."""
        for consumer in self.consumers.values():
            if consumer.subscription is not None and consumer.intake.full:
                consumer.subscription.cancel()
                if consumer.lanes is None:
                    consumer.subscription = None
                else:
                    self._stop(consumer)
        self._consume()

    def give_back(self, before: float) -> None:
        """Return messages that came before this time of the monotonic clock and have not started. An ordered queue is
        given up as a whole."""
        for consumer in self.consumers.values():
            old = list(takewhile(lambda job: job.received < before, consumer.unstarted))
            if old and consumer.lanes is not None:
                self._stop(consumer)
            else:
                for job in old:
                    self._put_back(job)
        self._consume()

    def begins(self) -> None:
        if self.breaker.circuit is Circuit.HALF_OPEN:
            self._tried = True

    def ended(self, outcome: HttpResponse | Failed) -> None:
        if not unwell(outcome):
            if self.breaker.succeeded():
                logger.info("the app works again: the sidecar takes all messages")
                self._take_all()
            return
        seconds = self.breaker.failed()
        if seconds is not None:
            logger.warning(
                "the app failed several times in a row: the sidecar takes no durable messages for %g s", seconds
            )
            self._metrics.count("circuit_opened")
            self._stop_all_but_results()
            self._timers.later(seconds, self._try_one)

    def _try_one(self) -> None:
        self.breaker.try_one()
        self._tried = False
        self._consume()

    def _take_all(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.results and consumer.lanes is None:
                self._subscribe_anew(consumer)
        self._consume()

    def still(self, consumer: Consumer) -> None:
        """A job of a consumer that is `stopping` has ended."""
        if not consumer.begun:
            self._stop(consumer)
            self._consume()

    def _consume(self) -> None:
        if self._stopped:
            return
        for consumer in self.consumers.values():
            takes = consumer.source.results or self.app_takes
            if takes and not consumer.intake.full and consumer.subscription is None and not consumer.stopping:
                self._subscribe(consumer)

    def _subscribe(self, consumer: Consumer) -> None:
        source = consumer.source
        if source.results or source.ordered:
            # A quorum queue keeps returned messages apart. If a consumer fetches only some of them and ends after the
            # first, the second goes behind the rest.
            prefetch = self._lasting_prefetch
        elif self.breaker.circuit is Circuit.HALF_OPEN:
            prefetch = 1
        else:
            prefetch = self._lasting_prefetch if source.exclusive else self._prefetch
        prefetch = min(prefetch, consumer.intake.fits)
        consumer.subscription = self._broker.subscribe(
            source.queue, prefetch, partial(self._take, consumer), in_order=source.ordered
        )

    def _subscribe_anew(self, consumer: Consumer) -> None:
        """Subscribe again with the present prefetch, and return the messages beyond it."""
        if consumer.subscription is None:
            return
        consumer.subscription.cancel()
        self._put_back_beyond(consumer, self._prefetch - consumer.begun)
        self._subscribe(consumer)

    def _put_back_beyond(self, consumer: Consumer, most: int) -> None:
        for job in list(consumer.unstarted)[max(0, most) :]:
            self._put_back(job)

    def _stop_all_but_results(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.results:
                self._stop(consumer)

    def _stop(self, consumer: Consumer) -> None:
        if consumer.subscription is not None:
            if consumer.lanes is not None and consumer.begun:
                consumer.stopping = True
                return
            consumer.stopping = False
            subscription, consumer.subscription = consumer.subscription, None
            subscription.cancel()
        self._put_back_beyond(consumer, 0)
        if consumer.lanes is not None:
            consumer.lanes.clear()
            consumer.lanes = Lanes()

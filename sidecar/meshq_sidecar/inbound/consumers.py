"""Decides which queues of durable messages are consumed. The app must be ready, working, and have room. Results of the
service's own calls need no app, so their queue is always consumed.

When the circuit is half open, one message is tried. Every queue is consumed with a prefetch of 1; the first message
goes to the app, and the others wait for its outcome."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from meshq.core.delivery.decisions import CircuitBreaker, CircuitState, KeyQueues, is_breaker_failure
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.interop.celery import wants_result
from meshq.core.protocol.topology import NAME_PREFIX, parse_queue_name
from meshq.interfaces import Broker, ConsumerHandle, Delivery, Metrics
from meshq.tasks import TimerGroup
from meshq_sidecar.inbound.capacity import compute_prefetch
from meshq_sidecar.inbound.job import IntakeBudget, Job, QueueSource, hash_content

logger = logging.getLogger(__name__)


class QueueConsumer:
    def __init__(self, source: QueueSource, intake: IntakeBudget) -> None:
        self.source = source
        self.intake = intake
        self.subscription: ConsumerHandle | None = None
        self.key_queues: KeyQueues[DurableJob] | None = KeyQueues() if source.ordered else None
        self.unstarted: dict[DurableJob, None] = {}
        """In the order in which they came."""
        self.active_count = 0
        """Jobs at the app, or on their way out of the queue."""
        self.stopping = False
        """This ordered queue is given up as soon as none of its jobs is running. Until then nothing more begins here,
        and no other instance may continue its keys."""


@dataclass(slots=True, eq=False)
class DurableJob(Job):
    consumer: QueueConsumer = field(kw_only=True)
    key_queues: "KeyQueues[DurableJob] | None" = field(kw_only=True)
    """The consumer's lanes at the time when the job came."""
    attempts_loaded_for: Delivery | None = None
    """The delivery for which the store was asked about earlier attempts."""
    is_active: bool = False
    """Whether the job is at the app, or on its way out of its queue."""
    requeued: bool = False
    """Whether the job was returned to the broker."""
    concurrency_at_start: int = 0
    """The number of messages at the app when this job started, itself included."""
    decode_error: str = ""
    """Why the app must not receive this native message, which is dead-lettered instead."""

    @property
    def expects_result(self) -> bool:
        return bool(self.reply_to) and not (self.request.event or self.request.mirrored)

    @property
    def native_reply_to(self) -> str:
        """The queue in which a client without meshq waits for the answer, if any."""
        return "" if self.source.celery and not wants_result(self.request.headers) else self.native_reply_queue

    @property
    def native_reply_queue(self) -> str:
        """The `reply_to` of a native message, if this service may reply to it. Among the mesh's own queues only a reply
        queue is accepted: this service may have rights on the others that the client lacks."""
        if self.source.template is None or not self.source.sends_replies:
            return ""
        reply_to = self.delivery.reply_to
        if not reply_to.startswith(NAME_PREFIX):
            return reply_to
        name = parse_queue_name(reply_to)
        return reply_to if name is not None and name.kind == "reply" else ""

    def remove_from_unstarted(self) -> None:
        """Take the job off the list of those that can be returned."""
        self.consumer.unstarted.pop(self, None)

    def mark_active(self) -> None:
        """The job goes to the app or out of its queue, and can no longer be returned."""
        self.consumer.unstarted.pop(self, None)
        if not self.is_active:
            self.is_active = True
            self.consumer.active_count += 1

    def mark_inactive(self) -> None:
        if self.is_active:
            self.is_active = False
            self.consumer.active_count -= 1

    def matches_redelivery(self, delivery: Delivery) -> bool:
        """Whether `delivery`, whose message has this job's `attempt_key`, repeats one whose connection was lost."""
        previous = self.delivery
        same_route = (previous.queue, previous.reply_to) == (delivery.queue, delivery.reply_to)
        return same_route and not previous.can_settle and hash_content(previous) == hash_content(delivery)


class DurableConsumers:
    """`prefetch` applies to each queue. `on_delivery` gets each delivery. `requeue` returns a job that has not started."""

    def __init__(
        self,
        broker: Broker,
        metrics: Metrics,
        intake: IntakeBudget,
        prefetch: int,
        on_delivery: Callable[[QueueConsumer, Delivery], None],
        requeue: Callable[[DurableJob], None],
    ) -> None:
        self.consumers: dict[str, QueueConsumer] = {}
        self.breaker = CircuitBreaker()
        self._broker = broker
        self._metrics = metrics
        self._prefetch = prefetch
        self._fixed_prefetch = compute_prefetch(prefetch, 0.0)
        """The prefetch of queues that keep their subscription: results need no app, and no other instance can take the
        messages of an ordered or exclusive queue."""
        self._intake = intake
        self._results_intake = IntakeBudget(intake.max_bytes // 2, intake.max_body)
        """Results have their own intake: they wait for the store, and must not stop other messages while it is away."""
        self._results_intake.on_change = self.apply_backpressure
        self._on_delivery = on_delivery
        self._requeue = requeue
        self._ready = False
        self._stopped = False
        self._trial_in_flight = False
        """The circuit is half open, and its one message is at the app."""
        self._timers = TimerGroup()

    @property
    def consumer_count(self) -> int:
        return sum(consumer.subscription is not None for consumer in self.consumers.values())

    @property
    def is_app_accepting(self) -> bool:
        return self._ready and self._prefetch > 0 and self.breaker.state is not CircuitState.OPEN

    @property
    def can_start(self) -> bool:
        """Whether the circuit lets one more message go to the app."""
        return not self._trial_in_flight or self.breaker.state is not CircuitState.HALF_OPEN

    def add(self, source: QueueSource) -> None:
        """Consume a queue while the app takes messages. Replaces an earlier source of that queue."""
        self.remove(source.queue)
        self.consumers[source.queue] = QueueConsumer(
            source, self._results_intake if source.holds_results else self._intake
        )
        self._start_consumers()

    def remove(self, queue: str) -> None:
        consumer = self.consumers.pop(queue, None)
        if consumer is not None:
            self._stop_consumer(consumer)

    def resume(self) -> None:
        """The app is ready. Idempotent."""
        self._ready = True
        self._start_consumers()

    def pause(self) -> None:
        """The app is not ready: return the messages that have not started. Idempotent."""
        self._ready = False
        self._stop_all_but_results()

    def stop(self) -> None:
        self._stopped = True
        self.pause()
        for consumer in self.consumers.values():
            self._stop_consumer(consumer)

    def close(self) -> None:
        self._timers.close()

    def set_prefetch(self, prefetch: int) -> None:
        """With 0 only results are consumed. Fetched messages stay if the new prefetch has room for them."""
        self._prefetch = prefetch
        for consumer in self.consumers.values():
            if consumer.source.holds_results:
                if not prefetch:  # callbacks, which need the app
                    self._requeue_excess(consumer, 0)
            elif not prefetch:
                self._stop_consumer(consumer)
            elif consumer.key_queues is None and not consumer.source.exclusive:
                self._resubscribe(consumer)
        self._start_consumers()

    def apply_backpressure(self) -> None:
        """Cancel the consumers whose intake is full, and start those whose intake has room. An ordered queue is given
        up as a whole, because messages that were returned must not be overtaken."""
        for consumer in self.consumers.values():
            if consumer.subscription is not None and consumer.intake.is_full:
                consumer.subscription.cancel()
                if consumer.key_queues is None:
                    consumer.subscription = None
                else:
                    self._stop_consumer(consumer)
        self._start_consumers()

    def requeue_older_than(self, cutoff: float) -> None:
        """Return messages that came before this time of the monotonic clock and have not started. An ordered queue is
        given up as a whole."""
        for consumer in self.consumers.values():
            overdue = list(takewhile(lambda job: job.received_at < cutoff, consumer.unstarted))
            if overdue and consumer.key_queues is not None:
                self._stop_consumer(consumer)
            else:
                for job in overdue:
                    self._requeue(job)
        self._start_consumers()

    def on_job_start(self) -> None:
        if self.breaker.state is CircuitState.HALF_OPEN:
            self._trial_in_flight = True

    def on_job_outcome(self, outcome: HttpResponse | RequestFailure) -> None:
        if not is_breaker_failure(outcome):
            if self.breaker.record_success():
                logger.info("the app works again: the sidecar takes all messages")
                self._restore_prefetch()
            return
        seconds = self.breaker.record_failure()
        if seconds is not None:
            logger.warning(
                "the app failed several times in a row: the sidecar takes no durable messages for %g s", seconds
            )
            self._metrics.count("circuit_opened")
            self._stop_all_but_results()
            self._timers.call_later(seconds, self._half_open_circuit)

    def _half_open_circuit(self) -> None:
        self.breaker.enter_half_open()
        self._trial_in_flight = False
        self._start_consumers()

    def _restore_prefetch(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.holds_results and consumer.key_queues is None:
                self._resubscribe(consumer)
        self._start_consumers()

    def finish_stopping(self, consumer: QueueConsumer) -> None:
        """A job of a consumer that is `stopping` has ended."""
        if not consumer.active_count:
            self._stop_consumer(consumer)
            self._start_consumers()

    def _start_consumers(self) -> None:
        if self._stopped:
            return
        for consumer in self.consumers.values():
            should_consume = consumer.source.holds_results or self.is_app_accepting
            if (
                should_consume
                and not consumer.intake.is_full
                and consumer.subscription is None
                and not consumer.stopping
            ):
                self._subscribe(consumer)

    def _subscribe(self, consumer: QueueConsumer) -> None:
        source = consumer.source
        if source.holds_results or source.ordered:
            # A quorum queue keeps returned messages apart. If a consumer fetches only some of them and ends after the
            # first, the second goes behind the rest.
            prefetch = self._fixed_prefetch
        elif self.breaker.state is CircuitState.HALF_OPEN:
            prefetch = 1
        else:
            prefetch = self._fixed_prefetch if source.exclusive else self._prefetch
        prefetch = min(prefetch, consumer.intake.max_prefetch)
        consumer.subscription = self._broker.subscribe(
            source.queue, prefetch, partial(self._on_delivery, consumer), in_order=source.ordered
        )

    def _resubscribe(self, consumer: QueueConsumer) -> None:
        """Subscribe again with the present prefetch, and return the messages beyond it."""
        if consumer.subscription is None:
            return
        consumer.subscription.cancel()
        self._requeue_excess(consumer, self._prefetch - consumer.active_count)
        self._subscribe(consumer)

    def _requeue_excess(self, consumer: QueueConsumer, max_unstarted: int) -> None:
        for job in list(consumer.unstarted)[max(0, max_unstarted) :]:
            self._requeue(job)

    def _stop_all_but_results(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.holds_results:
                self._stop_consumer(consumer)

    def _stop_consumer(self, consumer: QueueConsumer) -> None:
        if consumer.subscription is not None:
            if consumer.key_queues is not None and consumer.active_count:
                consumer.stopping = True
                return
            consumer.stopping = False
            subscription, consumer.subscription = consumer.subscription, None
            subscription.cancel()
        self._requeue_excess(consumer, 0)
        if consumer.key_queues is not None:
            consumer.key_queues.clear()
            consumer.key_queues = KeyQueues()

"""Starts and stops the consumers of durable queues.

A queue is consumed while the app is ready, the circuit breaker is not open and there is capacity. The queue for the
results of this service's own calls does not depend on the app.

While the circuit is half-open, unordered queues are consumed with a prefetch of 1. The first message goes to the app as
a trial, and the others wait for its outcome.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from meshq.core.blobs import BlobRef
from meshq.core.delivery.circuit_breaker import CircuitBreaker, CircuitState, is_breaker_failure
from meshq.core.delivery.decisions import Completion, RetryAfterDelay, SendToDeadLetters
from meshq.core.delivery.key_queues import KeyQueues
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.interop.celery import wants_result
from meshq.core.protocol.topology import NAME_PREFIX, parse_queue_name
from meshq.interfaces import Broker, BrokerState, ConsumerHandle, Delivery, Metrics
from meshq.tasks import TimerGroup
from meshq_sidecar.inbound.capacity import compute_prefetch
from meshq_sidecar.inbound.durable.consumer_timeout import ConsumerTimeoutCheck
from meshq_sidecar.inbound.intake_budget import IntakeBudget
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.message_parser import hash_content
from meshq_sidecar.inbound.queue_source import QueueSource

logger = logging.getLogger(__name__)

DEFERRED_RETRY_DELAY_SECONDS = 5
"""Delay before retrying a message that cannot start now, such as a callback to an app that is not ready."""


class QueueConsumer:
    """The consumer of one durable queue, and the jobs that it has received."""

    def __init__(self, source: QueueSource, intake_budget: IntakeBudget) -> None:
        self.source = source
        self.intake_budget = intake_budget
        self.subscription: ConsumerHandle | None = None
        self.key_queues: KeyQueues[DurableJob] | None = KeyQueues() if source.ordered else None
        self.unstarted_jobs: dict[DurableJob, None] = {}
        """Jobs that have not started, in arrival order. The dict serves as an ordered set."""
        self.active_job_count = 0
        """Number of jobs that are in flight or being settled."""
        self.timeout_error = ""
        """Why the queue must not be consumed, from `ConsumerTimeoutCheck`."""
        self.stopping = False
        """Whether the consumer of this ordered queue will be cancelled once its active jobs finish.

        Until then no new job starts. The consumer stays subscribed, so that no other instance processes messages with
        the same ordering keys.
        """


@dataclass(slots=True, eq=False)
class DurableJob(Job):
    """A job that was received from a durable queue."""

    consumer: QueueConsumer = field(kw_only=True)
    key_queues: "KeyQueues[DurableJob] | None" = field(kw_only=True)
    """The consumer's per-key queues at the time the job arrived; None for an unordered queue."""
    attempt_count_loaded_for_delivery: Delivery | None = None
    """The delivery for which the attempt count was loaded from the store, so that it is loaded once per delivery."""
    is_active: bool = False
    """Whether the job is in flight or being settled."""
    requeued: bool = False
    """Whether the job will not start here, because it was returned to the broker or cancelled."""
    concurrency_at_start: int = 0
    """Number of in-flight requests when this job started, including this one."""
    timeout: float = 0.0
    """The time that the app has for the current attempt, in seconds."""
    decode_error: str = ""
    """Why this native AMQP message could not be decoded. If set, the job is dead-lettered."""
    body_decision: Completion | RetryAfterDelay | SendToDeadLetters | None = None
    """How to settle the current attempt, if its stored body could not be delivered."""
    result_blob: BlobRef | None = None
    """The body of the app's response, if it was stored."""
    is_finished: bool = False
    """Whether the message has completed or was cancelled, so that it no longer needs its stored body."""
    cancelled_by: str = ""
    """Who has requested the job's cancellation (see `JobRecord.cancelled_by`), if anyone."""
    last_status: int = 0
    """The HTTP status of the app's response to the latest failed attempt; 0 if there was none."""

    @property
    def is_tracked(self) -> bool:
        """Whether this is a durable call from within the mesh, which has a record in the job history."""
        return self.source.holds_calls and self.expects_result

    @property
    def expects_result(self) -> bool:
        return bool(self.reply_to) and not (self.request.event or self.request.mirrored)

    @property
    def native_reply_to(self) -> str:
        """The queue on which an external AMQP client expects the reply, or "" if it expects none."""
        return (
            "" if self.source.holds_celery_tasks and not wants_result(self.request.headers) else self.allowed_reply_to
        )

    @property
    def allowed_reply_to(self) -> str:
        """The `reply_to` of a native AMQP message if this service may reply to it, otherwise "".

        If `reply_to` names a queue that meshq manages, it must be a reply queue. An external AMQP client could
        otherwise use this service's permissions to publish to any mesh queue.
        """
        if self.source.path_template is None or not self.source.sends_replies:
            return ""
        reply_to = self.delivery.reply_to
        if not reply_to.startswith(NAME_PREFIX):
            return reply_to
        parsed_queue_name = parse_queue_name(reply_to)
        return reply_to if parsed_queue_name is not None and parsed_queue_name.kind == "reply" else ""

    def remove_from_unstarted(self) -> None:
        """Remove the job from its consumer's unstarted jobs, so that it is not requeued when the consumer stops."""
        self.consumer.unstarted_jobs.pop(self, None)

    def mark_active(self) -> None:
        """Mark the job as in flight or being settled, after which it can no longer be requeued."""
        self.consumer.unstarted_jobs.pop(self, None)
        if not self.is_active:
            self.is_active = True
            self.consumer.active_job_count += 1

    def mark_inactive(self) -> None:
        if self.is_active:
            self.is_active = False
            self.consumer.active_job_count -= 1

    def matches_redelivery(self, delivery: Delivery) -> bool:
        """Return whether `delivery` redelivers this job's message after a connection loss.

        The caller must already have checked that the `attempt_key` matches.
        """
        previous_delivery = self.delivery
        same_route = (previous_delivery.queue, previous_delivery.reply_to) == (delivery.queue, delivery.reply_to)
        return (
            same_route
            and not previous_delivery.can_settle
            and hash_content(previous_delivery) == hash_content(delivery)
        )


class DurableConsumers:
    """Manages the consumers of all durable queues, and the circuit breaker that pauses them.

    Args:
        broker: The broker to consume from.
        metrics: Records circuit breaker metrics.
        intake_budget: Memory budget for fetched messages.
        prefetch: Initial prefetch of each queue.
        on_delivery: Called with each delivery.
        requeue: Called to return an unstarted job to the broker.
        timeout_check: Finds the queues whose consumer timeout is too short. They are not consumed.
    """

    def __init__(
        self,
        broker: Broker,
        metrics: Metrics,
        intake_budget: IntakeBudget,
        prefetch: int,
        on_delivery: Callable[[QueueConsumer, Delivery], None],
        requeue: Callable[[DurableJob], None],
        timeout_check: ConsumerTimeoutCheck,
    ) -> None:
        self.consumers: dict[str, QueueConsumer] = {}
        self.circuit_breaker = CircuitBreaker()
        self._broker = broker
        self._metrics = metrics
        self._prefetch = prefetch
        self._fixed_prefetch = compute_prefetch(prefetch, 0.0)
        """Prefetch for the results queue and for ordered and exclusive queues. It does not adapt to the app's speed.

        Results do not depend on the app's speed, and no other instance could take the surplus messages of an ordered or
        exclusive queue.
        """
        self._intake_budget = intake_budget
        self._results_intake_budget = IntakeBudget(intake_budget.max_bytes // 2, intake_budget.max_body_bytes)
        """Separate memory budget for call results, so that they cannot block other messages during a store outage."""
        self._results_intake_budget.on_change = self.apply_backpressure
        self._on_delivery = on_delivery
        self._requeue_job = requeue
        self._is_app_ready = False
        self._stopped = False
        self._is_trial_message_in_flight = False
        """Whether the trial message of the half-open circuit is in flight."""
        self._free_slots: int | None = None
        """The number of slots that long jobs leave free; None if it does not limit the prefetch."""
        self._timeout_check = timeout_check
        self._logged_timeout_error = ""
        self._timers = TimerGroup()
        broker.on_state_change(self._on_broker_state)

    @property
    def timeout_error(self) -> str:
        """Why a queue is not consumed because of its consumer timeout, or "" if no such queue is known."""
        if self._broker.has_queue_consumer_timeouts is None:
            return ""
        return next((consumer.timeout_error for consumer in self.consumers.values() if consumer.timeout_error), "")

    def _on_broker_state(self, state: BrokerState) -> None:
        if state.can_consume and self._check_timeouts():
            self._start_consumers()

    def _check_timeouts(self) -> bool:
        """Stop the consumers whose consumer timeout is too short, and return whether any result has changed."""
        has_changed = False
        for consumer in list(self.consumers.values()):
            if (error := self._timeout_check.find_error(consumer.source)) != consumer.timeout_error:
                consumer.timeout_error, has_changed = error, True
                if error:
                    self._stop_consumer(consumer)
        if (error := self.timeout_error) != self._logged_timeout_error:
            self._logged_timeout_error = error
            if error:
                logger.error("jobs and events stay in their queue: %s", error)
        return has_changed

    @property
    def consumer_count(self) -> int:
        return sum(consumer.subscription is not None for consumer in self.consumers.values())

    @property
    def is_app_accepting(self) -> bool:
        return self._is_app_ready and self._prefetch > 0 and self.circuit_breaker.state is not CircuitState.OPEN

    @property
    def can_start_job(self) -> bool:
        """Whether the circuit breaker allows another message to start."""
        return not self._is_trial_message_in_flight or self.circuit_breaker.state is not CircuitState.HALF_OPEN

    def add(self, source: QueueSource) -> None:
        """Register a queue to consume whenever the app accepts messages, replacing any earlier registration of it."""
        self.remove(source.queue)
        self.consumers[source.queue] = QueueConsumer(
            source, self._results_intake_budget if source.holds_results else self._intake_budget
        )
        self._check_timeouts()
        self._start_consumers()

    def remove(self, queue: str) -> None:
        consumer = self.consumers.pop(queue, None)
        if consumer is not None:
            self._stop_consumer(consumer)

    def resume(self) -> None:
        """Start consuming the durable queues, because the app is ready. Does nothing if they are already consumed."""
        self._is_app_ready = True
        self._start_consumers()

    def pause(self) -> None:
        """Stop consuming all queues except the results queue, and requeue unstarted messages. Idempotent."""
        self._is_app_ready = False
        self._stop_consumers_except_results()

    def stop(self) -> None:
        self._stopped = True
        self.pause()
        for consumer in self.consumers.values():
            self._stop_consumer(consumer)

    def close(self) -> None:
        self._timers.close()

    def set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch of each queue, and requeue fetched messages that exceed it.

        With a prefetch of 0, only the results queue is consumed.
        """
        self._prefetch = prefetch
        for consumer in self.consumers.values():
            if consumer.source.holds_results:
                if not prefetch:  # requeue the callbacks, which need the app
                    self._requeue_excess_jobs(consumer, 0)
            elif not prefetch:
                self._stop_consumer(consumer)
            elif consumer.source.is_shared:
                self._resubscribe(consumer)
        self._start_consumers()

    def limit_prefetch(self, free_slots: int | None) -> None:
        """Fetch at most `free_slots` further messages from each shared queue, or lift that limit with None.

        Each consumer is replaced, because its in-flight messages count toward its prefetch.
        """
        self._free_slots = free_slots
        for consumer in self.consumers.values():
            if consumer.source.is_shared:
                self._stop_consumer(consumer)
        self._start_consumers()

    def apply_backpressure(self) -> None:
        """Cancel the consumers whose memory budget is exhausted, and restart those whose budget has capacity again.

        For an ordered queue, all unstarted messages are requeued too, so that later messages cannot overtake a requeued
        one.
        """
        for consumer in self.consumers.values():
            if consumer.subscription is not None and consumer.intake_budget.is_full:
                consumer.subscription.cancel()
                if consumer.key_queues is None:
                    consumer.subscription = None
                else:
                    self._stop_consumer(consumer)
        self._start_consumers()

    def requeue_older_than(self, cutoff: float) -> None:
        """Requeue unstarted messages that were received before `cutoff` (monotonic seconds).

        If an ordered queue has such a message, all its unstarted messages are requeued, to preserve their order.
        """
        for consumer in self.consumers.values():
            overdue_jobs = list(takewhile(lambda job: job.received_at < cutoff, consumer.unstarted_jobs))
            if overdue_jobs and consumer.key_queues is not None:
                self._stop_consumer(consumer)
            else:
                for job in overdue_jobs:
                    self._requeue_job(job)
        self._start_consumers()

    def on_job_start(self) -> None:
        if self.circuit_breaker.state is CircuitState.HALF_OPEN:
            self._is_trial_message_in_flight = True

    def on_job_outcome(self, outcome: HttpResponse | RequestFailure) -> None:
        if not is_breaker_failure(outcome):
            if self.circuit_breaker.record_success():
                logger.info("circuit breaker closed: the app has recovered; consuming jobs and events again")
                self._restore_prefetch()
            return
        pause_seconds = self.circuit_breaker.record_failure()
        if pause_seconds is not None:
            logger.warning(
                "circuit breaker opened: the app failed repeatedly; pausing jobs and events for %g s", pause_seconds
            )
            self._metrics.count("circuit_opened")
            self._stop_consumers_except_results()
            self._timers.call_later(pause_seconds, self._half_open_circuit)

    def _half_open_circuit(self) -> None:
        self.circuit_breaker.enter_half_open()
        self._is_trial_message_in_flight = False
        self._start_consumers()

    def _restore_prefetch(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.holds_results and consumer.key_queues is None:
                self._resubscribe(consumer)
        self._start_consumers()

    def finish_stopping(self, consumer: QueueConsumer) -> None:
        """Cancel and restart the consumer of an ordered queue that was waiting to stop, once it has no active jobs."""
        if not consumer.active_job_count:
            self._stop_consumer(consumer)
            self._start_consumers()

    def _start_consumers(self) -> None:
        if self._stopped:
            return
        for consumer in self.consumers.values():
            should_consume = consumer.source.holds_results or self.is_app_accepting
            if (
                should_consume
                and not consumer.intake_budget.is_full
                and consumer.subscription is None
                and not consumer.stopping
                and not consumer.timeout_error
                and not (self._free_slots == 0 and consumer.source.is_shared)
            ):
                self._subscribe(consumer)

    def _subscribe(self, consumer: QueueConsumer) -> None:
        source = consumer.source
        if source.holds_results or source.ordered:
            # A quorum queue keeps requeued messages in a separate list. If a consumer fetches only some of them and
            # stops after the first, the second is moved behind the rest, which breaks their order.
            prefetch = self._fixed_prefetch
        elif self.circuit_breaker.state is CircuitState.HALF_OPEN:
            prefetch = 1
        else:
            prefetch = self._fixed_prefetch if source.exclusive else self._prefetch
        if self._free_slots and source.is_shared:
            prefetch = min(prefetch, self._free_slots)
        prefetch = min(prefetch, consumer.intake_budget.max_prefetch)
        consumer.subscription = self._broker.subscribe(
            source.queue, prefetch, partial(self._on_delivery, consumer), in_order=source.ordered
        )

    def _resubscribe(self, consumer: QueueConsumer) -> None:
        """Resubscribe with the current prefetch, and requeue the messages that exceed it."""
        if consumer.subscription is None:
            return
        consumer.subscription.cancel()
        self._requeue_excess_jobs(consumer, self._prefetch - consumer.active_job_count)
        self._subscribe(consumer)

    def _requeue_excess_jobs(self, consumer: QueueConsumer, max_unstarted_jobs: int) -> None:
        for job in list(consumer.unstarted_jobs)[max(0, max_unstarted_jobs) :]:
            self._requeue_job(job)

    def _stop_consumers_except_results(self) -> None:
        for consumer in self.consumers.values():
            if not consumer.source.holds_results:
                self._stop_consumer(consumer)

    def _stop_consumer(self, consumer: QueueConsumer) -> None:
        if consumer.subscription is not None:
            if consumer.key_queues is not None and consumer.active_job_count:
                consumer.stopping = True
                return
            consumer.stopping = False
            subscription, consumer.subscription = consumer.subscription, None
            subscription.cancel()
        self._requeue_excess_jobs(consumer, 0)
        if consumer.key_queues is not None:
            consumer.key_queues.clear()
            consumer.key_queues = KeyQueues()

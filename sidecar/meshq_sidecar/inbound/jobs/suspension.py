"""Lets a job wait for days without a running handler, and still resume at once (docs/internals/job-values.md).

A waiting job's message goes through the delay queues, and is called its *timer*. Nothing can take it out of there, so
an approval that arrives after a minute would go unnoticed until the timer returns, up to a day later. To *suspend* a
job, this module therefore stores a copy of its message in Redis, which a signal publishes. When the timer finally
arrives, it is *stale*, and is dropped. A job in a long backoff is suspended too, so that it can be woken.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from collections.abc import Awaitable
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    CancelRequest,
    Completion,
    DropRequest,
    Forward,
    RetryAfterDelay,
    SendToDeadLetters,
)
from meshq.core.jobs.values import (
    MIN_WAKEABLE_BACKOFF_SECONDS,
    TOO_LARGE_DETAIL,
    Confirm,
    Finish,
    Load,
    Suspend,
    ValuesCommand,
    ValuesReply,
    ValuesStatus,
    Verify,
    fix_times,
    get_run,
    get_timer_seconds,
    list_placeholders,
)
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import CarriedValues, Request
from meshq.interfaces import Broker, Clock, JobDataStore, JobStore, Metrics, StoreUnavailableError
from meshq.messaging.jobs.record_commands import build_acceptance
from meshq.messaging.jobs.wake import encode_copy
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.delivery.settlement import get_own_priority
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.jobs.values import get_resumption


class Suspension:
    """The layers `settle`, `suspend` and `drop_stale`."""

    def __init__(
        self,
        jobs: JobTracker,
        *,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        job_store: JobStore,
        job_data: JobDataStore,
        service: str,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._job_store = job_store
        self._job_data = job_data
        self._jobs = jobs
        self._service = service

    def _use(self, request: Request, command: ValuesCommand) -> Awaitable[ValuesReply]:
        return self._job_data.use_job_values(self._service, request.id, command)

    def drop_stale(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Drop a message that a later one has replaced, such as a woken job's timer. Raises `StoreUnavailableError`."""
        return self._run_unless_stale(inner, message) if message.reply_to and message.may_have_run else inner(message)

    async def _run_unless_stale(self, inner: Serve, message: Message) -> Attempt:
        request = message.request
        status = (await self._use(request, Verify(run=get_run(request), attempt=request.attempt))).status
        if status is ValuesStatus.STALE:
            self._metrics.count("copy_dropped")
            return Attempt(request, DropRequest())
        if status is ValuesStatus.MISSING and request.durable_options.waits:  # Redis has lost the job's labels too
            acceptance = replace(build_acceptance(request, message.source.topic), due_ms=0, replays=request.replays)
            await self._job_store.update_jobs(self._service, message.sender.name, {request.id: acceptance})
        return await inner(message)

    async def suspend(self, inner: Serve, message: Message) -> Attempt:
        """Put a job's values into the timer or the dead letter that replaces its message."""
        attempt = await inner(message)
        decision = attempt.decision
        if not isinstance(decision, RetryAfterDelay | SendToDeadLetters):
            return attempt
        with suppress(StoreUnavailableError):  # the decision stands, so a job that waits asks again in a second
            has_run = attempt.outcome is not None
            if isinstance(decision, RetryAfterDelay) and has_run and message.can_wait and _is_worth_waking(decision):
                attempt.decision = await self._suspend(message, decision)
            if isinstance(attempt.decision, SendToDeadLetters) and message.reply_to:
                await self._move_values(message, attempt)
        return attempt

    async def _suspend(self, message: Message, retry: RetryAfterDelay) -> RetryAfterDelay | SendToDeadLetters:
        request = retry.request
        delivery = message.handle.delivery
        copy = request.republished_by(self._broker.user, message.sender.verified_name)
        copy = copy.with_delivery(arrival=message.get_arrival(self._clock))
        job = self._jobs.get(message)
        assert job is not None
        command = Suspend(
            resumption=get_resumption(job),
            run=get_run(request),
            attempt=request.attempt,
            timeouts_ms={} if retry.wait is None else retry.wait.timeouts_ms,
            copy=encode_copy(copy, delivery.queue, delivery.reply_to, get_own_priority(message.request, delivery)),
        )
        reply = await self._use(request, command)
        if reply.status is ValuesStatus.TOO_LARGE:
            return SendToDeadLetters(dead_letters.TOO_LARGE, TOO_LARGE_DETAIL)
        retry = retry._replace(request=request.with_delivery(values=CarriedValues(fields=reply.stored_fields)))
        if retry.wait is None:
            return retry
        now_ms = self._clock.mesh_ms()
        wait = fix_times(retry.wait, reply.fields, now_ms)
        created_ms = request.durable_options.accepted_ms
        seconds = get_timer_seconds(wait, created_ms, now_ms, has_copy=reply.status is ValuesStatus.OK)
        return retry._replace(wait=wait, delay_seconds=seconds)

    async def _move_values(self, message: Message, attempt: Attempt) -> None:
        """Add the values to a job's dead letter. Redis stays unchanged, because the message may be only a copy."""
        request = attempt.request
        carried = request.durable_options.values or CarriedValues()
        job = self._jobs.get(message)
        assert job is not None
        if fields := carried.fields | (await self._use(request, Load(min_opened_ms=job.opened_ms))).stored_fields:
            attempt.request = request.with_delivery(values=CarriedValues(fields=fields))
        attempt.has_all_values = True

    async def settle(self, inner: Serve, message: Message) -> Attempt:
        """Once the broker has a job's next message, make the earlier ones stale. Once it has ended, delete its values."""
        attempt = await inner(message)
        if (command := self._choose_settlement(message, attempt)) is not None:
            with suppress(StoreUnavailableError):  # the record then decides about the timers, and the values expire
                await self._use(message.request, command)
        return attempt

    def _choose_settlement(self, message: Message, attempt: Attempt) -> Confirm | Finish | None:
        job = self._jobs.get(message)
        if job is None:
            return None
        match attempt.decision:
            case Completion() if not (job.has_used_values or message.may_have_run):
                return None  # most jobs, which must not need another round trip
            case Completion() | CancelRequest():
                return Finish(run=get_run(message.request))
            case SendToDeadLetters() if attempt.has_all_values:
                moved = attempt.request.durable_options.values or CarriedValues()
                return Finish(run=get_run(message.request), moved_names=list(moved.fields))
            case RetryAfterDelay(request, delay_seconds):
                return self._build_confirm(message, request, delay_seconds)
            case Forward(_, delay_seconds):
                return self._build_confirm(message, attempt.request, delay_seconds)
        return None

    def _build_confirm(self, message: Message, request: Request, delay_seconds: int) -> Confirm | None:
        values = request.durable_options.values
        if values is None or request.attempt <= message.request.attempt:
            return None
        return Confirm(
            run=get_run(request),
            attempt=request.attempt,
            due_ms=self._clock.mesh_ms() + 1000 * delay_seconds,
            # Until a job has waited, a duplicate submission can take the place of its retry, and needs the values too.
            placeholders=list_placeholders(values.fields) if request.durable_options.waits else {},
        )


def _is_worth_waking(retry: RetryAfterDelay) -> bool:
    return retry.wait is not None or retry.delay_seconds >= MIN_WAKEABLE_BACKOFF_SECONDS

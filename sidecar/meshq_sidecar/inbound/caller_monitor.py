"""Finds out whether the caller of a request-reply call is still waiting, and passes the caller's frames to its job.

A caller does not know which instance has its call, and the broker cannot remove a queued message. The instance
therefore asks, but only about a call that has waited or run for a while. docs/internals/streaming.md has the details.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import count

from meshq.core.delivery.decisions import get_remaining_ms, is_expired
from meshq.core.protocol.message import FrameType, StreamAddress, StreamFrame
from meshq.core.protocol.message_codec import encode_frame
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.interfaces import Delivery, Publication, PublishOutcome
from meshq.messaging.batcher import Batcher
from meshq.messaging.streams import MAX_BATCH_FRAMES, StreamEndpoint
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.permit_holder import BINDING_DELAY_MS

SLOW_CALL_SECONDS = 0.25
"""A call that has waited this long is checked before it starts. One that has run this long is reported to its caller."""
CONFIRMATION_SECONDS = 0.1
"""How long a caller's confirmation allows its call to start."""
CHECK_TIMEOUT_SECONDS = 0.5
"""A call starts unchecked after this time, because its caller may only be reconnecting."""
UNRESPONSIVE_SECONDS = 5.0
"""How long the calls of a caller that has missed a check are not checked, so that it cannot hold up other callers."""
REPORT_INTERVAL_SECONDS = 0.5


class CallerMonitor:
    """Checks waiting calls with their callers, and reports running calls so that their callers can cancel them.

    Args:
        context: The dependencies of the inbound pipelines.
        endpoint: Sends the reports.
        running_jobs: A live view of the calls that are in flight.
        on_checked: Called when checks have ended, so that a waiting call may be able to start.
        on_cancelled: Called with a job without a stream that its caller has cancelled.
        on_unreachable: Called with an unstarted job whose caller's reply queue no longer exists.
    """

    def __init__(
        self,
        context: InboundContext,
        endpoint: StreamEndpoint,
        running_jobs: Collection[Job],
        on_checked: Callable[[], None],
        on_cancelled: Callable[[Job], None],
        on_unreachable: Callable[[Job], None],
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._endpoint = endpoint
        self._running_jobs = running_jobs
        self._on_checked = on_checked
        self._on_cancelled = on_cancelled
        self._on_unreachable = on_unreachable
        self._numbers = count(1)
        self._jobs_by_number: dict[int, tuple[Job, str | None]] = {}
        """Each job that its caller has heard about, and the broker user that may control it, if that is known."""
        self._jobs_being_checked: set[Job] = set()
        self._unsent_checks: Batcher[str, Job] = Batcher(self._send_checks, MAX_BATCH_FRAMES)
        self._unresponsive_until: dict[str, float] = {}
        self._report_timer: asyncio.TimerHandle | None = None

    def get_address(self, job: Job) -> StreamAddress:
        """Return the address under which the caller's frames reach this job, until `forget` is called."""
        service = self._context.identity.service
        if not job.stream_number:
            job.stream_number = next(self._numbers)
            # A republished call has this service as its publisher, whoever the caller is.
            publisher = None if job.delivery.user_id == service else job.delivery.user_id
            self._jobs_by_number[job.stream_number] = job, job.sender.verified_name or publisher
        return StreamAddress(service, self._context.inbox, job.stream_number)

    def forget(self, job: Job) -> None:
        self._jobs_by_number.pop(job.stream_number, None)
        self._jobs_being_checked.discard(job)

    def on_frame(self, frame: StreamFrame, delivery: Delivery) -> None:
        """Handle a frame that claims to come from a caller."""
        job, user = self._jobs_by_number.get(frame.address.number, (None, None))
        if job is None or job.request.id != frame.id or frame.address != self.get_address(job):
            return
        if user is not None and delivery.user_id != user:
            self._context.metrics.count("forged_reply")
            return
        job.reply_to = job.sender.authorize_reply_to(delivery.reply_to) or job.reply_to
        if job.stream is not None:
            job.stream.set_peer((REPLIES_EXCHANGE, job.reply_to))
            job.stream.on_frame(frame)
        elif frame.type is FrameType.RESET:
            self._on_cancelled(job)
            self._on_checked()
        elif frame.type is FrameType.WAITING:
            self.confirm(job)
            self._on_checked()

    # --- waiting calls ------------------------------------------------------------------------------------------------

    def on_received(self, job: Job) -> None:
        """Compute until when a call may start without a check."""
        if job.request.sent_ms is not None and job.reply_to and not job.request.mirrored:
            waited_seconds = max(0, self._clock.mesh_ms() - job.request.sent_ms) / 1000
            job.confirmed_until = self._clock.monotonic() - waited_seconds + SLOW_CALL_SECONDS
            if job.delivery.redelivered:  # another instance may have begun to stream its response
                job.confirmed_until = -math.inf

    def confirm(self, job: Job) -> None:
        """Let the call start soon without another check."""
        self._jobs_being_checked.discard(job)
        if job.accepts_stream:
            job.confirmed_until = self._clock.monotonic() + CONFIRMATION_SECONDS

    def may_start(self, job: Job, later_jobs: Iterable[Job] = ()) -> bool:
        """Return whether the call may start. Otherwise check it, and `later_jobs` in the same round trip."""
        now = self._clock.monotonic()
        if now < job.confirmed_until or not self._needs_check(job, now):
            return True
        if job not in self._jobs_being_checked:
            for unchecked_job in (job, *later_jobs):
                if unchecked_job not in self._jobs_being_checked and self._needs_check(unchecked_job, now):
                    self._start_check(unchecked_job)
        return False

    def _needs_check(self, job: Job, now: float) -> bool:
        request, clock = job.request, self._clock
        return not (
            now < job.confirmed_until
            or now < self._unresponsive_until.get(job.reply_to, 0.0)
            # A claim for a permit is a check too.
            or (request.permit == b"" and not (job.permit_number or job.source.is_fast_path))
            or not job.delivery.can_settle
            or is_expired(
                get_remaining_ms(request, clock.mesh_ms(), clock.is_synchronized, int((now - job.received_at) * 1000))
            )
        )

    def _start_check(self, job: Job) -> None:
        self._context.metrics.count("caller_checked")
        self._jobs_being_checked.add(job)
        self._unsent_checks.add(job.reply_to, job)

    def _send_checks(self, reply_to: str, jobs: list[Job]) -> None:
        if batch := [job for job in jobs if job in self._jobs_being_checked]:
            frames = [StreamFrame(job.request.id, FrameType.CHECK, self.get_address(job), False) for job in batch]
            # Numbers instead of jobs, so that the timer does not keep the bodies of finished calls in memory.
            checks = [(job.stream_number, job.confirmed_until) for job in batch]
            on_outcome = partial(self._end_checks, reply_to, checks)
            asyncio.get_running_loop().call_later(CHECK_TIMEOUT_SECONDS, on_outcome, PublishOutcome.UNKNOWN)
            publication = Publication(REPLIES_EXCHANGE, reply_to, b"".join(map(encode_frame, frames)), "", "reply")
            self._context.publisher.publish_once(publication).add_done_callback(lambda done: on_outcome(done.result()))
        self._on_checked()  # the calls may all have been requeued in the meantime

    def _end_checks(self, reply_to: str, checks: list[tuple[int, float]], outcome: PublishOutcome) -> None:
        """End those of the checks that are still open, because no response will come in time."""
        if outcome is PublishOutcome.CONFIRMED:
            return
        now = self._clock.monotonic()
        for number, confirmed_until in checks:
            job, _ = self._jobs_by_number.get(number, (None, None))
            if job is None or job not in self._jobs_being_checked or job.confirmed_until != confirmed_until:
                continue
            if outcome is not PublishOutcome.UNROUTABLE:
                self._unresponsive_until = {
                    key: until for key, until in self._unresponsive_until.items() if until > now
                }
                self._unresponsive_until[reply_to] = now + UNRESPONSIVE_SECONDS
            # A caller that has reconnected sends the call again, unless this instance holds a granted permit.
            elif not job.permit_number and self._clock.mesh_ms() - (job.request.sent_ms or 0) >= BINDING_DELAY_MS:
                self._on_unreachable(job)
            self.confirm(job)
        self._on_checked()

    # --- running calls ------------------------------------------------------------------------------------------------

    def on_started(self) -> None:
        if self._report_timer is None:
            self._report_timer = asyncio.get_running_loop().call_later(REPORT_INTERVAL_SECONDS, self._report_running)

    def _report_running(self) -> None:
        """Report the slow calls. A caller that does not respond may be reconnecting, so its call keeps running."""
        self._report_timer, cutoff = None, self._clock.monotonic() - SLOW_CALL_SECONDS
        for job in self._running_jobs:
            if not job.accepts_stream or job.is_cancelled:
                continue
            self.on_started()
            if job.stream is not None:  # an inquiry about its permit may have changed the address
                job.stream.set_peer((REPLIES_EXCHANGE, job.reply_to))
            elif job.started_at <= cutoff and not job.has_idempotency_key:
                frame = StreamFrame(job.request.id, FrameType.RUNNING, self.get_address(job), False)
                self._endpoint.send((REPLIES_EXCHANGE, job.reply_to), frame)

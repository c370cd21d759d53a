"""Keeps a handler that waits for other jobs from blocking those jobs.

An app has four slots (concurrent requests). Four parents each send a child job and wait for it, so no child can ever
start. A concurrency limit's permits can deadlock in the same way. So a handler that waits is *parked*:

    working --(waits for a pending job)--> parked --(the job ends)--> resuming --(gets permits and a slot)--> working

A parked handler frees its slot, lends its permits to more deeply nested jobs, and its timeout stops. The sidecar cannot
suspend a handler, but it can withhold the job's outcome, and does so until the handler has resumed.

A request names its handler with `Meshq-Attempt-Id`, because the subscriptions of one event share its message ID.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import SendToDeadLetters
from meshq.core.http.messages import HttpResponse, problem_response
from meshq.core.jobs.record import NO_MAJOR, JobRecord, JobState
from meshq.core.jobs.result_room import REMEDIES, BlockedParent, HeldRoom
from meshq.core.jobs.timeline import is_waiting_for_children
from meshq.core.jobs.updates import KEY_TTL_MS, JobReply, Keep
from meshq.core.protocol import dead_letters
from meshq.core.registry.instances import EMPTY_SNAPSHOT, InstanceState, Snapshot
from meshq.interfaces import Clock, JobStore, ResultQuotaStore, StoreUnavailableError
from meshq.messaging.jobs.bulk import JobRef, update_jobs
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.app_io.app_client import AppClient
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.message import Slot
from meshq_sidecar.inbound.jobs.leases import JobLeases
from meshq_sidecar.inbound.jobs.limits.limiter import JobLimiter

MAX_RESUME_SECONDS = 5.0
"""How long a request is held while its handler waits for its permits and a slot."""
REACTION_SECONDS = 0.02
"""How long a resumed handler has to cancel its requests for other jobs. If any remains, it waits again."""
PERMIT_POLL_SECONDS = 0.25
BORROW_SECONDS = 2.0
"""The time within which a job that can borrow a lent permit has started."""
MAX_EXTENSION_INTERVAL_SECONDS = 60.0
BLOCKED_INTERVAL_SECONDS = 5.0
"""How often a parent whose children wait for quota looks for a deadlock."""
MIN_DEADLOCK_SECONDS = 3 * BLOCKED_INTERVAL_SECONDS
"""By then, the reports of the parents that have continued meanwhile have expired."""


@dataclass(slots=True)
class AwaitedJob:
    """A handler's child, or any other job whose outcome the handler has asked for and not got yet."""

    handler: WaitingHandler
    id: str
    service: str = ""
    """The service that runs it; "" until the job has been read."""
    major: int = NO_MAJOR
    is_child: bool = False
    was_followed: bool = False
    """Whether the handler has waited for it. Its result must then last until the handler has resumed."""
    poll_count: int = 0
    """The requests for its status since it was sent, or since the handler last abandoned its wait."""

    def forget(self) -> None:
        """Stop tracking a job that the handler no longer waits for. A child stays, because its result is kept."""
        if not self.is_child:
            self.handler.jobs.pop(self.id, None)


class WaitingHandlers:
    """The running attempts that have sent children or read jobs."""

    def __init__(
        self,
        create_handler: Callable[[Slot], WaitingHandler],
        *,
        clock: Clock,
        job_store: JobStore,
        identity: InstanceIdentity,
        admission: Admission,
    ) -> None:
        self._clock = clock
        self._job_store = job_store
        self._identity = identity
        self._admission = admission
        self._create_handler = create_handler
        self._handlers: dict[str, WaitingHandler] = {}
        """By attempt ID."""
        self._snapshot = EMPTY_SNAPSHOT

    def on_snapshot(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def find(self, attempt_id: str) -> WaitingHandler | None:
        """Return the handler of the attempt with this ID, unless that has ended."""
        if attempt_id and attempt_id not in self._handlers:
            for slot in self._admission.job_line.list_running():
                if slot.message.handle.attempt_id == attempt_id:
                    self._handlers[attempt_id] = self._create_handler(slot)
                    slot.on_release = lambda: self._handlers.pop(attempt_id).close()
        return self._handlers.get(attempt_id)

    def find_by_job(self, job_id: str) -> WaitingHandler | None:
        """Return the handler of the job with this ID, if that is running here."""
        for slot in self._admission.job_line.list_running():
            message = slot.message
            if message.request.id == job_id and message.source.holds_jobs and message.handle.attempt_id:
                return self.find(message.handle.attempt_id)
        return None

    def find_child(self, job_id: str) -> AwaitedJob | None:
        """Return the child with this ID, for a request that names no handler.

        Several parents can send one job, by using the same idempotency key. Such requests count for each of them in turn,
        so that none keeps its slot for ever.
        """
        jobs = [handler.jobs[job_id] for handler in self._handlers.values() if job_id in handler.jobs]
        return min((job for job in jobs if job.is_child), key=lambda job: job.poll_count, default=None)

    def on_pending_child(self, job_id: str, service: str, record: JobRecord) -> None:
        """Register a polled child that an earlier attempt has sent, if its parent is running here."""
        parent = self.find_by_job(record.parent)
        if parent is not None and not parent.track(job_id).is_child:
            parent.add(job_id, service, record.major, is_child=True).poll_count = 1

    async def follow(self, job: AwaitedJob) -> None:
        """Start or continue the wait for a pending job. In a drain, requeue the handler if that job cannot start."""
        job.was_followed = True
        job.handler.wait()
        if job.service != self._identity.service:
            return
        with suppress(StoreUnavailableError):
            if not job.is_child:
                await job.handler.make_way_for(job)
            if self._admission.is_draining and await self._is_stranded(job):
                job.handler.requeue()

    async def _is_stranded(self, job: AwaitedJob) -> bool:
        """Return whether a job of this service has yet to start, and only this draining instance could have run it."""
        identity = self._identity
        service = self._snapshot.services.get(identity.service)
        instances = () if service is None else service.get_instances(job.major)
        if any(sibling.state is InstanceState.READY and sibling.id != identity.instance for sibling in instances):
            return False
        record = await self._job_store.get_job(job.service, identity.service, job.id)
        return record is None or not (record.is_finished or record.lease_until_ms > self._clock.mesh_ms())


class WaitingHandler:
    """One attempt of a job or an event, from its first `AwaitedJob` until it releases `slot`."""

    def __init__(
        self,
        slot: Slot,
        *,
        limiter: JobLimiter,
        clock: Clock,
        job_store: JobStore,
        result_quota: ResultQuotaStore,
        service: str,
        admission: Admission,
        app_client: AppClient,
        result_ttl_ms: int,
        rng: Callable[[], float],
        tasks: BackgroundTasks,
        job_leases: JobLeases,
    ) -> None:
        self._clock = clock
        self._job_store = job_store
        self._result_quota = result_quota
        self._service = service
        self._admission = admission
        self._app_client = app_client
        self._result_ttl_ms = result_ttl_ms
        self._rng = rng
        self._tasks = tasks
        self._job_leases = job_leases
        self.id = slot.message.request.id
        self.attempt_id = slot.message.handle.attempt_id
        self.jobs: dict[str, AwaitedJob] = {}
        slot.awaited_ids = self.jobs.keys()
        self.is_waiting = False
        self.is_requeued = False
        self._limiter = limiter
        self._slot = slot
        self._handle = slot.message.handle
        self._is_closed = False
        self._held_request_count = 0
        self._resume_lock = asyncio.Lock()
        self._extender: asyncio.Task[None] | None = None
        self._timeout = admission.timeouts.get_extensible(slot.message, slot.started_at)

    @property
    def is_aborted(self) -> bool:
        """Whether the attempt was cancelled or requeued or has timed out, and the app has yet to stop."""
        return self._app_client.is_aborted(self._handle)

    def track(self, job_id: str) -> AwaitedJob:
        return self.jobs.setdefault(job_id, AwaitedJob(self, job_id))

    def add(self, job_id: str, service: str, major: int, *, is_child: bool = False) -> AwaitedJob:
        """Track a job whose destination is known."""
        job = self.track(job_id)
        job.service = service
        job.major = major
        job.is_child |= is_child
        return job

    def close(self) -> None:
        self._is_closed = True
        self._end_wait()
        if self._extender is not None:
            self._extender.cancel()
        outcome = self._slot.outcome
        has_succeeded = isinstance(outcome, HttpResponse) and is_completed(outcome.status)
        if not has_succeeded and (jobs := self._list_kept_jobs()):
            self._tasks.start(_keep_for_retry(self._job_store, jobs), "keep results for a retry")
        # These reference cycles would keep the message's memory reserved until the next garbage collection.
        self._extender = None
        self.jobs.clear()

    def wait(self) -> None:
        """Start or continue waiting."""
        if self._is_closed:
            return
        if not self.is_aborted:  # the timeout ends a handler that ignores its cancellation
            self._timeout.pause(self._clock.monotonic())
        if not self.is_waiting:
            self.is_waiting = True
            self._limiter.lend(self._handle)
            # The handler only keeps a request open, so admission and the autoscaler treat it like a streamed response.
            self._admission.add_open_stream(self._slot.message.source.topic)
        if not self._resume_lock.locked():  # otherwise it may just have been granted a slot
            self._admission.park(self._slot)
        if self._timeout.is_used_up_by_waiting(self._clock.monotonic()) and not self.is_aborted:
            self.requeue()  # the broker limits how long a delivery lasts, which is not the handler's failure
        if self._extender is None:
            self._extender = self._tasks.start(self._extend_results(), "keep the results of awaited jobs")

    async def make_way_for(self, job: AwaitedJob) -> None:
        """Lend the permits to jobs of any depth, if a limit still holds the awaited job after `BORROW_SECONDS`.

        Such a job is probably not nested deeply enough to borrow them, so both would wait for ever.

        Raises:
            StoreUnavailableError: The job's record is unavailable.
        """
        now = self._clock.monotonic()
        has_waited = now - self._admission.job_line.parked.get(self._slot, now) >= BORROW_SECONDS
        if has_waited and self._limiter.lends_only_to_deeper_jobs(self._handle):
            record = await self._job_store.get_job(job.service, self._service, job.id)
            if record is not None and record.is_limited:
                self._limiter.lend_to_all_if_needed(self._handle, record)

    @contextmanager
    def holding_request(self) -> Iterator[None]:
        """Count a request that is being held for a pending job."""
        self._held_request_count += 1
        try:
            yield
        finally:
            self._held_request_count -= 1

    def _wait_for_other_jobs(self) -> None:
        if self._held_request_count:
            self.wait()
        self._slot.is_reacting = False

    async def try_resume(self) -> bool:
        """Take the permits and a slot back within `MAX_RESUME_SECONDS`. Return whether the handler may continue."""
        if self.is_waiting:
            self.wait()
            # With a fixed time, the pause between two polls could coincide with the end of every other job.
            await run_with_timeout(self._resume(), MAX_RESUME_SECONDS * (1 - self._rng() / 5))
        return not self.is_waiting

    async def _resume(self) -> None:
        admission = self._admission
        async with self._resume_lock:
            try:
                # The permits come first, because the jobs that have borrowed them may need the slot.
                while self.is_waiting and not await self._limiter.try_resume(self._handle):  # noqa: ASYNC110 - polling
                    await asyncio.sleep(PERMIT_POLL_SECONDS)
                await admission.job_line.unpark(self._slot)
            finally:
                if self._slot in admission.job_line.parked:
                    self._limiter.lend(self._handle)
                else:
                    self._end_wait()
                    self._slot.is_reacting = self._held_request_count > 0
                    asyncio.get_running_loop().call_later(REACTION_SECONDS, self._wait_for_other_jobs)

    def _end_wait(self) -> None:
        if self.is_waiting:
            self.is_waiting = False
            self._timeout.resume(self._clock.monotonic())
            self._admission.remove_open_stream(self._slot.message.source.topic)

    def requeue(self) -> None:
        """Abort a waiting handler. Unless it has failed, its message then returns to its queue, and uses no attempt."""
        if self.is_waiting:
            self.is_requeued = True
            self._handle.abort()

    def _list_kept_jobs(self) -> list[JobRef]:
        jobs = [job for job in self.jobs.values() if job.is_child or (job.was_followed and job.service)]
        return [JobRef(job.id, job.service, self._service) for job in jobs]

    async def _extend_results(self) -> None:
        """Keep the awaited jobs' results, and fail a parent if they leave no room for the remaining ones."""
        keep = Keep(result_ttl_ms=self._result_ttl_ms)
        max_seconds = min(self._result_ttl_ms / 3000 or math.inf, MAX_EXTENSION_INTERVAL_SECONDS)
        seconds = BLOCKED_INTERVAL_SECONDS
        while True:
            children = self._list_kept_jobs()
            with suppress(StoreUnavailableError):
                blocked = self._describe_block(children, await update_jobs(self._job_store, children, keep))
                must_fail = blocked and await self._result_quota.report_blocked_parent(
                    blocked, 2 * BLOCKED_INTERVAL_SECONDS, MIN_DEADLOCK_SECONDS
                )
                if must_fail is not None:
                    seconds = BLOCKED_INTERVAL_SECONDS
                if blocked and must_fail:
                    self._fail(sum(room.held_bytes for room in blocked.room_by_callee.values()))
            await asyncio.sleep(min(seconds, max_seconds))
            seconds = min(2 * seconds, max_seconds)

    def _describe_block(self, children: list[JobRef], replies: Mapping[str, JobReply]) -> BlockedParent | None:
        """Return the quota that this parent's children use and wait for, or None if it can continue without more."""
        room_by_callee: dict[str, HeldRoom] = {}
        waiting_children = []
        now_ms = self._clock.mesh_ms()
        for child in children:
            record = replies[child.id].record if child.id in replies else None
            if record is None:
                continue
            held_bytes, needed_bytes = room_by_callee.get(child.service, HeldRoom())
            if record.is_finished:
                held_bytes += record.result_bytes
            elif record.is_limited and record.result_bytes:
                needed_bytes = min(needed_bytes or record.result_bytes, record.result_bytes)
            elif is_waiting_for_children(record, now_ms):
                waiting_children.append(child.id)
            elif record.get_state(now_ms) is JobState.RUNNING:
                return None
            room_by_callee[child.service] = HeldRoom(held_bytes, needed_bytes)
        if not self.is_waiting or not (waiting_children or any(room.needed_bytes for room in room_by_callee.values())):
            return None
        created_ms = self._slot.message.request.durable_options.accepted_ms
        return BlockedParent(self._service, self.id, created_ms, room_by_callee, waiting_children)

    def _fail(self, held_bytes: int) -> None:
        detail = (
            f"the results of unfinished parents' children fill Redis's quota, so that none can finish. This parent is the "
            f"youngest, and holds {held_bytes} bytes. To avoid that, {REMEDIES}"
        )
        if (job := self._job_leases.find_running(self.id)) is not None:
            job.failure = SendToDeadLetters(dead_letters.RESULT_QUOTA, detail)
            self.requeue()


async def _keep_for_retry(store: JobStore, jobs: list[JobRef]) -> None:
    """Keep the small results of a failed attempt's children for as long as their idempotency keys, for the retry.

    Large results expire as usual, because they would take the quota from other jobs for that long.
    """
    with suppress(StoreUnavailableError):
        await update_jobs(store, jobs, Keep(result_ttl_ms=KEY_TTL_MS, skips_charged=True))


def handler_requeued_response() -> HttpResponse:
    """Return the error that ends the wait of a handler that has not noticed its closed connection."""
    detail = "the waiting handler's attempt has been aborted, because the job that it waits for cannot run: return from the handler"
    return problem_response(410, "Gone", detail)

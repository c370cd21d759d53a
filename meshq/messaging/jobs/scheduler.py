"""Sends the jobs of the route policies' schedules (docs/internals/jobs.md).

Every control API replica runs a scheduler. A run's job ID and idempotency key derive from the service, the schedule's name
and the due time, so the receivers discard copies, and no leader is needed.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile

import msgspec

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.principal import hash_parts
from meshq.core.delivery.retention import DAY_SECONDS
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.formats import StoredFormat
from meshq.core.jobs.ids import make_nonce
from meshq.core.jobs.levels import find_tenant
from meshq.core.jobs.record import JobQuery, JobRecord, JobState
from meshq.core.jobs.results import make_job_id
from meshq.core.jobs.schedules import Schedule
from meshq.core.jobs.updates import Miss
from meshq.core.names import format_service, topic_name
from meshq.core.protocol.call import Call, JobOptions
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import held_queue, work_destination, work_queue
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.route_policy import WhenAbsent
from meshq.core.selectors import Address
from meshq.core.traffic.routing import Route, RouteTable, explain_unroutable
from meshq.interfaces import Broker, Clock, NamedValueStore, Registry, Store, StoreDataError, StoreUnavailableError
from meshq.messaging.discovery.activator import Activator
from meshq.messaging.durable.layers import publish
from meshq.messaging.durable.send import DurableSender
from meshq.messaging.jobs.history_writer import JobWriter
from meshq.messaging.jobs.schedule_pauses import SchedulePause, delete_pause, sync_pause
from meshq.messaging.jobs.tenants import TenantLevels
from meshq.messaging.message import Acceptance, DurableMessage, OutboundCall, build_job_request
from meshq.messaging.publisher import Publisher
from meshq.runtime.cron import iter_due_times
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_LATENESS_MS = round(DAY_SECONDS * 1000)
"""The age at which a missed run is skipped. The idempotency key of an earlier copy could have expired by then."""
CURSOR_TTL_SECONDS = 30 * DAY_SECONDS
"""How long a cursor and the signing key outlast the schedule's next due time."""
HEAD_START_SECONDS = 2.0
"""How long the other replicas wait for the first one to send a run."""
MAX_RETRY_SECONDS = 10.0
CLOCK_POLL_SECONDS = 60.0
"""The resolution of a cron expression."""
SNAPSHOT_TIMEOUT_SECONDS = 10.0
"""How long an operator's run waits for the scheduler to receive a schedule that was just edited."""


class PreviousRunQueuedError(Exception):
    """A schedule's previous run is still queued for its first attempt. The argument is that job's ID."""


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """A schedule's progress. Times are in Unix milliseconds."""

    started_ms: int
    """When a scheduler first saw the schedule."""
    last_due_ms: int = 0
    """The due time of the latest run that the broker has confirmed, or 0."""
    last_job_id: str = ""
    last_skipped_ms: int = 0
    """The latest due time that was skipped because the previous run was still queued, or 0."""

    @property
    def handled_until_ms(self) -> int:
        return max(self.last_due_ms, self.last_skipped_ms)

    def merge(self, other: Cursor) -> Cursor:
        later = self if self.last_due_ms >= other.last_due_ms else other
        return msgspec.structs.replace(
            later,
            started_ms=min(self.started_ms, other.started_ms),
            last_skipped_ms=max(self.last_skipped_ms, other.last_skipped_ms),
        )

    def get_next_run_ms(self, schedule: Schedule, now_ms: int, pause: SchedulePause | None = None) -> int:
        """Return the due time of the latest missed run, or else of the next one. Raise like `iter_due_times`."""
        skipped_until_ms = 0 if pause is None else pause.get_skipped_until_ms(now_ms)
        after_ms = max(self.started_ms, self.handled_until_ms, skipped_until_ms, now_ms - MAX_LATENESS_MS)
        due_times = iter_due_times(schedule.cron, schedule.time_zone, after_ms)
        first_ms = next(due_times)
        if first_ms > now_ms:
            return first_ms
        return max(takewhile(lambda due_ms: due_ms <= now_ms, due_times), default=first_ms)


def _get_cursor_name(service: str, schedule: Schedule) -> str:
    """The name includes the timing, so that a changed `cron` or time zone starts from now."""
    return f"schedule:{service}:{schedule.name}:{hash_parts(schedule.cron.encode(), schedule.time_zone.encode())}"


async def read_cursor(store: NamedValueStore, service: str, schedule: Schedule) -> Cursor | None:
    """Return the stored cursor, or None if there is none.

    Raises:
        StoreDataError: The cursor is unreadable. The schedule then runs from the one in memory, and leaves it as it is.
        StoreUnavailableError: The store is unavailable.
    """
    content = await store.get_value(_get_cursor_name(service, schedule))
    try:
        return None if content is None else msgspec.json.decode(content, type=Cursor)
    except ValueError as error:
        raise StoreDataError(StoredFormat.SCHEDULE_CURSOR.explain(content or b"")) from error


@dataclass(slots=True)
class _ScheduleState:
    service: str
    schedule: Schedule
    cursor: Cursor
    is_new: bool
    """Set from seeing the schedule appear until its cursor is stored. An older cursor may be a predecessor's."""
    error: str = ""
    """Why the run that is due has not been sent, or ""."""
    pause: SchedulePause | None = None
    """None until it has been read. No run is sent before that."""
    manual_run_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Scheduler:
    """Runs one task for each schedule of the latest snapshot. `broker` must be connected as the operator's user."""

    def __init__(self, broker: Broker, registry: Registry, store: Store, clock: Clock, instance: str) -> None:
        self._broker = broker
        self._store = store
        self._clock = clock
        self._instance = instance
        self._tasks = BackgroundTasks()
        self._durable_sender = DurableSender(Publisher(broker, clock))
        self._activator = Activator(registry, clock, self._tasks)
        self._job_writer = JobWriter(store.jobs)
        self._tenant_levels = TenantLevels(broker, clock)
        self._snapshot = EMPTY_SNAPSHOT
        # Both are keyed by the cursor's name.
        self._states: dict[str, _ScheduleState] = {}
        self._schedule_tasks: dict[str, asyncio.Task[None]] = {}
        self._pause_task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()
        await self._job_writer.close()

    def on_snapshot(self, snapshot: Snapshot) -> None:
        previous_snapshot = self._snapshot
        self._snapshot = snapshot
        schedules = {
            _get_cursor_name(service, schedule): (service, schedule)
            for service, policy in snapshot.policies.items()
            for schedule in policy.schedules
        }
        for name in sorted(self._states.keys() - schedules.keys()):
            removed = self._states.pop(name)
            self._schedule_tasks.pop(name).cancel()
            if not snapshot.get_policy(removed.service).check_readable("schedules"):  # otherwise it may still exist
                self._tasks.start(self._clear(removed.service, removed.schedule), "clear a schedule's cursor and pause")
        for name, (service, schedule) in schedules.items():
            if name in self._states:
                self._states[name].schedule = schedule
            else:
                cursor = Cursor(started_ms=self._clock.mesh_ms())
                was_unknown = previous_snapshot is EMPTY_SNAPSHOT or previous_snapshot.get_policy(
                    service
                ).check_readable("schedules")
                self._states[name] = _ScheduleState(service, schedule, cursor, is_new=not was_unknown)
                self._schedule_tasks[name] = self._tasks.start(self._follow(self._states[name]), f"follow {name}")
        if self._states and (self._pause_task is None or self._pause_task.done()):
            self._pause_task = self._tasks.start(self.sync_pauses(), "read the schedules' pauses")

    async def sync_pauses(self) -> None:
        """Read the pauses, so that they hold during an outage of the store, and restore any that it has lost."""
        await asyncio.gather(*map(self._sync_pause, self._states.values()))

    async def run_now(self, service: str, schedule: Schedule) -> str:
        """Send a run whose due time is the present, even if the schedule is paused. Return its job's ID.

        Raises:
            PreviousRunQueuedError: The run was not sent, as a due one would not be.
            ProblemError: The broker has not confirmed the run.
        """
        state = await self._wait_for_state(service, schedule)
        async with state.manual_run_lock:
            try:
                state.cursor = state.cursor.merge(
                    await read_cursor(self._store.named_values, service, schedule) or state.cursor
                )
                # A miss is not counted here: a sidecar would have no time to reset it before the next request.
                if await self._find_queued_run(state):
                    raise PreviousRunQueuedError(state.cursor.last_job_id)
            except StoreUnavailableError as error:
                detail = f"no run was sent, because the previous one cannot be read: {error}"
                raise problem_error(Code.UNAVAILABLE, detail) from error
            job_id = await self._send(state, max(self._clock.mesh_ms(), state.cursor.last_due_ms + 1))
            await self._sync_cursor(state)
            return job_id

    async def _wait_for_state(self, service: str, schedule: Schedule) -> _ScheduleState:
        name = _get_cursor_name(service, schedule)
        with suppress(TimeoutError):
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_SECONDS):
                while (state := self._states.get(name)) is None or state.schedule != schedule:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
                return state
        raise problem_error(Code.UNAVAILABLE, "no run was sent, because the schedule has just changed: try again")

    def get_error(self, service: str, schedule: Schedule) -> str:
        """Return why this replica cannot send the run that is due, or ""."""
        state = self._states.get(_get_cursor_name(service, schedule))
        return "" if state is None else state.error

    async def _clear(self, service: str, schedule: Schedule) -> None:
        """Keep a schedule that is restored during downtime from catching up on the time when it did not exist.

        Also delete its pause, unless only its timing has changed.
        """
        name = _get_cursor_name(service, schedule)
        while name not in self._states:
            with suppress(StoreUnavailableError):
                if all(each.name != schedule.name for each in self._snapshot.get_policy(service).schedules):
                    await delete_pause(self._store.named_values, service, schedule.name)
                await self._store.named_values.put_value(name, content=b"", ttl_seconds=1)
                return
            await asyncio.sleep(MAX_RETRY_SECONDS)

    async def _follow(self, state: _ScheduleState) -> None:
        failure_count = 0
        while True:
            is_stored = await self._sync_cursor(state)
            await self._sync_pause(state)
            if state.pause is None:
                await asyncio.sleep(1)
                continue
            due_ms = state.cursor.get_next_run_ms(state.schedule, self._clock.mesh_ms(), state.pause)
            remaining_seconds = (due_ms - self._clock.mesh_ms()) / 1000
            if remaining_seconds > 0:
                failure_count = 0
                state.error = ""
                timeout = remaining_seconds if is_stored else min(remaining_seconds, MAX_RETRY_SECONDS)
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._tasks.start(self._poll_clock(due_ms), "poll the clock"), timeout)
                continue
            if await self._is_handled_by_sibling(state, due_ms):
                continue
            if await self._is_previous_run_queued(state):
                _skip(state, due_ms)
                continue
            try:
                await self._send(state, due_ms)
            except ProblemError as error:
                detail = error.problem.detail
                if detail != state.error:
                    service = format_service(state.service)
                    logger.warning(
                        "cannot send a run of schedule %s to %s: %s; retrying", state.schedule.name, service, detail
                    )
                state.error = detail
                await asyncio.sleep(backoff_seconds(failure_count, initial_seconds=1, max_seconds=MAX_RETRY_SECONDS))
                failure_count += 1

    async def _poll_clock(self, due_ms: int) -> None:
        """Notice a due time that a timer would miss, because the machine was suspended or its clock was corrected."""
        while self._clock.mesh_ms() < due_ms:  # noqa: ASYNC110
            await asyncio.sleep(CLOCK_POLL_SECONDS)

    async def _sync_cursor(self, state: _ScheduleState) -> bool:
        """Merge the cursors in memory and in the store. Return False if the store is unavailable."""
        service = state.service
        try:
            stored = None if state.is_new else await read_cursor(self._store.named_values, service, state.schedule)
            state.cursor = state.cursor.merge(stored or state.cursor)
            now_ms = self._clock.mesh_ms()
            ttl_seconds = (state.cursor.get_next_run_ms(state.schedule, now_ms) - now_ms) / 1000 + CURSOR_TTL_SECONDS
            if state.cursor != stored:
                name = _get_cursor_name(service, state.schedule)
                await self._store.named_values.put_value(name, msgspec.json.encode(state.cursor), ttl_seconds)
        except StoreUnavailableError:
            return False
        state.is_new = False
        return True

    async def _sync_pause(self, state: _ScheduleState) -> None:
        known = state.pause
        with suppress(StoreUnavailableError):
            pause = await sync_pause(self._store.named_values, state.service, state.schedule.name, known)
            if (
                state.pause is None or state.pause is known or pause.changed_ms > state.pause.changed_ms
            ):  # reads overlap
                state.pause = pause

    async def _is_handled_by_sibling(self, state: _ScheduleState, due_ms: int) -> bool:
        """Give one replica a head start. Copies would not run, but the autoscaler would count them as backlog."""
        name = _get_cursor_name(state.service, state.schedule)
        with suppress(StoreUnavailableError):
            if not await self._store.leases.acquire_lease(name, self._instance, HEAD_START_SECONDS):
                await asyncio.sleep(HEAD_START_SECONDS)
                await self._sync_cursor(state)
                await self._sync_pause(state)
        return state.cursor.get_next_run_ms(state.schedule, self._clock.mesh_ms(), state.pause) > due_ms

    async def _is_previous_run_queued(self, state: _ScheduleState) -> bool:
        """Return whether the previous run is known to be queued for its first attempt.

        Its record is not enough: if Redis has lost the run's outcome, the record stays `queued`, and the schedule would
        stop permanently. So unless a backlog explains the wait, this marks the record with a `Miss`. A sidecar that has
        the message clears the mark. If it is still there at the next due time, the run counts as lost.
        """
        service = state.service
        job_id = state.cursor.last_job_id
        try:
            record = await self._find_queued_run(state)
            if record is None:
                return False
            queues = [work_queue(topic_name(service, record.major)), held_queue(service)]
            has_backlog = any(stats.ready for stats in await self._broker.stats(queues))
            if has_backlog and not await self._has_started_job_after(service, record.created_ms):
                return True
            if record.misses:
                return False
            # A sidecar may hold the message. If so, it resets the miss before the next due time.
            await self._store.jobs.update_jobs(service, service, {job_id: Miss()})
        except StoreUnavailableError:
            return False
        return True

    async def _find_queued_run(self, state: _ScheduleState) -> JobRecord | None:
        """Return the previous run's record if that is queued for its first attempt."""
        job_id = state.cursor.last_job_id
        record = await self._store.jobs.get_job(state.service, state.service, job_id) if job_id else None
        return record if record is not None and record.state == JobState.QUEUED and not record.attempt else None

    async def _has_started_job_after(self, service: str, created_ms: int) -> bool:
        """Return whether a later job has started, so that the backlog may no longer contain one of that time."""
        states = frozenset((JobState.RUNNING, JobState.RETRYING, JobState.WAITING, JobState.SUCCEEDED, JobState.FAILED))
        query = JobQuery(service=service, states=states, since_ms=created_ms + 1, limit=1)
        return bool((await self._store.jobs.list_jobs(query, self._clock.mesh_ms())).jobs)

    async def _send(self, state: _ScheduleState, due_ms: int) -> str:
        """Send one run, advance the cursor in memory, and return the job's ID.

        Raises:
            ProblemError: The broker has not confirmed the run.
        """
        service = state.service
        call = _build_call(service, state.schedule, due_ms)
        route = _find_route(call, self._snapshot)
        request = self._build_request(call, route, due_ms)
        destination = work_destination(route.topic, ordering_key="")
        limits = self._snapshot.get_policy(service).limits
        level = self._tenant_levels.assign(find_tenant(limits, route.topic, request.durable_options.labels, None))
        job = DurableMessage(request=request, topic=route.topic, destination=destination, priority=level, stream=None)
        if await publish(self._durable_sender, job) is Acceptance.UNROUTABLE:
            raise ProblemError(explain_unroutable(call.address, self._snapshot, durable=True))
        if due_ms > state.cursor.last_due_ms:  # an operator's run may have overtaken this one
            state.cursor = msgspec.structs.replace(state.cursor, last_due_ms=due_ms, last_job_id=request.id)
        logger.info("sent job %s for schedule %s of %s", request.id, state.schedule.name, format_service(service))
        if route.topic_to_activate:
            self._activator.activate(route.topic_to_activate)
        await self._job_writer.record_accepted(request, route.topic, schedule=state.schedule.name)
        return request.id

    def _build_request(self, call: Call, route: Route, due_ms: int) -> Request:
        assert call.job is not None
        assert call.idempotency_key is not None
        service = call.address.service
        signing_key = hash_parts(self._broker.secret, b"schedules", service.encode()).encode()
        proof = hash_parts(signing_key, call.idempotency_key)
        job_id = make_job_id(signing_key, make_nonce(proof, service, service), service, callback=b"")
        # It has no `submission`, so that a late copy does not restart a run that has failed.
        message = OutboundCall(id=job_id, call=call, route=route, started_at=self._clock.monotonic(), proof=proof)
        request = build_job_request(message, call.job, service, self._clock.mesh_ms())
        return request.republished_by(self._broker.user, verified_caller=service).with_delivery(scheduled_ms=due_ms)


def _skip(state: _ScheduleState, due_ms: int) -> None:
    state.cursor = msgspec.structs.replace(state.cursor, last_skipped_ms=due_ms)
    logger.warning(
        "skipped a run of schedule %s of %s: the previous run is still queued (job=%s)",
        state.schedule.name,
        format_service(state.service),
        state.cursor.last_job_id,
    )


def _build_call(service: str, schedule: Schedule, due_ms: int) -> Call:
    headers = [(b"Host", b"localhost"), (b"Idempotency-Key", f"schedule:{service}:{schedule.name}:{due_ms}".encode())]
    if schedule.body:
        headers.append((b"Content-Type", b"application/json"))
    return Call(
        address=Address(service),
        method="POST",
        target=schedule.path.encode(),
        headers=headers,
        body=schedule.content,
        job=JobOptions(labels=schedule.labels),
        # During an edit, two replicas can send different bodies. That must not fail the job with `key-reused`.
        key_forwarded=True,
    )


def _find_route(call: Call, snapshot: Snapshot) -> Route:
    """Route like any unversioned job, except that neither `allow` nor `whenAbsent: fail` rejects it."""
    service = call.address.service
    policy = replace(snapshot.get_policy(service), allow=None)
    if policy.when_absent is WhenAbsent.FAIL:
        policy = replace(policy, when_absent=WhenAbsent.WAIT)
    # The idempotency key selects among weighted versions, so all replicas choose the same one.
    route = RouteTable(service).find(call, replace(snapshot, policies={service: policy}), random_bytes=b"")
    if isinstance(route, Problem):
        raise ProblemError(route)
    return route

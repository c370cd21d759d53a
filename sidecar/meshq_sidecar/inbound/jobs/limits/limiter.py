"""Starts a job only within the route policy's `limits`, and otherwise moves it to the held queue.

If each instance counted for itself, three replicas would turn a limit of 10/s into 30/s. So all instances share these
rate and concurrency limits through the store (see `meshq.core.jobs.allowances`):

- An *allowance* is one limit's budget for one label value, such as a tenant. A job takes all that apply, or none.
- A *permit* is a running job's share of its concurrency allowances. It expires unless this instance renews it, in Redis
  or else through the control plane. An instance that can do neither aborts the job, before another can take the permit.
- A job is *woken* when the dispatcher has reserved its allowances, and returned it from the held queue.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex

from msgspec.structs import replace

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.decisions import Forward, Requeue, RetryAfterDelay
from meshq.core.http.messages import RequestFailure
from meshq.core.jobs.allowances import (
    BELOW_ALL_DEPTHS,
    PERMIT_LEASE_MS,
    SLOT_DESCRIPTION,
    Allowance,
    AllowanceAction,
    Refusal,
    find_allowances,
    get_depth,
)
from meshq.core.jobs.record import JobRecord
from meshq.core.protocol import frames
from meshq.core.protocol.message import Held
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, control_plane_lookup_routing_key
from meshq.interfaces import Broker, Clock, LimitStore, Publication, PublishOutcome, StoreUnavailableError
from meshq.messaging.publisher import Publisher
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.jobs.limits.election import DispatcherElection
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

logger = logging.getLogger(__name__)

MAX_BACKOFF_SECONDS = 30
"""The longest delay of a job that waits in the delay queues instead of the held queue."""
ORDERED_POLL_SECONDS = 1
RENEW_INTERVAL_SECONDS = 2.5
"""Half of `RECHECK_MS`, from which Redis infers an outage if no permit of a limit is renewed."""
MAX_UNRENEWED_SECONDS = PERMIT_LEASE_MS / 1000 - 2 * RENEW_INTERVAL_SECONDS


@dataclass(slots=True)
class _Permit:
    id: str
    allowances: list[Allowance]
    depth: int
    reservation: str
    action: AllowanceAction
    """What the next write does. A delayed direct write therefore cannot restore an earlier state."""
    renewed_at: float
    """The monotonic time at which the last successful write began."""
    was_relayed: bool = False
    is_lost: bool = False


class JobLimiter:
    """The layers `return_reservation`, `check_record`, `limit_parked` and `enforce`, and those for a job that lacks a slot."""

    def __init__(
        self,
        jobs: JobTracker,
        dispatcher: DispatcherElection,
        *,
        broker: Broker,
        clock: Clock,
        publisher: Publisher,
        limit_store: LimitStore,
        service: str,
        policy: InboundPolicy,
        admission: Admission,
        unreadable_data: UnreadableDataLog,
        rng: Callable[[], float],
        tasks: BackgroundTasks,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._publisher = publisher
        self._limit_store = limit_store
        self._service = service
        self._policy = policy
        self._admission = admission
        self._unreadable_data = unreadable_data
        self._rng = rng
        self._tasks = tasks
        self._jobs = jobs
        self._dispatcher = dispatcher
        self._permits: dict[DeliveryHandle, _Permit] = {}
        self._unused_reservations: set[DeliveryHandle] = set()
        self._renewer: asyncio.Task[None] | None = None

    def return_reservation(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Free the reservation of a woken job that does not get to use it, for example because it is a duplicate."""
        held = message.request.durable_options.held
        return self._run_woken(inner, message) if held is not None and held.reservation else inner(message)

    async def _run_woken(self, inner: Serve, message: Message) -> Attempt:
        self._unused_reservations.add(message.handle)
        try:
            attempt = await inner(message)
            is_unused = message.handle in self._unused_reservations
        finally:
            self._unused_reservations.discard(message.handle)
        decision = attempt.decision
        is_passed_on = isinstance(decision, Requeue) or (isinstance(decision, Forward) and not decision.delay_seconds)
        if is_unused and (attempt.waits_for or not is_passed_on):
            self._write_in_background(self._build_permit(message, AllowanceAction.UNRESERVE))
        return attempt

    def free_reservation(self, message: Message) -> None:
        """Let another job have the reserved allowances of a woken one that has to wait."""
        if message.handle in self._unused_reservations:
            self._unused_reservations.remove(message.handle)
            self._write_in_background(self._build_permit(message, AllowanceAction.UNRESERVE))

    def check_record(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Stop a cancelled or duplicate job before it can use up an allowance. Raises `StoreUnavailableError`."""
        request = message.request
        limits = self._policy.limits
        is_limited = limits and find_allowances(limits, request.target, request.durable_options.labels)
        return self._run_unless_turned_away(inner, message) if is_limited else inner(message)

    async def _run_unless_turned_away(self, inner: Serve, message: Message) -> Attempt:
        return await self._jobs.try_turn_away(_end_wake(message)) or await inner(message)

    async def check_sorted_record(self, inner: Serve, message: Message) -> Attempt:
        """Like `check_record`, for `sorter`. A job that must wait is republished, because it would block the batch."""
        attempt = await self._run_unless_turned_away(inner, message)
        attempt.retries_in_place = False
        return attempt

    async def hold_for_slot(self, message: Message) -> Attempt:
        return self._move_to_held_queue(message, message.source.queue, SLOT_DESCRIPTION, is_throttled=False)

    def limit_parked(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Defer a job or an event while too many like it wait for jobs (see `admission.parking`)."""
        if self._admission.job_line.is_parking_full(message):
            return self._back_off(message, reason="the number of handlers that wait for jobs (MESHQ_APP_MAX_OPEN)")
        return inner(message)

    def enforce(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        request = message.request
        if self._policy.limits and request.is_job:
            permit = self._build_permit(message, self._choose_action(message))
            if permit.allowances:
                return self._run_or_hold(inner, message, permit)
        return inner(message if request.durable_options.held is None else _end_wake(message))

    def _choose_action(self, message: Message) -> AllowanceAction:
        if message.source.ordered:
            return AllowanceAction.TAKE_ORDERED
        return AllowanceAction.TAKE_WOKEN if message.handle in self._unused_reservations else AllowanceAction.TAKE

    def _build_permit(self, message: Message, action: AllowanceAction) -> _Permit:
        request = message.request
        allowances = find_allowances(self._policy.limits, request.target, request.durable_options.labels)
        held = request.durable_options.held
        reservation = "" if held is None else held.reservation
        return _Permit(token_hex(6), allowances, get_depth(request), reservation, action, self._clock.monotonic())

    async def _run_or_hold(self, inner: Serve, message: Message, permit: _Permit) -> Attempt:
        """Take the job's allowances and run it, or hold it if they are refused. Raises `StoreUnavailableError`."""
        message = _end_wake(message)
        try:
            refusal = await self._write(permit)
        except asyncio.CancelledError, StoreUnavailableError:  # the permit may have been granted
            self._release(permit)
            raise
        self._unused_reservations.discard(message.handle)
        if refusal is not None:
            reason = next(item.description for item in permit.allowances if item.name == refusal.allowance)
            return await self._hold(message, reason)
        permit.allowances = [item for item in permit.allowances if not item.is_rate]
        if not permit.allowances:  # a rate limit has nothing to renew or release
            return await inner(message)
        permit.action = AllowanceAction.RENEW
        self._permits[message.handle] = permit
        if self._renewer is None or self._renewer.done():
            self._renewer = self._tasks.start(self._renew_permits(), "renew permits")
        try:
            attempt = await inner(message)
        finally:
            self._release(self._permits.pop(message.handle))
        if permit.is_lost and isinstance(attempt.outcome, RequestFailure):
            attempt.decision = Requeue()
            attempt.is_interrupted = True
        return attempt

    async def _hold(self, message: Message, reason: str) -> Attempt:
        """Move a job to the held queue. An ordered job polls instead, because it must not leave its queue."""
        request = message.request
        if not message.source.ordered and not await self._dispatcher.try_declare_queue():
            return await self._back_off(message, reason)
        if message.source.ordered:
            return Attempt(request, RetryAfterDelay(request, ORDERED_POLL_SECONDS, is_throttled=True), waits_for=reason)
        return self._move_to_held_queue(message, message.handle.delivery.queue, reason, is_throttled=True)

    def _move_to_held_queue(self, message: Message, work_queue: str, reason: str, *, is_throttled: bool) -> Attempt:
        request = message.request
        delivery = message.handle.delivery
        earlier = request.durable_options.held
        held = Held(queue=work_queue, priority=delivery.priority if earlier is None else earlier.priority)
        forward = Forward(self._dispatcher.queue, is_throttled=is_throttled)
        return Attempt(request.with_delivery(held=held), forward, waits_for=reason)

    async def _back_off(self, message: Message, reason: str) -> Attempt:
        request = _end_wake(message).request
        # `hops` counts how often the job was republished for this attempt, so each deferral doubles the bound.
        max_seconds = backoff_seconds(request.durable_options.hops, initial_seconds=1, max_seconds=MAX_BACKOFF_SECONDS)
        delay_seconds = 1 + int(max_seconds * self._rng())
        return Attempt(request, RetryAfterDelay(request, delay_seconds, is_throttled=True), waits_for=reason)

    # --- the permits of running jobs ----------------------------------------------------------------------------------

    def lend(self, handle: DeliveryHandle) -> None:
        """Let more deeply nested jobs use the permits of a job that waits for another."""
        permit = self._permits.get(handle)
        if permit is not None and permit.action is not AllowanceAction.LEND:
            permit.action = AllowanceAction.LEND
            self._write_in_background(permit)

    def lends_only_to_deeper_jobs(self, handle: DeliveryHandle) -> bool:
        permit = self._permits.get(handle)
        return permit is not None and permit.depth != BELOW_ALL_DEPTHS

    def lend_to_all_if_needed(self, handle: DeliveryHandle, awaited: JobRecord) -> None:
        """Lend this attempt's permits to jobs of any depth, if the job `awaited` needs one of them.

        Normally only deeper jobs may borrow them. A handler that waits for a job of its own depth would wait for ever.
        """
        permit = self._permits.get(handle)
        needed = find_allowances(self._policy.limits, awaited.path.encode("latin-1", "replace"), awaited.labels)
        if permit is not None and {item.name for item in needed} & {item.name for item in permit.allowances}:
            permit.depth = BELOW_ALL_DEPTHS
            self._write_in_background(permit)

    async def try_resume(self, handle: DeliveryHandle) -> bool:
        """Take back a job's lent permits if they are free. If not, the job stays ahead of new ones until `lend`."""
        permit = self._permits.get(handle)
        if permit is None or permit.action is AllowanceAction.RENEW:
            return True
        permit.action = AllowanceAction.RESUME
        try:
            refusal = await self._write(permit)
        except StoreUnavailableError:
            return False
        if refusal is None and permit.action is AllowanceAction.RESUME:
            permit.action = AllowanceAction.RENEW
        return permit.action is AllowanceAction.RENEW

    def _release(self, permit: _Permit) -> None:
        """Free a permit in the background. If Redis is unavailable, retry until the permit would have expired."""

        async def release() -> None:
            is_written = await self._try_write(permit)
            if permit.was_relayed or not is_written:  # a relayed renewal can arrive after the direct write
                self._tasks.start(self._relay(permit), "relay a permit")
            for _ in range(PERMIT_LEASE_MS // 1000):
                if is_written:
                    return
                await asyncio.sleep(1)
                is_written = await self._try_write(permit)

        permit.action = AllowanceAction.RELEASE
        self._tasks.start(release(), "release a permit")

    async def _renew_permits(self) -> None:
        while self._permits:
            await asyncio.sleep(RENEW_INTERVAL_SECONDS)
            for handle, permit in list(self._permits.items()):
                self._write_in_background(permit)
                is_expiring = self._clock.monotonic() >= permit.renewed_at + MAX_UNRENEWED_SECONDS
                if is_expiring and not self._broker.state.can_consume:  # an alarm also blocks the relay
                    self._abort(handle, permit)

    def _abort(self, handle: DeliveryHandle, permit: _Permit) -> None:
        if not permit.is_lost:
            logger.warning("aborting a job under a concurrency limit: neither Redis nor the broker is reachable")
        permit.is_lost = True
        handle.abort()

    def _write_in_background(self, permit: _Permit) -> None:
        if permit.allowances:  # if this fails, the permit is renewed again, or expires
            self._tasks.start(self._write_or_relay(permit), "update a permit")

    async def _write_or_relay(self, permit: _Permit) -> None:
        started_at = self._clock.monotonic()
        if await self._try_write(permit) or await self._relay(permit):
            permit.renewed_at = max(permit.renewed_at, started_at)

    async def _try_write(self, permit: _Permit) -> bool:
        with suppress(StoreUnavailableError):
            await self._write(permit)
            return True
        return False

    async def _relay(self, permit: _Permit) -> bool:
        """Send a permit to the control plane, and return whether the broker has taken it.

        The job then continues. Unless there is a second fault, either the control plane writes the permit, or Redis is down
        for all, and no other job can start.
        """
        allowances = {item.name: item.concurrency for item in permit.allowances if not item.is_rate}
        if permit.action is AllowanceAction.UNRESERVE or not allowances:
            return False
        permit.was_relayed = True
        service = self._service
        depth = max(0, permit.depth)  # a frame cannot carry `BELOW_ALL_DEPTHS`
        frame = frames.Permit(
            service=service, id=permit.id, action=permit.action.value, allowances=allowances, depth=depth
        )
        publication = Publication(
            exchange=CALLS_EXCHANGE,
            routing_key=control_plane_lookup_routing_key(service, is_authenticated=False),
            body=encode(frame),
            message_id=permit.id,
            kind="permit",
        )
        outcome = await self._publisher.publish_once(publication)
        return outcome in (PublishOutcome.CONFIRMED, PublishOutcome.UNROUTABLE)

    async def _write(self, permit: _Permit) -> Refusal | None:
        service = self._service
        refusal = await self._limit_store.use_allowances(
            service, permit.action, permit.allowances, permit.id, permit.depth, permit.reservation
        )
        self._unreadable_data.add_refusal(refusal)
        return refusal


def _end_wake(message: Message) -> Message:
    """Return the message without its reservation, so that a retry has its own priority and waits like a new job."""
    held = message.request.durable_options.held
    if held is None:
        return message
    return replace(message, request=message.request.with_delivery(held=replace(held, reservation="")))

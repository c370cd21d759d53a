"""Defers the jobs that exceed the route policy's `limits` (see `meshq.core.job_limits`).

All instances share these rate and concurrency limits through the store (Redis):

- An *allowance* is one limit's budget for one label value, such as a tenant. A job takes all that apply, or none.
- A *permit* is a running job's share of its concurrency allowances. It expires unless this instance renews it.
- A *turn* is the time at which a refused job should try again. The job waits for it in the broker's delay queues, which
  count only whole seconds.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from secrets import token_hex
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.delivery.decisions import RetryAfterDelay
from meshq.core.job_limits import EARLY_MS, PERMIT_LEASE_MS, Allowance, AllowanceAction, find_allowances
from meshq.core.protocol.message import Turn
from meshq.interfaces import StoreUnavailableError
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.layers.jobs import JobTracker
from meshq_sidecar.inbound.lease import Lease
from meshq_sidecar.inbound.message import Attempt, Message, Serve

MAX_DELAY_SECONDS = 600
"""A job returns at least this often, to notice a cancellation or a changed limit."""
MAX_BACKOFF_SECONDS = 30
"""The longest delay of a job that gets no turn, for example because the store is unavailable."""
MAX_BACKOFF_DOUBLINGS = 10
"""Bounds the exponent of that delay, which comes from the message."""
RENEW_INTERVAL_SECONDS = PERMIT_LEASE_MS / 1000 / 4


class _Permit(NamedTuple):
    id: str
    allowances: list[Allowance]


class JobLimiter:
    """The layers `wait_for_turn` and `enforce`."""

    def __init__(self, context: InboundContext, jobs: JobTracker) -> None:
        self._context = context
        self._jobs = jobs
        self._permits: dict[Lease, _Permit] = {}
        self._suspended_permit_ids: set[str] = set()
        """The IDs of the permits that are given up while their jobs wait for child jobs."""
        self._renewer: asyncio.Task[None] | None = None

    def wait_for_turn(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Wait for the fraction of a second that the delay queues could not provide. The job has no slot yet."""
        if (turn := message.request.durable.turn) is None:
            return inner(message)
        return self._wait_if_almost_due(turn.at_ms - self._context.clock.mesh_ms(), inner, message)

    async def _wait_if_almost_due(self, wait_ms: int, inner: Serve, message: Message) -> Attempt:
        is_almost_due = 0 < wait_ms <= EARLY_MS
        if is_almost_due:
            await asyncio.sleep(wait_ms / 1000)
        return await inner(message)

    def enforce(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Start a job if its limits allow it, and otherwise defer it until its turn."""
        request = message.request
        limits = self._context.policy.limits
        if self._context.admission.is_parking_full(request):
            return self._defer(message, reason="the number of jobs that wait for children (MESHQ_APP_MAX_OPEN)")
        if limits and request.is_job:
            allowances = find_allowances(limits, request.target, request.durable.labels)
            if allowances:
                return self._run_or_defer(inner, message, _Permit(token_hex(6), allowances))
        return inner(message)

    async def _run_or_defer(self, inner: Serve, message: Message, permit: _Permit) -> Attempt:
        """Take the job's allowances and run it, or defer it if the store refuses them or is unavailable."""
        store = self._context.store
        request = message.request
        lease = message.lease
        try:
            refusal = await self._jobs.try_turn_away(message)
            if refusal is not None:  # a cancelled or duplicate job must not use up an allowance
                return refusal
            later_turn = await store.use_allowances(
                self._context.identity.service, AllowanceAction.TAKE, permit.allowances, permit.id, request.durable.turn
            )
        except StoreUnavailableError:
            return await self._defer(message)
        if later_turn is not None:
            description = next(item.description for item in permit.allowances if item.name == later_turn.allowance)
            return await self._defer(message, reason=description, turn=later_turn)
        message = replace(message, request=request.with_delivery(turn=None))  # a retry needs a new turn
        concurrency_allowances = [item for item in permit.allowances if item.concurrency]
        if not concurrency_allowances:  # a rate limit has nothing to renew or release
            return await inner(message)
        self._permits[lease] = permit._replace(allowances=concurrency_allowances)
        if self._renewer is None or self._renewer.done():
            self._renewer = self._context.tasks.start(self._renew_permits(), "renew permits")
        try:
            return await inner(message)
        finally:
            self._write_in_background(AllowanceAction.RELEASE, self._permits.pop(lease))

    async def _defer(self, message: Message, *, reason: str = "", turn: Turn | None = None) -> Attempt:
        """Retry a job at its turn or, without one, after a random backoff. Its record shows `reason`, if there is one."""
        request = message.request
        now_ms = self._context.clock.mesh_ms()
        if turn is None:
            # `hops` counts how often the job was republished for this attempt, so each deferral doubles the bound.
            max_seconds = min(2 ** min(request.durable.hops, MAX_BACKOFF_DOUBLINGS), MAX_BACKOFF_SECONDS)
            delay_seconds = 1 + int(max_seconds * self._context.rng())
            due_ms = now_ms + delay_seconds * 1000
        else:
            request = request.with_delivery(turn=turn)
            due_ms = turn.at_ms
            delay_seconds = max(0, due_ms - now_ms) // 1000
            if delay_seconds > MAX_DELAY_SECONDS:
                # The remainder comes first, so that the jobs of a long backlog do not all return at the same time.
                # For example, a delay of 1450 s is split into 250, 600 and 600 s.
                delay_seconds = delay_seconds % MAX_DELAY_SECONDS or MAX_DELAY_SECONDS
        if reason:
            await self._jobs.record_limit(message, reason, due_ms)
        return Attempt(request, RetryAfterDelay(request, delay_seconds, is_throttled=True))

    @contextmanager
    def suspend(self, lease: Lease) -> Iterator[None]:
        """Give up a running job's permits, if it has any, for the duration of the block."""
        if (permit := self._permits.get(lease)) is None:
            yield
            return
        self._write_in_background(AllowanceAction.RELEASE, permit)
        self._suspended_permit_ids.add(permit.id)
        try:
            yield
        finally:
            self._suspended_permit_ids.remove(permit.id)
            if self._permits.get(lease) is permit:
                self._write_in_background(AllowanceAction.HOLD, permit)

    async def _renew_permits(self) -> None:
        while self._permits:
            await asyncio.sleep(RENEW_INTERVAL_SECONDS)
            for permit in self._permits.values():
                if permit.id not in self._suspended_permit_ids:
                    self._write_in_background(AllowanceAction.HOLD, permit)

    def _write_in_background(self, action: AllowanceAction, permit: _Permit) -> None:
        self._context.tasks.start(self._write(action, permit), "update a permit")

    async def _write(self, action: AllowanceAction, permit: _Permit) -> None:
        service = self._context.identity.service
        with suppress(StoreUnavailableError):  # the permit is renewed again, or expires
            await self._context.store.use_allowances(service, action, permit.allowances, permit.id)

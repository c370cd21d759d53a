"""Carries out the delegations that a service's callers have left for it (docs/internals/job-record.md#delegations)."""

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from meshq.core.jobs.delegations import DELEGATION_TTL_SECONDS, Delegation
from meshq.core.jobs.ids import is_job_between
from meshq.core.jobs.record import JobRecord, JobState, ListedJob
from meshq.core.names import SERVICE_ID_PATTERN
from meshq.interfaces import Clock, JobStore, StoreUnavailableError
from meshq.messaging.jobs.tree_cancellation import TreeCancellation


@dataclass(slots=True, kw_only=True)
class _Progress:
    expires_at: float
    cancellation: TreeCancellation | None = None
    """None until the request has been read."""


class ReceivedDelegations:
    """The delegations whose notifications this process has taken for one service."""

    def __init__(self, store: JobStore, clock: Clock, service: str) -> None:
        self._store = store
        self._clock = clock
        self._service = service
        self._pending: dict[tuple[str, str], _Progress] = {}

    def add(self, notifications: Iterable[tuple[str, str]]) -> None:
        """Remember the caller and the name of some delegations."""
        expires_at = self._clock.monotonic() + DELEGATION_TTL_SECONDS
        for caller, name in notifications:
            if re.fullmatch(SERVICE_ID_PATTERN, caller):
                self._pending.setdefault((caller, name), _Progress(expires_at=expires_at))

    async def advance(self) -> None:
        """Continue every delegation. None waits here, because its descendants can be delegated back to this service."""
        for (caller, name), progress in list(self._pending.items()):
            with suppress(StoreUnavailableError):  # the next call continues
                if self._clock.monotonic() >= progress.expires_at or await self._advance(caller, name, progress):
                    del self._pending[caller, name]

    async def _advance(self, caller: str, name: str, progress: _Progress) -> bool:
        """Return whether the delegation has ended."""
        if progress.cancellation is None:
            request = await self._store.get_delegation(self._service, caller, name)
            if request is None or request.state != "requested":  # any service can forge a notification
                return True
            # Jobs that share an idempotency key can be their own descendants, and would be delegated forever.
            if self._clock.mesh_ms() > request.started_ms + 1000 * DELEGATION_TTL_SECONDS:
                return True
            progress.cancellation = self._start(caller, request)
        if not await progress.cancellation.advance():
            return False
        outcome = Delegation(state="complete" if progress.cancellation.is_complete else "incomplete")
        await self._store.put_delegation(self._service, caller, name, outcome)
        return True

    def _start(self, caller: str, request: Delegation) -> TreeCancellation:
        cancellation = TreeCancellation(self._store, self._clock, self._service, request.started_ms)
        for job_id, root in request.roots.items():
            if is_job_between(job_id, caller, self._service):  # a caller can name another caller's job
                # The caller waits for the job itself, so it counts as finished here.
                record = JobRecord(state=JobState.CANCELLED, has_children=True, root=root)
                cancellation.cover([ListedJob(job_id, self._service, caller, record)])
        return cancellation

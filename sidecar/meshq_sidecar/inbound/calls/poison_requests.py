"""Keeps a request that crashes the app from failing the calls beside it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from meshq.core.delivery.decisions import (
    NOT_READY,
)
from meshq.core.delivery.poison_requests import BLOCK_SCORE_THRESHOLD, PoisonRequestDetector
from meshq.core.diagnostics.display import format_request
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import FailureKind, HttpResponse, RequestFailure
from meshq.core.protocol.message import Request
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks, resolve_future, wait_for_event
from meshq_sidecar.inbound.admission.call_line import MAX_SLOT_WAIT_SECONDS
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.app_io.app_client import AppClient
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve

logger = logging.getLogger(__name__)

CANDIDATE_DELAY_SECONDS = 0.25
"""How long a poison candidate waits for the app to be idle, and then at most delays the next one."""
CANDIDATE_POLL_SECONDS = 0.05


@dataclass(slots=True, eq=False)
class _Candidate:
    request: Request
    call: InboundCall
    arrived_at: float
    block_reason: asyncio.Future[str] = field(default_factory=asyncio.Future)
    """Resolved when the wait ends, with "" if the call may start."""


class IsolatePoisonRequests:
    """A layer that separates the requests that have crashed the app from all others, and finally blocks them.

    A *poison candidate* is a call with the same method and path as a request that was running during a recent crash of
    the app. A normal response clears the candidate. `PoisonRequestDetector` keeps that history, and decides when to
    block.

    Args:
        list_running: Returns the calls that the app is handling.
    """

    def __init__(
        self,
        list_running: Callable[[], list[Request]],
        *,
        clock: Clock,
        admission: Admission,
        app_client: AppClient,
        has_app_died: Callable[[], Awaitable[bool]],
        tasks: BackgroundTasks,
    ) -> None:
        self._admission = admission
        self._app_client = app_client
        self._has_app_died = has_app_died
        self._tasks = tasks
        self._clock = clock
        self._list_running = list_running
        self._detector = PoisonRequestDetector()
        self._waiting_candidates: dict[_Candidate, None] = {}
        """Oldest first."""
        self._current_turn: set[_Candidate] = set()
        """The candidates that started most recently, and have had no response yet."""
        self._turn_started_at = 0.0
        self._turn_ended = asyncio.Event()
        self._is_scheduling = False

    def __call__(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        has_recent_crash = self._detector.has_recent_crash(self._clock.monotonic())
        if has_recent_crash and self._detector.get_crash_count(message.request) > 0:
            return self._run_candidate(inner, message)
        return self._run(inner, message)

    async def _run(self, inner: Serve, message: Message) -> Attempt:
        """Run a call, and report its response or a possible crash to the detector."""
        attempt = await inner(message)
        outcome = attempt.outcome
        if isinstance(outcome, HttpResponse):
            self._detector.record_response(message.request)
        elif isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_BROKEN:
            in_flight = self._app_client.last_reset_burst.in_flight_count
            self._tasks.start(self._record_if_crash(message.request, in_flight), "check the app")
        return attempt

    async def _record_if_crash(self, request: Request, in_flight: int) -> None:
        """Record a crash if the app has died. A broken connection is no proof: many apps reject requests that way."""
        if not await self._has_app_died():
            return
        seconds = self._detector.record_crash(request, in_flight, self._clock.monotonic())
        if seconds is not None:
            logger.warning(
                "poison request detected: the app crashes on every %s; blocking it for %g s",
                format_request(request.method, request.target),
                seconds,
            )

    async def _run_candidate(self, inner: Serve, message: Message) -> Attempt:
        request = message.request
        assert message.call is not None
        candidate = _Candidate(request, message.call, arrived_at=self._clock.monotonic())
        # Free the place, so that other calls can use it during the wait. `admit` rejoins the line.
        message.call.place.leave()
        if block_reason := await self._wait_for_turn(candidate):
            problem = Problem(Code.BAD_GATEWAY, block_reason, retryable=False)
            return Attempt(request, problem, started_at=self._clock.monotonic())
        attempt = await self._run(inner, message)
        if isinstance(attempt.outcome, HttpResponse):
            # A crash can leave hundreds of candidates, so they follow each other at the app's own speed.
            self._current_turn.discard(candidate)
            if not self._current_turn:
                self._turn_ended.set()
        return attempt

    async def _wait_for_turn(self, candidate: _Candidate) -> str:
        """Return "" once the candidate may start, or the reason why it is blocked."""
        self._waiting_candidates[candidate] = None
        if not self._is_scheduling:
            self._is_scheduling = True
            self._tasks.start(self._schedule_candidates(), "schedule poison candidates")
        try:
            return await candidate.block_reason
        finally:
            del self._waiting_candidates[candidate]

    async def _schedule_candidates(self) -> None:
        while self._waiting_candidates:
            now = self._clock.monotonic()
            for candidate in self._waiting_candidates:
                if block_reason := self._detector.get_block_reason(candidate.request, now):
                    resolve_future(candidate.block_reason, result=block_reason)
            if turn := self._choose_next_turn():
                self._current_turn = set(turn)
                self._turn_started_at = now
                for candidate in turn:
                    resolve_future(candidate.block_reason, result="")
            if not self._admission.call_line.room:
                self._return_waiting_candidates(now)
            self._turn_ended.clear()
            await wait_for_event(self._turn_ended, CANDIDATE_POLL_SECONDS)
        self._is_scheduling = False

    def _return_waiting_candidates(self, now: float) -> None:
        """Return candidates to their callers like other calls that find no slot, so that they do not expire here."""
        for candidate in self._waiting_candidates:
            if now - candidate.arrived_at >= MAX_SLOT_WAIT_SECONDS and not candidate.block_reason.done():
                candidate.call.interrupt(NOT_READY)

    def _choose_next_turn(self) -> list[_Candidate]:
        """Return all cleared candidates, or else the least blamed one if it may start.

        The likeliest cause goes last, because each crash makes the calls behind it wait for another restart.
        """
        scores = {
            candidate: self._detector.get_blame_score(candidate.request)
            for candidate in self._waiting_candidates
            if not candidate.block_reason.done()
        }
        if not scores:
            return []
        if cleared := [candidate for candidate, score in scores.items() if not score]:
            return cleared
        # Among equals, take the newest that has waited long enough. In an overload, the oldest would time out before its
        # response could clear the others.
        cutoff = self._clock.monotonic() - CANDIDATE_DELAY_SECONDS
        least_blamed = min(reversed(scores), key=lambda candidate: (scores[candidate], candidate.arrived_at > cutoff))
        return [least_blamed] if self._may_start_candidate(least_blamed) else []

    def _may_start_candidate(self, candidate: _Candidate) -> bool:
        """Return whether the app is idle and has responded since its crash, or the candidate has waited long enough.

        A candidate should run alone, because a crash then harms no other call and identifies its cause.
        """
        running = self._list_running()
        if not (running or self._detector.is_app_possibly_broken):
            return True
        crashes_on_this_path = self._detector.get_crash_count(candidate.request)
        waiting_since = max(candidate.arrived_at, self._turn_started_at) if self._current_turn else candidate.arrived_at
        has_waited = self._clock.monotonic() - waiting_since >= CANDIDATE_DELAY_SECONDS
        # `other.crash_count` travels with one call, and counts the crashes that hit its own attempts on any instance.
        # Such a call is on its last attempt, so a candidate whose path crashes this app more often must wait for it.
        endangers_retry = any(0 < other.crash_count < crashes_on_this_path for other in running)
        # Two candidates that always crash together would both be blocked, so they are separated halfway to that point.
        is_likely_poison = self._detector.get_blame_score(candidate.request) >= BLOCK_SCORE_THRESHOLD / 2
        endangers_candidate = is_likely_poison and any(
            other.target != candidate.request.target and self._detector.get_crash_count(other) for other in running
        )
        return has_waited and not (endangers_retry or endangers_candidate)

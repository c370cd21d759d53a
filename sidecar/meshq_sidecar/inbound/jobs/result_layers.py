"""Lets a job succeed only together with its result (docs/internals/job-record.md#room-for-results).

A job that succeeded without its result would leave its caller with nothing, and a retry would repeat the work. So if
Redis has no room for a result, the job's message takes it through the delay queues, as its *waiting result*. That
needs none of this instance's memory, and outlasts the instance, so the job never runs again.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from collections.abc import Awaitable
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    Completion,
    DropRequest,
    Forward,
    RetryAfterDelay,
    SendToDeadLetters,
)
from meshq.core.delivery.idempotency import preserve_key
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.record import DISCARDED
from meshq.core.jobs.result_room import (
    RESULT_OVERHEAD_BYTES,
    WAITS_TO_FINISH,
    WAITS_TO_START,
    ResultClass,
    classify_result,
)
from meshq.core.jobs.results import StoredResult, decode_result, get_contentless_form
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import StoreUnavailableError
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.jobs.result_placer import ResultPlacer
from meshq_sidecar.inbound.jobs.shortages import Shortage, Shortages, get_line_ticket
from meshq_sidecar.inbound.jobs.tracker import JobTracker

_DISCARDED_PROBLEM = Problem(Code.RESPONSE_NOT_STORED, "the job has succeeded, and its sender has discarded the result")


class JobResults:
    """The layers `keep` and `wait_for_room`."""

    def __init__(
        self,
        jobs: JobTracker,
        placer: ResultPlacer,
        *,
        has_object_store: bool,
        settlement: Settlement,
        shortages: Shortages,
    ) -> None:
        self._settlement = settlement
        self._jobs = jobs
        self._placer = placer
        self._has_object_store = has_object_store
        self.shortages = shortages

    def wait_for_room(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Postpone a job whose result would probably not fit. Raises `StoreUnavailableError`."""
        shortage = self.shortages.find(message)
        if shortage is None or not message.reply_to or message.request.durable_options.discards_result:
            return inner(message)
        return self._start_or_postpone(inner, message, shortage)

    async def _start_or_postpone(self, inner: Serve, message: Message, shortage: Shortage) -> Attempt:
        if turned_away := await self._try_turn_away(message):
            return turned_away
        delay_seconds = await self.shortages.try_start(message, shortage)
        if not delay_seconds:
            return await inner(message)
        request = message.request.with_delivery(line_ticket=get_line_ticket(message))
        retry = RetryAfterDelay(request, delay_seconds, is_throttled=True)
        return Attempt(message.request, retry, waits_for=WAITS_TO_START, needed_bytes=self._get_charge(shortage.size))

    async def _try_turn_away(self, message: Message) -> Attempt | None:
        """Turn a job away that is cancelled or a copy, so that it claims no room."""
        attempt = await self._jobs.try_turn_away(message)
        if attempt is not None and isinstance(attempt.decision, DropRequest | Completion):
            await self.shortages.leave_line(message)
        return attempt

    async def keep(self, resume: Serve, inner: Serve, message: Message) -> Attempt:
        """Find room for the result of a completed job, or else let the job wait or fail.

        Args:
            resume: The stack for a message with a waiting result, which ends with `complete_waiting`.
            inner: The stack for any other message.
            message: A job.
        """
        try:
            attempt = await (resume if message.request.waiting_result else inner)(message)
            if not (message.reply_to and isinstance(attempt.decision, Completion) and attempt.stored is None):
                return attempt
            response = attempt.decision.response
            options = message.request.durable_options
            if isinstance(response, Problem) and not options.ignores_response:
                reason = (
                    dead_letters.RESULT_TOO_LARGE if response.code is Code.TOO_LARGE else dead_letters.RESULT_REFUSED
                )
                attempt.decision = SendToDeadLetters(reason, response.detail)
            elif options.discards_result:
                attempt.stored = StoredResult(form=DISCARDED)
                if isinstance(response, Problem):  # for a caller that has set `wait`
                    attempt.decision = Completion(_DISCARDED_PROBLEM)
            else:
                await self._place(message, attempt)
            return attempt
        finally:
            self.shortages.on_attempt_ended(message)

    async def complete_waiting(self, message: Message) -> Attempt:
        """Complete a job with its waiting result, as if the app had just responded. Raises `StoreUnavailableError`."""
        if turned_away := await self._try_turn_away(message):
            return turned_away
        request = message.request
        if not await self.shortages.is_turn(message):
            return self._postpone_result(message, Attempt(request), len(request.waiting_result))
        try:
            result = decode_result(request.waiting_result)
        except DecodeError as error:
            return Attempt(request, SendToDeadLetters(dead_letters.UNDECODABLE, f"the job's result: {error}"))
        if not isinstance(result, Response):
            return Attempt(request, SendToDeadLetters(dead_letters.UNDECODABLE, "the job's result is no response"))
        completion = Completion(HttpResponse(result.status, result.headers, result.body))
        return Attempt(request, completion, result=result)

    async def _place(self, message: Message, attempt: Attempt) -> None:
        result = self._settlement.make_result(attempt)
        assert result is not None
        attempt.result = result
        attempt.stored, size, room = await self._placer.place(message, result)
        is_waiting = bool(message.request.waiting_result)
        if attempt.stored is None and size > room.max_bytes and not (self._has_object_store or is_waiting):
            detail = (
                f"the result has {size} bytes, but Redis's quota holds at most {room.max_bytes}: set MESHQ_BLOB_URL, "
                "raise Redis's maxmemory, or send the job with Meshq-Result: discard"
            )
            attempt.decision = SendToDeadLetters(dead_letters.RESULT_TOO_LARGE, detail)
            return
        if not get_contentless_form(result):  # such a result never waits
            self.shortages.on_result(message, size, room.free_bytes, is_stored=attempt.stored is not None)
        if attempt.stored is not None:
            if is_waiting:
                await self.shortages.leave_line(message)
            return
        if not is_waiting:  # the higher attempt number keeps any copy of the original message from starting
            request = attempt.request.with_delivery(line_ticket=get_line_ticket(message))
            if key := self._jobs.get_key(message):
                request = preserve_key(request, key)
            attempt.request = replace(request, attempt=request.attempt + 1, body=None, waiting_result=encode(result))
            if not self._has_object_store:
                with suppress(StoreUnavailableError):
                    await self.shortages.join_line(message)
        self._postpone_result(message, attempt, size)

    def _postpone_result(self, message: Message, attempt: Attempt, size: int) -> Attempt:
        attempt.decision = Forward("", self.shortages.postpone(message, is_paced=False), is_throttled=True)
        attempt.waits_for = WAITS_TO_FINISH
        attempt.needed_bytes = self._get_charge(size)
        return attempt

    def _get_charge(self, size: int) -> int:
        """Return the quota that a result needs. With an object store, no result depends on the quota."""
        needs_quota = classify_result(size) is ResultClass.LARGE and not self._has_object_store
        return size + RESULT_OVERHEAD_BYTES if needs_quota else 0

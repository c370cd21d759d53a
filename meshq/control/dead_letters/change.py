"""Applies an action to the selected dead letters, batch by batch, and counts only what the broker has confirmed.

An action acknowledges the dead letters that it has dealt with. Their outcomes are reported, and their stored bodies
deleted, only once the queue has confirmed their removal. After an error or a stop, the bodies are left to the sweep.

A change with a rate would hide the queue from other readers for as long as it lasts. So it works in rounds, each of
which is a scan. It notes the selected dead letters first, because a replayed message can fail again before the next round.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from meshq.control.dead_letters.body_cleanup import BodyCleanup
from meshq.control.dead_letters.job_records import DeadLetterJobs
from meshq.control.dead_letters.mentions import Mentions, decrement
from meshq.control.dead_letters.operations import Operation
from meshq.control.dead_letters.queues import DeadLetterQueues
from meshq.control.dead_letters.views import DeadLetterFilter, matches_topic, summary_row
from meshq.core.protocol.dead_letters import LOST_TOPIC, DeadLetterEntry
from meshq.core.protocol.topology import LOST_QUEUE
from meshq.interfaces import BrokerUnavailableError, Clock, Delivery
from meshq.interfaces.broker import MAX_BROWSE_BYTES
from meshq.messaging.durable.dead_letters import decode_dead_letter
from meshq.messaging.durable.queue_scan import BATCH_SIZE, QueueInUseError, QueueScan
from meshq.runtime.tasks import wait_for_event

MAX_STEP_SIZE = 200
"""The number of dead letters that an action handles together, and after which a change can stop."""
MAX_REPORTED_OUTCOMES = 10_000
"""The number of rows that a result has for skipped dead letters, and again for the others."""
MAX_CLEANED_DEPTH = 1000
"""In a queue up to this depth, a change also removes the small obsolete dead letters that it does not select."""
ROUND_SECONDS_PER_SCAN_SECOND = 4
"""A round lasts this much longer than the previous one took to find its dead letters and to return the others."""
STOPPED = "it was stopped"


class Outcome(NamedTuple):
    """The result of an action on one dead letter."""

    dead_letter: DeadLetterEntry
    verb: str
    """`replayed`, `returned`, `dropped` or `skipped`. In a dry run, the expected one."""
    detail: str = ""
    """The reason for skipping it, or another note."""
    queue: str | None = None
    frees_body: bool = False
    """Whether no message needs the dead letter's stored body once it is removed."""
    is_fatal: bool = False
    """Whether the failure would repeat for the other dead letters."""

    def to_row(self) -> dict[str, Any]:
        return {**summary_row(self.dead_letter), "outcome": self.verb, "queue": self.queue, "detail": self.detail}


class Selected(NamedTuple):
    """A selected dead letter, and the delivery whose acknowledgement removes it."""

    dead_letter: DeadLetterEntry
    delivery: Delivery


Action = Callable[[Sequence[Selected]], Awaitable[list[Outcome]]]


class ChangeResult(NamedTuple):
    """The result of a replay, return or drop."""

    outcomes: list[dict[str, Any]]
    """A JSON row for each selected dead letter, up to `MAX_REPORTED_OUTCOMES`."""
    done: int
    skipped: int
    remaining: int
    """The number of dead letters that may match, but were not reached."""
    missing_ids: list[str]
    error: str
    """Why the change ended early, or "" if it reached everything within its limit."""


@dataclass(eq=False, kw_only=True)
class DeadLetterChange:
    """Executes one replay, return or drop. `rate` is in dead letters per second, or None for no limit."""

    queues: DeadLetterQueues
    jobs: DeadLetterJobs
    body_cleanup: BodyCleanup
    clock: Clock
    operation: Operation
    topic: str | None
    selection: DeadLetterFilter
    action: Action
    dry_run: bool
    rate: int | None = None
    _rows: list[dict[str, Any]] = field(default_factory=list)
    _mentions: Mentions = field(init=False)
    _lengths: dict[str, int] = field(default_factory=dict)
    """The lengths of the queues that have not been scanned yet. They omit what another reader was holding."""
    _planned_refs: Counter[str] = field(default_factory=Counter)
    """With a rate, the current queue's selected dead letters that have no outcome yet."""
    _next_step_at: float = 0.0
    _round_seconds: float = 0.0

    def __post_init__(self) -> None:
        self._mentions = Mentions(self.selection)

    async def run(self, queue_names: list[str]) -> ChangeResult:
        """Raises `BrokerUnavailableError` if the broker fails before the first outcome."""
        progress = self.operation.progress
        self._lengths = await self.queues.get_lengths(queue_names)
        progress.total = sum(self._lengths.values())
        for queue in queue_names:
            try:
                await self._change_queue(queue)
            except BrokerUnavailableError as error:
                if not self._rows:
                    raise
                progress.error = progress.error or str(error)
        if not progress.error:
            await self.body_cleanup.delete_unused()
        remaining_count = 0 if self._mentions.are_exhausted else max(0, progress.total - progress.examined)
        missing_ids = [] if progress.error else self._mentions.list_missing()
        return ChangeResult(self._rows, progress.done, progress.skipped, remaining_count, missing_ids, progress.error)

    @asynccontextmanager
    async def _scan(self, queue: str) -> AsyncIterator[QueueScan]:
        async with self.queues.scan(queue) as scan:
            self.operation.progress.total += scan.total - self._lengths.pop(queue, scan.total)
            yield scan

    @property
    def _wanted_count(self) -> int:
        """The number of dead letters that the change may still take, up to a batch."""
        progress = self.operation.progress
        if progress.error or self._mentions.are_exhausted:
            return 0
        limit = self.selection.limit
        return BATCH_SIZE if limit is None else min(BATCH_SIZE, limit - progress.done - progress.skipped)

    def _may_continue(self) -> bool:
        """Return whether to go on with the dead letters that remain, and record a stop."""
        if self._wanted_count and self.operation.stop_event.is_set():
            self.operation.progress.error = STOPPED
        return self._wanted_count > 0

    async def _change_queue(self, queue: str) -> None:
        progress = self.operation.progress
        if not self._wanted_count:
            if (
                queue == LOST_QUEUE
                and self.topic != LOST_TOPIC
                and not (progress.error or self._mentions.are_exhausted)
            ):
                await self._plan(queue)  # other topics' messages are not left over
            return
        if self.rate:
            await self._plan(queue)
        while (self._planned_refs or not self.rate) and self._wanted_count:
            started_at = self.clock.monotonic()
            try:
                async with self._scan(queue) as scan:
                    step_seconds = await self._run_round(scan, queue)
                    if step_seconds is None and not progress.error:
                        await self.body_cleanup.finish_scan(scan, queue)
            except QueueInUseError:
                if not self.rate:
                    raise
                self._may_continue()  # a listing of a long queue has come between two rounds
                continue
            if step_seconds is None:
                break
            self._round_seconds = ROUND_SECONDS_PER_SCAN_SECOND * (self.clock.monotonic() - started_at - step_seconds)
            await self._wait_for_next_step()
        if self._wanted_count:  # the rest were obsolete, or someone else has removed them
            progress.examined += self._planned_refs.total()
        self._planned_refs.clear()

    async def _plan(self, queue: str) -> None:
        def note(delivery: Delivery) -> None:
            dead_letter = decode_dead_letter(delivery)
            if matches_topic(dead_letter, self.topic) and self.selection.matches(dead_letter):
                self._planned_refs[dead_letter.ref] += 1
            else:
                self.operation.progress.examined += 1

        async with self._scan(queue) as scan:
            await scan.read_rest(note)

    async def _run_round(self, scan: QueueScan, queue: str) -> float | None:
        """Return the seconds that the round has spent on steps, or None if it was the queue's last."""
        self.body_cleanup.begin_scan()
        is_dense = self.selection.matches_all and not self.rate and queue != LOST_QUEUE
        step_seconds = 0.0
        while scan.unread_count and self._may_continue():
            pending = await self._read_batch(scan, self._wanted_count if is_dense else BATCH_SIZE)
            while pending and self._may_continue():
                if self.rate and step_seconds > self._round_seconds:
                    return step_seconds
                started_at = self.clock.monotonic()
                await self._wait_for_next_step()
                if self._may_continue():
                    await self._apply(scan, self._take_step(pending))
                step_seconds += max(self.clock.monotonic() - started_at, 1e-3)
        await scan.confirm()
        return None

    async def _wait_for_next_step(self) -> None:
        if (seconds := self._next_step_at - self.clock.monotonic()) > 0:
            await wait_for_event(self.operation.stop_event, seconds)

    async def _read_batch(self, scan: QueueScan, max_messages: int) -> deque[Selected]:
        """Return the selected dead letters of the next batch, and remove the obsolete ones."""
        candidates: list[Selected] = []
        cleans_all = not self.dry_run and scan.total <= MAX_CLEANED_DEPTH

        def collect(delivery: Delivery) -> bool:
            dead_letter = decode_dead_letter(delivery)
            self.body_cleanup.note_read(dead_letter)
            is_candidate = matches_topic(dead_letter, self.topic) and (
                self._is_selected(dead_letter)
                or (cleans_all and len(delivery.body) <= MAX_BROWSE_BYTES // MAX_CLEANED_DEPTH)
            )
            if is_candidate:
                candidates.append(Selected(dead_letter, delivery))
            return is_candidate

        count_before = scan.read_count
        await scan.read(collect, max_messages)
        obsolete_indexes = await self.jobs.find_obsolete([self.jobs.identify(each.dead_letter) for each in candidates])
        pending: deque[Selected] = deque()
        for index, candidate in enumerate(candidates):
            if index not in obsolete_indexes:
                if self._is_selected(candidate.dead_letter):
                    pending.append(candidate)
            elif not self.dry_run:
                candidate.delivery.ack()
        if not self.rate:
            self.operation.progress.examined += scan.read_count - count_before - len(pending)
        return pending

    def _is_selected(self, dead_letter: DeadLetterEntry) -> bool:
        return dead_letter.ref in self._planned_refs if self.rate else self.selection.matches(dead_letter)

    def _take_step(self, pending: deque[Selected]) -> list[Selected]:
        step: list[Selected] = []
        size = min(MAX_STEP_SIZE, self.rate or MAX_STEP_SIZE, self._wanted_count)
        while pending and len(step) < size:
            selected = pending.popleft()
            decrement(self._planned_refs, selected.dead_letter.ref)
            if self._mentions.take(selected.dead_letter):
                step.append(selected)
            else:
                self.operation.progress.examined += 1
        if self.rate:
            self._next_step_at = self.clock.monotonic() + len(step) / self.rate
        return step

    async def _apply(self, scan: QueueScan, step: Sequence[Selected]) -> None:
        progress = self.operation.progress
        outcomes = await self.action(step)
        try:
            await scan.confirm()
        except BrokerUnavailableError as error:
            progress.error = str(error)
            outcomes = [_mark_unconfirmed(outcome) for outcome in outcomes]
        for outcome in outcomes:
            self._record(outcome)
            if outcome.frees_body:
                self.body_cleanup.note_removed(outcome.dead_letter)
            await asyncio.sleep(0)

    def _record(self, outcome: Outcome) -> None:
        progress = self.operation.progress
        progress.examined += 1
        if is_skipped := outcome.verb == "skipped":
            progress.skipped += 1
        else:
            progress.done += 1
        if (progress.skipped if is_skipped else progress.done) <= MAX_REPORTED_OUTCOMES:
            self._rows.append(outcome.to_row())
        if outcome.is_fatal:
            progress.error = progress.error or outcome.detail


def _mark_unconfirmed(outcome: Outcome) -> Outcome:
    if outcome.verb == "skipped":
        return outcome
    detail = "the connection was lost before the broker confirmed its removal, so the dead letter may remain"
    if outcome.verb != "dropped":
        detail = f"{outcome.verb}, but {detail}"
    return outcome._replace(verb="skipped", detail=detail, frees_body=False)

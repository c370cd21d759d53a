"""The state table of a job's lease, with copies of a job, instances that die, and late reports."""

import asyncio

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from meshq.core.jobs.record import RUN_DIGITS, JobRecord, JobState
from meshq.core.jobs.updates import (
    CLOCK_TOLERANCE_MS,
    KEY_TTL_MS,
    Accept,
    Acquire,
    Cancel,
    Check,
    JobReply,
    JobUpdate,
    Report,
    StartDecision,
)
from meshq.runtime.clock import ManualClock
from tests.support.registries import create_store

LEASE_MS = 10_000


class JobLeases(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.record: JobRecord | None = None
        self.clock = ManualClock(mesh_ms=1)
        self.store = create_store(self.clock)
        self.runner = asyncio.Runner()
        self.process_count = 1
        self.next_attempt = 1
        self.running: list[Report] = []
        self.late_updates = [Accept(created_ms=1)]
        self.is_over = False

    def apply(self, update: JobUpdate) -> StartDecision | None:
        replies = self.runner.run(self.store.jobs.update_jobs("ocr", "front", {"job": update}))
        self.record = self.runner.run(self.store.jobs.get_job("ocr", "front", "job"))
        return replies.get("job", JobReply(self.record, StartDecision.START)).decision

    @property
    def now_ms(self) -> int:
        return self.clock.mesh_ms()

    def teardown(self) -> None:
        self.runner.close()

    def build_acquire(self, attempt: int, is_alone: bool = False) -> Acquire:
        self.process_count += 1
        return Acquire(
            instance="pod",
            holder=str(self.process_count),
            acquired_ms=self.now_ms,
            lease_until_ms=self.now_ms + LEASE_MS,
            attempt=attempt,
            created_ms=1,
            is_alone=is_alone,
        )

    @rule(is_outdated=st.booleans(), is_alone=st.booleans())
    def acquire(self, is_outdated: bool, is_alone: bool) -> None:
        command = self.build_acquire(1 if is_outdated else self.next_attempt, is_alone)
        decision = self.apply(Check(holder=command.holder, attempt=command.attempt, created_ms=1))
        assert self.apply(command) is decision
        assert self.record is not None
        assert (self.record.holder == command.holder) == (decision is StartDecision.START)
        if decision is StartDecision.START:
            assert (self.running, self.is_over) == ([], False)
            assert self.record.attempt == self.next_attempt
            self.running.append(replace(command.to_report(), state=JobState.RUNNING, attempt=self.record.attempt))
        else:  # the instance was paused before it saw the decision
            self.late_updates.append(replace(command.to_report(), state=JobState.QUEUED, lease_until_ms=0))

    @rule(state=st.sampled_from([JobState.RETRYING, JobState.RETRYING, JobState.SUCCEEDED, JobState.FAILED]))
    def finish(self, state: JobState) -> None:
        if self.running:
            self.next_attempt += 1
            self.is_over |= state is not JobState.RETRYING
            self.apply(
                replace(
                    self.running.pop(),
                    state=state,
                    lease_until_ms=0,
                    next_attempt=self.next_attempt,
                    due_ms=self.now_ms,
                )
            )

    @rule()
    def die(self) -> None:
        if self.running:
            self.next_attempt += bool(self.running.pop().is_alone)

    @rule(ms=st.sampled_from([1, LEASE_MS, 3 * LEASE_MS]))
    def wait(self, ms: int) -> None:
        self.clock.advance(ms / 1000)
        for report in self.running:
            self.apply(replace(report, lease_until_ms=self.now_ms + LEASE_MS))

    @rule()
    def cancel(self) -> None:
        self.is_over = True
        self.apply(Cancel(cancelled_by="caller"))

    @rule()
    def write_late_update(self) -> None:
        if self.late_updates:
            self.apply(self.late_updates.pop(0))

    @rule()
    def any_copy_can_finish_an_abandoned_job(self) -> None:
        self.die()
        self.clock.advance(LEASE_MS / 1000)
        assert self.apply(Check(attempt=1, created_ms=1)) in (
            (StartDecision.FINISHED, StartDecision.CANCELLED) if self.is_over else (StartDecision.START,)
        )


TestJobLeases = JobLeases.TestCase


FIRST = "a" * RUN_DIGITS
SAME_RUN = FIRST + "b"
OTHER = "b" * RUN_DIGITS


@pytest.mark.parametrize(
    ("state", "submission", "replays", "offset_ms", "decision"),
    [
        (JobState.RUNNING, FIRST, 1, 0, StartDecision.ELSEWHERE),
        (JobState.RETRYING, OTHER, 0, 0, StartDecision.ELSEWHERE),
        (JobState.RETRYING, FIRST, 1, 0, StartDecision.START),
        (JobState.FAILED, FIRST, 1, -1, StartDecision.START),
        (JobState.FAILED, "", 0, KEY_TTL_MS, StartDecision.FINISHED),
        (JobState.FAILED, SAME_RUN, 0, 1, StartDecision.FINISHED),
        (JobState.FAILED, OTHER, 0, -CLOCK_TOLERANCE_MS - 1, StartDecision.FINISHED),
        (JobState.FAILED, OTHER, 0, -CLOCK_TOLERANCE_MS, StartDecision.START),
        (JobState.SUCCEEDED, FIRST, 1, KEY_TTL_MS, StartDecision.FINISHED),
        (JobState.SUCCEEDED, SAME_RUN, 0, KEY_TTL_MS, StartDecision.FINISHED),
        (JobState.SUCCEEDED, OTHER, 0, KEY_TTL_MS - 1, StartDecision.FINISHED),
        (JobState.SUCCEEDED, OTHER, 0, KEY_TTL_MS, StartDecision.START),
        (JobState.CANCELLED, FIRST, 1, 0, StartDecision.CANCELLED),
        (JobState.CANCELLED, OTHER, 0, KEY_TTL_MS - 1, StartDecision.CANCELLED),
        (JobState.CANCELLED, OTHER, 0, KEY_TTL_MS, StartDecision.START),
    ],
)
async def test_only_replays_and_later_submissions_restart_a_job(
    state: JobState, submission: str, replays: int, offset_ms: int, decision: StartDecision
) -> None:
    clock = ManualClock()
    store = create_store(clock)
    now_ms = clock.mesh_ms()
    lease_until_ms = now_ms + LEASE_MS if state is JobState.RUNNING else 0
    report = Report(state=state, submission=FIRST, lease_until_ms=lease_until_ms, next_attempt=2, due_ms=now_ms)
    await store.jobs.update_jobs("ocr", "front", {"job": report})
    check = Check(holder="new", attempt=1, submission=submission, replays=replays, created_ms=now_ms + offset_ms)

    replies = await store.jobs.update_jobs("ocr", "front", {"job": check})

    assert replies["job"].decision is decision

"""The claim's state table, with copies of a job, instances that die, and late reports."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from meshq.core.job_updates import Accept, Cancel, Claim, JobUpdate, Report, StartDecision, apply_update, decide_start
from meshq.core.jobs import JobRecord, JobState

LEASE_MS = 10_000


class JobClaims(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.record: JobRecord | None = None
        self.now_ms = self.process_count = self.next_attempt = 1
        self.running: list[Report] = []
        self.late_updates = [Accept(created_ms=1)]
        self.is_over = False

    def apply(self, update: JobUpdate) -> None:
        self.record = apply_update(self.record, update, self.now_ms) or self.record

    def build_claim(self, attempt: int, is_alone: bool = False) -> Claim:
        self.process_count += 1
        return Claim(
            instance="pod",
            holder=str(self.process_count),
            claimed_ms=self.now_ms,
            lease_until_ms=self.now_ms + LEASE_MS,
            attempt=attempt,
            created_ms=1,
            is_alone=is_alone,
        )

    @rule(is_outdated=st.booleans(), is_alone=st.booleans())
    def claim(self, is_outdated: bool, is_alone: bool) -> None:
        claim = self.build_claim(1 if is_outdated else self.next_attempt, is_alone)
        decision = decide_start(self.record, claim, claim.attempt, self.now_ms)
        self.apply(claim)
        assert self.record is not None
        assert (self.record.holder == claim.holder) == (decision is StartDecision.START)
        if decision is StartDecision.START:
            assert (self.running, self.is_over) == ([], False)
            assert self.record.attempt == self.next_attempt
            self.running.append(replace(claim.to_report(), state=JobState.RUNNING, attempt=self.record.attempt))
        else:  # the claimant was paused before it saw the decision
            self.late_updates.append(replace(claim.to_report(), state=JobState.QUEUED, lease_until_ms=0))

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
        self.now_ms += ms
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

    @invariant()
    def any_copy_can_finish_an_abandoned_job(self) -> None:
        decision = decide_start(self.record, self.build_claim(1), attempt=1, now_ms=self.now_ms + LEASE_MS)
        assert decision in (
            (StartDecision.FINISHED, StartDecision.CANCELLED) if self.is_over else (StartDecision.START,)
        )


TestJobClaims = JobClaims.TestCase

"""The claim's state table, with copies of a job, instances that die, and late reports."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from meshq.core.jobs import CLAIM, ClaimDecision, JobRecord, JobState, JobUpdate, decide_claim, merge_update

LEASE_MS = 10_000


class JobClaims(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.record: JobRecord | None = None
        self.now_ms = self.process_count = self.next_attempt = 1
        self.running: list[JobUpdate] = []
        self.late_updates = [JobUpdate(JobState.QUEUED, created_ms=1)]
        self.is_over = False

    def apply(self, update: JobUpdate) -> None:
        self.record = merge_update(self.record, update, self.now_ms) or self.record

    def build_claim(self, attempt: int, is_alone: bool = False) -> JobUpdate:
        self.process_count += 1
        holder, now_ms = str(self.process_count), self.now_ms
        return JobUpdate(CLAIM, "pod", now_ms + LEASE_MS, None, attempt, 1, holder=holder, is_alone=is_alone)

    @rule(is_outdated=st.booleans(), is_alone=st.booleans())
    def claim(self, is_outdated: bool, is_alone: bool) -> None:
        claim = self.build_claim(1 if is_outdated else self.next_attempt, is_alone)
        decision = decide_claim(self.record, claim, self.now_ms)
        self.apply(claim)
        assert self.record is not None
        assert (self.record.holder == claim.holder) == (decision is ClaimDecision.START)
        if decision is ClaimDecision.START:
            assert (self.running, self.is_over) == ([], False)
            assert self.record.attempt == self.next_attempt
            self.running.append(claim._replace(state=JobState.RUNNING, attempt=self.record.attempt))
        else:  # the claimant was paused before it saw the decision
            self.late_updates.append(claim._replace(state=JobState.QUEUED, lease_until_ms=0))

    @rule(state=st.sampled_from([JobState.RETRYING, JobState.RETRYING, JobState.SUCCEEDED, JobState.FAILED]))
    def finish(self, state: JobState) -> None:
        if self.running:
            self.next_attempt += 1
            self.is_over |= state is not JobState.RETRYING
            self.apply(
                self.running.pop()._replace(
                    state=state, lease_until_ms=0, next_attempt=self.next_attempt, due_ms=self.now_ms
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
            self.apply(report._replace(lease_until_ms=self.now_ms + LEASE_MS))

    @rule()
    def cancel(self) -> None:
        self.is_over = True
        self.apply(JobUpdate(cancelled_by="caller"))

    @rule()
    def write_late_update(self) -> None:
        if self.late_updates:
            self.apply(self.late_updates.pop(0))

    @invariant()
    def any_copy_can_finish_an_abandoned_job(self) -> None:
        decision = decide_claim(self.record, self.build_claim(1), self.now_ms + LEASE_MS)
        assert decision in (
            (ClaimDecision.FINISHED, ClaimDecision.CANCELLED) if self.is_over else (ClaimDecision.START,)
        )


TestJobClaims = JobClaims.TestCase

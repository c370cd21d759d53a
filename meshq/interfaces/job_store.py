"""The parts of the store that concern jobs. Every method may raise `StoreUnavailableError`."""

from collections.abc import AsyncIterator, Mapping
from typing import Protocol

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.delegations import Delegation
from meshq.core.jobs.keys import KeySuccess
from meshq.core.jobs.output import AppendOutcome, OutputBatch, OutputPosition, OutputSlice
from meshq.core.jobs.record import (
    JobChanges,
    JobListing,
    JobQuery,
    JobRecord,
    JobState,
    ListedJob,
    MissedJobs,
    WaitingJobs,
)
from meshq.core.jobs.result_room import BlockedParent, LinePlace, ResultClass, Room
from meshq.core.jobs.stats import SampledJobs
from meshq.core.jobs.updates import JobReply, JobUpdate
from meshq.core.jobs.values import ValuesCommand, ValuesReply


class JobStore(Protocol):
    """The records, results and output of jobs. Each pair of a service and a caller has its own *history* of jobs."""

    async def update_jobs(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int = 0
    ) -> dict[str, JobReply]:
        """Apply commands to jobs, each atomically (docs/internals/job-record.md). This works even if the store is full.

        Args:
            service: The called service.
            caller: The calling service.
            updates: The commands by job ID, at most 1,000.
            lost_until_ms: The latest creation or due time of a job whose update was lost, in mesh time; or 0.

        Returns:
            The replies by job ID. `JobReply` says which commands get one.
        """

    async def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        """Return the record of a job, or None if there is none."""

    async def get_result(self, service: str, caller: str, job_id: str) -> tuple[JobRecord | None, bytes | None]:
        """Return a job's record and its encoded result, read together. Each is None if it does not exist."""

    async def get_key_success(self, caller: str, key: IdempotencyKey) -> KeySuccess | None:
        """Return the latest of the caller's jobs that has succeeded with an idempotency key, if that is still known."""

    async def find_job(self, job_id: str) -> ListedJob | None:
        """Return the job with this complete ID in any history, even if that no longer lists it. It is for operators."""

    async def find_received_job(self, service: str, job_id: str) -> ListedJob | None:
        """Return the job with this ID that any caller has sent to `service`."""

    async def find_unique_jobs(self, service: str, unique_key: str) -> list[ListedJob]:
        """Return each caller's latest job with this `JobRecord.unique_key`, unless it has finished or is cancelled."""

    async def list_callees(self, caller: str) -> set[str]:
        """Return the services that may have a history with `caller`."""

    async def find_callee(self, caller: str, job_id: str) -> str:
        """Return the one of `list_callees` for which a job's ID was made, or "". A repeated lookup needs no round trip."""

    async def wait_for_job_changes(
        self, service: str, caller: str, cursor: str, *, outcomes_only: bool, awaited_id: str = ""
    ) -> JobChanges:
        """Return the jobs that `update_jobs` has changed since `cursor`, or recently if it is "".

        If there are none, this waits for a few seconds. Changes can be missing if the reader is far behind, or after a
        fault. `outcomes_only` selects the changes after which the caller may have a result, or know that none will come.
        The job `awaited_id` is read after the wait, in the same round trip, unless its result is large.
        """

    async def append_job_output(self, service: str, caller: str, job_id: str, batch: OutputBatch) -> AppendOutcome:
        """Append all entries of a batch to a running job's output, or none, and charge them to the storage quota."""

    async def read_job_output(
        self, service: str, caller: str, job_id: str, after: OutputPosition
    ) -> OutputSlice | None:
        """Return the next entries of a job's output, or None if it has none or that has been deleted.

        `OutputPosition()` is the start. While the result `has_more`, continue from its last entry's position.
        """

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        """Remove and return the caller and ID of jobs of `service` that have children and were cancelled.

        `update_jobs` collects them, because only the parent's service may access the children's records. Any service
        can forge an entry, so check it against the job's record.
        """

    async def put_delegation(self, service: str, caller: str, name: str, delegation: Delegation) -> None:
        """Store a delegation or its outcome. `pop_cancelled_parents` then returns a request's name in place of an ID.

        Raises:
            StoreFullError: Redis is full.
        """

    async def get_delegation(self, service: str, caller: str, name: str) -> Delegation | None:
        """Return what `put_delegation` has stored, or None if it is absent, unreadable or has expired."""

    async def list_jobs(self, query: JobQuery, now_ms: int) -> JobListing:
        """Search the job history at the mesh time `now_ms`. A service must set `query.caller` to its own name."""

    async def count_jobs(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        """Count the jobs in every state, like `list_jobs`, but without a limit.

        The query must not set `states`, `root`, `id_prefix` or `is_child`.
        """

    async def count_waiting_jobs(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        """Count the limited and delayed jobs in the history, at a cost that does not depend on their number in Redis.

        The query may set only `service`, `caller` and `namespace`. A service must name itself in one of the first two.
        The result is sorted, and omits the major versions without such jobs.
        """

    def sample_jobs(self, query: JobQuery, now_ms: int, max_jobs: int) -> AsyncIterator[SampledJobs]:
        """Yield what the statistics need of each job, once. The query may set only `service`, `namespace` and `since_ms`.

        It reads about `max_jobs` unfinished jobs, and as many finished ones that have no summary. Only the largest
        histories are cut short.
        """

    async def refresh_job_summaries(self) -> None:
        """Summarize the finished jobs in this process's memory, which makes later searches fast. It is for operators.

        Call it at least every 30 s. Otherwise, the next search or refresh reads all jobs again.
        """

    async def trim_histories(self) -> list[MissedJobs]:
        """Evict the finished jobs for which there is no room from all histories, which only the operator may do.

        `update_jobs` trims only the history that it writes to.

        Returns:
            The histories that may lack waiting jobs.
        """

    async def close_gap(self, missed: MissedJobs) -> None:
        """Record that these jobs are no longer waiting. This has no effect if further jobs have been missed since."""


class JobDataStore(Protocol):
    """What a handler keeps between the attempts of a job: its checkpoint, steps and signals. Callers cannot read it."""

    async def put_job_checkpoint(self, service: str, job_id: str, content: bytes) -> None:
        """Store the checkpoint of a job that `service` runs, for as long as a finished job's record is kept.

        Raises:
            StoreFullError: Redis is almost too full to start jobs.
        """

    async def get_job_checkpoint(self, service: str, job_id: str) -> bytes | None:
        """Return the content stored by `put_job_checkpoint`, or None if it is absent or has expired."""

    async def delete_job_checkpoint(self, service: str, job_id: str) -> None:
        """Delete the content stored by `put_job_checkpoint`, if there is any."""

    async def use_job_values(self, service: str, job_id: str, command: ValuesCommand) -> ValuesReply:
        """Apply a command to the values of a job that `service` runs. A `Put` can raise `StoreFullError`."""

    async def mark_data_loss(self, service: str) -> None:
        """Record, for as long as a timer can take, that the service's waiting jobs may lack their records."""

    async def has_lost_data(self, service: str) -> bool:
        """Return whether `mark_data_loss` still applies."""


class ResultQuotaStore(Protocol):
    """The room that Redis has for the results of jobs."""

    async def reserve_result(
        self, service: str, caller: str, size: int, ttl_ms: int, result_class: ResultClass
    ) -> Room:
        """Reserve room for a result, if there is enough.

        Args:
            service: The called service, which is about to report the result.
            caller: The calling service.
            size: The size of the encoded result.
            ttl_ms: As `Report.result_ttl_ms`.
            result_class: Selects the limit.
        """

    async def measure_room(self, service: str, caller: str, result_class: ResultClass) -> int:
        """Return `Room.free_bytes`, without reserving anything."""

    async def join_room_line(self, service: str, caller: str, cursor: str, ttl_seconds: float) -> LinePlace:
        """Keep a job's place in the line for room for `ttl_seconds`, or give it up with 0. `cursor` sorts it among the others."""

    async def report_blocked_parent(
        self, parent: BlockedParent, ttl_seconds: float, min_deadlock_seconds: float
    ) -> bool | None:
        """Record for `ttl_seconds` that a job cannot continue without quota for a child's result.

        Returns:
            Whether this parent must fail: for `min_deadlock_seconds`, none of the recorded parents could continue, and
            this was the youngest that holds results. None if this
            one is not blocked after all, because one of its waiting children is not.
        """


class SigningKeyStore(Protocol):
    """The keys with which services sign the IDs of their jobs."""

    async def add_signing_key(self, service: str, key: bytes, ttl_seconds: float) -> None:
        """Keep a key with which the service signs its jobs for at least `ttl_seconds`, even if the store is full."""

    async def list_signing_keys(self, service: str) -> set[bytes]:
        """Return the unexpired keys of `add_signing_key`."""

    async def delete_signing_keys(self, service: str) -> None:
        """Revoke all keys of `add_signing_key`."""

"""The interface of the store, which holds the state that the instances of a service share."""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple, Protocol

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.job_limits import Allowance, AllowanceAction, Refusal
from meshq.core.job_updates import JobUpdate
from meshq.core.jobs import Job, JobChanges, JobListing, JobQuery, JobRecord, JobState, WaitingJobs


class StoreUnavailableError(Exception):
    """The store is unreachable or did not respond in time."""


class StoreFullError(StoreUnavailableError):
    """The store has no space for this write. Reads, and writes that free space, still work."""


class KeyState(Enum):
    """The state of an idempotency key, as returned by `Store.acquire_key`."""

    NEW = "new"  # the caller holds the lease, and must call `complete_key` or `release_key`
    RUNNING = "running"  # another delivery with this key is being handled
    DONE = "done"  # the request was handled, and its response is stored
    NOT_STORED = "not stored"  # the request was handled, but its response could not be stored
    REUSED = "reused"  # the key was already used with a different body


class KeyLookup(NamedTuple):
    """The result of `Store.acquire_key`. Each optional field applies to one state."""

    state: KeyState
    response: bytes = b""
    """The encoded `Response` of the earlier request; set only if `state` is DONE."""
    status: int = 0
    """The HTTP status of the earlier request's response; set only if `state` is NOT_STORED."""
    expires_at_ms: int = 0
    """The time at which the other owner's lease expires, by the store's clock; set only if `state` is RUNNING.

    Every renewal of the lease changes it.
    """
    retry_state: str = ""
    """The retry state that an earlier attempt passed to `Store.release_key`; set only if `state` is NEW."""


class RequestRecord(NamedTuple):
    """The stored state of a job."""

    result: bytes | None
    """The encoded `Response` or `ErrorReply`; None if the call is pending, or its result expired or was not stored."""
    callee: str
    """The called service."""
    expired: bool = False
    """Whether the call had a result that has since expired."""
    status: int | None = None
    """The HTTP status of a result that was not stored because it was too large or exceeded the quota."""


class Store(Protocol):
    """State shared by the instances of a service.

    The store holds idempotency keys, the results of jobs, the job history, leases and offsets for stream
    replay, and rate limit usage. Every method except `open` and `close` may raise `StoreUnavailableError`.
    """

    async def open(self) -> None:
        """Prepare the store for use."""

    async def close(self) -> None:
        """Close the connection to the store."""

    async def acquire_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, lost_lease_expiry_ms: int = 0
    ) -> KeyLookup:
        """Acquire or renew the lease on an idempotency key. An expired lease can be taken over.

        Args:
            key: The idempotency key.
            owner: A token that identifies the lease's holder.
            lease_seconds: Time until the lease expires unless it is renewed.
            lost_lease_expiry_ms: The `expires_at_ms` of a lease whose owner is known to be lost. A lease with exactly
                this expiry time is taken over immediately.

        Returns:
            The state of the key: NEW if `owner` now holds the lease.
        """

    async def complete_key(
        self, key: IdempotencyKey, owner: str, response: bytes, status: int, ttl_seconds: float
    ) -> None:
        """Mark a key as handled and store the encoded response for `ttl_seconds`.

        The response is pinned if the key has an origin, and is otherwise cached (`meshq.core.delivery.idempotency`). If
        it does not fit, or is evicted, only `status` remains. The key is unchanged if another owner holds the lease.
        """

    async def unpin_responses(self, origin: str) -> None:
        """Release the quota of the present and future responses with this `IdempotencyKey.origin`, by caching them."""

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "") -> None:
        """Release the lease on a key whose message was not handled, so that another attempt can acquire it.

        The next owner within a day receives `retry_state`. The call has no effect if another owner holds the lease.
        """

    async def record_accepted(self, caller: str, callee: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        """Record jobs as accepted, for `ttl_seconds` or until they have a result.

        This replaces a *tombstone*: the record that remains of an earlier job with that ID after its result expires.
        """

    async def put_result(
        self,
        caller: str,
        message_id: str,
        callee: str,
        result: bytes,
        status: int,
        ttl_seconds: float | None = None,
        quota_factor: float | None = None,
    ) -> None:
        """Store the result of a job for `ttl_seconds`, and a tombstone for another day.

        An existing result is replaced only if it has expired or is a failure (status 400 or above), because a job may
        be replayed or submitted again.

        Args:
            caller: The calling service.
            message_id: The ID of the call.
            callee: The called service.
            result: The encoded `Response` or `ErrorReply`.
            status: The HTTP status of the result.
            ttl_seconds: The lifetime of the result. None selects `RetentionLimits.result_ttl`.
            quota_factor: Raise `StoreFullError` unless the result fits in this multiple of the quota. With None, only
                the status of a result beyond the quota is stored.
        """

    async def extend_results(self, caller: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        """Keep the unexpired results of these jobs for at least `ttl_seconds` from now, whatever the quota."""

    async def get_request(self, caller: str, message_id: str) -> RequestRecord | None:
        """Return the record of a job, or None if the call is unknown."""

    async def update_jobs(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int = 0
    ) -> dict[str, JobRecord]:
        """Apply updates to jobs, each atomically and by the rules of lua/store/update_jobs.lua.

        If the history is full, the oldest finished jobs are evicted. If it holds only unfinished jobs, new ones are not
        listed. Neither affects a cancellation.

        Args:
            service: The called service.
            caller: The calling service.
            updates: The updates by job ID, at most 1,000.
            lost_until_ms: The creation time of the newest job of which an update was lost, in mesh time; or 0.

        Returns:
            Only the records that the writer must react to, by job ID: for example a cancelled job, or a job that
            another instance is already running. `is_noteworthy` in that script has the rule.
        """

    async def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        """Return the record of a job, or None if there is none."""

    async def list_jobs(self, query: JobQuery, now_ms: int) -> JobListing:
        """Search the job history at the mesh time `now_ms`. A service must set `query.caller` to its own name."""

    async def count_jobs(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        """Count the jobs in every state, like `list_jobs`, but without a limit.

        The query must not set `states`, `parent`, `root` or `is_child`.
        """

    async def count_waiting_jobs(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        """Count the limited and delayed jobs in the history, at a cost that does not depend on their number in Redis.

        The query may set only `service`, `caller` and `namespace`. A service must name itself in one of the first two.
        The result is sorted, and omits the major versions without such jobs.
        """

    async def find_job(self, caller: str, job_id: str) -> Job | None:
        """Like `get_job`, for a job whose callee is unknown. It costs another round trip."""

    async def wait_for_job_changes(self, service: str, caller: str, cursor: str, *, outcomes_only: bool) -> JobChanges:
        """Return the jobs that `update_jobs` and `put_result` have changed since `cursor`, or recently if it is "".

        If there are none, this waits for a few seconds. Changes can be missing if the reader is far behind, or after a
        fault. `outcomes_only` selects the changes after which the caller may have a result, or know that none will come.
        """

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        """Remove and return the caller and ID of jobs of `service` that have children and were cancelled.

        `update_jobs` collects them, because only the parent's service may access the children's records. Any service
        can forge an entry, so check it against the job's record.
        """

    async def add_signing_key(self, service: str, key: bytes, ttl_seconds: float) -> None:
        """Keep a key with which the service signs its jobs for at least `ttl_seconds`, even if the store is full."""

    async def list_signing_keys(self, service: str) -> set[bytes]:
        """Return the unexpired keys of `add_signing_key`."""

    async def delete_signing_keys(self, service: str) -> None:
        """Revoke all keys of `add_signing_key`."""

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        """Acquire or renew the leader lease `name` for `ttl_seconds`.

        Returns:
            False if another owner holds the lease.
        """

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        """Store a named progress counter, such as a stream offset.

        It expires after `ttl_seconds`, or never if that is None.
        """

    async def get_offset(self, name: str) -> int | None:
        """Return the value stored by `put_offset`, or None if it is absent or has expired."""

    async def delete_offset(self, name: str) -> None:
        """Delete the value stored by `put_offset`, if there is one."""

    async def put_checkpoint(self, name: str, content: bytes, ttl_seconds: float) -> None:
        """Store an ordered message's next attempt, or a schedule's cursor. No offset may have the same name."""

    async def get_checkpoint(self, name: str) -> bytes | None:
        """Return the content stored by `put_checkpoint`, or None if it is absent, empty or has expired."""

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        """Add usage to the leaky buckets that the instances of a service share for rate limiting.

        Each bucket drains by one second per second, down to 0.

        Args:
            service: The service that owns the buckets.
            usage_seconds: The amount to add, by bucket name.

        Returns:
            The new level of each of these buckets, in seconds.
        """

    async def use_allowances(
        self,
        service: str,
        action: AllowanceAction,
        allowances: Sequence[Allowance],
        permit: str = "",
        depth: int = 0,
        reservation: str = "",
    ) -> Refusal | None:
        """Apply an action to all of a job's allowances, or refuse it (see `meshq.core.job_limits`).

        Args:
            service: The service that has the limits.
            action: What to do.
            allowances: The rate and concurrency limits that apply to the job.
            permit: A token that identifies this attempt at the job. A reservation has none.
            depth: The number of the job's ancestors.
            reservation: A token that identifies the reservation to make or to end.
        """

    async def pop_freed_allowances(self, service: str) -> set[str]:
        """Return the names of the contended allowances in which permits were freed since the last call.

        They are forgotten `RECHECK_MS` after the latest one.
        """

"""How much the store keeps of responses, results and job records, and for how long."""

from typing import NamedTuple

DAY_SECONDS = 24 * 3600.0
MAX_STORED_BODY_BYTES = 15 * 1024 * 1024
"""The maximum body size of a stored response. It equals the highest value that MESHQ_MAX_BODY allows."""
LARGE_RESPONSE_BYTES = 64 * 1024
"""A pinned response above this size may use only three quarters of the storage quota (see `pin_quota`)."""
MAX_OVERHEAD_BYTES = 128 * 1024
"""The space allowed for a stored response's headers and metadata. HTTP headers take at most 64 KiB of it."""


class RetentionLimits(NamedTuple):
    """The store's size limit and retention times for one mesh. All times are in seconds.

    The quotas suit a Redis with a `maxmemory` of 512 MiB, and scale with it (docs/reference/limits.md, "Redis quotas").
    """

    max_bytes: int = 256 * 1024 * 1024
    """The storage quota for responses and results, shared by all services. Results can exceed it (reserve_quota.lua)."""
    result_ttl: float = 3600.0
    """How long a result is guaranteed, unless the caller sets MESHQ_RESULT_TTL."""
    max_result_ttl: float = DAY_SECONDS
    """How long such a result is kept while the history has room for its job."""
    max_finished_jobs: int = 200_000
    """The number of finished jobs in the history, shared by all services (see `job_history_share`)."""
    min_finished_jobs: int = 1000
    """The number of finished jobs that a pair of a service and a caller can keep, however many the others have."""
    backlog_jobs: int = 100_000
    """The number of one pair's unfinished jobs that have priority for Redis's memory: the default `backlogLimit`."""
    max_unfinished_jobs: int = 1_000_000
    """The number of unfinished jobs that one pair's history can list."""
    unfinished_job_ttl: float = 26 * DAY_SECONDS
    """How long an unfinished job or a cancellation is stored. It exceeds the longest delivery delay plus all retries."""
    finished_job_ttl: float = 7 * DAY_SECONDS
    """How long a finished job stays in the history, unless it is evicted. No MESHQ_RESULT_TTL is longer."""
    evicted_job_ttl: float = 60.0
    """How long a record outlasts its message in any case. The broker redelivers that if its acknowledgement is lost."""
    max_checkpoints: int = 10_000
    """The number of one service's job checkpoints. They take at most 45 MB."""
    max_limit_buckets: int = 50_000
    """The number of allowances that one service's job limits can have in use in Redis. They take about 10 MB."""


SERVICE_QUOTA_FACTOR = 3
"""A service may use this multiple of the space that remains free (store/lua/quota.lua).

So one service can fill three quarters of a quota, and some space always remains for the next.
"""


def job_history_share(retention: RetentionLimits, other_jobs: int) -> int:
    """Return how many finished jobs one history may hold, by `SERVICE_QUOTA_FACTOR`, if the others hold `other_jobs`.

    A history lists the jobs that one caller has sent to one service.
    """
    share = (retention.max_finished_jobs - other_jobs) * SERVICE_QUOTA_FACTOR // (SERVICE_QUOTA_FACTOR + 1)
    return max(retention.min_finished_jobs, share)


def is_storable(encoded_response: bytes) -> bool:
    """Return whether an encoded response or job result is within the size limit for one entry."""
    return 0 < len(encoded_response) <= MAX_STORED_BODY_BYTES + MAX_OVERHEAD_BYTES


def pin_quota(size: int, max_bytes: int) -> int:
    """Return the part of `max_bytes` that is available to a pinned response of `size` bytes.

    Large responses must leave a quarter free. Otherwise a few dozen of them would keep all small responses and results
    out of the store for a day. Small ones leave an eighth, so that pins alone cannot keep results out.
    """
    return max_bytes * 3 // 4 if size > LARGE_RESPONSE_BYTES else max_bytes * 7 // 8

"""What is stored for the idempotency key of a job (docs/internals/job-record.md#idempotency-keys).

A payment must not be made twice because its job was sent twice. Most duplicates of a job have its ID, and so share its
record. But one with another callback or other credentials has a record of its own, a request-reply call has none, and a
delayed one can outlast the original's. Two entries cover these:

- Before an attempt, the job *claims* the key. A claim is no lease: it only names the job, whose record shows whether that
  is running.
- The write that stores the job's result also stores the key's *success*, which names the job too.
"""

import re
from typing import NamedTuple

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobRecord
from meshq.core.jobs.result_room import WAITS_TO_FINISH
from meshq.core.jobs.updates import JOB_LEASE_MS, KEY_TTL_MS

CLAIM_PREFIX = "job:"
"""Followed by a job's ID, it is the owner of a claimed key. store/lua/acquire_key.lua tests for it."""
CLAIM_TTL_SECONDS = RetentionLimits().unfinished_job_ttl
"""A claim is not renewed, so it must outlast any attempt."""
_SUCCESS_REGEX = re.compile(rb"[0-9]{1,15} ([0-9]{1,15}) ([0-9]{1,3}) ([!-~]+) ([0-9a-f]+)")


class KeySuccess(NamedTuple):
    """The latest job that the app has completed with an idempotency key."""

    finished_ms: int
    status: int
    job_id: str
    credentials_hash: str
    """Only a duplicate with the same hash may get the job's result."""

    @property
    def expires_ms(self) -> int:
        """The mesh time from which a request with the key is new work."""
        return self.finished_ms + KEY_TTL_MS


def parse_key_success(value: bytes) -> KeySuccess | None:
    """Parse an entry of store/lua/job/key.lua. Return None if no job has succeeded yet."""
    if (match := _SUCCESS_REGEX.match(value)) is None:
        return None
    finished_ms, status, job_id, credentials_hash = match.groups()
    return KeySuccess(int(finished_ms), int(status), job_id.decode(), credentials_hash.decode())


def is_claim_active(record: JobRecord | None, claim_expires_ms: int, now_ms: int, *, may_lack_reports: bool) -> bool:
    """Return whether the job that has claimed a key is about to start, is running, or waits for values or for room.

    `may_lack_reports` is set after a Redis outage, in which a running job could not renew its lease.
    """
    claimed_ms = claim_expires_ms - round(CLAIM_TTL_SECONDS * 1000)
    has_started = record is not None and record.acquired_ms >= claimed_ms
    if not has_started and now_ms < claimed_ms + JOB_LEASE_MS:
        return True
    if record is None or record.is_finished:
        return False
    is_running = record.lease_until_ms > (0 if may_lack_reports else now_ms)
    return is_running or record.waits > 0 or record.limit == WAITS_TO_FINISH

"""The keys and the records of the job history in Redis.

Each pair of a service and a caller has its own history, in one hash slot. A Redis ACL can therefore give both services
access to their common jobs, and to no others. Keys, all prefixed with `meshq:<mesh>:`:

    job:{<service>/<caller>}:<id>           a `JobRecord`, as a msgpack array (job/record.lua)
    job:{<service>/<caller>}:<id>:result    its result (job/result.lua)
    job:{<service>/<caller>}:<id>:output    its output (job/output.lua)
    job:{<service>/<caller>}:<id>:successor the job that replaces it once its record is readable (job/postponed.lua)
    job:{<service>/<caller>}:cancelled:<id> a parent whose children are cancelled once readable (job/postponed.lua)
    job:{<service>/<caller>}:unique:<hash>  the latest job with a unique key (job/replace.lua)
    job:{<service>/<caller>}:unique:<hash>:started  the latest of them that has started (job/unique_order.lua)
    job:{<service>/<caller>}:key:<name>     the latest job that has succeeded with an idempotency key (job/key.lua)
    job:{<service>/<caller>}:delegation:<token>  a request to cancel jobs' descendants (core/jobs/delegations.py)
    job:{<service>/<caller>}:statuses       the number of evicted jobs that were kept without a result (job/history.lua)
    jobs:{<service>/<caller>}:unfinished    the index of the unfinished jobs
    jobs:{<service>/<caller>}:finished      the index of the finished jobs
    jobs:{<service>/<caller>}:gaps          the times up to which jobs are missing
    jobs:{<service>/<caller>}:waiting       the index of the limited and delayed jobs (count_waiting_jobs.lua)
    jobs:{<service>/<caller>}:changes       a stream of the latest changes, for waiters
    jobs:{<service>/<caller>}:outcomes      a stream of those changes that can end a job
    jobs:{<service>/<caller>}:revisions     a stream of the changes to finished jobs, for the control API's summaries
    cancelled:{<service>}:parents           the cancelled jobs whose children the service has yet to cancel
    callees:{<caller>}:names                the services that the caller has sent jobs to (add_member.lua)
    {quota}:jobs                            the size of every history (report_history.lua)

A history's name is `<service>/<caller>`. An index is a sorted set of cursors: a job's creation time followed by its
ID. A gap records that jobs were evicted or never written, so that a listing can report that it is incomplete.
"""

from contextlib import suppress
from typing import NamedTuple

import msgspec

from meshq.core.formats import StoredFormat
from meshq.core.jobs.record import (
    CURSOR_TIME_DIGITS,
    JobRecord,
    UnreadableRecord,
)
from meshq.interfaces import StoreDataError
from meshq.redis.store_prelude import MIN_RECORD_FIELDS, RECORD_HEADER

QUOTA_HASH_TAG = "quota"
_RECORD_DECODER = msgspec.msgpack.Decoder(JobRecord)


class HistoryKeys(NamedTuple):
    """Builds the keys of one mesh's histories. `prefix` is `meshq:<mesh>`."""

    prefix: str

    @property
    def sizes(self) -> str:
        return f"{self.prefix}:{{{QUOTA_HASH_TAG}}}:jobs"

    def get_record_prefix(self, history: str) -> str:
        return f"{self.prefix}:job:{{{history}}}:"

    def get_changes_key(self, service: str, caller: str, *, outcomes_only: bool) -> str:
        (key,) = self.list_for(f"{service}/{caller}", "outcomes" if outcomes_only else "changes")
        return key

    def get_record_key(self, service: str, caller: str, job_id: str) -> str:
        return self.get_record_prefix(f"{service}/{caller}") + job_id

    def list_for(self, history: str, *suffixes: str) -> list[str]:
        """Return the keys of a history's indexes or streams."""
        return [f"{self.prefix}:jobs:{{{history}}}:{suffix}" for suffix in suffixes]


def decode_job_record(value: bytes) -> JobRecord:
    """Decode a record. Raise `StoreDataError` if this release cannot read it."""
    with suppress(ValueError, RecursionError):
        # Every field has a default, so the decoder alone would take a short array of another format for a queued job.
        if value[:1] == bytes([RECORD_HEADER]) and int.from_bytes(value[1:3]) >= MIN_RECORD_FIELDS:
            return _RECORD_DECODER.decode(value)
    raise StoreDataError(StoredFormat.JOB_RECORD.explain(value))


def decode_listed_record(cursor: bytes, value: bytes, *, is_finished: bool) -> JobRecord:
    """Decode a record, or else return what its index knows. Raises `ValueError` if the cursor is invalid."""
    try:
        return decode_job_record(value)
    except StoreDataError as error:
        created_ms = int(cursor[:CURSOR_TIME_DIGITS])
        return UnreadableRecord(error=str(error), created_ms=created_ms, is_listed_as_finished=is_finished)

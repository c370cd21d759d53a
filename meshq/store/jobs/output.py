"""Stores the output of jobs, and charges it to the storage quota (docs/internals/job-output.md).

Its key is `meshq:<mesh>:job:{<service>/<caller>}:<id>:output`, which store/lua/job/output.lua describes.
"""

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES, RetentionLimits
from meshq.core.formats import StoredFormat
from meshq.core.jobs.output import RESET_ALL_JSON, AppendOutcome, OutputBatch, OutputEntry, OutputPosition, OutputSlice
from meshq.core.jobs.record import get_change_tag
from meshq.interfaces import StoreDataError, StoreUnavailableError
from meshq.redis.store_prelude import OUTPUT_SUFFIX
from meshq.store.batching import FunctionCaller, RedisBatcher
from meshq.store.jobs.layout import QUOTA_HASH_TAG, HistoryKeys

SHARED_READ_BYTES = 4 * 1024
"""What one read may add to a shared round trip, in which all of a sidecar's event streams can take part."""
LARGE_READ_BYTES = 128 * 1024

_NOTHING_RESERVED = (0, 0)
_LINE_DECODER = msgspec.json.Decoder(dict[str, msgspec.Raw])


class RedisJobOutput:
    """Implements the methods of `interfaces.JobStore` that concern the output of jobs.

    Args:
        batcher: Sends the small appends and reads.
        call_for_large_value: Sends the others, over a connection on which they do not delay messages.
        key_prefix: `meshq:<mesh>`.
        retention: The quota, and how long an unfinished job is kept.
    """

    def __init__(
        self,
        batcher: RedisBatcher,
        call_for_large_value: FunctionCaller,
        key_prefix: str,
        retention: RetentionLimits,
    ) -> None:
        self._batcher = batcher
        self._call_for_large_value = call_for_large_value
        self._keys = HistoryKeys(key_prefix)
        self._quota_keys = [f"{key_prefix}:{{{QUOTA_HASH_TAG}}}:results"]
        self._quota = retention.max_bytes
        self._unfinished_ttl_ms = round(retention.unfinished_job_ttl * 1000)

    async def append(self, service: str, caller: str, job_id: str, batch: OutputBatch) -> AppendOutcome:
        """See `JobStore.append_job_output`."""
        keys = [
            self._keys.get_record_key(service, caller, job_id),
            self._keys.get_changes_key(service, caller, outcomes_only=False),
        ]
        is_large = sum(len(part) + len(data) for part, data in batch.entries) > LARGE_RESPONSE_BYTES
        call = self._call_for_large_value if is_large else self._batcher.call
        reserved = _NOTHING_RESERVED
        while True:
            args = (get_change_tag(job_id), batch, reserved, self._unfinished_ttl_ms)
            ((status, detail, quota_changes),) = await call("append_job_output", f"{service}/{caller}", keys, args)
            await self.adjust_quota(service, caller, quota_changes)
            if status == b"unreadable":
                raise StoreDataError(StoredFormat.JOB_OUTPUT.explain(detail))
            if status != b"reserve":
                return AppendOutcome(status.decode())
            reserved = detail
            request = (service, caller, *reserved, self._quota)
            if await self._batcher.call("reserve_output_quota", QUOTA_HASH_TAG, self._quota_keys, request) != [True]:
                return AppendOutcome.NO_ROOM

    async def adjust_quota(self, service: str, caller: str, changes: Sequence[Sequence[int]]) -> None:
        """Apply the changes that a script has listed."""
        if changes:
            with suppress(StoreUnavailableError):  # the script's write stands, and the charges expire by themselves
                await self._batcher.call("adjust_quota", QUOTA_HASH_TAG, self._quota_keys, (service, caller, changes))

    async def read(self, service: str, caller: str, job_id: str, after: OutputPosition) -> OutputSlice | None:
        """See `JobStore.read_job_output`."""
        history = f"{service}/{caller}"
        keys = [self._keys.get_record_key(service, caller, job_id) + OUTPUT_SUFFIX]
        start = (after.started_ms, after.page)
        (reply,) = await self._batcher.call("read_job_output", history, keys, (*start, SHARED_READ_BYTES, 0))
        if isinstance(reply, list) and reply[-1]:
            min_pages = 2  # the first one may have nothing new
            args = (*start, LARGE_READ_BYTES, min_pages)
            (reply,) = await self._call_for_large_value("read_job_output", history, keys, args)
        if reply is False:
            return None
        if isinstance(reply, bytes):
            raise StoreDataError(StoredFormat.JOB_OUTPUT.explain(reply))
        started_ms, first_page, pages, has_more = reply
        continues = (started_ms, first_page) == start
        if continues and after.line > pages[0].count(b"\n"):  # a failover has lost entries that the reader has
            return await self.read(service, caller, job_id, after._replace(page=0))
        entries = []
        if after.started_ms and not continues:
            entries.append(OutputEntry(OutputPosition(started_ms), RESET_ALL_JSON))
        skipped = after.line if continues else 0
        for number, page in enumerate(pages, start=first_page):
            for count, line in enumerate(page.splitlines()[skipped:], start=skipped + 1):
                entries.append(OutputEntry(OutputPosition(started_ms, number, count), _check_line(line)))
            skipped = 0
        return OutputSlice(entries, has_more)


def _check_line(line: bytes) -> bytes:
    """Return a line if it is a JSON object. Both of the job's services can write anything to its key."""
    try:
        _LINE_DECODER.decode(line.decode())
    except (ValueError, RecursionError) as error:
        raise StoreDataError(StoredFormat.JOB_OUTPUT.explain(line)) from error
    return line

"""Follows an idempotency key to the job that has claimed or completed it (`meshq.core.jobs.keys`)."""

from contextlib import suppress
from typing import NamedTuple

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.keys import CLAIM_PREFIX, KeySuccess, is_claim_active
from meshq.core.jobs.record import BODIES_BY_FORM, JobRecord, JobState
from meshq.core.jobs.results import decode_result, rebuild_result
from meshq.core.protocol.message import Response
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import Clock, IdempotencyStore, JobStore, KeyLookup
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker


class JobOutcome(NamedTuple):
    """A job's record, if it has one, and its result if it has succeeded and that is still stored."""

    record: JobRecord | None
    result: Response | None


class JobKeys:
    """Reads the job histories for a key. `caller` is the key's sender. Methods raise `StoreUnavailableError`."""

    def __init__(self, key_store: IdempotencyStore, job_store: JobStore, clock: Clock, outages: OutageTracker) -> None:
        self._outages = outages
        self._key_store = key_store
        self._job_store = job_store
        self._clock = clock

    async def read_outcome(self, service: str, caller: str, job_id: str) -> JobOutcome:
        record, encoded = await self._job_store.get_result(service, caller, job_id)
        if record is None or record.state != JobState.SUCCEEDED:
            return JobOutcome(record, result=None)
        if encoded is None:
            return JobOutcome(record, rebuild_result(job_id, record) if record.result_form in BODIES_BY_FORM else None)
        with suppress(DecodeError):
            if isinstance(result := decode_result(encoded), Response):
                return JobOutcome(record, result)
        return JobOutcome(record, result=None)

    async def read_shared_result(
        self, key: IdempotencyKey, caller: str, success: KeySuccess | None, credentials_hash: str
    ) -> Response | None:
        """Return the result of a key's job, if a duplicate with another ID and these credentials can have it."""
        if success is None or success.credentials_hash != credentials_hash:
            return None
        _, result = await self.read_outcome(key.service, caller, success.job_id)
        return result if result is not None and result.blob is None else None  # a stored body belongs to one ID

    async def try_end_abandoned_claim(self, key: IdempotencyKey, caller: str, claim: KeyLookup) -> bool:
        """End another job's claim unless that job is using it, and return whether the key may have changed."""
        record = await self._job_store.get_job(key.service, caller, claim.owner.removeprefix(CLAIM_PREFIX))
        now_ms = self._clock.mesh_ms()
        if is_claim_active(record, claim.expires_at_ms, now_ms, may_lack_reports=self._outages.may_lack_reports):
            return False
        await self.end_claim(key._replace(digest=claim.digest), caller, claim.owner, claim.expires_at_ms)
        return True

    async def end_claim(self, key: IdempotencyKey, caller: str, owner: str, expires_at_ms: int = 0) -> None:
        """Complete a claimed key for the rest of its lifetime if a job has succeeded with it, and otherwise release it."""
        success = await self._job_store.get_key_success(caller, key)
        remaining_ms = 0 if success is None else success.expires_ms - self._clock.mesh_ms()
        if success is not None and remaining_ms > 0:
            await self._key_store.complete_key(key, owner, b"", success.status, remaining_ms / 1000)
        else:
            await self._key_store.release_key(key, owner, expires_at_ms=expires_at_ms)

"""Wakes a suspended job, by publishing the copy of its message (`meshq.core.jobs.values`)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from meshq.core.formats import StoredFormat
from meshq.core.jobs.record import JobState, ListedJob
from meshq.core.jobs.updates import Wake
from meshq.core.jobs.values import MIN_WAKEABLE_BACKOFF_SECONDS, TakeCopy, ValuesReply
from meshq.core.protocol import topology
from meshq.core.protocol.message import CarriedValues, Request
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import JobDataStore, JobStore, Publication, StoreDataError, StoreUnavailableError

MAX_COPY_BYTES = 64 * 1024
NOT_WAKEABLE_DETAIL = (
    f"only a job that waits, or is in a backoff of at least {MIN_WAKEABLE_BACKOFF_SECONDS} s, can be woken. It must have "
    "no ordering key and at most 64 KiB, and Redis must have had room for its message"
)

Publish = Callable[[Publication], Awaitable[object]]
"""Publishes a message, and raises `ProblemError` unless the broker confirms it."""


class _Copy(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A suspended job's message, without its values."""

    queue: str
    reply_to: str
    priority: int | None
    body: bytes


def encode_copy(request: Request, queue: str, reply_to: str, priority: int | None) -> bytes:
    """Return the copy of a timer, or b"" if it is too large."""
    body = encode(request.with_delivery(values=CarriedValues(), hops=request.durable_options.hops + 1))
    copy = _Copy(queue=queue, reply_to=reply_to, priority=priority, body=body)
    return msgspec.msgpack.encode(copy) if len(body) <= MAX_COPY_BYTES else b""


def decode_request(service: str, encoded_copy: bytes) -> Request:
    """Return the request in the copy of one of a service's jobs. Raises `StoreDataError`."""
    return _decode_copy(service, encoded_copy)[1]


def _decode_copy(service: str, encoded: bytes) -> tuple[_Copy, Request]:
    try:
        copy = msgspec.msgpack.decode(encoded, type=_Copy)
        (request,) = decode(copy.body)
        # The service has written the copy, and must not get an operator to publish elsewhere.
        if topology.parse_job_service(copy.queue) != service or not isinstance(request, Request) or not request.is_job:
            raise DecodeError("it is no job of this service")
    except ValueError as error:
        raise StoreDataError(StoredFormat.JOB_COPY.explain(encoded)) from error
    return copy, request


async def wake_job(job_store: JobStore, job_data: JobDataStore, publish: Publish, job: ListedJob) -> bool:
    """Let a job run now. Return False if it cannot be woken (`NOT_WAKEABLE_DETAIL`).

    Raises:
        ProblemError: The broker has not confirmed the job's message.
        StoreUnavailableError: The store is unavailable, or the copy is unreadable.
    """
    if job.record.state != JobState.RETRYING:  # that includes a waiting job
        return False
    reply = await job_data.use_job_values(job.service, job.id, TakeCopy())
    # A job in a short backoff can still have the copy from an earlier one.
    if not reply.copy or decode_request(job.service, reply.copy).attempt != job.record.next_attempt:
        return False
    await publish_copy(job_store, publish, job.service, job.caller, reply)
    return True


async def publish_copy(job_store: JobStore, publish: Publish, service: str, caller: str, reply: ValuesReply) -> None:
    """Publish a reply's copy with the job's values, which then outlast Redis's data. Raises as `wake_job` does."""
    copy, request = _decode_copy(service, reply.copy)
    await publish(
        Publication(
            exchange=topology.DELAY_EXCHANGE,
            routing_key=topology.delay_routing_key(0, copy.queue),
            body=encode(request.with_delivery(values=CarriedValues(fields=reply.stored_fields))),
            message_id=request.id,
            kind="retry",
            reply_to=copy.reply_to,
            priority=copy.priority,
        )
    )
    with suppress(StoreUnavailableError):  # the job then shows its old state until it starts
        await job_store.update_jobs(service, caller, {request.id: Wake(attempt=request.attempt)})

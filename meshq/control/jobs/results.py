"""Reads a job's stored result for operators. The response headers are left out, because they may hold credentials."""

from typing import Any

from meshq.control.errors import NotFoundError, UnavailableError
from meshq.core.diagnostics.display import display_message
from meshq.core.http.messages import Headers, HttpResponse, get_header
from meshq.core.jobs.record import JobState, ListedJob
from meshq.core.jobs.results import Result, decode_result, get_result_blob
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message_codec import UnsupportedWireVersionError
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import BlobError, BlobMissingError, JobStore, StoreDataError
from meshq.messaging.durable.body_store import BodyStore

_DOWNLOAD_HEADERS = (
    (b"Content-Type", b"application/octet-stream"),  # a browser must not run an app's HTML in the API's origin
    (b"Content-Disposition", b"attachment"),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Cache-Control", b"no-store"),
)


async def read_result(store: JobStore, job: ListedJob, now_ms: int) -> Result:
    """Return a job's result.

    Raises:
        NotFoundError: No result is stored for the job's current state. The message gives the reason.
        StoreUnavailableError: The store is unavailable.
    """
    record, encoded = await store.get_result(job.service, job.caller, job.id)
    record = record or job.record
    if record.state not in (JobState.SUCCEEDED, JobState.FAILED):
        raise NotFoundError(f"the job has no result, because it is {record.get_state(now_ms)}")
    if encoded is None and record.result_until_ms <= now_ms:
        raise NotFoundError("the result has expired (MESHQ_RESULT_TTL)")
    if encoded is None:
        raise NotFoundError("the result was too large to store, or exceeded the storage quota")
    try:
        return decode_result(encoded)
    except UnsupportedWireVersionError as error:
        raise StoreDataError(f"the job's result cannot be read, because {error}") from error
    except DecodeError as error:
        raise NotFoundError(f"the stored result cannot be decoded: {error}") from error


def describe_result(result: Result, reveal: bool) -> dict[str, Any]:
    response = as_response(result, "GET")
    content_type = get_header(response.headers, b"content-type")
    blob = get_result_blob(result)
    displayed = display_message(headers=_get_encoding_headers(response), body=response.body, reveal=reveal)
    return {
        "status": response.status,
        "contentType": content_type.decode("latin-1") if content_type else None,
        "size": len(response.body) if blob is None else blob.size,
        **displayed.body_as_json(),
        "bodyObject": None if blob is None else blob.key,
        **({"redacted": True} if displayed.is_redacted else {}),
    }


async def open_download(result: Result, job: ListedJob, body_store: BodyStore) -> HttpResponse:
    """Return a response with the result's whole body.

    Raises:
        NotFoundError: The object store no longer has the body.
        UnavailableError: The body cannot be read from the object store.
    """
    response = as_response(result, "GET")
    download = HttpResponse(200, [*_DOWNLOAD_HEADERS, *_get_encoding_headers(response)], response.body)
    if (blob := get_result_blob(result)) is None:
        return download
    try:
        return download._replace(stream=await body_store.open_result(blob, job.service, job.id, caller=job.caller))
    except BlobMissingError as error:
        raise NotFoundError("the result is missing from the object store: check MESHQ_BLOB_URL") from error
    except BlobError as error:
        raise UnavailableError(f"cannot read the result: {error}") from error


def _get_encoding_headers(response: HttpResponse) -> Headers:
    return [header for header in response.headers if header[0].lower() == b"content-encoding"]
